//! Gives a volume's files to the service's `user` when that changes, and back when the field is removed.
//!
//! A record beside the volume names the user that has it. The record names nobody while files change hands, so the
//! next start finishes an interrupted change, whichever user it is for.

use std::{
    fs::{self, File, Metadata},
    io,
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, Gid, Uid, chownat, syncfs};
use serde::{Deserialize, Serialize};

use super::{Seed, tree::walk};
use crate::{error::with_path, linux::durable};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl Owner {
    const ROOT: Self = Self { uid: 0, gid: 0 };

    pub(super) fn of(metadata: &Metadata) -> Self {
        Self {
            uid: metadata.uid(),
            gid: metadata.gid(),
        }
    }
}

/// The directory at a volume's mount path, which a new volume takes after.
#[derive(Debug)]
pub(crate) enum Covered {
    /// A directory of the host, if there is one, gives its owner and mode.
    Host(PathBuf),
    /// A directory of the image also gives its content.
    Image(Seed),
}

impl Covered {
    fn metadata(&self) -> Option<Metadata> {
        match self {
            Self::Host(path) => fs::metadata(path).ok().filter(Metadata::is_dir),
            Self::Image(seed) => seed.dir.as_ref()?.metadata().ok(),
        }
    }

    /// The user that an image runs as by itself, unless that is root.
    fn image_user(&self) -> Option<Owner> {
        match self {
            Self::Image(seed) if seed.user.uid != 0 => Some(seed.user),
            _ => None,
        }
    }
}

/// Exists from the first start with a `user` until the next start without one.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// The user that has the volume; `None` during a change.
    user: Option<Owner>,
    /// The owner before the first `user`; `None` if the volume was created with one.
    original: Option<Owner>,
}

fn record_path(dir: &Path) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    dir.with_file_name(format!(".{name}.owner"))
}

pub(super) fn image_marker(dir: &Path) -> PathBuf {
    record_path(dir).with_extension("image")
}

/// Removes the records of a volume that no longer exists.
pub(super) fn forget(dir: &Path) {
    // Only a volume with a user has one.
    let _ = fs::remove_file(record_path(dir));
    let _ = fs::remove_file(image_marker(dir));
}

/// Creates a volume, owned by its user or else like the directory that it covers.
pub(super) fn create(dir: &Path, covered: &Covered, user: Option<Owner>) -> io::Result<()> {
    forget(dir);
    if let Covered::Image(seed) = covered {
        let slot = dir.with_file_name("");
        fs::create_dir_all(&slot).map_err(with_path("make", &slot))?;
        durable::write(&image_marker(dir), &true)?;
        seed.create(dir)?;
        return reassign(dir, covered, user);
    }
    fs::create_dir_all(dir).map_err(with_path("make", dir))?;
    if let Some(Owner { uid, gid }) = user {
        chown(dir, Some(uid), Some(gid))?;
        let original = None;
        return durable::write(&record_path(dir), &Record { user, original });
    }
    let Some(template) = covered.metadata() else {
        return Ok(());
    };
    chown(dir, Some(template.uid()), Some(template.gid()))?;
    fs::set_permissions(dir, template.permissions())
}

/// Gives an existing volume to `user`, unless it has been that user's since the last start.
pub(super) fn reassign(dir: &Path, covered: &Covered, user: Option<Owner>) -> io::Result<()> {
    let path = record_path(dir);
    let original = match durable::read::<Record>(&path)? {
        None if user.is_none() => return Ok(()),
        // Earlier versions gave a new volume to its user without a record.
        None if user == Some(Owner::of(&fs::metadata(dir)?)) => {
            let original = user;
            return durable::write(&path, &Record { user, original });
        }
        None => Some(original_owner(dir)?),
        Some(record) if user.is_some() && record.user == user => return Ok(()),
        Some(record) => record.original,
    };
    let owner = user.or_else(|| covered.image_user()).or(original);
    let owner = owner.or_else(|| covered.metadata().as_ref().map(Owner::of));
    let record = |user| durable::write(&path, &Record { user, original });
    record(None)?;
    chown_tree(dir, owner.unwrap_or(Owner::ROOT)).map_err(with_path("change the owner of", dir))?;
    match user {
        Some(_) => record(user),
        None => fs::remove_file(&path),
    }
}

/// The user that a command started as root has switched to, judging by its files; else root.
fn original_owner(dir: &Path) -> io::Result<Owner> {
    let root = File::open(dir)?;
    let mut owner = Owner::of(&root.metadata()?);
    if owner.uid == 0 {
        walk(&root, |_, entry| {
            if owner.uid == 0 && entry.metadata.uid() != 0 {
                owner = Owner::of(&entry.metadata);
            }
            Ok(())
        })?;
    }
    Ok(owner)
}

fn chown_tree(dir: &Path, owner: Owner) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(owner.uid), Gid::from_raw(owner.gid));
    let mut has_changed = false;
    let mut own = |file: &File, metadata: &Metadata| {
        if Owner::of(metadata) != owner {
            chownat(file, c"", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
            has_changed = true;
        }
        io::Result::Ok(())
    };
    let root = File::open(dir)?;
    walk(&root, |_, entry| own(&entry.file, &entry.metadata))?;
    own(&root, &root.metadata()?)?;
    if has_changed {
        // The record must not reach the disk before the owners.
        syncfs(&root)?;
    }
    Ok(())
}
