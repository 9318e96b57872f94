//! Removes directory trees that an instance has written.
//!
//! The standard library recurses, so a deep tree would overflow a supervisor's stack. This walk holds one descriptor
//! and follows no symbolic link.

use std::{
    ffi::CString,
    fs::File,
    io,
    os::{fd::AsFd, unix::fs::MetadataExt},
    path::Path,
};

use rustix::{
    fs::{AtFlags, CWD, Dir, Mode, OFlags, openat, unlinkat},
    io::Errno,
    path::Arg,
};

use crate::error::with_path;

/// Removes a directory with its content; succeeds if it does not exist.
pub(crate) fn remove_all(path: &Path) -> io::Result<()> {
    let remove = || {
        while !try_remove(CWD, path)? {
            clear(open_dir(CWD, path)?)?;
        }
        Ok(())
    };
    remove().map_err(with_path("remove", path))
}

fn clear(mut dir: File) -> io::Result<()> {
    let identity = |dir: &File| dir.metadata().map(|it| (it.dev(), it.ino()));
    let mut ancestors = Vec::new();
    loop {
        if let Some(name) = remove_until_subtree(&dir)? {
            ancestors.push(identity(&dir)?);
            dir = open_dir(&dir, &name)?;
            continue;
        }
        let Some(parent) = ancestors.pop() else {
            return Ok(());
        };
        dir = open_dir(&dir, c"..")?;
        if identity(&dir)? != parent {
            return Err(io::Error::other("a directory was moved during its removal"));
        }
    }
}

/// Removes entries up to the first directory that is not empty; returns its name.
fn remove_until_subtree(dir: &File) -> io::Result<Option<CString>> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if ![c".", c".."].contains(&name) && !try_remove(dir, name)? {
            return Ok(Some(name.to_owned()));
        }
    }
    Ok(None)
}

/// Returns false for a directory that is not empty.
fn try_remove(parent: impl AsFd, name: impl Arg + Copy) -> io::Result<bool> {
    let removed = match unlinkat(&parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => unlinkat(&parent, name, AtFlags::REMOVEDIR),
        removed => removed,
    };
    match removed {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn open_dir(parent: impl AsFd, name: impl Arg) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(parent, name, flags, Mode::empty())?.into())
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink, thread};

    use rustix::fs::mkdirat;

    use super::*;

    #[test]
    fn a_deep_tree_is_removed_on_a_small_stack_and_no_link_is_followed() {
        let temp = tempfile::tempdir().unwrap();
        let (tree, outside) = (temp.path().join("tree"), temp.path().join("outside"));
        for dir in [&tree.join("other"), &outside] {
            fs::create_dir_all(dir).unwrap();
            fs::write(dir.join("file"), "").unwrap();
        }
        symlink(&outside, tree.join("link")).unwrap();
        let mut dir = File::open(&tree).unwrap();
        for _ in 0..1000 {
            mkdirat(&dir, "d", Mode::RWXU).unwrap();
            dir = open_dir(&dir, "d").unwrap();
        }
        drop(dir);
        let path = tree.clone();
        let small = thread::Builder::new().stack_size(64 << 10);
        let removing = small.spawn(move || remove_all(&path)).unwrap();
        removing.join().unwrap().unwrap();
        assert!(!tree.exists() && outside.join("file").exists());
        remove_all(&tree).unwrap();
    }
}
