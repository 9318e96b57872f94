//! A new user's first hour on Debian 13, with its own kernel, systemd, udev, cgroup v2 and AppArmor.
//!
//! Each part begins on a fresh disk without the tools that Weft depends on (`stock/root.sh`). The guest has no network
//! device: a repository on its disk stands in for Debian's mirror, and a registry for Docker Hub.

use std::{
    fs, iter,
    path::{Path, PathBuf},
    process::{self, Command},
};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use weft_rig::command::output;

use super::{
    cached_root,
    kernel::Kernel,
    machine::{DISK_SIZE, HARNESS, Machine, Scratch},
};
use crate::{
    arch::Arch,
    build, host,
    manual::Manual,
    package,
    registry::{Access, DOCKER_HUB, Registry, images},
    tally::Tally,
};

/// The packages that the demo installs besides the dependencies of the .deb.
const DEMO_PACKAGES: &str = "iptables";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    /// Every step of the demo, on four nodes.
    Demo,
    /// The README's blocks under Install and Use.
    Readme,
    /// `weft setup`, a container with a memory limit, and a reboot.
    Host,
}

impl Part {
    /// The functions of `stock/checks.sh` that its boots run.
    const fn boots(self) -> &'static [&'static str] {
        match self {
            Self::Demo => &["demo"],
            Self::Readme => &["readme"],
            Self::Host => &["host", "rebooted_host"],
        }
    }
}

pub(super) fn run(binaries: Option<PathBuf>, only: &[Part]) -> Result<Tally> {
    host::provide(host::Needs::REGISTRY)?;
    host::provide(host::Needs::STOCK)?;
    let root = &root()?;
    let kernel = &Kernel::installed(root)?;
    let binaries = binaries.map_or_else(build::release, Ok)?;
    let parts = if only.is_empty() {
        Part::value_variants()
    } else {
        only
    };

    let scratch = Scratch::new("share")?;
    let share = &scratch.0;
    let mut files = vec![
        package::prebuilt_deb(binaries.clone())?,
        "/usr/bin/docker-registry".into(),
    ];
    if parts.contains(&Part::Demo) {
        // A build may have replaced this program's file.
        fs::copy("/proc/self/exe", share.join("xtask"))?;
        files.push(binaries.join("bookinfo"));
    }
    output(Command::new("cp").args(files).arg(share))?;
    write_readme(share)?;
    let registry = Registry::create(&share.join("registry"), &[DOCKER_HUB])?;
    registry.add("library/nginx", "1.27", &images::nginx()?)?;
    registry.add("library/redis", "7", &images::redis()?)?;
    let variables = [
        ("SHARE", share.display().to_string()),
        ("CHECKOUT", build::root().display().to_string()),
        ("DOCKER_HUB", DOCKER_HUB.to_owned()),
        (
            "REGISTRY",
            registry.command("192.0.2.1:443", Access::Open)?.join("\n"),
        ),
    ];

    let logs = share.join("logs");
    fs::create_dir(&logs)?;
    let boot = |disk: &Path, function: &str| {
        let script = [HARNESS, include_str!("stock/checks.sh"), function].join("\n");
        Machine { kernel, root }.run_from_disk(disk, share, &variables, &script)
    };
    // The first boot compiles AppArmor's profiles, which takes minutes under emulation.
    let booted = cached_root(
        Arch::HOST,
        &[&root.to_string_lossy(), &kernel.release],
        |work| {
            let disk = work.join("disk");
            output(
                Command::new("mkfs.ext4")
                    .arg("-qd")
                    .args([root, &disk])
                    .arg(DISK_SIZE),
            )?;
            ensure!(
                boot(&disk, "first_boot")?.failed == 0,
                "the guest's first boot failed"
            );
            Ok(())
        },
    )?;
    let mut tally = Tally::default();
    for part in parts {
        let copy = Scratch::new("machine")?;
        output(Command::new("cp").arg(booted.join("disk")).arg(&copy.0))?;
        for function in part.boots() {
            let result = boot(&copy.0.join("disk"), function)?;
            tally += result;
            if result.failed > 0 {
                break;
            }
        }
    }
    if tally.failed > 0 {
        let kept = build::target().join(format!("logs-stock-{}", process::id()));
        output(Command::new("mv").args([&logs, &kept]))?;
        println!("the guest's logs are in {}", kept.display());
    }
    Ok(tally)
}

fn root() -> Result<PathBuf> {
    const INSTALL: &str = include_str!("stock/root.sh");
    let control = fs::read_to_string(build::root().join("packaging/debian/control"))?;
    let fields = control.lines().filter_map(|line| line.split_once(": "));
    let relations = fields
        .filter_map(|(name, value)| ["Depends", "Recommends"].contains(&name).then_some(value));
    let offered = relations
        .chain([DEMO_PACKAGES])
        .collect::<Vec<_>>()
        .join(", ");
    let offered = offered.replace("@LIBRARIES@", "libc6");
    cached_root(Arch::HOST, &[&offered, INSTALL], |work| {
        host::provide(host::Needs::DEBIAN_ARCHIVE)?;
        eprintln!("$ mmdebstrap trixie");
        let mut install = Command::new("sh");
        install
            .env("KEYRING", crate::debian::KEYRING)
            .env("ARCH", Arch::HOST.to_string())
            .env("OFFERED", &offered);
        output(install.args(["-ec", INSTALL]).current_dir(work)).map(drop)
    })
}

/// Writes each block of the two sections to a file such as `Use-1.sh`.
fn write_readme(folder: &Path) -> Result<()> {
    for (heading, language, expected) in
        [("Install", "sh", 1), ("Use", "sh", 2), ("Use", "yaml", 2)]
    {
        let mut readme = Manual::in_language("README.md", language)?;
        let blocks: Vec<_> = iter::from_fn(|| readme.take(heading).ok()).collect();
        ensure!(
            blocks.len() == expected,
            "README.md has {} {language} blocks under {heading}, and vm/stock/checks.sh uses {expected}: adapt it",
            blocks.len()
        );
        for (block, number) in blocks.iter().zip(1..) {
            let file = folder.join(format!("{heading}-{number}.{language}"));
            fs::write(&file, block)
                .with_context(|| format!("failed to write {}", file.display()))?;
        }
    }
    Ok(())
}
