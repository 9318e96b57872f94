//! From the TUN device to the peers: queue by flow, segment, encrypt, send.

use std::{io, sync::atomic::Ordering};

use bytes::BytesMut;
use gotatun::packet::Packet;

use super::{
    device::Device,
    fragment,
    outbox::Outbox,
    packet::{IpHeader, Offload},
    queue::FairQueue,
    segment,
    tun::{MAX_READ, TunQueue},
    udp::Socket,
};

/// Bytes of queued trains per worker: the largest send buffer of one TCP connection by default (`tcp_wmem`).
const QUEUE_LIMIT: usize = 4 << 20;
/// Reads in one turn, before the worker looks at its socket again.
const MAX_READS: usize = 64;
/// Drops after which a turn's reading ends: a flood that ignores loss must not take all the time from encryption.
const MAX_DROPS: usize = 4;
/// Bytes that are encrypted in one turn at least, if they wait.
const TURN_BYTES: usize = 32 << 10;
/// Bytes from which a queued train keeps the buffer that it was read into; a shorter one is copied.
const KEEPS_BUFFER: usize = MAX_READ / 2;

pub(super) struct Outbound<'a> {
    tun: &'a TunQueue,
    queue: FairQueue,
    /// The next read's buffer, of [`MAX_READ`] bytes.
    buffer: Vec<u8>,
    /// Buffers of sent trains; the queue's limit bounds them.
    spare: Vec<Vec<u8>>,
    sealer: Sealer<'a>,
}

impl<'a> Outbound<'a> {
    pub(super) fn new(device: &'a Device, tun: &'a TunQueue) -> Self {
        Self {
            tun,
            queue: FairQueue::new(QUEUE_LIMIT),
            buffer: vec![0; MAX_READ],
            spare: Vec::new(),
            sealer: Sealer {
                device,
                scratch: BytesMut::new(),
                outbox: Outbox::default(),
            },
        }
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Reads what waits in the device. Single packets of flows without a backlog leave in this turn, together for each
    /// peer. All else is queued.
    ///
    /// # Errors
    /// When the device is gone.
    pub(super) fn read(&mut self, socket: &Socket) -> io::Result<()> {
        let (mut has_sealed, mut drops) = (false, 0);
        for _ in 0..MAX_READS {
            let Some(len) = self.tun.read(&mut self.buffer)? else {
                break;
            };
            let Some((offload, ip, packet)) = parse(&mut self.buffer[..len]) else {
                continue;
            };
            let flow = ip.flow_hash(packet);
            if offload.gso_type == Offload::NONE && !self.queue.holds(flow) {
                self.sealer.seal(offload, &ip, packet);
                has_sealed = true;
            } else {
                drops += self.enqueue(flow, len);
                if drops >= MAX_DROPS {
                    break;
                }
            }
        }
        if has_sealed {
            self.sealer.outbox.send_all(socket);
        }
        Ok(())
    }

    /// Queues the last read; returns the number of packets that were dropped to make room.
    fn enqueue(&mut self, flow: u64, len: usize) -> usize {
        let train = if len < KEEPS_BUFFER {
            self.buffer[..len].to_vec()
        } else {
            let mut next = self.spare.pop().unwrap_or_default();
            next.resize(MAX_READ, 0);
            self.buffer.truncate(len);
            std::mem::replace(&mut self.buffer, next)
        };
        self.queue.push(flow, train);
        let mut drops = 0;
        while let Some(dropped) = self.queue.pop_excess() {
            self.recycle(dropped);
            drops += 1;
        }
        drops
    }

    fn recycle(&mut self, buffer: Vec<u8>) {
        if buffer.len() >= KEEPS_BUFFER {
            self.spare.push(buffer);
        }
    }

    /// Sends about one train of the backlog.
    pub(super) fn send_queued(&mut self, socket: &Socket) {
        let mut bytes = 0;
        while bytes < TURN_BYTES
            && let Some(mut train) = self.queue.pop()
        {
            bytes += train.len();
            if let Some((offload, ip, packet)) = parse(&mut train) {
                self.sealer.seal(offload, &ip, packet);
            }
            self.sealer.outbox.send_complete(socket);
            self.recycle(train);
        }
        // Otherwise the next turn follows at once and fills the last run.
        if !self.has_backlog() {
            self.sealer.outbox.send_all(socket);
        }
    }
}

/// The headers of one read, and its IP packet.
fn parse(read: &mut [u8]) -> Option<(Offload, IpHeader, &mut [u8])> {
    let (offload, packet) = read.split_first_chunk_mut()?;
    Some((Offload::decode(offload), IpHeader::parse(packet)?, packet))
}

struct Sealer<'a> {
    device: &'a Device,
    /// Memory of the packet that is being encrypted; the next one reuses it.
    scratch: BytesMut,
    outbox: Outbox,
}

impl Sealer<'_> {
    /// Encrypts a train or a single packet into the outbox; drops one that no peer is allowed.
    fn seal(&mut self, offload: Offload, ip: &IpHeader, train: &mut [u8]) {
        let Some(peer) = self.device.peers().route(ip.destination).cloned() else {
            return;
        };
        let mtu = usize::from(self.device.mtu.load(Ordering::Relaxed));
        let mut peer = peer.lock();
        let split = segment::split(offload, train, |headers, payload| {
            let packet = padded(&mut self.scratch, [headers, payload], mtu);
            if let Some(fragments) = fragment::split(&packet) {
                for (header, payload) in fragments {
                    let fragment = padded(&mut self.scratch, [&header, payload], mtu);
                    peer.send(fragment, &mut self.outbox);
                }
                return;
            }
            peer.send(packet, &mut self.outbox);
        });
        if split.is_none() {
            tracing::trace!(?offload, "dropped a packet that cannot be segmented");
        }
    }
}

/// Joins `parts` and pads them to a multiple of 16 bytes within `mtu` (WireGuard paper, 5.4.6).
fn padded(scratch: &mut BytesMut, parts: [&[u8]; 2], mtu: usize) -> Packet {
    let len = parts[0].len() + parts[1].len();
    let padded = len.next_multiple_of(16).min(mtu).max(len);
    scratch.reserve(padded);
    scratch.extend_from_slice(parts[0]);
    scratch.extend_from_slice(parts[1]);
    scratch.resize(padded, 0);
    Packet::from_bytes(scratch.split())
}
