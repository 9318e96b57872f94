//! Makes a mount read-only together with the mounts below it.
//!
//! A remount reaches one mount only, and runc before 1.1 ignores the option `rro`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use nix::{
    NixPath,
    errno::Errno,
    libc,
    mount::{MsFlags, mount},
};

use crate::error::with_path;

/// Protects the tree that is mounted at `path`, in the caller's private mount namespace.
pub(crate) fn protect_tree(path: &Path) -> io::Result<()> {
    let protected = match set_recursively(path) {
        // An outer container's seccomp profile may give either error for a call that it does not know.
        Err(Errno::ENOSYS | Errno::EPERM) => remount_leaf(path),
        other => other.map_err(io::Error::from),
    };
    protected.map_err(with_path("protect", path))
}

/// mount_setattr(2), of Linux 5.12. It looks up no path below, so a dead NFS server does not hold it up.
#[expect(unsafe_code, reason = "neither nix nor rustix has this system call")]
fn set_recursively(path: &Path) -> nix::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_RDONLY,
        attr_clr: 0,
        propagation: 0,
        userns_fd: 0,
    };
    // SAFETY: the path ends with a NUL, and the size is that of `attributes`. The kernel only reads both, during the call.
    let result = path.with_nix_path(|path| unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            libc::AT_FDCWD,
            path.as_ptr(),
            libc::AT_RECURSIVE,
            &raw const attributes,
            size_of_val(&attributes),
        )
    })?;
    Errno::result(result).map(drop)
}

/// Protects a mount that has no writable one below it.
fn remount_leaf(path: &Path) -> io::Result<()> {
    let mounts = fs::read("/proc/thread-self/mounts")?;
    if let Some(below) = writable_below(&String::from_utf8_lossy(&mounts), &path.canonicalize()?) {
        return Err(io::Error::other(format!(
            "readOnly: this kernel cannot protect the mount {below:?} in the volume: use Linux 5.12 or later, or mount that read-only on the host"
        )));
    }
    let (none, flags) = (None::<&str>, MsFlags::MS_REMOUNT | MsFlags::MS_BIND);
    Ok(mount(none, path, none, flags | MsFlags::MS_RDONLY, none)?)
}

/// The first writable mount below `path`, relative to it. `mounts` has the format of fstab(5).
fn writable_below(mounts: &str, path: &Path) -> Option<PathBuf> {
    let escape = |it: char| match it {
        ' ' | '\t' | '\n' | '\\' => format!("\\{:03o}", u32::from(it)),
        _ => it.to_string(),
    };
    let path: String = path.to_string_lossy().chars().map(escape).collect();
    mounts.lines().find_map(|line| {
        let [_, point, _, options, ..] = line.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let below = point.strip_prefix(&path)?.strip_prefix('/')?;
        options.starts_with("rw").then(|| below.into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_writable_mount_inside_the_tree_counts() {
        let mounts = "a /m ext4 rw 0 0\nb /m/cd iso9660 ro 0 0\nc /media ext4 rw 0 0\nd /a\\040b/disk ext4 rw,nosuid 0 0\n";
        assert_eq!(writable_below(mounts, Path::new("/m")), None);
        assert_eq!(
            writable_below(mounts, Path::new("/a b")),
            Some("disk".into())
        );
    }
}
