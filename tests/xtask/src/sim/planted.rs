//! Bugs that the simulation must find: each is planted in a copy of the source, never in the source itself.
//!
//! A bug is one replacement of text, which is there exactly once: when the code around it changes, the test below says so.

use std::{
    fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};

use crate::{build, checkout::Checkout};

struct Planted {
    name: &'static str,
    file: &'static str,
    from: &'static str,
    to: &'static str,
}

const PLANTED: &[Planted] = &[
    // A vote that is not persisted: after a crash a lead votes again in the same term.
    Planted {
        name: "vote",
        file: "control/raft/src/log.rs",
        from: "self.writer.write(vec![vote]).await.map_err(vote_failed)",
        to: "let _ = vote; Ok(())",
    },
    // An entry that is acknowledged before it is on the disk.
    Planted {
        name: "ack",
        file: "control/raft/src/disk.rs",
        from: "        transaction.set_two_phase_commit(true);",
        to: "        if writes.iter().any(|it| matches!(it, Write::Append(_))) {
            let _ = transaction.set_durability(redb::Durability::None);
        }",
    },
    // A leader counts the others' answers before it has the entries itself.
    Planted {
        name: "early",
        file: "control/raft/src/net.rs",
        from: "            let written = self.network.unflushed.reach(last.index).await;",
        to: "            let written = Ok::<_, crate::log::writer::LogWriteError>(drop(last));",
    },
    // A lead that follows says that it has entries before they are on its disk.
    Planted {
        name: "follower",
        file: "control/raft/src/lease/voter.rs",
        from: "matches!(answer, Ok(AppendEntriesResponse::Success))",
        to: "false",
    },
    // A read from a leader that may have been deposed: it asks nobody, and looks at no lease.
    Planted {
        name: "read",
        file: "control/lead/leader/src/ask.rs",
        from: "        if !self.has_majority() {",
        to: "        if matches!(ask, Ask::ReadIndex) {
            return Ok(Answer::Index(self.replica.applied()));
        }
        if !self.has_majority() {",
    },
    // A cluster that is back starts things before its owed stops are done.
    Planted {
        name: "starts",
        file: "control/agent/src/reconcile.rs",
        from: "    if may_start(view, orders) {",
        to: "    if view.orders.is_some() {",
    },
    // A single writer on a worker that does not answer counts as stopped before its lease and grace are over.
    Planted {
        name: "worker",
        file: "control/agent/src/remote_hosts.rs",
        from: "        now >= fenced_at(end, lease, Duration::from_millis(grace_ms))",
        to: "        (now, end, grace_ms).2 > 0",
    },
];

fn planted(name: &str) -> Result<&'static Planted> {
    let names: Vec<_> = PLANTED.iter().map(|it| it.name).collect();
    let found = PLANTED.iter().find(|it| it.name == name);
    found.with_context(|| format!("{name:?} is no planted bug: {}", names.join(", ")))
}

impl Planted {
    /// The file below `root` with the bug in it.
    fn plant(&self, root: &Path) -> Result<String> {
        let path = root.join(self.file);
        let text = fs::read_to_string(&path)
            .with_context(|| format!("failed to read {}", path.display()))?;
        ensure!(
            text.matches(self.from).count() == 1,
            "the bug {:?} cannot be planted: {:?} is not in {} exactly once",
            self.name,
            self.from,
            self.file
        );
        Ok(text.replace(self.from, self.to))
    }
}

/// Plants the bug `name` in a copy, and runs `simulation` there until a seed finds it.
pub(super) fn find(name: &str, mut simulation: Command) -> Result<()> {
    let bug = planted(name)?;
    let folder = build::target().join("planted");
    let checkout = Checkout::make(folder.join(name), "HEAD")?;
    let text = bug.plant(checkout.path())?;
    fs::write(checkout.path().join(bug.file), text).context("failed to plant the bug")?;
    let mut child = simulation
        .current_dir(checkout.path())
        // A separate target directory: cargo would mistake the buggy crates for the real ones.
        .env("CARGO_TARGET_DIR", folder.join("target"))
        .env("WEFT_SIM_FIRST", "1")
        .stdout(Stdio::piped())
        .spawn()
        .context("failed to start cargo test")?;
    let output = child.stdout.take().expect("standard output was piped");
    let mut is_found = false;
    for line in BufReader::new(output).lines() {
        let line = line.context("failed to read what the simulation says")?;
        is_found |= line.starts_with("seed ");
        println!("{line}");
    }
    child.wait().context("failed to wait for the simulation")?;
    ensure!(is_found, "no seed finds the bug {name:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bug_can_still_be_planted() {
        for bug in PLANTED {
            bug.plant(build::root()).expect(bug.name);
        }
    }
}
