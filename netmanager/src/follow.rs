//! The agent stream, from the node's end.
//!
//! The node keeps one mutual-TLS stream to an agent of its cluster. It sends a hello and then its changes; the agent
//! sends tables. When the stream breaks, the node reconnects with jittered exponential back-off and keeps forwarding
//! with its last table.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use netmanager_api::{
    backoff::{doubled, jittered, random},
    beat,
    causes::chain,
    conditions::Conditions,
    dial::{self, HostPort},
    stream::{Endpoint, FromNode, Hello, MESSAGE_LIMIT, Measured, NodeDoorClient, Pods, ToNode},
    table::{Revision, Table},
};
use rustls_pki_types::ServerName;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};
use tokio_rustls::{TlsConnector, rustls::ClientConfig};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport;
use weft_identity::{
    CertificateInfo, Credentials, IdentityError, Revoked, RevokedList, Role, SERVER_NAME,
    VerifiedStream,
};

/// Pauses between attempts.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// A stream that lasts this long resets the back-off.
const STEADY: Duration = Duration::from_secs(10);
/// A stream that the agent ends after this time was not refused, and resets it too: a rollout hands over twice in seconds.
const ACCEPTED: Duration = Duration::from_secs(1);
/// Time after a stream's end in which a standby may be taking over. The node does not back off meanwhile.
const HAND_OVER: Duration = Duration::from_secs(3);
/// TCP connect timeout during a hand-over: a SYN to the old pod is lost, and the kernel would repeat it to the same pod.
const HAND_OVER_CONNECT: Duration = Duration::from_millis(250);
/// Timeout for the agent to answer a new connection.
const KNOCK: Duration = Duration::from_secs(5);
/// An agent is gone after the sum of these two. Most of it is the timeout, which a queue that builds up at once must fit.
const PING_INTERVAL: Duration = Duration::from_secs(3);
const PING_TIMEOUT: Duration = Duration::from_secs(7);
/// Unchanged measurements are resent as a heartbeat: the agent considers a silent node dead.
const REPEAT: Duration = Duration::from_secs(1);
/// Polling interval of [`Agent::redirect`].
const REDIRECT_INTERVAL: Duration = Duration::from_millis(500);
/// The largest table, bytes; 10,000 services with ten backends each stay below.
const MAX_MESSAGE: usize = 256 << 20;

/// The state to report to the agent. The stream sends the parts that change.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outbox {
    /// Nothing is sent until this is set.
    pub hello: Option<Hello>,
    pub endpoints: Vec<Endpoint>,
    /// The table that the kernel matches.
    pub applied: Option<Revision>,
    pub measured: Measured,
    /// The last table, while the agent asks for it.
    pub table: Option<Arc<Table>>,
}

/// Channels for the agent's messages.
#[derive(Clone, Debug)]
pub struct Inbox {
    pub tables: mpsc::Sender<Table>,
    /// Notifies even when the conditions are repeated unchanged.
    pub conditions: watch::Sender<Conditions>,
    /// Instances by pod UID; `None` until the agent sends them.
    pub pods: watch::Sender<Option<Pods>>,
    /// Every revocation that the node has heard of.
    pub revoked: watch::Sender<Revoked>,
}

/// The agent's address and this node's credentials.
#[derive(Clone, Debug)]
pub struct Agent {
    /// `HOST:PORT` on which the agent listens for nodes.
    pub address: String,
    /// The file in which this host's worker names another address: [`agent_file`](netmanager_api::cni::agent_file).
    pub redirect: PathBuf,
    /// The node's name, which must be the certificate's.
    pub node: String,
    /// Folder of `tls.crt`, `tls.key` and `ca.crt`.
    pub credentials: PathBuf,
}

impl Agent {
    fn current_address(&self) -> String {
        let named = std::fs::read_to_string(&self.redirect)
            .ok()
            .filter(|it| !it.is_empty());
        named.unwrap_or_else(|| self.address.clone())
    }

    /// Returns once the agent has another address than `address`.
    async fn moves_from(&self, address: &str) {
        while self.current_address() == address {
            beat::sleep(REDIRECT_INTERVAL).await;
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The certificate is not this node's.
    #[error(
        "the certificate is for {found}, but this node is {wanted:?}: fix --node or --credentials"
    )]
    WrongNode { found: String, wanted: String },
    /// The agent cannot be reached, or is not one.
    #[error("failed to reach the agent at {address}")]
    Knock {
        address: String,
        #[source]
        source: transport::Error,
    },
    /// It did not answer in time.
    #[error("the agent at {0} does not answer")]
    Silent(String),
    /// The stream was refused or broke.
    #[error("the agent ended the stream of service table updates: {0}")]
    Ended(String),
}

/// The TLS setup for connecting to an agent of this node's cluster.
#[derive(Clone, Debug)]
pub struct AgentTls {
    tls: Arc<ClientConfig>,
    revoked: RevokedList,
}

/// Reads the credentials and checks that they are this node's.
///
/// # Errors
/// When they are missing, or not for a node of this name.
pub fn way_to(agent: &Agent) -> Result<AgentTls, FollowError> {
    let credentials = Credentials::load(&agent.credentials)?;
    let Role::Node { cluster, node } = &credentials.identity.role else {
        return Err(wrong_node(&credentials, agent));
    };
    if *node != agent.node {
        return Err(wrong_node(&credentials, agent));
    }
    let cluster = cluster.clone();
    let accept = move |role: &Role| matches!(role, Role::Agent { cluster: c } if *c == cluster);
    Ok(AgentTls {
        tls: credentials.client(&[b"h2"], accept)?,
        revoked: credentials.revoked(),
    })
}

fn wrong_node(credentials: &Credentials, agent: &Agent) -> FollowError {
    FollowError::WrongNode {
        found: credentials.identity.to_string(),
        wanted: agent.node.clone(),
    }
}

/// Follows the agent until the receiver of its tables is gone.
pub async fn follow(configured: Agent, mut outbox: watch::Receiver<Outbox>, inbox: Inbox) {
    let mut revoked = Revoked::default();
    loop {
        let agent = Agent {
            address: configured.current_address(),
            ..configured.clone()
        };
        tokio::select! {
            () = follow_at(&agent, &mut outbox, &inbox, &mut revoked) => return,
            () = configured.moves_from(&agent.address) => {}
        }
    }
}

async fn follow_at(
    agent: &Agent,
    outbox: &mut watch::Receiver<Outbox>,
    inbox: &Inbox,
    revoked: &mut Revoked,
) {
    let mut pause = FIRST_PAUSE;
    let mut hand_over_ends = Instant::now();
    while !inbox.tables.is_closed() {
        let is_known = outbox
            .wait_for(|outbox| outbox.hello.is_some())
            .await
            .is_ok();
        if !is_known {
            return;
        }
        let started = Instant::now();
        let connect_timeout = match started < hand_over_ends {
            true => HAND_OVER_CONNECT,
            false => dial::TIMEOUT,
        };
        let ended = session(agent, connect_timeout, outbox, inbox, revoked).await;
        if matches!(ended, Err(FollowError::Ended(_))) && started.elapsed() >= ACCEPTED {
            hand_over_ends = Instant::now() + HAND_OVER;
        }
        if Instant::now() < hand_over_ends || started.elapsed() >= STEADY {
            pause = FIRST_PAUSE;
        }
        match ended {
            Ok(()) => pause = FIRST_PAUSE,
            Err(error) if started < hand_over_ends && !matches!(error, FollowError::Ended(_)) => {
                tracing::debug!(cause = %chain(&error), "no standby agent has taken over yet");
            }
            Err(error) => {
                let cause = chain(&error);
                tracing::warn!(
                    agent = agent.address,
                    %cause,
                    ?pause,
                    help = "the node forwards by its last table; unless it reconnects soon, start the agent and open its port (network.md)",
                    "no connection to the agent"
                );
            }
        }
        tokio::select! {
            () = sleep(jittered(pause, random())) => {}
            () = inbox.tables.closed() => return,
        }
        pause = doubled(pause, LONGEST_PAUSE);
    }
}

/// Runs one stream. `revoked` accumulates across streams. Returns `Ok` if this side ended it, on shutdown or because
/// the hello changed.
async fn session(
    agent: &Agent,
    connect_timeout: Duration,
    outbox: &mut watch::Receiver<Outbox>,
    inbox: &Inbox,
    revoked: &mut Revoked,
) -> Result<(), FollowError> {
    let way = way_to(agent)?;
    way.revoked.set(revoked.clone());
    let silent = |_| FollowError::Silent(agent.address.clone());
    let allowance = agent
        .address
        .parse()
        .map_or(Duration::ZERO, |it| dial::allowance(&it));
    let channel = timeout(
        KNOCK + allowance,
        connect(agent, way.clone(), connect_timeout, allowance),
    )
    .await
    .map_err(silent)??;
    let mut client = NodeDoorClient::new(channel).max_decoding_message_size(MAX_MESSAGE);
    let (sender, receiver) = mpsc::channel(16);
    let mut sent = Outbox::default();
    let first = outbox.borrow_and_update().clone();
    say_changes(&sender, &mut sent, &first).await;
    let ended = |status: tonic::Status| FollowError::Ended(status.to_string());
    let mut answers = timeout(
        KNOCK + allowance,
        client.follow(ReceiverStream::new(receiver)),
    )
    .await
    .map_err(silent)?
    .map_err(ended)?
    .into_inner();
    tracing::info!(agent = agent.address, "connected to the agent");
    let mut repeats = beat::interval(REPEAT);
    let mut wants_table = false;
    loop {
        if wants_table && let Some(table) = &sent.table {
            wants_table = false;
            hand_back(&sender, table).await;
        }
        tokio::select! {
            answer = answers.message() => match answer.map_err(ended)? {
                Some(ToNode::Table(table)) => {
                    if inbox.tables.send(*table).await.is_err() {
                        return Ok(());
                    }
                }
                Some(ToNode::Conditions(conditions)) => {
                    inbox.conditions.send_replace(conditions);
                }
                Some(ToNode::Pods(pods)) => {
                    wants_table = pods.wants_table;
                    inbox.pods.send_replace(Some(pods));
                }
                Some(ToNode::Revoked(newer)) => {
                    // Merge: an agent that just joined, or uses a lagging lead, may have an incomplete list.
                    revoked.join(newer);
                    way.revoked.set(revoked.clone());
                    inbox.revoked.send_replace(revoked.clone());
                }
                None => return Err(FollowError::Ended("without a reason".to_owned())),
            },
            changed = outbox.changed() => {
                let now = outbox.borrow_and_update().clone();
                if changed.is_err() || now.hello_without_applied() != sent.hello_without_applied() {
                    return Ok(());
                }
                say_changes(&sender, &mut sent, &now).await;
            }
            _ = repeats.tick() => {
                // A full channel needs no heartbeat; a closed one is noticed on the receiving side.
                let _ = sender.try_send(FromNode::Measured(sent.measured.clone()));
            }
            () = inbox.tables.closed() => return Ok(()),
        }
    }
}

impl Outbox {
    /// The hello without the revision, which later messages update.
    fn hello_without_applied(&self) -> Option<Hello> {
        self.hello.clone().map(|hello| Hello {
            applied: None,
            ..hello
        })
    }
}

async fn hand_back(sender: &mpsc::Sender<FromNode>, table: &Table) {
    let message = FromNode::Table(Box::new(table.clone()));
    if serde_json::to_vec(&message).is_ok_and(|it| it.len() <= MESSAGE_LIMIT) {
        // A closed channel is noticed where the answers end.
        let _ = sender.send(message).await;
    } else {
        tracing::warn!(
            help = "restore the agent's connection to the leads",
            "the table is too large for the agent to take back: it stays as it is until a lead answers"
        );
    }
}

/// Sends what differs between `sent` and `now`. A closed channel is noticed where the answers end.
async fn say_changes(sender: &mpsc::Sender<FromNode>, sent: &mut Outbox, now: &Outbox) {
    let mut messages = Vec::new();
    if sent.hello.is_none()
        && let Some(hello) = &now.hello
    {
        messages.push(FromNode::Hello(Hello {
            applied: now.applied,
            ..hello.clone()
        }));
        messages.push(FromNode::Endpoints {
            endpoints: now.endpoints.clone(),
        });
        messages.push(FromNode::Measured(now.measured.clone()));
    } else {
        if sent.endpoints != now.endpoints {
            messages.push(FromNode::Endpoints {
                endpoints: now.endpoints.clone(),
            });
        }
        // Rates change every second, so they wait for the next heartbeat.
        sent.measured.traffic.clone_from(&now.measured.traffic);
        if sent.measured != now.measured {
            messages.push(FromNode::Measured(now.measured.clone()));
        }
    }
    if sent.applied != now.applied
        && let Some(revision) = now.applied
    {
        messages.push(FromNode::Applied { revision });
    }
    for message in messages {
        if sender.send(message).await.is_err() {
            return;
        }
    }
    sent.clone_from(now);
}

async fn connect(
    agent: &Agent,
    way: AgentTls,
    limit: Duration,
    allowance: Duration,
) -> Result<transport::Channel, FollowError> {
    let address = agent.address.clone();
    let connector = tower::service_fn(move |_: http::Uri| {
        let (address, AgentTls { tls, revoked }) = (address.clone(), way.clone());
        async move {
            // A pod that is gone answers nothing, and its Service leads to another one at the next try.
            let address: HostPort = address.parse().map_err(io::Error::other)?;
            let stream = timeout(limit, dial::direct(&address)).await??;
            stream.set_nodelay(true)?;
            let name = ServerName::try_from(SERVER_NAME).expect("the name is a DNS name");
            let stream = TlsConnector::from(tls).connect(name, stream).await?;
            let shown = CertificateInfo::of_peer(stream.get_ref().1).map_err(io::Error::other)?;
            let stream = VerifiedStream::new(stream, Arc::new(shown), revoked);
            Ok::<_, io::Error>(TokioIo::new(stream))
        }
    });
    transport::Endpoint::from_static("http://weft.internal")
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT + allowance)
        .keep_alive_while_idle(true)
        .connect_with_connector(connector)
        .await
        .map_err(|source| FollowError::Knock {
            address: agent.address.clone(),
            source,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            node: "n1".into(),
            public_key: "k".into(),
            tunnel_port: 1,
            underlay: Vec::new(),
            applied: None,
            version: "0".into(),
        }
    }

    fn drain(receiver: &mut mpsc::Receiver<FromNode>) -> Vec<FromNode> {
        std::iter::from_fn(|| receiver.try_recv().ok()).collect()
    }

    #[tokio::test]
    async fn the_first_words_are_complete_and_the_next_only_what_changed() {
        let (sender, mut receiver) = mpsc::channel(16);
        let mut sent = Outbox::default();
        let revision = Revision {
            incarnation: 1,
            index: 7,
        };
        let mut now = Outbox {
            hello: Some(hello()),
            applied: Some(revision),
            ..Outbox::default()
        };
        say_changes(&sender, &mut sent, &now).await;
        let first = drain(&mut receiver);
        assert!(
            matches!(&first[0], FromNode::Hello(hello) if hello.applied == Some(revision)),
            "{first:?}"
        );
        assert_eq!(
            first.len(),
            4,
            "endpoints, measurements and the revision follow"
        );

        say_changes(&sender, &mut sent, &now).await;
        assert_eq!(drain(&mut receiver), []);
        now.measured.traffic = Some(netmanager_api::stream::NodeTraffic::default());
        say_changes(&sender, &mut sent, &now).await;
        assert_eq!(drain(&mut receiver), []);
        assert_eq!(sent.measured, now.measured, "the heartbeat has the rates");
        now.measured.unreachable.push(4);
        say_changes(&sender, &mut sent, &now).await;
        assert_eq!(
            drain(&mut receiver),
            [FromNode::Measured(now.measured.clone())]
        );
    }
}
