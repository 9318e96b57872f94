//! Whether a lead's data hang together, looked at once before it starts.
//!
//! ```text
//!  snapshot  |-------------------------|
//!  purged    |------------------|
//!  log                          |------------------|  no gap, each entry at its index, terms that only rise
//!                                                  end: nothing that was written is missing
//!  vote      not of an earlier term than the last entry
//! ```
//!
//! What is not so was acknowledged once and is gone, so that the lead may not vote or acknowledge as the one that it was.

use std::collections::BTreeMap;

use serde::{Deserialize, de::IgnoredAny};

use crate::{
    LogId, Membership, Vote, decode,
    disk::{Disk, DiskError, END, ODD, failure::Flaw},
    lease::voter::PROMISE,
    log::compact::LogSize,
    snapshot,
};

/// An entry without its commands.
#[derive(Deserialize)]
struct Head {
    log_id: LogId,
    payload: Payload,
}

/// As openraft's `EntryPayload` is written.
#[derive(Deserialize)]
enum Payload {
    Blank,
    Normal(IgnoredAny),
    Membership(Membership),
}

/// What is known of the log once it was looked at.
#[derive(Debug, Default)]
pub(crate) struct LogSummary {
    /// Who the members are, from which entry on.
    pub(crate) memberships: BTreeMap<u64, Membership>,
    pub(crate) weight: LogSize,
}

/// The log as far as it was looked at.
#[derive(Debug)]
struct LogScan {
    /// The index that comes next.
    next: u64,
    last: Option<LogId>,
    purged: Option<LogId>,
}

impl LogScan {
    /// Behind what was purged.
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
        // What was purged may lie beyond: a snapshot took the place of all.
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

/// Reads everything that Raft depends on.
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
            let head: Head = decode(entry)?;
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
