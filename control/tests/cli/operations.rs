//! Runs every `sh` block of `docs/operations/` against real leads, page by page in the order of the index.
//!
//! Addresses of the document become ports of the loopback. A command that runs a lead or an agent is a process of its own;
//! the others must succeed. What a person would do without a command stands in comments of the document:
//!
//! | comment | does |
//! |---|---|
//! | `test: until COMMAND` | repeats it until it succeeds |
//! | `test: fails` | the next command must fail |
//! | `test: kill NAME`, `test: start NAME` | kill -9; starts it again on its data |
//! | `test: lose NAME` | its data are gone |
//! | `test: damage NAME` | a bit of every page of its database is another |
//! | `test: ended NAME [CODE]` | its process has ended by itself, with an error |
//! | `test: said NAME COUNT` | so many of the next commands stand in its log |

use std::{
    collections::BTreeMap,
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};

use weft_rig::{command::Process, wait::poll};
use weft_testkit::wait::ensure;

use crate::diagnose::eventually;

const PAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations");
const LIMIT: Duration = Duration::from_secs(60);
/// Errors from a lead that is too busy for a membership change.
const EARLY: [&str; 3] = [
    "membership is being changed",
    "the membership was not changed",
    "remains the leader",
];
const GOAL: &str = "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec: { services: [{ name: web, command: [/bin/true] }] }
";

/// A cluster in which nothing can run: its only node never comes.
const AGENT: &str = "
cluster: edge
facts:
  tier: edge
  region: de
  cpu_price_ueur_h: 30000
  memory_price_ueur_h: 4000
  egress_price_ueur_gib: 0
  cpu_power_mw: 4000
  carbon_g_kwh: 300
driver: { local: { run_dir: run-edge, cni_plugin: /bin/true, nodes: [{ name: n1, cni_socket: n1.sock, cpu: 1, memory: 1Gi }] } }
";

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Run(String),
    Until(String),
    Fails,
    Kill(String),
    Start(String),
    Lose(String),
    Damage(String),
    Ended(String, Option<i32>),
    Said(String, usize),
}

/// All pages as one text, in the order of the index's table.
fn document() -> String {
    let read = |name: &str| std::fs::read_to_string(Path::new(PAGES).join(name)).unwrap();
    let index = read("README.md");
    let names = index
        .lines()
        .filter_map(|row| row.strip_prefix("| [")?.split(['(', ')']).nth(1));
    let pages: Vec<_> = names.map(read).collect();
    let files = std::fs::read_dir(PAGES).unwrap().count();
    assert_eq!(pages.len() + 1, files, "the index must list every page");
    pages.concat()
}

/// The document's commands and comments, in order.
fn steps(document: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut in_block = false;
    for line in document.lines() {
        let comment = line.strip_prefix("<!-- test: ");
        let comment = comment.and_then(|line| line.strip_suffix(" -->"));
        match (line, comment) {
            (_, Some(comment)) => steps.push(directive(comment)),
            ("```sh", _) => in_block = true,
            ("```", _) => in_block = false,
            (command, _) if in_block => steps.push(Step::Run(command.to_owned())),
            _ => {}
        }
    }
    steps
}

fn directive(comment: &str) -> Step {
    let (word, rest) = comment.split_once(' ').unwrap_or((comment, ""));
    let rest = rest.to_owned();
    match word {
        "until" => Step::Until(rest),
        "fails" => Step::Fails,
        "kill" => Step::Kill(rest),
        "start" => Step::Start(rest),
        "lose" => Step::Lose(rest),
        "damage" => Step::Damage(rest),
        "ended" => match rest.split_once(' ') {
            Some((name, code)) => Step::Ended(name.to_owned(), Some(code.parse().unwrap())),
            None => Step::Ended(rest, None),
        },
        "said" => {
            let (name, count) = rest.split_once(' ').unwrap();
            Step::Said(name.to_owned(), count.parse().unwrap())
        }
        _ => panic!("the document says {comment:?}"),
    }
}

/// The daemon that a command starts: a lead, or an agent by its configuration's name.
fn daemon(line: &str) -> Option<&str> {
    let lead = line.strip_prefix("weft lead --name ");
    let name = lead.or(line.strip_prefix("weft agent --config "))?;
    name.split([' ', '.']).next()
}

/// Whether the leads refused without effect because they were busy, so that a user would retry.
fn is_early(output: &Output) -> bool {
    let error = String::from_utf8_lossy(&output.stderr);
    EARLY.iter().any(|words| error.contains(words))
}

struct Stage {
    dir: tempfile::TempDir,
    /// Substitutes for the document's addresses.
    addresses: BTreeMap<String, String>,
    environment: BTreeMap<String, String>,
    running: BTreeMap<String, Process>,
    /// Each lead's last command line.
    started: BTreeMap<String, String>,
    must_fail: bool,
    /// The daemon whose log must contain the next commands, and their number.
    said_by: Option<(String, usize)>,
}

impl Stage {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("app.yaml", GOAL), ("edge.yaml", AGENT)] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let address = |number| {
            let real = crate::reserved_address().to_string();
            (format!("192.0.2.{number}:7000"), real)
        };
        Self {
            dir,
            addresses: (1..=4).map(address).collect(),
            environment: BTreeMap::new(),
            running: BTreeMap::new(),
            started: BTreeMap::new(),
            must_fail: false,
            said_by: None,
        }
    }

    fn take(&mut self, step: Step) {
        println!("{step:?}");
        match step {
            Step::Run(line) => {
                if let Some((name, count)) = self.said_by.take().filter(|(_, count)| *count > 0) {
                    let log = self.dir.path().join(format!("log-{name}"));
                    let log = std::fs::read_to_string(log).unwrap();
                    assert!(
                        log.contains(&self.local(&line)),
                        "{name} did not say {line}"
                    );
                    self.said_by = Some((name, count - 1));
                }
                self.run(&line);
            }
            Step::Until(line) => eventually(|| {
                let output = self.shell(&line);
                ensure(output.status.success(), format!("{line}: {output:?}"))
            }),
            Step::Fails => self.must_fail = true,
            Step::Kill(name) => drop(self.running.remove(&name).unwrap()),
            Step::Start(name) => {
                let line = self.started[&name].clone();
                self.start(&name, &line);
            }
            Step::Lose(name) => {
                std::fs::remove_dir_all(self.dir.path().join(format!("data-{name}"))).unwrap();
            }
            Step::Damage(name) => {
                let file = self.dir.path().join(format!("data-{name}/lead.redb"));
                let mut bytes = std::fs::read(&file).unwrap();
                for page in bytes.chunks_mut(4096).skip(1) {
                    page[page.len() / 2] ^= 1;
                }
                std::fs::write(file, bytes).unwrap();
            }
            Step::Said(name, count) => self.said_by = Some((name, count)),
            Step::Ended(name, code) => {
                let mut child = self.running.remove(&name).unwrap();
                let status = eventually(|| {
                    child
                        .try_wait()
                        .unwrap()
                        .ok_or(format!("lead {name} still runs"))
                });
                assert!(!status.success());
                assert!(
                    code.is_none_or(|code| status.code() == Some(code)),
                    "{status}"
                );
            }
        }
    }

    fn run(&mut self, line: &str) {
        if let Some(pairs) = line.strip_prefix("export ") {
            for pair in pairs.split(' ') {
                let (name, value) = pair.split_once('=').unwrap();
                self.environment.insert(name.to_owned(), self.local(value));
            }
        } else if let Some(name) = daemon(line) {
            self.started.insert(name.to_owned(), line.to_owned());
            self.start(name, line);
        } else {
            let must_fail = std::mem::take(&mut self.must_fail);
            let served = poll(LIMIT, Duration::from_millis(100), || {
                let output = self.shell(line);
                if must_fail || !is_early(&output) {
                    return Ok(output);
                }
                println!("{output:?}");
                Err(output)
            });
            let output = served.map_or_else(|last| last, |(output, _)| output);
            assert_eq!(output.status.success(), !must_fail, "{line}: {output:?}");
        }
    }

    fn local(&self, line: &str) -> String {
        let mut line = line.to_owned();
        for (documented, real) in &self.addresses {
            line = line.replace(documented, real);
        }
        line
    }

    fn command(&self, line: &str) -> Command {
        let weft = Path::new(env!("CARGO_BIN_EXE_weft")).parent().unwrap();
        let path = std::env::var("PATH").unwrap();
        let mut command = Command::new("sh");
        command
            .current_dir(self.dir.path())
            .args(["-c", &self.local(line)])
            .env("PATH", format!("{}:{path}", weft.display()))
            .envs(&self.environment);
        command
    }

    fn shell(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn start(&mut self, name: &str, line: &str) {
        let log = self.dir.path().join(format!("log-{name}"));
        let log = std::fs::File::options().append(true).create(true).open(log);
        // The daemon itself, so that it is the daemon that is killed.
        let child = self
            .command(&format!("exec {line}"))
            .stdout(Stdio::null())
            .stderr(log.unwrap())
            .spawn();
        self.running
            .insert(name.to_owned(), Process(child.unwrap()));
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        for (name, process) in std::mem::take(&mut self.running) {
            drop(process);
            if std::thread::panicking() {
                let log = self.dir.path().join(format!("log-{name}"));
                println!("--- {name}\n{}", std::fs::read_to_string(log).unwrap());
            }
        }
    }
}

#[test]
fn every_command_of_the_operations_pages_does_what_they_say() {
    let mut stage = Stage::new();
    for step in steps(&document()) {
        stage.take(step);
    }
    let leads = stage.shell("weft lead list -o json");
    let leads: serde_json::Value = serde_json::from_slice(&leads.stdout).unwrap();
    let mut names: Vec<_> = leads["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|lead| lead["name"].as_str().unwrap())
        .collect();
    names.sort_unstable();
    assert_eq!(names, ["a", "b", "c"]);
}

#[test]
fn a_command_that_fails_and_an_unknown_comment_are_seen() {
    let steps =
        steps("text\n```sh\nweft a\nweft b\n```\nweft c\n<!-- test: kill a -->\n```text\nno\n```");
    let run = |line: &str| Step::Run(line.to_owned());
    assert_eq!(
        steps,
        [run("weft a"), run("weft b"), Step::Kill("a".to_owned())]
    );
    let failing = std::panic::catch_unwind(|| Stage::new().run("weft fly"));
    assert!(failing.is_err());
    assert!(std::panic::catch_unwind(|| directive("explode a")).is_err());
}
