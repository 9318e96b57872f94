//! One peer: gotatun's handshake, sessions and timers, with an endpoint that roams as the kernel's does.
//!
//! Nothing here does I/O: packets for the peer go into an [`Outbox`].

use std::{
    collections::{HashMap, VecDeque},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, RwLock, Weak},
    time::Duration,
};

use gotatun::{
    noise::{Tunn, TunnResult, index_table::IndexTable},
    packet::{Packet, WgHandshakeInit, WgHandshakeResp, WgKind},
};

use super::outbox::Outbox;

/// A thread that panics ends the tunnel, so its locks need no recovery.
pub(crate) const POISONED: &str = "no thread of a running tunnel has panicked";

/// Packets that wait for a handshake; the oldest are dropped.
const MAX_STAGED: usize = 256;
/// Bytes of WireGuard's header and tag.
pub(super) const DATA_OVERHEAD: usize = 32;

/// The peers by the receiver indices of their handshakes and sessions.
pub(super) struct Indices {
    pub(super) allocated: IndexTable,
    peers: RwLock<HashMap<u32, Weak<Peer>>>,
}

impl Indices {
    pub(super) fn new() -> Self {
        Self {
            allocated: IndexTable::from_os_rng(),
            peers: RwLock::default(),
        }
    }

    pub(super) fn peer(&self, index: u32) -> Option<Arc<Peer>> {
        self.peers.read().expect(POISONED).get(&index)?.upgrade()
    }

    /// Forgets the indices of handshakes and sessions that have ended.
    pub(super) fn prune(&self) {
        let mut peers = self.peers.write().expect(POISONED);
        peers.retain(|index, _| self.allocated.in_use(*index));
    }
}

/// Workers lock a peer once for a whole train, and never while they hold another lock.
pub(super) struct Peer(Mutex<PeerState>);

impl Peer {
    pub(super) fn new(noise: Tunn, indices: Arc<Indices>) -> Arc<Self> {
        Arc::new_cyclic(|this| {
            Self(Mutex::new(PeerState {
                noise,
                endpoint: None,
                staged: VecDeque::new(),
                is_initiating: false,
                rx_bytes: 0,
                tx_bytes: 0,
                this: this.clone(),
                indices,
            }))
        })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, PeerState> {
        self.0.lock().expect(POISONED)
    }
}

pub(super) struct PeerState {
    noise: Tunn,
    endpoint: Option<SocketAddr>,
    /// Packets that wait for a session.
    staged: VecDeque<Packet>,
    /// An initiation awaits its response.
    is_initiating: bool,
    rx_bytes: u64,
    tx_bytes: u64,
    this: Weak<Peer>,
    indices: Arc<Indices>,
}

/// A peer as the UAPI reports it.
#[derive(Clone, Copy)]
pub(super) struct PeerStatus {
    pub(super) endpoint: Option<SocketAddr>,
    pub(super) preshared_key: Option<[u8; 32]>,
    pub(super) keepalive_s: Option<u16>,
    pub(super) handshake_age: Option<Duration>,
    /// UDP payload of authenticated packets, keepalives and handshakes included.
    pub(super) rx_bytes: u64,
    /// UDP payload of all packets, also of those that the kernel then refused.
    pub(super) tx_bytes: u64,
}

impl PeerState {
    /// Encrypts a padded packet, or keeps it until there is a session.
    pub(super) fn send(&mut self, packet: Packet, outbox: &mut Outbox) {
        match self.noise.encapsulate_with_session(packet) {
            Ok(sealed) => self.transmit(&sealed.into_bytes(), outbox),
            Err(packet) => {
                if self.staged.len() == MAX_STAGED {
                    self.staged.pop_front();
                }
                // A copy, because the packet is a slice of a worker's buffer.
                self.staged.push_back(Packet::copy_from(&packet[..]));
                self.initiate(outbox);
            }
        }
    }

    /// Handles a message from `from`. Returns its plaintext if it is data and no keepalive.
    ///
    /// Forged and replayed messages change nothing, and a cookie reply does not move the endpoint.
    pub(super) fn receive(
        &mut self,
        message: WgKind,
        from: SocketAddr,
        outbox: &mut Outbox,
    ) -> Option<Packet> {
        let (len, plaintext, reply) = match self.noise.handle_incoming_packet(message) {
            TunnResult::Done | TunnResult::Err(_) => return None,
            TunnResult::WriteToTunnel(packet) => (packet.len() + DATA_OVERHEAD, Some(packet), None),
            TunnResult::WriteToNetwork(reply @ WgKind::HandshakeResp(_)) => {
                (WgHandshakeInit::LEN, None, Some(reply))
            }
            TunnResult::WriteToNetwork(keepalive) => (WgHandshakeResp::LEN, None, Some(keepalive)),
        };
        self.endpoint = Some(from);
        self.rx_bytes += len as u64;
        if let Some(reply) = reply {
            self.is_initiating = false;
            self.transmit_message(reply, outbox);
        }
        self.send_staged(outbox);
        plaintext.filter(|packet| !packet.is_empty())
    }

    fn send_staged(&mut self, outbox: &mut Outbox) {
        while let Some(packet) = self.staged.pop_front() {
            match self.noise.encapsulate_with_session(packet) {
                Ok(sealed) => self.transmit(&sealed.into_bytes(), outbox),
                // A responder's session is usable once the initiator has used it.
                Err(packet) => return self.staged.push_front(packet),
            }
        }
    }

    /// Advances the peer's clock, and sends the keepalive or initiation that is due. Returns true if another is foreseen.
    pub(super) fn tick(&mut self, outbox: &mut Outbox) -> bool {
        match self.noise.update_timers() {
            Ok(Some(message)) => self.transmit_message(message, outbox),
            Ok(None) => {}
            // The handshake was given up. The next packet starts another, and so does a persistent keepalive.
            Err(_) => {
                self.staged = VecDeque::new();
                self.is_initiating = false;
                if self.noise.persistent_keepalive().is_some() {
                    self.initiate(outbox);
                }
            }
        }
        self.is_initiating || self.noise.persistent_keepalive().is_some()
    }

    /// Starts a handshake unless one is in progress.
    fn initiate(&mut self, outbox: &mut Outbox) {
        if let Some(initiation) = self.noise.format_handshake_initiation(false) {
            self.transmit_message(initiation.into(), outbox);
        }
    }

    fn transmit_message(&mut self, message: WgKind, outbox: &mut Outbox) {
        let index = match &message {
            WgKind::HandshakeInit(initiation) => {
                self.is_initiating = true;
                Some(initiation.sender_idx.get())
            }
            WgKind::HandshakeResp(response) => Some(response.sender_idx.get()),
            WgKind::CookieReply(_) | WgKind::Data(_) => None,
        };
        if let Some(index) = index {
            let mut peers = self.indices.peers.write().expect(POISONED);
            peers.insert(index, self.this.clone());
        }
        self.transmit(&Packet::from(message), outbox);
    }

    fn transmit(&mut self, datagram: &[u8], outbox: &mut Outbox) {
        if let Some(endpoint) = self.endpoint {
            self.tx_bytes += datagram.len() as u64;
            outbox.push(datagram, endpoint);
        }
    }

    /// An unanswered initiation is repeated to a new endpoint at once, not after its five seconds.
    pub(super) fn set_endpoint(&mut self, endpoint: SocketAddr, outbox: &mut Outbox) {
        if self.endpoint.replace(endpoint) != Some(endpoint)
            && self.is_initiating
            && let Some(initiation) = self.noise.format_handshake_initiation(true)
        {
            self.transmit_message(initiation.into(), outbox);
        }
    }

    /// Zero turns it off. Turning it on makes a keepalive due.
    pub(super) fn set_keepalive(&mut self, seconds: u16) {
        self.noise.set_persistent_keepalive(Some(seconds));
    }

    pub(super) fn set_preshared_key(&mut self, key: Option<[u8; 32]>) {
        self.noise.set_preshared_key(key);
    }

    pub(super) fn status(&self) -> PeerStatus {
        PeerStatus {
            endpoint: self.endpoint,
            preshared_key: self.noise.preshared_key(),
            keepalive_s: self.noise.persistent_keepalive(),
            handshake_age: self.noise.time_since_last_handshake(),
            rx_bytes: self.rx_bytes,
            tx_bytes: self.tx_bytes,
        }
    }
}

#[cfg(test)]
mod tests;
