//! Decides which packet goes to whom. It does no I/O and reads no clock.
//!
//! Two registered nodes are linked while each lists the other. A link exists at both ends or at neither, and each end
//! learns of it by `Present` and `Absent`.

use std::{
    collections::{BTreeMap, HashMap},
    num::NonZeroU64,
    sync::Arc,
    time::Instant,
};

use bytes::Bytes;
use netmanager_api::relay::{Frame, Peers};
use tokio::sync::Notify;

use crate::{
    outbox::Outbox,
    rate::{TokenBucket, Usage},
};

/// The default connection limit: 10,000 nodes, with headroom.
pub const CONNECTIONS: usize = 16_384;

/// By default, rates have no cap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Cap of all forwarded traffic, bits per second.
    pub rate_bps: Option<NonZeroU64>,
    /// Cap of the traffic that one node sends, bits per second.
    pub node_rate_bps: Option<NonZeroU64>,
    /// Further connections are closed.
    pub connections: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            rate_bps: None,
            node_rate_bps: None,
            connections: CONNECTIONS,
        }
    }
}

pub(crate) type ConnectionId = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DropReason {
    NoPeer,
    NodeRate,
    TotalRate,
    QueueFull,
    Late,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
    pub(crate) dropped: BTreeMap<DropReason, u64>,
}

impl Counters {
    fn count_drops(&mut self, reason: DropReason, count: u64) {
        if count > 0 {
            *self.dropped.entry(reason).or_default() += count;
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Link {
    to: ConnectionId,
    /// This node's number in the other's list.
    number_there: u32,
}

#[derive(Debug)]
struct Node {
    name: String,
    rtt_us: u32,
    /// Its list, by name.
    numbers: HashMap<String, u32>,
    links: BTreeMap<u32, Link>,
    outbox: Outbox,
    /// Signals its writer that the outbox has frames, or that it is replaced.
    wake: Arc<Notify>,
    bucket: Option<TokenBucket>,
    usage: Usage,
    is_replaced: bool,
}

#[derive(Debug)]
pub(crate) struct Router {
    nodes: HashMap<ConnectionId, Node>,
    registered: HashMap<String, ConnectionId>,
    next: ConnectionId,
    bucket: Option<TokenBucket>,
    node_rate: Option<NonZeroU64>,
    pub(crate) counters: Counters,
}

impl Router {
    pub(crate) fn new(limits: Limits, now: Instant) -> Self {
        Self {
            nodes: HashMap::new(),
            registered: HashMap::new(),
            next: 0,
            bucket: limits.rate_bps.map(|rate| TokenBucket::new(rate, now)),
            node_rate: limits.node_rate_bps,
            counters: Counters::default(),
        }
    }

    pub(crate) fn registered(&self) -> usize {
        self.registered.len()
    }

    fn node(&mut self, id: ConnectionId) -> &mut Node {
        let node = self.nodes.get_mut(&id);
        node.expect("ids and links end with their connection")
    }

    /// Adds a connection of node `name`, which counts only once it has sent its peers.
    pub(crate) fn open(&mut self, name: String, wake: Arc<Notify>, now: Instant) -> ConnectionId {
        let node = Node {
            name,
            rtt_us: 0,
            numbers: HashMap::new(),
            links: BTreeMap::new(),
            outbox: Outbox::default(),
            wake,
            bucket: self.node_rate.map(|rate| TokenBucket::new(rate, now)),
            usage: Usage::new(now),
            is_replaced: false,
        };
        self.next += 1;
        self.nodes.insert(self.next, node);
        self.next
    }

    pub(crate) fn close(&mut self, id: ConnectionId) {
        self.relink(id, BTreeMap::new());
        if let Some(node) = self.nodes.remove(&id)
            && self.registered.get(&node.name) == Some(&id)
        {
            self.registered.remove(&node.name);
        }
    }

    /// Takes a node's list. The first one registers the connection, in place of the node's earlier one.
    pub(crate) fn list(&mut self, id: ConnectionId, peers: Peers) {
        if self.node(id).is_replaced {
            return;
        }
        let name = self.node(id).name.clone();
        let earlier = self.registered.insert(name.clone(), id);
        if let Some(earlier) = earlier.filter(|earlier| *earlier != id) {
            self.replace(earlier, id);
        }
        let names = peers.names.iter().filter(|(_, peer)| **peer != name);
        let numbers: HashMap<_, _> = names.map(|(at, peer)| (peer.clone(), *at)).collect();
        let link = |(peer, number): (&String, &u32)| {
            let to = *self.registered.get(peer)?;
            let number_there = *self.nodes.get(&to)?.numbers.get(&name)?;
            Some((*number, Link { to, number_there }))
        };
        let links = numbers.iter().filter_map(link).collect();
        let node = self.node(id);
        let has_new_rtt = std::mem::replace(&mut node.rtt_us, peers.rtt_us) != peers.rtt_us;
        let before = std::mem::replace(&mut node.numbers, numbers);
        self.relink(id, links);
        let node = self.node(id);
        // Absences of numbers that the node no longer lists would pile up if it never read.
        for number in before.into_values() {
            if !peers.names.contains_key(&number) {
                node.outbox.forget(number);
            }
        }
        if has_new_rtt {
            for link in node.links.clone().into_values() {
                let peer = self.node(link.to);
                peer.outbox.present(link.number_there, peers.rtt_us);
                peer.wake.notify_one();
            }
        }
    }

    /// Makes a node absent until its next list.
    pub(crate) fn withdraw(&mut self, id: ConnectionId) {
        self.node(id).numbers.clear();
        self.relink(id, BTreeMap::new());
    }

    fn replace(&mut self, earlier: ConnectionId, id: ConnectionId) {
        self.relink(earlier, BTreeMap::new());
        let earlier = self.node(earlier);
        earlier.is_replaced = true;
        earlier.wake.notify_one();
        // A new connection buys no new burst.
        let spent = (earlier.bucket, earlier.usage);
        let node = self.node(id);
        (node.bucket, node.usage) = spent;
    }

    /// Makes `links` the node's links, at both ends.
    fn relink(&mut self, id: ConnectionId, links: BTreeMap<u32, Link>) {
        for (number, link) in self.node(id).links.clone() {
            if links.get(&number) != Some(&link) {
                self.unlink(id, number);
                self.unlink(link.to, link.number_there);
            }
        }
        for (number, link) in links {
            if !self.node(id).links.contains_key(&number) {
                let back = Link {
                    to: id,
                    number_there: number,
                };
                self.link(id, number, link);
                self.link(link.to, link.number_there, back);
            }
        }
    }

    fn link(&mut self, id: ConnectionId, number: u32, link: Link) {
        let rtt_us = self.node(link.to).rtt_us;
        let node = self.node(id);
        node.links.insert(number, link);
        node.outbox.present(number, rtt_us);
        node.wake.notify_one();
    }

    fn unlink(&mut self, id: ConnectionId, number: u32) {
        let node = self.node(id);
        node.links.remove(&number);
        let dropped = node.outbox.forget(number);
        node.outbox.absent(number);
        node.wake.notify_one();
        self.counters.count_drops(DropReason::NoPeer, dropped);
    }

    /// Queues a packet for the sender's peer of this number, or drops it.
    pub(crate) fn forward(&mut self, id: ConnectionId, peer: u32, payload: Bytes, now: Instant) {
        let size = payload.len();
        match self.enqueue(id, peer, payload, now) {
            Ok(()) => {
                let sender = self.node(id);
                sender.usage.add(size);
                sender.bucket.iter_mut().for_each(|it| it.take(size));
                self.bucket.iter_mut().for_each(|it| it.take(size));
            }
            Err(reason) => self.counters.count_drops(reason, 1),
        }
    }

    fn enqueue(
        &mut self,
        id: ConnectionId,
        peer: u32,
        payload: Bytes,
        now: Instant,
    ) -> Result<(), DropReason> {
        let size = payload.len();
        let sender = self.node(id);
        let link = *sender.links.get(&peer).ok_or(DropReason::NoPeer)?;
        let threshold = sender.usage.threshold(size, now);
        if let Some(bucket) = &mut sender.bucket
            && !bucket.admits(size, 0.0, now)
        {
            return Err(DropReason::NodeRate);
        }
        if let Some(bucket) = &mut self.bucket
            && !bucket.admits(size, threshold, now)
        {
            return Err(DropReason::TotalRate);
        }
        let receiver = self.node(link.to);
        if !receiver.outbox.push(link.number_there, payload, now) {
            return Err(DropReason::QueueFull);
        }
        receiver.wake.notify_one();
        Ok(())
    }

    /// The next frames for a connection; `None` once it is replaced.
    pub(crate) fn batch(&mut self, id: ConnectionId, now: Instant) -> Option<Vec<Frame>> {
        let node = self.node(id);
        if node.is_replaced {
            return None;
        }
        let mut frames = Vec::new();
        let late = node.outbox.pop(&mut frames, now);
        self.counters.count_drops(DropReason::Late, late);
        for frame in &frames {
            if let Frame::Packet { payload, .. } = frame {
                self.counters.packets += 1;
                self.counters.bytes += payload.len() as u64;
            }
        }
        Some(frames)
    }
}

#[cfg(test)]
mod tests;
