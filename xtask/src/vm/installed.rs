//! Installs the .deb in a minimal Debian 12 with systemd and cgroup v2, and checks what runs there (`installed.sh`).

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;
use weft_rig::command::output;

use super::{
    cached_root,
    kernel::Kernel,
    machine::{Clock, HARNESS, Machine},
};
use crate::{arch::Arch, debian::Apt, tally::Tally};

/// Debian's essential packages that the guest uses, systemd, and those for a container. The .deb's own dependencies are added.
const BASE: &str = "base-files, base-passwd, bash, busybox-static, coreutils, dash, diffutils, dpkg, findutils, grep, \
    init-system-helpers, kmod, libc-bin, mount, runc, sed, systemd, tar, util-linux";

pub(super) fn run(kernel: &Kernel, deb: &Path) -> Result<Tally> {
    let depends = output(Command::new("dpkg-deb").arg("-f").arg(deb).arg("Depends"))?;
    let root = root(kernel.arch, &format!("{BASE}, {depends}"))?;
    let variables = [
        ("PATH", "/usr/sbin:/usr/bin".to_owned()),
        ("PACKAGE", deb.display().to_string()),
        ("CHECKS", [HARNESS, include_str!("installed.sh")].concat()),
    ];
    let root = root.as_path();
    Machine { kernel, root }.run(Clock::Counted1Ns, &variables, include_str!("systemd.sh"))
}

/// The root in which the packet tests of a foreign `arch` run.
pub(super) fn test_root(arch: Arch) -> Result<PathBuf> {
    root(arch, &format!("{BASE}, iproute2, libgcc-s1"))
}

/// A cached root file system with `packages` and their dependencies.
fn root(arch: Arch, packages: &str) -> Result<PathBuf> {
    const UNPACK: &str = include_str!("root.sh");
    cached_root(arch, &[packages, UNPACK], |work| {
        Apt::stable(arch)?.download_with_dependencies(packages, &work.join("debs"))?;
        output(Command::new("sh").args(["-ec", UNPACK]).current_dir(work)).map(drop)
    })
}
