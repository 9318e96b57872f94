//! The requirements of a built program, read with `readelf`, which understands every architecture.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, bail, ensure};
use weft_rig::command::output;

use crate::{arch::Arch, build::PLUGIN};

#[derive(Debug)]
pub(crate) struct Elf {
    path: PathBuf,
    pub(crate) arch: Arch,
    /// The dynamic loader's path; `None` for a static program.
    pub(crate) interpreter: Option<String>,
    pub(crate) libraries: Vec<String>,
    /// The newest glibc symbol version that it uses, such as `[2, 34]`.
    glibc: Option<Vec<u32>>,
}

impl Elf {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        ensure!(path.is_file(), "{} is missing", path.display());
        let text = output(
            Command::new("readelf")
                .args(["--wide", "--file-header", "--segments"])
                .args(["--dynamic", "--version-info"])
                .arg(path)
                .env("LC_ALL", "C"),
        )?;
        Self::parse(path, &text)
    }

    fn parse(path: &Path, text: &str) -> Result<Self> {
        let after = |label: &'static str| {
            let rests = text.lines().filter_map(move |line| line.split_once(label));
            rests.map(|(_, rest)| rest.trim().trim_matches(['[', ']']))
        };
        let arch = match after("Machine:").next().unwrap_or_default() {
            "Advanced Micro Devices X86-64" => Arch::Amd64,
            "AArch64" => Arch::Arm64,
            other => bail!("{} is for {other:?}, not amd64 or arm64", path.display()),
        };
        let version = |rest: &str| {
            let numbers = rest.split(' ').next()?.split('.');
            numbers.map(|number| number.parse().ok()).collect()
        };
        Ok(Self {
            path: path.to_owned(),
            arch,
            interpreter: after("program interpreter:").next().map(str::to_owned),
            libraries: after("Shared library:").map(str::to_owned).collect(),
            glibc: after("Name: GLIBC_").filter_map(version).max(),
        })
    }

    fn check_arch(&self, wanted: Arch) -> Result<()> {
        let (path, arch) = (self.path.display(), self.arch);
        ensure!(arch == wanted, "{path} is built for {arch}, not {wanted}");
        Ok(())
    }

    pub(crate) fn check_static(&self) -> Result<()> {
        ensure!(
            self.interpreter.is_none() && self.libraries.is_empty(),
            "{} is linked dynamically, so it does not start on hosts without glibc",
            self.path.display()
        );
        Ok(())
    }
}

/// Reads the programs `names` in `folder`, and refuses one that is not for `arch`.
///
/// A dynamic CNI plugin is only a warning, because the tests package debug builds.
pub(crate) fn check_programs(folder: &Path, names: &[&str], arch: Arch) -> Result<Vec<Elf>> {
    let check = |name: &&str| {
        let program = Elf::read(&folder.join(name))?;
        program.check_arch(arch)?;
        if let (PLUGIN, Err(error)) = (*name, program.check_static()) {
            eprintln!("warning: {error}");
        }
        Ok(program)
    };
    names.iter().map(check).collect()
}

/// The Debian packages that hold the programs' libraries, as in a `Depends` field.
pub(crate) fn debian_dependencies(programs: &[Elf]) -> Result<String> {
    let mut packages = BTreeSet::new();
    if let Some(glibc) = programs.iter().filter_map(|it| it.glibc.as_ref()).max() {
        let numbers: Vec<_> = glibc.iter().map(u32::to_string).collect();
        packages.insert(format!("libc6 (>= {})", numbers.join(".")));
    }
    for program in programs {
        for library in &program.libraries {
            match library.as_str() {
                "libgcc_s.so.1" => drop(packages.insert("libgcc-s1".to_owned())),
                "libc.so.6" | "libm.so.6" | "libdl.so.2" | "libpthread.so.0" | "librt.so.1" => {}
                loader if loader.starts_with("ld-linux") => {}
                _ => bail!(
                    "{} needs {library}, whose package is not known: add it in {}",
                    program.path.display(),
                    file!()
                ),
            }
        }
    }
    Ok(Vec::from_iter(packages).join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATIC_ARM: &str = "  Machine:      AArch64\nThere is no dynamic section in this file.\n";

    #[test]
    fn a_dynamic_program_or_one_of_another_architecture_is_refused() {
        let own = Elf::read(&std::env::current_exe().unwrap()).unwrap();
        own.check_arch(Arch::HOST).unwrap();
        assert!(own.interpreter.as_ref().unwrap().starts_with("/lib"));
        assert!(own.check_static().is_err());
        let dependencies = debian_dependencies(&[own]).unwrap();
        assert!(dependencies.starts_with("libc6 (>= 2."), "{dependencies}");

        let plugin = Elf::parse(Path::new("weft-cni"), STATIC_ARM).unwrap();
        plugin.check_static().unwrap();
        let error = plugin.check_arch(Arch::Amd64).unwrap_err().to_string();
        assert_eq!(error, "weft-cni is built for arm64, not amd64");
    }

    #[test]
    fn a_package_depends_on_the_newest_glibc_in_use_and_on_no_unknown_library() {
        let dependencies = |library: &str| {
            let text = format!(
                "Machine: AArch64\n (NEEDED) Shared library: [{library}]\n\
                 Name: GLIBC_2.9  Flags: none\nName: GLIBC_2.34  Flags: none\n"
            );
            debian_dependencies(&[Elf::parse(Path::new("weft"), &text).unwrap()])
        };
        let known = dependencies("libgcc_s.so.1").unwrap();
        assert_eq!(known, "libc6 (>= 2.34), libgcc-s1");
        assert!(dependencies("libssl.so.3").is_err());
    }
}
