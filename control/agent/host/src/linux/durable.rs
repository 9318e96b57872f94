//! Small JSON files that survive a power failure.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use serde::{Serialize, de::DeserializeOwned};
use weft_atomic_file::{AtomicFile, Fsync};

use crate::error::with_path;

/// Replaces a file atomically, and returns once it is on disk.
pub(crate) fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let write = || {
        AtomicFile::new(path, Fsync::All)
            .staged_at(path.with_added_extension("new"))
            .write(&serde_json::to_vec(value)?)?;
        // The file's directory may be new too.
        let above = path.ancestors().nth(2);
        above.map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    };
    write().map_err(with_path("write", path))
}

/// Reads a file; `None` if it does not exist.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read
            .and_then(|bytes| Ok(Some(serde_json::from_slice(&bytes)?)))
            .map_err(with_path("read", path)),
    }
}
