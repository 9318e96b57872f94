//! Instances that complete: `restart: onFailure` and `never`.

use control_model::goal::runtime::{ProbeCheck, Restart};

use super::{health::probe, sandbox::lease, *};

/// A job that notes each of its runs in the site.
fn job(site: &Site, restart: Restart, script: &str) -> Run {
    let dir = site.dir.path().display();
    let mut run = shell(&format!("cd {dir}; echo $$ >>runs; {script}"));
    run.ports.clear();
    run.runtime.restart = restart;
    run
}

fn runs(site: &Site) -> usize {
    let noted = fs::read_to_string(site.path("runs"));
    noted.unwrap_or_default().lines().count()
}

fn logs(driver: &LocalDriver, id: &InstanceId) -> Vec<Frame> {
    let inside = driver.inside().unwrap();
    let query = LogsQuery {
        follow: true,
        ..LogsQuery::default()
    };
    call(&[], |ends| inside.logs(id, query, ends)).0
}

/// Waits for the exit code, and until the pod is cleaned up.
fn completes(site: &Site, driver: &LocalDriver, id: &InstanceId, code: i32) -> String {
    let status = wait_for_state(driver, id, State::Completed(code));
    wait_for("its removal", || !site.pod(id).exists());
    status.reason
}

fn stop(driver: &LocalDriver, id: &InstanceId) {
    stop_and_wait(driver, id);
    driver.forget(id);
}

/// Signals an instance's first process, waits for its end, and empties the run directory.
pub(super) fn reboot(site: &Site, id: &InstanceId, signal: &str) {
    let pid = site.pid(id);
    ok("kill", &[signal, &pid.to_string()]);
    waitpid(Pid::from_raw(pid.try_into().unwrap()), None).unwrap();
    ok(
        "umount",
        &["-l", site.pod(id).join("netns").to_str().unwrap()],
    );
    fs::remove_dir_all(site.pod(id)).unwrap();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_job_completes_with_its_exit_code_and_keeps_its_logs_until_it_is_stopped() {
    let site = Site::new();
    let mut driver = site.open();
    lease(&site);
    for (epoch, writers, script, code) in [
        (1, Writers::Many, "exit 0", 0),
        (2, Writers::One, "exit 3", 3),
        (3, Writers::Many, "kill -9 $$", 137),
    ] {
        let mut run = job(&site, Restart::Never, &format!("echo migrated; {script}"));
        run.writers = writers;
        // The second time, it is the next agent's order.
        for _ in 0..2 {
            driver.run(&id(epoch), "edge-1", &run);
            let reason = completes(&site, &driver, &id(epoch), code);
            assert_eq!(reason, format!("exited with code {code}"));
            let want = [Frame::Taken, Frame::Output("migrated\n".into())];
            assert_eq!(logs(&driver, &id(epoch)), want);
            drop(driver);
            driver = site.open();
        }
        stop(&driver, &id(epoch));
        assert_eq!(runs(&site) as u64, epoch);
    }
    assert_eq!(site.verbs(), ["ADD", "DEL"].repeat(3));
    drop(driver);
    assert!(site.open().statuses().borrow().is_empty());
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_job_that_restarts_on_failure_runs_until_it_succeeds() {
    let site = Site::new();
    let driver = site.open();
    let run = job(&site, Restart::OnFailure, "test $(wc -l <runs) = 3");
    driver.run(&id(1), "edge-1", &run);
    completes(&site, &driver, &id(1), 0);
    assert_eq!(runs(&site), 3);
    stop(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_job_that_exits_while_no_agent_runs_keeps_its_exit_code() {
    for (restart, code) in [(Restart::Never, 7), (Restart::OnFailure, 0)] {
        let site = Site::new();
        let driver = site.open();
        let script = format!("until test -e go; do sleep 0.02; done; echo done; exit {code}");
        bring_up(&driver, &id(1), &job(&site, restart, &script));
        let pid = site.pid(&id(1));
        drop(driver);
        fs::write(site.path("go"), "").unwrap();
        waitpid(Pid::from_raw(pid.try_into().unwrap()), None).unwrap();
        let driver = site.open();
        assert_eq!(status(&driver, &id(1)).state, State::Completed(code));
        completes(&site, &driver, &id(1), code);
        assert_eq!(logs(&driver, &id(1))[1], Frame::Output("done\n".into()));
        stop(&driver, &id(1));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_job_that_a_reboot_interrupts_has_failed_even_if_it_exits_with_0() {
    for (restart, signal, want) in [
        (Restart::Never, "-KILL", Some(137)),
        (Restart::Never, "-TERM", Some(143)),
        (Restart::OnFailure, "-TERM", None),
    ] {
        let site = Site::new();
        let driver = site.open();
        let script = "trap 'exit 0' TERM; echo up; while :; do sleep 0.02; done";
        let run = job(&site, restart, script);
        driver.run(&id(1), "edge-1", &run);
        wait_for("its start", || site.log(&id(1)).contains("up\n"));
        drop(driver);
        reboot(&site, &id(1), signal);
        let driver = site.open();
        driver.run(&id(1), "edge-1", &run);
        if let Some(code) = want {
            let status = status(&driver, &id(1));
            assert_eq!(status.state, State::Completed(code));
            assert!(status.reason.starts_with("interrupted"), "{status:?}");
        } else {
            wait_for("a second run", || runs(&site) == 2);
        }
        stop(&driver, &id(1));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_job_that_runs_once_is_not_restarted_for_its_liveness_probe_nor_after_a_stop() {
    let site = Site::new();
    let driver = site.open();
    let mut run = job(&site, Restart::Never, "exec sleep 1000");
    driver.run(&id(1), "edge-1", &run);
    wait_for("its start", || runs(&site) == 1);
    stop_and_wait(&driver, &id(1));
    driver.run(&id(1), "edge-1", &run);
    assert_eq!(status(&driver, &id(1)).state, State::Completed(143));
    stop(&driver, &id(1));

    let command = vec!["false".to_owned()];
    run.runtime.liveness = probe(ProbeCheck::Exec { command }, 30);
    run.runtime.startup_s = Some(1);
    driver.run(&id(2), "edge-1", &run);
    let reason = completes(&site, &driver, &id(2), 143);
    assert!(reason.contains("liveness"), "{reason}");
    stop(&driver, &id(2));
}
