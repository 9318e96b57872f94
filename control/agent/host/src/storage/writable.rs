//! Remembers the directories that instances could write to, and resolves host paths without trusting the links in them.
//!
//! A container's root owns its links as the host's root does, so the owner alone cannot tell an admin's link from an instance's.
//! A link outlasts its instance, and so does the record. A link that was followed before any instance could write it stays
//! trusted while it has the same target.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Component, Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use serde::{Deserialize, Serialize};

use crate::linux::durable;

/// The kernel's limit of symbolic links in one path.
const MAX_LINKS: u8 = 40;

#[derive(Debug)]
pub(crate) struct WritableDirs {
    file: PathBuf,
    record: Mutex<Record>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    dirs: BTreeSet<PathBuf>,
    /// The target of each link that was followed while it lay in none of `dirs`.
    links: BTreeMap<PathBuf, PathBuf>,
}

impl WritableDirs {
    pub(crate) fn open(data: &Path) -> Self {
        let file = data.join("writable.json");
        // The instances that run or start enter theirs again.
        let record = Mutex::new(durable::read(&file).ok().flatten().unwrap_or_default());
        Self { file, record }
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores the record if `change` returns true. A full disk keeps no instance from starting.
    fn update(&self, change: impl FnOnce(&mut Record) -> bool) {
        let mut record = self.record();
        if change(&mut record)
            && let Err(error) = durable::write(&self.file, &*record)
        {
            tracing::warn!(%error, "failed to record the directories that instances write to");
        }
    }

    /// Records a directory before an instance gets it.
    pub(crate) fn insert(&self, dir: &Path) {
        if let Ok(dir) = self.resolve(dir) {
            self.update(|it| it.dirs.insert(dir));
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
        let innermost = dir.ancestors().find(|it| self.record().dirs.contains(*it));
        let is_known = self.record().links.get(link) == Some(&target);
        let problem = match innermost {
            Some(dir) if target.starts_with(dir) => None,
            Some(dir) if !is_known => Some(format!(
                "out of {}, which instances write to",
                dir.display()
            )),
            // A host program can write wherever its user can.
            _ if owner != 0 && target.symlink_metadata()?.uid() != owner => Some(format!(
                "to a file that its owner, user {owner}, does not own"
            )),
            _ => None,
        };
        let Some(problem) = problem else {
            // Nothing is created behind a dangling link, whose disk may not be mounted.
            target.symlink_metadata()?;
            if innermost.is_none() && !is_known {
                self.update(|it| {
                    it.links.insert(link.to_owned(), target.clone());
                    true
                });
            }
            return Ok(target);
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

    #[test]
    fn a_link_that_was_followed_before_instances_could_write_it_holds_until_it_changes() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let [home, big, other] = ["home", "big", "other"].map(|it| root.join(it));
        for dir in [&home, &big, &other] {
            fs::create_dir(dir).unwrap();
        }
        let resolve = |path: &PathBuf| WritableDirs::open(&root).resolve(path).ok();
        let link = home.join("media");
        symlink(&big, &link).unwrap();
        assert_eq!(resolve(&link), Some(big.clone()));
        WritableDirs::open(&root).insert(&home);
        assert_eq!(resolve(&link), Some(big.clone()));

        let copy = home.join("copy");
        symlink(&big, &copy).unwrap();
        fs::remove_file(&link).unwrap();
        symlink(&other, &link).unwrap();
        // The refusal says to name the target.
        let found = [&copy, &link, &other].map(resolve);
        assert_eq!(found, [None, None, Some(other)]);
    }
}
