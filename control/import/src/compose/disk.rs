//! Reads the files that a Compose file names.

use std::{
    io,
    path::{Path, PathBuf},
};

use control_model::goal::{decode, size::MAX_FILE_BYTES};

use crate::{
    input::{Entry, Host, Input, Origin},
    report::Report,
    service::normal_path,
};

/// The work that one access counts for, which bounds a walk through folders.
const ACCESS_BYTES: usize = 4 << 10;

/// `path` as the file of `origin` means it.
pub(super) fn resolve(origin: &Origin, path: &str, host: &dyn Host) -> PathBuf {
    let path = match (path.strip_prefix('~'), host.variable("HOME")) {
        (Some(rest), Some(home)) => PathBuf::from(home + rest),
        _ => origin.file.folder.join(path),
    };
    normal_path(&path.to_string_lossy()).into()
}

/// A file that is too large for a goal is cut short, one byte past the limit.
pub(super) fn entry(
    origin: &Origin,
    path: &Path,
    host: &dyn Host,
    report: &Report,
) -> io::Result<Entry> {
    if !report.spend(origin, ACCESS_BYTES) {
        return Err(io::ErrorKind::QuotaExceeded.into());
    }
    let entry = host.read(path, MAX_FILE_BYTES + 1)?;
    if let Entry::File { bytes, .. } = &entry {
        report.spend(origin, bytes.len());
    }
    Ok(entry)
}

pub(super) fn bytes(
    origin: &Origin,
    path: &str,
    host: &dyn Host,
    report: &Report,
) -> io::Result<Vec<u8>> {
    match entry(origin, &resolve(origin, path, host), host, report)? {
        Entry::File { bytes, .. } if bytes.len() > MAX_FILE_BYTES => {
            Err(io::ErrorKind::FileTooLarge.into())
        }
        Entry::File { bytes, .. } => Ok(bytes),
        Entry::Folder(_) => Err(io::ErrorKind::IsADirectory.into()),
    }
}

pub(super) fn input(
    origin: &Origin,
    path: &str,
    host: &dyn Host,
    report: &Report,
) -> io::Result<Input> {
    let text = decode(&bytes(origin, path, host, report)?)?;
    let mut folder = resolve(origin, path, host);
    folder.pop();
    Ok(Input {
        name: path.to_owned(),
        folder,
        text,
        tier: None,
    })
}
