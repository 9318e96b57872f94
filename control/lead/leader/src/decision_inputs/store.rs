//! Files of grounds next to the database. Each starts with a full entry, followed by deltas.
//!
//! ```text
//!  grounds/1766092800000.jsonl     begun at that time; one entry a line, for an hour or until it is large
//! ```
//!
//! A file is written by one process and deleted as a whole. There is no fsync: a crash may lose its tail.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    path::PathBuf,
    sync::Arc,
};

use serde_json::Value;

use super::entry::{Entry, HashedGrounds};

/// Minimum retention, as far as [`KEPT_BYTES`] allows.
pub(crate) const KEPT_MS: u64 = 24 * HOUR_MS;
pub(crate) const KEPT_BYTES: u64 = 64 << 20;
/// Age at which a file is rotated.
const HOUR_MS: u64 = 3_600_000;
/// Size in bytes at which a file is rotated; also the longest line.
const VOLUME: u64 = 4 << 20;

#[derive(Debug)]
pub(super) struct GroundsFiles {
    folder: PathBuf,
    volume: Option<Segment>,
}

/// The file that is being written.
#[derive(Debug)]
struct Segment {
    file: File,
    began_ms: u64,
    bytes: u64,
    /// The hashes of what is in it.
    has: BTreeSet<String>,
    last: Arc<HashedGrounds>,
}

impl Segment {
    fn is_over(&self, now_ms: u64) -> bool {
        self.bytes >= VOLUME || now_ms.saturating_sub(self.began_ms) >= HOUR_MS
    }
}

impl GroundsFiles {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            volume: None,
        }
    }

    pub(super) fn last(&self) -> Option<&HashedGrounds> {
        self.volume.as_ref().map(|volume| &*volume.last)
    }

    /// Appends `known` unless the current file has it, and returns the written entry.
    ///
    /// # Errors
    /// When it is too large. When it cannot be written: the next is written to another file.
    pub(super) fn keep(
        &mut self,
        known: &Arc<HashedGrounds>,
        now_ms: u64,
    ) -> io::Result<Option<Entry>> {
        let volume = self.volume.take().filter(|volume| !volume.is_over(now_ms));
        let entry = match &volume {
            Some(volume) if volume.has.contains(&known.hash) => None,
            Some(volume) => Some(Entry::after(&volume.last, known)),
            None => Some(Entry::whole(known)),
        };
        let Some(entry) = entry else {
            self.volume = volume;
            return Ok(None);
        };
        let mut line = serde_json::to_vec(&entry)?;
        line.push(b'\n');
        if line.len() as u64 > VOLUME {
            self.volume = volume;
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let mut volume = match volume {
            Some(volume) => volume,
            None => self.begin(known, now_ms)?,
        };
        volume.file.write_all(&line)?;
        volume.bytes += line.len() as u64;
        volume.has.insert(known.hash.clone());
        volume.last = known.clone();
        self.volume = Some(volume);
        Ok(Some(entry))
    }

    fn begin(&self, first: &Arc<HashedGrounds>, now_ms: u64) -> io::Result<Segment> {
        fs::create_dir_all(&self.folder)?;
        self.tidy(now_ms)?;
        Ok(Segment {
            file: File::create_new(self.folder.join(format!("{now_ms}.jsonl")))?,
            began_ms: now_ms,
            bytes: 0,
            has: BTreeSet::new(),
            last: first.clone(),
        })
    }

    /// The files, oldest first.
    fn volumes(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let mut volumes = Vec::new();
        for file in fs::read_dir(&self.folder)? {
            let path = file?.path();
            let stem = path.file_stem().and_then(|stem| stem.to_str());
            if let Some(began_ms) = stem.and_then(|stem| stem.parse().ok()) {
                volumes.push((began_ms, path));
            }
        }
        volumes.sort();
        Ok(volumes)
    }

    /// Makes room for another file, and deletes what is too old.
    fn tidy(&self, now_ms: u64) -> io::Result<()> {
        // The new file may overshoot by one line.
        let mut left = KEPT_BYTES - 2 * VOLUME;
        for (began_ms, path) in self.volumes()?.into_iter().rev() {
            let bytes = path.metadata()?.len();
            // Its last entry may be an hour younger than the file.
            if bytes > left || now_ms.saturating_sub(began_ms) > KEPT_MS + HOUR_MS {
                left = 0;
                fs::remove_file(path)?;
            } else {
                left -= bytes;
            }
        }
        Ok(())
    }

    /// Looks for grounds by their hash, in the newest file first.
    pub(super) fn find(&self, hash: &str) -> io::Result<Option<HashedGrounds>> {
        if !self.folder.exists() {
            return Ok(None);
        }
        for (_, path) in self.volumes()?.into_iter().rev() {
            let bytes = fs::read(path)?;
            let text = String::from_utf8_lossy(&bytes);
            if text.contains(hash) {
                return Ok(find(&text, hash));
            }
        }
        Ok(None)
    }
}

/// Replays a file up to `hash` or the first invalid line.
fn find(text: &str, hash: &str) -> Option<HashedGrounds> {
    let mut value = Value::Null;
    let mut last = None;
    for line in text.lines() {
        let entry: Entry = serde_json::from_str(line).ok()?;
        last = Some(entry.onto(last.as_deref(), &mut value)?);
        if last.as_deref() == Some(hash) {
            return Some(HashedGrounds::of(value)).filter(|known| known.hash == hash);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn known(number: u64) -> Arc<HashedGrounds> {
        let same = "x".repeat(1_000);
        Arc::new(HashedGrounds::of(json!({ "same": same, "number": number })))
    }

    fn has(store: &GroundsFiles, known: &HashedGrounds) -> bool {
        let found = store.find(&known.hash).unwrap();
        assert!(found.as_ref().is_none_or(|found| found == known));
        found.is_some()
    }

    #[test]
    fn equal_grounds_are_kept_once_and_others_by_what_changed() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = GroundsFiles::new(dir.path().join("grounds"));
        assert!(!has(&store, &known(0)), "there is no folder yet");
        let entries: Vec<_> = [1, 2, 1, 3]
            .map(|number| store.keep(&known(number), 7).unwrap())
            .into();
        assert_eq!(entries[0], Some(Entry::whole(&known(1))));
        assert_eq!(entries[1], Some(Entry::after(&known(1), &known(2))));
        assert_eq!(entries[2], None);
        let bytes = fs::metadata(dir.path().join("grounds/7.jsonl"))
            .unwrap()
            .len();
        assert!(bytes < 2_000, "{bytes}");
        // Another life of the lead goes on with another file, also behind a line that was torn off.
        let torn = dir.path().join("grounds/7.jsonl");
        let whole = fs::read(&torn).unwrap();
        fs::write(&torn, &whole[..whole.len() - 9]).unwrap();
        let mut store = GroundsFiles::new(dir.path().join("grounds"));
        assert_eq!(
            store.keep(&known(4), 8).unwrap(),
            Some(Entry::whole(&known(4)))
        );
        let kept = [1, 2, 3, 4].map(|number| has(&store, &known(number)));
        assert_eq!(kept, [true, true, false, true]);
    }

    #[test]
    fn inputs_older_than_a_day_go_and_younger_ones_stay() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = GroundsFiles::new(dir.path().to_owned());
        let mut keep = |number, now_ms| {
            store.keep(&known(number), now_ms).unwrap();
            has(&store, &known(1))
        };
        assert!(keep(1, HOUR_MS - 1));
        assert!(keep(2, HOUR_MS - 1 + KEPT_MS));
        assert!(!keep(3, 2 * HOUR_MS + KEPT_MS));
    }

    #[test]
    fn an_oversized_entry_leaves_no_file_and_does_not_end_one() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = GroundsFiles::new(dir.path().to_owned());
        let large = Arc::new(HashedGrounds::of(json!("x".repeat(4 << 20))));
        assert!(store.keep(&large, 1).is_err());
        assert!(store.volumes().unwrap().is_empty());
        store.keep(&known(1), 2).unwrap();
        assert!(store.keep(&large, 3).is_err());
        store.keep(&known(2), 4).unwrap();
        assert_eq!(store.volumes().unwrap().len(), 1);
    }

    #[test]
    fn all_of_them_take_no_more_than_their_room() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = GroundsFiles::new(dir.path().to_owned());
        for began_ms in 0..30 {
            let path = dir.path().join(format!("{began_ms}.jsonl"));
            File::create_new(path).unwrap().set_len(VOLUME).unwrap();
        }
        store.keep(&known(1), 30).unwrap();
        let left: Vec<_> = store
            .volumes()
            .unwrap()
            .into_iter()
            .map(|it| it.0)
            .collect();
        let most = KEPT_BYTES / VOLUME - 2;
        assert_eq!(left, (30 - most..=30).collect::<Vec<_>>());
    }
}
