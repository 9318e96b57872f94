//! The consistency check of a lead's data, run once at startup.
//!
//! ```text
//!  snapshot  |-------------------------|
//!  purged    |------------------|
//!  log                          |------------------|  no gap, each entry at its index, terms that only rise
//!                                                  end: nothing that was written is missing
//!  vote      not of an earlier term than the last entry
//! ```
//!
//! A violation means that acknowledged data are lost, so the lead must not vote or acknowledge under its old id.

use std::collections::BTreeMap;

use serde::{Deserialize, de::IgnoredAny};

use crate::{
    codec::decode,
    disk::{Disk, DiskError, END, ODD, failure::Flaw},
    lease::voter::PROMISE,
    log::compact::LogSize,
    snapshot,
    type_config::{LogId, Membership, Vote},
};

/// An entry without its commands.
#[derive(Deserialize)]
struct EntryHeader {
    log_id: LogId,
    payload: Payload,
}

/// Mirrors the encoding of openraft's `EntryPayload`.
#[derive(Deserialize)]
enum Payload {
    Blank,
    Normal(IgnoredAny),
    Membership(Membership),
}

/// Facts that the audit collects while it scans the log.
#[derive(Debug, Default)]
pub(crate) struct LogSummary {
    /// The memberships in the log, by entry index.
    pub(crate) memberships: BTreeMap<u64, Membership>,
    pub(crate) weight: LogSize,
}

/// The position of a scan through the log.
#[derive(Debug)]
struct LogScan {
    /// The next expected index.
    next: u64,
    last: Option<LogId>,
    purged: Option<LogId>,
}

impl LogScan {
    /// Starts after the last purged entry.
    fn new(purged: Option<LogId>) -> Self {
        Self {
            next: purged.map_or(0, |purged| purged.index + 1),
            last: purged,
            purged,
        }
    }

    fn see(&mut self, index: u64, log_id: LogId) -> Result<(), Flaw> {
        if index != self.next {
            let found = format!("log entry {index}");
            return Err(Flaw::new(
                "the log",
                format!("log entry {}", self.next),
                found,
            ));
        }
        let record = || format!("log entry {index}");
        if log_id.index != index {
            let found = format!("index {}", log_id.index);
            return Err(Flaw::new(record(), format!("index {index}"), found));
        }
        if let Some(last) = self.last
            && log_id.leader_id < last.leader_id
        {
            let expected = format!("term {} or later", last.leader_id.term);
            let found = format!("term {}", log_id.leader_id.term);
            return Err(Flaw::new(record(), expected, found));
        }
        self.next += 1;
        self.last = Some(log_id);
        Ok(())
    }

    fn ends(&self, end: u64, vote: Option<Vote>) -> Result<(), Flaw> {
        // The purge point may lie beyond `end` if a snapshot replaced the whole log.
        let is_empty = self.last == self.purged;
        if self.next < end || (self.next > end && !is_empty) {
            let entry = |next: u64| format!("its end before entry {next}");
            return Err(Flaw::new("the log", entry(end), entry(self.next)));
        }
        let voted = vote.map_or(0, |vote| vote.leader_id().term);
        let term = self.last.map_or(0, |last| last.leader_id.term);
        match voted < term {
            true => Err(Flaw::new(
                "vote",
                format!("term {term} or later"),
                format!("term {voted}"),
            )),
            false => Ok(()),
        }
    }
}

/// Reads and verifies every record that Raft depends on.
pub(crate) fn audit(disk: &Disk) -> Result<LogSummary, DiskError> {
    let mut known = LogSummary::default();
    disk.check(|| {
        let odd: Option<Flaw> = disk.get(ODD)?;
        if let Some(flaw) = odd {
            return Err(flaw.into());
        }
        let vote: Option<Vote> = disk.get("vote")?;
        let purged: Option<LogId> = disk.get("purged")?;
        let _: Option<Option<LogId>> = disk.get("committed")?;
        let _: Option<u64> = disk.get(PROMISE)?;
        let meta = snapshot::read(disk)?.map(|(meta, _)| meta);
        let end: Option<u64> = disk.get(END)?;
        let mut walk = LogScan::new(purged);
        disk.each_entry(.., |index, entry| {
            let head: EntryHeader = decode(entry)?;
            walk.see(index, head.log_id)?;
            if let Payload::Membership(membership) = head.payload {
                known.memberships.insert(index, membership);
            }
            known.weight.push(index, entry.len());
            Ok(true)
        })?;
        walk.ends(end.unwrap_or(0), vote)?;
        let is_written = vote.is_some() || walk.last.is_some() || meta.is_some();
        if is_written && disk.read_identity()?.is_none() {
            return Err(Flaw::new("identity", "a name", "none").into());
        }
        let snapshot = meta.and_then(|meta| meta.last_log_id);
        if snapshot < purged {
            let index = |it: Option<LogId>| {
                it.map_or("none".to_owned(), |it| format!("entry {}", it.index))
            };
            let expected = format!("{} or later", index(purged));
            return Err(Flaw::new(snapshot::META, expected, index(snapshot)).into());
        }
        Ok(())
    })?;
    Ok(known)
}
