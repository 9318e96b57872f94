//! Fair queueing by flow, for trains that wait to be encrypted.
//!
//! The TUN device's queue is one FIFO without backpressure, so a bulk transfer would put its whole window in front of
//! every other packet. A worker empties it into this queue instead. Flows take turns of equal bytes (deficit round
//! robin, as in RFC 8290), and above the limit the longest flow loses its oldest packet.

use std::collections::VecDeque;

/// Bits of a flow's hash that choose its queue; 1,024 queues, as fq_codel has.
const HASH_BITS: u32 = 10;
/// Bytes that a flow may send in one turn: one train.
const QUANTUM: isize = 64 << 10;

#[derive(Default)]
struct Flow {
    packets: VecDeque<Vec<u8>>,
    /// Capacity of `packets`' buffers.
    memory: usize,
    /// Bytes left of its turn.
    deficit: isize,
}

pub(super) struct FairQueue {
    flows: Vec<Flow>,
    /// Exactly the flows that have packets, in the order of their turns.
    active: VecDeque<usize>,
    memory: usize,
    limit: usize,
}

fn index(hash: u64) -> usize {
    (hash >> (u64::BITS - HASH_BITS)) as usize
}

impl FairQueue {
    /// `limit` bounds the capacity of all queued buffers, in bytes.
    pub(super) fn new(limit: usize) -> Self {
        Self {
            flows: (0..1 << HASH_BITS).map(|_| Flow::default()).collect(),
            active: VecDeque::new(),
            memory: 0,
            limit,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.active.is_empty()
    }

    /// True if a packet of this flow would overtake another if it bypassed the queue.
    pub(super) fn holds(&self, hash: u64) -> bool {
        // The first test spares a cache miss.
        !self.is_empty() && !self.flows[index(hash)].packets.is_empty()
    }

    pub(super) fn push(&mut self, hash: u64, packet: Vec<u8>) {
        let flow = &mut self.flows[index(hash)];
        if flow.packets.is_empty() {
            flow.deficit = QUANTUM;
            self.active.push_back(index(hash));
        }
        flow.memory += packet.capacity();
        self.memory += packet.capacity();
        flow.packets.push_back(packet);
    }

    /// Removes a packet to drop, while the queue is over its limit.
    pub(super) fn pop_excess(&mut self) -> Option<Vec<u8>> {
        if self.memory <= self.limit {
            return None;
        }
        let longest = (0..self.active.len()).max_by_key(|at| self.flows[self.active[*at]].memory);
        self.take(longest?)
    }

    /// Removes the next packet to send.
    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        loop {
            let flow = &mut self.flows[*self.active.front()?];
            if flow.deficit > 0 {
                flow.deficit -= flow.packets.front()?.len().cast_signed();
                return self.take(0);
            }
            flow.deficit += QUANTUM;
            self.active.rotate_left(1);
        }
    }

    /// Removes the oldest packet of the flow at position `at` of the active ones.
    fn take(&mut self, at: usize) -> Option<Vec<u8>> {
        let flow = &mut self.flows[self.active[at]];
        let packet = flow.packets.pop_front()?;
        flow.memory -= packet.capacity();
        self.memory -= packet.capacity();
        if flow.packets.is_empty() {
            flow.packets.shrink_to(64);
            self.active.remove(at);
        }
        Some(packet)
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    const TRAIN: usize = QUANTUM as usize;
    const BULK: u64 = 1 << 63;
    const OTHER: u64 = 1 << 62;

    #[test]
    fn flows_take_turns_of_equal_bytes_and_each_keeps_its_order() {
        let mut queue = FairQueue::new(usize::MAX);
        for mark in 1..=3 {
            queue.push(BULK, vec![mark; TRAIN]);
        }
        for mark in 11..=13 {
            queue.push(OTHER, vec![mark; TRAIN / 2]);
        }
        assert!(queue.holds(OTHER) && !queue.holds(0));
        let marks: Vec<_> = from_fn(|| queue.pop()).map(|it| it[0]).collect();
        assert_eq!(marks, [1, 11, 12, 2, 13, 3]);
        assert!(queue.is_empty() && !queue.holds(OTHER));
    }

    #[test]
    fn above_the_limit_the_longest_flow_loses_its_oldest_packets() {
        let mut queue = FairQueue::new(3 * TRAIN);
        queue.push(OTHER, vec![11; TRAIN]);
        for mark in 1..=4 {
            queue.push(BULK, vec![mark; TRAIN]);
        }
        let dropped: Vec<_> = from_fn(|| queue.pop_excess()).map(|it| it[0]).collect();
        assert_eq!(dropped, [1, 2]);
        assert_eq!(from_fn(|| queue.pop()).count(), 3);
    }
}
