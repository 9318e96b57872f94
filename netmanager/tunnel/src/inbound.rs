//! From the peers to the TUN device: receive, decrypt in place, check the source, coalesce, write.

use std::{iter, net::SocketAddr, sync::Arc};

use gotatun::packet::{Packet, PacketBufPool};

use super::{
    coalesce::Coalescer,
    device::Device,
    outbox::Outbox,
    packet::IpHeader,
    peer::{DATA_OVERHEAD, Peer},
    tun::TunQueue,
    udp::{MAX_RUN, Socket},
};

/// Bytes that are received in one turn at most, before the worker looks at the TUN device again.
const TURN_BYTES: usize = 2 * MAX_RUN;
/// Receives in one turn at most.
const MAX_RECEIVES: usize = 64;

pub(super) struct Inbound<'a> {
    device: &'a Device,
    tun: &'a TunQueue,
    /// One buffer, of which all packets of a turn are slices.
    pool: PacketBufPool<TURN_BYTES>,
    /// Decrypted packets of one peer.
    opened: Vec<Packet>,
    coalescer: Coalescer<Packet>,
    outbox: Outbox,
}

impl<'a> Inbound<'a> {
    pub(super) fn new(device: &'a Device, tun: &'a TunQueue) -> Self {
        Self {
            device,
            tun,
            pool: PacketBufPool::new(1),
            opened: Vec::new(),
            coalescer: Coalescer::new(),
            outbox: Outbox::default(),
        }
    }

    /// Handles what waits in the socket, up to a turn's limits.
    pub(super) fn receive(&mut self, socket: &Socket) {
        let mut buffer = self.pool.get();
        let buffer = buffer.buf_mut();
        for _ in 0..MAX_RECEIVES {
            let Some(run) = buffer.get_mut(..MAX_RUN).and_then(|it| socket.receive(it)) else {
                break;
            };
            let mut bytes = buffer.split_to(run.len);
            let datagrams = iter::from_fn(|| {
                let len = run.size.min(bytes.len());
                (len > 0).then(|| Packet::from_bytes(bytes.split_to(len)))
            });
            self.open(datagrams, run.from);
            self.outbox.send_all(socket);
        }
        self.coalescer.flush(self.tun);
    }

    fn open(&mut self, datagrams: impl Iterator<Item = Packet>, from: SocketAddr) {
        let mut datagrams = datagrams.peekable();
        while let Some(first) = datagrams.next() {
            let Some(index) = data_receiver(&first) else {
                self.device.receive_handshake(first, from, &mut self.outbox);
                continue;
            };
            let Some(peer) = self.device.identity.indices.peer(index) else {
                continue;
            };
            let more = iter::from_fn(|| datagrams.next_if(|it| data_receiver(it) == Some(index)));
            let mut state = peer.lock();
            for datagram in iter::once(first).chain(more) {
                if let Ok(message) = datagram.try_into_wg() {
                    let packet = state.receive(message, from, &mut self.outbox);
                    self.opened.extend(packet);
                }
            }
            drop(state);
            self.deliver(&peer);
        }
    }

    /// Passes on those of `peer`'s packets whose source is routed to it.
    fn deliver(&mut self, peer: &Arc<Peer>) {
        let mut allowed = None;
        for mut packet in self.opened.drain(..) {
            let Some(ip) = IpHeader::parse(&packet) else {
                continue;
            };
            if allowed != Some(ip.source) {
                let table = self.device.peers();
                let owner = table.route(ip.source);
                if !owner.is_some_and(|owner| Arc::ptr_eq(owner, peer)) {
                    continue;
                }
                allowed = Some(ip.source);
            }
            packet.truncate(ip.total_len);
            self.coalescer.push(packet, &ip, self.tun);
        }
    }
}

/// The receiver index of a data message (WireGuard paper, 5.4.6).
fn data_receiver(datagram: &[u8]) -> Option<u32> {
    match *datagram.first_chunk::<DATA_OVERHEAD>()? {
        [4, 0, 0, 0, a, b, c, d, ..] => Some(u32::from_le_bytes([a, b, c, d])),
        _ => None,
    }
}
