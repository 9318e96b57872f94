//! `cargo xtask package`: a .deb for `/usr` and a tar.gz for `/usr/local`, from the binaries and `packaging/`.

mod install;
mod licences;

use std::{
    env::consts::ARCH,
    fs,
    path::{self, Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{build, debian::output, host};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const PROGRAMS: [&str; 3] = ["weft", "weft-netmanager", "weft-cni"];

#[derive(Debug, Args)]
pub(crate) struct PackageArgs {
    /// Packages the binaries in this folder, with fast compression, instead of a release build.
    #[arg(long, value_name = "DIR")]
    binaries: Option<PathBuf>,
    /// Then runs docs/install.md with the packages on two fresh hosts; needs root.
    #[arg(long)]
    test: bool,
}

pub(crate) fn run(args: &PackageArgs) -> Result<()> {
    host::provide(host::Needs::PACKAGING)?;
    let (binaries, gzip_level) = match &args.binaries {
        Some(folder) => (folder.clone(), 1),
        None => (build::release()?, 9),
    };
    for program in PROGRAMS.map(|name| binaries.join(name)) {
        ensure!(program.is_file(), "{} is missing", program.display());
    }
    // Never where a release is: the tests package debug builds.
    let name = match args.binaries {
        Some(_) => "package-prebuilt",
        None => "package",
    };
    let out = path::absolute(build::target().join(name))?;
    if out.exists() {
        fs::remove_dir_all(&out)?;
    }
    let packer = Packer {
        binaries,
        gzip_level,
        copyright: licences::copyright(&PROGRAMS)?,
        out,
    };
    let packages = [packer.deb()?, packer.tarball()?];
    for package in &packages {
        println!("{}", package.display());
    }
    if args.test {
        install::test(&packages)?;
    }
    Ok(())
}

/// Packages the debug build and tests the packages.
pub(crate) fn test() -> Result<()> {
    run(&PackageArgs {
        binaries: Some(build::debug()?),
        test: true,
    })
}

struct Packer {
    binaries: PathBuf,
    gzip_level: u8,
    copyright: String,
    out: PathBuf,
}

impl Packer {
    fn deb(&self) -> Result<PathBuf> {
        // dpkg-shlibdeps expects the layout of a source package.
        let debian = self.out.join("debian");
        write(&debian.join("control"), "")?;
        let root = debian.join("weft");
        let (usr, meta) = (root.join("usr"), root.join("DEBIAN"));
        self.stage(&usr, "/usr", "vendor-completions")?;
        let settings = relocate("etc", &root.join("etc/weft"), "/usr")?;
        copy(&["packaging/debian/."], &meta)?;
        let conffiles = settings.iter().map(|name| format!("/etc/weft/{name}\n"));
        write(&meta.join("conffiles"), &conffiles.collect::<String>())?;
        let sums = ["usr", "-type", "f", "-exec", "md5sum", "{}", "+"];
        let sums = output(Command::new("find").args(sums).current_dir(&root))?;
        write(&meta.join("md5sums"), &(sums + "\n"))?;

        let architecture = output(Command::new("dpkg").arg("--print-architecture"))?;
        let size = output(Command::new("du").arg("-sk").current_dir(&root))?;
        let libraries = output(
            Command::new("dpkg-shlibdeps")
                .arg("-O")
                .args(PROGRAMS.map(|name| usr.join("bin").join(name)))
                .current_dir(&self.out),
        )?;
        let libraries = libraries.trim_start_matches("shlibs:Depends=");
        let control = read(&meta.join("control"))?
            .replace("@VERSION@", VERSION)
            .replace("@ARCHITECTURE@", &architecture)
            .replace("@SIZE@", size.trim_end_matches("\t."))
            .replace("@LIBRARIES@", libraries);
        write(&meta.join("control"), &control)?;

        normalise_modes(&root)?;
        let deb = self.out.join(format!("weft_{VERSION}_{architecture}.deb"));
        output(
            Command::new("dpkg-deb")
                .arg(format!("-z{}", self.gzip_level))
                .args(["-Zgzip", "--root-owner-group", "--build"])
                .args([&root, &deb]),
        )?;
        fs::remove_dir_all(debian)?;
        Ok(deb)
    }

    fn tarball(&self) -> Result<PathBuf> {
        let name = format!("weft-{VERSION}-linux-{ARCH}");
        let root = self.out.join(&name);
        self.stage(&root, "/usr/local", "site-functions")?;
        // Not in etc, so that unpacking the next version overwrites no settings.
        relocate("etc", &root.join("share/weft/etc"), "/usr/local")?;
        normalise_modes(&root)?;
        let file = format!("{name}.tar.gz");
        output(
            Command::new("tar")
                .arg(format!("--use-compress-program=gzip -{}", self.gzip_level))
                .args(["--sort=name", "--owner=0", "--group=0", "-cf", &file, &name])
                .current_dir(&self.out),
        )?;
        fs::remove_dir_all(root)?;
        Ok(self.out.join(file))
    }

    /// Fills `dir` with the files that are installed below `prefix`; `zsh` is the folder that zsh searches there.
    fn stage(&self, dir: &Path, prefix: &str, zsh: &str) -> Result<()> {
        output(
            Command::new("install")
                .args(["--strip", "-D", "--target-directory"])
                .arg(dir.join("bin"))
                .args(PROGRAMS.map(|name| self.binaries.join(name))),
        )?;
        relocate("systemd", &dir.join("lib/systemd/system"), prefix)?;
        let user = read(&build::root().join("packaging/sysusers.conf"))?;
        write(&dir.join("lib/sysusers.d/weft.conf"), &user)?;
        for (shell, path) in [
            ("bash", "share/bash-completion/completions/weft"),
            ("fish", "share/fish/vendor_completions.d/weft.fish"),
            ("zsh", &format!("share/zsh/{zsh}/_weft")),
        ] {
            let script = output(Command::new(dir.join("bin/weft")).args(["completion", shell]))?;
            write(&dir.join(path), &(script + "\n"))?;
        }
        // Not in share/doc, which minimal systems leave out.
        copy(&["examples"], &dir.join("share/weft"))?;
        let doc = dir.join("share/doc/weft");
        copy(&["README.md", "CHANGELOG.md", "docs"], &doc)?;
        write(&doc.join("copyright"), &self.copyright)
    }
}

/// Copies a folder of `packaging/`, with `prefix` for `/usr` in its files, and returns their names.
fn relocate(folder: &str, to: &Path, prefix: &str) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(build::root().join("packaging").join(folder))? {
        let entry = entry?;
        let text = read(&entry.path())?.replace("/usr", prefix);
        write(&to.join(entry.file_name()), &text)?;
        names.push(entry.file_name().display().to_string());
    }
    names.sort();
    Ok(names)
}

fn copy(sources: &[&str], into: &Path) -> Result<()> {
    fs::create_dir_all(into)?;
    let sources = sources.iter().map(|path| build::root().join(path));
    output(Command::new("cp").arg("-r").args(sources).arg(into)).map(drop)
}

/// Makes the package independent of the builder's umask.
fn normalise_modes(root: &Path) -> Result<()> {
    let options = ["-R", "u=rwX,go=rX,g-s"];
    output(Command::new("chmod").args(options).arg(root)).map(drop)
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(path.parent().expect("a staged file is in a folder"))
        .and_then(|()| fs::write(path, text))
        .with_context(|| format!("failed to write {}", path.display()))
}
