//! The privileges that labs and eBPF programs need, and getting them through sudo.

use std::{env, fs, io, os::unix::process::CommandExt, path::PathBuf, process::Command, thread};

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, unshare};

/// Bits of `CapEff`, from capabilities(7). `CAP_SYS_ADMIN` implies `CAP_BPF`.
const CAPABILITIES: [(u32, &str); 3] = [
    (12, "CAP_NET_ADMIN"),
    (13, "CAP_NET_RAW"),
    (21, "CAP_SYS_ADMIN"),
];
const IN_A_CONTAINER: &str =
    "run this on the host, in a virtual machine or in a privileged container";

pub(crate) fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Checks that this process can make namespaces and load eBPF programs.
pub(crate) fn check() -> Result<()> {
    let read = |path| fs::read_to_string(path).with_context(|| format!("failed to read {path}"));
    ensure!(
        is_root(),
        r#"root is needed: sudo env "PATH=$PATH" "HOME=$HOME" cargo xtask {}"#,
        env::args().skip(1).collect::<Vec<_>>().join(" ")
    );
    // A kernel without user namespaces has no such file.
    let uid_map = read("/proc/self/uid_map").ok();
    check_credentials(&read("/proc/self/status")?, uid_map.as_deref())?;
    let enter = || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        crate::check::own_mounts()
    };
    let entered = thread::spawn(enter)
        .join()
        .expect("the thread returns its errors");
    entered.with_context(|| {
        format!("failed to make namespaces with a BPF file system ({IN_A_CONTAINER})")
    })?;
    fs::File::open("/dev/net/tun").with_context(|| {
        format!("failed to open /dev/net/tun (modprobe tun, or {IN_A_CONTAINER})")
    })?;
    Ok(())
}

fn check_credentials(status: &str, uid_map: Option<&str>) -> Result<()> {
    ensure!(
        uid_map.is_none_or(|it| it.split_whitespace().eq(["0", "0", "4294967295"])),
        "the root of a user namespace cannot load eBPF programs: {IN_A_CONTAINER}"
    );
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let effective = u64::from_str_radix(
        effective
            .context("the kernel shows no capabilities")?
            .trim(),
        16,
    )?;
    let missing = CAPABILITIES
        .iter()
        .filter(|(bit, _)| effective >> bit & 1 == 0);
    let missing: Vec<_> = missing.map(|(_, name)| *name).collect();
    ensure!(
        missing.is_empty(),
        "root lacks {}: {IN_A_CONTAINER}",
        missing.join(" and ")
    );
    Ok(())
}

/// This program as root. It cannot build there: sudo's `PATH` has no cargo.
pub(crate) fn sudo() -> Result<Command> {
    ensure!(
        super::runs("sudo"),
        "root is needed, and there is no sudo: install it, or run this as root"
    );
    let mut command = Command::new("sudo");
    command.arg(env::current_exe()?);
    Ok(command)
}

/// Starts this program again if root's `PATH` lacks `/usr/sbin`, as it does on Debian after `su` or when a user passed theirs on.
pub(crate) fn add_sbin_to_path() -> io::Result<()> {
    let mut path = env::var_os("PATH").unwrap_or_default();
    let sbin = PathBuf::from("/usr/sbin");
    if !is_root() || env::split_paths(&path).any(|it| it == sbin) {
        return Ok(());
    }
    path.push(":/usr/sbin:/sbin");
    let mut again = Command::new(env::current_exe()?);
    Err(again.args(env::args_os().skip(1)).env("PATH", path).exec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_of_an_unprivileged_container_is_refused() {
        let (all, docker) = ("CapEff:\t000001ffffffffff\n", "CapEff:\t00000000a80425fb\n");
        let (host, rootless) = (
            Some("  0  0 4294967295\n"),
            Some("0 1000 1\n1 100000 65536\n"),
        );
        check_credentials(all, host).unwrap();
        check_credentials(all, None).unwrap();
        check_credentials(all, rootless).unwrap_err();
        let error = check_credentials(docker, host).unwrap_err().to_string();
        assert!(error.contains("CAP_NET_ADMIN and CAP_SYS_ADMIN"), "{error}");
    }
}
