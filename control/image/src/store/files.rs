//! Locks and small files that several processes share. A lock ends with its process.

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use serde::{Serialize, de::DeserializeOwned};
use weft_atomic_file::{AtomicFile, Fsync};

use crate::error::{Error, PathContext};

/// An exclusive `flock` on a directory.
pub(super) struct Lock(File);

impl Lock {
    pub(super) fn wait(dir: &Path) -> Result<Self, Error> {
        let file = File::open(dir).at(dir)?;
        file.lock().at(dir)?;
        Ok(Self(file))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing is not enough while a child that another thread forked has the descriptor too.
        let _ = self.0.unlock();
    }
}

/// A directory that this process alone works in. Dropping deletes it.
pub(crate) struct LockedDir {
    path: PathBuf,
    is_kept: bool,
    _lock: Lock,
}

impl LockedDir {
    /// Creates the directory if need be; `None` if another process has it.
    pub(crate) fn try_create(path: &Path) -> Result<Option<Self>, Error> {
        match fs::create_dir(path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(Error::io(error, path)),
            _ => Self::try_open(path),
        }
    }

    /// `None` if it is gone, or another process has it.
    pub(crate) fn try_open(path: &Path) -> Result<Option<Self>, Error> {
        let Some(file) = optional(File::open(path)).at(path)? else {
            return Ok(None);
        };
        let lock = match file.try_lock() {
            Ok(()) => Lock(file),
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => return Err(Error::io(error, path)),
        };
        // The previous holder may have deleted it since it was opened.
        let locked = lock.0.metadata().at(path)?.ino();
        let current = optional(fs::metadata(path)).at(path)?;
        Ok(current.filter(|it| it.ino() == locked).map(|_| Self {
            path: path.to_owned(),
            is_kept: false,
            _lock: lock,
        }))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Unlocks it and leaves its content for a later process.
    pub(crate) fn keep(mut self) {
        self.is_kept = true;
    }

    /// Deletes it, and reports a failure.
    pub(super) fn delete(mut self) -> Result<(), Error> {
        self.is_kept = true;
        fs::remove_dir_all(&self.path).at(&self.path)
    }
}

impl Drop for LockedDir {
    fn drop(&mut self) {
        if !self.is_kept {
            // The next collection tries again.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Names and paths of a directory's entries, without the hidden ones.
pub(super) fn children(dir: &Path) -> Result<Vec<(String, PathBuf)>, Error> {
    let mut children = Vec::new();
    for entry in fs::read_dir(dir).at(dir)? {
        let entry = entry.at(dir)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') {
            children.push((name, entry.path()));
        }
    }
    Ok(children)
}

pub(super) fn remove(file: &Path) -> Result<(), Error> {
    optional(fs::remove_file(file)).map(drop).at(file)
}

/// `None` if the file is missing or torn. Any other failure is an error: a lease must not be overlooked.
pub(super) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Error> {
    let bytes = optional(fs::read(path)).at(path)?;
    Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
}

pub(super) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the store's types have string keys only")
}

/// Replaces a file atomically and durably. The caller holds the store's lock.
pub(super) fn replace_json(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    let file = AtomicFile::new(path, Fsync::All).staged_at(path.with_file_name(".new"));
    file.write(&to_json(value)).at(path)
}

pub(super) fn sync_dir(dir: &Path) -> Result<(), Error> {
    File::open(dir).and_then(|dir| dir.sync_all()).at(dir)
}
