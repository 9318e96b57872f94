//! The frames that wait for one receiver.
//!
//! Presence is never dropped: only the newest state of each peer waits, so it is bounded by the receiver's list. Packets
//! wait in one short queue per sender, which take turns by deficit round robin (Shreedhar and Varghese, 1996). A
//! sender's packets keep their order.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use netmanager_api::relay::Frame;

use crate::rate::{SMALL, cost};

/// Limit of all queues, bytes. A sender may fill half of what the others leave: four full trains if it is alone.
const LIMIT: usize = 544 << 10;
/// Further room for small packets, bytes.
const RESERVE: usize = 64 << 10;
/// A large packet that has waited longer is dropped, which bounds the delay towards a slow receiver.
const MAX_WAIT: Duration = Duration::from_millis(100);
/// Bytes per sender and round.
const QUANTUM: usize = 16 << 10;
/// A batch ends once it has this many bytes.
pub(crate) const BATCH: usize = 64 << 10;

#[derive(Debug, Default)]
struct Queue {
    packets: VecDeque<(Bytes, Instant)>,
    bytes: usize,
    deficit: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// The round trip of each peer that came; `None` for one that left.
    presence: BTreeMap<u32, Option<u32>>,
    /// No queue is empty.
    queues: BTreeMap<u32, Queue>,
    /// The keys of `queues`, the next sender first.
    turns: VecDeque<u32>,
    bytes: usize,
}

impl Outbox {
    pub(crate) fn present(&mut self, peer: u32, rtt_us: u32) {
        self.presence.insert(peer, Some(rtt_us));
    }

    pub(crate) fn absent(&mut self, peer: u32) {
        self.presence.insert(peer, None);
    }

    /// Discards all that waits under a number whose meaning has changed. Returns the count of its packets.
    pub(crate) fn forget(&mut self, peer: u32) -> u64 {
        self.presence.remove(&peer);
        let Some(queue) = self.queues.remove(&peer) else {
            return 0;
        };
        self.bytes -= queue.bytes;
        self.turns.retain(|it| *it != peer);
        queue.packets.len() as u64
    }

    /// False if there is no room.
    pub(crate) fn push(&mut self, peer: u32, payload: Bytes, now: Instant) -> bool {
        let cost = cost(payload.len());
        let own = self.queues.get(&peer).map_or(0, |queue| queue.bytes);
        let reserve = if payload.len() <= SMALL { RESERVE } else { 0 };
        if self.bytes + own + 2 * cost > LIMIT + reserve {
            return false;
        }
        if own == 0 {
            self.turns.push_back(peer);
        }
        let queue = self.queues.entry(peer).or_default();
        queue.packets.push_back((payload, now));
        queue.bytes += cost;
        self.bytes += cost;
        true
    }

    /// Appends the next batch to `frames`. Returns the count of packets that waited too long.
    pub(crate) fn pop(&mut self, frames: &mut Vec<Frame>, now: Instant) -> u64 {
        let presence = std::mem::take(&mut self.presence).into_iter();
        frames.extend(presence.map(|(peer, rtt_us)| match rtt_us {
            Some(rtt_us) => Frame::Present { peer, rtt_us },
            None => Frame::Absent { peer },
        }));
        let (mut batch, mut late) = (0, 0);
        while batch < BATCH
            && let Some(peer) = self.turns.pop_front()
        {
            let queue = self.queues.get_mut(&peer).expect("a turn has a queue");
            queue.deficit += QUANTUM;
            while let Some((payload, since)) = queue.packets.pop_front() {
                let cost = cost(payload.len());
                if payload.len() > SMALL && now.saturating_duration_since(since) > MAX_WAIT {
                    late += 1;
                } else if cost <= queue.deficit {
                    queue.deficit -= cost;
                    batch += cost;
                    frames.push(Frame::Packet { peer, payload });
                } else {
                    queue.packets.push_front((payload, since));
                    break;
                }
                queue.bytes -= cost;
                self.bytes -= cost;
            }
            if queue.packets.is_empty() {
                self.queues.remove(&peer);
            } else {
                self.turns.push_back(peer);
            }
        }
        late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(outbox: &mut Outbox, peer: u32, size: usize, now: Instant) -> usize {
        let pushed = std::iter::repeat_with(|| outbox.push(peer, vec![0; size].into(), now));
        pushed.take_while(|has_room| *has_room).count()
    }

    /// The sender and size of each packet of one batch.
    fn batch(outbox: &mut Outbox, now: Instant) -> Vec<(u32, usize)> {
        let mut frames = Vec::new();
        outbox.pop(&mut frames, now);
        let packet = |frame| match frame {
            Frame::Packet { peer, payload } => (peer, payload.len()),
            other => panic!("{other:?}"),
        };
        frames.into_iter().map(packet).collect()
    }

    #[test]
    fn a_full_queue_leaves_room_for_other_senders_and_for_small_packets() {
        let (mut outbox, now) = (Outbox::default(), Instant::now());
        assert_eq!(fill(&mut outbox, 1, 65_536, now), 4);
        assert_eq!(fill(&mut outbox, 2, 65_536, now), 2);
        for peer in 3..100 {
            fill(&mut outbox, peer, 1_400, now);
        }
        assert!(outbox.bytes <= LIMIT);
        assert!(outbox.push(100, vec![0; 100].into(), now));
        for peer in 100..200 {
            fill(&mut outbox, peer, 0, now);
        }
        assert!(outbox.bytes <= LIMIT + RESERVE);
    }

    #[test]
    fn a_probe_passes_another_sender_s_bulk_and_follows_its_own() {
        let (mut outbox, now) = (Outbox::default(), Instant::now());
        fill(&mut outbox, 1, 65_536, now);
        assert!(outbox.push(1, vec![0; 100].into(), now));
        assert!(outbox.push(2, vec![0; 100].into(), now));
        assert_eq!(batch(&mut outbox, now), [(2, 100), (1, 65_536)]);
        let rest: Vec<_> = (0..4).flat_map(|_| batch(&mut outbox, now)).collect();
        assert_eq!(rest, [(1, 65_536), (1, 65_536), (1, 65_536), (1, 100)]);
        assert_eq!(outbox.bytes, 0);
    }

    #[test]
    fn senders_get_equal_bytes_whatever_their_packet_size() {
        let (mut outbox, now) = (Outbox::default(), Instant::now());
        let mut sent = [0, 0];
        for _ in 0..200 {
            fill(&mut outbox, 0, 60_000, now);
            fill(&mut outbox, 1, 1_400, now);
            for (peer, size) in batch(&mut outbox, now) {
                sent[peer as usize] += cost(size);
            }
        }
        assert!(sent[0].abs_diff(sent[1]) < sent[0] / 20, "{sent:?}");
    }

    #[test]
    fn late_bulk_is_dropped_but_no_probe_and_no_presence() {
        let (mut outbox, now) = (Outbox::default(), Instant::now());
        let count = fill(&mut outbox, 1, 1_400, now);
        assert!(outbox.push(1, Bytes::from_static(b"probe"), now));
        outbox.absent(2);
        outbox.present(2, 9);
        let mut frames = Vec::new();
        assert_eq!(outbox.pop(&mut frames, now + 2 * MAX_WAIT), count as u64);
        let probe = Frame::Packet {
            peer: 1,
            payload: Bytes::from_static(b"probe"),
        };
        assert_eq!(frames, [Frame::Present { peer: 2, rtt_us: 9 }, probe]);
    }
}
