//! Ends the flows of a backend that died, also those whose client is silent.
//!
//! The programs reset a connection when its client next sends. An idle client is provoked into sending:
//!
//! ```text
//!  here --one octet at a wrong sequence number, as if from the VIP--> pod
//!  pod  --challenge acknowledgement (RFC 9293, 3.10.7.4)--> weft_pod: the backend is gone --reset--> pod: ECONNRESET
//! ```
//!
//! A UDP client cannot be provoked, so it gets the port unreachable error ([`notice()`]) that its next datagram would
//! get, and its flow is removed. Only connected sockets see the error (udp(7)). A flow that may move to another backend
//! is left alone.
//!
//! The frame is sent out of the host's side of the pod's link, so nothing but that pod ever sees it, and no namespace
//! is entered. Rounds go on until no connection is left to end or [`ROUNDS`] are over; a burst is at most [`BURST`]
//! frames, then there is a pause.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::fd::{AsRawFd, OwnedFd},
    sync::Arc,
    time::Duration,
};

use ebpf_common::layout::{
    Addr, Backend, Endpoint, FLOW_ESTABLISHED, FLOW_FORWARD, FLOW_HAIRPIN, Flow, FlowKey,
    PROTO_TCP, PROTO_UDP,
};
use netmanager_api::causes::chain;
use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, sendto, socket},
};
use tokio::{sync::watch, time::sleep};

use crate::{
    datapath::{DatapathError, FlowSource, FlowTable},
    janitor::{has_live_backend, is_over},
};

mod frame;
mod notice;
mod segment;

pub use notice::notice;
pub(crate) use segment::challenge;
pub use segment::segment;

/// Walks over the flows after a death. A frame may be lost, or the pod's answer be held back by its own limit.
const ROUNDS: u32 = 5;
/// The pause between two rounds: longer than a pod needs to answer.
const BETWEEN_ROUNDS: Duration = Duration::from_millis(300);
/// Frames between two pauses: 64 in 10 ms are 6,400 in a second, a small share of a CPU.
const BURST: usize = 64;
const BETWEEN_BURSTS: Duration = Duration::from_millis(10);

/// The state needed to find the flows of dead backends.
#[derive(Clone, Debug, Default)]
pub struct DeadBackends {
    /// Counts deaths; an increment starts the rounds.
    pub count: u64,
    /// The time of this snapshot, on the monotonic clock.
    pub taken: Duration,
    /// The kernel's array of backends.
    pub backends: BTreeMap<u32, Backend>,
    /// The endpoints, by number.
    pub endpoints: BTreeMap<u32, Endpoint>,
    /// The UDP ports of VIPs (network byte order) whose flows follow.
    pub following: BTreeSet<(Addr, u16)>,
}

impl DeadBackends {
    /// False also for a flow that may lead to a backend added after the snapshot.
    fn include(&self, flow: &Flow) -> bool {
        let backend = self.backends.get(&flow.backend);
        let is_known = backend.is_some_and(|backend| backend.generation == flow.generation);
        let is_older = u64::from(flow.born_s) < self.taken.as_secs();
        (is_known || is_older) && !has_live_backend(flow, &self.backends)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TickleError {
    #[error(transparent)]
    Flows(#[from] DatapathError),
    #[error("failed to open a packet socket")]
    Open(#[source] io::Error),
    #[error("failed to list the network interfaces")]
    Links(#[source] io::Error),
    #[error("failed to send a packet on interface {ifindex}")]
    Send {
        ifindex: u32,
        #[source]
        source: io::Error,
    },
}

/// Runs until the sender of `deaths` is dropped. Publishes the last handled count to `ended`.
pub async fn follow(
    [mut connections, mut datagrams]: [FlowTable; 2],
    mut deaths: watch::Receiver<Arc<DeadBackends>>,
    ended: watch::Sender<u64>,
) {
    while deaths.changed().await.is_ok() {
        let now = deaths.borrow_and_update().clone();
        match notify_all(&mut datagrams, &now).await {
            Ok(0) => {}
            Ok(sent) => tracing::info!(sent, "sent ICMP errors to UDP clients of dead backends"),
            Err(error) => tracing::warn!(
                error = chain(&error),
                "failed to send ICMP errors to UDP clients of dead backends"
            ),
        }
        for _ in 0..ROUNDS {
            match round(&mut connections, &now).await {
                Ok(0) => break,
                Ok(sent) => {
                    tracing::info!(
                        sent,
                        "sent TCP probes to clients of dead backends to trigger a connection reset"
                    )
                }
                Err(error) => tracing::warn!(
                    error = chain(&error),
                    "failed to reset connections to dead backends"
                ),
            }
            sleep(BETWEEN_ROUNDS).await;
            // Another death starts over, with the datagrams.
            if deaths.borrow().count > now.count {
                break;
            }
        }
        ended.send_replace(now.count);
    }
}

/// Sends a segment to the client of each established connection. It blocks for a millisecond after each burst, so that
/// a sandbox can empty its queue.
pub(crate) fn provoke<'a>(
    flows: &[(FlowKey, Flow)],
    endpoints: impl Iterator<Item = &'a Endpoint>,
    segment: fn(&FlowKey, &Flow, &Endpoint) -> Vec<u8>,
) -> Result<(), TickleError> {
    if flows.is_empty() {
        return Ok(());
    }
    let sender = FrameSender::open()?;
    let endpoints: BTreeMap<_, _> = endpoints.map(|it| (it.number, it)).collect();
    let established = flows.iter().filter(|it| it.1.flags & FLOW_ESTABLISHED != 0);
    for (count, (key, flow)) in (1..).zip(established) {
        if count % BURST == 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
        if let Some(endpoint) = endpoints.get(&key.endpoint)
            && let Some(link) = sender.links.get(&endpoint.ifindex)
        {
            send(
                &sender.socket,
                link,
                endpoint.ifindex,
                &segment(key, flow, endpoint),
            )?;
        }
    }
    Ok(())
}

/// One walk over the connections; how many there were to end.
async fn round(flows: &mut FlowTable, deaths: &DeadBackends) -> Result<usize, TickleError> {
    let mut sender = FrameSender::open()?;
    flows.rewind();
    loop {
        let page = flows.next_page()?;
        for (key, flow) in &page.flows {
            if let Some(endpoint) = to_tickle(key, flow, deaths) {
                sender.send(endpoint, &segment(key, flow, endpoint)).await?;
            }
        }
        if page.is_last {
            return Ok(sender.sent);
        }
        tokio::task::yield_now().await;
    }
}

/// The walk over the datagrams' flows; how many clients were told.
async fn notify_all(flows: &mut FlowTable, deaths: &DeadBackends) -> Result<usize, TickleError> {
    let mut sender = FrameSender::open()?;
    flows.rewind();
    loop {
        let page = flows.next_page()?;
        for (key, _) in &page.flows {
            // It may have a new backend since the page was read.
            let Some(flow) = flows.get(key)? else {
                continue;
            };
            if let Some(endpoint) = to_notify(key, &flow, deaths)
                && flows.remove(page.map, key, &flow)?
            {
                sender.send(endpoint, &notice(key, endpoint)).await?;
            }
        }
        if page.is_last {
            return Ok(sender.sent);
        }
        tokio::task::yield_now().await;
    }
}

/// A paced packet socket that sends on the host side of the pods' links.
struct FrameSender {
    socket: OwnedFd,
    links: BTreeMap<u32, LinkAddr>,
    sent: usize,
}

impl FrameSender {
    fn open() -> Result<Self, TickleError> {
        let socket = socket(
            AddressFamily::Packet,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
            None,
        )
        .map_err(|error| TickleError::Open(error.into()))?;
        Ok(Self {
            socket,
            links: links()?,
            sent: 0,
        })
    }

    /// Sends a frame to an endpoint, and pauses after a burst.
    async fn send(&mut self, endpoint: &Endpoint, frame: &[u8]) -> Result<(), TickleError> {
        let Some(link) = self.links.get(&endpoint.ifindex) else {
            return Ok(()); // The pod is gone, and with it who would wait.
        };
        send(&self.socket, link, endpoint.ifindex, frame)?;
        self.sent += 1;
        if self.sent.is_multiple_of(BURST) {
            sleep(BETWEEN_BURSTS).await;
        }
        Ok(())
    }
}

/// The endpoint that waits for a dead backend, if this is its half of a flow of datagrams.
fn to_notify<'a>(key: &FlowKey, flow: &Flow, deaths: &'a DeadBackends) -> Option<&'a Endpoint> {
    let is_flow = key.proto == PROTO_UDP
        && key.direction == FLOW_FORWARD
        && flow.flags & FLOW_HAIRPIN == 0
        && !deaths.following.contains(&(key.dst, key.dport_be));
    if !is_flow || !deaths.include(flow) {
        return None;
    }
    deaths.endpoints.get(&key.endpoint)
}

/// The endpoint that waits for a dead backend, if this is its half of an established connection.
fn to_tickle<'a>(key: &FlowKey, flow: &Flow, deaths: &'a DeadBackends) -> Option<&'a Endpoint> {
    let is_connection = key.proto == PROTO_TCP
        && key.direction == FLOW_FORWARD
        && flow.flags & FLOW_ESTABLISHED != 0
        // Its own end is the backend's end.
        && flow.flags & FLOW_HAIRPIN == 0
        && !is_over(flow);
    if !is_connection || !deaths.include(flow) {
        return None;
    }
    deaths.endpoints.get(&key.endpoint)
}

/// Every link with its address for packet sockets.
fn links() -> Result<BTreeMap<u32, LinkAddr>, TickleError> {
    let all = getifaddrs().map_err(|error| TickleError::Links(error.into()))?;
    Ok(all
        .filter_map(|link| link.address?.as_link_addr().copied())
        .map(|link| (link.ifindex() as u32, link))
        .collect())
}

fn send(socket: &OwnedFd, link: &LinkAddr, ifindex: u32, frame: &[u8]) -> Result<(), TickleError> {
    match sendto(socket.as_raw_fd(), frame, link, MsgFlags::empty()) {
        // A link that is down has no waiting client, and a full queue drains before the next round.
        Ok(_)
        | Err(
            nix::Error::ENETDOWN | nix::Error::ENXIO | nix::Error::ENOBUFS | nix::Error::EAGAIN,
        ) => Ok(()),
        Err(error) => Err(TickleError::Send {
            ifindex,
            source: error.into(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use ebpf_common::layout::{
        BACKEND_LIVE, FLOW_FIN_BACKEND, FLOW_FIN_CLIENT, FLOW_REVERSE, PROTO_ICMP,
    };

    use super::*;

    #[test]
    fn only_established_connections_of_dead_backends_are_told() {
        let key = FlowKey {
            proto: PROTO_TCP,
            endpoint: 7,
            ..FlowKey::default()
        };
        let flow = Flow {
            backend: 1,
            generation: 4,
            flags: FLOW_ESTABLISHED,
            ..Flow::default()
        };
        let deaths = |flags, generation| DeadBackends {
            following: BTreeSet::new(),
            count: 1,
            taken: Duration::from_secs(9),
            backends: BTreeMap::from([(
                1,
                Backend {
                    flags,
                    generation,
                    ..Backend::default()
                },
            )]),
            endpoints: BTreeMap::from([(7, Endpoint::default())]),
        };
        let udp = FlowKey { proto: 17, ..key };
        let answers = FlowKey {
            direction: FLOW_REVERSE,
            ..key
        };
        let stranger = FlowKey { endpoint: 8, ..key };
        let with = |flags| Flow { flags, ..flow };
        let over = with(FLOW_ESTABLISHED | FLOW_FIN_CLIENT | FLOW_FIN_BACKEND);
        for (name, key, flow, deaths, want) in [
            ("dead", key, flow, deaths(0, 4), true),
            ("another's index", key, flow, deaths(BACKEND_LIVE, 5), true),
            ("live", key, flow, deaths(BACKEND_LIVE, 4), false),
            (
                "opening: its SYN finds another",
                key,
                with(0),
                deaths(0, 4),
                false,
            ),
            ("over", key, over, deaths(0, 4), false),
            (
                "itself",
                key,
                with(FLOW_ESTABLISHED | FLOW_HAIRPIN),
                deaths(0, 4),
                false,
            ),
            ("a datagram's", udp, flow, deaths(0, 4), false),
            ("the other half", answers, flow, deaths(0, 4), false),
            ("nobody's", stranger, flow, deaths(0, 4), false),
        ] {
            assert_eq!(to_tickle(&key, &flow, &deaths).is_some(), want, "{name}");
        }
    }

    #[test]
    fn only_datagrams_to_dead_backends_that_do_not_follow_are_told() {
        let key = FlowKey {
            proto: PROTO_UDP,
            endpoint: 7,
            dport_be: 53_u16.to_be(),
            ..FlowKey::default()
        };
        let flow = Flow {
            backend: 1,
            generation: 4,
            ..Flow::default()
        };
        let backend = |flags, generation| Backend {
            flags,
            generation,
            ..Backend::default()
        };
        let deaths = DeadBackends {
            count: 1,
            taken: Duration::from_secs(9),
            backends: BTreeMap::from([(1, backend(0, 4)), (2, backend(BACKEND_LIVE, 4))]),
            endpoints: BTreeMap::from([(7, Endpoint::default())]),
            following: BTreeSet::from([(Addr::default(), 54_u16.to_be())]),
        };
        let with = |backend| Flow { backend, ..flow };
        let young = |backend, generation| Flow {
            backend,
            generation,
            born_s: 9,
            ..flow
        };
        let hairpin = Flow {
            flags: FLOW_HAIRPIN,
            ..flow
        };
        for (name, key, flow, want) in [
            ("dead", key, flow, true),
            ("forgotten", key, with(3), true),
            ("live", key, with(2), false),
            ("young and dead", key, young(1, 4), true),
            ("a newer backend", key, young(3, 1), false),
            ("a newer backend at a dead index", key, young(1, 5), false),
            ("itself", key, hairpin, false),
            (
                "it follows",
                FlowKey {
                    dport_be: 54_u16.to_be(),
                    ..key
                },
                flow,
                false,
            ),
            (
                "an echo",
                FlowKey {
                    proto: PROTO_ICMP,
                    ..key
                },
                flow,
                false,
            ),
            (
                "the other half",
                FlowKey {
                    direction: FLOW_REVERSE,
                    ..key
                },
                flow,
                false,
            ),
            ("nobody's", FlowKey { endpoint: 8, ..key }, flow, false),
        ] {
            assert_eq!(to_notify(&key, &flow, &deaths).is_some(), want, "{name}");
        }
    }
}
