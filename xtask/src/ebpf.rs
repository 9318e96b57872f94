//! Builds the eBPF objects.
//!
//! Besides cargo, the build needs a `core` library for the BPF target and an LLVM-based linker. The first available of
//! two sources is used, and cached in `$XDG_CACHE_HOME/weft/ebpf` (`~/.cache/weft/ebpf`):
//!
//! 1. Debian's `rustc-web`, whose BPF `core` comes built. Its packages are unpacked, not installed.
//! 2. rustup's nightly with `rust-src`, of which cargo builds `core` (`-Z build-std`).
//!
//! `bpf-linker` is built against the LLVM of that same compiler. Paths are remapped, so the
//! bytes depend on the source and the toolchain alone, and `toolchain.json` says which one it was.

mod toolchain;

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use weft_rig::command::{output, run};

use self::toolchain::Toolchain;
pub(crate) use self::toolchain::{DEBIAN_COMPILER, DebianCompiler};
use crate::{
    build::{root, target},
    check,
};

/// A build of the programs.
struct Object {
    file: &'static str,
    /// Its name in `WEFT_TEST_PRIMITIVES`.
    primitives: &'static str,
    features: &'static str,
    flags: &'static [&'static str],
}

const OBJECTS: [Object; 2] = [
    Object {
        file: "weft.bpf.o",
        primitives: "native",
        features: "",
        flags: &[],
    },
    Object {
        file: "weft-portable.bpf.o",
        primitives: "portable",
        features: "portable",
        // The kernel finds a map's spin lock by BTF.
        flags: &["-Clink-arg=--btf"],
    },
];
/// The file that records the object's toolchain.
const RECORD: &str = "toolchain.json";
/// The target: little-endian BPF, which all our machines are.
const TARGET: &str = "bpfel-unknown-none";

/// An object's toolchain and hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The compiler's version line.
    pub(crate) rustc: String,
    /// The linker's version line.
    pub(crate) bpf_linker: String,
    /// SHA-256 of each object, in hexadecimal.
    pub(crate) sha256: Vec<String>,
    /// SHA-256 of their sources, which shows an outdated object without the toolchain.
    pub(crate) sources: String,
}

impl Record {
    /// Whether two objects were made by the same toolchain, so that their bytes must be equal.
    fn same_toolchain(&self, other: &Self) -> bool {
        (&self.rustc, &self.bpf_linker) == (&other.rustc, &other.bpf_linker)
    }

    fn read(folder: &Path) -> Result<Self> {
        let path = folder.join(RECORD);
        let text = fs::read_to_string(&path)
            .with_context(|| format!("failed to read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| format!("{} is not a record", path.display()))
    }
}

/// Rebuilds the committed object.
///
/// # Errors
///
/// No toolchain is available (the error says how to get one), or the build fails.
pub(crate) fn rebuild() -> Result<()> {
    let folder = root().join("ebpf/prebuilt");
    let before = Record::read(&folder).ok();
    let after = build(&folder)?;
    let change = match &before {
        Some(before) if before.sha256 == after.sha256 => "unchanged",
        Some(before) if before.same_toolchain(&after) => "changed",
        Some(_) => "changed, also its toolchain",
        None => "new",
    };
    println!(
        "ebpf/prebuilt: {change}, sha256 {}",
        after.sha256.join(", ")
    );
    Ok(())
}

/// Checks that the source builds the committed object, or with another toolchain one that passes the tests.
pub(crate) fn verify() -> Result<()> {
    let folder = std::path::absolute(target().join("ebpf"))?;
    let (built, recorded) = (
        build(&folder)?,
        Record::read(&root().join("ebpf/prebuilt"))?,
    );
    if built.same_toolchain(&recorded) {
        ensure!(
            built == recorded,
            "the committed object is old: cargo xtask ebpf"
        );
    } else {
        for object in OBJECTS {
            let path = folder.join(object.file);
            let tally = check::ebpf_object(&path.to_string_lossy(), object.primitives)?;
            ensure!(
                tally.is_green(),
                "{} builds programs that fail",
                built.rustc
            );
        }
    }
    Ok(())
}

/// Builds the object and its record into `folder`.
///
/// # Errors
///
/// As [`rebuild`].
pub(crate) fn build(folder: &Path) -> Result<Record> {
    let toolchain = toolchain::provide()?;
    fs::create_dir_all(folder).with_context(|| format!("failed to make {}", folder.display()))?;
    for object in &OBJECTS {
        let target = folder.join(object.file);
        fs::copy(compile(&toolchain, object)?, &target)
            .with_context(|| format!("failed to copy the object to {}", target.display()))?;
    }
    let record = Record {
        rustc: toolchain.rustc_version()?,
        bpf_linker: toolchain.linker_version()?,
        sha256: hashes(folder)?,
        sources: sources_sha256()?,
    };
    let text = serde_json::to_string_pretty(&record).context("failed to write the record")? + "\n";
    fs::write(folder.join(RECORD), text)
        .with_context(|| format!("failed to write {RECORD} in {}", folder.display()))?;
    Ok(record)
}

/// Runs cargo for the programs' own workspace; the path of what it made.
fn compile(toolchain: &Toolchain, object: &Object) -> Result<std::path::PathBuf> {
    let target_dir = toolchain.folder().join("target").join(object.primitives);
    let mut cargo = toolchain.cargo();
    cargo
        .args(["build", "--quiet", "--locked", "--release"])
        .args(["--target", TARGET, "--features", object.features])
        .args(toolchain.cargo_args())
        .current_dir(root().join("ebpf"))
        .env("CARGO_ENCODED_RUSTFLAGS", rustflags(toolchain, object)?)
        // An incremental build gives another object.
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_TARGET_DIR", &target_dir);
    // A compiler cache would not know this compiler's libraries.
    for name in [
        "RUSTC_WRAPPER",
        "RUSTC_WORKSPACE_WRAPPER",
        "CARGO_BUILD_TARGET",
    ] {
        cargo.env_remove(name);
    }
    eprintln!("$ cargo build --release --target {TARGET} (in ebpf/)");
    run(&mut cargo).context("the kernel programs do not build")?;
    Ok(target_dir.join(TARGET).join("release/weft"))
}

/// The compiler's flags, separated as `CARGO_ENCODED_RUSTFLAGS` wants them.
fn rustflags(toolchain: &Toolchain, object: &Object) -> Result<String> {
    let root = root().canonicalize().context("the workspace has no root")?;
    let linker = toolchain.linker();
    let mut flags = vec![
        // aya-ebpf asks which registers a kprobe would see; ours has none, so any answer gives the same bytes.
        "--cfg=bpf_target_arch=\"x86_64\"".to_owned(),
        format!("-Clinker={}", linker.display()),
        format!("--remap-path-prefix={}=/weft", root.display()),
    ];
    flags.extend(object.flags.iter().map(|it| (*it).to_owned()));
    for (path, name) in toolchain.foreign_paths()? {
        flags.push(format!("--remap-path-prefix={}={name}", path.display()));
    }
    Ok(flags.join("\x1f"))
}

fn sources_sha256() -> Result<String> {
    let script = "find Cargo.toml Cargo.lock src common/src locks -name '*.rs' -o -name 'Cargo.*' \
        | LC_ALL=C sort | xargs sha256sum | sha256sum | cut -c-64";
    output(
        Command::new("sh")
            .args(["-c", script])
            .current_dir(root().join("ebpf")),
    )
}

fn hashes(folder: &Path) -> Result<Vec<String>> {
    let paths = OBJECTS.iter().map(|it| folder.join(it.file));
    paths.map(|it| sha256(&it)).collect()
}

/// SHA-256 of a file, by coreutils.
fn sha256(path: &Path) -> Result<String> {
    let line = output(Command::new("sha256sum").arg(path))?;
    match line.split_whitespace().next() {
        Some(sum) if sum.len() == 64 => Ok(sum.to_owned()),
        _ => bail!("sha256sum said {line:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_committed_object_was_built_from_these_sources() {
        let committed = root().join("ebpf/prebuilt");
        let recorded = Record::read(&committed).unwrap();
        assert_eq!(
            (hashes(&committed).unwrap(), sources_sha256().unwrap()),
            (recorded.sha256, recorded.sources),
            "run cargo xtask ebpf"
        );
    }

    #[test]
    fn the_bytes_are_compared_only_under_the_same_toolchain() {
        let record = |rustc: &str, sha256: &str| Record {
            rustc: rustc.into(),
            bpf_linker: "bpf-linker 0.13.0".into(),
            sha256: vec![sha256.into()],
            sources: String::new(),
        };
        assert!(record("rustc 1.96.0", "a").same_toolchain(&record("rustc 1.96.0", "b")));
        assert!(!record("rustc 1.96.0", "a").same_toolchain(&record("rustc 1.97.0", "a")));
    }
}
