//! Backups with their secrets, on request and on a schedule.
//!
//! ```text
//!  DATA/backups/latest.backup       a minute after a user's change, and hourly
//!  DATA/backups/monday.backup ...   the first of each of the last seven days (UTC)
//! ```

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use control_model::feature::Feature;
use control_state::{
    access::Secrets,
    backup::{self, SECRETS_LINE},
};
use netmanager_api::beat;
use tokio::time::Instant;
use weft_atomic_file::{AtomicFile, Fsync, Mode};
use weft_lead_authority::seal;

use crate::Lead;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const AFTER_CHANGE: Duration = Duration::from_secs(60);
/// A backup takes time for each slot, so the pause after a change is at least this for each.
const PAUSE_PER_SLOT: Duration = Duration::from_millis(2);
const AT_LEAST: Duration = Duration::from_secs(3_600);
const DAY_S: u64 = 86_400;
/// From the first day of the Unix epoch on.
const WEEKDAYS: [&str; 7] = [
    "thursday",
    "friday",
    "saturday",
    "sunday",
    "monday",
    "tuesday",
    "wednesday",
];

impl Lead {
    /// The newest first.
    pub fn backup_keys(&self) -> Vec<String> {
        self.issuer
            .get()
            .map(|it| seal::backup_keys(&it.dir))
            .unwrap_or_default()
    }

    /// A backup of this lead's replica; `None` without a mesh. If the lead has a key, it is encrypted and has the secrets.
    pub async fn backup(&self) -> Option<String> {
        let (key, replica) = (self.backup_keys().into_iter().next(), self.replica.clone());
        // It takes long in a large mesh.
        let written = self.workers.work(move || {
            let (base, secrets) =
                replica.read_long(|it| (it.sketch(), it.access().secrets().clone()));
            let mut text = backup::write(&base)?;
            let Some(key) = key else {
                return Some(text);
            };
            let encrypt = |plain| seal::seal(&key, plain).ok();
            if !secrets.is_empty() {
                text += &format!(
                    "{SECRETS_LINE}{}\n",
                    encrypt(serde_json::to_vec(&secrets).ok()?)?
                );
            }
            match base.meta().supports(Feature::SealedBackups) {
                true => backup::seal(&text, encrypt),
                false => Some(text),
            }
        });
        written.await?
    }

    /// The secrets of a backup; `None` if none of this lead's keys fits.
    pub fn open_secrets(&self, sealed: &str) -> Option<Secrets> {
        serde_json::from_slice(&seal::open_with_any(&self.backup_keys(), sealed)?).ok()
    }
}

/// Keeps backups in `folder` until the task is dropped.
pub async fn keep(lead: Arc<Lead>, folder: PathBuf) {
    let mut last: Option<(Instant, Option<u64>)> = None;
    loop {
        beat::sleep(CHECK_INTERVAL).await;
        let (is_empty, slots, change) = lead.replica.read(|base| {
            (
                base.clusters().is_empty(),
                base.bindings().len() as u32,
                base.access().security().audit.back().map(|it| it.index),
            )
        });
        let is_due = last.is_none_or(|(at, saved)| {
            at.elapsed()
                >= if saved == change {
                    AT_LEAST
                } else {
                    AFTER_CHANGE.max(slots * PAUSE_PER_SLOT)
                }
        });
        if !is_due || is_empty || lead.rooms.borrow().own.is_some_and(|it| it.is_short) {
            continue;
        }
        let is_first = last.replace((Instant::now(), change)).is_none();
        let (Some(text), path) = (lead.backup().await, folder.clone()) else {
            continue;
        };
        if let Some(Err(error)) = lead
            .workers
            .work(move || {
                if is_first {
                    set_newer_aside(&path, &text)?;
                }
                save(&path, &text)
            })
            .await
        {
            tracing::warn!(
                %error,
                folder = %folder.display(),
                help = "free space in that folder, or correct its owner; meanwhile run weft backup --out FILE",
                "failed to write the scheduled backup"
            );
        }
    }
}

/// A lead that has started anew must not overwrite the backups that it is to be restored from.
fn set_newer_aside(folder: &Path, text: &str) -> io::Result<()> {
    let header = |text: &str| serde_json::from_str::<backup::Header>(text.lines().next()?).ok();
    let saved = fs::read_to_string(folder.join("latest.backup")).unwrap_or_default();
    match header(&saved).zip(header(text)) {
        Some((saved, own)) if saved.incarnation > own.incarnation || saved.index > own.index => {
            let aside = folder.with_extension(saved.taken_ms.to_string());
            tracing::warn!(
                folder = %aside.display(),
                help = "if the mesh has lost changes, run weft restore with latest.backup of that folder",
                "the backups are newer than this lead's data: moved them aside"
            );
            fs::rename(folder, aside)
        }
        _ => Ok(()),
    }
}

fn save(folder: &Path, text: &str) -> io::Result<()> {
    // The data directory itself is never created here: an operator may have moved it away.
    if !folder.is_dir() {
        fs::create_dir(folder)?;
    }
    let write = |path: PathBuf| {
        AtomicFile::new(path, Fsync::All)
            .mode(Mode::Exact(0o600))
            .write(text.as_bytes())
    };
    write(folder.join("latest.backup"))?;
    let day_of = |path: &Path| {
        Some(
            fs::metadata(path)
                .ok()?
                .modified()
                .ok()?
                .duration_since(UNIX_EPOCH)
                .ok()?
                .as_secs()
                / DAY_S,
        )
    };
    let today = day_of(&folder.join("latest.backup"));
    let daily = folder.join(format!(
        "{}.backup",
        WEEKDAYS[(today.unwrap_or(0) % 7) as usize]
    ));
    if day_of(&daily) == today {
        Ok(())
    } else {
        write(daily)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lead_that_starts_anew_keeps_the_earlier_backups() {
        let text = |index| {
            format!(
                r#"{{"format":"","version":3,"mesh":"m","incarnation":0,"index":{index},"level":1,"taken_ms":7,"checksum":""}}"#
            )
        };
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("backups");
        for index in [90, 100, 5] {
            set_newer_aside(&folder, &text(index)).unwrap();
            save(&folder, &text(index)).unwrap();
        }
        let latest =
            |name| fs::read_to_string(dir.path().join(name).join("latest.backup")).unwrap();
        assert_eq!(
            [latest("backups"), latest("backups.7")],
            [text(5), text(100)]
        );
    }
}
