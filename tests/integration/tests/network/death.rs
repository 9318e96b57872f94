//! The clients' view of a backend that dies or drains, with real sockets and the real daemon.

use std::{
    io::{ErrorKind, Read},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use netmanager_api::{
    cni::{Reply, Request},
    table::{
        BackendState::{Draining, Ready},
        Table,
    },
};
use weft_tests::{
    Stopwatch,
    mesh::AT_ONCE,
    traffic::{DNS, any_of, call, datagram_over, datagram_socket, echo, failure},
};

use crate::node::machine::{self, VIP4, table, vip6};

fn vips() -> [IpAddr; 2] {
    [VIP4.into(), vip6().into()]
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_client_that_only_waits_is_reset_when_its_backend_dies() {
    let node = machine::start("idle", &[]);
    let (client, old, new) = (node.attach("c"), node.server("old"), node.server("new"));
    node.follow(&table(2, vec![old.backend(0, Ready)]));
    // Pods of both families, and the host's own processes.
    let mut waiting = Vec::new();
    for from in [&client.netns, &node.netns] {
        for to in vips() {
            let (mut stream, who) = call(from, to).unwrap();
            assert_eq!(who, "old");
            echo(&mut stream, b"hello").unwrap();
            waiting.push((to, stream));
        }
    }
    let watch = Stopwatch::start();
    node.follow(&table(3, vec![new.backend(1, Ready)]));
    for (to, mut stream) in waiting {
        stream
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        let error = stream.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{to}: {error}");
    }
    assert!(watch.had() < 2 * AT_ONCE, "{:?}", watch.had());
    assert_eq!(call(&client.netns, VIP4).unwrap().1, "new");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_client_that_waits_is_reset_by_a_daemon_that_was_away_when_its_backend_died() {
    let mut node = machine::start("away", &[]);
    let (client, old) = (node.attach("c"), node.server("old"));
    node.follow(&table(2, vec![old.backend(0, Ready)]));
    let (mut stream, _) = call(&client.netns, VIP4).unwrap();
    node.kill();
    node.write_table(&table(3, Vec::new()));
    node.run();
    stream
        .set_read_timeout(Some(Duration::from_secs(15)))
        .unwrap();
    let error = stream.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_released_pod_gets_no_flow_although_the_table_still_lists_it() {
    let mut node = machine::start("left", &[]);
    let (client, old, new) = (node.attach("c"), node.server("old"), node.server("new"));
    node.follow(&table(2, vec![old.backend(0, Ready)]));
    let (mut stream, _) = call(&client.netns, VIP4).unwrap();
    let both = vec![old.backend(0, Ready), new.backend(1, Ready)];
    node.follow(&table(3, both));
    let key = old.attachment.key.clone();
    assert_eq!(node.ask(&Request::Release { key }), Reply::Done);
    let only_the_other_answers = || {
        for to in vips().repeat(16) {
            assert_eq!(call(&client.netns, to).unwrap().1, "new");
        }
    };
    only_the_other_answers();
    stream
        .set_read_timeout(Some(Duration::from_secs(15)))
        .unwrap();
    let error = stream.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
    node.kill();
    node.run_ready();
    only_the_other_answers();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_connection_to_a_backend_that_lives_on_is_left_alone_when_another_dies() {
    let node = machine::start("other", &[]);
    let (client, a, b) = (node.attach("c"), node.server("a"), node.server("b"));
    node.follow(&table(2, vec![a.backend(0, Ready), b.backend(1, Ready)]));
    let (mut kept, mut ended) = (Vec::new(), Vec::new());
    while kept.len() < 3 || ended.len() < 3 {
        let (stream, who) = call(&client.netns, VIP4).unwrap();
        if who == "a" { &mut kept } else { &mut ended }.push(stream);
    }
    node.follow(&table(3, vec![a.backend(0, Ready)]));
    for mut stream in ended {
        let error = stream.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
    }
    for mut stream in kept {
        echo(&mut stream, b"still there").unwrap();
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_datagram_client_hears_that_its_backend_died_and_then_finds_another() {
    let node = machine::start("udp", &[]);
    let (client, old, new) = (node.attach("c"), node.server("old"), node.server("new"));
    for (index, to) in [2, 4].into_iter().zip(vips()) {
        let to = SocketAddr::new(to, DNS);
        node.follow(&table(index, vec![old.backend(0, Ready)]));
        let socket = datagram_socket(&client.netns, any_of(&to)).unwrap();
        // Only a connected socket hears of errors (udp(7)).
        socket.connect(to).unwrap();
        assert_eq!(datagram_over(&socket, to).unwrap(), "old");
        node.follow(&table(index + 1, vec![new.backend(1, Ready)]));
        let (after, error) = failure(|| datagram_over(&socket, to));
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{error}");
        assert!(after < AT_ONCE);
        assert_eq!(datagram_over(&socket, to).unwrap(), "new");
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_datagram_client_that_only_waits_is_told_when_its_backend_dies() {
    let node = machine::start("told", &[]);
    let (client, old, new) = (node.attach("c"), node.server("old"), node.server("new"));
    node.follow(&table(2, vec![old.backend(0, Ready)]));
    let mut waiting = Vec::new();
    for from in [&client.netns, &node.netns] {
        for to in vips() {
            let to = SocketAddr::new(to, DNS);
            let socket = datagram_socket(from, any_of(&to)).unwrap();
            socket.connect(to).unwrap();
            assert_eq!(datagram_over(&socket, to).unwrap(), "old");
            waiting.push((to, socket));
        }
    }
    node.follow(&table(3, vec![new.backend(1, Ready)]));
    for (to, socket) in waiting {
        let (after, error) = failure(|| socket.recv(&mut [0; 64]));
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}: {error}");
        assert!(after < 2 * AT_ONCE, "{to}: {after:?}");
        // After one error, the next datagram reaches another backend.
        assert_eq!(datagram_over(&socket, to).unwrap(), "new", "{to}");
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_datagram_client_is_told_of_a_death_right_after_another() {
    let node = machine::start("second", &[]);
    let (client, a, b) = (node.attach("c"), node.server("a"), node.server("b"));
    node.follow(&table(2, vec![a.backend(0, Ready)]));
    let (mut stream, _) = call(&client.netns, VIP4).unwrap();
    node.follow(&table(3, vec![a.backend(0, Draining), b.backend(1, Ready)]));
    let to = SocketAddr::new(VIP4.into(), DNS);
    let socket = datagram_socket(&client.netns, any_of(&to)).unwrap();
    socket.connect(to).unwrap();
    assert_eq!(datagram_over(&socket, to).unwrap(), "b");
    node.follow(&table(4, vec![b.backend(1, Ready)]));
    let error = stream.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
    // The daemon is now between two rounds for the first death.
    node.follow(&table(5, Vec::new()));
    let (_, error) = failure(|| socket.recv(&mut [0; 64]));
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{error}");
}

/// The table with every UDP port's flows following.
fn following(mut table: Table) -> Table {
    for port in table
        .services
        .iter_mut()
        .flat_map(|service| &mut service.ports)
    {
        port.follow = true;
    }
    table
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_datagram_flow_follows_at_once_and_a_connection_is_drained() {
    let node = machine::start("follow", &[]);
    let (client, old, new) = (node.attach("c"), node.server("old"), node.server("new"));
    node.follow(&following(table(2, vec![old.backend(0, Ready)])));
    let (mut stream, _) = call(&client.netns, VIP4).unwrap();
    let mut sockets = Vec::new();
    for to in vips() {
        let to = SocketAddr::new(to, DNS);
        let socket = datagram_socket(&client.netns, any_of(&to)).unwrap();
        assert_eq!(datagram_over(&socket, to).unwrap(), "old");
        sockets.push((to, socket));
    }
    let both = vec![old.backend(0, Draining), new.backend(1, Ready)];
    node.follow(&following(table(3, both)));
    for (to, socket) in &sockets {
        assert_eq!(datagram_over(socket, *to).unwrap(), "new");
    }
    echo(&mut stream, b"still the old one").unwrap();
}
