//! Mounts of overlayfs.

use std::{fs::File, io, os::fd::AsRawFd, path::Path};

use nix::mount::{MsFlags, mount};

use crate::error::with_path;

pub(crate) fn mount_layer(lower: &str, layer: &Path, target: &Path) -> io::Result<()> {
    let layer = File::open(layer)?;
    let layer = fd_path(&layer);
    // `volatile` skips all syncs, which a layer that no reboot keeps does not need. The unmount would sync the disk.
    let options =
        format!("lowerdir={lower},upperdir={layer}/upper,workdir={layer}/work,index=off,volatile");
    mount_overlay(&options, target)
}

/// A short path without commas or colons, because all options of a mount share one page.
pub(crate) fn fd_path(dir: &File) -> String {
    format!("/proc/self/fd/{}", dir.as_raw_fd())
}

pub(crate) fn mount_overlay(options: &str, target: &Path) -> io::Result<()> {
    let overlay = Some("overlay");
    // An image may hold device nodes of the host's disks.
    let mounted = mount(overlay, target, overlay, MsFlags::MS_NODEV, Some(options));
    mounted.map_err(|error| with_path("mount an overlay at", target)(error.into()))
}
