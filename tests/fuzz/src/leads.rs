//! Input from users and agents: goal files, the agent stream, log commands and names.

use std::{
    fmt::Display,
    str::FromStr,
    sync::{Arc, LazyLock},
};

use control_api::{
    join::JoinString,
    stream::{FromAgent, ToAgent},
    watch::Revision,
};
use control_model::{
    feature::LEVEL,
    goal,
    name::{AppName, ServiceName, Slot},
};
use control_planner::plan::{Inputs, plan};
use control_state::{
    base::KnowledgeBase,
    command::{Batch, Command},
    meta::Mesh,
    table::project,
};
use weft_identity::{Access, Identity};

/// Planning rounds after each command.
const ROUNDS: usize = 4;
/// Limit on commands per input; a few suffice to build on each other.
const COMMANDS: usize = 16;
/// Milliseconds between log entries; long enough for leases, quarantines and deadlines to expire.
const STEP_MS: u64 = 20_000;

/// Both ways of the agent stream.
pub(crate) fn stream(data: &[u8]) {
    crate::survives::<FromAgent>(data);
    crate::survives::<ToAgent>(data);
}

/// Names must round-trip through parsing and formatting.
pub(crate) fn names(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else {
        return;
    };
    is_read_again::<JoinString>(text);
    is_read_again::<Revision>(text);
    is_read_again::<Identity>(text);
    is_read_again::<Access>(text);
    is_read_again::<AppName>(text);
    is_read_again::<ServiceName>(text);
    is_read_again::<Slot>(text);
}

fn is_read_again<T: FromStr + Display + PartialEq>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        let written = value.to_string();
        assert!(written.parse().is_ok_and(|again: T| again == value));
    }
}

/// A goal file, applied to a mesh of one cluster.
pub(crate) fn goal(data: &[u8]) {
    let mut leads = Leads::new();
    for command in goals(data) {
        leads.hear(command);
    }
}

/// Commands, with a zero byte between: each as JSON or as a goal file.
pub(crate) fn commands(data: &[u8]) {
    let mut leads = Leads::new();
    let parts = data.split(|&byte| byte == 0);
    let commands = parts.flat_map(|part| match serde_json::from_slice(part) {
        Ok(command) => vec![command],
        Err(_) => goals(part),
    });
    for command in commands.filter(|it| !restores(it)).take(COMMANDS) {
        leads.hear(command);
    }
}

fn goals(data: &[u8]) -> Vec<Command> {
    let Ok(text) = str::from_utf8(data) else {
        return Vec::new();
    };
    match goal::parse(text) {
        Ok(applications) => {
            let apply = |application| Command::Apply(Arc::new(application));
            applications.into_iter().map(apply).collect()
        }
        Err(errors) => {
            assert!(!errors.to_string().is_empty(), "a user reads it");
            Vec::new()
        }
    }
}

/// A backup's content is trusted on its checksum.
fn restores(command: &Command) -> bool {
    match command {
        Command::Restore(_) | Command::RestoreText(_) => true,
        Command::Once(once) => restores(&once.command),
        Command::Signed(signed) => restores(&signed.command),
        _ => false,
    }
}

/// Two replicas. Whatever the log holds, their states must be equal and their projections must succeed.
#[derive(Clone)]
struct Leads {
    one: KnowledgeBase,
    other: KnowledgeBase,
    now_ms: u64,
}

impl Leads {
    /// With a mesh, and a cluster that takes everything.
    fn new() -> Self {
        static BEGINNING: LazyLock<Leads> = LazyLock::new(|| {
            let mut leads = Leads {
                one: KnowledgeBase::default(),
                other: KnowledgeBase::default(),
                now_ms: 1_000_000,
            };
            leads.enter(vec![
                Command::InitMesh(Mesh {
                    name: "fuzz".to_owned(),
                    prefix6: "fd00:1:2::/48".parse().expect("a prefix"),
                    prefix4: Some("10.16.0.0/12".parse().expect("a prefix")),
                    seed: 1,
                    incarnation: 0,
                    lease_ms: 10_000,
                }),
                Command::RaiseLevel { level: LEVEL },
            ]);
            let cluster = include_bytes!("../corpus/commands/cluster");
            for part in cluster.split(|&byte| byte == 0) {
                let command = serde_json::from_slice(part).expect("a command");
                leads.enter(vec![command]);
            }
            assert_eq!(leads.one.clusters().len(), 1);
            leads
        });
        BEGINNING.clone()
    }

    /// A command, and what the leader makes of it.
    fn hear(&mut self, command: Command) {
        self.enter(vec![command]);
        for _ in 0..ROUNDS {
            let follows = plan(&self.one, &Inputs::default(), self.now_ms);
            if follows.is_empty() {
                break;
            }
            self.enter(follows);
        }
        for (name, cluster) in self.one.clusters().iter() {
            for node in cluster.nodes.keys() {
                let _ = project(&self.one, name, node);
            }
        }
    }

    fn enter(&mut self, commands: Vec<Command>) {
        self.now_ms += STEP_MS;
        let index = self.one.meta().index() + 1;
        let entry = Batch {
            log_time_ms: self.now_ms,
            commands,
        };
        let outcomes = self.one.apply(index, &entry);
        let logged = serde_json::to_vec(&entry).expect("only string keys");
        let logged: Batch = serde_json::from_slice(&logged).expect("what we wrote we can read");
        assert_eq!(self.other.apply(index, &logged), outcomes);
        assert_eq!(self.one, self.other, "replicas of one log differ");
    }
}
