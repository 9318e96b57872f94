//! A container's own copies of `/etc/hosts`, `hostname` and `resolv.conf`, which its root may change until the next start.
//!
//! They are on disk, because a container must not fill the host's run directory. Its name server reads the originals.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use crate::linux::removal::remove_all;

/// A larger hosts file, such as a block list, is the container's own and gets no more changes.
const MAX_BYTES: u64 = 16 << 20;

/// Makes a new copy among an instance's private directories.
pub(crate) fn copy(original: &Path, private: &Path) -> io::Result<PathBuf> {
    let path = private.join(original.file_name().unwrap_or_default());
    remove_all(&path)?;
    fs::copy(original, &path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644))?;
    Ok(path)
}

/// Replaces the lines `old` of the hosts file by the lines `new`, if there is a copy.
pub(crate) fn update_hosts(private: &Path, old: &str, new: &str) -> io::Result<()> {
    let (path, mut bytes) = (private.join("hosts"), Vec::new());
    match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?.take(MAX_BYTES).read_to_end(&mut bytes)?,
    };
    if old == new || bytes.len() as u64 == MAX_BYTES {
        return Ok(());
    }
    overwrite(&path, merged(&String::from_utf8_lossy(&bytes), old, new))
}

/// Writes a file in place, because it is mounted into a running instance. Concurrent readers see whole lines, because the
/// old tail is overwritten before truncation.
pub(super) fn overwrite(path: &Path, mut text: String) -> io::Result<()> {
    let length = text.len();
    let mut file = File::options()
        .create(true)
        .write(true)
        .truncate(false)
        .open(path)?;
    let before = usize::try_from(file.metadata()?.len()).unwrap_or(length);
    text.extend(std::iter::repeat_n('\n', before.saturating_sub(length)));
    file.write_all(text.as_bytes())?;
    file.set_len(length as u64)
}

fn merged(copy: &str, old: &str, new: &str) -> String {
    let ours: BTreeSet<_> = old.lines().chain(new.lines()).chain([""]).collect();
    let added = copy.lines().filter(|it| !ours.contains(it));
    added.fold(new.to_owned(), |text, line| text + line + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_keeps_the_lines_that_the_container_has_added() {
        let (old, new) = (
            "::1 localhost\n10.0.0.1 db\n",
            "::1 localhost\n10.0.0.2 db\n",
        );
        let copy = format!("{old}192.0.2.7 printer");
        assert_eq!(merged(&copy, old, new), format!("{new}192.0.2.7 printer\n"));
        assert_eq!(merged(old, old, new), new);
    }
}
