//! The state and availability of the cluster's nodes.
//!
//! ```text
//!  (start) --> Expected --hello--> Up --stream broken--> Down
//!                  |                ^ |                   |
//!                  '--grace over----+-+-------hello-------'
//! ```
//!
//! A node is ready while its stream is up, it sent a message within [`SILENCE`], and it has applied a table. After an
//! agent restart, previously ready nodes count as ready for [`EXPECTATION`], because the restart did not affect them.
//! A node on a further host also needs its worker's stream. Pure: events carry `now`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::{Duration, Instant},
};

use control_model::{
    goal::Requests,
    host::{HostFacts, ManagedBy},
    name::InstanceId,
    report::EndpointFact,
    volume::VolumeReport,
};
use netmanager_api::{
    conditions::{MAX_CANDIDATES, MAX_SILENT_PEERS, MAX_SUSPECTS, NodeCandidates},
    stream::{Endpoint, FromNode, Hello, InstanceRef, Measured, NodeTraffic},
    table::{Revision, Spill, Table},
};
use serde::{Deserialize, Serialize};
use weft_identity::RevocationKey;

pub use self::worker_link::WorkerLink;
use self::{path_filter::PathFilter, smooth::Smoother, worker_link::postpone};

mod path_filter;
pub mod smooth;
mod worker_link;

/// A node that is silent this long is not ready; its NetManager sends a message every second.
pub const SILENCE: Duration = Duration::from_secs(3);
/// Time for a previously ready node to reconnect after an agent restart.
pub const EXPECTATION: Duration = Duration::from_secs(5);
/// A host counts as dead when neither its worker nor its NetManager was heard for this long. That leaves half of the
/// 10 s in which its instances must run elsewhere.
pub const HOST_TIMEOUT: Duration = Duration::from_secs(5);

/// A node's last reported state; persisted across agent restarts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LastNodeState {
    /// Its last hello.
    pub hello: Option<Hello>,
    /// The identifiers under which the node's certificate can be revoked.
    pub marks: Vec<RevocationKey>,
    /// Its attached interfaces.
    pub endpoints: Vec<Endpoint>,
    /// The table that its kernel matches.
    pub applied: Option<Revision>,
}

#[derive(Clone, Debug)]
pub struct Node {
    pub capacity: Requests,
    pub known: LastNodeState,
    /// Its latest measurements; round-trip times are in [`Node::rtt`].
    pub measured: Measured,
    /// Its round-trip times without the noise.
    pub rtt: Smoother,
    /// Its paths as reported.
    pub paths: PathFilter,
    /// Start of its unready period as the leads count it; neither a hello nor an agent restart resets it. Updated by
    /// [`Node::note`].
    pub unready: Option<Instant>,
    /// Whether it has listed its endpoints, before or after an agent restart.
    pub has_listed: bool,
    /// True if its last hello was dropped for a revoked certificate.
    pub is_shut_out: bool,
    pub host: HostFacts,
    /// `None` if the agent's own driver runs its instances.
    pub worker: Option<WorkerLink>,
    /// The time that a slow line to its host may hold a message up. Its silence counts from so long after the last one.
    pub allowance: Duration,
    link: Link,
    /// The time of its NetManager's last message.
    heard: Instant,
}

#[derive(Clone, Debug)]
enum Link {
    /// The agent has just started; the node was ready.
    Expected { until: Instant },
    /// Its stream is up.
    Up {
        stream: u64,
        since: Instant,
        heard: Instant,
    },
    /// It has no stream.
    Down { since: Instant },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeAvailability {
    Ready,
    /// Unavailable since this instant.
    Away(Instant),
}

impl Node {
    /// A node as configured, with what was known of it before the agent's restart.
    #[must_use]
    pub fn new(capacity: Requests, known: LastNodeState, now: Instant) -> Self {
        let link = if known.applied.is_some() {
            Link::Expected {
                until: now + EXPECTATION,
            }
        } else {
            Link::Down { since: now }
        };
        Self {
            capacity,
            has_listed: known.hello.is_some(),
            is_shut_out: false,
            known,
            measured: Measured::default(),
            rtt: Smoother::default(),
            paths: PathFilter::default(),
            unready: None,
            host: HostFacts::default(),
            worker: None,
            allowance: Duration::ZERO,
            link,
            heard: now,
        }
    }

    /// A worker's node, with what was known of it before the agent's restart.
    #[must_use]
    pub fn of_worker(worker: &WorkerRecord, known: LastNodeState, now: Instant) -> Self {
        let mut node = Self::new(worker.capacity, known, now);
        node.describe(worker);
        node.worker = Some(match worker.is_lost {
            true => WorkerLink::down(now),
            false => WorkerLink::expected(now),
        });
        node
    }

    /// Takes a worker's description of its host.
    pub fn describe(&mut self, worker: &WorkerRecord) {
        self.capacity = worker.capacity;
        self.host = HostFacts {
            managed_by: Some(ManagedBy::Worker),
            ..worker.host.clone()
        };
    }

    /// The time of the last message from a worker's host.
    fn host_heard(&self) -> Option<Instant> {
        Some(self.worker?.heard.max(self.heard))
    }

    /// True if both streams of a worker's host are silent. Its instances then take no traffic.
    #[must_use]
    pub fn is_host_silent(&self, now: Instant) -> bool {
        self.host_heard().is_some_and(|it| now >= it + SILENCE)
    }

    /// The time at which the agent stops waiting for a worker that is away: soon if its host is silent, late if only
    /// the worker is, as during an upgrade.
    #[must_use]
    pub fn worker_timeout(&self, now: Instant) -> Option<Instant> {
        let since = self.worker?.away_since(now)?;
        Some((self.host_heard()? + HOST_TIMEOUT).min(since + DETACHED_GRACE))
    }

    #[must_use]
    pub fn is_timed_out(&self, now: Instant) -> bool {
        self.worker_timeout(now).is_some_and(|at| now >= at)
    }

    /// The times at which silence changes the state of a worker's host.
    #[must_use]
    pub fn host_deadlines(&self, now: Instant) -> [Option<Instant>; 3] {
        let silent = |heard: Instant| heard + SILENCE;
        let worker = self.worker.map(|it| silent(it.heard));
        let host = self.host_heard().map(silent);
        [worker, host, self.worker_timeout(now)]
    }

    /// Discounts a stall of the agent from its host's silence.
    pub fn stalled(&mut self, time: Duration, now: Instant) {
        if let Some(worker) = &mut self.worker {
            postpone(&mut worker.heard, time, now);
            postpone(&mut self.heard, time, now);
        }
    }

    /// Registers a new stream, which supersedes any older one.
    pub fn connected(&mut self, stream: u64, hello: Hello, now: Instant) {
        // Its endpoints stay as they were until it lists them: a NetManager that starts again takes them over.
        self.greeted(hello);
        self.heard = now;
        self.link = Link::Up {
            stream,
            since: now,
            heard: now,
        };
    }

    fn greeted(&mut self, hello: Hello) {
        let is_same_tunnel = self.known.hello.as_ref().is_some_and(|before| {
            before.public_key == hello.public_key && before.tunnel_port == hello.tunnel_port
        });
        if !is_same_tunnel {
            self.measured.candidates.clear();
        }
        self.known.applied = hello.applied;
        self.known.hello = Some(hello);
    }

    /// The candidates of its tunnel, `external` first; `None` if it has none. They stand while its NetManager is away,
    /// because the tunnel does.
    #[must_use]
    pub fn candidates(&self, number: u32, external: &[IpAddr]) -> Option<NodeCandidates> {
        let hello = self.known.hello.as_ref()?;
        let with_port = |ip: &IpAddr| SocketAddr::new(*ip, hello.tunnel_port);
        let own = self.measured.candidates.iter().copied();
        let mut seen = BTreeSet::new();
        let all = external.iter().map(with_port).chain(own);
        let addresses: Vec<_> = all
            .filter(|it| seen.insert(*it))
            .take(MAX_CANDIDATES)
            .collect();
        (!addresses.is_empty()).then(|| NodeCandidates {
            node: number,
            public_key: hello.public_key.clone(),
            addresses,
            silent_peers: self
                .measured
                .unreachable
                .iter()
                .copied()
                .take(MAX_SILENT_PEERS)
                .collect(),
            suspects: Vec::new(),
        })
    }

    /// The backends of its own `table` that it has ejected or suspects.
    #[must_use]
    pub fn suspects(&self, table: &Table, now: Instant) -> Vec<Ipv6Addr> {
        let rows = self.traffic(now).into_iter().flat_map(|it| &it.backends);
        let rows = rows.filter(|it| it.ejection.is_some() || it.spill == Some(Spill::Suspect));
        let addresses = rows.take(MAX_SUSPECTS).filter_map(|row| {
            let of = &row.instance;
            let service = table.services.iter().find(|it| it.name == of.service)?;
            let mut backends = service.backends.iter();
            let backend = backends.find(|it| (it.instance, it.epoch) == (of.instance, of.epoch))?;
            Some(backend.addr6)
        });
        // Sorted, so that another order of the rows causes no message.
        Vec::from_iter(BTreeSet::from_iter(addresses))
    }

    /// Handles a message; returns `false` if `stream` is superseded.
    pub fn handle_message(&mut self, stream: u64, message: FromNode, now: Instant) -> bool {
        match &mut self.link {
            Link::Up {
                stream: current,
                heard,
                ..
            } if *current == stream => *heard = now + self.allowance,
            _ => return false,
        }
        self.heard = now + self.allowance;
        match message {
            FromNode::Hello(hello) => self.greeted(hello),
            FromNode::Endpoints { endpoints } => {
                self.known.endpoints = endpoints;
                self.has_listed = true;
            }
            FromNode::Applied { revision } => self.known.applied = Some(revision),
            FromNode::Table(_) => {}
            FromNode::Measured(measured) => {
                self.rtt.measure(&measured.rtt_us, now);
                self.paths.measure(&measured, &self.rtt.reported(), now);
                self.measured = measured;
            }
        }
        true
    }

    /// Its NetManager has left a ping unanswered. On a good line it is away until its next message.
    pub fn fell_silent(&mut self, stream: u64, now: Instant) {
        if let Link::Up {
            stream: current,
            heard,
            ..
        } = &mut self.link
            && *current == stream
            && let Some(latest) = (now + self.allowance).checked_sub(SILENCE)
        {
            *heard = latest.min(*heard);
        }
    }

    /// Handles a disconnect; returns `false` if `stream` is superseded.
    pub fn broke(&mut self, stream: u64, now: Instant) -> bool {
        let current = matches!(self.link, Link::Up { stream: up, .. } if up == stream);
        if current {
            self.link = Link::Down { since: now };
        }
        current
    }

    /// Handles revocation: marks the node away and stops reporting its key, so that no peer's tunnel accepts it.
    pub fn shut_out(&mut self, now: Instant) {
        self.is_shut_out = true;
        self.known = LastNodeState {
            endpoints: std::mem::take(&mut self.known.endpoints),
            ..LastNodeState::default()
        };
        self.link = Link::Down { since: now };
    }

    /// Whether it can be used.
    #[must_use]
    pub fn standing(&self, now: Instant) -> NodeAvailability {
        let worker = self.worker.and_then(|it| it.away_since(now));
        match (self.network_standing(now), worker) {
            (standing, None) => standing,
            (NodeAvailability::Ready, Some(since)) => NodeAvailability::Away(since),
            (NodeAvailability::Away(one), Some(other)) => NodeAvailability::Away(one.min(other)),
        }
    }

    fn network_standing(&self, now: Instant) -> NodeAvailability {
        match self.link {
            Link::Expected { until } if now < until => NodeAvailability::Ready,
            Link::Expected { until } => NodeAvailability::Away(until),
            Link::Up { heard, .. } if now >= heard + SILENCE => {
                NodeAvailability::Away(heard + SILENCE)
            }
            Link::Up { .. } if self.known.applied.is_some() => NodeAvailability::Ready,
            Link::Up { since, .. } => NodeAvailability::Away(since),
            Link::Down { since } => NodeAvailability::Away(since),
        }
    }

    /// Its callers' current rates; `None` if its NetManager is away or does not count.
    #[must_use]
    pub fn traffic(&self, now: Instant) -> Option<&NodeTraffic> {
        let is_current = self.network_standing(now) == NodeAvailability::Ready;
        self.measured.traffic.as_ref().filter(|_| is_current)
    }

    /// True if it has a table, and is ready or left a moment ago.
    #[must_use]
    pub fn may_have_callers(&self, now: Instant) -> bool {
        let is_recent = |since: Instant| now < since + DETACHED_GRACE;
        self.known.applied.is_some() && self.away_since(now).is_none_or(is_recent)
    }

    /// True while it is away, but its kernel may still forward: its kubelet is ready, or it left a moment ago.
    #[must_use]
    pub fn is_detached(&self, now: Instant) -> bool {
        let is_alive = self.host.is_detached && !self.is_shut_out;
        self.standing(now) != NodeAvailability::Ready && (is_alive || self.may_have_callers(now))
    }

    /// The start of its absence, for fencing. A node that is merely expected does not count as back.
    #[must_use]
    pub fn away_since(&self, now: Instant) -> Option<Instant> {
        match self.standing(now) {
            NodeAvailability::Ready if matches!(self.link, Link::Expected { .. }) => self.unready,
            NodeAvailability::Ready if self.worker.is_some_and(|it| it.is_expected()) => {
                self.unready
            }
            NodeAvailability::Ready => None,
            NodeAvailability::Away(since) => Some(self.unready.unwrap_or(since)),
        }
    }

    /// Records the start of its absence; called before each report.
    pub fn note(&mut self, now: Instant) {
        self.unready = self.away_since(now);
    }

    /// Discounts a suspension of `time` that just ended: a connected node could not be heard during it.
    pub fn slept(&mut self, time: Duration, now: Instant) {
        if let Link::Up { heard, .. } = &mut self.link {
            *heard = (*heard + time).min(now);
        }
    }

    /// The time at which its availability changes if it stays silent.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        match self.link {
            Link::Expected { until } => Some(until),
            Link::Up { heard, .. } => Some(heard + SILENCE),
            Link::Down { .. } => None,
        }
    }

    /// An instance's endpoint on this node; the newest one while a pod replaces another.
    #[must_use]
    pub fn endpoint(&self, id: &InstanceId) -> Option<EndpointFact> {
        self.known
            .endpoints
            .iter()
            .filter(|endpoint| {
                let of = endpoint.instance.as_ref();
                of.is_some_and(|instance| instance_id(instance) == *id)
            })
            .max_by_key(|endpoint| endpoint.number)
            .map(|endpoint| EndpointFact {
                addr6: endpoint.addr6,
                addr4: endpoint.addr4,
            })
    }
}

pub type Nodes = BTreeMap<String, Node>;

/// A driver's description of a host, with the node's own labels and Kubernetes' well-known ones.
#[must_use]
pub fn host_facts(
    node: &str,
    facts: Option<HostFacts>,
    labels: Option<&BTreeMap<String, String>>,
) -> HostFacts {
    let mut facts = facts.unwrap_or_default();
    let known = [("os", "linux"), ("arch", &facts.arch), ("hostname", node)];
    let known = known.into_iter().filter(|(_, value)| !value.is_empty());
    let known = known.map(|(key, value)| (format!("kubernetes.io/{key}"), value.to_owned()));
    facts.labels.extend(known);
    facts.labels.extend(labels.cloned().unwrap_or_default());
    facts
}

/// Converts a node's instance reference to the leads' ID.
#[must_use]
pub fn instance_id(instance: &InstanceRef) -> InstanceId {
    InstanceId {
        service: instance.service.clone(),
        instance: instance.instance,
        epoch: instance.epoch,
    }
}

/// Time for which a node that is away is taken to work without further evidence, as while its worker restarts.
pub const DETACHED_GRACE: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerRecord {
    /// The ID of its state directory. Empty if it is unheard: the agent knows the node only from the leads' tables.
    pub id: String,
    pub boot: String,
    pub capacity: Requests,
    pub host: HostFacts,
    /// Its last list, which stands while it is away.
    pub volumes: Vec<VolumeReport>,
    pub last_attempt: u64,
    /// True once its host has timed out; a restarted agent does not expect it.
    pub is_lost: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(applied: Option<u64>) -> Hello {
        Hello {
            node: "n1".to_owned(),
            public_key: "key".to_owned(),
            tunnel_port: 51_900,
            underlay: vec!["10.0.0.1".parse().unwrap()],
            applied: applied.map(revision),
            version: "0".to_owned(),
        }
    }

    fn revision(index: u64) -> Revision {
        Revision {
            incarnation: 0,
            index,
        }
    }

    fn measured() -> FromNode {
        FromNode::Measured(Measured::default())
    }

    #[test]
    fn a_node_is_ready_once_its_kernel_matches_a_table() {
        let now = Instant::now();
        let mut node = Node::new(Requests::default(), LastNodeState::default(), now);
        assert_eq!(node.standing(now), NodeAvailability::Away(now));
        node.connected(1, hello(None), now);
        assert_eq!(node.standing(now), NodeAvailability::Away(now));
        let applied = FromNode::Applied {
            revision: revision(4),
        };
        assert!(node.handle_message(1, applied, now));
        assert_eq!(node.standing(now), NodeAvailability::Ready);
    }

    #[test]
    fn candidates_are_bounded_and_never_pass_to_another_tunnel() {
        let now = Instant::now();
        let mut node = Node::new(Requests::default(), LastNodeState::default(), now);
        let at = |last: u8| SocketAddr::from(([192, 0, 2, last], 51_900));
        let external = [at(3).ip()];
        assert_eq!(node.candidates(7, &external), None);
        node.connected(1, hello(None), now);
        let measured = Measured {
            candidates: (1..100).map(at).collect(),
            ..Measured::default()
        };
        node.handle_message(1, FromNode::Measured(measured), now);
        node.connected(2, hello(None), now);
        let addresses = node.candidates(7, &external).unwrap().addresses;
        assert_eq!(addresses[..4], [3, 1, 2, 4].map(at));
        assert_eq!(addresses.len(), MAX_CANDIDATES);

        let renewed = Hello {
            public_key: "next".to_owned(),
            tunnel_port: 51_901,
            ..hello(None)
        };
        node.handle_message(2, FromNode::Hello(renewed), now);
        let want = NodeCandidates {
            node: 7,
            public_key: "next".to_owned(),
            addresses: vec![SocketAddr::new(external[0], 51_901)],
            silent_peers: Vec::new(),
            suspects: Vec::new(),
        };
        assert_eq!(node.candidates(7, &external), Some(want));
        node.shut_out(now);
        assert_eq!(node.candidates(7, &external), None);
    }

    #[test]
    fn a_node_is_away_when_its_stream_breaks_or_it_falls_silent() {
        let start = Instant::now();
        let mut node = Node::new(Requests::default(), LastNodeState::default(), start);
        node.connected(1, hello(Some(4)), start);
        let later = start + Duration::from_secs(2);
        assert!(node.handle_message(1, measured(), later));
        assert_eq!(node.standing(start + SILENCE), NodeAvailability::Ready);
        assert_eq!(node.deadline(), Some(later + SILENCE));
        assert_eq!(
            node.standing(later + SILENCE),
            NodeAvailability::Away(later + SILENCE)
        );
        assert!(node.broke(1, later));
        assert_eq!(node.standing(later), NodeAvailability::Away(later));
    }

    #[test]
    fn an_older_stream_of_a_node_says_nothing_any_more() {
        let now = Instant::now();
        let mut node = Node::new(Requests::default(), LastNodeState::default(), now);
        node.connected(1, hello(Some(4)), now);
        node.connected(2, hello(Some(5)), now);
        assert!(!node.broke(1, now));
        assert!(!node.handle_message(1, measured(), now));
        assert_eq!(node.standing(now), NodeAvailability::Ready);
        assert!(node.broke(2, now));
    }

    #[test]
    fn a_restarted_agent_expects_the_nodes_that_were_ready() {
        let now = Instant::now();
        let known = LastNodeState {
            hello: Some(hello(Some(4))),
            applied: Some(revision(4)),
            ..LastNodeState::default()
        };
        let node = Node::new(Requests::default(), known, now);
        assert_eq!(node.standing(now), NodeAvailability::Ready);
        let over = now + EXPECTATION;
        assert_eq!(node.standing(over), NodeAvailability::Away(over));
    }

    #[test]
    fn a_node_that_says_hello_and_is_not_ready_has_been_away_all_the_time() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut node = Node::new(Requests::default(), LastNodeState::default(), start);
        node.connected(1, hello(Some(4)), start);
        node.note(start);
        assert_eq!(node.away_since(start), None);
        assert!(node.broke(1, after(1)));
        node.note(after(1));
        for second in 2..5 {
            node.connected(second, hello(None), after(second));
            node.note(after(second));
            assert_eq!(
                node.standing(after(second)),
                NodeAvailability::Away(after(second))
            );
            assert_eq!(node.away_since(after(second)), Some(after(1)));
        }
        node.connected(5, hello(Some(4)), after(5));
        node.note(after(5));
        assert_eq!(node.away_since(after(5)), None);
    }

    #[test]
    fn an_expected_node_that_was_away_is_back_when_it_says_so() {
        let start = Instant::now();
        let later = start + Duration::from_secs(5);
        let known = LastNodeState {
            applied: Some(revision(4)),
            ..LastNodeState::default()
        };
        let mut node = Node::new(Requests::default(), known, later);
        node.unready = Some(start);
        node.note(later);
        assert_eq!(node.standing(later), NodeAvailability::Ready);
        assert_eq!(node.away_since(later), Some(start));
        node.connected(1, hello(Some(4)), later);
        assert_eq!(node.away_since(later), None);
    }

    #[test]
    fn a_node_was_not_silent_while_the_machine_was_suspended() {
        let start = Instant::now();
        let hour = Duration::from_secs(3600);
        let second = Duration::from_secs(1);
        let mut node = Node::new(Requests::default(), LastNodeState::default(), start);
        node.connected(1, hello(Some(4)), start);
        let awake = start + hour + second;
        node.slept(hour, awake);
        assert_eq!(node.standing(awake), NodeAvailability::Ready);
        assert_eq!(node.deadline(), Some(start + hour + SILENCE));
        // It spoke before this was noticed.
        assert!(node.handle_message(1, measured(), awake));
        node.slept(hour, awake);
        assert_eq!(node.deadline(), Some(awake + SILENCE));
    }

    #[test]
    fn an_instance_whose_pod_is_replaced_is_at_the_new_one() {
        let now = Instant::now();
        let mut node = Node::new(Requests::default(), LastNodeState::default(), now);
        node.connected(1, hello(Some(4)), now);
        let of = |number: u32, epoch| Endpoint {
            pod: String::new(),
            number,
            addr6: format!("fd00::{number}").parse().unwrap(),
            addr4: None,
            instance: Some(InstanceRef {
                service: "a/b/c".to_owned(),
                instance: 0,
                epoch,
            }),
        };
        let endpoints = vec![of(3, 1), of(7, 1), of(8, 2)];
        assert!(node.handle_message(1, FromNode::Endpoints { endpoints }, now));
        let id = instance_id(of(3, 1).instance.as_ref().unwrap());
        assert_eq!(node.endpoint(&id).unwrap().addr6, of(7, 1).addr6);
    }

    #[test]
    fn endpoints_survive_a_reconnect_until_the_node_lists_them_anew() {
        let now = Instant::now();
        let id = InstanceRef {
            service: "a/b/c".to_owned(),
            instance: 0,
            epoch: 3,
        };
        let mut node = Node::new(Requests::default(), LastNodeState::default(), now);
        node.connected(1, hello(Some(4)), now);
        let endpoints = vec![Endpoint {
            pod: String::new(),
            number: 2,
            addr6: "fd00::2".parse().unwrap(),
            addr4: None,
            instance: Some(id.clone()),
        }];
        assert!(node.handle_message(1, FromNode::Endpoints { endpoints }, now));
        assert!(node.broke(1, now));
        node.connected(2, hello(None), now);
        assert!(node.endpoint(&instance_id(&id)).is_some());
        let none = FromNode::Endpoints {
            endpoints: Vec::new(),
        };
        assert!(node.handle_message(2, none, now));
        assert!(node.endpoint(&instance_id(&id)).is_none());
    }
}
