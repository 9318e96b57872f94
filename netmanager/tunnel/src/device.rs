//! The state that the workers, the UAPI and the timers share.

use std::{
    io::{self, PipeReader, PipeWriter},
    net::SocketAddr,
    sync::{
        Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicU16, AtomicU32, Ordering},
    },
};

use gotatun::{
    noise::{Tunn, TunnResult, handshake::parse_handshake_anon, rate_limiter::RateLimiter},
    packet::{Packet, WgKind},
    x25519::{PublicKey, StaticSecret},
};

use super::{
    outbox::Outbox,
    peer::{Indices, POISONED, Peer},
    peers::{PeerKey, PeerTable},
    udp::{self, Socket},
};

/// Handshake messages a second from one address, above which it must return a cookie; as in gotatun's own device.
const HANDSHAKE_RATE_LIMIT: u64 = 100;

/// The device's key, and what all its peers' sessions share.
pub(super) struct Identity {
    pub(super) secret: StaticSecret,
    pub(super) public: PublicKey,
    pub(super) indices: Arc<Indices>,
    limiter: Arc<RateLimiter>,
}

impl Identity {
    pub(super) fn new(secret: [u8; 32]) -> Self {
        let secret = StaticSecret::from(secret);
        let public = PublicKey::from(&secret);
        Self {
            secret,
            public,
            indices: Arc::new(Indices::new()),
            limiter: Arc::new(RateLimiter::new(&public, HANDSHAKE_RATE_LIMIT)),
        }
    }

    pub(super) fn new_peer(&self, key: PeerKey) -> Arc<Peer> {
        let noise = Tunn::new(
            self.secret.clone(),
            key.into(),
            None,
            None,
            self.indices.allocated.clone(),
            Arc::clone(&self.limiter),
        );
        Peer::new(noise, Arc::clone(&self.indices))
    }
}

/// The sockets of one port, one for each worker.
pub(super) struct Listener {
    pub(super) port: u16,
    pub(super) sockets: Vec<Socket>,
    /// Hangs up when the device no longer listens here, which wakes the workers.
    pub(super) retired: PipeReader,
}

pub(super) struct Device {
    pub(super) identity: Identity,
    /// The TUN device's MTU, which bounds the padding.
    pub(super) mtu: AtomicU16,
    peers: RwLock<PeerTable>,
    /// With the other end of [`Listener::retired`]; `None` once the device is closed.
    listener: Mutex<Option<(Arc<Listener>, PipeWriter)>>,
    workers: usize,
    mark: AtomicU32,
}

impl Device {
    /// A device without peers that does not listen yet.
    pub(super) fn new(identity: Identity, mtu: u16, workers: usize) -> Self {
        Self {
            identity,
            mtu: mtu.into(),
            peers: RwLock::default(),
            listener: Mutex::default(),
            workers,
            mark: AtomicU32::new(0),
        }
    }

    /// No peer may be locked while the guard lives.
    pub(super) fn peers(&self) -> RwLockReadGuard<'_, PeerTable> {
        self.peers.read().expect(POISONED)
    }

    pub(super) fn peers_mut(&self) -> RwLockWriteGuard<'_, PeerTable> {
        self.peers.write().expect(POISONED)
    }

    pub(super) fn listener(&self) -> Option<Arc<Listener>> {
        let listener = self.listener.lock().expect(POISONED);
        listener.as_ref().map(|(listener, _)| Arc::clone(listener))
    }

    /// Moves to `port`, or to a free one for 0. On failure the device stays where it was.
    pub(super) fn listen(&self, port: u16) -> io::Result<()> {
        let sockets = udp::bind(port, self.workers)?;
        if let Some(mark) = self.mark() {
            sockets.iter().try_for_each(|it| it.set_mark(mark))?;
        }
        let (retired, writer) = io::pipe()?;
        let listener = Listener {
            port: sockets[0].port()?,
            sockets,
            retired,
        };
        *self.listener.lock().expect(POISONED) = Some((Arc::new(listener), writer));
        Ok(())
    }

    /// Ends the workers.
    pub(super) fn close(&self) {
        *self.listener.lock().expect(POISONED) = None;
    }

    pub(super) fn mark(&self) -> Option<u32> {
        Some(self.mark.load(Ordering::Relaxed)).filter(|mark| *mark != 0)
    }

    pub(super) fn set_mark(&self, mark: u32) -> io::Result<()> {
        if let Some(listener) = self.listener() {
            let mut sockets = listener.sockets.iter();
            sockets.try_for_each(|it| it.set_mark(mark))?;
        }
        self.mark.store(mark, Ordering::Relaxed);
        Ok(())
    }

    /// Handles a datagram that is not data: a handshake message, a cookie reply or garbage.
    pub(super) fn receive_handshake(
        &self,
        datagram: Packet,
        from: SocketAddr,
        outbox: &mut Outbox,
    ) {
        let identity = &self.identity;
        let message = match identity.limiter.verify_packet(from, datagram) {
            Ok(message) => message,
            Err(TunnResult::WriteToNetwork(cookie)) => {
                return outbox.push(&Packet::from(cookie), from);
            }
            Err(_) => return,
        };
        let peer = match &message {
            WgKind::HandshakeInit(initiation) => {
                parse_handshake_anon(&identity.secret, &identity.public, initiation)
                    .ok()
                    .and_then(|sender| self.peers().get(&sender.peer_static_public))
            }
            WgKind::HandshakeResp(response) => identity.indices.peer(response.receiver_idx.get()),
            WgKind::CookieReply(cookie) => identity.indices.peer(cookie.receiver_idx.get()),
            WgKind::Data(_) => None,
        };
        if let Some(peer) = peer {
            peer.lock().receive(message, from, outbox);
        }
    }

    /// Runs every peer's timers. Returns true if one of them must be punctual.
    pub(super) fn tick(&self) -> bool {
        // Without peers nothing else would reset the counts, and they would grow without bound.
        self.identity.limiter.try_reset_count();
        let peers: Vec<_> = {
            let table = self.peers();
            let entries = table.entries().values();
            entries.map(|entry| Arc::clone(&entry.peer)).collect()
        };
        let mut outbox = Outbox::default();
        let mut is_urgent = false;
        for peer in peers {
            is_urgent |= peer.lock().tick(&mut outbox);
            self.send(&mut outbox);
        }
        is_urgent
    }

    /// Sends keepalives and initiations on behalf of the UAPI or the timers.
    pub(super) fn send(&self, outbox: &mut Outbox) {
        outbox.drain(|run, size, to| {
            if let Some(listener) = self.listener() {
                listener.sockets[0].send(run, size, to);
            }
        });
    }
}
