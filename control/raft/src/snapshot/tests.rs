use std::{
    collections::BTreeSet,
    fmt,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
};

use redb::{Builder, Database, backends::InMemoryBackend};

use super::*;
use crate::{
    disk::storage::Storage,
    snapshot::packed::tests::noise,
    tests::log_id,
    type_config::{Boxed, StoredMembership},
};

/// An in-memory disk that fails after a set number of writes.
#[derive(Debug, Default)]
struct FailingDisk(AtomicUsize);

impl fmt::Display for FailingDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("/data")
    }
}

impl Storage for FailingDisk {
    fn open(&self, builder: &Builder) -> Result<Database, DiskError> {
        Ok(builder.create_with_backend(InMemoryBackend::new())?)
    }

    fn run(&self, work: Box<dyn FnOnce() + Send>) -> Boxed<'static, ()> {
        let left = self.0.load(Ordering::Relaxed);
        self.0.store(left.saturating_sub(1), Ordering::Relaxed);
        if left > 0 {
            work();
        }
        Box::pin(async {})
    }
}

fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(log_id(1, 1, index)),
        last_membership: StoredMembership::default(),
        snapshot_id: index.to_string(),
    }
}

#[tokio::test]
async fn a_snapshot_is_there_whole_wherever_the_write_of_the_next_one_breaks_off() {
    let storage = Arc::new(FailingDisk::default());
    let disk = Disk::open(storage.clone()).unwrap();
    let store = SnapshotStore::new(disk.clone());
    assert_eq!(read(&disk).unwrap(), None);
    let sizes = [2 * PART + 7, 1, 3 * PART, 0, PART / 2];
    let mut there = None;
    let mut broken = 0;
    for (index, size) in (1..).zip(sizes) {
        let next = (meta(index), noise(index, size));
        let packed = PackedSnapshot::of_bytes(&next.1).unwrap();
        for writes in 0.. {
            storage.0.store(writes, Ordering::Relaxed);
            let put = store.put(&next.0, &packed).await;
            let found = read(&disk).unwrap();
            if put.is_ok() {
                assert!(found.as_ref() == Some(&next), "snapshot {index}");
                break;
            }
            broken += 1;
            // The new snapshot is in effect if only the removal of the old parts failed.
            let is_next = writes > packed.bytes.len().div_ceil(PART);
            let want = if is_next { Some(&next) } else { there.as_ref() };
            assert!(found.as_ref() == want, "{index} after {writes} writes");
        }
        there = Some(next);
    }
    assert!(broken > sizes.len(), "nothing broke off");
    let kept: Range<u64> = disk.get(PARTS).unwrap().unwrap();
    assert_eq!(kept.end - kept.start, 1);
    for number in (0..kept.start).chain(kept.end..kept.end + 4) {
        disk.at_once(|view| view.parts(number..number + 1))
            .unwrap_err();
    }
}

#[tokio::test]
async fn entries_are_written_between_the_parts_of_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let folder = Arc::new(crate::world::DataDir(dir.path().to_owned()));
    let disk = Disk::open(folder).unwrap();
    let store = SnapshotStore::new(disk.clone());
    let (meta, data) = (meta(9), noise(9, 12 * PART));
    let packed = PackedSnapshot::of_bytes(&data).unwrap();
    let mut put = Box::pin(store.put(&meta, &packed));
    let mut between = 0;
    loop {
        let row = vec![(between, vec![7])];
        tokio::select! {
            biased;
            written = disk.write(vec![Write::Append(row)]) => written.unwrap(),
            done = &mut put => break done.unwrap(),
        }
        between += 1;
    }
    assert!(between >= 6, "{between} entries");
    drop(put);
    assert!(read(&disk).unwrap() == Some((meta, data)));
}

#[tokio::test]
async fn a_read_during_a_replacement_returns_one_whole_snapshot() {
    let storage = Arc::new(FailingDisk::default());
    storage.0.store(usize::MAX, Ordering::Relaxed);
    let disk = Disk::open(storage).unwrap();
    let store = SnapshotStore::new(disk.clone());
    let is_over = Arc::new(AtomicBool::new(false));
    let reader = std::thread::spawn({
        let is_over = is_over.clone();
        move || {
            let mut seen = BTreeSet::new();
            while !is_over.load(Ordering::Relaxed) {
                if let Some((meta, data)) = read(&disk).unwrap() {
                    let index = meta.last_log_id.unwrap().index;
                    assert!(data == noise(index, 99), "{meta:?}");
                    seen.insert(index);
                }
            }
            seen.len()
        }
    });
    for index in 1..2_000 {
        let packed = PackedSnapshot::of_bytes(&noise(index, 99)).unwrap();
        store.put(&meta(index), &packed).await.unwrap();
    }
    is_over.store(true, Ordering::Relaxed);
    assert!(reader.join().unwrap() > 1);
}
