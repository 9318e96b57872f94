use super::*;
use crate::device::{Device, Identity};

/// A device with one peer.
struct End {
    device: Device,
    peer: Arc<Peer>,
    outbox: Outbox,
}

fn address(host: u8) -> SocketAddr {
    ([127, 128, 0, host], 7000).into()
}

/// Two ends, of which only the first knows the other's endpoint.
fn ends() -> [End; 2] {
    let mut ends = [(1, 2), (2, 1)].map(|(own, other)| {
        let device = Device::new(Identity::new([own; 32]), 1420, 1);
        let key = Identity::new([other; 32]).public.to_bytes();
        let peer = device.identity.new_peer(key);
        device.peers_mut().insert(key, Arc::clone(&peer));
        let outbox = Outbox::default();
        End {
            device,
            peer,
            outbox,
        }
    });
    ends[0].set_endpoint(2);
    ends
}

/// Two ends with a session, and nothing in flight.
fn connected() -> [End; 2] {
    let [mut a, mut b] = ends();
    a.send(b"first");
    b.receive(&a.sent()[0], 1);
    a.receive(&b.sent()[0], 2);
    for datagram in a.sent() {
        b.receive(&datagram, 1);
    }
    [a, b]
}

impl End {
    fn set_endpoint(&mut self, host: u8) {
        let mut peer = self.peer.lock();
        peer.set_endpoint(address(host), &mut self.outbox);
    }

    fn send(&mut self, packet: &[u8]) {
        let mut peer = self.peer.lock();
        peer.send(Packet::copy_from(packet), &mut self.outbox);
    }

    fn sent(&mut self) -> Vec<Vec<u8>> {
        let mut datagrams = Vec::new();
        self.outbox
            .drain(|run, size, _| datagrams.extend(run.chunks(size).map(<[u8]>::to_vec)));
        datagrams
    }

    fn receive(&mut self, datagram: &[u8], host: u8) -> Option<Vec<u8>> {
        let (from, outbox) = (address(host), &mut self.outbox);
        if let Ok(data @ WgKind::Data(_)) = Packet::copy_from(datagram).try_into_wg() {
            return Some(self.peer.lock().receive(data, from, outbox)?.to_vec());
        }
        let datagram = Packet::copy_from(datagram);
        self.device.receive_handshake(datagram, from, outbox);
        None
    }

    fn status(&self) -> PeerStatus {
        self.peer.lock().status()
    }
}

#[test]
fn every_new_message_moves_the_endpoint_and_counts_and_its_duplicate_does_neither() {
    let [mut a, mut b] = ends();
    let deliver_twice = |to: &mut End, datagram: &[u8], host| {
        let before = to.status().rx_bytes;
        let plaintext = to.receive(datagram, host);
        assert_eq!(to.receive(datagram, 99), None);
        assert_eq!(to.status().endpoint, Some(address(host)));
        assert_eq!(to.status().rx_bytes, before + datagram.len() as u64);
        plaintext
    };
    a.send(b"one");
    a.send(b"two");
    let [initiation] = a.sent().try_into().unwrap();
    deliver_twice(&mut b, &initiation, 10);
    let [response] = b.sent().try_into().unwrap();
    deliver_twice(&mut a, &response, 11);
    let [keepalive, one, two] = a.sent().try_into().unwrap();
    assert_eq!(deliver_twice(&mut b, &keepalive, 12), None);
    assert_eq!(deliver_twice(&mut b, &one, 13).unwrap(), b"one");
    b.receive(&initiation, 99);
    assert_eq!(deliver_twice(&mut b, &two, 14).unwrap(), b"two");
    assert_eq!(a.status().tx_bytes, b.status().rx_bytes);
    assert_eq!(b.status().tx_bytes, a.status().rx_bytes);
}

#[test]
fn packets_that_are_thousands_late_are_accepted() {
    let [mut a, mut b] = connected();
    for _ in 0..4_000 {
        a.send(b"packet");
    }
    for datagram in a.sent().iter().rev() {
        assert!(b.receive(datagram, 1).is_some());
    }
}

#[test]
fn garbage_is_dropped_without_an_answer() {
    let [_, mut b] = connected();
    let before = b.status();
    for (kind, len) in [
        (1, 1),
        (1, 148),
        (2, 92),
        (3, 64),
        (4, 31),
        (4, 32),
        (9, 99),
    ] {
        let mut datagram = vec![0; len];
        datagram[0] = kind;
        assert_eq!(b.receive(&datagram, 99), None);
    }
    assert!(b.sent().is_empty());
    assert_eq!(b.status().endpoint, before.endpoint);
    assert_eq!(b.status().rx_bytes, before.rx_bytes);
}

#[test]
fn a_cookie_reply_is_used_but_does_not_move_the_endpoint() {
    let [mut a, mut b] = ends();
    a.send(b"packet");
    let [initiation] = a.sent().try_into().unwrap();
    for _ in 0..=100 {
        b.receive(&initiation, 1);
    }
    let [_, cookie] = b.sent().try_into().unwrap();
    a.receive(&cookie, 99);
    assert_eq!(a.status().endpoint, Some(address(2)));
    a.set_endpoint(3);
    b.receive(&a.sent()[0], 1);
    assert_eq!(b.sent()[0].len(), WgHandshakeResp::LEN);
}

#[test]
fn a_new_endpoint_gets_the_unanswered_initiation_and_leaves_a_session_alone() {
    let [mut a, mut b] = ends();
    b.send(b"staged");
    assert!(b.sent().is_empty());
    b.set_endpoint(1);
    a.receive(&b.sent()[0], 2);
    b.receive(&a.sent()[0], 1);
    assert_eq!(a.receive(&b.sent()[1], 2).unwrap(), b"staged");
    b.set_endpoint(5);
    assert!(b.sent().is_empty());
}

#[test]
fn crossed_handshakes_deliver_both_sides_packets() {
    let mut ends = ends();
    ends[1].set_endpoint(1);
    ends.iter_mut().for_each(|end| end.send(b"staged"));
    let mut delivered = [0, 0];
    for _ in 0..3 {
        let sent = ends.each_mut().map(End::sent);
        for (to, datagrams) in [1, 0].into_iter().zip(sent) {
            let opened = datagrams.iter().filter_map(|it| ends[to].receive(it, 7));
            delivered[to] += opened.count();
        }
    }
    assert_eq!(delivered, [1, 1]);
}
