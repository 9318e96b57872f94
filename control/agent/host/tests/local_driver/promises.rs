//! The protections of `docs/security.md` that no other test of the driver shows.

use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use serde_json::json;

use super::{
    containers::{assert_has, site_with},
    image::{TestImage, exec, of_image, remove, serve},
    *,
};

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_device_below_a_host_path_does_not_open() {
    let (site, driver) = site_with(&TestImage::new());
    let folder = site.path("folder");
    fs::create_dir(&folder).unwrap();
    // The runtime's device rules admit /dev/null, so only the mount's flags can refuse its twin.
    let null = folder.join("null");
    mknod(&null, SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 3)).unwrap();
    let mut run = of_image("app:1");
    let volume = json!([{ "name": "a", "mount_path": "/a", "host_path": folder }]);
    run.runtime.volumes = serde_json::from_value(volume).unwrap();
    serve(&driver, &id(1), &run);
    assert_has(
        &exec(&driver, &id(1), "cat /a/null"),
        &["Permission denied"],
    );
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_copy_reads_nothing_through_the_hosts_proc() {
    let (site, driver) = site_with(&TestImage::new());
    let mut run = of_image("app:1");
    let volume =
        json!([{ "name": "a", "mount_path": "/a", "host_path": "/proc", "read_only": true }]);
    run.runtime.volumes = serde_json::from_value(volume).unwrap();
    serve(&driver, &id(1), &run);
    fs::write(site.path("marker"), "host").unwrap();
    let through_proc = format!("/a/self/root{}", site.path("").display());
    for (dir, name, code) in [("/etc", "hosts", 0), (&*through_proc, "marker", 2)] {
        let command = control_api::call::COPY_OUT.into_iter().chain([dir, name]);
        let query = ExecQuery {
            command: command.map(str::to_owned).collect(),
            ..ExecQuery::default()
        };
        let (_, ended) = call(&[], |ends| {
            driver.inside().unwrap().exec(&id(1), query, ends)
        });
        assert_eq!(ended, Ok(code), "{dir}");
    }
    remove(&driver, &id(1));
}
