//! The data path: several workers, the source check, a path that duplicates, and the ways in which it ends.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, UdpSocket},
    thread,
    time::Duration,
};

use nix::{
    sys::{
        signal::{Signal, kill},
        socket::{setsockopt, sockopt},
    },
    unistd::Pid,
};
use weft_rig::command::Process;
use weft_tests::{topology::pair, wait_for};

use super::{
    SOON,
    machine::{self, Machine, bulk, connected, exchange},
};

/// Two machines whose tunnels have three workers each, and those processes.
fn with_workers(label: &str) -> ([Machine; 2], [Process; 2]) {
    let (here, there) = pair(label).unwrap();
    let mut a = Machine::prepare(here, 1, "192.0.2.1", &machine::unique());
    let mut b = Machine::prepare(there, 2, "2001:db8::2", &machine::unique());
    let processes = [&mut a, &mut b].map(|machine| machine.start_with(&["--threads", "3"]));
    machine::introduce(&mut a, &mut b);
    ([a, b], processes)
}

fn bind(machine: &Machine, address: IpAddr) -> UdpSocket {
    let socket = machine.netns.run(|| UdpSocket::bind((address, 0))).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    setsockopt(&socket, sockopt::RcvBufForce, &(4 << 20)).unwrap();
    socket
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn several_workers_keep_each_flows_order_also_after_a_move_to_another_port() {
    let ([mut a, b], _processes) = with_workers("workers");
    let link = a.netns.ip(&format!("-details link show {}", a.device));
    assert!(link.as_ref().unwrap().contains("numqueues 3"), "{link:?}");
    exchange((&a, a.addr4()), (&b, b.addr4()), b"handshake").unwrap();
    a.set_port(27_461);
    a.ensure().unwrap();
    exchange((&a, a.addr6()), (&b, b.addr6()), b"roaming").unwrap();

    for (from, to) in [(a.addr4(), b.addr4()), (a.addr6(), b.addr6())].repeat(6) {
        let (client, server) = (bind(&a, from), bind(&b, to));
        client.connect(server.local_addr().unwrap()).unwrap();
        server.connect(client.local_addr().unwrap()).unwrap();
        // Trains of eight wait in the fair queue, and the single datagrams between them must not overtake.
        setsockopt(&client, sockopt::UdpGsoSegment, &1_000).unwrap();
        let datagrams: Vec<_> = (0..=u8::MAX).map(|number| [number; 1_000]).collect();
        for nine in datagrams.chunks(9) {
            let (train, single) = nine.split_at(nine.len() - 1);
            client.send(train.as_flattened()).unwrap();
            client.send(single.as_flattened()).unwrap();
            server.send(b"a reply must not move the flow").unwrap();
        }
        for expected in datagrams {
            let mut received = [0; 1_001];
            assert_eq!(server.recv(&mut received).unwrap(), 1_000);
            assert_eq!(received[..1_000], expected);
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_signal_ends_all_workers_and_a_lost_device_is_a_failure() {
    let ([a, b], mut processes) = with_workers("ends");
    kill(Pid::from_raw(a.pid()), Signal::SIGTERM).unwrap();
    b.netns.ip(&format!("link delete {}", b.device)).unwrap();
    let ends = processes
        .each_mut()
        .map(|process| wait_for("the tunnel's end", SOON, || process.0.try_wait().unwrap()).code());
    assert_eq!(ends, [Some(0), Some(1)]);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_packet_from_outside_the_peers_allowed_ips_is_dropped() {
    let (a, b) = connected("source");
    let foreign: IpAddr = "10.16.9.1".parse().unwrap();
    a.netns
        .ip(&format!("address add {foreign} dev lo"))
        .unwrap();
    // With a route back, no reverse path filter drops it in the tunnel's place.
    let route = format!("route add {foreign} dev {}", b.device);
    b.netns.ip(&route).unwrap();
    let server = bind(&b, b.addr4());
    for source in [foreign, a.addr4()] {
        let to = server.local_addr().unwrap();
        bind(&a, source).send_to(b"datagram", to).unwrap();
    }
    assert_eq!(server.recv_from(&mut [0; 8]).unwrap().1.ip(), a.addr4());
    server.set_nonblocking(true).unwrap();
    let more = server.recv(&mut [0; 8]).unwrap_err();
    assert_eq!(more.kind(), ErrorKind::WouldBlock);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn loopback_endpoints_carry_bulk_although_every_datagram_comes_twice_with_garbage() {
    let (mut a, mut b) = connected("twins");
    a.netns.ip("link set eth0 down").unwrap();
    let shims = [&a, &b].map(|machine| bind(machine, [127, 128, 0, 7].into()));
    for (from, to, port) in [(0, 1, b.port()), (1, 0, a.port())] {
        let [from, to] = [from, to].map(|side| shims[side].try_clone().unwrap());
        let tunnel = SocketAddr::from(([127, 0, 0, 1], port));
        thread::spawn(move || {
            let mut datagram = [0; 2_048];
            while let Ok(len) = from.recv(&mut datagram) {
                for len in [len, 1, 0, len - 1, len] {
                    let _ = to.send_to(&datagram[..len], tunnel);
                }
            }
        });
    }
    let (mut peer, endpoints) = (b.peer(), shims.map(|it| it.local_addr().ok()));
    peer.1.endpoint = endpoints[0];
    a.apply(&[]).unwrap();
    a.apply(&[peer]).unwrap();

    assert!(bulk((&a, a.addr6()), (&b, b.addr6()), Duration::from_millis(200)) > 0);
    assert_eq!(b.report().unwrap().peers[&a.key()].endpoint, endpoints[1]);
}
