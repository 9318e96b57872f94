//! The limits on a deployer's instances: their processes, their secrets on disk, and the reach of `weft cp`.

use control_api::call::COPY_IN;
use control_model::secret::Value;
use serde_json::{from_value, json};

use super::{
    containers::site_with,
    image::{TestImage, exec, of_image, refusal, remove, serve},
    *,
};

fn host_program() -> Run {
    Run {
        ports: Vec::new(),
        ..shell("exec sleep 1000")
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_limit_on_processes_binds_commands_and_changes_without_a_restart() {
    let (_site, driver) = site_with(&TestImage::new());
    let forks = |id| {
        let query = ExecQuery {
            command: shell("for it in $(seq 60); do sleep 2 >/dev/null 2>&1 & done; wait").command,
            ..ExecQuery::default()
        };
        call(&[], |ends| driver.inside().unwrap().exec(id, query, ends)).1 == Ok(0)
    };
    let ids = [1, 2, 3, 4].map(id);
    let runs = [host_program(), of_image("app:1")];
    let cases = runs.iter().flat_map(|it| [(it, Some(40)), (it, None)]);
    for (id, (run, first)) in ids.iter().zip(cases) {
        let limited = |max_processes| Run {
            max_processes,
            ..run.clone()
        };
        serve(&driver, id, &limited(first));
        assert_eq!(exec(&driver, id, "echo one | cat"), "one\n");
        assert_eq!(forks(id), first.is_none(), "{id:?}");
        driver.run(id, "edge-1", &limited(first.xor(Some(40))));
        wait_for("the new limit", || forks(id) == first.is_some());
        assert_eq!(status(&driver, id).life, 1);
        remove(&driver, id);
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_running_instance_counts_towards_a_new_limit_and_one_that_cannot_be_set_refuses_a_start() {
    let site = Site::new();
    let driver = site.open();
    let mut run = host_program();
    serve(&driver, &id(1), &run);
    run.max_processes = Some(40);
    driver.run(&id(1), "edge-1", &run);
    wait_for("the limit on its first process", || {
        let limit = |group: &PathBuf| fs::read_to_string(group.join("pids.max"));
        site.cgroups(&id(1)).iter().flat_map(limit).eq(["40\n"])
    });
    // The kernel takes no more than its highest PID.
    run.max_processes = Some(u32::MAX);
    driver.run(&id(1), "edge-1", &run);
    wait_for_status(&driver, &id(1), |it| {
        it.state == State::Serving && it.reason.contains("limit on processes")
    });
    assert!(refusal(&driver, &id(2), &run).contains("limit on processes"));
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn no_file_keeps_a_secret_after_its_instance_even_if_an_order_arrives_last() {
    const MARKER: &str = "a marker's value";
    let (site, mut driver) = site_with(&TestImage::new());
    let files = || {
        let encoded = String::from(Value::new(MARKER.as_bytes()));
        let mut grep = Command::new("grep");
        grep.args(["-rlF", "-e", MARKER, "-e", &encoded]);
        String::from_utf8(grep.arg(site.path("")).output().unwrap().stdout).unwrap()
    };
    let wait = r#"while [ $CNI_COMMAND = DEL -a -e "$dir/hold" ]; do sleep 0.02; done"#;
    fs::write(site.path("weft-cni"), format!("{PLUGIN}{wait}\n")).unwrap();
    for (epoch, mut run) in [(1, host_program()), (2, of_image("app:1"))] {
        let used = json!([{ "name": "key", "env": "KEY", "path": "/run/key" }]);
        run.runtime.secrets = from_value(used).unwrap();
        run.secrets = [("key".parse().unwrap(), Value::new(MARKER.as_bytes()))].into();
        serve(&driver, &id(epoch), &run);
        let kept = files();
        let is_in_run_dir = |it| Path::new(it).starts_with(site.path("run"));
        assert!(
            !kept.is_empty() && kept.lines().all(is_in_run_dir),
            "{kept}"
        );
        drop(driver);
        driver = site.open();
        fs::write(site.path("hold"), "").unwrap();
        driver.stop(&id(epoch), Duration::ZERO);
        wait_for("its DEL", || site.verbs().last().unwrap() == "DEL");
        run.hosts.clear();
        driver.run(&id(epoch), "edge-1", &run);
        fs::remove_file(site.path("hold")).unwrap();
        wait_for_state(&driver, &id(epoch), State::Gone);
        assert_eq!(files(), "");
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_copy_has_few_capabilities_and_no_mount_of_the_hosts_proc() {
    let (site, driver) = site_with(&TestImage::new());
    let mut run = of_image("app:1");
    let volume = json!({ "name": "proc", "host_path": "/proc", "mount_path": "/host proc", "read_only": true });
    run.runtime.volumes = vec![from_value(volume).unwrap()];
    serve(&driver, &id(1), &run);
    let (marker, mut archive) = (site.path("marker"), Vec::new());
    fs::write(&marker, "new").unwrap();
    weft_image::archive::pack(&marker, Path::new("marker"), false, &mut archive).unwrap();
    fs::write(&marker, "host").unwrap();
    let runtime = Runtime::new().unwrap();
    let _guard = runtime.enter();
    let start = |dir: &str| {
        let ((input, from), (to, output)) = (mpsc::channel(16), mpsc::channel(16));
        let query = ExecQuery {
            command: COPY_IN
                .into_iter()
                .chain([dir])
                .map(str::to_owned)
                .collect(),
            ..ExecQuery::default()
        };
        let inside = driver.inside().unwrap();
        let done = runtime.spawn(inside.exec(&id(1), query, CallChannels { from, to }));
        let (runtime, archive) = (&runtime, archive.clone());
        move || {
            // A copy that has failed reads nothing.
            let _ = input.try_send(Frame::Input(archive.into()));
            let _ = input.try_send(Frame::InputEnds);
            let code = runtime.block_on(done).unwrap();
            drop(output);
            code
        }
    };
    let finish = start("/etc");
    wait_for(
        "a thread with CHOWN, DAC_OVERRIDE, FOWNER and FSETID",
        || {
            let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
            let mut statuses = threads.flat_map(|it| fs::read_to_string(it.path().join("status")));
            statuses.any(|it| it.contains("CapPrm:\t000000000000001b"))
        },
    );
    assert_eq!(finish(), Ok(0));
    let through_proc = format!("/host proc/self/root{}", site.path("").display());
    assert_eq!(start(&through_proc)(), Ok(2));
    assert_eq!(fs::read_to_string(marker).unwrap(), "host");
    remove(&driver, &id(1));
}
