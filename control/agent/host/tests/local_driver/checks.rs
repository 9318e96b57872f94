//! The check before a stop, and host paths that another instance can change.

use std::os::unix::fs::symlink;

use serde_json::{Value, from_value, json};

use super::{
    containers::{assert_has, site_with},
    image::{TestImage, exec, of_image, refusal, remove, serve},
    *,
};

fn with_volumes(mut run: Run, volumes: Value) -> Run {
    run.runtime.volumes = from_value(volumes).unwrap();
    run
}

/// The failure of a check for `successor`, which is empty if it passes.
fn check(driver: &LocalDriver, epoch: u64, successor: &Run) -> String {
    let mut run = with_volumes(successor.clone(), json!([]));
    run.mover = from_value(json!({
        "transfer": epoch, "role": "check", "volumes": [], "secret": control_model::secret::Value::default(),
        "limits": control_model::mover::TransferLimits::default(), "uses_host": false, "is_pod": false, "successor": successor,
    }))
    .unwrap();
    driver.run(&id(epoch), "edge-1", &run);
    let status = wait_for_status(driver, &id(epoch), |it| match it.state {
        State::Starting => it.reason.contains("failed"),
        state => state != State::Stopping,
    });
    remove(driver, &id(epoch));
    match status.state {
        State::Completed(0) => String::new(),
        _ => status.reason,
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_check_fails_where_a_start_would_and_leaves_the_data_alone() {
    let (site, driver) = site_with(&TestImage::new());
    let data = site.path("state/instances/volumes/shop.bookinfo.reviews.0/data");
    let volumes = json!([{"name": "data", "mount_path": "/mnt"}]);
    let mut container = with_volumes(of_image("app:1"), volumes.clone());
    serve(&driver, &id(1), &container);
    exec(
        &driver,
        &id(1),
        "mkdir /mnt/dir; printf '#!/bin/sh\\ntouch /mnt/ran' >/mnt/run; chmod +x /mnt/run",
    );
    container.runtime.in_image = true;
    let mut epochs = 2..;
    for mut good in [container, with_volumes(shell(""), volumes)] {
        let file =
            |path| from_value(json!([{"path": path, "content": "", "mode": 0o644}])).unwrap();
        (good.command, good.runtime.files) = (vec!["/mnt/run".to_owned()], file("/mnt/new/conf"));
        (good.runtime.user, good.writers) = (Some("1000".to_owned()), Writers::One);
        good.existing_volumes = vec!["data".parse().unwrap()];
        let mut failure = |edit: &dyn Fn(&mut Run)| {
            let mut run = good.clone();
            edit(&mut run);
            check(&driver, epochs.next().unwrap(), &run)
        };
        assert_eq!(failure(&|_| {}), "");
        assert_has(&failure(&|it| it.command[0] += "s"), &["/mnt/runs"]);
        assert_has(
            &failure(&|it| it.runtime.user = Some("no-one".to_owned())),
            &["no-one"],
        );
        assert_has(
            &failure(&|it| it.runtime.files = file("/mnt/dir")),
            &["mount"],
        );
        assert_has(
            &failure(&|it| it.runtime.working_dir = Some("/mnt/run".to_owned())),
            &["/mnt/run"],
        );
        fs::rename(&data, site.path("away")).unwrap();
        assert_has(&failure(&|_| {}), &["is missing"]);
        fs::rename(site.path("away"), &data).unwrap();
    }
    assert_eq!(
        exec(&driver, &id(1), "stat -c '%u %n' /mnt/*"),
        "0 /mnt/dir\n0 /mnt/run\n"
    );
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_host_path_follows_an_admins_link_and_not_that_of_an_instance() {
    let (site, driver) = site_with(&TestImage::new());
    for dir in ["disk", "outside"] {
        fs::create_dir(site.path(dir)).unwrap();
    }
    symlink("disk", site.path("media")).unwrap();
    let mounting = |path: &str| {
        let volumes =
            json!([{"name": "media", "mount_path": "/media", "host_path": site.path(path)}]);
        let mut run = with_volumes(of_image("app:1"), volumes);
        run.new_folders = vec!["media".parse().unwrap()];
        run
    };
    serve(&driver, &id(1), &mounting("media"));
    exec(&driver, &id(1), "ln -s ../outside /media/films");
    remove(&driver, &id(1));
    for (epoch, path) in [(2, "media/films"), (3, "disk/films/new")] {
        assert_has(
            &refusal(&driver, &id(epoch), &mounting(path)),
            &["disk/films leads out of"],
        );
    }
    assert_eq!(fs::read_dir(site.path("outside")).unwrap().count(), 0);
}
