//! Containers, run by this machine's runc from a loaded image.

use std::os::unix::fs::{chown, symlink};

use control_model::{
    goal::runtime::{ProbeCheck, Restart},
    secret::Value,
};
use serde_json::{from_value, json};

use super::{
    health::probe,
    image::{TestImage, exec, in_image, of_image, refusal, remove, serve},
    jobs::reboot,
    sandbox::lease,
    *,
};

pub(super) fn site_with(image: &TestImage) -> (Site, LocalDriver) {
    let site = Site::new();
    let driver = site.open();
    image.load(&site);
    (site, driver)
}

/// The names of the processes in an instance's network namespace.
fn programs(site: &Site, id: &InstanceId) -> Vec<String> {
    let pids = in_netns(&site.pod(id).join("netns")).into_iter();
    let lines = pids.filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).ok());
    let mut names: Vec<_> = lines
        .map(|line| line.split('\0').take(2).collect::<Vec<_>>().join(" "))
        .collect();
    names.sort();
    names
}

pub(super) fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_container_serves_with_its_images_settings_and_leaves_nothing() {
    let mut image = TestImage::new();
    image.config = json!({
        "Entrypoint": ["sh", "-c", "echo $0 $(id) $PWD $HOME $A $B >/dev/stdout; exec httpd -f -p 8080"],
        "Cmd": ["default"], "User": "app", "WorkingDir": "/srv/new", "Env": ["A=image", "B=image"],
    });
    let (site, driver) = site_with(&image);
    for (epoch, args, first) in [(1, vec![], "default"), (2, vec!["own".to_owned()], "own")] {
        let (id, mut run) = (id(epoch), of_image("app:1"));
        (run.ports, run.runtime.args) = (shell("").ports, args);
        run.env.insert("B".to_owned(), "goal".to_owned());
        assert!(serve(&driver, &id, &run).image.resolved.unwrap().is_loaded);
        let want = format!(
            "{first} uid=70(app) gid=71(app) groups=44(video),71(app) /srv/new /srv image goal\n"
        );
        wait_for("its output", || !site.log(&id).is_empty());
        assert_eq!(site.log(&id), want);
        wait_for("the runtime's end", || {
            programs(&site, &id) == ["httpd -f", "weft fence"]
        });
        let names = exec(&driver, &id, "hostname; cat /etc/hosts $WEFT_IDENTITY_FILE");
        assert_has(
            &names,
            &[
                "reviews-0\n",
                "10.24.0.7 balanced.ratings",
                "shop/bookinfo/reviews",
            ],
        );
        remove(&driver, &id);
        assert!(!site.pod(&id).exists());
    }
    assert_eq!(
        fs::read_dir(site.path("state/instances/pods"))
            .unwrap()
            .count(),
        0
    );
    // find fails when another test removes a group meanwhile.
    let find = "find /sys/fs/cgroup -name weft-container || true";
    assert_eq!(ok("sh", &["-c", find]), "");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn root_in_a_container_sees_and_changes_nothing_of_the_host() {
    let (site, driver) = site_with(&TestImage::new());
    serve(&driver, &id(1), &of_image("app:1"));
    let exec = |script: &str| exec(&driver, &id(1), script);
    assert_eq!(exec("find /run ! -type d"), "/run/weft/identity\n");
    assert_has(
        &exec(&format!("ls {}", site.path("").display())),
        &["No such file"],
    );
    assert_eq!(exec("ps -o pid,comm | sed -n 2p | xargs"), "1 sleep\n");
    let variables = exec("tr '\\0' '\\n' </proc/1/environ | cut -d= -f1 | xargs");
    assert_eq!(
        variables,
        "HOME HOSTNAME PATH WEFT_EPOCH WEFT_IDENTITY_FILE WEFT_NODE\n"
    );
    for pid in ["1", "self"] {
        let status = exec(&format!("cat /proc/{pid}/status"));
        assert_has(&status, &["CapBnd:\t00000000a00425fb", "Seccomp:\t2"]);
    }
    for forbidden in [
        "mknod /tmp-node c 1 3",
        "mount -t tmpfs none /etc",
        "unshare -U true",
    ] {
        let denied = exec(forbidden).to_lowercase();
        assert!(
            denied.contains("permitted") || denied.contains("denied"),
            "{forbidden}: {denied}"
        );
    }
    assert_has(
        &exec("echo other >/proc/sys/kernel/hostname"),
        &["Read-only"],
    );
    let limit = "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>/dev/null; find . -mindepth 2 -type d";
    assert_eq!(exec(limit), "67108864\n");
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_stop_signal_reaches_the_first_process_alone_and_sigkill_takes_all() {
    for (name, number) in [("SIGUSR1", 10), ("SIGRTMIN+3", 37)] {
        let mut image = TestImage::new();
        image.config["StopSignal"] = json!(name);
        let (site, driver) = site_with(&image);
        // A shell that sees its `sleep` die a moment before itself says so on its standard error.
        let script = format!(
            "exec 2>/dev/null; (trap 'echo child' {number}; echo up; while :; do sleep 0.05; done) & \
             trap 'echo first' {number}; echo up; while :; do sleep 0.05; done"
        );
        serve(&driver, &id(1), &in_image(&script));
        wait_for("both traps", || site.log(&id(1)) == "up\nup\n");
        driver.stop(&id(1), GRACE);
        wait_for("the signal", || site.log(&id(1)).contains("first"));
        driver.stop(&id(1), GRACE);
        exec(&driver, &id(1), "true");
        let pids = in_netns(&site.pod(&id(1)).join("netns"));
        remove(&driver, &id(1));
        let log = fs::read_to_string(site.path("run/pods/.logs/.ended/shop.bookinfo.reviews.0"));
        assert_eq!(log.unwrap(), "up\nup\nfirst\n", "{name}");
        assert!(
            !pids
                .iter()
                .any(|pid| Path::new(&format!("/proc/{pid}/ns/net")).exists())
        );
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn commands_and_probes_run_in_the_container() {
    let (site, driver) = site_with(&TestImage::new());
    let mut run = of_image("app:1");
    let command = shell("test -e /ready || { echo hanging; sleep 999; }").command;
    run.runtime.readiness = probe(ProbeCheck::Exec { command }, 1);
    driver.run(&id(1), "edge-1", &run);
    wait_for_status(&driver, &id(1), |status| {
        status.reason.ends_with("did not end in time: hanging")
    });
    exec(&driver, &id(1), "touch /ready");
    wait_for_state(&driver, &id(1), State::Serving);
    wait_for("the hung probes' end", || {
        !programs(&site, &id(1)).contains(&"sleep 999".to_owned())
    });

    let inside = driver.inside().unwrap();
    let run_command = |command: Vec<String>, terminal, input: &[Frame]| {
        let query = ExecQuery {
            command,
            terminal,
            ..ExecQuery::default()
        };
        call(input, |ends| inside.exec(&id(1), query, ends))
    };
    let input = [Frame::Input("mine".into()), Frame::InputEnds];
    let piped = run_command(shell("cat; exit 7").command, None, &input);
    assert_eq!(
        piped,
        (vec![Frame::Taken, Frame::Output("mine".into())], Ok(7))
    );
    let script = "stty size </dev/tty; echo $TERM; tty | cut -c-9; kill -9 $$";
    let on_terminal = run_command(shell(script).command, Some((24, 80)), &[]);
    let want = Frame::Output("24 80\r\nxterm\r\n/dev/pts/\r\n".into());
    assert_eq!(on_terminal, (vec![Frame::Taken, want], Ok(137)));
    let (_, missing) = run_command(vec!["perl".to_owned()], None, &[]);
    assert_has(
        &missing.unwrap_err(),
        &["\"perl\"", "the image has no such program"],
    );
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_new_volume_takes_after_the_image_and_only_volumes_outlast_a_restart() {
    let mut image = TestImage::new();
    image.file("data/sub/seed", "image\n");
    image.file("cache/seed", "cached\n");
    symlink("/etc/passwd", image.path("data/link")).unwrap();
    for path in ["data", "data/sub/seed"] {
        chown(image.path(path), Some(70), Some(71)).unwrap();
    }
    image.config["Volumes"] = json!({"/cache": {}, "/data": {}});
    let (site, driver) = site_with(&image);
    let mut run = in_image("trap exit TERM; while :; do sleep 0.05; done");
    run.runtime.volumes = from_value(json!([
        {"name": "data", "mount_path": "/data"},
        {"name": "scratch", "mount_path": "/scratch", "empty_dir": true},
    ]))
    .unwrap();
    run.runtime.files =
        from_value(json!([{"path": "/etc/app/conf", "content": "conf\n", "mode": 0o640}])).unwrap();
    run.runtime.secrets =
        from_value(json!([{"name": "key", "env": "KEY", "path": "/run/secrets/key"}])).unwrap();
    run.secrets
        .insert("key".parse().unwrap(), Value::new(b"swordfish"));
    serve(&driver, &id(1), &run);
    let script = "stat -c '%u %F' /data /data/sub /data/sub/seed /data/link; cat /etc/app/conf /run/secrets/key; \
                  echo $KEY; stat -f -c %T /run/secrets/key; echo own >/data/sub/seed; touch /scratch/a /layer";
    let want = "70 directory\n0 directory\n70 regular file\n0 symbolic link\nconf\nswordfishswordfish\ntmpfs\n";
    assert_eq!(exec(&driver, &id(1), script), want);
    ok("kill", &["-9", &site.pid(&id(1)).to_string()]);
    wait_for_status(&driver, &id(1), |status| {
        (status.state, status.life) == (State::Serving, 2)
    });
    let script = "cat /data/sub/seed; ls /scratch; ls /layer 2>/dev/null";
    assert_eq!(exec(&driver, &id(1), script), "own\na\n");
    remove(&driver, &id(1));

    (run.runtime.user, run.runtime.read_only_root) = (Some("1000:1000".to_owned()), true);
    serve(&driver, &id(2), &run);
    let script = "stat -c %u /data /data/sub /run/secrets/key; cat /data/sub/seed /cache/seed; ls /scratch; \
                  touch /data/b /scratch/b; awk '$2 == \"/\" || $2 == \"/cache\" { print substr($4, 1, 2) }' /proc/mounts";
    assert_eq!(
        exec(&driver, &id(2), script),
        "1000\n1000\n1000\nown\ncached\nro\nrw\n"
    );
    remove(&driver, &id(2));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_volume_with_the_no_copy_file_hides_the_images_directory() {
    let image = TestImage::new();
    image.file("conf/default", "image\n");
    let (_site, driver) = site_with(&image);
    let mut run = of_image("app:1");
    run.runtime.volumes = from_value(json!([{"name": "conf", "mount_path": "/conf"}])).unwrap();
    run.runtime.files =
        from_value(json!([{"path": "/conf/.weft-nocopy", "content": "", "mode": 0o644}])).unwrap();
    for (epoch, want) in [(1, "777\n"), (2, "777\nown\n")] {
        serve(&driver, &id(epoch), &run);
        let script = "stat -c %a /conf; ls /conf; touch /conf/own";
        assert_eq!(exec(&driver, &id(epoch), script), want);
        remove(&driver, &id(epoch));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_images_own_volume_outlasts_a_restart_and_gives_a_warning() {
    let mut image = TestImage::new();
    image.file("db/table", "image\n");
    image.config["Volumes"] = json!({"/db": {}, "/etc/passwd": {}, "/sys/fs/cgroup": {}});
    let (site, driver) = site_with(&image);
    let status = serve(&driver, &id(1), &of_image("app:1"));
    assert_has(&status.reason, &["loses its data in /db"]);
    exec(&driver, &id(1), "echo own >>/db/table");
    ok("kill", &["-9", &site.pid(&id(1)).to_string()]);
    wait_for_status(&driver, &id(1), |status| {
        (status.state, status.life) == (State::Serving, 2)
    });
    assert_eq!(exec(&driver, &id(1), "cat /db/table"), "image\nown\n");
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_volume_at_var_run_hides_no_file_below_run() {
    let image = TestImage::new();
    for dir in ["run", "var"] {
        fs::create_dir(image.path(dir)).unwrap();
    }
    symlink("/run", image.path("var/run")).unwrap();
    let (_site, driver) = site_with(&image);
    let mut run = of_image("app:1");
    let volumes = json!([{"name": "run", "mount_path": "/var/run", "empty_dir": true}]);
    run.runtime.volumes = from_value(volumes).unwrap();
    run.runtime.files =
        from_value(json!([{"path": "/run/conf", "content": "conf\n", "mode": 0o644}])).unwrap();
    serve(&driver, &id(1), &run);
    let found = exec(&driver, &id(1), "cat /run/conf $WEFT_IDENTITY_FILE");
    assert_has(&found, &["conf\n{", "shop/bookinfo/reviews"]);
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_program_that_an_image_put_into_a_volume_never_runs_on_the_host() {
    let image = TestImage::new();
    image.file("only-here/start", "#!/bin/sh\nexec sleep 1000\n");
    let executable = fs::Permissions::from_mode(0o755);
    fs::set_permissions(image.path("only-here/start"), executable).unwrap();
    let (site, driver) = site_with(&image);
    let mut run = of_image("app:1");
    run.command = vec!["/only-here/start".to_owned()];
    run.runtime.volumes = from_value(json!([{"name": "app", "mount_path": "/only-here"}])).unwrap();
    for epoch in [1, 2] {
        serve(&driver, &id(epoch), &run);
        assert!(site.pod(&id(epoch)).join("bundle").exists(), "{epoch}");
        remove(&driver, &id(epoch));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_images_symbolic_links_stay_inside_it() {
    let outside = tempfile::tempdir().unwrap();
    let passwd = outside.path().join("passwd");
    fs::write(&passwd, "host:x:5:5::/:/bin/sh\n").unwrap();
    let image = TestImage::new();
    let inside = outside.path().strip_prefix("/").unwrap();
    image.file(&format!("{}/own", inside.display()), "");
    fs::remove_file(image.path("etc/passwd")).unwrap();
    symlink(&passwd, image.path("etc/passwd")).unwrap();
    symlink(outside.path().join("hosts"), image.path("etc/hosts")).unwrap();
    for name in ["data", "dev", "proc"] {
        symlink(
            Path::new("../../../../../../../../..").join(inside),
            image.path(name),
        )
        .unwrap();
    }
    let (site, driver) = site_with(&image);
    let mut run = of_image("app:1");
    run.runtime.volumes = from_value(json!([{"name": "data", "mount_path": "/data"}])).unwrap();
    run.runtime.files =
        from_value(json!([{"path": "/data/conf", "content": "", "mode": 0o644}])).unwrap();
    serve(&driver, &id(1), &run);
    exec(&driver, &id(1), "touch /data/written");
    let volume = site.path("state/instances/volumes/shop.bookinfo.reviews.0/data");
    assert!(volume.join("own").exists() && volume.join("written").exists());
    assert!(!volume.join("passwd").exists());
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
    remove(&driver, &id(1));
    run.runtime.user = Some("host".to_owned());
    assert_has(
        &refusal(&driver, &id(2), &run),
        &["the image has no user \"host\""],
    );
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_container_is_adopted_and_its_exit_is_explained() {
    let (site, first) = site_with(&TestImage::new());
    let before = serve(
        &first,
        &id(1),
        &in_image("until test -e /eat; do sleep 0.05; done; exec tail /dev/zero"),
    );
    let mut job = in_image("until test -e /end; do sleep 0.05; done; exit 3");
    job.runtime.restart = Restart::Never;
    serve(&first, &id(2), &job);
    drop(first);
    let second = site.open();
    assert_eq!(status(&second, &id(1)), before);
    // The command itself may end with its container.
    let touch = |id: &InstanceId, file: &str| {
        let command = vec!["touch".to_owned(), file.to_owned()];
        let query = ExecQuery {
            command,
            ..ExecQuery::default()
        };
        call(&[], |ends| second.inside().unwrap().exec(id, query, ends))
    };
    let _ = (touch(&id(1), "/eat"), touch(&id(2), "/end"));
    wait_for_status(&second, &id(1), |status| {
        status.reason.starts_with("out of memory")
    });
    wait_for_state(&second, &id(2), State::Completed(3));
    remove(&second, &id(1));
    remove(&second, &id(2));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_reboot_leaves_no_writable_layer_and_the_container_starts_again() {
    let (site, driver) = site_with(&TestImage::new());
    serve(&driver, &id(1), &of_image("app:1"));
    exec(&driver, &id(1), "touch /written");
    let layers = site.path("state/instances/pods");
    let written = || ok("find", &[layers.to_str().unwrap(), "-name", "written"]);
    drop(driver);
    reboot(&site, &id(1), "-KILL");
    assert_ne!(written(), "");
    let driver = site.open();
    assert_eq!(written(), "");
    serve(&driver, &id(1), &of_image("app:1"));
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_single_writer_ends_with_its_lease_while_no_agent_runs() {
    let (site, driver) = site_with(&TestImage::new());
    lease(&site);
    let mut run = of_image("app:1");
    (run.writers, run.runtime.grace_s) = (Writers::One, Some(0));
    serve(&driver, &id(1), &run);
    drop(driver);
    let file = site.path("run/lease.json");
    let ended = fs::read_to_string(&file)
        .unwrap()
        .replace(&(u64::MAX / 2).to_string(), "1");
    wait_for("its program", || {
        programs(&site, &id(1)) == ["sleep 1000", "weft fence"]
    });
    fs::write(file, ended).unwrap();
    // Any signal makes the fence read the lease, as its timer would.
    ok("kill", &["-CHLD", &site.pid(&id(1)).to_string()]);
    wait_for("its end", || programs(&site, &id(1)).is_empty());
    wait_for_state(&site.open(), &id(1), State::Gone);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_command_runs_on_the_host_if_that_has_it_and_else_in_the_image() {
    let image = TestImage::new();
    image.file(
        "bin/only-here",
        "#!/bin/sh\necho image $@; exec sleep 1000\n",
    );
    fs::set_permissions(
        image.path("bin/only-here"),
        fs::Permissions::from_mode(0o755),
    )
    .unwrap();
    let (site, driver) = site_with(&image);
    let order = |command: Vec<String>| {
        let mut run = Run {
            command,
            ..of_image("app:1")
        };
        run.runtime.args = vec!["argument".to_owned()];
        run
    };
    let on_host = shell("test -e /bin/only-here || echo host $0; exec sleep 1000").command;
    for (epoch, command, want) in [
        (1, on_host, "host argument\n"),
        (2, vec!["only-here".to_owned()], "image argument\n"),
    ] {
        serve(&driver, &id(epoch), &order(command));
        wait_for("its output", || site.log(&id(epoch)) == want);
        remove(&driver, &id(epoch));
    }
    for (program, problem) in [
        ("nowhere", "no such program"),
        ("/no/where", "no such file"),
        ("/etc/group", "not executable"),
    ] {
        assert_has(
            &refusal(&driver, &id(3), &order(vec![program.to_owned()])),
            &[program, problem],
        );
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_runtime_that_is_installed_later_is_noticed() {
    let site = Site::new();
    let mut config = site.config();
    config.runtime = Some(site.path("runc"));
    let driver = LocalDriver::open(&config, site.own()).unwrap();
    TestImage::new().load(&site);
    let facts = || driver.subscribe().hosts.borrow()["edge-1"].clone();
    assert_eq!(
        (&*facts().arch, &*facts().runtime),
        (weft_image::host_architecture(), "")
    );
    assert_has(
        &refusal(&driver, &id(1), &of_image("app:1")),
        &["app:1", "driver.local.runtime", "install"],
    );
    symlink(
        ok("sh", &["-c", "command -v runc"]).trim(),
        site.path("runc"),
    )
    .unwrap();
    wait_for("the runtime", || !facts().runtime.is_empty());
    serve(&driver, &id(1), &of_image("app:1"));
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn each_gpu_goes_to_one_container_also_across_a_restart_of_the_agent() {
    let (site, first) = site_with(&TestImage::new());
    fs::create_dir(site.path("cdi")).unwrap();
    fs::write(site.path("libgpu.so"), "library\n").unwrap();
    let device = |name: &str, nodes: &[(&str, &str)]| {
        let nodes: Vec<_> = nodes
            .iter()
            .map(|(path, host)| json!({"path": path, "hostPath": host}))
            .collect();
        json!({"name": name, "containerEdits": {"deviceNodes": nodes}})
    };
    let gpus = [("/dev/gpu0", "/dev/null"), ("/dev/gpu1", "/dev/zero")];
    let hook = format!("echo ran >>{}", site.path("hooks").display());
    let spec = json!({
        "cdiVersion": "0.5.0", "kind": "example.com/gpu",
        "devices": [device("0", &gpus[..1]), device("1", &gpus[1..]), device("UUID-0", &gpus[..1]), device("all", &gpus)],
        "containerEdits": {
            "env": ["DRIVER=mock"],
            "mounts": [{"hostPath": site.path("libgpu.so"), "containerPath": "/lib/libgpu.so", "options": ["ro", "bind"]}],
            "hooks": [{"hookName": "createContainer", "path": "/bin/sh", "args": ["sh", "-c", hook]}],
        },
    });
    fs::write(site.path("cdi/mock.json"), spec.to_string()).unwrap();
    let mut run = of_image("app:1");
    run.requests.gpus = 1;
    let show = "stat -c '%n %t:%T' /dev/gpu*; echo $DRIVER; cat /lib/libgpu.so";
    serve(&first, &id(1), &run);
    assert_eq!(exec(&first, &id(1), show), "/dev/gpu0 1:3\nmock\nlibrary\n");
    drop(first);
    let second = site.open();
    serve(&second, &id(2), &run);
    assert_eq!(
        exec(&second, &id(2), show),
        "/dev/gpu1 1:5\nmock\nlibrary\n"
    );
    assert_eq!(
        fs::read_to_string(site.path("hooks")).unwrap(),
        "ran\nran\n"
    );
    assert_has(
        &refusal(&second, &id(3), &run),
        &["requests.gpus: 1", "2 GPUs, of which 0 are free"],
    );
    remove(&second, &id(1));
    serve(&second, &id(3), &run);
    assert_eq!(exec(&second, &id(3), "ls /dev/gpu*"), "/dev/gpu0\n");
    remove(&second, &id(2));
    remove(&second, &id(3));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_copy_follows_links_only_to_the_containers_own_files() {
    let (site, driver) = site_with(&TestImage::new());
    serve(&driver, &id(1), &of_image("app:1"));
    let (marker, mut archive) = (site.path("marker"), Vec::new());
    fs::write(&marker, "new").unwrap();
    weft_image::archive::pack(&marker, Path::new("link"), false, &mut archive).unwrap();
    fs::write(&marker, "host").unwrap();
    exec(&driver, &id(1), "mkdir /own; echo old >/own/file");
    for (target, code) in [
        ("/own/file", 0),
        (marker.to_str().unwrap(), 2),
        ("/proc/1/root/own/other", 2),
        ("/dev/null", 2),
    ] {
        exec(&driver, &id(1), &format!("ln -sf {target} /etc/link"));
        let command = control_api::call::COPY_IN.into_iter().chain(["/etc"]);
        let query = ExecQuery {
            command: command.map(str::to_owned).collect(),
            ..ExecQuery::default()
        };
        let input = [Frame::Input(archive.clone().into()), Frame::InputEnds];
        let (frames, ended) = call(&input, |ends| {
            driver.inside().unwrap().exec(&id(1), query, ends)
        });
        assert_eq!(ended, Ok(code), "{target}: {frames:?}");
    }
    assert_eq!(
        exec(&driver, &id(1), "cat /own/*; ls -d /proc/1"),
        "new/proc/1\n"
    );
    assert_eq!(fs::read_to_string(marker).unwrap(), "host");
}
