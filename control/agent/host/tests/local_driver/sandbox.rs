//! The sandbox of an instance: shared and private resources.

use control_model::goal::{
    Runtime,
    runtime::{ConfigFile, Volume},
};

use super::*;

/// An instance without ports that runs `script` and stays.
pub(super) fn printing(script: &str) -> Run {
    let mut run = shell(&format!("{script}; echo end; exec sleep 1000"));
    run.ports.clear();
    run
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instances_temporary_files_are_its_own_and_end_with_it() {
    let site = Site::new();
    let driver = site.open();
    let name = format!("weft-{}", std::process::id());
    let places = ["/tmp", "/var/tmp", "/run", "/run/lock", "/dev/shm", "."];
    let paths = places.map(|place| format!("{place}/{name}")).join(" ");
    let script =
        format!("for path in {paths}; do cat $path; echo $WEFT_EPOCH >$path; done; cat {paths}");
    for epoch in [1, 2] {
        let mut run = printing(&script);
        run.env.insert("WEFT_EPOCH".into(), epoch.to_string());
        driver.run(&id(epoch), "edge-1", &run);
        wait_for("an end", || site.log(&id(epoch)).contains("end\n"));
        let log = site.log(&id(epoch));
        assert_eq!(log.matches("No such file").count(), places.len(), "{log}");
        assert!(
            log.ends_with(&format!("{}end\n", format!("{epoch}\n").repeat(6))),
            "{log}"
        );
    }
    for place in places.into_iter().chain(["/"]) {
        assert!(!Path::new(place).join(&name).exists(), "{place}");
    }
    // Another process of it finds its files again.
    ok("kill", &["-9", &site.pid(&id(1)).to_string()]);
    wait_for("a second life", || {
        site.log(&id(1)).matches("end\n").count() == 2
    });
    let log = site.log(&id(1));
    assert_eq!(
        log.matches("No such file").count(),
        places.len() + 3,
        "{log}"
    );

    let private = fs::read_link(site.pod(&id(1)).join("private")).unwrap();
    assert!(private.join("tmp").join(&name).exists());
    for epoch in [1, 2] {
        stop_and_wait(&driver, &id(epoch));
    }
    assert!(!private.exists());
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_path_that_the_command_names_below_tmp_and_all_other_paths_are_the_hosts() {
    let site = Site::new();
    let driver = site.open();
    let shared = tempfile::tempdir_in("/tmp").unwrap();
    let beside = tempfile::tempdir_in("/srv").unwrap();
    let [temporary, other] = [&shared, &beside].map(|dir| dir.path().join("file"));
    fs::write(&temporary, "given\n").unwrap();
    let script = format!(
        "cat {temporary}; echo more >>{temporary}; echo new >{other}",
        temporary = temporary.display(),
        other = other.display()
    );
    driver.run(&id(1), "edge-1", &printing(&script));
    wait_for("an end", || site.log(&id(1)).contains("end\n"));
    assert_eq!(site.log(&id(1)), "given\nend\n");
    assert_eq!(fs::read_to_string(temporary).unwrap(), "given\nmore\n");
    assert_eq!(fs::read_to_string(other).unwrap(), "new\n");
    stop_and_wait(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_cannot_wipe_its_log_nor_fill_the_disk_with_it() {
    let site = Site::new();
    let driver = site.open();
    driver.run(
        &id(1),
        "edge-1",
        &printing("echo one; echo two >/dev/stderr; echo three >/dev/stdout"),
    );
    wait_for("an end", || site.log(&id(1)).contains("end\n"));
    assert_eq!(site.log(&id(1)), "one\ntwo\nthree\nend\n");

    let folder = |epoch| {
        let files = fs::read_dir(site.pod(&id(epoch))).into_iter();
        let files = files.flatten().flatten();
        let sizes = files.filter_map(|file| Some(file.metadata().ok()?.len()));
        sizes.sum::<u64>()
    };
    driver.run(&id(2), "edge-1", &printing("head -c 40000000 /dev/zero"));
    let mut most = 0;
    wait_for("an end", || {
        most = most.max(folder(2));
        let log = fs::read(site.log_file(&id(2))).unwrap_or_default();
        log.ends_with(b"end\n")
    });
    assert!(most < 9 << 20, "{most} bytes at once");
    for epoch in [1, 2] {
        stop_and_wait(&driver, &id(epoch));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_that_locks_its_output_holds_up_no_log() {
    let site = Site::new();
    let driver = site.open();
    for epoch in [1, 2] {
        // The first goes on, and keeps its lock, while the second prints.
        let script = "flock 1; echo locked";
        driver.run(&id(epoch), "edge-1", &printing(script));
        wait_for("an end", || site.log(&id(epoch)).contains("locked\nend\n"));
    }
    for epoch in [1, 2] {
        stop_and_wait(&driver, &id(epoch));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_prints_on_while_the_recorder_and_the_driver_are_replaced() {
    let site = Site::new();
    let driver = site.open();
    let counts = "trap 'n=$((n+1)); echo $n' USR1; echo 0; while :; do sleep 1000 & wait; done";
    let mut run = shell(counts);
    run.ports.clear();
    driver.run(&id(1), "edge-1", &run);
    wait_for("its start", || site.log(&id(1)).contains('0'));
    let pid = site.pid(&id(1)).to_string();
    let recorder = || {
        let written = fs::read(site.path("run/output")).unwrap_or_default();
        let process: Option<serde_json::Value> = serde_json::from_slice(&written).ok();
        process.map(|process| process["pid"].to_string())
    };
    let says = |text: &str| {
        wait_for(text, || {
            ok("kill", &["-USR1", &pid]);
            site.log(&id(1)).contains(text)
        });
    };
    says("1\n");
    let first = recorder().unwrap();
    ok("kill", &["-9", &first]);
    says("20\n");
    let second = recorder().unwrap();
    assert_ne!(second, first);
    drop(driver);
    says("40\n");
    let driver = site.open();
    wait_for("another recorder", || {
        recorder().is_some_and(|pid| pid != second)
    });
    says("60\n");
    let log = site.log(&id(1));
    let numbers: Vec<u32> = log.lines().map(|line| line.parse().unwrap()).collect();
    assert!(numbers.is_sorted(), "{numbers:?}");
    stop_and_wait(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_recorder_without_an_agent_ends_with_the_last_instance() {
    let site = Site::new();
    let driver = site.open();
    driver.run(&id(1), "edge-1", &printing("true"));
    wait_for("an end", || site.log(&id(1)).contains("end\n"));
    wait_for_status(&driver, &id(1), |status| status.life == 1);
    let pid = site.pid(&id(1));
    drop(driver);
    ok("kill", &["-9", &pid.to_string()]);
    waitpid(Pid::from_raw(pid.try_into().unwrap()), None).unwrap();
    // The next one finds a pipe that nobody has open.
    let driver = site.open();
    wait_for_state(&driver, &id(1), State::Gone);
    drop(driver);
    let recorder = || {
        let written = fs::read(site.path("run/output")).ok()?;
        let process: serde_json::Value = serde_json::from_slice(&written).ok()?;
        process["pid"].as_i64()
    };
    wait_for("the end of the recorder", || {
        recorder().is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists())
    });
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_knows_its_host_name_its_limit_and_is_none_that_the_kernel_spares() {
    // A service manager may set this for the agent.
    fs::write("/proc/self/oom_score_adj", "100").unwrap();
    let site = Site::new();
    let driver = site.open();
    let hosts_own = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let limit = "cat /sys/fs/cgroup/memory.max || cat /sys/fs/cgroup/memory/memory.limit_in_bytes";
    // Only the hierarchies that the driver uses: the groups in any other are those of other programs.
    let groups =
        ["cpu", "cpuacct", "memory", "pids"].map(|it| format!("/sys/fs/cgroup/{it}/weft-*"));
    let groups = groups.join(" ");
    let script = format!(
        "hostname; getent hosts $(hostname); cat /proc/self/oom_score_adj; {limit}; ls -d {groups} 2>/dev/null; \
         echo mounts $(grep -cE ' /sys/fs/cgroup(/memory)? .*(cgroup2|memory)' /proc/self/mountinfo)"
    );
    for writers in [Writers::Many, Writers::One] {
        let mut run = printing(&script);
        run.writers = writers;
        lease(&site);
        driver.run(&id(1), "edge-1", &run);
        wait_for("an end", || site.log(&id(1)).contains("end\n"));
        let log = site.log(&id(1));
        let lines: Vec<_> = log.lines().collect();
        assert_eq!(lines[0], "reviews-0");
        assert!(lines[1].starts_with("10.16.0.34 "), "{log}");
        assert_eq!(lines[2], "0");
        assert!(lines.contains(&"67108864"), "{log}");
        assert!(lines.contains(&"mounts 1"), "Java goes by the first: {log}");
        assert!(!log.contains("/weft-"), "it sees other groups: {log}");
        stop_and_wait(&driver, &id(1));
    }
    let now = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert_eq!(now, hosts_own);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_linked_service_wins_over_the_instances_own_host_name() {
    let site = Site::new();
    let driver = site.open();
    let mut run = printing("getent ahostsv4 reviews-0 | cut -d' ' -f1 | uniq");
    run.hosts[0].names = vec!["balanced.reviews-0".into(), "reviews-0".into()];
    driver.run(&id(1), "edge-1", &run);
    wait_for("an end", || site.log(&id(1)).contains("end\n"));
    assert_eq!(site.log(&id(1)), "10.24.0.7\nend\n");
    stop_and_wait(&driver, &id(1));
}

/// Writes a lease that lasts, as the agent does.
pub(super) fn lease(site: &Site) {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let lease = format!(r#"{{"boot":"{}","ends_ms":{}}}"#, boot.trim(), u64::MAX / 2);
    fs::write(site.path("run/lease.json"), lease).unwrap();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn who_is_ended_for_want_of_memory_is_said_to_be() {
    let site = Site::new();
    let driver = site.open();
    lease(&site);
    let eats = "perl -e '$x = \"x\" x (200 << 20); sleep 1000'";
    for (writers, script) in [
        (Writers::Many, format!("exec {eats}")),
        (Writers::One, format!("exec {eats}")),
        (Writers::Many, format!("{eats} & wait $!; exit 3")),
    ] {
        let mut run = shell(&script);
        run.ports.clear();
        run.writers = writers;
        driver.run(&id(1), "edge-1", &run);
        wait_for("a reason", || {
            let status = status(&driver, &id(1));
            status.state == State::Restarting && !status.reason.is_empty()
        });
        let reason = status(&driver, &id(1)).reason;
        for part in ["out of memory", "64Mi", "requests.memory"] {
            assert!(reason.contains(part), "{part} is not in: {reason}");
        }
        stop_and_wait(&driver, &id(1));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_has_the_user_the_directory_the_volumes_and_the_files_that_it_asks_for() {
    let site = Site::new();
    let driver = site.open();
    lease(&site);
    let host = tempfile::tempdir_in("/srv").unwrap();
    fs::set_permissions(host.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let path = |name: &str| host.path().join(name).display().to_string();
    for name in ["given", "data"] {
        fs::create_dir(path(name)).unwrap();
    }
    fs::write(path("given/from"), "the host\n").unwrap();
    let volume = |name: &str, at: &str, host: Option<String>| Volume {
        read_only: host.is_some(),
        host_path: host,
        ..Volume::new(name.parse().unwrap(), path(at))
    };
    let script = format!(
        "id -un; id -gn; pwd; echo $HOME; cat {new}/app.conf {data}/before {shown}/from; stat -c %a {new}/app.conf; \
         echo kept >{data}/before; touch {shown}/more; echo said >/dev/stderr",
        new = path("new/folder"),
        data = path("data"),
        shown = path("shown"),
    );
    for (epoch, writers) in [(1, Writers::Many), (2, Writers::One)] {
        let mut run = printing(&script);
        run.writers = writers;
        run.runtime = Runtime {
            user: Some("nobody".into()),
            working_dir: Some("/srv".into()),
            volumes: vec![
                volume("data", "data", None),
                volume("shown", "shown", Some(path("given"))),
            ],
            files: vec![ConfigFile {
                path: path("new/folder/app.conf"),
                content: "a setting\n".into(),
                mode: 0o400,
            }],
            ..Runtime::default()
        };
        driver.run(&id(epoch), "edge-1", &run);
        wait_for("an end", || site.log(&id(epoch)).contains("end\n"));
        let log = site.log(&id(epoch));
        assert!(
            log.starts_with("nobody\nnogroup\n/srv\n/nonexistent\na setting\n"),
            "{log}"
        );
        for part in [
            "the host\n",
            "400\n",
            "Read-only file system",
            "said\nend\n",
        ] {
            assert!(log.contains(part), "{part:?} is not in: {log}");
        }
        // The volume is the slot's: the next instance finds what the last one left.
        assert_eq!(log.contains("kept\n"), epoch == 2, "{log}");
        stop_and_wait(&driver, &id(epoch));
    }
    assert_eq!(fs::read_dir(path("data")).unwrap().count(), 0);
    assert_eq!(fs::read(path("new/folder/app.conf")).unwrap(), b"");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_feature_that_the_machine_lacks_is_refused_with_the_field_and_the_remedy() {
    let site = Site::new();
    let driver = site.open();
    lease(&site);
    let volume = Volume {
        host_path: Some("/no/such".into()),
        ..Volume::new("data".parse().unwrap(), "/srv/data".into())
    };
    let nothing = Runtime::default;
    let wrong = [
        (
            Runtime {
                user: Some("nobody-here".into()),
                ..nothing()
            },
            ["user:", "\"nobody-here\"", "add it"],
        ),
        (
            Runtime {
                working_dir: Some("/no/such".into()),
                ..nothing()
            },
            ["workingDir:", "\"/no/such\"", "make it"],
        ),
        (
            Runtime {
                volumes: vec![volume],
                ..nothing()
            },
            ["volumes[data].hostPath:", "\"/no/such\"", "make it"],
        ),
    ];
    for writers in [Writers::Many, Writers::One] {
        for (runtime, parts) in &wrong {
            let mut run = printing("true");
            run.writers = writers;
            run.runtime = runtime.clone();
            driver.run(&id(1), "edge-1", &run);
            let refused = wait_for_state(&driver, &id(1), State::Refused);
            for part in parts {
                assert!(
                    refused.reason.contains(part),
                    "{part} is not in: {}",
                    refused.reason
                );
            }
        }
    }
}
