//! Releases that wait for a NetManager: one file per attachment beside the socket.
//!
//! Files are created atomically (write, then rename). The first of these runs the release: the NetManager at startup, a
//! GC, or an ADD of the same attachment, which a later replay would otherwise undo.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use netmanager_api::cni::{AttachmentKey, Request, pending_dir};

use crate::{client::NetManagerClient, error::Error};

/// Queues the release of `key`.
pub(crate) fn queue(socket: &Path, key: &AttachmentKey) -> Result<(), Error> {
    let dir = pending_dir(socket);
    let file = dir.join(key.file_name());
    let new = dir.join(format!(".{}.{}", key.file_name(), std::process::id()));
    let mut line = serde_json::to_string(&Request::Release { key: key.clone() })
        .map_err(|error| Error::io("encode a release", error.into()))?;
    line.push('\n');
    fs::create_dir_all(&dir)
        .and_then(|()| fs::write(&new, line))
        .and_then(|()| fs::rename(&new, &file))
        .map_err(|source| Error::io(format!("queue the release in {}", file.display()), source))
}

/// Removes the queued release of `key`.
pub(crate) fn forget(socket: &Path, key: &AttachmentKey) -> Result<(), Error> {
    remove(&pending_dir(socket).join(key.file_name()))
}

/// Whether a release of `key` waits.
pub(crate) fn waits(socket: &Path, key: &AttachmentKey) -> bool {
    pending_dir(socket).join(key.file_name()).exists()
}

/// Runs all queued releases; continues after errors and returns them all.
pub(crate) async fn replay(netmanager: &NetManagerClient) -> Vec<Error> {
    let mut failures = Vec::new();
    for file in list(&pending_dir(&netmanager.socket)) {
        failures.extend(replay_one(netmanager, &file).await.err());
    }
    failures
}

async fn replay_one(netmanager: &NetManagerClient, file: &Path) -> Result<(), Error> {
    let unread = |source| Error::io(format!("read the release in {}", file.display()), source);
    let line = fs::read(file).map_err(unread)?;
    let request: Request = serde_json::from_slice(&line).map_err(|error| unread(error.into()))?;
    let Request::Release { .. } = request else {
        return Err(unread(io::Error::other("it is not a release request")));
    };
    netmanager.request(&request).await?;
    remove(file)
}

fn list(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| !entry.file_name().to_string_lossy().starts_with('.'))
        .map(|entry| entry.path())
        .collect();
    files.sort();
    files
}

fn remove(file: &Path) -> Result<(), Error> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Error::io(format!("remove {}", file.display()), error))
        }
        _ => Ok(()),
    }
}
