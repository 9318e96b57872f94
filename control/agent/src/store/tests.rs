use std::os::unix::fs::PermissionsExt;

use super::*;

fn open(
    dir: &Path,
    owner: &str,
    now: Instant,
) -> Result<(Store, Writer, RestoredState), StoreError> {
    let storage = Arc::new(Folder {
        state: Some(dir.to_owned()),
        run: dir.to_owned(),
    });
    Store::open(Some(storage), owner, now)
}

fn session(session: u64) -> LeadSession {
    LeadSession {
        session: Some(session),
        lease: Some(Duration::from_secs(10)),
        ..LeadSession::default()
    }
}

#[tokio::test]
async fn the_last_stored_state_is_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let now = Instant::now();
    let owner = "weft://m/agent/edge";
    let (store, writer, kept) = open(dir.path(), owner, now).unwrap();
    assert_eq!(kept.lead_session, LeadSession::default());
    store.keep_session(&session(1));
    store.keep_session(&session(2));
    store.keep_known("n1", &LastNodeState::default());
    store.keep_lease(&Lease {
        ends: Some(now + Duration::from_secs(60)),
        cut_off: BTreeMap::new(),
    });
    drop(store);
    writer.run().await;
    for file in fs::read_dir(dir.path()).unwrap() {
        let metadata = file.unwrap().metadata().unwrap();
        let mode = metadata.permissions().mode() & 0o777;
        assert!(metadata.is_dir() || mode == 0o600, "{mode:o}");
    }
    let (_, _, kept) = open(dir.path(), owner, now).unwrap();
    assert_eq!(kept.lead_session, session(2));
    assert_eq!(kept.known["n1"], LastNodeState::default());
    let left = kept.lease_ends.unwrap() - now;
    assert!(
        left > Duration::from_secs(50) && left <= Duration::from_secs(60),
        "{left:?}"
    );
}

#[tokio::test]
async fn without_a_state_directory_only_the_lease_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let now = Instant::now();
    let open = || {
        let run = dir.path().to_owned();
        let storage = Arc::new(Folder { state: None, run });
        Store::open(Some(storage), "weft://m/agent/edge", now).unwrap()
    };
    let (store, writer, _) = open();
    store.keep_session(&session(1));
    store.keep_lease(&Lease {
        ends: Some(now + Duration::from_secs(60)),
        cut_off: BTreeMap::new(),
    });
    drop(store);
    writer.run().await;
    let (_, _, kept) = open();
    assert_eq!(kept.lead_session, LeadSession::default());
    assert!(kept.lease_ends.is_some());
    let files = fs::read_dir(dir.path()).unwrap().flatten();
    let mut names: Vec<_> = files.map(|file| file.file_name()).collect();
    names.sort();
    assert_eq!(names, ["lease.json", "lease.spare"]);
}

#[tokio::test]
async fn a_node_that_was_away_is_so_in_the_agents_next_life() {
    let dir = tempfile::tempdir().unwrap();
    let now = Instant::now();
    let owner = "weft://m/agent/edge";
    let (store, writer, _) = open(dir.path(), owner, now).unwrap();
    store.keep_session(&session(1));
    let cut_off = now + Duration::from_secs(4);
    store.keep_lease(&Lease {
        ends: Some(now + Duration::from_secs(60)),
        cut_off: BTreeMap::from([("n1".to_owned(), cut_off)]),
    });
    drop(store);
    writer.run().await;
    let (_, _, kept) = open(dir.path(), owner, Instant::now()).unwrap();
    let away = now.duration_since(kept.away["n1"]);
    assert!(
        away > Duration::from_secs(5) && away < Duration::from_secs(7),
        "{away:?}"
    );
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_full_disk_does_not_end_a_lease() {
    use nix::{
        mount::{MntFlags, MsFlags, mount, umount2},
        sched::{CloneFlags, unshare},
    };
    let dir = tempfile::tempdir().unwrap();
    let work = || {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        let size = Some("size=1m");
        mount(
            Some("none"),
            dir.path(),
            Some("tmpfs"),
            MsFlags::empty(),
            size,
        )
        .unwrap();
        let folder = Folder {
            state: None,
            run: dir.path().to_owned(),
        };
        folder.replace(lease::FILE, b"1").unwrap();
        let full = fs::write(dir.path().join("log"), vec![b'x'; 2 << 20]);
        assert!(full.is_err(), "the disk is not full");
        for text in ["2", "3", "4"] {
            folder.replace(lease::FILE, text.as_bytes()).unwrap();
            let kept = folder.read(lease::FILE).unwrap().unwrap();
            assert_eq!(kept.trim_ascii(), text.as_bytes());
        }
        umount2(dir.path(), MntFlags::MNT_DETACH).unwrap();
    };
    std::thread::scope(|scope| scope.spawn(work).join().unwrap());
}

#[test]
fn another_run_directory_is_refused_until_the_old_one_is_given_up() {
    let dir = tempfile::tempdir().unwrap();
    let hold = |run: &str| {
        let state = Some(dir.path().to_owned());
        let run = dir.path().join(run);
        Folder { state, run }.hold_run_dir()
    };
    hold("a").unwrap();
    hold("a").unwrap();
    let moved = hold("b").unwrap_err();
    assert!(matches!(moved, StoreError::Moved { .. }), "{moved}");
    fs::remove_file(dir.path().join("run_dir.json")).unwrap();
    hold("b").unwrap();
}

#[test]
fn a_foreign_directory_stops_the_agent_and_a_damaged_file_is_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let now = Instant::now();
    open(dir.path(), "weft://m/agent/edge", now).unwrap();
    let foreign = open(dir.path(), "weft://m/agent/fog", now).unwrap_err();
    assert!(matches!(foreign, StoreError::Foreign { .. }), "{foreign}");
    fs::write(dir.path().join("ledger.json"), "{").unwrap();
    open(dir.path(), "weft://m/agent/edge", now).unwrap();
    assert_eq!(
        fs::read(dir.path().join("ledger.json.damaged")).unwrap(),
        b"{"
    );
}
