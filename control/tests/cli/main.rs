//! The `weft` binary as a user runs it: an authority, three leads, a goal file and killed processes.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod clusters;
mod diagnose;
mod disk_full;
mod import;
mod joining;
mod json_output;
mod names;
mod nodes;
mod operations;
mod placement;
mod promises;
mod reference;
mod releases;
mod ui;

use std::{
    io::{BufRead, BufReader},
    net::SocketAddr,
    ops::Deref,
    path::Path,
    process::{Child, Command, Output, Stdio},
    sync::mpsc,
    time::{Duration, Instant},
};

use serde_json::Value;
use tempfile::TempDir;
use weft_rig::{
    command::{Process, stdout_of, text},
    leads::{self, LeadGroup, NAMES},
};
use weft_testkit::wait::{ensure, retry};

const GOAL: &str = "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: NAME, namespace: shop }
spec:
  services:
    - name: web
      command: [/bin/true]
      requests: { cpu: 100m, memory: 32Mi }
";
const LIMIT: Duration = Duration::from_secs(60);

/// An address for a lead. A socket that never listens keeps the kernel from giving its port to another test meanwhile.
fn reserved_address() -> SocketAddr {
    let socket = Box::leak(Box::new(tokio::net::TcpSocket::new_v4().unwrap()));
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket.local_addr().unwrap()
}

fn program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_weft"))
}

fn command(dir: &Path, arguments: &[&str]) -> Command {
    leads::weft(program(), dir, arguments)
}

fn weft(dir: &Path, arguments: &[&str]) -> Output {
    command(dir, arguments).output().unwrap()
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command that must succeed; returns its standard output.
fn done(dir: &Path, arguments: &[&str]) -> String {
    stdout_of(&mut command(dir, arguments)).unwrap_or_else(|error| panic!("{arguments:?}: {error}"))
}

/// Runs a command that must fail; returns its exit code and standard error.
fn refused(dir: &Path, arguments: &[&str]) -> (i32, String) {
    let output = weft(dir, arguments);
    (output.status.code().unwrap(), text(&output.stderr))
}

fn cert(dir: &Path, role: &str, name: &str) {
    let line = format!(
        "cert issue --ca ca --role {role} --name {name} --access admin --out {role}-{name}"
    );
    done(dir, &words(&line));
}

/// The authority of the mesh `demo`, with `count` leads that have not started.
fn founded(count: usize) -> LeadGroup<TempDir> {
    let addresses = (0..count).map(|_| reserved_address()).collect();
    let dir = tempfile::tempdir().unwrap();
    LeadGroup::init(program(), dir, addresses, &["--mesh", "demo"]).unwrap()
}

/// Three leads as processes, killed with the test.
struct Leads {
    group: LeadGroup<TempDir>,
    lease: &'static str,
}

impl Deref for Leads {
    type Target = LeadGroup<TempDir>;

    fn deref(&self) -> &Self::Target {
        &self.group
    }
}

impl Leads {
    fn new() -> Self {
        let mut group = founded(NAMES.len());
        for lead in &mut group.members {
            let filter = "WEFT_LOG=info,weft=debug,weft_lead=debug,control_raft=debug";
            lead.launcher
                .splice(..0, ["env", filter].map(str::to_owned));
        }
        Self { group, lease: "2s" }
    }

    fn started() -> Self {
        Self::with_lease("2s")
    }

    fn with_lease(lease: &'static str) -> Self {
        let mut leads = Self {
            lease,
            ..Self::new()
        };
        leads.start(true);
        leads.succeed(&["status"]);
        leads
    }

    fn start(&mut self, first: bool) {
        let mut options = vec![format!("--lease={}", self.lease)];
        options.extend(self.founding().into_iter().filter(|_| first));
        for number in 0..NAMES.len() {
            self.group.start_lead(number, &options).unwrap();
        }
    }

    fn kill(&mut self) {
        (0..NAMES.len()).for_each(|number| self.group.kill(number));
    }

    fn ask(&self, arguments: &[&str]) -> Output {
        self.command(arguments)
            .args(["-o", "json"])
            .output()
            .unwrap()
    }

    /// Retries until it succeeds.
    fn succeed(&self, arguments: &[&str]) -> Output {
        retry(LIMIT, Duration::from_millis(50), || {
            let output = self.ask(arguments);
            let error = format!("{arguments:?}: {}", text(&output.stderr));
            ensure(output.status.success(), error).map(|()| output)
        })
    }

    fn answer(&self, arguments: &[&str]) -> Value {
        serde_json::from_slice(&self.succeed(arguments).stdout).unwrap()
    }

    /// Applies with an idempotency key, so that a retry after a lost response returns the original result.
    fn apply(&self, name: &str, key: &str) -> Value {
        let file = self.dir.path().join(format!("{name}.yaml"));
        std::fs::write(&file, GOAL.replace("NAME", name)).unwrap();
        let file = file.to_str().unwrap();
        let mut answer = self.answer(&["apply", "-f", file, "--idempotency-key", key]);
        answer["applications"][0]["result"].take()
    }
}

#[test]
fn nothing_acknowledged_is_lost_when_every_lead_is_killed() {
    let mut leads = Leads::started();
    assert_eq!(leads.apply("one", "first"), "created");
    assert_eq!(leads.apply("one", "second"), "unchanged");
    assert_eq!(leads.apply("two", "third"), "created");
    leads.kill();

    leads.start(false);
    let list = leads.answer(&["get", "applications"]);
    let names = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|app| &app["name"]);
    assert_eq!(names.collect::<Vec<_>>(), ["shop/one", "shop/two"]);
    let delete = ["delete", "shop/one"];
    let once = [&delete[..], &["--idempotency-key", "fourth"]].concat();
    assert_eq!(leads.answer(&once)["changed"], true);
    let end = Instant::now() + LIMIT;
    loop {
        let output = leads.ask(&delete);
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{error}");
        if error.contains("no application shop/one") {
            break;
        }
        // Without a leader, the request fails before the lookup.
        let is_early = error.contains("no lead served the request");
        assert!(is_early && Instant::now() < end, "{error}");
    }
}

#[test]
fn who_waits_is_told_why_it_does_not_come_to_be_and_who_names_no_service_which_there_are() {
    let leads = Leads::started();
    assert_eq!(leads.apply("one", "first"), "created");
    let wait = ["apply", "-f", "one.yaml", "--wait", "--timeout", "2s"];
    let output = leads.ask(&wait);
    let error = text(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{error}");
    assert!(error.contains("0 of 1 instances are ready"), "{error}");
    assert!(error.contains("there is no cluster"), "{error}");

    let scale = ["scale", "shop/one/web", "3", "--idempotency-key", "second"];
    assert_eq!(leads.answer(&scale)["changed"], true);
    let list = leads.answer(&["get", "services"]);
    assert_eq!(list["items"][0]["wanted"], 3);
    assert_eq!(leads.answer(&["restart", "shop/one/web"])["changed"], true);
    for arguments in [
        &["restart", "shop/one/wep"][..],
        &["scale", "shop/one/wep", "1"],
        &["explain", "shop/one/wep"],
    ] {
        let output = leads.ask(arguments);
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(error.contains("there are: shop/one/web"), "{error}");
    }
}

#[test]
fn a_goal_file_with_splice_is_applied_with_a_warning() {
    let leads = Leads::started();
    assert_eq!(leads.apply("one", "first"), "created");
    for splice in [true, false] {
        let goal = format!(
            "apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: {{ name: two, namespace: shop }}
spec:
  services: [{{ name: web, command: [web], splice: {splice} }}]"
        );
        std::fs::write(leads.dir.path().join("two.yaml"), goal).unwrap();
        let output = leads.ask(&["apply", "-f", "two.yaml"]);
        let stderr = text(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        let warning = "warning: shop/two: spec.services.web.splice does nothing";
        assert_eq!(stderr.contains(warning), splice, "{stderr}");
    }
}

#[test]
fn a_folder_is_applied_whole_or_not_at_all_and_deleted_by_the_same_name() {
    let leads = Leads::started();
    // Until there is a leader.
    assert_eq!(leads.apply("one", "first"), "created");
    let folder = leads.dir.path().join("goals");
    std::fs::create_dir(&folder).unwrap();
    let write = |name: &str, text: String| std::fs::write(folder.join(name), text).unwrap();
    write("1.yaml", GOAL.replace("NAME", "two"));
    write(
        "2.yaml",
        GOAL.replace("NAME", "three").replace("100m", "much"),
    );
    let output = leads.ask(&["apply", "-f", "goals"]);
    let error = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    for part in [
        "goals/2.yaml was not applied",
        "much",
        "nothing was applied",
    ] {
        assert!(error.contains(part), "{error}");
    }
    write(
        "2.yaml",
        GOAL.replace("NAME", "three").replace("shop", "bank"),
    );
    let answer = leads.answer(&["apply", "-f", "goals/1.yaml", "-f", "goals/2.yaml"]);
    assert_eq!(answer["applications"].as_array().unwrap().len(), 2);
    let names = |arguments: &[&str]| {
        let list = leads.answer(&[&["get", "apps"], arguments].concat());
        let items = list["items"].as_array().unwrap().iter();
        let names = items.map(|app| app["name"].as_str().unwrap().to_owned());
        names.collect::<Vec<_>>()
    };
    assert_eq!(names(&["-n", "shop"]), ["shop/one", "shop/two"]);
    assert_eq!(names(&[]).len(), 3);

    let output = leads.ask(&["delete", "-f", "goals"]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert_eq!(names(&[]), ["shop/one"]);
}

#[test]
fn a_context_says_what_no_flag_and_no_variable_does() {
    let leads = Leads::started();
    assert_eq!(leads.apply("one", "first"), "created");
    let dir = leads.dir.path().to_owned();
    let config = dir.join("config.yaml");
    let addresses: Vec<_> = leads.addresses.iter().map(ToString::to_string).collect();
    let weft = |arguments: &[&str]| {
        let output = leads
            .weft(arguments)
            .env("WEFT_CONFIG", &config)
            .output()
            .unwrap();
        (
            output.status.code(),
            text(&output.stdout) + &text(&output.stderr),
        )
    };
    let get = ["get", "applications", "-o", "yaml", "--stale"];
    let (code, printed) = weft(&get);
    assert_eq!(code, Some(2), "{printed}");
    assert!(printed.contains("weft context set"), "{printed}");
    let lead = addresses.join(",");
    let set = format!("context set home --lead {lead} --credentials user-ann");
    assert_eq!(weft(&words(&set)), (Some(0), String::new()));
    let (code, printed) = weft(&get);
    assert_eq!(code, Some(0), "{printed}");
    assert!(printed.contains("name: shop/one"), "{printed}");
    let (_, printed) = weft(&["context", "list"]);
    assert_eq!(printed, format!("* home  {lead}\n"));
    for shell in ["bash", "zsh", "fish"] {
        let (_, printed) = weft(&["completion", shell]);
        assert!(printed.contains("idempotency-key"), "{printed}");
    }
    for kind in ["svc", "app"] {
        let (_, printed) = weft(&["get", kind, "--stale"]);
        assert!(printed.contains("shop/one"), "{printed}");
    }
}

#[test]
fn no_secret_is_in_a_lead_s_log() {
    let mut leads = Leads::started();
    let dir = leads.dir.path().to_owned();
    let goal = GOAL.replace("NAME", "one") + "      env: { PASSWORD: swordfish }\n";
    std::fs::write(dir.join("one.yaml"), &goal).unwrap();
    leads.answer(&["apply", "-f", "one.yaml"]);
    let create = words("token create ci --access viewer --out ci.token");
    let end = Instant::now() + LIMIT;
    // At first some lead knows no tokens.
    while !leads.ask(&create).status.success() {
        assert!(Instant::now() < end, "no token is made");
        let _ = std::fs::remove_file(dir.join("ci.token"));
    }
    let lead = leads.addresses[0];
    let backup = format!("backup --out mesh.backup --lead {lead} --credentials user-ann");
    done(&dir, &words(&backup));
    leads.answer(&["restore", "mesh.backup"]);
    // Only the requester sees the refused content.
    std::fs::write(dir.join("bad.yaml"), goal.replace("100m", "much")).unwrap();
    let refused = leads.ask(&["apply", "-f", "bad.yaml"]);
    assert!(!refused.status.success());
    leads.kill();
    let token = std::fs::read_to_string(dir.join("ci.token")).unwrap();
    let (_, token) = token.trim().split_once('.').unwrap();
    for (number, name) in NAMES.iter().enumerate() {
        let log = leads.log(number);
        assert!(log.contains("a leader is elected"), "{log}");
        for secret in ["swordfish", token] {
            let mut lines = log.lines();
            assert_eq!(lines.find(|line| line.contains(secret)), None, "{name}");
        }
    }
}

/// A command that goes on, and the lines that it writes; it is killed with the test.
struct RunningCommand {
    _process: Process,
    lines: mpsc::Receiver<String>,
}

impl RunningCommand {
    fn start(leads: &Leads, arguments: &[&str]) -> Self {
        let mut child = Process::spawn(leads.command(arguments).stdout(Stdio::piped())).unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            let lines = stdout.lines().map_while(Result::ok);
            lines.for_each(|line| sender.send(line).unwrap_or_default());
        });
        Self {
            _process: child,
            lines,
        }
    }

    /// The next line, by its words.
    fn line(&self) -> Vec<String> {
        let line = self.lines.recv_timeout(LIMIT).unwrap();
        line.split_whitespace().map(ToOwned::to_owned).collect()
    }
}

#[test]
fn a_watch_shows_every_change_once_whichever_leads_are_killed() {
    let mut leads = Leads::started();
    assert_eq!(leads.apply("one", "first"), "created");
    let watch = RunningCommand::start(&leads, &["get", "applications", "--watch"]);
    let header = ["CHANGE", "APPLICATION", "READY", "SERVICES", "GENERATION"];
    assert_eq!(watch.line(), header);
    assert_eq!(watch.line(), ["shop/one", "0/1", "1", "1"]);
    assert_eq!(leads.apply("two", "second"), "created");
    assert_eq!(watch.line(), ["new", "shop/two", "0/1", "1", "1"]);

    // The watch is connected to the first lead.
    leads.group.kill(0);
    assert_eq!(leads.apply("three", "third"), "created");
    assert_eq!(watch.line(), ["new", "shop/three", "0/1", "1", "1"]);

    leads.kill();
    leads.start(false);
    leads.answer(&["delete", "shop/one", "--idempotency-key", "fourth"]);
    assert_eq!(watch.line(), ["gone", "shop/one", "0/1", "1", "1"]);
}

#[test]
fn wrong_use_is_2_and_what_does_not_work_is_1_with_the_way_out() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    done(dir, &["init", "--dir", "ca", "--mesh", "demo", "--no-ipv4"]);
    cert(dir, "user", "ann");
    let nobody = ["--lead", "127.0.0.1:1", "--credentials", "user-ann"];
    let cases: [(&[&str], i32, &str); 9] = [
        (&["fly"], 2, "fly"),
        (&["get", "gnomes"], 2, "gnomes"),
        (
            &words("init --dir x --mesh m --no-ipv4 --prefix4 10.16.0.0/12"),
            2,
            "--prefix4",
        ),
        (
            &words("cert issue --ca ca --role node --name n --out n"),
            2,
            "--cluster",
        ),
        (
            &["init", "--dir", "ca", "--mesh", "demo"],
            1,
            "exists already",
        ),
        (&["init", "--dir", "x", "--mesh", "Demo"], 1, "\"Demo\""),
        (
            &words("cert issue --ca no --role user --name n --access admin --out n"),
            1,
            "no/mesh.json",
        ),
        (&[&["status"], &nobody[..]].concat(), 1, "127.0.0.1:1"),
        (
            &[&["apply", "-f", "none.yaml"], &nobody[..]].concat(),
            1,
            "none.yaml",
        ),
    ];
    for (arguments, code, part) in cases {
        let (got, error) = refused(dir, arguments);
        assert_eq!(got, code, "{arguments:?}: {error}");
        assert!(error.contains(part), "{arguments:?}: {error}");
    }
}

#[test]
fn the_only_copy_of_a_token_stays_where_no_lead_refused_it() {
    let group = founded(1);
    let dir = group.dir.path();
    let create = ["token", "create", "ci", "--access", "viewer"];
    let rest = ["--lead", "127.0.0.1:1", "--credentials", "user-ann"];
    let (code, error) = refused(dir, &[&create[..], &["--out", "ci.token"], &rest].concat());
    assert_eq!(code, 1, "{error}");
    assert!(error.contains("weft token list"), "{error}");
    let kept = std::fs::read_to_string(dir.join("ci.token")).unwrap();
    assert!(kept.starts_with("ci."));

    let (_, error) = refused(dir, &[&create[..], &["--out", "ci.token"], &rest].concat());
    let way_out = "--out ci.token exists: remove it, or name another file";
    assert!(error.contains(way_out), "{error}");
    assert_eq!(std::fs::read_to_string(dir.join("ci.token")).unwrap(), kept);
}

#[test]
fn a_token_that_has_no_room_leaves_no_file_in_the_way_of_the_next() {
    let group = founded(1);
    let dir = group.dir.path();
    // No file may grow, as on a full disk.
    let full = r#"trap '' XFSZ; ulimit -f 0; exec "$0" "$@""#;
    let output = Command::new("sh")
        .current_dir(dir)
        .args(["-c", full, env!("CARGO_BIN_EXE_weft")])
        .args(["token", "create", "ci", "--access", "viewer"])
        .args(["--out", "ci.token", "--lead", "127.0.0.1:1"])
        .args(["--credentials", "user-ann"])
        .output()
        .unwrap();
    let error = text(&output.stderr);
    assert!(error.contains("failed to write ci.token"), "{error}");
    assert!(!dir.join("ci.token").exists());
}

#[test]
fn a_founder_may_start_late_but_not_again_without_its_data() {
    let mut leads = Leads::new();
    let founding = leads.founding();
    leads.group.start_lead(0, &founding).unwrap();
    leads.group.start_lead(1, &founding).unwrap();
    leads.succeed(&["get", "applications"]);
    leads.group.start_lead(2, &founding).unwrap();
    let interval = Duration::from_millis(50);
    retry(LIMIT, interval, || {
        let log = leads.log(2);
        ensure(log.contains("recorded that this lead has run"), log)
    });
    leads.group.kill(2);
    std::fs::remove_dir_all(&leads.members[2].data).unwrap();
    leads.group.start_lead(2, &founding).unwrap();
    let status = retry(LIMIT, interval, || {
        leads.group.ended(2).unwrap().ok_or("it runs".to_owned())
    });
    assert_eq!(status.code(), Some(65));
    assert!(leads.log(2).contains("weft lead replace c --with c"));
    assert!(!leads.members[2].data.exists());
}

#[test]
fn only_a_user_s_certificate_ends_after_a_year() {
    let group = founded(1);
    let dir = group.dir.path();
    done(
        dir,
        &words("cert issue --ca ca --role lead --name b --issuer --out lead-b"),
    );
    cert(dir, "agent", "edge");
    let years = |file: &str| {
        let shown = weft_identity::CertificateInfo::of_file(&dir.join(file)).unwrap();
        (shown.expires_ms - shown.issued_ms) / (365 * 86_400_000)
    };
    let files = [
        "lead-a/tls.crt",
        "lead-b/issuer.crt",
        "agent-edge/tls.crt",
        "user-ann/tls.crt",
    ];
    assert_eq!(files.map(years), [10, 10, 10, 1]);
    done(
        dir,
        &words("cert renew --ca ca lead-a lead-b agent-edge user-ann"),
    );
    assert_eq!(files.map(years), [10, 10, 10, 1]);
}

#[test]
fn a_lead_says_what_its_first_start_lacks() {
    let group = founded(1);
    let dir = group.dir.path();
    let start = |name: &str, credentials: &str, rest: &[&str]| {
        let own = words("lead --data data --listen 127.0.0.1:0");
        let identity = ["--name", name, "--credentials", credentials];
        refused(dir, &[&own[..], &identity, rest].concat())
    };
    let elsewhere = ["--peer", "a=127.0.0.1:9"];
    let cases = [
        (start("a", "lead-a", &[]), "--peer NAME=HOST:PORT"),
        (start("b", "lead-a", &[]), "weft://demo/lead/a"),
        (start("a", "user-ann", &[]), "--role lead"),
        (start("a", "nowhere", &[]), "nowhere"),
        (start("a", "lead-a", &elsewhere), "would not find this lead"),
        (
            start("a", "lead-a", &["--mesh", "ca/ca.crt"]),
            "not a mesh file",
        ),
    ];
    for ((code, error), part) in cases {
        assert_eq!(code, 1, "{error}");
        assert!(error.contains(part), "{error}");
    }
}

/// Starts a single-member lead from a shell that first runs `limits`.
fn lead_within(dir: &Path, limits: &str) -> Child {
    let address = reserved_address().to_string();
    Command::new("sh")
        .args(["-c", &format!("{limits}; exec \"$0\" \"$@\"")])
        .arg(env!("CARGO_BIN_EXE_weft"))
        .args(["lead", "--name", "a", "--data", "data"])
        .args(["--credentials", "lead-a", "--mesh", "ca/mesh.json"])
        .args(["--listen", &address, "--peer", &format!("a={address}")])
        .current_dir(dir)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// A process's soft and hard limit of open files (proc_pid_limits(5)).
fn open_files(pid: u32) -> Option<(u64, u64)> {
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let line = limits
        .lines()
        .find(|line| line.starts_with("Max open files"))?;
    let mut numbers = line.split_whitespace().filter_map(|word| word.parse().ok());
    Some((numbers.next()?, numbers.next()?))
}

#[test]
fn a_lead_raises_its_limit_of_descriptors_and_says_where_it_does_not_serve() {
    let group = founded(1);
    let dir = group.dir.path();

    let mut lead = lead_within(dir, "ulimit -Sn 256");
    retry(LIMIT, Duration::from_millis(20), || {
        let (soft, hard) = open_files(lead.id()).unwrap();
        let is_lead = std::fs::read_link(format!("/proc/{}/exe", lead.id()))
            .is_ok_and(|program| program.ends_with("weft"));
        // For 4,096 connections of agents and leads, 256 by tokens, 16,384 of the relay, and its own.
        let is_raised = is_lead && soft == hard.min(20_992);
        ensure(is_raised, format!("{soft}, {hard}"))
    });
    lead.kill().unwrap();
    lead.wait().unwrap();

    let lead = lead_within(dir, "ulimit -Sn 300; ulimit -Hn 300");
    let output = lead.wait_with_output().unwrap();
    let error = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{error}");
    assert!(error.contains("may open 300 files"), "{error}");
    assert!(error.contains("LimitNOFILE"), "{error}");
}

#[test]
fn control_characters_reach_neither_a_result_nor_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let (nasty, shown) = ("a\x1b[2J\r\u{202e}", r"a\u{1b}[2J\r\u{202e}");
    let result = done(dir.path(), &["init", "--dir", nasty, "--mesh", "demo"]);
    let leads = ["--lead", "127.0.0.1:1", "--credentials", "c"];
    let missing = format!("{nasty}.yaml");
    let (_, error) = refused(
        dir.path(),
        &[&["apply", "-f", &missing][..], &leads].concat(),
    );
    for text in [result, error] {
        assert!(text.contains(shown) && !text.contains('\x1b'), "{text:?}");
    }
}

#[test]
fn an_error_names_the_variable_that_has_outranked_the_context() {
    let dir = tempfile::tempdir().unwrap();
    let token = format!("old.{}", "0".repeat(32));
    for (variable, value) in [("WEFT_TOKEN", &*token), ("WEFT_CREDENTIALS", "gone")] {
        let output = command(dir.path(), &words("get nodes --lead 127.0.0.1:1"))
            .env_clear()
            .env("WEFT_CONFIG", "config.yaml")
            .env(variable, value)
            .output()
            .unwrap();
        let error = text(&output.stderr);
        assert!(error.contains(&format!("{variable} is set")), "{error}");
    }
}

#[test]
fn a_missing_or_closed_lead_address_has_its_way_out_and_no_usage() {
    let leads = Leads::new();
    let output = command(leads.dir.path(), &words("status --credentials user-ann"))
        .env_clear()
        .env("WEFT_CONFIG", "config.yaml")
        .output()
        .unwrap();
    let error = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2));
    assert!(error.starts_with("error: no lead address given"), "{error}");
    assert_eq!(error.lines().count(), 1, "{error}");

    for line in ["status", "get clusters --watch"] {
        let output = leads.ask(&words(line));
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1));
        assert!(error.contains("; start the lead, or correct"), "{error}");
    }
}
