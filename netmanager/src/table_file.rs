//! A table from a file, for nodes without an agent: followed as an agent is.
//!
//! The file's metadata is polled several times a second, and a change triggers a reload. Any way of writing works, but
//! an atomic rename is best. A missing or invalid file is logged once, and the last good table stays.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use netmanager_api::table::Table;
use tokio::{sync::mpsc, time::sleep};

const LOOK: Duration = Duration::from_millis(200);

/// The metadata that identifies a version of the file.
type Stamp = (u64, u64, i64, i64);

/// Sends the table whenever the file changed, until nobody receives.
pub async fn follow(path: PathBuf, tables: mpsc::Sender<Table>) {
    let mut seen: Option<Option<Stamp>> = None;
    while !tables.is_closed() {
        let stamp = stamp(&path);
        if seen != Some(stamp) {
            seen = Some(stamp);
            match read(&path) {
                Ok(table) => {
                    if tables.send(table).await.is_err() {
                        return;
                    }
                }
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "failed to load the service table file (--table)")
                }
            }
        }
        sleep(LOOK).await;
    }
}

fn stamp(path: &Path) -> Option<Stamp> {
    let metadata = fs::metadata(path).ok()?;
    Some((
        metadata.ino(),
        metadata.len(),
        metadata.mtime(),
        metadata.mtime_nsec(),
    ))
}

/// Reads a table; the error names the line and column where there is one.
fn read(path: &Path) -> Result<Table, String> {
    let bytes = fs::read(path).map_err(|error| error.to_string())?;
    serde_json::from_slice(&bytes).map_err(|error| error.to_string())
}
