//! restic's view of the host. A deployer chooses its server and its snapshots, and restic trusts both.
//!
//! It has a root directory of its own, without `/proc` and `/sys`, in which each folder has the host's path. It shares
//! the host's PIDs, because it tells a stale lock by the PID in it.

use std::{
    env, fs, io,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

use nix::{
    mount::{MsFlags, mount},
    sys::statvfs::{FsFlags, statvfs},
    unistd::chroot,
};

use crate::{
    error::with_path,
    instance::sandbox::unshare_privately,
    linux::{
        capabilities::{self, CapabilitySet},
        netns,
    },
    storage::{mounts, private_dirs::tmpfs},
};

/// Programs for a wrapper script, libraries, the distributions' CA certificates, and the sockets of name services.
const SYSTEM_PATHS: &str = "/dev/null /bin /usr/bin /usr/local/bin /lib /lib64 /usr/lib /usr/lib64 /etc/ld.so.cache \
    /etc/ssl/certs /etc/ssl/cert.pem /etc/ssl/ca-bundle.pem /etc/pki/tls/certs /etc/pki/ca-trust /etc/ca-certificates \
    /usr/share/ca-certificates /usr/local/share/ca-certificates /var/lib/ca-certificates \
    /run/systemd/resolve /run/avahi-daemon";
/// These are copied, because they may be mounts of deleted files, which Linux does not bind.
const SYSTEM_FILES: &str = "hosts resolv.conf nsswitch.conf host.conf gai.conf localtime";

/// All paths are canonical.
#[derive(Debug)]
pub(super) struct Sandbox {
    /// An empty directory, on which the root is mounted.
    pub(super) root: PathBuf,
    pub(super) readable: Vec<PathBuf>,
    pub(super) writable: Vec<PathBuf>,
    pub(super) capabilities: CapabilitySet,
}

impl Sandbox {
    /// Confines the calling thread for good, with the programs that it starts.
    pub(super) fn enter(&self) -> io::Result<()> {
        unshare_privately()?;
        tmpfs(&self.root, 0o755)?;
        fs::create_dir(self.root.join("etc"))?;
        for name in SYSTEM_FILES.split_whitespace() {
            if let Ok(content) = fs::read(Path::new("/etc").join(name)) {
                fs::write(self.root.join("etc").join(name), content)?;
            }
        }
        let system = SYSTEM_PATHS.split_whitespace().map(Path::new);
        let readable = self.readable.iter().map(PathBuf::as_path);
        let readable = system.filter(|it| it.exists()).chain(readable);
        let writable = self.writable.iter().map(|it| (&**it, MsFlags::empty()));
        let mut binds = Vec::from_iter(readable.map(|it| (it, MsFlags::MS_RDONLY)).chain(writable));
        // Parents come before their children.
        binds.sort_by_key(|it| it.0);
        for (path, flags) in binds {
            self.bind(path, flags).map_err(with_path("mount", path))?;
        }
        mounts::read_only(&self.root)?;
        chroot(&self.root)?;
        env::set_current_dir("/")?;
        capabilities::keep_only(self.capabilities)
    }

    /// Mounts `path` without the mounts below it.
    fn bind(&self, path: &Path, mut flags: MsFlags) -> io::Result<()> {
        let inside = self.root.join(path.strip_prefix("/").unwrap_or(path));
        let kind = fs::metadata(path)?.file_type();
        if kind.is_dir() {
            fs::create_dir_all(&inside)?;
        } else if !inside.exists() {
            fs::create_dir_all(inside.with_file_name(""))?;
            fs::write(&inside, "")?;
        }
        netns::bind(path, &inside)?;
        // A remount lifts each restriction that it does not repeat.
        let present = statvfs(&inside)?.flags();
        if present.contains(FsFlags::ST_RDONLY) {
            flags |= MsFlags::MS_RDONLY;
        }
        flags.set(MsFlags::MS_NOEXEC, present.contains(FsFlags::ST_NOEXEC));
        flags.set(MsFlags::MS_NODEV, !kind.is_char_device());
        flags |= MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_NOSUID;
        let none = None::<&str>;
        Ok(mount(none, &inside, none, flags, none)?)
    }
}
