//! Agents' streams on a group of leads.

use std::{
    collections::BTreeMap,
    net::Ipv6Addr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use control_api::{
    declared::{Addresses, GoalStates, Imports},
    http::{Binding, Cluster, List},
    stream::{Assignments, Call, FromAgent, Hello, LeadDoorClient, ResumePoint, ToAgent, Welcome},
};
use control_model::{
    assignment::Want,
    facts::{ClusterFacts, FactDetails},
    goal::Tier,
    name::InstanceId,
    report::{Changes, EndpointFact, InstanceReport, NodeReport, Phase, Report},
};
use http::StatusCode;
use netmanager_api::{
    conditions::{BackendLoad, Conditions, Coordinate, NodeCoordinate},
    table::Table,
};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use weft_testkit::wait::{Stopwatch, ensure, try_until, undisturbed, wait_until};

use crate::{
    apply,
    backup::status,
    mesh::{LIMIT, TestMesh},
};

const RENEWS: Duration = Duration::from_millis(250);

pub(crate) fn facts() -> ClusterFacts {
    ClusterFacts {
        cpu_price_ueur_h: 30_000,
        memory_price_ueur_h: 4_000,
        cpu_power_mw: 4_000,
        carbon_g_kwh: 300,
        ..ClusterFacts::new(Tier::Edge, "de")
    }
}

fn node() -> NodeReport {
    NodeReport {
        ready: true,
        cpu_milli: 4_000,
        memory_bytes: 8 << 30,
        public_key: "a2V5".to_owned(),
        tunnel: Some("192.0.2.1:51900".parse().unwrap()),
        underlay: vec!["192.0.2.1".parse().unwrap()],
        ..NodeReport::default()
    }
}

pub(crate) fn report(instances: Vec<InstanceReport>) -> FromAgent {
    report_of(&["n1"], instances)
}

pub(crate) fn report_of(nodes: &[&str], instances: Vec<InstanceReport>) -> FromAgent {
    let nodes = nodes.iter().map(|name| ((*name).to_owned(), node()));
    FromAgent::Report(Report {
        nodes: nodes.collect(),
        instances,
    })
}

pub(crate) fn running(id: &InstanceId) -> InstanceReport {
    InstanceReport {
        endpoint: Some(EndpointFact {
            addr6: Ipv6Addr::LOCALHOST,
            addr4: None,
        }),
        ..InstanceReport::new(id.clone(), "n1", Phase::Ready, "")
    }
}

/// A real agent also dials again after a handshake that timed out, which has no status code.
fn is_transient(status: &Status) -> bool {
    let causes = std::iter::successors(std::error::Error::source(status), |it| it.source());
    let mut causes = causes.filter_map(|it| it.downcast_ref::<std::io::Error>());
    matches!(status.code(), Code::Unavailable | Code::AlreadyExists)
        || causes.any(|it| it.kind() == std::io::ErrorKind::TimedOut)
}

/// The agent's side of a stream.
pub(crate) struct TestAgent {
    outbound: mpsc::Sender<FromAgent>,
    inbound: Streaming<ToAgent>,
    pub(crate) tables: BTreeMap<String, Table>,
    pub(crate) assignments: Assignments,
    /// Sequence numbers of the last requested and the last confirmed renewal.
    asked: Arc<AtomicU64>,
    renewed: u64,
    pub(crate) reached: Option<ResumePoint>,
    pub(crate) conditions: Conditions,
    pub(crate) calls: Vec<Call>,
    pub(crate) addresses: Addresses,
    pub(crate) goals: GoalStates,
    pub(crate) imports: Option<Imports>,
    pub(crate) elected_ms: Option<i64>,
}

impl TestAgent {
    /// Opens a stream, as soon as the lead is in touch with the others.
    pub(crate) async fn follow(
        mesh: &TestMesh,
        lead: &str,
        cluster: &str,
        session: Option<u64>,
    ) -> Result<(Self, Welcome), Status> {
        Self::go_on(mesh, lead, cluster, (session, None)).await
    }

    /// Opens a stream for an agent that has received everything up to the `known` state.
    pub(crate) async fn go_on(
        mesh: &TestMesh,
        lead: &str,
        cluster: &str,
        known: (Option<u64>, Option<ResumePoint>),
    ) -> Result<(Self, Welcome), Status> {
        let watch = Stopwatch::start();
        loop {
            match Self::follow_now(mesh, lead, cluster, known.clone()).await {
                Err(status) if is_transient(&status) && watch.had() < LIMIT => {
                    println!("{cluster} dials {lead} again: {status}");
                }
                answer => return answer,
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// As [`Self::follow`], but panics at a refusal.
    pub(crate) async fn open(
        mesh: &TestMesh,
        lead: &str,
        cluster: &str,
        session: Option<u64>,
    ) -> (Self, Welcome) {
        Self::follow(mesh, lead, cluster, session).await.unwrap()
    }

    async fn follow_now(
        mesh: &TestMesh,
        lead: &str,
        cluster: &str,
        (session, reached): (Option<u64>, Option<ResumePoint>),
    ) -> Result<(Self, Welcome), Status> {
        let (outbound, messages) = mpsc::channel(16);
        let hello = Hello {
            cluster: cluster.to_owned(),
            facts: facts(),
            details: FactDetails {
                total: mesh.totals.get(cluster).copied().unwrap_or_default(),
                ..FactDetails::default()
            },
            session,
            revision: reached.as_ref().map(|it| it.state),
            reached,
            version: mesh.agent_version.to_owned(),
            protocol: control_api::protocol::Protocol::OWN,
            records: None,
            next_session: mesh.next_session,
            term: None,
        };
        outbound.send(FromAgent::Hello(hello)).await.unwrap();
        let credentials = match cluster {
            "fog" => "agent-fog",
            "dune" => "agent-dune",
            _ => "agent",
        };
        let mut client = LeadDoorClient::new(mesh.channel(credentials, lead));
        let answer = client.follow(ReceiverStream::new(messages)).await?;
        let mut agent = Self {
            outbound,
            inbound: answer.into_inner(),
            tables: BTreeMap::new(),
            assignments: Assignments::default(),
            asked: Arc::default(),
            renewed: 0,
            reached: None,
            conditions: Conditions::default(),
            calls: Vec::new(),
            addresses: Addresses::new(),
            goals: GoalStates::new(),
            imports: None,
            elected_ms: None,
        };
        match agent.inbound.message().await? {
            Some(ToAgent::Welcome(welcome)) => Ok((agent, welcome)),
            other => panic!("no welcome but {other:?}"),
        }
    }

    /// Asks for renewals from now on, as an agent does: one that is silent for a lease is lost.
    pub(crate) fn stay_alive(&self) {
        let (outbound, asked) = (self.outbound.downgrade(), self.asked.clone());
        tokio::spawn(async move {
            while let Some(outbound) = outbound.upgrade() {
                let sequence = asked.fetch_add(1, Ordering::Relaxed) + 1;
                if outbound
                    .send(FromAgent::Alive {
                        sequence,
                        round_trip_ms: 0,
                    })
                    .await
                    .is_err()
                {
                    return;
                }
                drop(outbound);
                sleep(RENEWS).await;
            }
        });
    }

    /// Hears that one of the renewals was counted that it asks for from now on.
    pub(crate) async fn is_renewed(&mut self, what: &str) -> Result<(), String> {
        let before = self.asked.load(Ordering::Relaxed);
        self.hear(what, |it| it.renewed > before).await
    }

    pub(crate) async fn say(&self, message: FromAgent) -> Result<(), String> {
        let sent = self.outbound.send(message).await;
        sent.map_err(|_| "the stream ended".to_owned())
    }

    /// Hears messages until `enough`; fails where the stream ends, and panics after the limit.
    pub(crate) async fn hear(
        &mut self,
        what: &str,
        mut enough: impl FnMut(&Self) -> bool,
    ) -> Result<(), String> {
        let watch = Stopwatch::start();
        while !enough(self) {
            // Renewals keep coming, so the timeout below alone would never end it.
            assert!(watch.had() < 2 * LIMIT, "waited for {what}");
            let message = timeout(LIMIT, self.inbound.message()).await;
            let message = message.unwrap_or_else(|_| panic!("waited for {what}"));
            let message = message.map_err(|status| format!("before {what}: {status}"))?;
            match message.ok_or_else(|| format!("before {what} the stream ended"))? {
                ToAgent::Welcome(_) => panic!("welcome twice"),
                ToAgent::Renewed {
                    sequence, reached, ..
                } => {
                    self.renewed = sequence;
                    self.reached = reached;
                }
                ToAgent::Tables(tables) => self.tables.extend(tables),
                ToAgent::Patch(patch) => {
                    let tables = patch.apply(|node| self.tables.get(node));
                    self.tables.extend(tables);
                }
                ToAgent::Assignments(assignments) => self.assignments = assignments,
                ToAgent::Reordered(patch) => {
                    self.assignments = patch.apply(std::mem::take(&mut self.assignments.list));
                }
                ToAgent::Conditions(conditions) => self.conditions = conditions,
                ToAgent::Call(call) => self.calls.push(call),
                ToAgent::Addresses(addresses) => self.addresses = addresses,
                ToAgent::GoalStates(goals) => self.goals = goals,
                ToAgent::Imports(imports) => self.imports = Some(imports),
                ToAgent::Names(_) => {}
                ToAgent::Elected(at_ms) => self.elected_ms = Some(at_ms),
                ToAgent::Record(..) => return Err("it got a record that it did not ask for".into()),
            }
        }
        Ok(())
    }

    /// Whether the lead ended the stream; hears messages for a moment.
    pub(crate) async fn has_ended(&mut self) -> bool {
        let message = timeout(Duration::from_millis(100), self.inbound.message());
        matches!(message.await, Ok(Err(_) | Ok(None)))
    }

    pub(crate) fn to_run(&self) -> Vec<InstanceId> {
        let list = self.assignments.list.iter();
        list.filter(|it| matches!(it.want, Want::Run(_)))
            .map(|it| it.id.clone())
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_on_a_follower_gets_its_tables_and_assignments_also_from_the_next_leader() {
    undisturbed(async || {
        let mut mesh = TestMesh::start(&["a", "b", "c"]).await;
        let leader = mesh.leader().await;
        let [follower, other] = mesh.others(&leader);
        let (mut agent, welcome) = TestAgent::open(&mesh, &follower, "edge", None).await;
        assert_eq!(welcome.lease_ms, 2_000);
        agent.stay_alive();
        agent.say(report(Vec::new())).await?;
        let has_table = |it: &TestAgent| it.tables.contains_key("n1");
        agent.hear("the node's table", has_table).await?;
        agent.is_renewed("the renewal").await?;

        assert_eq!(apply(&mesh, &other, "one").await.0, StatusCode::OK);
        agent.hear("a run", |it| it.to_run().len() == 1).await?;
        let id = agent.to_run().remove(0);
        assert_eq!(id.service, "shop/one/web");
        agent.say(report(vec![running(&id)])).await?;
        let holds = async || is_ready(&mesh, &other).await;
        try_until("a ready binding", LIMIT, holds).await?;

        mesh.stop(&leader).await;
        agent.is_renewed("a renewal by the next leader").await?;
        assert_eq!(apply(&mesh, &other, "two").await.0, StatusCode::OK);
        agent.hear("two runs", |it| it.to_run().len() == 2).await?;
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_whose_welcome_was_lost_is_not_taken_for_another() {
    let mut mesh = TestMesh::start(&["a"]).await;
    mesh.next_session = Some(7);
    let (first, welcome) = TestAgent::open(&mesh, "a", "edge", None).await;
    first.stay_alive();
    assert_eq!(welcome.session, 7);
    let again = TestAgent::follow_now(&mesh, "a", "edge", (None, None)).await;
    let (again, welcome) = again.unwrap();
    again.stay_alive();
    assert_eq!((welcome.session, welcome.goes_on), (7, false));
    mesh.next_session = Some(8);
    let other = TestAgent::follow_now(&mesh, "a", "edge", (None, None)).await;
    assert_eq!(other.err().unwrap().code(), Code::AlreadyExists);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_says_only_what_changed_once_it_has_said_all() {
    undisturbed(async || {
        let mesh = TestMesh::start(&["a", "b", "c"]).await;
        let leader = mesh.leader().await;
        let [follower, _] = mesh.others(&leader);
        let (mut agent, welcome) = TestAgent::open(&mesh, &follower, "edge", None).await;
        agent.stay_alive();
        agent.say(report(Vec::new())).await?;
        assert_eq!(apply(&mesh, &leader, "one").await.0, StatusCode::OK);
        agent.hear("a run", |it| it.to_run().len() == 1).await?;
        let id = agent.to_run().remove(0);
        let shows = async |is_shown: bool| {
            let holds = async || is_ready(&mesh, &leader).await == is_shown;
            try_until("the change", LIMIT, holds).await
        };
        let runs = Changes {
            instances: vec![running(&id)],
            ..Changes::default()
        };
        agent.say(FromAgent::Changes(runs.clone())).await?;
        shows(true).await?;
        let gone = Changes {
            gone: vec![id],
            ..Changes::default()
        };
        agent.say(FromAgent::Changes(gone)).await?;
        shows(false).await?;

        // A delta needs a full report before it.
        let session = Some(welcome.session);
        let (mut again, _) = TestAgent::open(&mesh, &follower, "edge", session).await;
        again.say(FromAgent::Changes(runs)).await?;
        assert_eq!(end_of(&mut again).await.code(), Code::InvalidArgument);
        mesh.end().await;
        Ok(())
    })
    .await;
}

pub(crate) async fn is_ready(mesh: &TestMesh, lead: &str) -> bool {
    let (_, list): (_, List<Binding>) = mesh.get(lead, "/v1/bindings").await;
    list.items.iter().any(|binding| binding.phase == "ready")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_says_other_facts_and_the_session_goes_on() {
    undisturbed(async || {
        let mesh = TestMesh::start(&["a"]).await;
        let (mut agent, welcome) = TestAgent::open(&mesh, "a", "edge", None).await;
        agent.stay_alive();
        agent.say(report(Vec::new())).await?;
        let carbon = |it: &TestAgent| it.tables.get("n1").map(|it| it.node.carbon_g_kwh);
        let before = facts().carbon_g_kwh as u32;
        agent
            .hear("its table", |it| carbon(it) == Some(Some(before)))
            .await?;
        for carbon_g_kwh in [before + 7, before + 9] {
            let newer = ClusterFacts {
                carbon_g_kwh: carbon_g_kwh.into(),
                ..facts()
            };
            agent.say(FromAgent::Facts(newer)).await?;
            let is_newer = |it: &TestAgent| carbon(it) == Some(Some(carbon_g_kwh));
            agent.hear("the new carbon intensity", is_newer).await?;
        }
        agent.is_renewed("a renewal").await?;

        // It is started again, with the first facts.
        let session = Some(welcome.session);
        let (mut agent, again) = TestAgent::open(&mesh, "a", "edge", session).await;
        ensure(again.session == welcome.session, "it was lost meanwhile")?;
        agent
            .hear("its table", |it| carbon(it) == Some(Some(before)))
            .await?;
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_cluster_is_lost_and_comes_back_with_a_new_session() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let (mut agent, first) = TestAgent::open(&mesh, "a", "edge", None).await;
        let session = Some(first.session);
        let state = async || {
            let clusters: Vec<Cluster> = mesh.list("a", "/v1/clusters").await;
            clusters[0].state.clone()
        };
        let (_, again) = TestAgent::open(&mesh, "a", "edge", session).await;
        let same = again.session == first.session;
        ensure(same && state().await == "ready", "lost too early")?;
        // A leader that slept blames nobody.
        let holds = async || state().await == "lost";
        try_until("its loss", LIMIT, holds).await?;

        // The stream may have ended by itself.
        let _ = agent.say(report(Vec::new())).await;
        assert_eq!(end_of(&mut agent).await.code(), Code::Aborted);
        let (_, next) = TestAgent::open(&mesh, "a", "edge", session).await;
        assert_ne!(next.session, first.session);
        ensure(state().await == "ready", "lost at once")?;
        mesh.end().await;
        Ok(())
    })
    .await;
}

/// A node's number, and what its agent says of it.
async fn standing(agent: &mut TestAgent) -> Result<(u32, Conditions), String> {
    agent.say(report(Vec::new())).await?;
    let has_table = |it: &TestAgent| it.tables.contains_key("n1");
    agent.hear("the node's table", has_table).await?;
    let table = &agent.tables["n1"];
    let number = table.node.number;
    let mut words = table.mesh.prefix6.network().segments();
    (words[5], words[7]) = (number as u16, 2);
    let conditions = Conditions {
        nodes: vec![NodeCoordinate {
            node: number,
            coordinate: Coordinate {
                at_us: [1_000 * number as i32, 0, 0],
                height_us: 50,
                error_permille: 90,
            },
        }],
        loads: vec![BackendLoad {
            addr6: words.into(),
            percent: 40,
        }],
        ..Conditions::default()
    };
    Ok((number, conditions))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_clusters_conditions_reach_another_on_another_lead_and_no_log() {
    undisturbed(async || {
        let mesh = TestMesh::start(&["a", "b", "c"]).await;
        let leader = mesh.leader().await;
        let [first, second] = mesh.others(&leader);
        let follow = |lead, cluster| TestAgent::follow(&mesh, lead, cluster, None);
        let (mut edge, _) = follow(&first, "edge").await.unwrap();
        let (mut fog, _) = follow(&second, "fog").await.unwrap();
        edge.stay_alive();
        fog.stay_alive();
        let (number, of_edge) = standing(&mut edge).await?;
        let (other, of_fog) = standing(&mut fog).await?;
        let is_peer = |it: &TestAgent| {
            let mut peers = it.tables["n1"].peers.iter();
            peers.any(|peer| peer.number == number)
        };
        fog.hear("a table with the other as a peer", is_peer)
            .await?;
        let index = fog.tables["n1"].revision.index;
        // Claims about another cluster's node are dropped.
        let lies = Conditions {
            nodes: vec![NodeCoordinate {
                node: other,
                ..of_edge.nodes[0]
            }],
            ..Conditions::default()
        };
        let claimed = of_edge.clone().joined(lies);
        while fog.conditions.nodes != of_edge.nodes {
            assert!(fog.conditions.nodes.len() <= 1, "{:?}", fog.conditions);
            fog.conditions = Conditions::default();
            edge.say(FromAgent::Conditions(claimed.clone())).await?;
            fog.say(FromAgent::Conditions(of_fog.clone())).await?;
            let mut heard = false;
            let once = |_: &TestAgent| std::mem::replace(&mut heard, true);
            fog.hear("the conditions", once).await?;
        }
        assert!(
            fog.conditions.loads.is_empty(),
            "no table names that backend: {:?}",
            fog.conditions
        );
        let still = fog.tables["n1"].revision.index;
        mesh.end().await;
        ensure(still == index, "a new table")
    })
    .await;
}

/// Skips messages until the stream ends, and returns its status.
async fn end_of(agent: &mut TestAgent) -> Status {
    loop {
        match timeout(LIMIT, agent.inbound.message()).await.unwrap() {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the stream ended without a word"),
            Err(status) => return status,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_that_is_cut_off_closes_its_streams_and_another_takes_them() {
    undisturbed(async || {
        let mut mesh = TestMesh::with_long_lease(&["a", "b", "c"]).await;
        let leader = mesh.leader().await;
        let [deaf, other] = mesh.others(&leader);
        let (mut agent, welcome) = TestAgent::open(&mesh, &deaf, "edge", None).await;
        let session = Some(welcome.session);

        // A follower that nobody reaches cannot know what is new.
        mesh.hears(&deaf, false);
        // It still sends, so it may win an election that a stalled machine causes.
        wait_until("its staleness or election", LIMIT, async || {
            let it = status(&mesh, &deaf).await;
            it.stale || it.leader.as_ref() == Some(&deaf)
        })
        .await;
        ensure(
            status(&mesh, &other).await.leader.as_ref() == Some(&leader),
            "the leader changed",
        )?;
        let ended = end_of(&mut agent).await;
        assert_eq!(ended.code(), Code::Unavailable, "{ended:?}");
        assert!(ended.message().contains("lost contact"), "{ended:?}");
        let (mut agent, _) = TestAgent::open(&mesh, &leader, "edge", session).await;

        // A leader without a majority cannot, either.
        agent.stay_alive();
        mesh.stop(&other).await;
        mesh.stop(&deaf).await;
        let ended = end_of(&mut agent).await;
        assert_eq!(ended.code(), Code::Unavailable, "{ended:?}");
        assert!(ended.message().contains("lost contact"), "{ended:?}");
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_report_has_bounds() {
    let mesh = TestMesh::with_long_lease(&["a"]).await;
    let nodes: Vec<String> = (0..=1_000).map(|node| format!("n{node}")).collect();
    let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
    let id = |epoch| InstanceId {
        service: "shop/one/web".to_owned(),
        instance: 0,
        epoch,
    };
    let mut long = running(&id(1));
    long.reason = "x".repeat(17 << 20);
    let many = Changes {
        gone: (0..=1_000).map(id).collect(),
        ..Changes::default()
    };
    let mut session = None;
    for (message, code, why) in [
        (
            report_of(&nodes, Vec::new()),
            Code::InvalidArgument,
            "1001 nodes",
        ),
        (
            FromAgent::Changes(many),
            Code::InvalidArgument,
            "send a full report",
        ),
        (report(vec![long]), Code::OutOfRange, "too large"),
    ] {
        let (mut agent, welcome) = TestAgent::open(&mesh, "a", "edge", session).await;
        session = Some(welcome.session);
        agent.say(report(Vec::new())).await.unwrap();
        agent.say(message).await.unwrap();
        let ended = end_of(&mut agent).await;
        assert_eq!(ended.code(), code, "{ended:?}");
        assert!(ended.message().contains(why), "{ended:?}");
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_speaks_only_for_its_own_cluster() {
    let mesh = TestMesh::elected(&["a"]).await;
    let refused = TestAgent::follow(&mesh, "a", "cloud", None).await;
    let status = refused.err().unwrap();
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    assert!(status.message().contains("edge"), "{status:?}");
    let (_, list): (_, List<Cluster>) = mesh.get("a", "/v1/clusters").await;
    assert!(list.items.is_empty());
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_changes_leads_is_told_only_what_is_new() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a", "b", "c"]).await;
        let leader = mesh.leader().await;
        let [one, other] = mesh.others(&leader);
        let (mut agent, welcome) = TestAgent::open(&mesh, &one, "edge", None).await;
        assert!(!welcome.goes_on && !welcome.orders_stand);
        agent.stay_alive();
        agent.say(report(Vec::new())).await?;
        assert_eq!(apply(&mesh, &other, "one").await.0, StatusCode::OK);
        agent.hear("a run", |it| it.to_run().len() == 1).await?;
        let has_table = |it: &TestAgent| it.tables.contains_key("n1");
        agent.hear("the node's table", has_table).await?;
        let known = agent.assignments.revision;
        let up_to = |it: &TestAgent| it.reached.as_ref().map(|it| it.state);
        agent
            .hear("that this was all", |it| up_to(it) >= Some(known))
            .await?;
        let known = (Some(welcome.session), agent.reached.clone());
        drop(agent);

        let (mut agent, welcome) = TestAgent::go_on(&mesh, &other, "edge", known.clone())
            .await
            .unwrap();
        assert!(welcome.goes_on && welcome.orders_stand);
        agent.stay_alive();
        let more = |it: &TestAgent| it.reached.is_some();
        agent.hear("that there is no more", more).await?;
        assert!(agent.to_run().is_empty() && agent.tables.is_empty());
        assert_eq!(apply(&mesh, &one, "two").await.0, StatusCode::OK);
        agent.hear("two runs", |it| it.to_run().len() == 2).await?;
        drop(agent);

        // It was not told of the second.
        let (mut agent, welcome) = TestAgent::go_on(&mesh, &one, "edge", known).await.unwrap();
        assert!(welcome.goes_on && !welcome.orders_stand);
        agent.hear("two runs", |it| it.to_run().len() == 2).await?;
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_from_before_the_floor_is_refused_with_the_remedy() {
    let mut mesh = TestMesh::elected(&["a"]).await;
    mesh.agent_version = "0.4.0";
    let refusal = TestAgent::follow(&mesh, "a", "edge", None)
        .await
        .err()
        .unwrap();
    assert!(
        refusal.message().contains("upgrade and restart it"),
        "{refusal}"
    );
    mesh.end().await;
}
