//! Mounts an instance's resolv.conf over the host's, for instances that see the host's `/etc`.
//!
//! Linux detaches such a mount when the host replaces the file below it, as DHCP clients do. It is then made again.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Metadata},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, OpenOptionsExt},
    },
    path::Path,
    thread,
};

use nix::{
    libc::{O_NOFOLLOW, O_PATH},
    mount::{MsFlags, mount},
    sched::{CloneFlags, setns, unshare},
    unistd::fchdir,
};

use super::{resolver::RESOLV_CONF, state::Instance};

const OWN_FDS: &str = "/proc/thread-self/fd";

/// Mounts `source` at `/etc/resolv.conf` if both exist. The caller must have a mount namespace of its own.
///
/// # Errors
/// If the kernel refuses.
pub fn mount_resolv_conf(source: &Path) -> io::Result<()> {
    match mount_over_link(source, Path::new(OWN_FDS)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io::Error::new(
            error.kind(),
            format!("failed to mount {RESOLV_CONF}: {error}"),
        )),
        _ => Ok(()),
    }
}

/// Covers a symbolic link itself instead of its target, which resolvers replace often. `fds` is the caller's directory
/// of descriptors in /proc.
fn mount_over_link(source: &Path, fds: &Path) -> io::Result<()> {
    let mut options = File::options();
    let target = options
        .read(true)
        .custom_flags(O_PATH | O_NOFOLLOW)
        .open(RESOLV_CONF)?;
    let path = fds.join(target.as_raw_fd().to_string());
    Ok(mount(
        Some(source),
        &path,
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )?)
}

/// A value that changes when the host replaces its file.
pub(super) fn host_file_version() -> Option<(u64, i64, i64)> {
    let file = fs::symlink_metadata(RESOLV_CONF).ok()?;
    Some((file.ino(), file.ctime(), file.ctime_nsec()))
}

fn identity(file: io::Result<Metadata>) -> Option<(u64, u64)> {
    file.ok().map(|file| (file.dev(), file.ino()))
}

/// Mounts their own file again for the instances that see the host's.
pub(super) fn restore<'a>(instances: impl Iterator<Item = &'a Instance>) {
    let by_netns: BTreeMap<_, _> = instances
        .filter_map(|instance| Some((identity(fs::metadata(&instance.netns))?, instance)))
        .collect();
    let mut seen = BTreeSet::from([identity(fs::metadata("/proc/thread-self/ns/mnt"))]);
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let netns = identity(fs::metadata(process.path().join("ns/net")));
        if let Some(instance) = netns.and_then(|netns| by_netns.get(&netns))
            && let Ok(mounts) = File::open(process.path().join("ns/mnt"))
            && seen.insert(identity(mounts.metadata()))
            && let Err(error) = restore_in(&mounts, instance)
        {
            let file = instance.resolv_conf.display();
            tracing::warn!(%file, %error, "failed to mount an instance's resolv.conf again");
        }
    }
}

fn restore_in(mounts: &File, instance: &Instance) -> io::Result<()> {
    let files =
        |own: &Path| [Path::new(RESOLV_CONF), own].map(|it| identity(fs::symlink_metadata(it)));
    let outside = files(&instance.resolv_conf);
    let work = || -> io::Result<()> {
        // The instance's /proc may be that of another PID namespace.
        let fds = File::open(OWN_FDS)?;
        unshare(CloneFlags::CLONE_FS)?;
        setns(mounts, CloneFlags::CLONE_NEWNS)?;
        // A container has another /etc, and only an instance's sandbox has its file at the inner path.
        if outside.contains(&None) || files(&instance.resolv_conf_inside) != outside {
            return Ok(());
        }
        fchdir(&fds)?;
        mount_over_link(&instance.resolv_conf_inside, Path::new("."))
    };
    thread::scope(|scope| {
        let joined = thread::Builder::new().spawn_scoped(scope, work)?.join();
        joined.map_err(|_| io::Error::other("the thread panicked"))?
    })
}
