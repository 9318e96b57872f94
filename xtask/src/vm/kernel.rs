//! Debian's kernels, unpacked into the cache.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use weft_rig::command::output;

use crate::{
    arch::Arch,
    debian::{self, Apt},
};

/// Relative to the kernel's directory.
const MODULES: &str = "lib/modules";
/// Name prefix of kernel packages.
const PACKAGE: &str = "linux-image-";

/// A series of kernels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Series {
    /// Debian 11's: the oldest that Weft serves, with the portable object.
    #[value(name = "5.10")]
    V5_10,
    /// Debian 12's own, without TCX.
    #[value(name = "6.1")]
    V6_1,
    /// Debian 12's backport, which is Debian 13's. On arm64 it has pages of 16 KiB, as on a Raspberry Pi 5.
    #[value(name = "6.12")]
    V6_12,
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V5_10 => "5.10",
            Self::V6_1 => "6.1",
            Self::V6_12 => "6.12",
        })
    }
}

impl Series {
    /// The suite whose metapackage is of this series.
    const fn suite(self) -> &'static str {
        match self {
            Self::V5_10 => "bullseye",
            Self::V6_1 => "bookworm",
            Self::V6_12 => "bookworm-backports",
        }
    }

    /// The end of its packages' names.
    fn flavour(self, arch: Arch) -> String {
        match (self, arch) {
            (Self::V6_12, Arch::Arm64) => format!("{arch}-16k"),
            _ => arch.to_string(),
        }
    }

    /// Name prefix of this series' packages.
    fn package(self) -> String {
        format!("{PACKAGE}{self}.")
    }
}

/// A kernel and its modules.
#[derive(Debug)]
pub(crate) struct Kernel {
    folder: PathBuf,
    /// As printed by `uname -r`.
    pub(crate) release: String,
    pub(crate) arch: Arch,
}

impl Kernel {
    /// The kernel of a series: the one in the cache, else the newest that Debian has.
    ///
    /// # Errors
    ///
    /// No such package, or an archive that cannot be reached.
    pub(crate) fn provide(series: Series, arch: Arch) -> Result<Self> {
        let cache = debian::cache("vm")?;
        let _lock = debian::lock(&cache)?;
        let folder = match cached(&cache, &series.package(), &series.flavour(arch))? {
            Some(folder) => folder,
            None => fetch(series, arch, &cache)?,
        };
        let name = folder
            .file_name()
            .context("a kernel's folder has no name")?;
        let release = name
            .to_string_lossy()
            .strip_prefix(PACKAGE)
            .context("not a kernel's folder")?
            .to_owned();
        let kernel = Self {
            folder,
            release,
            arch,
        };
        if !kernel.modules().join("modules.dep").exists() {
            output(
                Command::new("depmod")
                    .arg("-b")
                    .arg(&kernel.folder)
                    .arg(&kernel.release),
            )?;
        }
        Ok(kernel)
    }

    /// The kernel that is installed in a root file system of this machine's architecture.
    pub(super) fn installed(root: &Path) -> Result<Self> {
        let modules = fs::read_dir(root.join(MODULES))?.next();
        let modules = modules.with_context(|| format!("{} has no kernel", root.display()))??;
        Ok(Self {
            folder: root.to_owned(),
            release: modules.file_name().display().to_string(),
            arch: Arch::HOST,
        })
    }

    pub(crate) fn image(&self) -> PathBuf {
        self.folder.join(format!("boot/vmlinuz-{}", self.release))
    }

    pub(crate) fn modules(&self) -> PathBuf {
        self.folder.join(MODULES).join(&self.release)
    }
}

fn cached(cache: &Path, prefix: &str, suffix: &str) -> Result<Option<PathBuf>> {
    let mut found: Vec<PathBuf> = fs::read_dir(cache)
        .with_context(|| format!("failed to list {}", cache.display()))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with(prefix) && name.ends_with(suffix)
        })
        .collect();
    found.sort();
    Ok(found.pop())
}

fn fetch(series: Series, arch: Arch, cache: &Path) -> Result<PathBuf> {
    let apt = Apt::archive(
        &[series.suite()],
        arch,
        &cache.join(format!("{}-{arch}", series.suite())),
    )?;
    let package = apt.first_dependency(&format!("{PACKAGE}{}", series.flavour(arch)))?;
    ensure!(
        package.starts_with(&series.package()),
        "Debian's {} has {package}, which is not of {series}",
        series.suite()
    );
    let folder = cache.join(&package);
    apt.unpack(&[&package], &folder, "boot")?;
    Ok(folder)
}
