//! The path manager's event loop. It acts on the decisions of [`Link`] and [`Relays`].

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    time::Duration,
};

use netmanager_api::{
    relay::Frame,
    table::{PathCause, PeerPath},
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};
use tokio_util::task::AbortOnDropHandle;

use self::surveys::Surveying;
use super::{
    candidates::{lack_a_common_family, select},
    control::{Config, DeviceConfig, Request, Status},
    link::{Action, Copies, Endpoint, Link, Relay, Sample, is_initiation},
    message::{Body, Message, Train},
    poller::{self, IDLE_INTERVAL, Poll, Reply},
    relays::{Event, Input, Relays},
    shim::{LinkId, Shim, send_from},
};
use crate::{
    key::PublicKey,
    wireguard::{PeerReport, peers::node_number, shim_address},
};

mod surveys;

/// The longest sleep between checks of the relays' timers, while relays are needed.
const TICK: Duration = Duration::from_millis(200);
/// Addresses learnt from peers that count as candidates. Behind a NAT with random ports each peer sees another.
const MAX_SEEN: usize = 3;
/// Opens or refreshes a NAT mapping. WireGuard drops it.
const PUNCH: &[u8] = &[0];

struct Peer {
    link: Link,
    /// The keys of this node's device and of the peer's.
    keys: (PublicKey, PublicKey),
    /// The candidates of its last offer or answer.
    offered: Vec<SocketAddr>,
    /// This node's address as the peer sees it.
    seen: Option<SocketAddr>,
    /// The peer's address as it was last reported to the peer.
    reported: Option<SocketAddr>,
    rx_bytes: u64,
}

struct Manager {
    shim: Shim,
    relays: Relays,
    config: Config,
    peers: BTreeMap<LinkId, Peer>,
    /// Each device's candidates, by its port.
    candidates: BTreeMap<u16, Vec<SocketAddr>>,
    /// Initiations to peers that no poll has shown yet.
    early: BTreeMap<LinkId, Train>,
    /// Datagrams that wait out their copies' head start, by its end.
    delayed: VecDeque<(Duration, LinkId, Train)>,
    devices: watch::Sender<Vec<DeviceConfig>>,
    next_tick: Duration,
    surveys: BTreeMap<LinkId, Surveying>,
    next_round: Duration,
}

/// Runs until it is asked to stop.
pub(super) async fn run(
    shim: Shim,
    mut requests: mpsc::Receiver<Request>,
    status: watch::Sender<Status>,
) {
    let (devices, polled_devices) = watch::channel(Vec::new());
    let (poll_sender, mut polls) = mpsc::channel(1);
    let _poller = AbortOnDropHandle::new(tokio::spawn(poller::run(polled_devices, poll_sender)));
    let mut manager = Manager {
        shim,
        relays: Relays::new(),
        config: Config::default(),
        peers: BTreeMap::new(),
        candidates: BTreeMap::new(),
        early: BTreeMap::new(),
        delayed: VecDeque::new(),
        devices,
        next_tick: Duration::ZERO,
        surveys: BTreeMap::new(),
        next_round: Duration::MAX,
    };
    let began = Instant::now();
    let mut timer = std::pin::pin!(sleep_until(began));
    loop {
        let delayed = manager.delayed.front().map(|(due, ..)| *due);
        let wake = began
            + manager
                .next_tick
                .min(manager.next_round)
                .min(delayed.unwrap_or(Duration::MAX));
        if timer.deadline() != wake {
            timer.as_mut().reset(wake);
        }
        tokio::select! {
            received = manager.shim.receive() => if let Some((id, train)) = received {
                manager.outbound(id, train, began.elapsed());
            },
            input = manager.relays.next() => manager.relay_input(input, began.elapsed()),
            Some(poll) = polls.recv() => {
                manager.polled(poll, began.elapsed());
                let now = manager.status(began.elapsed());
                status.send_if_modified(|old| std::mem::replace(old, now.clone()) != now);
            }
            request = requests.recv() => match request {
                Some(Request::Configure(config)) => manager.configure(*config, began.elapsed()),
                Some(Request::Stop) | None => return,
            },
            () = &mut timer => manager.tick(began.elapsed()),
        }
    }
}

impl Manager {
    fn configure(&mut self, mut config: Config, now: Duration) {
        // A daemon that has just started knows of no revocation.
        config.revoked.join(self.config.revoked.clone());
        let has_device = |id: &LinkId| config.devices.iter().any(|it| it.port == id.port);
        self.early.retain(|id, _| has_device(id));
        self.peers.retain(|id, _| has_device(id));
        for (id, peer) in &mut self.peers {
            if config.peers.get(&id.node) != self.config.peers.get(&id.node) {
                peer.link.retry(now);
            }
        }
        self.relays.configure(&config, now);
        self.devices.send_replace(config.devices.clone());
        self.config = config;
        self.update_candidates(now);
        self.next_tick = now;
    }

    /// Recomputes the node's own candidates. A change restarts the trials and the dials.
    fn update_candidates(&mut self, now: Duration) {
        let of_device = |device: &DeviceConfig| {
            let peers = self.peers.iter().filter(|(id, _)| id.port == device.port);
            let mut seen = select(peers.filter_map(|(_, it)| it.seen), &self.config.mesh);
            seen.truncate(MAX_SEEN);
            let outside = self.relays.observed(device.port).chain(seen);
            let all = outside.chain(device.candidates.iter().copied());
            (device.port, select(all, &self.config.mesh))
        };
        let candidates: BTreeMap<_, _> = self.config.devices.iter().map(of_device).collect();
        if candidates == self.candidates {
            return;
        }
        tracing::info!(
            ?candidates,
            "this node's candidate addresses for NAT traversal changed"
        );
        self.candidates = candidates;
        self.relays.retry();
        self.relays.need(now);
        for peer in self.peers.values_mut() {
            peer.link.retry(now);
        }
        self.next_tick = now;
    }

    fn own_candidates(&self, id: LinkId) -> Vec<SocketAddr> {
        self.candidates.get(&id.port).cloned().unwrap_or_default()
    }

    /// The addresses that the peer has published.
    fn published(&self, id: LinkId, peer: &Peer) -> Vec<SocketAddr> {
        let config = self.config.peers.get(&id.node);
        let config = config.filter(|it| it.public_key == peer.keys.1);
        let listed = config.into_iter().flat_map(|it| &it.candidates);
        let mut all = select(
            peer.offered.iter().chain(listed).copied(),
            &self.config.mesh,
        );
        // The table's endpoint is used as it is, even a link-local one.
        let endpoint = config.and_then(|it| it.endpoint);
        all.extend(endpoint.filter(|it| !all.contains(it)));
        all
    }

    fn copy(&self, id: LinkId, peer: &Peer, datagrams: &[&[u8]]) {
        let published = self.published(id, peer);
        let last = peer.link.last_direct().filter(|it| !published.contains(it));
        for to in last.into_iter().chain(published) {
            send_from(id.port, to, datagrams.iter().copied());
        }
    }

    /// Sends through the peer's relay. Returns false if it has none.
    fn relay(&self, id: LinkId, body: Body, now: Duration) -> bool {
        let relay = self.relays.best(id.node, now);
        let Some((peer, (_, sender))) = self.peers.get(&id).zip(relay) else {
            return false;
        };
        let (from, to) = (peer.keys.0.into(), peer.keys.1.into());
        sender.send(Frame::Packet {
            peer: id.node,
            payload: Message { from, to, body }.encode(),
        });
        true
    }

    /// Handles datagrams that a device sent to the shim.
    fn outbound(&mut self, id: LinkId, train: Train, now: Duration) {
        let Some(peer) = self.peers.get_mut(&id) else {
            if is_initiation(&train) && self.early.len() < 2 * self.config.peers.len() + 1_024 {
                self.early.insert(id, train);
                self.devices.send_modify(|_| {});
            }
            return;
        };
        match peer.link.intercept(train, now) {
            Some(train) => self.transmit(id, train, now),
            None => self.next_tick = now,
        }
    }

    fn transmit(&mut self, id: LinkId, train: Train, now: Duration) {
        let relay = match self.relays.best(id.node, now) {
            Some(_) => Relay::Present,
            None => Relay::Absent,
        };
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let copies = peer.link.copies(train.bytes().len(), relay, now);
        if copies == Copies::NewTrial && self.relay(id, Body::Offer(self.own_candidates(id)), now) {
            tracing::debug!(
                node = id.node,
                port = id.port,
                "trying a direct path to a peer"
            );
        }
        let peer = &self.peers[&id];
        match copies {
            Copies::None => {}
            Copies::Likeliest => {
                let in_table = || self.config.peers.get(&id.node)?.endpoint;
                if let Some(to) = peer.link.last_direct().or_else(in_table) {
                    send_from(id.port, to, train.datagrams());
                }
            }
            Copies::Trial | Copies::NewTrial => {
                self.copy(id, peer, &train.datagrams().collect::<Vec<_>>());
            }
        }
        if relay == Relay::Absent {
            return;
        }
        self.relay_delayed(now);
        let peer = self.peers.get_mut(&id);
        if let Some(due) = peer.and_then(|it| it.link.relay_at(copies, now)) {
            let at = self.delayed.partition_point(|it| it.0 <= due);
            self.delayed.insert(at, (due, id, train));
        } else {
            self.relay(id, Body::Datagrams(train), now);
        }
    }

    fn relay_delayed(&mut self, now: Duration) {
        while let Some((_, id, train)) = self.delayed.pop_front_if(|(due, ..)| *due <= now) {
            self.relay(id, Body::Datagrams(train), now);
        }
    }

    fn relay_input(&mut self, input: Input, now: Duration) {
        let is_dial = matches!(input, Input::Dialled(..));
        match self.relays.handle(input, now) {
            Some(Event::Packet(node, payload)) => {
                if let Some(message) = Message::decode(payload) {
                    self.inbound(node, message, now);
                }
            }
            Some(Event::PeerPresent(node)) => {
                for &port in self.candidates.keys() {
                    if let Some(peer) = self.peers.get_mut(&LinkId { port, node }) {
                        peer.link.retry(now);
                    }
                }
                self.next_tick = now;
            }
            None if is_dial => self.update_candidates(now),
            None => {}
        }
    }

    /// Handles a peer's message from a relay.
    fn inbound(&mut self, node: u32, message: Message, now: Duration) {
        let mut devices = self.config.devices.iter();
        let Some(device) = devices.find(|it| message.to == it.public_key.into()) else {
            return;
        };
        let id = LinkId {
            port: device.port,
            node,
        };
        let peer = self.peers.get_mut(&id);
        let Some(peer) = peer.filter(|it| message.from == it.keys.1.into()) else {
            return;
        };
        let is_offer = matches!(message.body, Body::Offer(_));
        match message.body {
            Body::Datagrams(train) => self.shim.deliver(id, &train),
            Body::Offer(candidates) | Body::Answer(candidates) => {
                // The peer would not try a path that it avoids.
                peer.link.stop_avoiding(now);
                let is_news =
                    candidates != std::mem::replace(&mut peer.offered, candidates.clone());
                if !peer.link.join_trial(now) && !is_news {
                    return;
                }
                tracing::debug!(
                    node,
                    port = id.port,
                    ?candidates,
                    "a peer is trying a direct path to this node"
                );
                self.copy(id, &self.peers[&id], &[PUNCH]);
                if is_offer {
                    self.relay(id, Body::Answer(self.own_candidates(id)), now);
                }
            }
            Body::Seen(address) => peer.seen = Some(address),
            Body::Tally(tally) => self.take_tally(id, tally, now),
        }
    }

    fn polled(&mut self, poll: Poll, now: Duration) {
        let (port, own_key) = (poll.device.port, poll.device.public_key);
        let numbered = poll.peers.iter().filter_map(|(key, report)| {
            let node = node_number(&report.allowed)?;
            let on_shim = shim_address::endpoint(node, self.shim.port())?;
            Some((LinkId { port, node }, ((own_key, *key), report, on_shim)))
        });
        let numbered: BTreeMap<_, _> = numbered.collect();
        self.peers.retain(|id, peer| {
            id.port != port || numbered.get(id).is_some_and(|it| it.0 == peer.keys)
        });
        let mut endpoints = Vec::new();
        for (id, (keys, report, on_shim)) in numbered {
            match self.observe(id, keys, sample(report, on_shim), now) {
                Some(Action::PointAtShim) => endpoints.push((keys.1, on_shim)),
                Some(Action::KeepAlive(to)) => send_from(port, to, [PUNCH].into_iter()),
                None => {}
            }
            self.consider_survey(id, now);
            if let Some(initiation) = self.early.remove(&id) {
                self.outbound(id, initiation, now);
            }
        }
        let is_idle = self.is_idle(now);
        let _ = poll.reply.send(Reply { endpoints, is_idle });
        self.update_candidates(now);
        self.next_tick = now;
        self.tick(now);
    }

    fn is_idle(&self, now: Duration) -> bool {
        self.config.is_idle && !self.peers.values().any(|it| it.link.is_in_flux(now))
    }

    fn observe(
        &mut self,
        id: LinkId,
        keys: (PublicKey, PublicKey),
        mut sample: Sample,
        now: Duration,
    ) -> Option<Action> {
        // During a renewal the peer may answer on the other device.
        let others = self.config.devices.iter().filter(|it| it.port != id.port);
        let others = others.filter_map(|it| {
            self.peers.get(&LinkId {
                port: it.port,
                ..id
            })
        });
        let other_rx_bytes: u64 = others.map(|it| it.rx_bytes).sum();
        let peer = self.peers.entry(id).or_insert_with(|| Peer {
            link: Link::new(self.config.node, id.node),
            keys,
            offered: Vec::new(),
            seen: None,
            reported: None,
            rx_bytes: 0,
        });
        peer.rx_bytes = sample.rx_bytes;
        sample.rx_bytes += other_rx_bytes;
        let slow_ms = self.config.slow_ms.get(&id.node).copied().unwrap_or(0);
        peer.link.round_trip = Duration::from_millis(slow_ms.into());
        if peer.link.flaws().is_some() && !self.relays.reaches(id.node) {
            peer.link.stop_avoiding(now);
        }
        let before = peer.link.direct();
        let action = peer.link.observe(sample, now);
        let direct = peer.link.direct();
        if direct != before {
            let name = self.config.peers.get(&id.node).map(|it| it.name.as_str());
            match direct {
                Some(endpoint) => {
                    tracing::info!(peer = name, port = id.port, %endpoint, "established a direct path to a peer")
                }
                None => {
                    tracing::info!(
                        peer = name,
                        port = id.port,
                        "lost the direct path to a peer"
                    );
                    peer.seen = None;
                    peer.reported = None;
                    self.relays.retry();
                    self.next_tick = now;
                }
            }
        }
        match direct {
            None => self.relays.need(now),
            Some(endpoint) if peer.reported != direct => {
                let is_known = self.published(id, &self.peers[&id]).contains(&endpoint);
                if is_known || self.relay(id, Body::Seen(endpoint), now) {
                    self.peers.entry(id).and_modify(|it| it.reported = direct);
                }
            }
            Some(_) => {}
        }
        action
    }

    fn tick(&mut self, now: Duration) {
        self.relay_delayed(now);
        self.run_surveys(now);
        if now < self.next_tick {
            return;
        }
        self.relays.tick(&self.config, now);
        let peers = self.peers.iter_mut();
        let due = peers.filter_map(|(id, it)| Some((*id, it.link.due_handshake(now)?)));
        for (id, initiation) in due.collect::<Vec<_>>() {
            self.transmit(id, initiation, now);
        }
        let handshakes = self
            .peers
            .values()
            .filter_map(|it| it.link.next_handshake());
        // A poll then comes first, and ticks too.
        let rests = self.is_idle(now) && !self.relays.are_needed(now);
        let pause = if rests { 2 * IDLE_INTERVAL } else { TICK };
        self.next_tick = handshakes.fold(now + pause, Duration::min);
    }

    fn status(&self, now: Duration) -> Status {
        let sending = self.config.devices.iter().find(|it| it.sends);
        let sending = sending.map(|it| it.port);
        let on_shim = self.peers.iter();
        let on_shim =
            on_shim.filter(|(id, it)| Some(id.port) == sending && it.link.direct().is_none());
        let paths = on_shim.filter_map(|(id, peer)| Some((id.node, self.path(*id, peer, now)?)));
        let of_sending = self.peers.iter().filter(|(id, _)| Some(id.port) == sending);
        let flaws = of_sending.filter_map(|(id, peer)| Some((id.node, peer.link.flaws()?)));
        let newest = self.config.devices.last();
        let roamed = self.peers.iter().filter_map(|(id, peer)| {
            let listed = self.config.peers.get(&id.node)?.endpoint?.ip();
            Some((listed, peer.link.direct()?.ip())).filter(|(listed, seen)| listed != seen)
        });
        Status {
            roamed: roamed.collect(),
            candidates: newest
                .and_then(|it| Some((it.public_key, self.candidates.get(&it.port)?.clone()))),
            paths: paths.collect(),
            flaws: flaws.collect(),
            ..Status::new(self.shim.port())
        }
    }

    /// `None` while it is open whether the relay or a direct copy reaches the peer.
    fn path(&self, id: LinkId, peer: &Peer, now: Duration) -> Option<PeerPath> {
        let Some((relay, _)) = self.relays.best(id.node, now) else {
            return Some(PeerPath::broken(self.relays.cause()));
        };
        let cause = match lack_a_common_family(&self.own_candidates(id), &self.published(id, peer))
        {
            true => PathCause::NoCommonFamily,
            false => PathCause::UdpBlocked,
        };
        let relay = relay.to_owned();
        (!peer.link.is_doubtful()).then_some(PeerPath { cause, relay })
    }
}

fn sample(report: &PeerReport, on_shim: SocketAddr) -> Sample {
    let endpoint = match report.endpoint {
        Some(endpoint) if endpoint == on_shim => Endpoint::Shim,
        Some(endpoint) if shim_address::node_at(endpoint).is_none() => Endpoint::Direct(endpoint),
        _ => Endpoint::Missing,
    };
    Sample {
        endpoint,
        rx_bytes: report.rx_bytes,
        tx_bytes: report.tx_bytes,
    }
}
