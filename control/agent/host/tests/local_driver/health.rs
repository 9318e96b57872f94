//! Readiness, liveness and termination of instances.

use std::{fs::File, io::Read};

use control_model::goal::{
    Runtime,
    runtime::{Probe, ProbeCheck, StopSignal},
};

use super::*;

/// Listens on TCP port 8080, and stops and begins again at each SIGUSR1.
const MOODY: &str = "exec perl -MIO::Socket::INET -e '$SIG{USR1} = sub { $off = !$off }; \
                     for (;;) { $s = $off ? undef : $s || IO::Socket::INET->new(Listen => 5, LocalPort => 8080, \
                     ReuseAddr => 1); select undef, undef, undef, 0.01 }'";
/// Answers HTTP on TCP port 8080.
const HTTP: &str = "exec perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(Listen => 5, LocalPort => 8080, \
                    ReuseAddr => 1) or die $!; while ($c = $s->accept) { while (<$c> =~ /\\w/) {} \
                    print $c \"HTTP/1.0 200 OK\\r\\n\\r\\n\"; close $c }'";
/// Takes its time to end when it is told, and says so.
const SLOW: &str =
    "trap \"echo told; sleep 1; echo clean; exit\" TERM INT; echo up; while :; do sleep 0.05; done";

pub(super) fn probe(check: ProbeCheck, timeout_s: u32) -> Option<Probe> {
    Some(Probe {
        check,
        initial_delay_s: 0,
        period_s: 1,
        timeout_s,
        failure_threshold: 1,
        success_threshold: 1,
    })
}

fn without_ports(script: &str, runtime: Runtime) -> Run {
    Run {
        ports: Vec::new(),
        runtime,
        ..shell(script)
    }
}

/// The log, also when its folder is gone by the time that it is read.
struct Log(File);

impl Log {
    fn of(site: &Site, id: &InstanceId) -> Self {
        Self(File::open(site.log_file(id)).unwrap())
    }

    fn rest(&mut self) -> String {
        let mut text = String::new();
        self.0.read_to_string(&mut text).unwrap();
        without_shell(&text)
    }
}

/// Without what a shell says of its `sleep` when their group is told to end.
fn without_shell(log: &str) -> String {
    log.replace("Terminated\n", "")
}

fn wait_until_up(site: &Site) {
    wait_for("its start", || site.log(&id(1)).contains("up"));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_port_that_is_not_listened_on_any_more_takes_the_instance_out_and_no_connection_is_opened() {
    let site = Site::new();
    let driver = site.open();
    let serving = bring_up(&driver, &id(1), &shell(MOODY));
    assert!(serving.families.v4 && !serving.families.v6, "{serving:?}");
    let pid = site.pid(&id(1)).to_string();
    ok("kill", &["-USR1", &pid]);
    let silent = wait_for_state(&driver, &id(1), State::Silent);
    assert!(silent.reason.contains("TCP port 8080"), "{silent:?}");
    assert!(driver.used().contains_key(&id(1)), "its load still counts");
    ok("kill", &["-USR1", &pid]);
    wait_for_state(&driver, &id(1), State::Serving);
    let netns = format!("--net={}", site.pod(&id(1)).join("netns").display());
    let sockets = ok("nsenter", &[&netns, "cat", "/proc/net/tcp"]);
    assert_eq!(sockets.lines().count(), 2, "the listener alone: {sockets}");
    stop_and_wait(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn sockets_that_open_during_the_readiness_probe_count_at_once() {
    // Opens its port, on IPv4 alone, only while it answers the probe on another.
    let server = "exec perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(Listen => 5, LocalPort => 9090); \
                  while ($c = $s->accept) { while (<$c> =~ /\\w/) {} \
                  $t ||= IO::Socket::INET->new(Listen => 5, LocalPort => 8080); \
                  print $c \"HTTP/1.0 200 OK\\r\\n\\r\\n\"; close $c }'";
    let path = "/".to_owned();
    let mut run = shell(server);
    let check = ProbeCheck::Http {
        path,
        port: 9090,
        headers: Vec::new(),
    };
    run.runtime.readiness = probe(check, 30).map(|probe| Probe {
        period_s: 3_600,
        ..probe
    });
    let site = Site::new();
    let driver = site.open();
    let serving = bring_up(&driver, &id(1), &run);
    stop_and_wait(&driver, &id(1));
    assert!(serving.families.v4 && !serving.families.v6, "{serving:?}");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_command_inside_the_instance_decides_whether_it_is_ready() {
    let site = Site::new();
    let driver = site.open();
    let command = "test \"$(id -un) in $(pwd) $WEFT_EPOCH\" = \"nobody in /usr 1\" && \
                   grep -q balanced.ratings /etc/hosts && \
                   perl -MIO::Socket::INET -e 'IO::Socket::INET->new(\"127.0.0.1:8080\") or die \"not yet\"'";
    let command = ["sh", "-c", command].map(str::to_owned).to_vec();
    let runtime = Runtime {
        readiness: probe(ProbeCheck::Exec { command }, 30),
        user: Some("nobody".to_owned()),
        working_dir: Some("/usr".to_owned()),
        ..Runtime::default()
    };
    bring_up(&driver, &id(1), &without_ports(MOODY, runtime));
    let pid = site.pid(&id(1)).to_string();
    ok("kill", &["-USR1", &pid]);
    let silent = wait_for_state(&driver, &id(1), State::Silent);
    let why = "its readiness probe fails: \"sh\" exited with";
    assert!(
        silent.reason.starts_with(why) && silent.reason.contains("not yet"),
        "{silent:?}"
    );
    ok("kill", &["-USR1", &pid]);
    wait_for_state(&driver, &id(1), State::Serving);
    stop_and_wait(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_process_that_hangs_is_started_again_and_the_reason_is_shown() {
    let site = Site::new();
    let driver = site.open();
    let get = || {
        let path = "/".to_owned();
        probe(
            ProbeCheck::Http {
                path,
                port: 8080,
                headers: Vec::new(),
            },
            3,
        )
    };
    let runtime = Runtime {
        readiness: get(),
        liveness: get(),
        grace_s: Some(1),
        ..Runtime::default()
    };
    bring_up(&driver, &id(1), &without_ports(HTTP, runtime));
    ok("kill", &["-STOP", &site.pid(&id(1)).to_string()]);
    let restarting = wait_for_state(&driver, &id(1), State::Restarting);
    let why = "its liveness probe fails: GET / on port 8080 was not answered";
    assert!(restarting.reason.starts_with(why), "{restarting:?}");
    assert!(wait_for_state(&driver, &id(1), State::Serving).life > 1);
    stop_and_wait(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_server_behind_a_shell_has_the_grace_to_end() {
    let site = Site::new();
    let driver = site.open();
    let script = format!("sh -c '{SLOW}'; true");
    driver.run(
        &id(1),
        "edge-1",
        &without_ports(&script, Runtime::default()),
    );
    wait_until_up(&site);
    let mut log = Log::of(&site, &id(1));
    stop_and_wait(&driver, &id(1));
    assert_eq!(log.rest(), "up\ntold\nclean\n");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_stop_begins_with_the_signal_of_the_goal_file() {
    let site = Site::new();
    let driver = site.open();
    let runtime = Runtime {
        stop_signal: Some(StopSignal::Int),
        ..Runtime::default()
    };
    let script = "trap 'echo int; exit' INT; trap 'echo term; exit' TERM; echo up; while :; do sleep 0.05; done";
    driver.run(&id(1), "edge-1", &without_ports(script, runtime));
    wait_until_up(&site);
    let mut log = Log::of(&site, &id(1));
    stop_and_wait(&driver, &id(1));
    assert_eq!(log.rest(), "up\nint\n");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn leftover_children_end_politely_before_the_next_process_starts() {
    let site = Site::new();
    let driver = site.open();
    let server = SLOW.replace("echo up;", "echo up; touch up;");
    let script = format!(
        "rm -f up; setsid sh -c '{server}' & until test -e up; do sleep 0.05; done; echo first ends"
    );
    driver.run(
        &id(1),
        "edge-1",
        &without_ports(&script, Runtime::default()),
    );
    wait_for("its second life", || status(&driver, &id(1)).life == 2);
    let log = without_shell(&site.log(&id(1)));
    let first = "up\nfirst ends\ntold\nclean\n";
    assert!(log.starts_with(first), "{log}");
    stop_and_wait(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_that_is_ending_goes_on_so_with_the_next_agent() {
    let site = Site::new();
    let first = site.open();
    let script = SLOW.replace("sleep 1;", "sleep 3;");
    first.run(
        &id(1),
        "edge-1",
        &without_ports(&script, Runtime::default()),
    );
    wait_until_up(&site);
    let mut log = Log::of(&site, &id(1));
    first.stop(&id(1), GRACE);
    wait_for("the signal", || site.log(&id(1)).contains("told"));
    wait_for("its end in its state", || {
        let state = fs::read_to_string(site.pod(&id(1)).join("state.json")).unwrap();
        !state.contains("\"ends\":null")
    });
    drop(first);

    let second = site.open();
    assert_eq!(status(&second, &id(1)).state, State::Stopping);
    stop_and_wait(&second, &id(1));
    assert_eq!(log.rest(), "up\ntold\nclean\n", "it was told once");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_command_that_was_run_inside_does_not_hold_up_the_next_start() {
    let site = Site::new();
    let driver = site.open();
    let runtime = Runtime {
        grace_s: Some(600),
        ..Runtime::default()
    };
    let run = without_ports("exec tail -f /dev/null", runtime);
    bring_up(&driver, &id(1), &run);
    let netns = site.pod(&id(1)).join("netns");
    let is_inside = || {
        in_netns(&netns).iter().any(|pid| {
            fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "sleep\n")
        })
    };
    let inside = driver.inside().unwrap();
    let visit = ExecQuery {
        command: ["sh", "-c", "trap '' TERM; exec sleep 1000"]
            .map(str::to_owned)
            .to_vec(),
        ..ExecQuery::default()
    };
    let visit = std::thread::spawn(move || call(&[], |ends| inside.exec(&id(1), visit, ends)).1);
    wait_for("the command inside", is_inside);
    ok("kill", &["-9", &site.pid(&id(1)).to_string()]);
    wait_for("its second life", || status(&driver, &id(1)).life == 2);
    assert_eq!(visit.join().unwrap(), Ok(137));
    stop_and_wait(&driver, &id(1));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_serves_with_a_closed_unprobed_port_and_beyond_an_uncapped_request() {
    let site = Site::new();
    let driver = site.open();
    let mut run = shell("perl -e '$x = \"x\" x (100 << 20)' && echo up && exec sleep 1000");
    run.runtime.unprobed_ports = [8080].into();
    run.runtime.uncapped_memory = true;
    bring_up(&driver, &id(1), &run);
    wait_until_up(&site);
    stop_and_wait(&driver, &id(1));
}
