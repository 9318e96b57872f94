//! A container's names, privileges, limits and devices.

use std::os::unix::fs::{MetadataExt, symlink};

use nix::sched::{CloneFlags, unshare};
use rustix::{
    pty::{OpenptFlags, openpt, ptsname, unlockpt},
    thread::{CapabilitySet, remove_capability_from_bounding_set},
};
use serde_json::{Value, json};

use super::{
    containers::{assert_has, site_with},
    image::{TestImage, exec, in_image, of_image, refusal, remove, serve},
    *,
};

pub(super) fn with(mut run: Run, options: Value) -> Run {
    run.runtime.options = serde_json::from_value(options).unwrap();
    run
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_container_has_its_host_names_and_binds_to_its_own() {
    let (site, driver) = site_with(&TestImage::new());
    let aliases = json!([{ "ip": "192.0.2.7", "hostnames": ["printer", "balanced.ratings"] }, { "hostnames": ["gateway"] }]);
    let options = json!({ "hostname": "station", "host_aliases": aliases });
    let mut run = with(
        in_image(
            "exec httpd -f -p $(awk '$2 == \"ratings\" && /\\./ { print $1 }' /etc/hosts):8080",
        ),
        options,
    );
    (run.ports, run.own_names) = (shell("").ports, vec!["ratings".to_owned()]);
    serve(&driver, &id(1), &run);
    let names = exec(&driver, &id(1), "hostname; echo $HOSTNAME; cat /etc/hosts");
    assert_has(
        &names,
        &[
            "station\nstation\n",
            "192.0.2.7 printer balanced.ratings\n",
            "169.254.87.71 gateway\n",
            " station\n",
        ],
    );
    assert!(!names.contains("10.24.0.7"), "{names}");

    // A second replica makes the name that of the VIP again.
    run.own_names.clear();
    driver.run(&id(1), "edge-1", &run);
    wait_for("the VIP", || {
        exec(&driver, &id(1), "cat /etc/hosts").contains("10.24.0.7 ratings\n")
    });
    remove(&driver, &id(1));
    drop(site);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn limits_groups_sysctls_and_capabilities_reach_the_container() {
    let (_site, driver) = site_with(&TestImage::new());
    let options = json!({
        "ulimits": { "nofile": [512, 1000] }, "groups": ["video", "20"], "no_new_privileges": true, "host_time_zone": true,
        "sysctls": { "net.core.somaxconn": "777", "kernel.msgmax": "9000" },
        "added_capabilities": ["SYS_ADMIN"], "dropped_capabilities": ["ALL"],
    });
    serve(&driver, &id(1), &with(of_image("app:1"), options));
    let exec = |script: &str| exec(&driver, &id(1), script);
    let script = "awk '/open files/ { print $4, $5 }' /proc/1/limits; id -G; cat /proc/sys/net/core/somaxconn /proc/sys/kernel/msgmax";
    assert_eq!(exec(script), "512 1000\n0 20 44\n777\n9000\n");
    assert_has(
        &exec("cat /proc/1/status"),
        &["CapBnd:\t0000000000200000", "NoNewPrivs:\t1", "Seccomp:\t2"],
    );
    assert_eq!(
        exec("mount -t tmpfs none /bin && echo mounted"),
        "mounted\n"
    );
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_privileged_container_has_no_profile_and_the_hosts_devices() {
    let (_site, driver) = site_with(&TestImage::new());
    serve(
        &driver,
        &id(1),
        &with(of_image("app:1"), json!({ "privileged": true })),
    );
    let script = "mknod /null c 1 3 && echo other >/proc/sys/kernel/hostname && test -c /dev/net/tun && hostname";
    assert_eq!(exec(&driver, &id(1), script), "other\n");
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_serial_device_and_a_file_of_the_host_are_mounted_and_a_missing_device_is_refused() {
    let (site, driver) = site_with(&TestImage::new());
    let stick = site.path("stick");
    let mut run = with(
        of_image("app:1"),
        json!({ "devices": { "/dev/ttyUSB0": stick } }),
    );
    assert_has(
        &refusal(&driver, &id(1), &run),
        &["this node has no device", "stick"],
    );
    fs::write(&stick, "").unwrap();
    assert_has(
        &refusal(&driver, &id(2), &run),
        &["this node has no device"],
    );

    let mut through_volume = of_image("app:1");
    let volume = json!([{ "name": "a", "mount_path": "/a", "host_path": "/dev/zero" }]);
    through_volume.runtime.volumes = serde_json::from_value(volume).unwrap();
    assert_has(&refusal(&driver, &id(4), &through_volume), &["is a device"]);

    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    unlockpt(&terminal).unwrap();
    let path = ptsname(&terminal, Vec::new()).unwrap();
    fs::remove_file(&stick).unwrap();
    symlink(path.to_str().unwrap(), &stick).unwrap();
    fs::write(site.path("Sitefile"), "site\n").unwrap();
    let volume = json!([{ "name": "a", "mount_path": "/etc/Sitefile", "host_path": site.path("Sitefile"), "read_only": true }]);
    run.runtime.volumes = serde_json::from_value(volume).unwrap();
    serve(&driver, &id(3), &run);
    rustix::io::write(&terminal, b"21.5\n").unwrap();
    assert_eq!(
        exec(
            &driver,
            &id(3),
            "echo $(head -n1 /dev/ttyUSB0) $(cat /etc/Sitefile)"
        ),
        "21.5 site\n"
    );
    remove(&driver, &id(3));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_images_healthcheck_runs_only_where_the_goal_asks_for_it() {
    let mut image = TestImage::new();
    image.config["Healthcheck"] =
        json!({ "Test": ["CMD-SHELL", "test -e /ready"], "Interval": 1_000_000_000 });
    let (_site, driver) = site_with(&image);
    serve(&driver, &id(1), &of_image("app:1"));
    driver.run(
        &id(2),
        "edge-1",
        &with(of_image("app:1"), json!({ "image_healthcheck": true })),
    );
    wait_for_status(&driver, &id(2), |it| {
        it.reason.contains("readiness probe fails")
    });
    exec(&driver, &id(2), "touch /ready");
    wait_for_state(&driver, &id(2), State::Serving);
    remove(&driver, &id(1));
    remove(&driver, &id(2));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_container_that_may_complete_is_restarted_until_it_exits_with_0() {
    let (_site, driver) = site_with(&TestImage::new());
    let mut run = with(
        in_image("test -e /data/tried || { touch /data/tried; exit 1; }"),
        json!({ "may_complete": true }),
    );
    run.runtime.volumes =
        serde_json::from_value(json!([{ "name": "data", "mount_path": "/data" }])).unwrap();
    driver.run(&id(1), "edge-1", &run);
    assert_eq!(wait_for_state(&driver, &id(1), State::Completed(0)).life, 2);
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_container_with_the_hosts_network_is_in_its_nodes_namespace_and_stops_alone() {
    let (site, driver) = site_with(&TestImage::new());
    serve(&driver, &id(1), &of_image("app:1"));
    serve(
        &driver,
        &id(2),
        &with(of_image("app:1"), json!({ "host_network": true })),
    );
    let node = fs::metadata(site.pod(&id(2)).join("node-netns")).unwrap();
    let own = fs::metadata(site.pod(&id(2)).join("netns")).unwrap();
    assert_ne!(node.ino(), own.ino());
    assert_eq!(
        exec(&driver, &id(2), "readlink /proc/1/ns/net"),
        format!("net:[{}]\n", node.ino())
    );
    remove(&driver, &id(2));
    assert!(!site.pod(&id(2)).exists());
    assert_eq!(status(&driver, &id(1)).life, 1);
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_program_with_the_file_capability_of_debians_ping_starts() {
    let image = TestImage::new();
    let (site, driver) = site_with(&image);
    let ping = site.path("ping");
    fs::copy(image.path("bin/busybox"), &ping).unwrap();
    // `struct vfs_cap_data` of cap_net_raw=ep.
    let capability = [0x0200_0001_u32, 1 << 13, 0, 0, 0]
        .map(u32::to_le_bytes)
        .concat();
    rustix::fs::setxattr(
        &ping,
        "security.capability",
        &capability,
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    let mut run = of_image("app:1");
    run.runtime.volumes = serde_json::from_value(
        json!([{ "name": "a", "mount_path": "/opt/ping", "host_path": ping }]),
    )
    .unwrap();
    serve(&driver, &id(1), &run);
    assert_has(
        &exec(&driver, &id(1), "/opt/ping -c 1 127.0.0.1"),
        &["1 packets received"],
    );
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_capability_that_the_agent_lacks_is_refused_by_its_name() {
    remove_capability_from_bounding_set(CapabilitySet::SYS_TIME).unwrap();
    let (_site, driver) = site_with(&TestImage::new());
    let adding = |names: &[&str]| with(of_image("app:1"), json!({ "added_capabilities": names }));
    assert_has(
        &refusal(&driver, &id(1), &adding(&["NET_ADMIN", "SYS_TIME"])),
        &["capabilities.add", "lacks SYS_TIME:"],
    );
    serve(&driver, &id(2), &adding(&["ALL"]));
    remove(&driver, &id(2));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn only_a_container_and_its_commands_get_the_capabilities_over_kernel_and_clock() {
    let (_site, driver) = site_with(&TestImage::new());
    let names = "MAC_OVERRIDE SYS_BOOT SYS_MODULE SYS_PACCT SYS_RAWIO SYS_TIME".split(' ');
    let all: CapabilitySet = names.clone().flat_map(CapabilitySet::from_name).collect();
    let options = json!({ "added_capabilities": Vec::from_iter(names) });
    // The first file is the instance's own, and the second the command's.
    let script = "grep ^Cap[PB] /proc/self/status >/dev/shm/own; exec sleep 1000";
    let mut program = shell(script);
    program.ports.clear();
    for (epoch, run, want) in [
        (1, with(in_image(script), options), all.bits()),
        (2, program, 0),
    ] {
        serve(&driver, &id(epoch), &run);
        let script = "grep -sh ^Cap[PB] /dev/shm/own /proc/self/status | cut -f2";
        let sets = || exec(&driver, &id(epoch), script);
        wait_for("four sets", || sets().lines().count() == 4);
        for set in sets().lines() {
            assert_eq!(u64::from_str_radix(set, 16).unwrap() & all.bits(), want);
        }
        remove(&driver, &id(epoch));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_read_only_volume_protects_the_disks_below_it_but_not_a_volume_inside_it() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    ok("mount", &["--make-rprivate", "/"]);
    let (site, driver) = site_with(&TestImage::new());
    let (media, disk) = (site.path("media"), site.path("media/disk"));
    fs::create_dir_all(&disk).unwrap();
    fs::create_dir(media.join("own")).unwrap();
    ok("mount", &["-t", "tmpfs", "disk", disk.to_str().unwrap()]);
    let volumes = json!([
        { "name": "a", "mount_path": "/tmp/ro", "host_path": media, "read_only": true },
        { "name": "b", "mount_path": "/tmp/ro/own", "host_path": disk },
        { "name": "c", "mount_path": "/tmp/rw", "host_path": media },
    ]);
    for (epoch, mut run) in [(1, of_image("app:1")), (2, sandbox::printing("true"))] {
        run.runtime.volumes = serde_json::from_value(volumes.clone()).unwrap();
        serve(&driver, &id(epoch), &run);
        let script = "cd /tmp; echo $(for it in ro ro/disk ro/own rw/disk; do touch $it/x 2>/dev/null && echo $it; done)";
        assert_eq!(exec(&driver, &id(epoch), script), "ro/own rw/disk\n");
        remove(&driver, &id(epoch));
    }
    fs::write(disk.join("host"), "").unwrap();
    ok("umount", &[disk.to_str().unwrap()]);
}
