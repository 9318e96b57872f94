//! Collects encrypted packets into runs that leave in one system call, after the peer's lock is released.

use std::net::SocketAddr;

use super::udp::Socket;

/// Segments in one send: what every kernel that knows `UDP_SEGMENT` takes (`UDP_MAX_SEGMENTS`).
const MAX_SEGMENTS: usize = 64;
/// Bytes in one send: the largest IP packet without its IPv6 and UDP headers.
const MAX_BYTES: usize = 65_535 - 40 - 8;
/// Runs that a packet may still join, counted from the newest.
const OPEN_RUNS: usize = 64;
/// Buffers that are kept for the next runs; a train and what preceded it need three.
const SPARE_BUFFERS: usize = 4;

/// Packets of one size to one endpoint; the last may be shorter.
struct Run {
    to: SocketAddr,
    size: usize,
    bytes: Vec<u8>,
}

impl Run {
    fn has_room_for(&self, len: usize) -> bool {
        len <= self.size
            && self.bytes.len().is_multiple_of(self.size)
            && self.bytes.len() + len <= MAX_BYTES.min(MAX_SEGMENTS * self.size)
    }
}

#[derive(Default)]
pub(super) struct Outbox {
    runs: Vec<Run>,
    spare: Vec<Vec<u8>>,
}

impl Outbox {
    /// Packets to one endpoint keep their order, but may pass those to another.
    pub(super) fn push(&mut self, packet: &[u8], to: SocketAddr) {
        let mut recent = self.runs.iter_mut().rev().take(OPEN_RUNS);
        match recent.find(|run| run.to == to) {
            Some(run) if run.has_room_for(packet.len()) => {
                run.bytes.extend_from_slice(packet);
            }
            _ => {
                let mut bytes = self.spare.pop().unwrap_or_default();
                bytes.extend_from_slice(packet);
                let size = packet.len();
                self.runs.push(Run { to, size, bytes });
            }
        }
    }

    /// Sends all runs but a last one that can still grow.
    pub(super) fn send_complete(&mut self, socket: &Socket) {
        let open = self.runs.pop_if(|run| run.has_room_for(run.size));
        self.send_all(socket);
        self.runs.extend(open);
    }

    pub(super) fn send_all(&mut self, socket: &Socket) {
        self.drain(|run, size, to| socket.send(run, size, to));
    }

    /// Calls `send` with each run, the size of its packets and its destination.
    pub(super) fn drain(&mut self, mut send: impl FnMut(&[u8], usize, SocketAddr)) {
        for mut run in self.runs.drain(..) {
            send(&run.bytes, run.size, run.to);
            if self.spare.len() < SPARE_BUFFERS {
                run.bytes.clear();
                self.spare.push(run.bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_packets_of_one_size_to_one_peer_with_a_short_last() {
        let cases = [
            ("none", vec![], vec![]),
            ("equal", vec![(100, 1); 5], vec![5]),
            ("short last", vec![(100, 1), (60, 1), (60, 1)], vec![2, 1]),
            ("longer next", vec![(60, 1), (100, 1)], vec![1, 1]),
            ("other peer", vec![(60, 1), (60, 1), (60, 2)], vec![2, 1]),
            ("in turns", [(60, 1), (60, 2)].repeat(3), vec![3, 3]),
            ("in order", vec![(60, 1), (99, 1), (60, 1)], vec![1, 2]),
            ("many", vec![(32, 1); 100], vec![MAX_SEGMENTS, 36]),
            ("large", vec![(1472, 1); 60], vec![44, 16]),
        ];
        for (name, packets, expected) in cases {
            let (mut outbox, mut counts) = (Outbox::default(), Vec::new());
            for (len, host) in packets {
                outbox.push(&vec![0; len], ([192, 0, 2, host], 7000).into());
            }
            outbox.drain(|run, size, _| counts.push(run.len().div_ceil(size)));
            assert_eq!(counts, expected, "{name}");
        }
    }
}
