//! A compiler with a BPF `core`, and a linker built against its LLVM.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use weft_rig::command::{output, run};

use crate::debian::{Apt, cache};

/// Debian's packages of a compiler, its libraries for this machine, and its LLVM.
pub(crate) const DEBIAN_COMPILER: [&str; 4] = [
    "rustc-web",
    "libstd-rust-web-1.96",
    "libstd-rust-web-dev",
    "libllvm22",
];
/// Dependencies of Debian's LLVM; installed if missing.
const DEBIAN_LIBRARIES: [&str; 7] = [
    "libedit2",
    "libffi8",
    "libstdc++6",
    "libxml2",
    "libz3-4",
    "libzstd1",
    "zlib1g",
];
/// The linker's version (aya-rs/bpf-linker).
const LINKER_VERSION: &str = "0.13.0";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Debian,
    Nightly,
}

/// A compiler and its linker.
#[derive(Debug)]
pub(super) struct Toolchain {
    source: Source,
    folder: PathBuf,
    /// The folder of the compiler's own libraries, its LLVM among them.
    libraries: PathBuf,
    rustc: PathBuf,
}

/// The toolchain that this machine has or can have.
pub(super) fn provide() -> Result<Toolchain> {
    let toolchain = match debian() {
        Ok(toolchain) => toolchain,
        Err(debian) => nightly().with_context(|| {
            format!("no BPF compiler: Debian's cannot be had ({debian:#}), nor rustup's nightly")
        })?,
    };
    toolchain.provide_linker()?;
    Ok(toolchain)
}

impl Toolchain {
    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) fn linker(&self) -> PathBuf {
        self.folder.join("linker/bin/bpf-linker")
    }

    /// Cargo, told to use this compiler.
    pub(super) fn cargo(&self) -> Command {
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut command = Command::new(cargo);
        // Both the prebuilt and the self-built core need unstable features.
        command
            .env("RUSTC_BOOTSTRAP", "1")
            .env("RUSTC", &self.rustc);
        if self.source == Source::Debian {
            command.env("LD_LIBRARY_PATH", &self.libraries);
        }
        command
    }

    /// Cargo arguments besides the target.
    pub(super) fn cargo_args(&self) -> &'static [&'static str] {
        match self.source {
            Source::Debian => &[],
            Source::Nightly => &["-Z", "build-std=core"],
        }
    }

    pub(super) fn rustc_version(&self) -> Result<String> {
        output(self.rustc().arg("--version"))
    }

    pub(super) fn linker_version(&self) -> Result<String> {
        output(Command::new(self.linker()).arg("--version"))
    }

    /// Paths outside the checkout that the compiler would write into the object, and their names there.
    pub(super) fn foreign_paths(&self) -> Result<Vec<(PathBuf, &'static str)>> {
        let sysroot = output(self.rustc().args(["--print", "sysroot"]))?;
        Ok(vec![(cargo_home()?, "/cargo"), (sysroot.into(), "/rust")])
    }

    fn rustc(&self) -> Command {
        let mut command = Command::new(&self.rustc);
        if self.source == Source::Debian {
            command.env("LD_LIBRARY_PATH", &self.libraries);
        }
        command
    }

    /// Builds the linker against the compiler's LLVM, once.
    fn provide_linker(&self) -> Result<()> {
        if self.linker().exists() && self.linker_version().is_ok() {
            return Ok(());
        }
        let major = self.llvm_major()?;
        let prefix = self.folder.join("llvm");
        let library = library(&self.libraries, &format!("libLLVM.so.{major}."))?;
        fs::create_dir_all(prefix.join("lib"))
            .with_context(|| format!("failed to make {}", prefix.display()))?;
        let link = prefix.join("lib/libLLVM.so");
        // A link from an earlier try may point elsewhere.
        let _ = fs::remove_file(&link);
        std::os::unix::fs::symlink(&library, &link)
            .with_context(|| format!("failed to link {}", link.display()))?;
        let feature = format!("llvm-{major}");
        eprintln!("$ cargo install bpf-linker --version {LINKER_VERSION} --features {feature}");
        run(
            Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
                .args([
                    "install",
                    "bpf-linker",
                    "--version",
                    LINKER_VERSION,
                    "--locked",
                    "--force",
                ])
                .args(["--no-default-features", "--features", &feature, "--root"])
                .arg(self.folder.join("linker"))
                .current_dir(&self.folder)
                .env("CARGO_TARGET_DIR", self.folder.join("linker/target"))
                .env("LLVM_PREFIX", &prefix)
                .env(
                    "RUSTFLAGS",
                    format!("-Clink-arg=-Wl,-rpath,{}", self.libraries.display()),
                )
                .env_remove("CARGO_ENCODED_RUSTFLAGS"),
        )
        .with_context(|| format!("bpf-linker {LINKER_VERSION} does not build"))?;
        let _ = fs::remove_dir_all(self.folder.join("linker/target"));
        Ok(())
    }

    fn llvm_major(&self) -> Result<u32> {
        let version = output(self.rustc().arg("-vV"))?;
        version
            .lines()
            .find_map(|line| {
                line.strip_prefix("LLVM version: ")?
                    .split('.')
                    .next()?
                    .parse()
                    .ok()
            })
            .with_context(|| format!("the compiler names no LLVM version: {version}"))
    }
}

/// Debian's compiler with its BPF `core`, unpacked into the cache.
fn debian() -> Result<Toolchain> {
    let folder = cache("ebpf")?.join(format!("debian-{}", DEBIAN_COMPILER[1]));
    if !folder.join("usr/bin/rustc").exists() {
        let packages = [&DEBIAN_COMPILER[..], &["libstd-rust-web-dev-bpf"]].concat();
        Apt::own().unpack(&packages, &folder, "usr/bin/rustc")?;
    }
    let DebianCompiler { rustc, libraries } = DebianCompiler::open(&folder)?;
    Ok(Toolchain {
        source: Source::Debian,
        rustc,
        libraries,
        folder,
    })
}

/// The unpacked packages of [`DEBIAN_COMPILER`].
#[derive(Debug)]
pub(crate) struct DebianCompiler {
    pub(crate) rustc: PathBuf,
    /// The compiler needs this folder in `LD_LIBRARY_PATH`.
    pub(crate) libraries: PathBuf,
}

impl DebianCompiler {
    /// Finds the compiler in `folder`, and installs the libraries that it lacks.
    pub(crate) fn open(folder: &Path) -> Result<Self> {
        let usr = folder.join("usr");
        let libraries = fs::read_dir(usr.join("lib"))
            .with_context(|| format!("failed to list {}", usr.join("lib").display()))?
            .filter_map(|entry| Some(entry.ok()?.path()))
            .find(|path| library(path, "librustc_driver-").is_ok())
            .with_context(|| format!("{} holds no compiler", usr.display()))?;
        let rustc = usr.join("bin/rustc");
        let mut version = Command::new(&rustc);
        version.arg("--version").env("LD_LIBRARY_PATH", &libraries);
        if !version.output().is_ok_and(|it| it.status.success()) {
            install_libraries()?;
            output(&mut version).context("the unpacked compiler does not start")?;
        }
        Ok(Self { rustc, libraries })
    }
}

fn install_libraries() -> Result<()> {
    let packages = DEBIAN_LIBRARIES.join(" ");
    let line = format!("apt-get install -y --no-install-recommends {packages}");
    eprintln!("$ {line}");
    run(Command::new("sh").args(["-c", &line]).stdout(Stdio::null()))
        .with_context(|| format!("Debian's LLVM lacks libraries; as root: {line}"))
}

/// rustup's nightly with its own `rust-src`.
fn nightly() -> Result<Toolchain> {
    const INSTALL: &str = "rustup toolchain install nightly --profile minimal --component rust-src";
    let find = || -> Result<(PathBuf, PathBuf)> {
        let mut command = Command::new("rustup");
        let rustc = PathBuf::from(output(command.args([
            "which",
            "--toolchain",
            "nightly",
            "rustc",
        ]))?);
        let sysroot = PathBuf::from(output(Command::new(&rustc).args(["--print", "sysroot"]))?);
        ensure!(
            sysroot.join("lib/rustlib/src/rust/library/core").exists(),
            "the nightly has no rust-src: {INSTALL}"
        );
        Ok((rustc, sysroot))
    };
    let (rustc, sysroot) = find().or_else(|_| {
        eprintln!("$ {INSTALL}");
        let mut words = INSTALL.split(' ');
        run(Command::new(words.next().unwrap_or("rustup")).args(words)).context(INSTALL)?;
        find()
    })?;
    let mut toolchain = Toolchain {
        source: Source::Nightly,
        folder: PathBuf::new(),
        libraries: sysroot.join("lib"),
        rustc,
    };
    let version = toolchain
        .rustc_version()?
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    toolchain.folder = cache("ebpf")?.join(version);
    fs::create_dir_all(&toolchain.folder)
        .with_context(|| format!("failed to make {}", toolchain.folder.display()))?;
    Ok(toolchain)
}

/// The file in `folder` whose name starts with `prefix`.
fn library(folder: &Path, prefix: &str) -> Result<PathBuf> {
    let entries =
        fs::read_dir(folder).with_context(|| format!("failed to list {}", folder.display()))?;
    for entry in entries {
        let path = entry
            .with_context(|| format!("failed to list {}", folder.display()))?
            .path();
        if path
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with(prefix))
        {
            return Ok(path);
        }
    }
    bail!("{} holds no {prefix}*", folder.display())
}

fn cargo_home() -> Result<PathBuf> {
    match env::var_os("CARGO_HOME") {
        Some(path) => Ok(path.into()),
        None => Ok(env::home_dir()
            .context("there is no home folder: set HOME or CARGO_HOME")?
            .join(".cargo")),
    }
}
