//! An agent and a real worker with a fake driver.

use std::{path::PathBuf, sync::Arc};

use bytes::Bytes as Data;
use control_api::{
    call::{CallOperation, ExecQuery, Frame, LogsQuery},
    stream::Call,
};
use control_model::{
    goal::Protocol,
    host::ManagedBy,
    publish::Publication,
    volume::{VolumeId, VolumeReport},
};
use weft_agent::{
    store::{Folder, StoreError},
    worker::{TlsAgentConnector, Worker, WorkerNode},
};
use weft_identity::{CertificateInfo, Credentials, Role};
use weft_testkit::log::Log;

use super::*;
use crate::fake::{AgentStream, CallEnds};

/// A worker of node w1 that runs until it is ended.
struct RunningWorker {
    shutdown: CancellationToken,
    serving: JoinHandle<Result<(), StoreError>>,
}

impl RunningWorker {
    fn start(authority: &Authority, state: &str, agent: SocketAddr, driver: &FakeDriver) -> Self {
        let dir = authority.dir().join(state);
        Self::start_as(&authority.issue("node/edge/w1"), dir, agent, driver)
    }

    fn start_as(
        credentials: &Credentials,
        dir: PathBuf,
        agent: SocketAddr,
        driver: &FakeDriver,
    ) -> Self {
        let tls = credentials.client(&[b"h2"], |role| matches!(role, Role::Agent { .. }));
        let worker = Worker {
            node: WorkerNode {
                name: "w1".to_owned(),
                capacity: Requests {
                    cpu: Cpu::milli(4_000),
                    memory: Bytes::new(1 << 30),
                    ..Requests::default()
                },
                labels: [("room".to_owned(), "lab".to_owned())].into(),
            },
            owner: credentials.identity.to_string(),
            // The first address is dead.
            agents: vec!["127.0.0.1:1".parse().unwrap(), agent.into()],
            connector: Arc::new(TlsAgentConnector {
                tls: tls.unwrap(),
                revoked: credentials.revoked(),
            }),
            storage: Arc::new(Folder {
                state: Some(dir.clone()),
                run: dir,
            }),
            revoked: credentials.revoked(),
            driver: Arc::new(driver.clone()),
            failover: None,
        };
        let shutdown = CancellationToken::new();
        let serving = tokio::spawn(worker.serve(shutdown.clone()));
        Self { shutdown, serving }
    }

    async fn end(self) {
        self.shutdown.cancel();
        let ended = soon("the worker's end", self.serving).await;
        ended.unwrap().unwrap();
    }
}

/// A cluster in which instance 1 is ready on w1.
struct Hosts {
    authority: Authority,
    lead: FakeLead,
    stream: AgentStream,
    agent: Running,
    worker: RunningWorker,
    driver: FakeDriver,
    node: FakeNode,
}

fn is_ready(report: &Report) -> bool {
    report.nodes.get("w1").is_some_and(|it| it.ready)
}

impl Hosts {
    async fn start(writers: Writers) -> Self {
        let authority = Authority::new();
        let mut lead = FakeLead::start(&authority.issue("lead/a")).await;
        let (own, driver) = (FakeDriver::new(), FakeDriver::new());
        own.volumes.send_replace(Some([].into()));
        let state = Some(authority.state());
        let agent = Running::start(&authority, vec![lead.address], state, own).await;
        let worker = RunningWorker::start(&authority, "w1", agent.address, &driver);
        let mut stream = lead.stream().await;
        stream.welcome(7, LEASE).await;
        let has_joined = |report: &Report| report.nodes.contains_key("w1");
        assert!(!is_ready(&stream.report("a worker", has_joined).await));
        let tables = [("w1".to_owned(), table(10, 1))];
        stream.say(ToAgent::Tables(tables.into())).await;
        let node = ready_node(&authority, agent.address, "w1", 10).await;
        stream.report("a ready node", is_ready).await;
        stream.say(orders(11, [(id(1), run(writers))])).await;
        driver.reaches(&id(1), State::Starting).await;
        driver.set(&id(1), State::Serving);
        node.say(attached(1)).await;
        let ready = |report: &Report| phase(report, 1) == Some(Phase::Ready);
        stream.report("a ready instance", ready).await;
        Self {
            authority,
            lead,
            stream,
            agent,
            worker,
            driver,
            node,
        }
    }

    async fn order(&self, change: impl FnOnce(&mut Assignments)) {
        let ToAgent::Assignments(mut orders) = orders(12, [(id(1), run(Writers::Many))]) else {
            unreachable!()
        };
        change(&mut orders);
        self.stream.say(ToAgent::Assignments(orders)).await;
    }

    async fn call(&mut self, operation: CallOperation) -> CallEnds {
        let call = Call {
            number: "1".to_owned(),
            instance: id(1),
            operation,
        };
        self.stream.say(ToAgent::Call(call)).await;
        let mut ends = soon("an answer", self.lead.calls.recv()).await.unwrap();
        assert_eq!(next(&mut ends).await, Frame::Answer("1".to_owned()));
        ends
    }

    fn lease(&self) -> Option<u64> {
        let file = std::fs::read(self.authority.dir().join("w1/lease.json")).ok()?;
        serde_json::from_slice::<serde_json::Value>(&file).ok()?["ends_ms"].as_u64()
    }
}

async fn next((frames, _): &mut CallEnds) -> Frame {
    soon("a frame", frames.message()).await.unwrap().unwrap()
}

#[tokio::test]
async fn volumes_ports_labels_and_load_pass_through_a_worker() {
    let mut hosts = Hosts::start(Writers::Many).await;
    let volume = VolumeReport {
        copy: Default::default(),
        backup: None,
        id: VolumeId {
            service: id(1).service,
            instance: 0,
            name: "data".parse().unwrap(),
        },
        bytes: 1,
        node: "n1".to_owned(),
    };
    let volumes = &hosts.driver.volumes;
    volumes.send_replace(Some([volume.clone()].into()));
    let listed = hosts.stream.next("a volume", |message| match message {
        FromAgent::Volumes(volumes) => volumes.into_iter().next(),
        _ => None,
    });
    assert_eq!(listed.await.node, "w1");
    let port = Publication {
        reach: Default::default(),
        restricted_vips: Vec::new(),
        service: id(1).service,
        protocol: Protocol::Tcp,
        port: 443,
        vips: Vec::new(),
        vip_port: 80,
    };
    let ordering = hosts.order(|orders| {
        orders.delete_volumes = vec![volume.id.clone()];
        orders.published = vec![port];
    });
    ordering.await;
    let is_open = |report: &Report| !report.nodes["w1"].host.ports.is_empty();
    let report = hosts.stream.report("an open port", is_open).await;
    let host = &report.nodes["w1"].host;
    assert_eq!(host.managed_by, Some(ManagedBy::Worker));
    assert_eq!(host.labels["room"], "lab");
    assert_eq!(host.labels["kubernetes.io/hostname"], "w1");
    assert_eq!(*hosts.driver.unwanted.borrow(), [volume.id]);
    let is_busy = |message| match message {
        FromAgent::Conditions(conditions) => conditions
            .loads
            .iter()
            .any(|it| it.percent > 0)
            .then_some(()),
        _ => None,
    };
    hosts.stream.next("a load", is_busy).await;
    assert_eq!(hosts.agent.driver.calls(), []);
}

#[tokio::test]
async fn a_log_that_nobody_reads_holds_up_neither_the_lease_nor_another_call() {
    let mut hosts = Hosts::start(Writers::One).await;
    let mut logs = hosts.call(CallOperation::Logs(LogsQuery::default())).await;
    assert_eq!(next(&mut logs).await, Frame::Taken);
    let mut stalled = hosts.driver.is_log_stalled.subscribe();
    soon("back-pressure", stalled.wait_for(|it| *it))
        .await
        .unwrap();

    let before = hosts.lease().unwrap();
    let mut exec = hosts.call(CallOperation::Exec(ExecQuery::default())).await;
    let word = Data::from_static(b"hello");
    for frame in [Frame::Input(word.clone()), Frame::InputEnds] {
        exec.1.send(Ok(frame)).await.unwrap();
    }
    for frame in [Frame::Taken, Frame::Output(word), Frame::Ended(3)] {
        assert_eq!(next(&mut exec).await, frame);
    }
    // Another lead stream continues the session with a longer lease.
    drop(hosts.stream);
    hosts.stream = hosts.lead.stream().await;
    hosts.stream.welcome(7, 2 * LEASE).await;
    let mut polls = tokio::time::interval(Duration::from_millis(20));
    let renewed = async {
        while hosts.lease() < Some(before + 50_000) {
            polls.tick().await;
        }
    };
    soon("a longer lease", renewed).await;
}

#[tokio::test]
async fn a_restart_of_the_worker_or_the_agent_starts_and_stops_nothing() {
    let mut hosts = Hosts::start(Writers::One).await;
    hosts.worker.end().await;
    let report = hosts.stream.report("its absence", |it| !is_ready(it)).await;
    assert_eq!(phase(&report, 1), Some(Phase::Ready));
    let (authority, driver) = (&hosts.authority, &hosts.driver);
    let worker = RunningWorker::start(authority, "w1", hosts.agent.address, driver);
    hosts.stream.report("its return", is_ready).await;

    // The agent's file names a run directory that keeps no lease, so only a server outlasts its restart.
    let list = [(id(1), Want::Stop), (id(2), run(Writers::Many))];
    hosts.stream.say(orders(12, list)).await;
    driver.reaches(&id(2), State::Starting).await;
    driver.set(&id(1), State::Gone);
    let stopped = |report: &Report| phase(report, 1) == Some(Phase::Stopped);
    hosts.stream.report("a stop", stopped).await;
    let calls = driver.calls();
    let started = |epoch| DriverCall::Run(id(epoch), "w1".to_owned());
    let stop = DriverCall::Stop(id(1), Duration::from_secs(5));
    assert_eq!(calls[..3], [started(1), stop, started(2)]);
    hosts.agent.end().await;
    worker.end().await;
    drop(hosts.node);

    let (leads, state) = (vec![hosts.lead.address], Some(authority.state()));
    let agent = Running::start(authority, leads, state, FakeDriver::new()).await;
    let _worker = RunningWorker::start(authority, "w1", agent.address, driver);
    let mut stream = hosts.lead.stream().await;
    stream.welcome(7, LEASE).await;
    driver.set(&id(2), State::Silent);
    let is_heard = |report: &Report| phase(report, 2) == Some(Phase::NotReady);
    stream.report("the worker's word", is_heard).await;
    assert_eq!(agent.driver.calls(), []);
    let mut later = driver.calls().split_off(3);
    later.retain(|it| *it != DriverCall::Forget(id(1)));
    assert_eq!(later, []);
}

/// Forwards connections until it is aborted, so that a restarted agent keeps its address.
async fn forward(front: Arc<TcpListener>, agent: SocketAddr) {
    let mut copies = tokio::task::JoinSet::new();
    while let Ok((mut near, _)) = front.accept().await {
        if let Ok(mut far) = TcpStream::connect(agent).await {
            copies.spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    }
}

#[tokio::test]
async fn a_restarted_agent_learns_the_cpu_use_of_a_workers_idle_instance() {
    let is_idle = |message| match message {
        FromAgent::Usage(usage) => usage.instances.into_iter().find(|it| it.cpu_milli == 0),
        _ => None,
    };
    let mut hosts = Hosts::start(Writers::Many).await;
    hosts.worker.end().await;
    let (authority, driver) = (&hosts.authority, &hosts.driver);
    driver.is_idle.send_replace(true);
    let front = Arc::new(TcpListener::bind("127.0.0.1:0").await.unwrap());
    let forwarding = tokio::spawn(forward(front.clone(), hosts.agent.address));
    let _worker = RunningWorker::start(authority, "w1", front.local_addr().unwrap(), driver);
    hosts.stream.next("an idle instance", is_idle).await;
    hosts.agent.end().await;
    forwarding.abort();

    let (leads, state) = (vec![hosts.lead.address], Some(authority.state()));
    let agent = Running::start(authority, leads, state, FakeDriver::new()).await;
    let forwarding = tokio::spawn(forward(front, agent.address));
    let mut stream = hosts.lead.stream().await;
    stream.welcome(7, LEASE).await;
    stream.say(orders(12, [(id(1), run(Writers::Many))])).await;
    assert_eq!(stream.next("the same use", is_idle).await.id, id(1));
    forwarding.abort();
}

#[tokio::test]
async fn a_second_host_with_the_same_certificate_stops_what_it_has() {
    let hosts = Hosts::start(Writers::Many).await;
    let other = FakeDriver::new();
    let Want::Run(copy) = run(Writers::Many) else {
        unreachable!()
    };
    weft_agent_driver::Driver::run(&other, &id(1), "w1", &copy);
    let _twin = RunningWorker::start(&hosts.authority, "twin", hosts.agent.address, &other);
    other.reaches(&id(1), State::Stopping).await;
    assert_eq!(hosts.driver.calls().len(), 1);
}

#[tokio::test]
async fn a_revoked_worker_stops_its_instance_which_runs_on_another_host() {
    let hosts = Hosts::start(Writers::Many).await;
    hosts.stream.say(tables(12)).await;
    let _own = ready_node(&hosts.authority, hosts.agent.address, "n1", 12).await;
    let holder = "weft://m/node/edge/w1".to_owned();
    let revoking = hosts.order(|it| it.revoked.holders = [(holder, u64::MAX)].into());
    revoking.await;
    hosts.driver.reaches(&id(1), State::Stopping).await;
    hosts.agent.driver.reaches(&id(1), State::Starting).await;
}

#[tokio::test]
async fn the_certificate_of_a_kubernetes_node_admits_no_worker() {
    Log::start();
    let authority = Authority::new();
    let lead = FakeLead::start(&authority.issue("lead/a")).await;
    let agent = Running::start(&authority, vec![lead.address], None, FakeDriver::new()).await;
    let dir = authority.forge("node/edge/w1", "marked", |params| {
        let unit = rcgen::DnType::OrganizationalUnitName;
        params
            .distinguished_name
            .push(unit, CertificateInfo::NOT_RENEWABLE);
    });
    let credentials = Credentials::load(&dir).unwrap();
    let _worker = RunningWorker::start_as(&credentials, dir, agent.address, &FakeDriver::new());
    Log::says(&["refused a worker", "is for a Kubernetes node"]).await;
}
