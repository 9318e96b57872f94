//! Probes: how far the peers are, and whether new backends can be reached.
//!
//! ```text
//!  Targets --watch--> [loop] --echo through the tunnel--> node endpoints of the peers
//!                       |  \--ICMPv6 echo--> each probing backend
//!                       '--watch--> ProbeResults: round-trip times, unreachable peers, reached backends
//! ```
//!
//! All probes use the node endpoint's address, so they take the same path as traffic. The loop also answers other
//! nodes' echoes. This module does the I/O; the logic is in [`rtt`], [`coordinate`] and [`reach`].

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use ebpf_common::addr::{Mesh6, NODE_ENDPOINT, Name6};
use netmanager_api::{conditions::Coordinate, stream::InstanceRef};
use tokio::{
    net::UdpSocket,
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::sleep_until,
};
use tokio_util::sync::CancellationToken;

mod congestion;
pub mod coordinate;
mod echo;
mod loss;
pub mod mtu;
pub mod reach;
pub mod rtt;

use coordinate::Vivaldi;
pub use echo::ECHO_PORT;
use echo::{Echo, Kind};
use reach::{BackendProbes, Outcome};
use rtt::{Interest, ReplyEffect, Rtts};

/// The sleep while nothing is due; a message wakes the loop.
const FAR: Duration = Duration::from_secs(1 << 32);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Targets {
    /// The peers, by node number.
    pub nodes: BTreeMap<u32, Interest>,
    /// The probing backends' addresses.
    pub reach: BTreeMap<InstanceRef, Ipv6Addr>,
}

/// Published only when it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeResults {
    /// Smoothed round-trip time of each peer that answers, microseconds.
    pub rtt_us: BTreeMap<u32, u32>,
    /// The peers whose last probes failed.
    pub unreachable: BTreeSet<u32>,
    /// The percentage of lost round trips to each lossy peer.
    pub loss: BTreeMap<u32, u8>,
    /// The queue on each congested path, milliseconds.
    pub queues_ms: BTreeMap<u32, u32>,
    /// The probing backends that were reached.
    pub reached: BTreeSet<InstanceRef>,
    /// `None` until enough peers have answered.
    pub coordinate: Option<Coordinate>,
}

#[derive(Debug, thiserror::Error)]
#[error("failed to bind the socket for probing peer nodes to {local}")]
pub struct ProbeError {
    pub local: SocketAddr,
    #[source]
    pub source: io::Error,
}

/// Round trips in microseconds, by node number.
type Replies = BTreeMap<u32, Vec<u32>>;
/// The replies kept of one peer while nobody takes them.
const MAX_REPLIES: usize = 64;

/// Running probes.
#[derive(Debug)]
pub struct Probes {
    targets: watch::Sender<Targets>,
    observed: watch::Receiver<ProbeResults>,
    replies: Arc<Mutex<Replies>>,
    task: JoinHandle<()>,
}

impl Probes {
    /// Begins to answer and to probe from the endpoint of node `node` of `mesh`, which must be on an
    /// interface already; ends with `shutdown` or on drop.
    ///
    /// # Errors
    /// When the echo cannot be bound.
    pub async fn start(
        mesh: Mesh6,
        node: u32,
        shutdown: CancellationToken,
    ) -> Result<Self, ProbeError> {
        let from = endpoint(mesh, node);
        let local = SocketAddr::from((from, ECHO_PORT));
        let socket = UdpSocket::bind(local)
            .await
            .map_err(|source| ProbeError { local, source })?;
        let (targets, wanted) = watch::channel(Targets::default());
        let (found, observed) = watch::channel(ProbeResults::default());
        let replies = Arc::<Mutex<_>>::default();
        let prober = Prober {
            replies: replies.clone(),
            mesh,
            from,
            socket,
            began: Instant::now(),
            rtts: Rtts::new(u64::from(node)),
            place: Vivaldi::new(u64::from(node)),
            reaches: BackendProbes::default(),
            tries: JoinSet::new(),
        };
        let task = tokio::spawn(prober.run(wanted, found, shutdown));
        Ok(Self {
            targets,
            observed,
            replies,
            task,
        })
    }

    /// Probes exactly `targets` from now on.
    pub fn set(&self, targets: Targets) {
        self.targets.send_if_modified(|old| {
            let changed = *old != targets;
            *old = targets;
            changed
        });
    }

    /// The single round trips since the last call.
    #[must_use]
    pub fn take_replies(&self) -> Replies {
        std::mem::take(&mut self.replies.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Subscribes to the results.
    #[must_use]
    pub fn observed(&self) -> watch::Receiver<ProbeResults> {
        self.observed.clone()
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The address of a node's own endpoint.
fn endpoint(mesh: Mesh6, node: u32) -> Ipv6Addr {
    Ipv6Addr::from_bits(mesh.encode(Name6::Endpoint {
        node,
        endpoint: NODE_ENDPOINT,
    }))
}

struct Prober {
    mesh: Mesh6,
    from: Ipv6Addr,
    socket: UdpSocket,
    began: Instant,
    rtts: Rtts,
    place: Vivaldi,
    replies: Arc<Mutex<Replies>>,
    reaches: BackendProbes,
    tries: JoinSet<(InstanceRef, Ipv6Addr, Outcome)>,
}

impl Prober {
    async fn run(
        mut self,
        mut targets: watch::Receiver<Targets>,
        observed: watch::Sender<ProbeResults>,
        shutdown: CancellationToken,
    ) {
        let mut message = [0; echo::LEN + 1];
        loop {
            if self.next().is_some_and(|next| next <= self.now()) {
                self.tick().await;
                self.publish(&observed);
            }
            let wake = self.began + self.next().unwrap_or(FAR);
            tokio::select! {
                () = shutdown.cancelled() => return,
                changed = targets.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let targets = targets.borrow_and_update().clone();
                    let now = self.now();
                    self.rtts.set(&targets.nodes, now);
                    self.reaches.set(&targets.reach, now);
                    self.publish(&observed);
                }
                received = self.socket.recv_from(&mut message) => match received {
                    Ok((len, from)) => {
                        if self.heard(&message[..len], from).await {
                            self.publish(&observed);
                        }
                    }
                    // An ICMP error for one of our probes, which counts as lost anyway.
                    Err(error) => tracing::trace!(%error, "the probe socket reports an error"),
                },
                Some(tried) = self.tries.join_next() => match tried {
                    Ok((instance, address, outcome)) => {
                        let now = self.now();
                        self.reaches.tried(&instance, address, outcome, now);
                        self.publish(&observed);
                    }
                    Err(error) => tracing::error!(
                        %error,
                        help = "unless the daemon is stopping, this is a bug: report it (diagnose.md)",
                        "the task that checks a backend's reachability panicked or was cancelled"
                    ),
                },
                () = sleep_until(wake.into()) => {}
            }
        }
    }

    fn next(&self) -> Option<Duration> {
        self.rtts
            .next()
            .into_iter()
            .chain(self.reaches.next())
            .min()
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Sends what is due.
    async fn tick(&mut self) {
        let now = self.now();
        for ask in self.rtts.tick(now) {
            let to = SocketAddr::from((endpoint(self.mesh, ask.node), ECHO_PORT));
            let question = Echo {
                kind: Kind::Ask,
                sequence: ask.sequence,
                from: self.place.coordinate(),
            };
            if let Err(error) = self.socket.send_to(&question.encode(), to).await {
                tracing::trace!(%to, %error, "failed to send a probe");
            }
        }
        for (instance, address) in self.reaches.tick(now) {
            let node = echo::host_of(self.mesh, address);
            let rtt_us = node.and_then(|it| self.rtts.smoothed_us(it)).unwrap_or(0);
            let (from, round_trip) = (self.from, Duration::from_micros(rtt_us.into()));
            self.tries.spawn(async move {
                (
                    instance,
                    address,
                    reach::attempt(from, address, round_trip).await,
                )
            });
        }
    }

    /// Answers a request or records a reply. Returns whether the results changed.
    async fn heard(&mut self, message: &[u8], from: SocketAddr) -> bool {
        let Some(node) = echo::node_of(self.mesh, from, ECHO_PORT) else {
            return false;
        };
        let Some(echo) = Echo::decode(message) else {
            return false;
        };
        match echo.kind {
            Kind::Ask => {
                self.rtts.asked(node, self.now());
                let answer = Echo {
                    kind: Kind::Answer,
                    from: self.place.coordinate(),
                    ..echo
                };
                if let Err(error) = self.socket.send_to(&answer.encode(), from).await {
                    tracing::trace!(%from, %error, "failed to answer a probe");
                }
                false
            }
            Kind::Answer => {
                let answered = self.rtts.answered(node, echo.sequence, self.now());
                if answered != ReplyEffect::Late {
                    self.keep_reply(node);
                }
                let is_changed = answered == ReplyEffect::Changed;
                // A long queue says nothing of the distance.
                let rtt_us = self
                    .rtts
                    .smoothed_us(node)
                    .filter(|it| u128::from(*it) < rtt::TIMEOUT.as_micros());
                let Some(rtt_us) = rtt_us.filter(|_| answered != ReplyEffect::Late) else {
                    return is_changed;
                };
                let moved = self.place.learn(&echo.from, rtt_us);
                moved || is_changed
            }
        }
    }

    fn keep_reply(&self, node: u32) {
        let mut replies = self.replies.lock().unwrap_or_else(PoisonError::into_inner);
        let kept = replies.entry(node).or_default();
        if kept.len() < MAX_REPLIES {
            kept.extend(self.rtts.latest_us(node));
        }
    }

    fn publish(&self, observed: &watch::Sender<ProbeResults>) {
        let now = ProbeResults {
            rtt_us: self.rtts.rtt_us(),
            unreachable: self.rtts.unreachable(),
            loss: self.rtts.loss(),
            queues_ms: self.rtts.queues_ms(),
            reached: self.reaches.reached(),
            coordinate: self.place.published(),
        };
        observed.send_if_modified(|old| {
            let changed = *old != now;
            *old = now;
            changed
        });
    }
}
