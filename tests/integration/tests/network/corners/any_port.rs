//! Services with `anyPort`, and endpoints that are backends of two services.

use std::{io::ErrorKind, net::SocketAddr};

use netmanager_api::table::{BackendState::Ready, Callers, HostPort, Protocol};
use weft_tests::{
    mesh::{
        Mesh,
        service::{balanced, instance, service},
    },
    traffic::{
        DNS, HTTP, any_of, call, call_at, datagram, datagram_over, datagram_socket, echo, failure,
        ping,
    },
};

const UNDECLARED: u16 = 6379;

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn undeclared_ports_reach_the_same_port_for_linked_callers_only() {
    let mut mesh = Mesh::start("anyport", 2);
    let (linked, own) = (instance(1, 0), instance(5, 0));
    let near = mesh.instance(1, "near", &linked);
    let far = mesh.instance(2, "far", &instance(1, 1));
    let nobody = mesh.pod(1, "nobody");
    let server = mesh.instance(1, "server", &own);
    server.serve("target");
    server.serve_at("same", &[HTTP, UNDECLARED], &[DNS, UNDECLARED]);
    let mut called = service(5, vec![server.backend(0, Ready)]);
    called.any_port = true;
    called.callers = Some(Callers {
        services: vec![linked.service, own.service],
        hosts: true,
        host_ports: vec![HostPort {
            policy: called.vips[0].policy,
            protocol: Protocol::Tcp,
            port: HTTP,
        }],
        ..Callers::default()
    });
    mesh.follow(std::slice::from_ref(&called));
    for vip in balanced(5) {
        let to = SocketAddr::new(vip, UNDECLARED);
        for from in [&near.netns, &far.netns, &server.netns] {
            assert_eq!(call(from, vip).unwrap().1, "target");
            assert_eq!(datagram(from, vip).unwrap(), "target");
            assert_eq!(call_at(from, to).unwrap().1, "same");
            let socket = datagram_socket(from, any_of(&to)).unwrap();
            assert_eq!(datagram_over(&socket, to).unwrap(), "same");
            let (_, closed) = failure(|| call_at(from, SocketAddr::new(vip, UNDECLARED + 1)));
            assert_eq!(closed.kind(), ErrorKind::ConnectionRefused);
            ping(from, vip).unwrap();
        }
        let node = mesh.node(1);
        assert_eq!(call(&node.netns, vip).unwrap().1, "target");
        for from in [&nobody.netns, &node.netns] {
            let (_, counted) = node.counted(|| failure(|| call_at(from, to)));
            assert_eq!(counted.get("not_linked"), Some(&1), "{to}: {counted:?}");
        }
    }
    called.any_port = false;
    mesh.follow(&[called]);
    let to = SocketAddr::new(balanced(5)[0], UNDECLARED);
    let refused = || failure(|| call_at(&near.netns, to));
    let (_, counted) = mesh.node(1).counted(refused);
    assert_eq!(counted.get("undeclared_port"), Some(&1), "{counted:?}");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_backend_of_two_services_has_the_target_of_each_and_outlives_one() {
    let mut mesh = Mesh::start("shared", 1);
    let (client, server) = (mesh.pod(1, "client"), mesh.pod(1, "server"));
    server.serve("own");
    server.serve_at("group", &[9090], &[]);
    let own = service(5, vec![server.backend(0, Ready)]);
    let mut group = service(6, vec![server.backend(3, Ready)]);
    group.ports[0].target_port = 9090;
    mesh.follow(&[own, group.clone()]);
    for vip in balanced(5) {
        assert_eq!(call(&client.netns, vip).unwrap().1, "own");
    }
    let open = balanced(6).map(|vip| call(&client.netns, vip).unwrap());
    mesh.follow(&[group]);
    for ((mut stream, who), vip) in open.into_iter().zip(balanced(6)) {
        assert_eq!(who, "group");
        echo(&mut stream, b"still there").unwrap();
        assert_eq!(call(&client.netns, vip).unwrap().1, "group");
    }
}
