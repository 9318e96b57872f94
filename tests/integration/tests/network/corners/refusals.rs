//! Calls to undeclared ports and unlinked services are refused at once.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use netmanager_api::{
    stream::InstanceRef,
    table::{BackendState::Ready, Callers, HostPort, Protocol},
};
use weft_tests::{
    Netns,
    mesh::{
        AT_ONCE, Mesh, SOON,
        service::{balanced, instance, service},
    },
    traffic::{HTTP, call, call_at, echo, failure, ping},
    wait_for,
};

const UNDECLARED: u16 = 81;

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn undeclared_ports_and_unlinked_services_are_refused_at_once_in_every_protocol() {
    let mut mesh = Mesh::start("refuse", 1);
    let (client, server) = (mesh.pod(1, "client"), mesh.server(1, "server"));
    mesh.follow(&[server.service(5)]);
    let node = mesh.node(1);
    for from in [&client.netns, &node.netns] {
        for (number, port, reason) in [
            (5, UNDECLARED, "undeclared_port"),
            (6, HTTP, "not_linked"),
            (6, UNDECLARED, "not_linked"),
        ] {
            for to in balanced(number) {
                let to = SocketAddr::new(to, port);
                let ((), counted) = node.counted(|| {
                    let (after, error) = failure(|| call_at(from, to));
                    assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "TCP {to}");
                    assert!(after < AT_ONCE, "TCP {to}: {after:?}");
                    let after = refused_datagram(from, to);
                    assert!(after < AT_ONCE, "UDP {to}: {after:?}");
                });
                assert_eq!(counted.get(reason), Some(&2), "{to}: {counted:?}");
            }
        }
        for to in balanced(6) {
            let ((after, error), counted) = node.counted(|| failure(|| ping(from, to)));
            assert_eq!(error.kind(), ErrorKind::HostUnreachable, "{to}: {error}");
            assert!(after < AT_ONCE, "{to}: {after:?}");
            assert_eq!(counted.get("not_linked"), Some(&1), "{to}: {counted:?}");
        }
    }
}

/// Time until a connected UDP socket reports the refusal.
fn refused_datagram(netns: &Netns, to: SocketAddr) -> Duration {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => "0.0.0.0".parse().unwrap(),
        SocketAddr::V6(_) => "::".parse().unwrap(),
    };
    let socket = netns.run(|| UdpSocket::bind((any, 0))).unwrap();
    socket.connect(to).unwrap();
    socket.set_read_timeout(Some(2 * AT_ONCE)).unwrap();
    let (after, error) = failure(|| {
        socket.send(b"question")?;
        socket.recv(&mut [0; 16])
    });
    // Port unreachable appears as refused; host unreachable and administratively prohibited appear as unreachable.
    assert!(
        matches!(
            error.kind(),
            ErrorKind::ConnectionRefused | ErrorKind::HostUnreachable
        ),
        "UDP {to}: {error}"
    );
    after
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_client_whose_link_is_taken_away_is_refused_from_then_on() {
    let mut mesh = Mesh::start("unlink", 1);
    let (client, server) = (mesh.pod(1, "client"), mesh.server(1, "server"));
    let linked = service(5, vec![server.backend(0, Ready)]);
    for _ in 0..2 {
        mesh.follow(std::slice::from_ref(&linked));
        for to in balanced(5) {
            assert_eq!(call(&client.netns, to).unwrap().1, "server");
        }
        mesh.follow(&[]);
        for to in balanced(5) {
            let (after, error) = failure(|| call(&client.netns, to));
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
            assert!(after < AT_ONCE, "{after:?}");
        }
    }
    wait_for("the last refusal is counted", AT_ONCE, || {
        (mesh.node(1).reasons()["not_linked"] >= 4).then_some(())
    });
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_link_and_a_grant_hold_for_one_endpoint_and_not_for_its_neighbours() {
    let mut mesh = Mesh::start("neighbr", 1);
    let (linked, other) = (instance(1, 0), instance(2, 0));
    let caller = mesh.instance(1, "caller", &linked);
    let neighbour = mesh.instance(1, "neighbour", &other);
    let nobody = mesh.pod(1, "nobody");
    let server = mesh.instance(1, "server", &instance(5, 0));
    server.serve("server");
    let mut called = service(5, vec![server.backend(0, Ready)]);
    let by_link = Callers {
        services: vec![linked.service],
        ..Callers::default()
    };
    let by_grant = Callers {
        namespaces: vec!["default".to_owned()],
        ..Callers::default()
    };
    let hosts = Callers {
        hosts: true,
        ..Callers::default()
    };
    for (callers, may) in [
        (Some(by_link), [true, false, false, false]),
        (Some(by_grant), [true, true, false, false]),
        (Some(hosts), [false, false, false, true]),
        // A table from a lead that does not send callers.
        (None, [true; 4]),
        (Some(Callers::default()), [false; 4]),
    ] {
        called.callers = callers;
        mesh.follow(std::slice::from_ref(&called));
        let node = mesh.node(1);
        let all = [&caller.netns, &neighbour.netns, &nobody.netns, &node.netns];
        for (from, may) in all.into_iter().zip(may) {
            for to in balanced(5) {
                let story = format!("{} to {to}: {:?}", from.name(), called.callers);
                if may {
                    assert_eq!(call(from, to).unwrap().1, "server", "{story}");
                    ping(from, to).unwrap();
                    continue;
                }
                let ((), counted) = node.counted(|| {
                    for port in [HTTP, UNDECLARED] {
                        let to = SocketAddr::new(to, port);
                        let (after, error) = failure(|| call_at(from, to));
                        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{story}");
                        assert!(after < AT_ONCE, "{story}: {after:?}");
                        refused_datagram(from, to);
                    }
                    let (_, error) = failure(|| ping(from, to));
                    assert_eq!(error.kind(), ErrorKind::HostUnreachable, "{story}");
                });
                assert_eq!(counted.get("not_linked"), Some(&5), "{story}: {counted:?}");
            }
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_host_calls_only_a_published_port_and_a_linked_pod_all() {
    let mut mesh = Mesh::start("publish", 1);
    let linked = instance(1, 0);
    let caller = mesh.instance(1, "caller", &linked);
    let server = mesh.instance(1, "server", &instance(5, 0));
    server.serve("server");
    let mut called = service(5, vec![server.backend(0, Ready)]);
    let mut private = called.ports[0].clone();
    private.port = 9090;
    called.ports.push(private);
    called.callers = Some(Callers {
        services: vec![linked.service],
        hosts: true,
        host_ports: vec![HostPort {
            policy: called.vips[0].policy,
            protocol: Protocol::Tcp,
            port: HTTP,
        }],
        ..Callers::default()
    });
    mesh.follow(std::slice::from_ref(&called));
    let host = &mesh.node(1).netns;
    for to in balanced(5) {
        assert_eq!(call(host, to).unwrap().1, "server");
        let private = SocketAddr::new(to, 9090);
        assert_eq!(call_at(&caller.netns, private).unwrap().1, "server");
        let (_, error) = failure(|| call_at(host, private));
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_connection_ends_with_its_callers_link_and_not_with_anothers() {
    let mut mesh = Mesh::start("revoke", 1);
    let callers = [1, 2].map(|number| instance(number, 0));
    let pods = callers
        .each_ref()
        .map(|caller| mesh.instance(1, &caller.service.replace('/', ""), caller));
    let server = mesh.instance(1, "server", &instance(5, 0));
    server.serve("server");
    let mut called = service(5, vec![server.backend(0, Ready)]);
    let linked = |callers: &[InstanceRef]| {
        let services = callers.iter().map(|caller| caller.service.clone());
        Some(Callers {
            services: services.collect(),
            ..Callers::default()
        })
    };
    called.callers = linked(&callers);
    mesh.follow(std::slice::from_ref(&called));
    for to in balanced(5) {
        let [mut ends, mut stays] = pods.each_ref().map(|pod| call(&pod.netns, to).unwrap().0);
        called.callers = linked(&callers[1..]);
        mesh.follow(std::slice::from_ref(&called));
        wait_for("the connection without a link to end", SOON, || {
            echo(&mut ends, b"still there").err()
        });
        echo(&mut stays, b"still there").unwrap();
        called.callers = linked(&callers);
        mesh.follow(std::slice::from_ref(&called));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_policy_admits_by_label_and_port_and_ends_other_connections() {
    let mut mesh = Mesh::start("policy", 1);
    let front = instance(1, 0);
    let (caller, other) = (
        mesh.instance(1, "caller", &front),
        mesh.instance(1, "other", &instance(2, 0)),
    );
    let server = mesh.instance(1, "server", &instance(5, 0));
    server.serve("server");
    let mut called = service(5, vec![server.backend(0, Ready)]);
    let mut private = called.ports[0].clone();
    private.port = 9090;
    called.ports.push(private);
    called.any_port = true;
    let labels = serde_json::json!({ "app.kubernetes.io/name": front.service.rsplit('/').next() });
    let policy = serde_json::json!([{ "namespaces": ["default"], "pods": { "matchLabels": labels }, "ports": [["TCP", HTTP]] }]);
    let policy = serde_json::from_value(policy).unwrap();
    let granted = Callers {
        namespaces: vec!["default".to_owned()],
        hosts: true,
        ..Callers::default()
    };
    for to in balanced(5) {
        called.callers = Some(granted.clone());
        mesh.follow(std::slice::from_ref(&called));
        let [public, private] = [HTTP, 9090].map(|it| SocketAddr::new(to, it));
        let direct = SocketAddr::new(called.backends[0].addr6.into(), called.ports[0].target_port);
        let [mut stays, ends, _] =
            [public, private, direct].map(|it| call_at(&caller.netns, it).unwrap().0);
        called.callers = called.isolated_callers(|_| vec![&policy]);
        mesh.follow(std::slice::from_ref(&called));
        call_at(&caller.netns, public).unwrap();
        refused_datagram(&caller.netns, public);
        for (from, to) in [
            (&caller.netns, private),
            (&caller.netns, direct),
            (&other.netns, public),
            (&mesh.node(1).netns, public),
        ] {
            assert!(call_at(from, to).is_err(), "{} to {to}", from.name());
        }
        wait_for(
            "a silent client's connection to the other port to end",
            SOON,
            || ends.take_error().unwrap(),
        );
        echo(&mut stays, b"still there").unwrap();
    }
}
