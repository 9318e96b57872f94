//! The agent's one outbound stream, to any lead.
//!
//! The client tries the leads in turn from a random start. It moves on when a stream breaks or is not welcomed. It keeps
//! a stream that is silent, or has no renewal acknowledged for a whole lease, until a [`spare`] connection is open. The jittered back-off doubles up to
//! [`LONGEST_PAUSE`]. Incoming messages go to the engine. Only the newest report is sent; reports never queue.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use control_api::{
    protocol::Protocol,
    stream::{
        FromAgent, Hello, LeadDoorClient, MESSAGE_LIMIT, REPORT_AT_LEAST, ResumePoint,
        SealedRecord, ToAgent, Welcome, new_session,
    },
};
use control_model::{
    facts::ClusterFacts,
    name::{AppName, Name},
    placement::Total,
    report::Report,
    usage::Usage,
};
use netmanager_api::{
    backoff::{doubled, jittered, part_of, random},
    causes::chain,
    conditions::Conditions,
    dial::{AddressBook, HostPort},
    round_trip::allowance,
};
use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval, interval_at, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use weft_agent_driver::{
    VolumeList,
    declared::{self, Answers, Declarations},
    lease::now,
};

use self::{report_encoder::ReportEncoder, spare::Progress};
use crate::{
    calls::CallHandler,
    connector::{Connection, LeadConnector},
    event::Event,
    renewals::Renewals,
};

mod report_encoder;
mod spare;

/// A lead that sends more bytes than this between two renewals is busy: its acknowledgements wait behind them.
const BUSY_BYTES: u64 = 16 << 10;
/// Timeout for the welcome; the lead may have to wait for an election.
const WELCOME: Duration = Duration::from_secs(5);
/// The pause after a first failure.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
/// The longest pause of an agent that was never welcomed; for one that was see [`longest_pause`].
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// The longest pause in the largest mesh.
const MAX_CROWD_PAUSE: Duration = Duration::from_secs(15);

/// The engine's latest state for the leads.
#[derive(Clone, Debug, Default)]
pub struct Outbox {
    /// The newest report; `None` before the first.
    pub report: Option<Arc<Report>>,
    /// The newest state of the Knowledge Base that the agent has.
    pub revision: Option<(u64, u64)>,
    /// The session that the agent has.
    pub session: Option<u64>,
    pub records: Arc<BTreeMap<AppName, SealedRecord>>,
    pub volumes: VolumeList,
    /// The newest usage.
    pub usage: Option<Arc<Usage>>,
}

/// Keeps a stream to one lead, and fails over to the next.
#[derive(Debug)]
pub struct LeadClient {
    pub leads: AddressBook,
    /// Set if this agent has taken over from another.
    pub term: Option<u64>,
    /// The length of the lease before this agent started.
    pub last_lease: Option<Duration>,
    pub lines: Arc<dyn LeadConnector>,
    pub cluster: String,
    pub facts: watch::Receiver<ClusterFacts>,
    /// The namespaces that the cluster accepts, so that the leads send nothing of the others.
    pub namespaces: Option<BTreeSet<Name>>,
    /// The part of the cluster that is lent, so that the leads plan within it.
    pub total: Total,
    pub outbox: watch::Receiver<Outbox>,
    /// Load, coordinates and candidates to send. Notifies on repeats as well as on changes.
    pub conditions: watch::Receiver<Conditions>,
    pub events: mpsc::Sender<Event>,
    /// Serves log and exec calls, if the driver supports them.
    pub calls: Option<CallHandler>,
    /// The cluster's own objects, where it has any.
    pub declared: Option<Declarations>,
}

#[derive(Debug, thiserror::Error)]
enum DisconnectReason {
    #[error("failed to connect to the lead")]
    Connect(#[source] tonic::transport::Error),
    #[error("the lead refused the agent's connection: {}", .0.message())]
    Refused(Box<tonic::Status>),
    #[error("the lead did not answer the agent's handshake within {} s", .0.as_secs())]
    Unwelcome(Duration),
    #[error(
        "the lead is older than 0.5.0, and this release works only with 0.5.0 or later: upgrade the leads"
    )]
    TooOld,
    #[error("protocol error: the lead's first message is not a handshake reply")]
    Form,
    #[error("the connection to the lead broke: {}", .0.message())]
    Broke(Box<tonic::Status>),
    #[error("the lead closed the agent's connection")]
    Ended,
    #[error("the lead acknowledged no renewal of the cluster's lease within {0:?}")]
    Unrenewed(Duration),
    #[error("the lead does not answer, and a new connection is open")]
    Replaced(Box<Connection>),
    #[error("the agent is stopping")]
    Over,
}

impl DisconnectReason {
    /// A status says only "transport error" where TLS has failed, as for a revoked certificate.
    fn cause(&self) -> Option<String> {
        let error: &dyn std::error::Error = match self {
            Self::Refused(status) | Self::Broke(status) => status,
            _ => self,
        };
        error.source().map(chain)
    }
}

impl LeadClient {
    /// Follows leads until `shutdown`.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let mut pause = SHORTEST_PAUSE;
        let mut longest = self.last_lease.map_or(LONGEST_PAUSE, longest_pause);
        let (mut failures, mut is_revoked) = (0, false);
        let known = self.leads.known();
        let answered = self
            .leads
            .last_answered()
            .and_then(|lead| known.iter().position(|it| *it == lead));
        let mut next = answered.unwrap_or(random() as usize % known.len());
        let (mut reached, mut spare) = (None, None::<Connection>);
        let mut next_session = new_session();
        loop {
            let leads = self.leads.all();
            let lead = spare
                .as_ref()
                .map_or(&leads[next % leads.len()], |it| &it.address)
                .clone();
            let mut followed = None;
            let parting = tokio::select! {
                () = shutdown.cancelled() => return,
                parting = self.follow(&lead, (spare.take(), next_session), &mut reached, &mut followed) => parting,
            };
            if matches!(parting, DisconnectReason::Over) {
                return;
            }
            let cause = parting.cause();
            // While all leads are down, log once per lead and then stay quiet.
            let is_news = followed.is_some() || failures < self.leads.known().len();
            // HTTP/2 keeps only the text of a TLS alert.
            if (cause.as_ref()).is_some_and(|it| it.ends_with("alert: CertificateRevoked")) {
                if !std::mem::replace(&mut is_revoked, true) {
                    tracing::error!(
                        %lead,
                        help = "instances keep running, and reach no other cluster; to come back, run weft join with a new string from weft cluster join-string",
                        "the leads have revoked this agent's certificate"
                    );
                }
            } else if is_news {
                tracing::warn!(
                    %lead,
                    reason = %parting,
                    cause,
                    help = "instances keep running, and the agent tries the other leads; unless it connects soon, start the lead, open its port or correct --lead, and run weft diagnose",
                    "the agent failed to connect to or was disconnected from a lead"
                );
            } else {
                tracing::debug!(%lead, reason = %parting, cause, "the agent failed to connect to or was disconnected from a lead");
            }
            let is_outdated = match &parting {
                // Leads that wait for a restore refuse a successor too, and for longer than its instances should wait.
                DisconnectReason::Refused(it) if it.code() == tonic::Code::Aborted => {
                    failures < self.leads.known().len()
                }
                DisconnectReason::Refused(it) => it.code() == tonic::Code::AlreadyExists,
                _ => false,
            };
            if is_outdated && self.events.send(Event::Outdated).await.is_err() {
                return;
            }
            failures += 1;
            let mut wait = Duration::ZERO;
            if let Some(followed) = followed {
                (pause, failures, next_session) = (SHORTEST_PAUSE, 0, new_session());
                // The many agents of a large mesh dial less often, and the leads wait longer for them.
                let (lease, spread) = (followed.welcome.lease(), followed.welcome.spread());
                longest = longest_pause(lease).max((spread / 4).min(MAX_CROWD_PAUSE));
                wait = part_of(followed.spread(now()), random());
                if self.events.send(Event::Parted).await.is_err() {
                    return;
                }
            }
            if let DisconnectReason::Replaced(connection) = parting {
                spare = Some(*connection);
                continue;
            }
            wait += jittered(pause, random());
            // The list may have changed meanwhile.
            let leads = self.leads.all();
            next = leads.iter().position(|it| *it == lead).unwrap_or(next) + 1;
            // A guess costs no pause, since the known addresses have a lease to keep.
            if (self.leads.known().len()..leads.len()).contains(&next) {
                continue;
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(wait) => {}
            }
            pause = doubled(pause, longest);
        }
    }

    /// Runs one stream to its end. Sets `followed` if the lead welcomed it.
    async fn follow(
        &mut self,
        lead: &HostPort,
        (spare, next_session): (Option<Connection>, u64),
        reached: &mut Option<ResumePoint>,
        followed: &mut Option<LastLease>,
    ) -> DisconnectReason {
        let connection = match spare {
            Some(connection) => connection,
            None => match Connection::open(lead, self.lines.clone()).await {
                Ok(connection) => connection,
                Err(error) => return DisconnectReason::Connect(error),
            },
        };
        match self.open(&connection, reached.clone(), next_session).await {
            Ok(mut stream) => {
                if !stream.welcome.goes_on {
                    *reached = None;
                }
                tracing::info!(%lead, session = stream.welcome.session, "connected to a lead");
                let event = Event::Welcomed {
                    welcome: stream.welcome,
                    sent: stream.greeted,
                };
                if self.events.send(event).await.is_err() {
                    return DisconnectReason::Over;
                }
                let ended = self.exchange(&connection, &mut stream, reached).await;
                if let Some(declared) = &mut self.declared {
                    declared.reset();
                }
                *followed = Some(LastLease {
                    welcome: stream.welcome,
                    counted: stream.renewals.counted,
                });
                match ended {
                    Ok(()) => DisconnectReason::Ended,
                    Err(parting) => parting,
                }
            }
            Err(parting) => parting,
        }
    }

    /// Says hello and waits for the welcome.
    async fn open(
        &mut self,
        connection: &Connection,
        reached: Option<ResumePoint>,
        next_session: u64,
    ) -> Result<Stream, DisconnectReason> {
        let mut client = LeadDoorClient::new(connection.channel.clone())
            .max_decoding_message_size(MESSAGE_LIMIT)
            .max_encoding_message_size(MESSAGE_LIMIT);
        let (sender, receiver) = mpsc::channel(8);
        let outbox = self.outbox.borrow().clone();
        let mut facts = self.facts.borrow_and_update().clone();
        facts.namespaces.clone_from(&self.namespaces);
        facts.total = self.total;
        let details = facts.take_details();
        let stamps = (outbox.records.iter()).map(|(app, it)| (app.clone(), it.stamp));
        let hello = FromAgent::Hello(Hello {
            cluster: self.cluster.clone(),
            facts,
            details,
            session: outbox.session,
            next_session: Some(next_session),
            revision: outbox.revision,
            reached,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            protocol: Protocol::OWN,
            term: self.term,
            records: Some(stamps.collect()),
        });
        let greeted = now();
        sender
            .try_send(hello)
            .expect("the channel is new and has room for eight");
        let welcome = async {
            let response = client.follow(ReceiverStream::new(receiver)).await;
            let mut messages = response.map_err(refused)?.into_inner();
            let first = messages.message().await.map_err(refused)?;
            match first.ok_or(DisconnectReason::Ended)? {
                ToAgent::Welcome(it) if it.protocol < Protocol::OLDEST => {
                    Err(DisconnectReason::TooOld)
                }
                ToAgent::Welcome(welcome) => Ok((welcome, messages)),
                _ => Err(DisconnectReason::Form),
            }
        };
        let limit = WELCOME + allowance(connection.round_trip);
        let (welcome, messages) = timeout(limit, welcome)
            .await
            .map_err(|_| DisconnectReason::Unwelcome(limit))??;
        let round_trip = connection.round_trip.min(now() - greeted);
        for record in outbox.records.values().filter(|_| welcome.wants_records) {
            let sent = sender.send(FromAgent::Record(record.sealed.clone()));
            let sent = timeout(welcome.lease() + allowance(round_trip), sent)
                .await
                .ok();
            sent.and_then(Result::ok).ok_or(DisconnectReason::Ended)?;
        }
        Ok(Stream {
            renewals: Renewals::new(welcome.lease(), greeted, round_trip),
            welcome,
            greeted,
            sender,
            messages,
        })
    }

    fn answered(&self, change: impl FnOnce(&mut Answers)) {
        if let Some(declared) = &self.declared {
            declared.answers.send_modify(change);
        }
    }

    /// Talks until the stream ends (`Ok`) or breaks.
    async fn exchange(
        &mut self,
        connection: &Connection,
        stream: &mut Stream,
        reached: &mut Option<ResumePoint>,
    ) -> Result<(), DisconnectReason> {
        let (lead, lease) = (&connection.address, stream.welcome.lease());
        let progress_of = |renewals: &Renewals, is_overdue| Progress {
            counted: renewals.counted,
            allowance: renewals.allowance(),
            is_overdue,
        };
        let (progress, watched) = watch::channel(progress_of(&stream.renewals, false));
        let ways = (self.leads.clone(), self.lines.clone());
        let mut spare = pin!(spare::dial(ways, (connection, stream.welcome), watched));
        let mut heard_bytes = 0;
        let mut alive = interval((lease / 3).max(Duration::from_millis(10)));
        let mut remind = interval_at(
            tokio::time::Instant::now() + REPORT_AT_LEAST,
            REPORT_AT_LEAST,
        );
        alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut encoder = ReportEncoder::default();
        let mut orders = Vec::new();
        let mut has_new_facts = false;
        let mut declaration = None;
        let (mut volumes, mut sent_volumes): (VolumeList, VolumeList) = (None, None);
        let mut has_new_conditions = false;
        let mut usage: Option<Arc<Usage>> = None;
        let mut has_new_usage = false;
        let (mut sent_conditions, mut sent_usage) = (None, None::<Arc<Usage>>);
        self.outbox.mark_changed();
        // The lead's answer lists the relays.
        self.conditions.mark_changed();
        loop {
            tokio::select! {
                message = stream.messages.message() => {
                    let Some(message) = message.map_err(|status| DisconnectReason::Broke(Box::new(status)))? else {
                        return Ok(());
                    };
                    let event = match message {
                        ToAgent::Welcome(_) => return Err(DisconnectReason::Form),
                        ToAgent::Renewed { sequence, reached: newer, leads, is_routable } => {
                            match is_routable {
                                true => self.leads.replace(leads),
                                false => self.leads.learn(lead, leads),
                            }
                            // All earlier messages have already gone to the engine.
                            if newer.is_some() {
                                *reached = newer;
                            }
                            let sent = stream.renewals.counted(sequence, now());
                            progress.send_replace(progress_of(&stream.renewals, false));
                            match sent {
                                Some(sent) => Event::Renewed { lease, sent },
                                None => continue,
                            }
                        }
                        ToAgent::Assignments(assignments) => {
                            orders.clone_from(&assignments.list);
                            Event::Ordered(assignments)
                        }
                        ToAgent::Reordered(patch) => {
                            let assignments = patch.apply(orders);
                            orders = assignments.list.clone();
                            Event::Ordered(assignments)
                        }
                        ToAgent::Tables(tables) => Event::Tabled(tables),
                        ToAgent::Patch(patch) => Event::Patched(patch),
                        ToAgent::Record(app, record) => Event::Record(app, record),
                        ToAgent::Conditions(conditions) => Event::Conditions(conditions),
                        ToAgent::Addresses(addresses) => {
                            self.answered(|it| it.addresses = addresses);
                            continue;
                        }
                        ToAgent::Imports(imports) => {
                            self.answered(|it| it.imports = Some(imports));
                            continue;
                        }
                        ToAgent::Names(names) => {
                            self.answered(|it| it.names = Some(names));
                            continue;
                        }
                        ToAgent::Elected(at_ms) => {
                            self.answered(|it| it.elected_ms = Some(at_ms));
                            continue;
                        }
                        ToAgent::GoalStates(goals) => {
                            self.answered(|it| it.goals = goals);
                            continue;
                        }
                        ToAgent::Call(call) => {
                            if let Some(calls) = &self.calls {
                                calls.answer(lead.clone(), self.lines.clone(), call);
                            }
                            continue;
                        }
                    };
                    self.events.send(event).await.map_err(|_| DisconnectReason::Over)?;
                }
                spare = &mut spare => return Err(DisconnectReason::Replaced(Box::new(spare))),
                _ = alive.tick() => {
                    let (now, before) = (now(), std::mem::replace(&mut heard_bytes, connection.heard.bytes()));
                    let is_overdue = |leases| heard_bytes - before < BUSY_BYTES && stream.renewals.is_overdue(leases, now);
                    if is_overdue(2) {
                        return Err(DisconnectReason::Unrenewed(2 * lease));
                    }
                    progress.send_replace(progress_of(&stream.renewals, is_overdue(1)));
                    if let Ok(permit) = stream.sender.try_reserve() {
                        let (sequence, round_trip_ms) = stream.renewals.send(now);
                        permit.send(FromAgent::Alive { sequence, round_trip_ms });
                    }
                }
                _ = remind.tick() => self.outbox.mark_changed(),
                // Without a watched configuration file the facts never change.
                Ok(()) = self.facts.changed() => has_new_facts = true,
                permit = stream.sender.reserve(), if has_new_facts => {
                    let permit = permit.map_err(|_| DisconnectReason::Ended)?;
                    permit.send(FromAgent::Facts(self.facts.borrow_and_update().clone()));
                    has_new_facts = false;
                }
                Some(next) = declared::next(self.declared.as_mut()), if declaration.is_none() => declaration = Some(next),
                permit = stream.sender.reserve(), if declaration.is_some() => {
                    let permit = permit.map_err(|_| DisconnectReason::Ended)?;
                    permit.send(declaration.take().expect("the branch runs only with one"));
                }
                permit = stream.sender.reserve(), if volumes != sent_volumes => {
                    let permit = permit.map_err(|_| DisconnectReason::Ended)?;
                    if let Some(volumes) = &volumes {
                        permit.send(FromAgent::Volumes(volumes.to_vec()));
                    }
                    sent_volumes.clone_from(&volumes);
                }
                changed = self.conditions.changed() => {
                    changed.map_err(|_| DisconnectReason::Over)?;
                    has_new_conditions = true;
                }
                permit = stream.sender.reserve(), if has_new_conditions => {
                    let permit = permit.map_err(|_| DisconnectReason::Ended)?;
                    let conditions = self.conditions.borrow_and_update().clone();
                    if sent_conditions.replace(conditions.clone()).as_ref() != Some(&conditions) {
                        permit.send(FromAgent::Conditions(conditions));
                    }
                    has_new_conditions = false;
                }
                permit = stream.sender.reserve(), if has_new_usage => {
                    let permit = permit.map_err(|_| DisconnectReason::Ended)?;
                    let is_known = |usage: &Usage| sent_usage.as_ref().is_some_and(|it| it.is_near(usage));
                    if let Some(usage) = usage.as_ref().filter(|it| !is_known(it)) {
                        permit.send(FromAgent::Usage((**usage).clone()));
                        sent_usage = Some(usage.clone());
                    }
                    has_new_usage = false;
                }
                changed = self.outbox.changed() => {
                    changed.map_err(|_| DisconnectReason::Over)?;
                    let outbox = self.outbox.borrow_and_update().clone();
                    volumes = outbox.volumes;
                    has_new_usage |= usage.as_ref().map(Arc::as_ptr) != outbox.usage.as_ref().map(Arc::as_ptr);
                    usage = outbox.usage;
                    if let Some(report) = outbox.report.filter(|newest| !encoder.knows(newest)) {
                        let (message, encoded) = encoder.next(report, now());
                        // A full queue means a slow lead. The next report or reminder covers this one.
                        if stream.sender.try_send(message).is_ok() {
                            encoder.mark_sent(encoded);
                        } else {
                            remind.reset_after(lease / 3);
                        }
                    }
                }
            }
        }
    }
}

/// The lease state of the last welcomed stream.
#[derive(Debug)]
struct LastLease {
    welcome: Welcome,
    /// Send time of the last acknowledged renewal.
    counted: Instant,
}

impl LastLease {
    /// The window over which a failed lead's agents spread their reconnects; at most half of the remaining lease.
    fn spread(&self, now: Instant) -> Duration {
        let had = now.saturating_duration_since(self.counted);
        let left = self.welcome.lease().saturating_sub(had);
        self.welcome.spread().min(left / 2)
    }
}

/// A welcomed stream.
struct Stream {
    welcome: Welcome,
    greeted: Instant,
    renewals: Renewals,
    sender: mpsc::Sender<FromAgent>,
    messages: Streaming<ToAgent>,
}

fn refused(status: tonic::Status) -> DisconnectReason {
    DisconnectReason::Refused(Box::new(status))
}

/// The longest pause between two tries under a lease.
///
/// Leads that come back wait one lease before they call a cluster lost: an agent must find one in time, also where
/// the first that it tries is still away.
fn longest_pause(lease: Duration) -> Duration {
    (lease / 4).clamp(SHORTEST_PAUSE, LONGEST_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_tries_every_lead_of_three_within_one_lease() {
        for lease in [1, 3, 10, 60].map(Duration::from_secs) {
            assert!(longest_pause(lease) * 3 < lease, "{lease:?}");
        }
        assert_eq!(longest_pause(Duration::from_secs(600)), LONGEST_PAUSE);
    }

    #[test]
    fn a_thousand_agents_come_back_over_all_of_their_time() {
        let spread = Duration::from_secs(5);
        let mut arrivals = [0; 5];
        for _ in 0..1_000 {
            arrivals[part_of(spread, random()).as_secs() as usize] += 1;
        }
        // Expect 200 each, within six standard deviations of 13.
        assert!(
            arrivals.iter().all(|it| (120..280).contains(it)),
            "{arrivals:?}"
        );
    }

    #[test]
    fn nobody_waits_for_others_until_their_own_lease_is_over() {
        let start = Instant::now();
        let followed = LastLease {
            welcome: Welcome {
                session: 1,
                lease_ms: 10_000,
                spread_ms: 5_000,
                protocol: Protocol::OWN,
                wants_records: false,
                goes_on: false,
                orders_stand: false,
                relays: false,
            },
            counted: start,
        };
        for (had, want) in [(0, 5_000), (4_000, 3_000), (8_000, 1_000), (12_000, 0)] {
            let spread = followed.spread(start + Duration::from_millis(had));
            assert_eq!(spread, Duration::from_millis(want), "{had}");
        }
    }
}
