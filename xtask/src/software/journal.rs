//! Checks the databases' logs for clean shutdowns.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};

use super::catalog::{POSTGRES, Software};
use crate::demo::mesh::Mesh;

/// Messages to look for in a log.
#[derive(Debug)]
struct LogMarkers {
    /// Logged at every start.
    started: &'static str,
    /// Logged once for every clean shutdown.
    ended: &'static str,
    /// Logged only after a failure.
    broken: &'static [&'static str],
}

const OF_POSTGRES: LogMarkers = LogMarkers {
    started: "starting PostgreSQL",
    // The next start reads this from the control file. The server's own last line is lost at times: the log collector
    // ends with the container's first process.
    ended: "database system was shut down at",
    broken: &[
        "not properly shut down",
        "was interrupted",
        "PANIC:",
        "lock file",
    ],
};

const OF_REDIS: LogMarkers = LogMarkers {
    started: "Redis is starting",
    ended: "ready to exit, bye bye",
    broken: &[
        "crashed by signal",
        "Bad file format",
        "Unexpected end of file",
    ],
};

/// A byte offset in a database's log.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogOffset(usize);

pub(super) fn now(of: &Software, mesh: &Mesh) -> Result<LogOffset> {
    Ok(LogOffset(read(of, mesh)?.len()))
}

/// Checks that the database shut down at least once since `place`, and always cleanly.
pub(super) fn clean_since(of: &Software, mesh: &Mesh, place: LogOffset) -> Result<String, String> {
    let log = read(of, mesh).map_err(|error| format!("{error:#}"))?;
    let words = if *of == POSTGRES {
        &OF_POSTGRES
    } else {
        &OF_REDIS
    };
    judge(log.get(place.0..).unwrap_or_default(), words)
}

fn judge(log: &str, words: &LogMarkers) -> Result<String, String> {
    let broken = |line: &&str| words.broken.iter().any(|word| line.contains(word));
    if let Some(line) = log.lines().find(broken) {
        return Err(line.to_owned());
    }
    let [starts, ends] = [words.started, words.ended].map(|word| log.matches(word).count());
    let seen = format!("{ends} clean ends, {starts} starts");
    if starts == ends && ends > 0 {
        Ok(seen)
    } else {
        Err(seen)
    }
}

/// The whole log, in order.
fn read(of: &Software, mesh: &Mesh) -> Result<String> {
    let storage = of.storage(mesh);
    let mut files: Vec<PathBuf> = if *of == POSTGRES {
        let folder = storage.join("data/log");
        let entries = fs::read_dir(&folder)
            .with_context(|| format!("failed to read {}", folder.display()))?;
        entries.flatten().map(|entry| entry.path()).collect()
    } else {
        vec![storage.join("redis.log")]
    };
    // Their names begin with the time.
    files.sort();
    let mut log = String::new();
    for file in files {
        log += &fs::read_to_string(&file)
            .with_context(|| format!("failed to read {}", file.display()))?;
    }
    Ok(log)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_and_an_end_without_a_word_are_not_clean() {
        let end = "LOG:  database system was shut down at 2026-12-27 00:19:01 UTC\n";
        let start = "LOG:  starting PostgreSQL 15.18\n";
        let crash =
            "LOG:  database system was not properly shut down; automatic recovery in progress\n";
        let judge = |log: &[&str]| judge(&log.concat(), &OF_POSTGRES);
        let last_line = "LOG:  database system is shut down\n";
        assert!(judge(&[last_line, start, end]).is_ok());
        assert!(judge(&[start, end]).is_ok());
        assert_eq!(judge(&[start, crash]).unwrap_err(), crash.trim_end());
        assert!(judge(&[start]).is_err());
        assert!(judge(&[]).is_err());
    }
}
