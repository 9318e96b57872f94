//! Small JSON files that survive a power failure.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use serde::{Serialize, de::DeserializeOwned};

use super::error::with_path;

/// Replaces a file atomically, and returns once it is on disk.
pub(super) fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let write = || {
        let new = path.with_added_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(&serde_json::to_vec(value)?)?;
        file.sync_all()?;
        fs::rename(new, path)?;
        // The file's directory may be new too.
        let mut dirs = path.ancestors().skip(1).take(2);
        dirs.try_for_each(|dir| File::open(dir)?.sync_all())
    };
    write().map_err(with_path("write", path))
}

/// Reads a file; `None` if it does not exist.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read
            .and_then(|bytes| Ok(Some(serde_json::from_slice(&bytes)?)))
            .map_err(with_path("read", path)),
    }
}
