//! A slot's own volumes: reports, deletion, missing data and owners.

use std::os::unix::fs::{chown, symlink};

use control_model::{goal::runtime::Volume, volume::VolumeId};

use super::{sandbox::printing, *};

const NOBODY: u32 = 65_534;

fn with_volume(script: &str) -> Run {
    let mut run = printing(script);
    run.runtime.volumes = vec![Volume::new("data".parse().unwrap(), "/mnt".into())];
    run
}

fn dir(site: &Site) -> PathBuf {
    site.path("state/instances/volumes/shop.bookinfo.reviews.0/data")
}

fn volume(name: &str) -> VolumeId {
    VolumeId {
        service: id(1).service,
        instance: 0,
        name: name.parse().unwrap(),
    }
}

fn listed(driver: &LocalDriver) -> Option<Vec<(VolumeId, u64)>> {
    let list = driver.subscribe().volumes.borrow().clone()?;
    Some(list.iter().map(|it| (it.id.clone(), it.bytes)).collect())
}

/// Runs an instance until its script has ended, stops it, and returns its output.
fn output(site: &Site, driver: &LocalDriver, epoch: u64, run: &Run) -> String {
    driver.run(&id(epoch), "edge-1", run);
    wait_for("an end", || site.log(&id(epoch)).contains("end\n"));
    let log = site.log(&id(epoch));
    stop_and_wait(driver, &id(epoch));
    log
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_volume_is_listed_and_is_deleted_only_after_its_instance_even_an_adopted_one() {
    let site = Site::new();
    let driver = site.open();
    driver.run(&id(1), "edge-1", &with_volume("seq 200000 >/mnt/file"));
    wait_for("an end", || site.log(&id(1)).contains("end\n"));
    drop(driver);
    fs::create_dir(dir(&site).with_file_name("old")).unwrap();
    let driver = site.open();
    wait_for("both sizes", || {
        matches!(listed(&driver).as_deref(), Some([(_, 1_000_000..), (_, 0)]))
    });
    // They are taken in this order.
    driver.delete_volumes(&[volume("data"), volume("old")], &[]);
    wait_for("a deletion", || listed(&driver).unwrap().len() < 2);
    assert!(dir(&site).join("file").exists());
    stop_and_wait(&driver, &id(1));
    wait_for("an empty list", || listed(&driver) == Some(Vec::new()));
    assert!(!dir(&site).exists());
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_deletion_stops_at_a_mount_point() {
    let site = Site::new();
    let (inner, other) = (dir(&site).join("inner"), site.path("other"));
    for dir in [&inner, &other, &dir(&site).with_file_name("old")] {
        fs::create_dir_all(dir).unwrap();
    }
    fs::write(other.join("file"), "").unwrap();
    let [from, to] = [&other, &inner].map(|path| path.to_str().unwrap());
    ok("mount", &["--bind", from, to]);
    let driver = site.open();
    driver.delete_volumes(&[volume("data"), volume("old")], &[]);
    wait_for("a deletion", || {
        listed(&driver).is_some_and(|list| list.len() < 2)
    });
    let left = listed(&driver).unwrap();
    ok("umount", &[to]);
    assert!(other.join("file").exists());
    assert_eq!(left[0].0, volume("data"));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_whose_data_is_missing_is_refused_and_not_started_empty() {
    let site = Site::new();
    let driver = site.open();
    let mut run = with_volume("true");
    bring_up(&driver, &id(1), &run);
    let pid = site.pid(&id(1));
    run.existing_volumes = vec!["data".parse().unwrap()];
    run.hosts.clear();
    driver.run(&id(1), "edge-1", &run);
    let hosts = || fs::read_to_string(site.pod(&id(1)).join("hosts")).unwrap();
    wait_for("the new order", || !hosts().contains("ratings"));
    assert_eq!((site.pid(&id(1)), status(&driver, &id(1)).life), (pid, 1));

    fs::remove_dir(dir(&site)).unwrap();
    ok("kill", &["-9", &pid.to_string()]);
    for epoch in [1, 2] {
        let reason = wait_for_state(&driver, &id(epoch), State::Refused).reason;
        let way_out = "weft migrate shop/bookinfo/reviews/0 --to CLUSTER --abandon-data";
        for part in [dir(&site).to_str().unwrap(), way_out] {
            assert!(reason.contains(part), "{part} is not in: {reason}");
        }
        assert!(!dir(&site).exists());
        driver.run(&id(2), "edge-1", &run);
    }
    wait_for_state(&driver, &id(2), State::Refused);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_volume_follows_a_changed_user_and_back_but_nothing_outside_it_does() {
    let site = Site::new();
    let driver = site.open();
    let owner = |path: &Path| fs::symlink_metadata(path).unwrap().uid();
    let (outside, file) = (site.path("outside"), dir(&site).join("sub/log"));
    fs::create_dir(&outside).unwrap();
    let run_as = |epoch, user: Option<&str>| {
        let mut run = with_volume("mkdir -p /mnt/sub; date >>/mnt/sub/log && echo written");
        run.runtime.user = user.map(str::to_owned);
        run.runtime.volumes.push(Volume {
            name: "host".parse().unwrap(),
            mount_path: "/srv".into(),
            host_path: Some(outside.display().to_string()),
            ..run.runtime.volumes[0].clone()
        });
        assert_eq!(output(&site, &driver, epoch, &run), "written\nend\n");
    };
    run_as(1, None);
    symlink(&outside, dir(&site).join("link")).unwrap();
    // As a command does that starts as root and switches to a user of its own.
    chown(&file, Some(70), None).unwrap();
    run_as(2, Some("nobody"));
    assert_eq!((owner(&file), owner(&outside)), (NOBODY, 0));

    let foreign = dir(&site).join("foreign");
    fs::write(&foreign, "").unwrap();
    run_as(3, Some("nobody"));
    assert_eq!(owner(&foreign), 0, "the user is the same");
    run_as(4, Some("1234"));
    assert_eq!((owner(&file), owner(&foreign)), (1234, 1234));

    // A change to yet another user was interrupted.
    let record = r#"{"user":null,"original":{"uid":70,"gid":0}}"#;
    fs::write(dir(&site).with_file_name(".data.owner"), record).unwrap();
    chown(&file, Some(99), None).unwrap();
    run_as(5, Some("1234"));
    run_as(6, None);
    assert_eq!((owner(&file), owner(&outside)), (70, 0));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_volume_whose_disk_is_not_mounted_is_refused_until_its_record_is_removed() {
    for is_host_path in [false, true] {
        let site = Site::new();
        let driver = site.open();
        let mut run = with_volume("touch /mnt/file");
        let disk = match is_host_path {
            true => site.path("disk"),
            false => dir(&site),
        };
        let path = disk.to_str().unwrap();
        if is_host_path {
            let volume = &mut run.runtime.volumes[0];
            (volume.host_path, volume.shared) = (Some(path.to_owned()), Some(false));
        }
        fs::create_dir_all(&disk).unwrap();
        ok("mount", &["-t", "tmpfs", "tmpfs", path]);
        output(&site, &driver, 1, &run);
        ok("umount", &[path]);
        driver.run(&id(2), "edge-1", &run);
        let reason = wait_for_state(&driver, &id(2), State::Refused).reason;
        let record = dir(&site).with_file_name(".data.disk");
        assert!(reason.contains(record.to_str().unwrap()), "{reason}");
        fs::remove_file(record).unwrap();
        output(&site, &driver, 3, &run);
        assert!(disk.join("file").exists());
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_volume_of_an_earlier_version_keeps_its_owners_while_the_user_stays() {
    let site = Site::new();
    let file = dir(&site).join("of-root");
    fs::create_dir_all(dir(&site)).unwrap();
    fs::write(&file, "").unwrap();
    chown(dir(&site), Some(NOBODY), Some(NOBODY)).unwrap();
    let mut run = with_volume("true");
    run.runtime.user = Some("nobody".to_owned());
    output(&site, &site.open(), 1, &run);
    assert_eq!(fs::metadata(file).unwrap().uid(), 0);
}
