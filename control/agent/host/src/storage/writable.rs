//! Remembers the directories that instances could write to, and resolves host paths without trusting the links in them.
//!
//! A container's root owns its links as the host's root does, so the owner alone cannot tell an admin's link from an instance's.
//! A link outlasts its instance, and so does the record.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Component, Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::linux::durable;

/// The kernel's limit of symbolic links in one path.
const MAX_LINKS: u8 = 40;

#[derive(Debug)]
pub(crate) struct WritableDirs {
    file: PathBuf,
    dirs: Mutex<BTreeSet<PathBuf>>,
}

impl WritableDirs {
    pub(crate) fn open(data: &Path) -> Self {
        let file = data.join("writable.json");
        // The instances that run or start enter theirs again.
        let dirs = Mutex::new(durable::read(&file).ok().flatten().unwrap_or_default());
        Self { file, dirs }
    }

    fn dirs(&self) -> MutexGuard<'_, BTreeSet<PathBuf>> {
        self.dirs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a directory before an instance gets it. A full disk keeps none from starting.
    pub(crate) fn insert(&self, dir: &Path) {
        let Ok(dir) = self.resolve(dir) else {
            return;
        };
        let mut dirs = self.dirs();
        if dirs.insert(dir)
            && let Err(error) = durable::write(&self.file, &*dirs)
        {
            tracing::warn!(%error, "failed to record a directory that an instance writes to");
        }
    }

    /// `path` without symbolic links; its end may be missing. Whoever opens the result must follow no link.
    ///
    /// # Errors
    /// [`io::ErrorKind::CrossesDevices`], as from `RESOLVE_BENEATH`, for a link that leads where its author may have no access.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.walk(PathBuf::new(), path, &mut 0)
    }

    /// Refuses a path with such a link, whether or not the rest of it exists.
    pub(crate) fn check(&self, path: &Path) -> io::Result<()> {
        match self.resolve(path) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => Err(error),
            _ => Ok(()),
        }
    }

    fn walk(&self, mut at: PathBuf, path: &Path, links: &mut u8) -> io::Result<PathBuf> {
        for part in path.components() {
            match part {
                Component::ParentDir => _ = at.pop(),
                Component::CurDir => {}
                _ => at.push(part),
            }
            match at.symlink_metadata() {
                Ok(link) if link.is_symlink() => at = self.follow(&at, link.uid(), links)?,
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(at)
    }

    fn follow(&self, link: &Path, owner: u32, links: &mut u8) -> io::Result<PathBuf> {
        *links += 1;
        if *links > MAX_LINKS {
            return Err(rustix::io::Errno::LOOP.into());
        }
        let dir = link.parent().unwrap_or(link);
        let target = self.walk(dir.to_owned(), &fs::read_link(link)?, links)?;
        let innermost = dir.ancestors().find(|it| self.dirs().contains(*it));
        let problem = match innermost {
            Some(dir) if target.starts_with(dir) => None,
            Some(dir) => Some(format!(
                "out of {}, which instances write to",
                dir.display()
            )),
            // A host program can write wherever its user can.
            None if owner != 0 && target.symlink_metadata()?.uid() != owner => Some(format!(
                "to a file that its owner, user {owner}, does not own"
            )),
            None => None,
        };
        let Some(problem) = problem else {
            // Nothing is created behind a dangling link, whose disk may not be mounted.
            return target.symlink_metadata().map(|_| target);
        };
        let message = format!(
            "the symbolic link {} leads {problem}: remove it, or name its target",
            link.display()
        );
        Err(io::Error::new(io::ErrorKind::CrossesDevices, message))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_an_admins_link_leads_out_of_a_directory_even_after_a_restart() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        for dir in ["disk/media/v2", "disk/media/inner", "outside"] {
            fs::create_dir_all(root.join(dir)).unwrap();
        }
        for (link, target) in [
            ("data", "disk"),
            ("disk/media/current", "../media/v2"),
            ("disk/media/films", "../../outside"),
            ("disk/media/inner/up", "../v2"),
            ("admin", "data/media/films"),
            ("loop", "loop"),
            ("unmounted", "nowhere"),
        ] {
            symlink(target, root.join(link)).unwrap();
        }
        for dir in ["data/media", "data/media/inner"] {
            WritableDirs::open(&root).insert(&root.join(dir));
        }
        let dirs = WritableDirs::open(&root);
        for (path, want) in [
            ("data/media/new/folder", Some("disk/media/new/folder")),
            ("data/media/current/file", Some("disk/media/v2/file")),
            ("data/media/films", None),
            ("data/media/films/new", None),
            ("data/media/inner/up", None),
            ("admin", None),
            ("loop", None),
            ("unmounted/new", None),
        ] {
            let found = dirs.resolve(&root.join(path)).ok();
            assert_eq!(found, want.map(|it| root.join(it)), "{path}");
        }
    }
}
