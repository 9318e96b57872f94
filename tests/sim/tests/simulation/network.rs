//! The simulated network: requests, responses and connections, with delay, loss and partitions.
//!
//! A message takes at least a hop, so that hosts can be run one after the other for that long without missing
//! anything. A lost message is silence; messages may overtake each other, and openraft's own may arrive twice (the
//! others travel over TCP, which does not repeat them). What belongs to a connection is sent again where it is lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use http::{Request, StatusCode};
use tokio::sync::oneshot;
use weft_lead::{Boxed, Wire, dial::DialError};

use crate::{
    disk::Disk,
    line::{LineId, SimSegment},
    random::Random,
    time::HostClock,
    trace::Trace,
};

/// The usual minimum latency between hosts, milliseconds.
pub(crate) const HOP: u64 = 8;
/// Retransmission timeout, milliseconds.
const AGAIN: u64 = 250;

/// A host's number: the leads from 0, then the clients', then the agents'.
pub(crate) type HostId = usize;

pub(crate) type Answer = Result<(StatusCode, Bytes), DialError>;

/// The channel for a response; the first of two wins.
pub(crate) type ReplySlot = Arc<Mutex<Option<oneshot::Sender<Answer>>>>;

/// A message in flight.
pub(crate) enum SimMessage {
    Request {
        from: HostId,
        request: Box<Request<Bytes>>,
        waiting: ReplySlot,
    },
    Answer {
        answer: Answer,
        waiting: ReplySlot,
    },
    Line {
        from: HostId,
        line: LineId,
        piece: SimSegment,
    },
}

/// Delay, loss and duplication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkQuality {
    /// The longest that a message takes beyond a hop, milliseconds.
    pub(crate) delay: u64,
    /// Loss rate, thousandths.
    pub(crate) loss: u64,
    /// Duplication rate of Raft messages, thousandths.
    pub(crate) twice: u64,
}

struct Inner {
    /// Start of the current turn.
    turn: u64,
    hop: u64,
    random: Random,
    weather: LinkQuality,
    /// Cut links, as (from, to).
    cut: BTreeSet<(HostId, HostId)>,
    under_way: BTreeMap<(u64, u64), (HostId, SimMessage)>,
    sent: u64,
    lines: LineId,
    trace: Trace,
}

#[derive(Clone)]
pub(crate) struct Network(Arc<Mutex<Inner>>, u64);

impl Network {
    /// A longer `hop` makes a run faster.
    pub(crate) fn new(hop: u64, random: Random, trace: Trace) -> Self {
        let inner = Inner {
            turn: 0,
            hop,
            random,
            weather: LinkQuality::default(),
            cut: BTreeSet::new(),
            under_way: BTreeMap::new(),
            sent: 0,
            lines: 0,
            trace,
        };
        Self(Arc::new(Mutex::new(inner)), hop)
    }

    /// The minimum latency between hosts, and the length of a turn, milliseconds.
    pub(crate) fn hop(&self) -> u64 {
        self.1
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All hosts have been run up to `now`.
    pub(crate) fn set_turn(&self, now: u64) {
        self.inner().turn = now;
    }

    pub(crate) fn set_weather(&self, weather: LinkQuality) {
        self.inner().weather = weather;
    }

    pub(crate) fn cut(&self, ways: BTreeSet<(HostId, HostId)>) {
        self.inner().cut.extend(ways);
    }

    /// Restores these links; all of them for `None`.
    pub(crate) fn mend(&self, ways: Option<&BTreeSet<(HostId, HostId)>>) {
        let cut = &mut self.inner().cut;
        cut.retain(|way| ways.is_some_and(|ways| !ways.contains(way)));
    }

    /// Whether nothing is cut off from anybody among these hosts, and nothing is lost or late.
    pub(crate) fn is_calm_among(&self, mut hosts: impl FnMut(HostId) -> bool) -> bool {
        let inner = self.inner();
        let mut cut = inner.cut.iter();
        let whole = !cut.any(|(from, to)| hosts(*from) && hosts(*to));
        whole && inner.weather.loss == 0 && inner.weather.delay <= 30
    }

    pub(crate) fn is_cut(&self, from: HostId, to: HostId) -> bool {
        self.inner().cut.contains(&(from, to))
    }

    /// Sends a request at `now`.
    pub(crate) fn ask(
        &self,
        now: u64,
        (from, to): (HostId, HostId),
        request: Request<Bytes>,
    ) -> oneshot::Receiver<Answer> {
        let (waiting, answer) = oneshot::channel();
        let waiting = Arc::new(Mutex::new(Some(waiting)));
        let path = request.uri().path().to_owned();
        let repeatable = path.starts_with("/raft/") && path != "/raft/v1/ask";
        let again = repeatable.then(|| request.clone());
        let mut inner = self.inner();
        let parcel = |request| SimMessage::Request {
            from,
            request: Box::new(request),
            waiting: waiting.clone(),
        };
        let body = request.body().clone();
        inner.send(now, (from, to), (&path, &body), parcel(request));
        let twice = inner.weather.twice;
        if let Some(request) = again
            && inner.random.chance(twice)
        {
            inner.send(now, (from, to), (&path, &body), parcel(request));
        }
        answer
    }

    /// Sends an answer at `now`.
    pub(crate) fn answer(
        &self,
        now: u64,
        (from, to): (HostId, HostId),
        answer: Answer,
        waiting: ReplySlot,
    ) {
        let (label, body) = match &answer {
            Ok((status, body)) => (status.to_string(), body.clone()),
            Err(error) => (error.to_string(), Bytes::new()),
        };
        let parcel = SimMessage::Answer { answer, waiting };
        self.inner().send(now, (from, to), (&label, &body), parcel);
    }

    /// A number for a connection.
    pub(crate) fn next_line(&self) -> LineId {
        let mut inner = self.inner();
        inner.lines += 1;
        inner.lines
    }

    /// Sends a piece of a connection at `now`.
    pub(crate) fn send_piece(
        &self,
        now: u64,
        (from, to): (HostId, HostId),
        line: LineId,
        piece: SimSegment,
    ) {
        let mut inner = self.inner();
        // Omit the length: the bytes include the real wall clock, so it is not deterministic.
        let label = match &piece {
            SimSegment::Bytes(number, _) => format!("#{line} {number}"),
            piece => format!("#{line} {piece:?}"),
        };
        let weather = inner.weather;
        let mut delay = inner.hop + inner.random.within(0, weather.delay + 1);
        while inner.random.chance(weather.loss) {
            delay += AGAIN;
        }
        inner
            .trace
            .note(now, format_args!("{from}>{to} {label} +{delay}"));
        inner.sent += 1;
        let key = (now + delay, inner.sent);
        let parcel = SimMessage::Line { from, line, piece };
        inner.under_way.insert(key, (to, parcel));
    }

    /// Handles a host dying mid-request: the caller gets a reset or silence.
    pub(crate) fn reset(&self, (from, to): (HostId, HostId), waiting: ReplySlot) {
        let mut inner = self.inner();
        let (now, heard) = (inner.turn, inner.random.chance(700));
        drop(inner);
        if heard {
            let answer = Err("connection reset".into());
            self.answer(now, (from, to), answer, waiting);
        }
    }

    /// Messages that reach `to` before `until`, with their arrival times.
    pub(crate) fn arrivals(&self, to: HostId, until: u64) -> Vec<(u64, SimMessage)> {
        let mut inner = self.inner();
        if inner.under_way.is_empty() {
            return Vec::new();
        }
        let due: Vec<_> = inner
            .under_way
            .range(..(until, 0))
            .filter(|(_, (host, _))| *host == to)
            .map(|(key, _)| *key)
            .collect();
        let mut arrivals = Vec::new();
        for key in due {
            let Some((_, parcel)) = inner.under_way.remove(&key) else {
                continue;
            };
            match parcel {
                // Lost; retransmit it.
                SimMessage::Line { from, .. } if inner.cut.contains(&(from, to)) => {
                    let key = (key.0 + AGAIN, key.1);
                    inner.under_way.insert(key, (to, parcel));
                }
                parcel => arrivals.push((key.0, parcel)),
            }
        }
        arrivals
    }
}

impl Inner {
    fn send(
        &mut self,
        now: u64,
        (from, to): (HostId, HostId),
        (label, body): (&str, &Bytes),
        parcel: SimMessage,
    ) {
        let weather = self.weather;
        let lost = self.cut.contains(&(from, to)) || self.random.chance(weather.loss);
        let delay = self.hop + self.random.within(0, weather.delay + 1);
        let fate = if lost { "lost" } else { "arrives" };
        let sum = Trace::sum(body);
        self.trace.note(
            now,
            format_args!("{from}>{to} {label} {} {sum:x} {fate} +{delay}", body.len()),
        );
        self.sent += 1;
        if !lost {
            self.under_way
                .insert((now + delay, self.sent), (to, parcel));
        }
    }
}

/// A host's transport to the leads.
pub(crate) struct HostWire {
    pub(crate) host: HostId,
    pub(crate) clock: HostClock,
    pub(crate) network: Network,
    /// The host's disk; nothing is sent once it has lost power.
    pub(crate) disk: Option<Disk>,
}

impl fmt::Debug for HostWire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostWire")
            .field("host", &self.host)
            .finish_non_exhaustive()
    }
}

/// The port of the first lead.
const PORT: u16 = 7_000;

/// A lead's fake address; the port encodes its number.
pub(crate) fn address(host: HostId) -> SocketAddr {
    let port = PORT + u16::try_from(host).expect("there are few hosts");
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// The port of every agent that may be replaced. Such addresses name their host by its IP address.
pub(crate) const AGENT_PORT: u16 = PORT - 1;

pub(crate) fn underlay(host: HostId) -> std::net::IpAddr {
    [192, 0, 2, u8::try_from(host).expect("there are few hosts")].into()
}

/// The host that `from` reaches at an address.
pub(crate) fn host_from(from: HostId, address: SocketAddr) -> HostId {
    match address {
        _ if address.port() != AGENT_PORT => host_at(address),
        SocketAddr::V4(it) if !it.ip().is_loopback() => it.ip().octets()[3].into(),
        _ => from,
    }
}

/// The inverse of `address`.
pub(crate) fn host_at(address: SocketAddr) -> HostId {
    HostId::from(address.port() - PORT)
}

impl HostWire {
    /// Sends a request to `to`; hangs if it or its response is lost.
    pub(crate) fn ask(&self, to: HostId, request: Request<Bytes>) -> Boxed<'static, Answer> {
        if self.disk.as_ref().is_some_and(Disk::is_dead) {
            return Box::pin(std::future::pending());
        }
        let now = self.clock.now();
        let answer = self.network.ask(now, (self.host, to), request);
        Box::pin(async {
            match answer.await {
                Ok(answer) => answer,
                Err(_) => std::future::pending().await,
            }
        })
    }
}

impl Wire for HostWire {
    fn exchange(
        &self,
        _name: &str,
        address: SocketAddr,
        request: Request<Bytes>,
    ) -> Boxed<'_, Answer> {
        self.ask(host_at(address), request)
    }
}
