//! The host's devices that a goal file gives a container.

use std::{
    fs,
    path::{Path, PathBuf},
};

use control_model::goal::options::ContainerOptions;

use crate::storage::{
    mounts::{Bind, is_device},
    writable::WritableDirs,
};

/// The entries of `/dev` of which each container has its own.
const OWN: &str =
    "console core fd full mqueue null ptmx pts random shm stderr stdin stdout tty urandom zero";

/// Bind mounts, which also serve for a pseudo-terminal and for a directory whose devices come and go.
///
/// # Errors
/// If this host lacks one.
pub(crate) fn binds(
    options: &ContainerOptions,
    writable: &WritableDirs,
) -> Result<Vec<Bind>, String> {
    let bind = |from, to| Bind {
        from,
        to,
        ..Bind::default()
    };
    let mut binds = Vec::new();
    if options.privileged {
        for entry in fs::read_dir("/dev").into_iter().flatten().flatten() {
            let (path, name) = (entry.path(), entry.file_name());
            let is_taken = OWN.split(' ').any(|it| name == it)
                || options.devices.keys().any(|it| Path::new(it) == path);
            if !is_taken
                && fs::metadata(&path).is_ok_and(|it| it.is_dir() || is_device(it.file_type()))
            {
                binds.push(bind(path.clone(), path));
            }
        }
    }
    for (path, host_path) in &options.devices {
        let from = writable.resolve(Path::new(host_path)).ok().filter(|from| {
            fs::metadata(from).is_ok_and(|it| {
                is_device(it.file_type()) || it.is_dir() && from.starts_with("/dev")
            })
        });
        let lacks = || {
            format!(
                "devices: this node has no device {host_path:?}: attach it, or correct hostPath"
            )
        };
        binds.push(bind(from.ok_or_else(lacks)?, PathBuf::from(path)));
    }
    Ok(binds)
}
