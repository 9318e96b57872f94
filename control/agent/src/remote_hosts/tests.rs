//! An agent with a node of its own and two workers, without I/O.

use control_api::{
    stream::{Assignments, Welcome},
    worker::{FromWorker, Hello, InstanceStatus, Refusal, WorkerReport},
};
use control_model::{
    assignment::Assignment,
    host::{HostFacts, NodeOrder},
    report::{InstanceReport, Phase, Report},
};
use netmanager_api::stream::FromNode;
use serde_json::json;
use weft_agent_driver::Driver;

use super::*;
use crate::{
    cluster::{Cluster, RestoredState},
    fake_driver::InstantDriver,
    reconcile::tests::{self as scene, id, needs},
};

mod placement;

const LEASE: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(250);

struct Mesh {
    cluster: Cluster,
    driver: InstantDriver,
    now: Instant,
    report: Report,
    orders: Assignments,
    /// The nodes whose NetManager speaks, and those whose worker does.
    networks: Vec<&'static str>,
    workers: Vec<&'static str>,
}

/// w1 is the largest node and arm64; w2 is amd64 and has no runtime.
fn hello(node: &str) -> Hello {
    let (cpu, arch, runtime) = match node {
        "w1" => (4_000, "arm64", "runc"),
        _ => (2_000, "amd64", ""),
    };
    Hello {
        id: node.to_owned(),
        report: WorkerReport {
            capacity: needs(cpu),
            host: HostFacts {
                arch: arch.to_owned(),
                runtime: runtime.to_owned(),
                ..HostFacts::default()
            },
            ..WorkerReport::default()
        },
        ..Hello::default()
    }
}

fn server() -> Run {
    match scene::run(100, Writers::Many) {
        Want::Run(run) => *run,
        Want::Stop => unreachable!(),
    }
}

fn writer() -> Run {
    Run {
        writers: Writers::One,
        ..server()
    }
}

fn with_volume(host_path: Option<&str>) -> Run {
    let volume =
        json!({ "name": "data", "mount_path": "/data", "host_path": host_path, "shared": false });
    let mut run = server();
    run.runtime.volumes = vec![serde_json::from_value(volume).unwrap()];
    run
}

fn status(id: &InstanceId, attempt: u64, state: State) -> InstanceStatus {
    let mut status = Status::new("elsewhere", state, "why");
    status.life = u64::from(state == State::Serving);
    InstanceStatus {
        id: id.clone(),
        attempt,
        fence_grace_ms: None,
        template_hash: None,
        status,
    }
}

impl Mesh {
    fn without_workers(kept: RestoredState, now: Instant) -> Self {
        let mut cluster = Cluster::new([("n1".to_owned(), needs(1_000))].into(), kept, now);
        let welcome = json!({ "session": 1, "lease_ms": 10_000 });
        cluster.welcomed(serde_json::from_value::<Welcome>(welcome).unwrap(), now);
        let own = cluster.nodes.get_mut("n1").unwrap();
        own.connected(1, scene::hello("n1"), now);
        Self {
            cluster,
            driver: InstantDriver::default(),
            now,
            report: Report::default(),
            orders: Assignments::default(),
            networks: vec!["n1"],
            workers: Vec::new(),
        }
    }

    fn new() -> Self {
        let mut mesh = Self::without_workers(RestoredState::default(), Instant::now());
        for node in ["w1", "w2"] {
            mesh.connect(node, hello(node)).unwrap();
        }
        mesh.send_orders();
        mesh
    }

    /// Restarts the agent with its state. No worker has called yet.
    fn restart(&mut self) {
        let roster = serde_json::to_string(self.cluster.workers.roster()).unwrap();
        let kept = RestoredState {
            lead_session: self.cluster.lead_session().clone(),
            roster: serde_json::from_str(&roster).unwrap(),
            ..RestoredState::default()
        };
        let orders = self.orders.clone();
        *self = Self::without_workers(kept, self.now);
        self.orders = orders;
        self.send_orders();
    }

    fn connect(&mut self, node: &'static str, hello: Hello) -> Result<(), Refusal> {
        self.cluster.worker_connected((node, 1, hello), self.now)?;
        let known = self.cluster.nodes.get_mut(node).unwrap();
        known.connected(1, scene::hello(node), self.now);
        self.networks.push(node);
        self.workers.push(node);
        Ok(())
    }

    fn kill(&mut self, node: &str) {
        self.networks.retain(|it| *it != node);
        self.workers.retain(|it| *it != node);
    }

    fn send_orders(&mut self) {
        self.cluster.ordered(self.orders.clone(), self.now);
        self.step();
    }

    fn order(&mut self, id: &InstanceId, run: Option<Run>) {
        self.orders.list.retain(|it| it.id != *id);
        self.orders.list.push(Assignment {
            id: id.clone(),
            want: run.map_or(Want::Stop, |run| Want::Run(Box::new(run))),
            grace_ms: 5_000,
            is_live: true,
            template_hash: None,
        });
        self.send_orders();
    }

    /// Runs an instance on w1.
    fn serve(&mut self, id: &InstanceId, run: Run) {
        self.order(id, Some(run));
        self.report_all("w1", State::Serving);
        assert_eq!(self.of(id).node, "w1");
    }

    /// A worker reports all its instances in this state.
    fn report_all(&mut self, node: &str, state: State) {
        let orders = self.cluster.worker_orders(node);
        let mut report = hello(node).report;
        report.instances = (orders.iter().map(|it| status(&it.id, it.attempt, state))).collect();
        let message = (node, 1, FromWorker::Report(Box::new(report)));
        self.cluster.handle_worker_message(message, self.now);
        self.step();
    }

    fn step(&mut self) {
        self.cluster.look(Duration::ZERO, self.now);
        self.cluster.remove_workers(self.now);
        let observed = self.driver.subscribe();
        self.report = self.cluster.step(&self.driver, &observed, self.now);
        let starts = self.cluster.workers.roster().starts;
        self.cluster.workers.stored(starts);
    }

    fn renew(&mut self, node: &str) -> Option<u64> {
        let renewal = (
            node,
            1,
            FromWorker::Renew {
                sequence: 1,
                round_trip_ms: 0,
            },
        );
        self.cluster.handle_worker_message(renewal, self.now);
        Some(self.cluster.grant(node, self.now)?.left_ms)
    }

    fn pass(&mut self, millis: u32) {
        for _ in 0..millis / 250 {
            self.now += TICK;
            self.cluster.renewed(LEASE, self.now);
            for node in &self.networks {
                let node = self.cluster.nodes.get_mut(*node);
                node.map(|it| {
                    it.handle_message(1, FromNode::Measured(Default::default()), self.now)
                });
            }
            for node in self.workers.clone() {
                self.renew(node);
            }
            self.step();
        }
    }

    fn of(&self, id: &InstanceId) -> &InstanceReport {
        let mut instances = self.report.instances.iter();
        instances.find(|it| it.id == *id).unwrap()
    }

    fn ordered_on(&self, node: &str) -> Vec<InstanceId> {
        let orders = self.cluster.worker_orders(node).into_iter();
        orders.map(|it| it.id).collect()
    }
}

#[test]
fn a_start_is_ordered_once_it_is_on_disk_and_to_its_own_worker_only() {
    let (mut mesh, a) = (Mesh::new(), id("s", 1));
    mesh.cluster.workers.run(&a, "w1", &server());
    assert_eq!(mesh.ordered_on("w1"), []);
    mesh.cluster.workers.stored(1);
    assert_eq!(mesh.ordered_on("w1"), [a]);
    assert_eq!(mesh.ordered_on("w2"), []);
}

#[test]
fn a_worker_cannot_speak_for_another_node() {
    let (mut mesh, a) = (Mesh::new(), id("s", 1));
    mesh.serve(&a, server());
    let before = mesh.report.clone();
    let mut report = hello("w2").report;
    report.host.agent_port = Some(1);
    report.instances = vec![
        status(&a, 1, State::Gone),
        status(&id("t", 1), 1, State::Serving),
    ];
    let message = ("w2", 1, FromWorker::Report(Box::new(report)));
    mesh.cluster.handle_worker_message(message, mesh.now);
    mesh.step();
    assert_eq!(mesh.report, before);
}

#[test]
fn a_dead_hosts_instance_moves_in_its_epoch_and_leaves_the_hosts_orders() {
    let (mut mesh, a) = (Mesh::new(), id("s", 1));
    mesh.serve(&a, server());
    mesh.kill("w1");
    mesh.pass(3_000);
    let silent = mesh.of(&a);
    assert_eq!((silent.phase, &*silent.node), (Phase::NotReady, "w1"));
    mesh.pass(2_000);
    assert_eq!(mesh.of(&a).node, "w2");
    assert_eq!(mesh.ordered_on("w1"), []);
}

#[test]
fn nothing_moves_while_only_one_of_a_hosts_streams_is_away_or_the_agent_stalls() {
    for fault in ["worker", "network", "stall"] {
        let (mut mesh, a) = (Mesh::new(), id("s", 1));
        mesh.serve(&a, server());
        match fault {
            "worker" => mesh.workers.retain(|it| *it != "w1"),
            "network" => mesh.networks.retain(|it| *it != "w1"),
            _ => {
                mesh.now += LEASE;
                mesh.step();
            }
        }
        mesh.pass(25_000);
        assert_eq!(mesh.ordered_on("w1"), [a], "{fault}");
        assert_eq!(mesh.report.nodes["w1"].ready, fault == "stall");
    }
}

#[test]
fn a_grant_is_the_rest_of_the_agents_lease_and_only_for_a_ready_node() {
    let mut mesh = Mesh::new();
    mesh.now += TICK * 8;
    assert_eq!(mesh.renew("w1"), Some(8_000));
    mesh.cluster.nodes.get_mut("w1").unwrap().broke(1, mesh.now);
    assert_eq!(mesh.renew("w1"), Some(0));
}

#[test]
fn a_single_writer_counts_as_stopped_only_after_its_last_lease_and_grace() {
    for fault in ["none", "restart", "stop"] {
        let (mut mesh, a) = (Mesh::new(), id("s", 1));
        mesh.serve(&a, writer());
        mesh.pass(20_000);
        mesh.kill("w1");
        match fault {
            "restart" => mesh.restart(),
            "stop" => mesh.order(&a, None),
            _ => {}
        }
        mesh.pass(16_250);
        assert_eq!(mesh.of(&a).phase, Phase::NotReady, "{fault}");
        mesh.pass(250);
        assert_eq!(mesh.of(&a).phase, Phase::Stopped, "{fault}");
        assert_eq!(
            (mesh.ordered_on("w2"), mesh.driver.state(&a)),
            (vec![], None)
        );
    }
}

#[test]
fn a_second_host_under_one_name_is_refused_and_a_clone_gets_no_writer() {
    let (mut mesh, a) = (Mesh::new(), id("s", 1));
    mesh.serve(&a, writer());
    let clone = Hello {
        boot: "another".to_owned(),
        process: 7,
        ..hello("w1")
    };
    assert!(!mesh.connect("w1", clone.clone()).unwrap_err().is_displaced);
    assert!(mesh.connect("n1", hello("n1")).unwrap_err().is_displaced);
    mesh.kill("w1");
    mesh.pass(4_000);
    // Another ID alone is no objection: the host may have lost its state file.
    let id = hello("w2").id;
    mesh.connect("w1", Hello { id, ..clone }).unwrap();
    assert_eq!(mesh.ordered_on("w1"), []);
    mesh.pass(12_000);
    assert_ne!(mesh.of(&a).phase, Phase::Stopped);
    mesh.pass(500);
    assert_eq!(mesh.of(&a).phase, Phase::Stopped);
}

#[test]
fn a_job_that_runs_once_waits_for_its_host_and_fails_with_its_removal() {
    let (mut mesh, job) = (Mesh::new(), id("s", 1));
    let mut run = server();
    run.runtime.restart = Restart::Never;
    mesh.order(&job, Some(run));
    mesh.kill("w1");
    mesh.pass(60_000);
    assert_eq!(mesh.of(&job).node, "w1");
    mesh.orders.nodes.insert("w1".into(), NodeOrder::Remove);
    mesh.send_orders();
    assert!(mesh.connect("w1", hello("w1")).unwrap_err().is_displaced);
    mesh.pass(250);
    assert!(!mesh.report.nodes.contains_key("w1"));
    assert_eq!(mesh.of(&job).exit_code, Some(137));
    mesh.order(&job, None);
    assert_eq!(mesh.of(&job).phase, Phase::Stopped);
}

#[test]
fn an_agent_that_lost_its_state_waits_for_the_nodes_that_the_leads_know() {
    let mut mesh = Mesh::without_workers(RestoredState::default(), Instant::now());
    let table = json!({
        "revision": { "incarnation": 0, "index": 1 },
        "mesh": { "prefix6": "fd00:1:2::/48", "seed": 1 },
        "node": { "number": 1, "blocks4": [] }, "peers": [], "services": [],
    });
    let table = serde_json::from_str(&table.to_string()).unwrap();
    mesh.cluster
        .tables
        .accept([("w1".to_owned(), table)].into());
    let (stopped, one, new) = (id("r", 1), id("s", 2), id("t", 3));
    mesh.order(&one, Some(writer()));
    mesh.order(&stopped, None);
    mesh.order(&new, Some(server()));
    mesh.pass(15_000);
    assert_eq!(mesh.driver.state(&new), Some(State::Serving));
    assert!(mesh.of(&one).reason.contains("waits for node w1"));
    assert_eq!(mesh.of(&stopped).phase, Phase::NotReady);
    let mut found = hello("w1");
    found.report.instances = vec![status(&one, 4, State::Serving)];
    mesh.connect("w1", found).unwrap();
    mesh.step();
    assert_eq!(mesh.of(&one).node, "w1");
    assert_eq!(mesh.of(&stopped).phase, Phase::Stopped);
}

#[test]
fn a_new_host_under_an_old_name_gets_no_completed_job() {
    let (mut mesh, job) = (Mesh::new(), id("s", 1));
    let mut run = server();
    run.runtime.restart = Restart::Never;
    mesh.serve(&job, run);
    mesh.report_all("w1", State::Completed(0));
    mesh.kill("w1");
    mesh.pass(6_000);
    mesh.connect("w1", hello("w2")).unwrap();
    mesh.step();
    assert_eq!(mesh.ordered_on("w1"), []);
    assert_eq!(mesh.of(&job).exit_code, Some(0));
}

#[test]
fn a_job_with_one_writer_that_completed_before_a_reboot_keeps_its_result() {
    let (mut mesh, job) = (Mesh::new(), id("s", 1));
    let mut run = writer();
    run.runtime.restart = Restart::OnFailure;
    mesh.serve(&job, run);
    let mut rebooted = hello("w1");
    rebooted.boot = "another".to_owned();
    rebooted.report.instances = vec![status(&job, 1, State::Completed(0))];
    mesh.connect("w1", rebooted).unwrap();
    mesh.step();
    assert_eq!(mesh.of(&job).exit_code, Some(0));
}
