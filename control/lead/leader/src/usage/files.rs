//! A lead's records on disk, in `usage/` beside the database: `learnt`, `events`, and a file per hour of the ledger.
//!
//! Storage is best effort. Nothing is written while the disk is short of space, and a file that cannot be read is left to
//! the other leads' copies.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use control_planner::ledger::Hours;
use control_raft::{Storage, decode, encode};
use netmanager_api::beat;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};
use weft_atomic_file::{AtomicFile, Fsync};

use crate::{lead::Lead, records::Records, usage_state::lock};

const FOLDER: &str = "usage";
const LEARNT: &str = "learnt";
const EVENTS: &str = "events";
const HOUR: &str = "hour-";
const TEMPORARY: &str = "new";
/// Shorter than the lag of [`Lead::planning_measurements`].
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The first interval of writes while only the ledger changes, and that of retries.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// The interval doubles up to this while no measurement changes, which spares an idle lead's SD card.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// The events are written whole, so each adds this to the pause between writes. A crash loop then costs about 1 kB/s.
const PAUSE_PER_EVENT: Duration = Duration::from_millis(150);

/// Runs `work` on the folder, on a storage thread; `None` without a data directory.
async fn in_folder<R: Send + 'static>(
    storage: &Arc<dyn Storage>,
    work: impl FnOnce(&Path) -> R + Send + 'static,
) -> Option<R> {
    let folder = storage.folder()?.join(FOLDER);
    let (reply, result) = oneshot::channel();
    let work = Box::new(move || {
        // The lead may be stopping.
        let _ = reply.send(work(&folder));
    });
    storage.run(work).await;
    result.await.ok()
}

pub(super) async fn load(storage: &Arc<dyn Storage>) -> Records {
    in_folder(storage, read_all).await.unwrap_or_default()
}

/// Keeps the files equal to the lead's records. They hold `saved` at first.
pub(super) async fn keep(lead: &Lead, storage: &Arc<dyn Storage>, mut saved: Records) {
    if storage.folder().is_none() {
        return std::future::pending().await;
    }
    let (mut due, mut pause) = (Instant::now(), SAVE_INTERVAL);
    let mut events_due = Instant::now();
    loop {
        beat::sleep(CHECK_INTERVAL).await;
        let mut records = lock(&lead.usage.records).clone();
        if Instant::now() < events_due {
            records.events = saved.events.clone();
        }
        let has_events = records.events.version() != saved.events.version();
        let has_learnt = !Arc::ptr_eq(&records.learnt, &saved.learnt);
        let is_short = lead.rooms.borrow().own.is_some_and(|it| it.is_short);
        if is_short
            || !has_learnt
                && !has_events
                && (Instant::now() < due || records.ledger == saved.ledger)
        {
            continue;
        }
        if has_events {
            events_due = Instant::now()
                + records
                    .events
                    .events()
                    .map(|_| PAUSE_PER_EVENT)
                    .sum::<Duration>()
                    .max(SAVE_INTERVAL);
        }
        if has_learnt {
            pause = SAVE_INTERVAL;
        }
        due = Instant::now() + pause;
        pause = (2 * pause).min(IDLE_SAVE_INTERVAL);
        let (old, new) = (saved.clone(), records.clone());
        let written = in_folder(storage, move |folder| write_changes(folder, &old, &new)).await;
        if let Some(Err(error)) = written {
            tracing::warn!(
                %error,
                %storage,
                help = "weft report falls behind; free space in the lead's data directory, or correct its owner",
                "failed to save the services' usage measurements and cost records to disk"
            );
            sleep(SAVE_INTERVAL).await;
        } else {
            saved = records;
        }
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let value = fs::read(path).and_then(|bytes| decode(&bytes).map_err(io::Error::other));
    if let Err(error) = &value {
        tracing::warn!(
            %error,
            path = %path.display(),
            help = "weft report lacks that file's data; check its owner and the disk",
            "skipping an unreadable file of saved usage measurements or cost records"
        );
    }
    value.ok()
}

fn read_all(folder: &Path) -> Records {
    let (mut records, mut hours) = (Records::default(), Hours::new());
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == LEARNT {
            records.learnt = read(&entry.path()).unwrap_or_default();
        } else if name == EVENTS {
            records.events = read(&entry.path()).unwrap_or_default();
        } else if let Some(number) = hour_of(&name) {
            hours.extend(read(&entry.path()).map(|hour| (number, hour)));
        }
    }
    records.ledger.merge(hours);
    records
}

fn hour_of(name: &str) -> Option<u64> {
    name.strip_prefix(HOUR)?.parse().ok()
}

/// Replaces a file atomically. A failed write leaves nothing behind that takes space.
fn write(folder: &Path, name: &str, value: &impl Serialize) -> io::Result<()> {
    AtomicFile::new(folder.join(name), Fsync::Content)
        .staged_at(folder.join(TEMPORARY))
        .write(&encode(value).map_err(io::Error::other)?)
}

fn write_changes(folder: &Path, old: &Records, new: &Records) -> io::Result<()> {
    // The data directory itself is never created here: an operator may have moved it away.
    if !folder.is_dir() {
        fs::create_dir(folder)?;
    }
    let hours = new.ledger.hours();
    // Only age removes a file: one that could not be read at the start may be readable at the next.
    let mut known = old.ledger.hours().keys();
    let expired = known.rfind(|&it| !hours.contains_key(it));
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let number = hour_of(&entry.file_name().to_string_lossy());
        if number.is_some_and(|it| Some(&it) <= expired && !hours.contains_key(&it)) {
            fs::remove_file(entry.path())?;
        }
    }
    if new.learnt != old.learnt {
        write(folder, LEARNT, &new.learnt)?;
    }
    if new.events.version() != old.events.version() {
        write(folder, EVENTS, &new.events)?;
    }
    for (number, hour) in hours {
        if old.ledger.hours().get(number) != Some(hour) {
            write(folder, &format!("{HOUR}{number}"), hour)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::records;

    #[test]
    fn the_files_follow_the_records_and_a_damaged_one_costs_only_its_hour() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join(FOLDER);
        assert_eq!(read_all(&folder), Records::default());
        let (first, second) = (records(5, &[1, 2]), records(9, &[2, 3, 4]));
        write_changes(&folder, &Records::default(), &first).unwrap();
        assert_eq!(read_all(&folder), first);
        write_changes(&folder, &first, &second).unwrap();
        assert_eq!(read_all(&folder), second);
        fs::write(folder.join("hour-3"), "cut").unwrap();
        assert_eq!(read_all(&folder), records(9, &[2, 4]));
    }

    #[test]
    fn files_that_were_not_loaded_stay_until_they_expire() {
        let dir = tempfile::tempdir().unwrap();
        let (none, later) = (Records::default(), records(9, &[3]));
        write_changes(dir.path(), &none, &records(5, &[1, 2])).unwrap();
        write_changes(dir.path(), &none, &later).unwrap();
        assert_eq!(read_all(dir.path()), records(9, &[1, 2, 3]));
        write_changes(dir.path(), &later, &records(9, &[4])).unwrap();
        assert_eq!(read_all(dir.path()), records(9, &[4]));
    }

    #[test]
    fn a_failed_write_keeps_the_last_files() {
        let dir = tempfile::tempdir().unwrap();
        let first = records(5, &[1]);
        write_changes(dir.path(), &Records::default(), &first).unwrap();
        fs::create_dir(dir.path().join(TEMPORARY)).unwrap();
        write_changes(dir.path(), &first, &records(9, &[1, 2])).unwrap_err();
        assert_eq!(read_all(dir.path()), first);
    }
}
