//! A container's life as under Docker: its restarts, the files that outlast them, its terminal, init and hooks.

use serde_json::{from_value, json};

use super::{
    containers::site_with,
    image::{TestImage, exec, in_image, remove, serve},
    options::with,
    *,
};

const WAITS: &str = "trap 'exit 1' TERM; touch /dev/up; sleep 999 & wait";

/// Makes the program of [`WAITS`] fail, and waits for its restart.
fn crash(driver: &LocalDriver) {
    let life = status(driver, &id(1)).life;
    exec(
        driver,
        &id(1),
        "until test -e /dev/up; do sleep 0.05; done; kill 1",
    );
    wait_for_status(driver, &id(1), |it| {
        it.life > life && it.state == State::Serving
    });
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_kept_layer_and_its_hooks_work_outlast_a_crash_but_a_tmpfs_and_the_hosts_file_do_not() {
    let (_site, driver) = site_with(&TestImage::new());
    for (keeps_layer, after) in [(true, "own 0 hook\n"), (false, "0 hook\n")] {
        let hook = json!({ "command": ["sh", "-c", "echo $(id -u) $WORD >>done"], "user": "root", "working_dir": "/etc", "env": { "WORD": "hook" } });
        let mut run = with(in_image(WAITS), json!({ "post_start": [hook] }));
        let memory = json!({ "size": 1 << 20, "mode": 0o1700 });
        run.runtime.volumes = from_value(
            json!([{ "name": "m", "mount_path": "/m", "empty_dir": true, "memory": memory }]),
        )
        .unwrap();
        run.keeps_layer = keeps_layer;
        let id = id(1);
        serve(&driver, &id, &run);
        let write = "echo own >/own; echo m >/m/a; echo 192.0.2.7 added >>/etc/hosts; stat -c %a /m; echo $(stat -fc %T /m) $(($(stat -fc '%b * %S' /m)))";
        assert_eq!(exec(&driver, &id, write), "1700\ntmpfs 1048576\n");
        run.hosts[0].names.push("new".to_owned());
        driver.run(&id, "edge-1", &run);
        wait_for("both names", || {
            exec(&driver, &id, "grep -c 'added\\|new' /etc/hosts") == "2\n"
        });
        crash(&driver);
        let read = "echo $(cat /own /m/a /etc/done 2>/dev/null; grep added /etc/hosts)";
        assert_eq!(exec(&driver, &id, read), after);
        remove(&driver, &id);
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_failure_is_final_once_the_restarts_are_used_up() {
    let (_site, driver) = site_with(&TestImage::new());
    let options = json!({ "may_complete": true, "max_restarts": 2, "init": true });
    driver.run(&id(1), "edge-1", &with(in_image("exit 3"), options));
    assert_eq!(wait_for_state(&driver, &id(1), State::Completed(3)).life, 3);
    remove(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_shell_waits_on_a_terminal_or_an_open_input() {
    let (site, driver) = site_with(&TestImage::new());
    for (epoch, option, output) in [(1, "tty", "/dev/pts/0 xterm\r\n"), (2, "stdin", "pipe\n")] {
        let script = "echo $(readlink /proc/1/fd/0 | cut -d: -f1) $TERM; exec cat";
        serve(
            &driver,
            &id(epoch),
            &with(in_image(script), json!({ option: true })),
        );
        wait_for("its output", || site.log(&id(epoch)) == output);
        let program = || exec(&driver, &id(epoch), "cat /proc/1/comm");
        wait_for("the reader", || program() == "cat\n");
        assert_eq!(status(&driver, &id(epoch)).life, 1);
        remove(&driver, &id(epoch));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn init_reaps_orphans_and_forwards_the_stop_signal_after_the_hook() {
    let (site, driver) = site_with(&TestImage::new());
    let script =
        "trap 'cat /hook; exit' TERM; sh -c 'true &'; echo up; while :; do sleep 0.05; done";
    let options =
        json!({ "init": true, "pre_stop": [{ "command": ["sh", "-c", "echo flushed >/hook"] }] });
    serve(&driver, &id(1), &with(in_image(script), options));
    wait_for("the trap", || site.log(&id(1)) == "up\n");
    assert_eq!(exec(&driver, &id(1), "cat /proc/1/comm"), "init\n");
    wait_for("no zombie", || {
        exec(&driver, &id(1), "ps -o stat | grep -c ^Z") == "0\n"
    });
    driver.stop(&id(1), Duration::from_secs(60));
    wait_for_state(&driver, &id(1), State::Gone);
    let log = fs::read_to_string(site.path("run/pods/.logs/.ended/shop.bookinfo.reviews.0"));
    assert_eq!(log.unwrap(), "up\nflushed\n");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_container_whose_hook_fails_is_restarted_and_never_serves() {
    let (_site, driver) = site_with(&TestImage::new());
    let options =
        json!({ "init": true, "post_start": [{ "command": ["sh", "-c", "echo no; exit 2"] }] });
    driver.run(&id(1), "edge-1", &with(in_image("exec sleep 999"), options));
    wait_for_status(&driver, &id(1), |it| {
        assert_ne!(it.state, State::Serving);
        it.life > 1 && it.reason.contains("postStart hook failed") && it.reason.ends_with(": no")
    });
    remove(&driver, &id(1));
}
