//! Tests on a disk that completes a write only when the test allows it.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::poll;
use openraft::{
    EntryPayload,
    storage::{RaftLogStorage, RaftLogStorageExt},
};
use redb::{Builder, Database};
use tokio::sync::Semaphore;

use super::*;
use crate::{
    disk::storage::Storage,
    log::{LogOwner, LogStore, compact::LogSize},
    machine::Machine,
    tests::log_id,
    type_config::{Boxed, Entry, Vote},
    world::DataDir,
};

#[derive(Debug)]
struct GatedDisk {
    folder: DataDir,
    let_through: Arc<Semaphore>,
    fails: AtomicBool,
}

impl fmt::Display for GatedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.folder.fmt(f)
    }
}

impl Storage for GatedDisk {
    fn open(&self, builder: &Builder) -> Result<Database, DiskError> {
        self.folder.open(builder)
    }

    fn run(&self, work: Box<dyn FnOnce() + Send>) -> Boxed<'static, ()> {
        let let_through = self.let_through.clone();
        let fails = self.fails.load(Ordering::Relaxed);
        Box::pin(async move {
            let_through.acquire().await.unwrap().forget();
            if !fails {
                work();
            }
        })
    }
}

const OWN: u64 = 1;

fn entry(term: u64, index: u64) -> Entry {
    Entry {
        log_id: log_id(term, OWN, index),
        payload: EntryPayload::Blank,
    }
}

fn members(sets: &[&[u64]]) -> Membership {
    let sets: Vec<BTreeSet<u64>> = sets
        .iter()
        .map(|set| set.iter().copied().collect())
        .collect();
    Membership::new(sets, ())
}

struct LogFixture {
    _dir: tempfile::TempDir,
    held: Arc<GatedDisk>,
    disk: Disk,
    machine: Machine,
    unflushed: UnflushedLog,
}

impl LogFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let held = Arc::new(GatedDisk {
            folder: DataDir(dir.path().to_owned()),
            let_through: Arc::new(Semaphore::new(0)),
            fails: AtomicBool::new(false),
        });
        let disk = Disk::open(held.clone()).unwrap();
        let machine = Machine::load(disk.clone(), Arc::default()).unwrap();
        Self {
            _dir: dir,
            held,
            disk,
            machine,
            unflushed: UnflushedLog::default(),
        }
    }

    /// The log of a lead that has saved `vote`, in a group of `voters`.
    async fn log(&self, voters: &[&[u64]], vote: Vote) -> LogStore {
        let mut quorums = Quorums::default();
        quorums.note(0, &members(voters), OWN);
        let owner = LogOwner {
            id: OWN,
            unflushed: self.unflushed.clone(),
            quorums,
            weight: LogSize::default(),
        };
        let mut log = LogStore::new(self.disk.clone(), &self.machine, owner);
        self.allow(1);
        log.save_vote(&vote).await.unwrap();
        log
    }

    fn allow(&self, writes: usize) {
        self.held.let_through.add_permits(writes);
    }

    fn written(&self) -> Vec<u64> {
        let entries: Vec<Entry> = self.disk.entries(..).unwrap();
        entries.iter().map(|it| it.log_id.index).collect()
    }
}

#[tokio::test]
async fn a_leader_goes_on_while_its_disk_writes_and_nothing_counts_before() {
    let bench = LogFixture::new();
    let mut log = bench.log(&[&[1, 2, 3]], Vote::new_committed(5, OWN)).await;
    log.blocking_append([entry(5, 1), entry(5, 2)])
        .await
        .unwrap();
    log.blocking_append([entry(5, 3)]).await.unwrap();
    assert_eq!(bench.written(), Vec::<u64>::new());
    assert_eq!(bench.unflushed.first(), Some(1));
    bench.unflushed.reach(0).await.unwrap();
    let (unflushed, again) = (bench.unflushed.clone(), bench.unflushed.clone());
    let mut second = Box::pin(unflushed.reach(2));
    let mut all = Box::pin(again.settle());
    assert!(poll!(&mut second).is_pending());
    bench.allow(1);
    second.await.unwrap();
    assert_eq!(bench.written(), [1, 2]);
    assert!(poll!(&mut all).is_pending());
    assert!(bench.unflushed.is_late(Duration::ZERO));
    assert!(!bench.unflushed.is_late(Duration::from_secs(3_600)));
    // A later write waits for the earlier ones.
    let vote = Vote::new(6, 2);
    let mut voted = Box::pin(log.save_vote(&vote));
    assert!(poll!(&mut voted).is_pending());
    bench.allow(2);
    voted.await.unwrap();
    all.await.unwrap();
    assert_eq!(bench.written(), [1, 2, 3]);
    assert!(!bench.unflushed.is_late(Duration::ZERO));
}

#[tokio::test]
async fn entries_are_written_first_where_somebody_may_count_on_this_disk_alone() {
    let of_second = Entry {
        log_id: log_id(5, 2, 1),
        payload: EntryPayload::Blank,
    };
    let leads = Vote::new_committed(5, OWN);
    let all: &[&[u64]] = &[&[1, 2, 3]];
    let joint: &[&[u64]] = &[&[1], &[1, 2]];
    let membership = |index| Entry {
        payload: EntryPayload::Membership(members(all)),
        ..entry(5, index)
    };
    for (voters, vote, entry, may) in [
        (all, leads, entry(5, 1), true),
        (joint, leads, entry(5, 1), true),
        // The leader is a quorum by itself.
        (&[&[1][..]][..], leads, entry(5, 1), false),
        (&[], leads, entry(5, 1), false),
        // A follower proceeds, and acknowledges after the flush.
        (all, Vote::new_committed(5, 2), of_second.clone(), true),
        (
            &[&[1, 2][..]][..],
            Vote::new_committed(5, 2),
            of_second,
            true,
        ),
        // The entry is not from an established current leader.
        (all, Vote::new_committed(5, 2), entry(5, 1), false),
        (all, Vote::new(5, OWN), entry(5, 1), false),
        // The entry is from an earlier term of the current leader.
        (all, leads, entry(4, 1), false),
        (all, leads, membership(1), false),
    ] {
        let bench = LogFixture::new();
        let mut log = bench.log(voters, vote).await;
        let case = format!("{voters:?} {vote} {entry:?}");
        let mut appended = Box::pin(log.blocking_append([entry]));
        // Let the writer task run.
        tokio::task::yield_now().await;
        assert_eq!(poll!(&mut appended).is_ready(), may, "{case}");
        assert_eq!(bench.written(), Vec::<u64>::new(), "{case}");
    }
}

#[tokio::test]
async fn entries_after_a_failed_write_are_not_written_and_never_count() {
    let bench = LogFixture::new();
    let mut log = bench.log(&[&[1, 2, 3]], Vote::new_committed(5, OWN)).await;
    bench.held.fails.store(true, Ordering::Relaxed);
    log.blocking_append([entry(5, 1)]).await.unwrap();
    log.blocking_append([entry(5, 2)]).await.unwrap();
    tokio::task::yield_now().await;
    bench.held.fails.store(false, Ordering::Relaxed);
    bench.allow(3);
    assert_eq!(bench.unflushed.fail().await, LogWriteError);
    assert_eq!(bench.unflushed.reach(1).await, Err(LogWriteError));
    assert_eq!(bench.unflushed.settle().await, Err(LogWriteError));
    log.blocking_append([entry(5, 3)]).await.unwrap_err();
    log.save_vote(&Vote::new(6, OWN)).await.unwrap_err();
    assert_eq!(bench.written(), Vec::<u64>::new());
}

#[tokio::test]
async fn a_leader_that_starts_again_does_not_go_on_in_its_term_if_others_may_have_more_of_it() {
    for (voters, own, want) in [
        (&[&[1, 2, 3][..]][..], true, Vote::new(5, OWN)),
        (&[&[1]], true, Vote::new_committed(5, OWN)),
        (&[&[1, 2, 3]], false, Vote::new_committed(5, 2)),
    ] {
        let bench = LogFixture::new();
        let vote = Vote::new_committed(5, if own { OWN } else { 2 });
        let mut log = bench.log(voters, vote).await;
        assert_eq!(log.read_vote().await.unwrap(), Some(want), "{voters:?}");
    }
}

#[test]
fn memberships_count_until_they_are_taken_back() {
    let mut quorums = Quorums::default();
    assert!(!quorums.need_others(), "nobody knows");
    quorums.note(0, &members(&[&[1]]), OWN);
    assert!(!quorums.need_others());
    quorums.note(4, &members(&[&[1], &[1, 2]]), OWN);
    quorums.note(5, &members(&[&[1, 2]]), OWN);
    assert!(quorums.need_others());
    quorums.note(8, &members(&[&[1]]), OWN);
    assert!(!quorums.need_others());
    quorums.truncate_from(6);
    assert!(quorums.need_others());
    quorums.truncate_from(1);
    assert!(!quorums.need_others());
}
