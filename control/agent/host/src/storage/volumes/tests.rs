use std::os::unix::fs::symlink;

use control_model::goal::runtime::Volume;
use tempfile::TempDir;

use super::{
    listing::{LEAST_BYTES, steady},
    *,
};

mod copies;

const DB: &str = "shop/app/db";

/// A store without its thread, on a data directory with these files below `volumes`.
fn store(files: &[&str]) -> (TempDir, VolumeStore) {
    let data = tempfile::tempdir().unwrap();
    let (store, _) = VolumeStore::new(data.path());
    for file in files {
        let path = store.root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }
    (data, store)
}

fn volume(name: &str) -> VolumeId {
    VolumeId {
        service: DB.to_owned(),
        instance: 0,
        name: name.parse().unwrap(),
    }
}

fn id(service: &str, epoch: u64) -> InstanceId {
    let service = service.to_owned();
    InstanceId {
        service,
        instance: 0,
        epoch,
    }
}

fn mounting(name: &str, host_path: Option<&Path>) -> Run {
    let mut run = Run::default();
    run.runtime.volumes = vec![Volume {
        host_path: host_path.map(|path| path.display().to_string()),
        ..Volume::new(name.parse().unwrap(), "/data".to_owned())
    }];
    run
}

/// The published sizes by volume name, after a full measurement.
fn sizes(store: &VolumeStore) -> Option<BTreeMap<String, u64>> {
    store.measure(store.find().unwrap_or_default());
    let list = store.list.borrow().clone()?;
    let sizes = list.iter().map(|it| (it.id.name.to_string(), it.bytes));
    Some(sizes.collect())
}

fn delete(store: &VolumeStore, volumes: &[VolumeId]) {
    store.set_unwanted(volumes);
    store.delete_unwanted(&mut BTreeSet::new());
}

#[test]
fn every_volume_is_listed_and_only_an_empty_one_has_no_size() {
    let (data, store) = store(&[
        "shop.app.db.0/tiny/empty-file",
        "shop.app.db.0/.tiny.owner",
        "shop.app.db.00/alias/file",
        "lost+found/data/file",
        "notes",
    ]);
    let (empty, large) = (store.dir(&volume("empty")), store.dir(&volume("large")));
    fs::create_dir(empty).unwrap();
    fs::create_dir_all(large.join("a/b")).unwrap();
    let noise: Vec<u8> = (0..1_u32 << 18).flat_map(u32::to_le_bytes).collect();
    fs::write(large.join("a/b/file"), &noise).unwrap();
    fs::hard_link(large.join("a/b/file"), large.join("again")).unwrap();
    fs::write(data.path().join("outside"), &noise).unwrap();
    symlink(data.path(), large.join("link")).unwrap();
    let sizes = sizes(&store).unwrap();
    assert_eq!(Vec::from_iter(sizes.keys()), ["empty", "large", "tiny"]);
    assert_eq!((sizes["empty"], sizes["tiny"]), (0, LEAST_BYTES));
    assert_eq!(sizes["large"] >> 20, 1, "{sizes:?}");
}

#[test]
fn a_directory_that_cannot_be_read_is_no_empty_list() {
    let (data, store) = store(&[]);
    assert_eq!(sizes(&store), Some(BTreeMap::new()));
    symlink("/no/such/disk", &store.root).unwrap();
    assert_eq!(sizes(&store), None);
    data.close().unwrap();
    assert_eq!(sizes(&store), None);
}

#[test]
fn a_size_is_reported_anew_only_when_it_has_changed_noticeably() {
    const MI: u64 = 1 << 20;
    for (reported, measured, want) in [
        (0, 4096, 4096),
        (4096, 40_960, 4096),
        (4096, MI, MI),
        (160 * MI, 169 * MI, 160 * MI),
        (160 * MI, 151 * MI, 160 * MI),
        (160 * MI, 170 * MI, 170 * MI),
    ] {
        assert_eq!(steady(reported, measured), want, "{reported} {measured}");
    }
}

#[test]
fn a_volume_is_deleted_only_once_no_instance_mounts_it() {
    let (_data, store) = store(&["shop.app.db.0/data/sub/file", "shop.app.db.0/other/file"]);
    let dir = store.dir(&volume("data"));
    let (db, backup) = (id(DB, 1), id("shop/app/backup", 2));
    store.claim(&db, &mounting("data", None)).unwrap();
    store.adopt(&backup, &mounting("from", Some(&dir.join("sub"))));
    for holder in [db, backup] {
        delete(&store, &[volume("data")]);
        assert!(dir.join("sub/file").exists(), "{holder:?}");
        store.release(&holder);
    }
    let late = store.claim(&id(DB, 3), &mounting("data", None));
    assert!(matches!(late, Err(SpawnError::Transient(_))), "{late:?}");
    delete(&store, &[volume("data")]);
    assert_eq!(Vec::from_iter(sizes(&store).unwrap().keys()), ["other"]);
    delete(&store, &[volume("other")]);
    assert_eq!(fs::read_dir(&store.root).unwrap().count(), 0);
    store.claim(&id(DB, 3), &mounting("data", None)).unwrap();
}

#[test]
fn a_deletion_follows_no_symbolic_link() {
    let (data, store) = store(&["shop.app.db.0/data/file", "../outside/data/file"]);
    let outside = data.path().join("outside");
    symlink(&outside, store.dir(&volume("data")).join("link")).unwrap();
    symlink(&outside, store.dir(&volume("linked"))).unwrap();
    symlink(&outside, store.root.join("shop.app.db.1")).unwrap();
    let in_linked_slot = VolumeId {
        instance: 1,
        ..volume("data")
    };
    delete(&store, &[volume("data"), volume("linked"), in_linked_slot]);
    assert!(outside.join("data/file").exists());
    assert!(!store.root.join("shop.app.db.0").exists());
}

#[test]
fn an_old_upload_fills_a_new_volume_and_changes_no_existing_one() {
    let (data, store) = store(&[]);
    let (instance, folder) = (id(DB, 1), data.path().join("folder"));
    fs::create_dir(&folder).unwrap();
    let start = |content: &str, is_old: bool| {
        let (mut run, digest) = (mounting("data", None), content.to_owned());
        run.runtime.volumes[0].upload = Some(digest.clone());
        run.old_uploads.extend(is_old.then(|| digest.clone()));
        fs::write(folder.join("db"), content).unwrap();
        let volume = &run.runtime.volumes[0];
        let is_needed = store.needs_upload((&instance, &run), volume);
        let seed = Seed::new(
            fs::File::open(&folder).ok(),
            Owner::of(&folder.metadata().unwrap()),
        );
        let dir = store.prepare(
            (&instance, &run, &volume.name),
            &Covered::Image(seed),
            None,
            Some((&digest, &folder)),
        );
        (
            is_needed,
            fs::read_to_string(dir.unwrap().join("db")).unwrap(),
        )
    };
    assert_eq!(start("10", true), (true, "10".to_owned()));
    assert_eq!(start("100", false), (true, "100".to_owned()));
    assert_eq!(store.warning(&instance), None);
    assert_eq!(start("10", true), (false, "100".to_owned()));
    assert!(
        store
            .warning(&instance)
            .unwrap()
            .contains("keeps its files")
    );
    assert_eq!(start("200", false), (true, "200".to_owned()));
}
