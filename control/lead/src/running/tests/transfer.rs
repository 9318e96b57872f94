//! A snapshot to a lead that was away, by a connection that breaks.

use std::sync::atomic::AtomicU64;

use control_raft::GroupStatus;

use super::*;

/// Entries between two snapshots: a few changes and what the group itself writes are fewer.
const EVERY: u64 = 40;
/// Bytes of a goal: all of them are many parts.
const LARGE: usize = 100_000;
const APPLICATIONS: u64 = 20;
/// Parts that are lost one after the other: more than are tried before openraft sends the snapshot again.
const LOST: u64 = 12;

const SNAPSHOT: &str = "/raft/v1/snapshot";

/// The link to the lead that was away.
#[derive(Debug, Default)]
struct FlakyLink {
    /// Nothing gets there.
    is_cut: AtomicBool,
    /// Bytes of a snapshot that got there.
    arrived: AtomicU64,
    /// After so many bytes it breaks.
    breaks_at: AtomicU64,
    lost: AtomicU64,
}

impl FlakyLink {
    fn fate(&self, message: &Message<'_>) -> Fate {
        if message.to != "c" && message.from != "c" {
            return Fate::Arrives;
        }
        if self.is_cut.load(Ordering::Relaxed) {
            return Fate::IsLost;
        }
        if message.path != SNAPSHOT {
            return Fate::Arrives;
        }
        let breaks = self.arrived.load(Ordering::Relaxed) >= self.breaks_at.load(Ordering::Relaxed);
        if breaks && self.lost.load(Ordering::Relaxed) < LOST {
            self.lost.fetch_add(1, Ordering::Relaxed);
            return Fate::IsLost;
        }
        self.arrived
            .fetch_add(message.size as u64, Ordering::Relaxed);
        Fate::Arrives
    }
}

async fn apply(group: &Group, number: u64) {
    let word = "x".repeat(LARGE);
    let goal = GOAL.replace("NAME", &format!("app-{}", number % APPLICATIONS));
    let goal = goal.replace("/bin/true", &format!("/bin/true, n{number}, {word}"));
    let end = Instant::now() + LIMIT;
    loop {
        let asked = group.ask_for("a", Method::POST, "/v1/applications", goal.clone());
        let (status, answer) = asked.await;
        if status == StatusCode::OK {
            return;
        }
        assert!(Instant::now() < end, "{status}: {answer}");
        sleep(LOOK).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_breaks_off_goes_on_where_it_was() {
    let line = Arc::new(FlakyLink::default());
    line.is_cut.store(true, Ordering::Relaxed);
    let rule = {
        let line = line.clone();
        move |message: &Message<'_>| line.fate(message)
    };
    let compaction = Compaction {
        every: EVERY,
        keep: 1,
        ..Compaction::default()
    };
    let disk = |_: &str| -> Arc<dyn Storage> { Arc::new(Memory) };
    let aside = WorkerPool::default();
    let group = Group::compacting(&disk, aside, compaction, NAMES, Arc::new(rule)).await;
    let lead = |name: &str| {
        group
            .running
            .iter()
            .find(|it| it.lead.name == name)
            .unwrap()
    };
    for number in 0..APPLICATIONS {
        apply(&group, number).await;
    }
    // Whichever of them leads has a snapshot of all applications, and no log from before it.
    let group_of = |name| &lead(name).lead.group;
    let all = group_of("a").see(|standing| standing.applied());
    let has_purged = |name| group_of(name).see(|standing| standing.purged()) >= all;
    let mut number = APPLICATIONS;
    while !(has_purged("a") && has_purged("b")) {
        apply(&group, number).await;
        number += 1;
    }
    // The end of the log is beyond what is in the log still.
    for more in 0..3 {
        apply(&group, number + more).await;
    }
    let size = lead("a").read(|base| encode(base).unwrap().len()) as u64;
    line.breaks_at.store(size * 4 / 10, Ordering::Relaxed);
    line.is_cut.store(false, Ordering::Relaxed);
    let end = Instant::now() + LIMIT;
    while lead("c").lead.replica.applied() < lead("a").lead.replica.applied() {
        assert!(Instant::now() < end, "it does not catch up: {line:?}");
        sleep(LOOK).await;
    }
    let arrived = line.arrived.load(Ordering::Relaxed);
    assert_eq!(
        line.lost.load(Ordering::Relaxed),
        LOST,
        "it did not break off"
    );
    assert!(arrived < size * 3 / 2, "{arrived} bytes for {size}");
    // It was told what there is, and not what happened.
    let (status, answer) = loop {
        let path = "/v1/watch/applications?from=0.1";
        let (status, answer) = group.ask("c", Method::GET, path).await;
        if status != StatusCode::SERVICE_UNAVAILABLE {
            break (status, answer);
        }
        assert!(Instant::now() < end, "{answer}");
        sleep(LOOK).await;
    };
    assert_eq!(status, StatusCode::GONE, "{answer}");
    let state = |name| lead(name).read(Clone::clone);
    assert!(state("a") == state("c"), "it is another");
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_few_large_entries_is_compacted_and_who_was_away_catches_up() {
    let is_cut = Arc::new(AtomicBool::new(true));
    let rule = {
        let is_cut = is_cut.clone();
        move |message: &Message<'_>| match (message.to == "c" || message.from == "c")
            && is_cut.load(Ordering::Relaxed)
        {
            true => Fate::IsLost,
            false => Fate::Arrives,
        }
    };
    let compaction = Compaction {
        bytes: 10 * LARGE as u64,
        ..Compaction::default()
    };
    let disk = |_: &str| -> Arc<dyn Storage> { Arc::new(Memory) };
    let aside = WorkerPool::default();
    let group = Group::compacting(&disk, aside, compaction, NAMES, Arc::new(rule)).await;
    let see = |at: usize, look: fn(GroupStatus<'_>) -> u64| group.running[at].lead.group.see(look);
    let mut number = 0;
    while see(0, |it| it.purged()) == 0 || see(1, |it| it.purged()) == 0 {
        apply(&group, number).await;
        number += 1;
        assert!(number < 200, "{} entries", see(0, |it| it.written()));
    }
    is_cut.store(false, Ordering::Relaxed);
    let end = Instant::now() + LIMIT;
    while see(2, |it| it.applied()) < see(0, |it| it.applied()) {
        assert!(Instant::now() < end, "it does not catch up");
        sleep(LOOK).await;
    }
    group.end().await;
}
