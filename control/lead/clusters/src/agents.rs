//! The gRPC service for agents: one stream per cluster, on whichever lead the agent dialled.
//!
//! ```text
//!  Hello --> register (log) --> Welcome
//!     |-- Report, Changes --> newest only --> what changed of it --> log; also when the last one gets old
//!     |-- Facts  --> newest only --> log, in the same session
//!     |-- Volumes --> newest only --> log, whenever the Knowledge Base differs
//!     |-- Exports, Goals --> newest only --> the difference --> log --> Addresses, GoalStates
//!     |-- Alive  --> newest only --> the leader's leases --> Renewed
//!     |-- Conditions --> newest only --> the leader's board --> Conditions of the mesh
//!     |-- Usage  --> newest only --> the leader's monitor
//!     |-- Record --> log, if it is newer than the leads' own
//!     '-- the replica changes    --> what is new of Assignments, Tables and Records
//! ```
//!
//! A stream ends when its session does (the cluster was lost, or its agent came back on another lead), and when this
//! lead is out of touch with the others; the agent dials again. While there is no leader reports and renewals wait,
//! and nothing is withdrawn.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use control_api::{
    protocol::{self, Protocol},
    stream::{
        FromAgent, Hello, ResumePoint, SESSION_BITS, ToAgent, Welcome, lead_door_server::LeadDoor,
        new_session,
    },
};
use control_model::{
    facts::ClusterFacts,
    name::Name,
    placement::Total,
    report::{Changes, Report},
    usage::Usage,
    volume::VolumeReport,
};
use control_state::{
    base::KnowledgeBase,
    clusters::ClusterState,
    command::Command,
    mode::Mode,
    outcome::Refusal,
    query::{fencing, relearning},
};
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use netmanager_api::conditions::{Conditions, REPEAT};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use weft_identity::{CertificateInfo, Identity};
use weft_lead_access::limits::Limits;
use weft_lead_leader::{
    Lead,
    ask::{Answer, Ask, AskError},
};

use self::tables::SentState;
use crate::{
    grpc::{HELLO, cluster_of, commit, refused, unavailable},
    lost_history::Witness,
    state::Clusters,
};

mod conditions;
mod declared;
mod facts;
mod records;
mod report;
mod tables;
mod volumes;
#[cfg(test)]
mod work;

/// Messages that wait for a slow agent.
const QUEUE: usize = 16;
/// Number of changes that may follow a full report, however small it was.
const CHANGED: usize = 1_000;
/// An agent that is sent nothing gets a newer resume point only this often. In a large mesh the log always moves.
const RESUME_POINT_INTERVAL: Duration = Duration::from_secs(60);
/// Target rate of agent reconnections per second after a lead fails.
const RETURNS: u64 = 200;

type Sender = mpsc::Sender<Result<ToAgent, Status>>;

#[tonic::async_trait]
impl LeadDoor for Clusters {
    type FollowStream = ReceiverStream<Result<ToAgent, Status>>;

    async fn follow(
        &self,
        request: Request<Streaming<FromAgent>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let cluster = cluster_of(request.extensions().get::<Identity>())?;
        let shown = request.extensions().get::<Arc<CertificateInfo>>();
        let certificate_ends_ms = shown.map(|shown| shown.expires_ms);
        let limits = request.extensions().get::<Arc<Limits>>().cloned();
        let inbound = request.into_inner();
        let (outbound, messages) = mpsc::channel(QUEUE);
        let clusters = self.clone();
        let connected = self.lead.counters.stream();
        self.tasks.spawn(async move {
            let _connected = connected;
            let ended = tokio::select! {
                ended = session(&clusters, limits.as_deref(), &cluster, certificate_ends_ms, inbound, outbound.clone()) => ended,
                () = clusters.shutdown.cancelled() => Err(Status::unavailable("the lead is stopping")),
                () = clusters.lead.out_of_touch() => Err(Status::unavailable(
                    "this lead has lost contact with the other leads: connect to another lead",
                )),
            };
            if let Err(status) = ended {
                tracing::info!(%cluster, reason = status.message(), "a cluster's agent was disconnected from this lead");
                // The agent may be gone already.
                let _ = outbound.try_send(Err(status));
            }
        });
        Ok(Response::new(ReceiverStream::new(messages)))
    }
}

/// One agent's stream, until it ends.
async fn session(
    clusters: &Clusters,
    limits: Option<&Limits>,
    cluster: &Name,
    certificate_ends_ms: Option<u64>,
    mut inbound: Streaming<FromAgent>,
    outbound: Sender,
) -> Result<(), Status> {
    let lead = &clusters.lead;
    let first = timeout(HELLO, inbound.message());
    let first = first
        .await
        .map_err(|_| Status::deadline_exceeded("the agent sent no hello message"))?;
    let Some(FromAgent::Hello(mut hello)) = first? else {
        return Err(Status::invalid_argument(
            "the first message must be a hello",
        ));
    };
    if hello.cluster != cluster.as_str() {
        return Err(Status::permission_denied(format!(
            "the certificate is for cluster {cluster}, but the agent's hello names {:?}",
            hello.cluster
        )));
    }
    protocol::check_release("agent", &hello.version).map_err(Status::failed_precondition)?;
    if lead.mode() == Mode::BelowFloor {
        // This lead may only lag.
        lead.catch_up().await.map_err(unavailable)?;
    }
    if lead.mode() == Mode::BelowFloor {
        return Err(unavailable(AskError::BelowFloor));
    }
    let (is_blank, protocol) = (hello.revision.is_none(), hello.protocol);
    // The take-over has begun its first session.
    hello.session = hello.session.or(hello.term);
    hello.facts.set_details(std::mem::take(&mut hello.details));
    facts::check(&hello.facts)?;
    hello.facts.bound_namespaces();
    let (namespaces, total) = (hello.facts.namespaces.clone(), hello.facts.total);
    let is_mobile = hello.facts.is_mobile;
    let mut witness = Witness::new(&clusters.streams, cluster, lead.log_now_ms());
    let stamps = hello.records.clone();
    let in_hello = |base: &KnowledgeBase| {
        let in_stamps =
            || relearning::evidence_in_stamps(base, hello.revision?.0, stamps.as_ref()?);
        (relearning::evidence_in_revision(base.meta(), hello.revision?)).or_else(in_stamps)
    };
    witness.examine(lead, cluster, in_hello).await?;
    hello
        .reached
        .take_if(|it| clusters.start.may_have_lost(lead, cluster, it));
    let (mut welcome, mut sent) = register(lead, cluster, hello).await?;
    welcome.relays = clusters.has_relay.load(Ordering::Relaxed);
    (sent.is_blank_agent, sent.takes_patches) = (is_blank, protocol >= Protocol::OWN);
    let session = welcome.session;
    tracing::info!(%cluster, session, "an agent is connected to this lead");
    send(&outbound, ToAgent::Welcome(welcome)).await?;
    let _linked = clusters.calls.link(cluster, &outbound);
    let noting = async {
        if let Some(ends_ms) = certificate_ends_ms {
            note_certificate(lead, cluster, ends_ms).await;
        }
        std::future::pending().await
    };
    let (reports, newest_report) = watch::channel(None);
    let mut first_report = newest_report.clone();
    let keeping_records = async {
        match (stamps, first_report.changed().await) {
            (Some(stamps), Ok(())) => records::keep(lead, cluster, stamps, &outbound).await,
            _ => std::future::pending().await,
        }
    };
    let (volumes, newest_volumes) = watch::channel(None);
    let (alive, newest_alive) = watch::channel(None);
    let (conditions, newest_conditions) = watch::channel(Conditions::default());
    let (facts, newest_facts) = watch::channel(None);
    let (reached, resume_point) = watch::channel(None);
    let (declared, newest_declared) = watch::channel(declared::Inbox::default());
    let heard = LatestMessages {
        declared,
        reports,
        alive,
        conditions,
        facts,
        namespaces,
        total,
        is_mobile,
        volumes,
        usage: watch::Sender::default(),
    };
    let exchange = conditions::Exchange::new(lead, cluster, session, heard.usage.subscribe());
    let (id, outbound) = ((cluster, session), &outbound);
    // A wake-up polls only the part that it is for.
    let mut parts = FuturesUnordered::from_iter([
        repeat(lead, cluster, &heard, welcome.lease()).boxed(),
        noting.boxed(),
        keeping_records.boxed(),
        listen(lead, limits, cluster, inbound, &heard).boxed(),
        exchange.run(newest_conditions, outbound).boxed(),
        report::keep(lead, limits, id, newest_report, witness).boxed(),
        facts::keep(lead, limits, id, newest_facts).boxed(),
        volumes::keep(lead, limits, id, newest_volumes).boxed(),
        declared::keep(lead, limits, id, newest_declared, outbound).boxed(),
        renew(lead, id, newest_alive, outbound, &resume_point).boxed(),
        push(clusters, id, outbound, sent, &reached).boxed(),
    ]);
    parts.next().await.unwrap_or(Ok(()))
}

async fn send(outbound: &Sender, message: ToAgent) -> Result<(), Status> {
    let gone = |_| Status::cancelled("the agent disconnected");
    outbound.send(Ok(message)).await.map_err(gone)
}

/// Resumes the agent's session or starts a new one. Also returns the state that the agent already has.
async fn register(
    lead: &Lead,
    cluster: &Name,
    mut hello: Hello,
) -> Result<(Welcome, SentState), Status> {
    lead.catch_up().await.map_err(unavailable)?;
    let term = hello.term.unwrap_or(0);
    let successor = |base: &KnowledgeBase| {
        base.clusters()
            .get(cluster)
            .filter(|it| it.term() != term)
            .map(|it| it.successor.clone())
    };
    if let Some(successor) = lead.replica.read(successor) {
        let other = successor.map_or("the host that has joined".to_owned(), |it| {
            format!("node {}", it.node)
        });
        return Err(Status::aborted(format!(
            "{other} is the agent of cluster {cluster} now; a cluster has one agent at a time: see take-over in workers.md"
        )));
    }
    if term != 0
        && !lead
            .replica
            .read(|base| base.clusters().contains_key(cluster))
    {
        return Err(Status::aborted(format!(
            "cluster {cluster} is unknown here, and this agent has only taken over from another: restore a backup, or run weft join on the first host"
        )));
    }
    let present = (lead.replica).read(|base| Some(base.clusters().get(cluster)?.session));
    if present.is_some() && present == hello.next_session {
        // Its last welcome was lost.
        (hello.session, hello.reached) = (hello.next_session.take(), None);
    }
    let now_ms = lead.log_now_ms();
    let admits = |base: &KnowledgeBase| fencing::admits(base, cluster, hello.session, now_ms);
    if !lead.replica.read(admits) {
        return Err(Status::already_exists(format!(
            "cluster {cluster} already has another agent: if that one is gone, wait until its lease expires; an agent restarted with the same --state reconnects at once"
        )));
    }
    let (continued, says_the_same) = lead.replica.read(|base| {
        let known = base.clusters().get(cluster);
        let last = known.filter(|known| known.state == ClusterState::Ready);
        let session = last.map(|known| known.session);
        let says_the_same = known.is_some_and(|known| known.facts == hello.facts);
        (session.filter(|_| session == hello.session), says_the_same)
    });
    let session = match continued {
        Some(session) if says_the_same => session,
        _ => {
            // In another session the agent would take its cluster for lost.
            let is_trusted = lead
                .replica
                .read(|base| relearning::trusts_session(base, cluster));
            let forgotten = hello.session.filter(|_| is_trusted);
            let drawn = hello.next_session.filter(|it| it >> SESSION_BITS == 0);
            let session = continued
                .or(forgotten)
                .or(drawn)
                .unwrap_or_else(new_session);
            let is_known = lead
                .replica
                .read(|base| base.clusters().contains_key(cluster));
            let command = Command::RegisterCluster {
                cluster: cluster.clone(),
                session,
                facts: Box::new(hello.facts),
                term,
            };
            // A new cluster is audited; a returning agent is not.
            let command = match is_known {
                true => command,
                false => lead.sign(&format!("cluster:{cluster}"), command),
            };
            let index = commit(lead, command).await?;
            // The code below reads the local replica.
            lead.replica.reach(index, HELLO).await;
            session
        }
    };
    let ask = Ask::Renew {
        cluster: cluster.clone(),
        session,
        round_trip_ms: None,
    };
    lead.ask(ask).await.map_err(unavailable)?;
    let reached = hello.reached.filter(|_| continued.is_some());
    let (lease_ms, clusters, sent) = lead.replica.read(|base| {
        let lease_ms = base.meta().lease_ms();
        let sent = SentState::up_to(base, cluster, reached);
        (lease_ms, base.clusters().len(), sent)
    });
    let mut stamps = hello.records.iter().flatten();
    let (wants_records, awaits_restore) = lead.replica.read(|base| {
        let may_teach = |(app, stamp): (_, &u64)| {
            *stamp > base.recovery().stamp(app)
                || base.recovery().is_relearning() && *stamp < base.recovery().stamp(app)
        };
        (stamps.any(may_teach), base.recovery().awaits_restore())
    });
    let welcome = Welcome {
        session,
        lease_ms,
        spread_ms: clusters as u64 * 1_000 / RETURNS,
        protocol: Protocol::OWN,
        goes_on: sent.reached().is_some(),
        // The cluster must go on by itself until then.
        orders_stand: sent.orders_stand() || awaits_restore,
        wants_records,
        relays: false,
    };
    Ok((welcome, sent))
}

/// Records the expiry of the agent's certificate in the Knowledge Base.
async fn note_certificate(lead: &Lead, cluster: &Name, ends_ms: u64) {
    let is_new = lead.replica.read(|base| {
        let known = base.clusters().get(cluster);
        known.is_some_and(|known| known.certificate_ends_ms != Some(ends_ms))
    });
    if !is_new {
        return;
    }
    let command = Command::NoteCertificate {
        cluster: cluster.clone(),
        ends_ms,
    };
    if let Err(status) = commit(lead, command).await {
        // The next stream retries.
        tracing::debug!(%cluster, reason = status.message(), "failed to record the expiry of the agent's certificate");
    }
}

/// Waits for a stream's next round: until the replica [changes for its cluster](Lead::changes_for), or a resume point is due.
async fn next_round(changes: &mut watch::Receiver<()>) {
    // The lead keeps the sender for as long as there is a receiver.
    let _ = timeout(RESUME_POINT_INTERVAL, changes.changed()).await;
}

/// Waits until the feature level, or the cluster's assignments or volumes, may differ from those at (level, log index).
async fn orders_change(lead: &Lead, cluster: &Name, (level, index): (u32, u64)) {
    let mut changes = lead.changes_for(cluster);
    let differs = |base: &KnowledgeBase| {
        base.meta().level() != level
            || base.meta().index() != index && base.orders_changed(cluster, index)
    };
    while !lead.replica.read(differs) {
        next_round(&mut changes).await;
    }
}

/// The newest of each kind.
struct LatestMessages {
    declared: watch::Sender<declared::Inbox>,
    reports: watch::Sender<Option<Arc<Report>>>,
    /// The sequence number and the round trip.
    alive: watch::Sender<Option<(u64, u32)>>,
    conditions: watch::Sender<Conditions>,
    facts: watch::Sender<Option<ClusterFacts>>,
    /// Those of the hello, which later facts lack.
    namespaces: Option<BTreeSet<Name>>,
    /// From the hello; later facts lack it.
    total: Total,
    /// From the hello; later facts lack it.
    is_mobile: bool,
    volumes: watch::Sender<Option<Arc<[VolumeReport]>>>,
    usage: watch::Sender<Option<Usage>>,
}

/// Repeats an agent's last messages in its place, while it renews. A silent one may be at another lead by now.
async fn repeat(
    lead: &Lead,
    cluster: &Name,
    heard: &LatestMessages,
    lease: Duration,
) -> Result<(), Status> {
    let (mut renewal, mut silence, mut turn) = (None, Duration::ZERO, 0_u32);
    loop {
        tokio::time::sleep(REPEAT).await;
        let before = std::mem::replace(&mut renewal, *heard.alive.borrow());
        silence = (silence + REPEAT) * u32::from(before == renewal);
        if silence > lease / 3 + REPEAT {
            continue;
        }
        heard.reports.send_modify(|_| {});
        turn = (turn + 1) % lead.slowdown();
        let usage = heard.usage.borrow();
        // The answer has the loads of the backends that the cluster calls.
        if turn == 0 || !conditions::is_idle(usage.as_ref()) {
            heard.conditions.send_modify(|_| {});
        }
        if let Some(usage) = usage.as_ref().filter(|_| turn == 0) {
            lead.note_usage(cluster.clone(), usage.clone());
        }
    }
}

/// Reads the agent's messages; the newest of each kind counts.
async fn listen(
    lead: &Lead,
    limits: Option<&Limits>,
    cluster: &Name,
    mut inbound: Streaming<FromAgent>,
    heard: &LatestMessages,
) -> Result<(), Status> {
    // Nodes and instances changed since the last full report.
    let mut changed = 0;
    while let Some(message) = inbound.message().await? {
        if let Some(limits) = limits {
            limits.hear(cluster).await;
        }
        match message {
            FromAgent::Hello(_) => {
                return Err(Status::invalid_argument(
                    "the agent sent a second hello message on one stream",
                ));
            }
            FromAgent::Report(report) => {
                changed = 0;
                heard.reports.send_replace(Some(Arc::new(report)));
            }
            FromAgent::Changes(changes) => {
                changed += changes.len();
                take(&heard.reports, changes, changed)?;
            }
            FromAgent::Alive {
                sequence,
                round_trip_ms,
            } => {
                heard.alive.send_replace(Some((sequence, round_trip_ms)));
            }
            FromAgent::Conditions(conditions) => {
                heard.conditions.send_replace(conditions);
            }
            FromAgent::Exports(exports) => {
                declared::check_count(exports.services.len())?;
                // Ending the stream would cost the cluster its lease.
                if exports.clients.len() > declared::MAX_CLIENTS {
                    tracing::warn!(
                        %cluster,
                        limit = declared::MAX_CLIENTS,
                        help = "attach the pods of fewer namespaces",
                        "too many Kubernetes namespaces have pods attached to the mesh: pods in further namespaces cannot call mesh services"
                    );
                }
                heard
                    .declared
                    .send_modify(|it| it.exports = Some(Arc::new(exports)));
            }
            FromAgent::Goals(goals) => {
                declared::check_count(goals.len())?;
                heard
                    .declared
                    .send_modify(|it| it.goals = Some(Arc::new(goals)));
            }
            FromAgent::Volumes(volumes) => {
                heard.volumes.send_replace(Some(volumes.into()));
            }
            FromAgent::Facts(mut facts) => {
                facts.namespaces.clone_from(&heard.namespaces);
                facts.total = heard.total;
                facts.is_mobile = heard.is_mobile;
                facts::check(&facts)?;
                heard.facts.send_replace(Some(facts));
            }
            FromAgent::Record(sealed) => records::learn(lead, cluster, &sealed).await?,
            FromAgent::Usage(usage) => {
                let usage = usage.bounded();
                heard.usage.send_replace(Some(usage.clone()));
                lead.note_usage(cluster.clone(), usage);
            }
        }
    }
    Ok(())
}

/// Merges `changes` into the latest report, so that its consumer may skip versions.
fn take(
    reports: &watch::Sender<Option<Arc<Report>>>,
    changes: Changes,
    changed: usize,
) -> Result<(), Status> {
    let mut taken = Err(Status::invalid_argument(
        "the agent sent an incremental report before its first full report",
    ));
    reports.send_modify(|newest| {
        let Some(report) = newest else {
            return;
        };
        let report = Arc::make_mut(report);
        report.take(changes);
        // The message size bounds a full report; this bounds its growth through deltas.
        let most = report.nodes.len() + report.instances.len();
        taken = if changed > most.max(CHANGED) {
            Err(Status::invalid_argument(format!(
                "too many changes ({changed}) since the last full report of {most} nodes and instances: send a full report"
            )))
        } else {
            Ok(())
        };
    });
    taken
}

/// Forwards the latest heartbeat to the leader.
async fn renew(
    lead: &Lead,
    (cluster, session): (&Name, u64),
    mut newest: watch::Receiver<Option<(u64, u32)>>,
    outbound: &Sender,
    resume_point: &watch::Receiver<Option<ResumePoint>>,
) -> Result<(), Status> {
    let (mut sent_point, mut sent_leads) = (None, Vec::new());
    while newest.changed().await.is_ok() {
        let Some((sequence, round_trip_ms)) = *newest.borrow_and_update() else {
            continue;
        };
        let ask = Ask::Renew {
            cluster: cluster.clone(),
            session,
            round_trip_ms: Some(round_trip_ms),
        };
        match lead.ask(ask).await {
            Ok(Answer::Renewed) => {
                let (mut reached, mut leads) = (resume_point.borrow().clone(), lead.addresses());
                if std::mem::replace(&mut sent_point, reached.clone()) == reached {
                    reached = None;
                }
                if std::mem::replace(&mut sent_leads, leads.clone()) == leads {
                    leads.clear();
                }
                let is_routable = !leads.is_empty()
                    && lead.pod.borrow().as_ref().is_some_and(|it| !it.is_internal);
                send(
                    outbound,
                    ToAgent::Renewed {
                        sequence,
                        reached,
                        is_routable,
                        leads,
                    },
                )
                .await?;
            }
            Err(error @ AskError::SessionOver { .. }) => return Err(unavailable(error)),
            // The agent sees that nobody answers; its next Alive is tried again.
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(
                    %cluster,
                    %error,
                    help = "normal around an election; if it repeats, run weft lead list --stale and weft diagnose",
                    "failed to renew the cluster's lease with the leader after its agent's heartbeat"
                )
            }
        }
    }
    Ok(())
}

/// Sends updates whenever the replica changes, and publishes the resume point in `reached`.
async fn push(
    clusters: &Clusters,
    (cluster, session): (&Name, u64),
    outbound: &Sender,
    mut sent: SentState,
    reached: &watch::Sender<Option<ResumePoint>>,
) -> Result<(), Status> {
    let lead = &clusters.lead;
    let mut changes = lead.changes_for(cluster);
    // Stops would wait in the socket, and reach instances that the cluster is to keep when it returns.
    let checked = |message: ToAgent| {
        let is_order = matches!(message, ToAgent::Assignments(_) | ToAgent::Reordered(_));
        let may_keep = |base: &KnowledgeBase| {
            let known = base.clusters().get(cluster);
            base.clusters().is_lost(cluster) && known.is_some_and(|it| !it.replaced.is_empty())
        };
        // An agent that has been replaced must not carry out its successor's orders.
        let current = |base: &KnowledgeBase| {
            base.clusters()
                .get(cluster)
                .filter(|it| it.successor.is_some())
                .map(|it| it.session)
        };
        if let Some(current) = lead.replica.read(current).filter(|it| *it != session) {
            return Err(Refusal::StaleSession {
                cluster: cluster.clone(),
                current,
                named: session,
            });
        }
        match is_order && lead.replica.read(may_keep) {
            true => Err(Refusal::ClusterLost(cluster.clone())),
            false => Ok(message),
        }
    };
    let mut reached_at: Option<Instant> = None;
    loop {
        changes.mark_unchanged();
        let urgent = lead.replica.read(|base| sent.begin(base, cluster));
        let mut has_sent = urgent.is_some();
        if let Some(orders) = urgent {
            send(outbound, checked(orders).map_err(refused)?).await?;
        }
        while sent.is_looking() {
            let messages;
            (sent, messages) = look(clusters, cluster, sent).await?;
            has_sent |= !messages.is_empty();
            for message in messages {
                send(outbound, checked(message).map_err(refused)?).await?;
            }
        }
        let is_small = lead
            .replica
            .read(|base| base.clusters().anchors().is_none());
        if has_sent || is_small || reached_at.is_none_or(|it| it.elapsed() >= RESUME_POINT_INTERVAL)
        {
            reached.send_replace(sent.reached());
            reached_at = Some(Instant::now());
        }
        let earliest = Instant::now() + sent.pause;
        next_round(&mut changes).await;
        sleep_until(earliest).await;
    }
}

/// Computes the next updates. Large rounds take turns on the worker pool, so that a reconnection storm does not delay
/// Raft.
async fn look(
    clusters: &Clusters,
    cluster: &Name,
    mut sent: SentState,
) -> Result<(SentState, Vec<ToAgent>), Status> {
    let lead = &clusters.lead;
    if !sent.has_much() {
        let messages = lead.replica.read(|base| sent.look(base, cluster));
        return Ok((sent, messages));
    }
    let _turn = clusters.turns.acquire().await;
    let (replica, cluster) = (lead.replica.clone(), cluster.clone());
    let looked = lead.workers.work(move || {
        let messages = replica.read(|base| sent.look(base, &cluster));
        (sent, messages)
    });
    let looked = looked.await;
    looked.ok_or_else(|| Status::internal("failed to compute the nodes' tables"))
}
