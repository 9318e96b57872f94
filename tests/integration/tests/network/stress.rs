//! VIPs follow how backends really respond: real sockets, and the real daemon without an agent.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

use std::{
    io::{ErrorKind, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

use ebpf_common::addr::Policy;
use netmanager_api::table::{
    BackendState::{Draining, Ready},
    Service,
};
use weft_tests::{
    mesh::{Mesh, Pod, SOON, service},
    queueing::{self, QueueServer},
    traffic::{DNS, HTTP, any_of, call, datagram_over, datagram_socket, echo},
    wait_for,
};

const SECOND: Duration = Duration::from_secs(1);
/// Deadline for a verdict that takes some ten steps of a second.
const VERDICT: Duration = Duration::from_secs(60);
/// Well beyond the 4 s after which a peer is unreachable.
const CUT: Duration = Duration::from_secs(14);

fn service_of(pods: &[Pod]) -> Service {
    let backends = (0..)
        .zip(pods)
        .map(|(number, pod)| pod.backend(number, Ready));
    service::service(1, backends.collect())
}

fn vip(policy: Policy) -> SocketAddr {
    SocketAddr::new(service::addresses(policy, 1)[0], HTTP)
}

fn serve(pod: &Pod, time: Duration) -> QueueServer {
    QueueServer::start(&pod.netns, service::TARGET_HTTP, time, Duration::ZERO).unwrap()
}

fn listen_v4(pod: &Pod) -> TcpListener {
    let address = (Ipv4Addr::UNSPECIFIED, service::TARGET_HTTP);
    pod.netns.run(|| TcpListener::bind(address)).unwrap()
}

fn wait_logged(mesh: &Mesh, text: &str, meanwhile: impl Fn()) {
    wait_for(text, VERDICT, || {
        meanwhile();
        mesh.node(1).log().contains(text).then_some(())
    });
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn hung_refusing_and_lossy_backends_are_ejected_unless_their_service_opts_out() {
    let mut mesh = Mesh::start("eject", 1);
    let client = mesh.pod(1, "client");
    let pods = ["hung", "refusing", "lossy", "a", "b", "c"].map(|name| mesh.pod(1, name));
    let [hung, lossy, _a, _b, _c] = [0, 2, 3, 4, 5].map(|at| serve(&pods[at], Duration::ZERO));
    hung.set_time(Duration::MAX);
    queueing::lose(&pods[2].netns, service::TARGET_HTTP, 50).unwrap();
    let mut service = service_of(&pods);
    mesh.follow(&[service.clone()]);
    let load =
        || queueing::call(&client.netns, vip(Policy::Balanced), 60.0, 2 * SECOND, 1).unwrap();
    for reason in [
        "does not respond",
        "refuses or resets",
        "attempts to it are lost",
    ] {
        wait_logged(&mesh, reason, || drop(load()));
    }
    wait_for("only the healthy get calls", VERDICT, || {
        let failed = load().failed_share();
        (hung.take_calls() + lossy.take_calls() == 0 && failed == 0.0).then_some(())
    });
    service.keeps_outliers = true;
    mesh.follow(&[service]);
    wait_for("all get their share", SOON, || {
        (load().failed_share() > 0.25).then_some(())
    });
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn kept_udp_flows_eject_a_silent_backend_and_follow_to_another() {
    let mut mesh = Mesh::start("queries", 1);
    let client = mesh.pod(1, "client");
    let pods = ["silent", "other"].map(|name| mesh.server(1, name));
    let mut service = service_of(&pods);
    service.ports.iter_mut().for_each(|it| it.follow = true);
    mesh.follow(&[service]);
    let to = SocketAddr::new(vip(Policy::Balanced).ip(), DNS);
    let sockets = ["silent", "other"].map(|name| {
        wait_for(name, SOON, || {
            let socket = datagram_socket(&client.netns, any_of(&to)).unwrap();
            (datagram_over(&socket, to).unwrap() == name).then_some(socket)
        })
    });
    // A handshake is no proof that the flow expects responses.
    for _ in 0..8 {
        datagram_over(&sockets[0], to).unwrap();
    }
    let rule = "add table ip mute; add chain ip mute deaf { type filter hook input priority 0; policy drop; }";
    pods[0].netns.succeed("nft", &[rule]).unwrap();
    sockets[0].set_read_timeout(Some(SECOND / 3)).unwrap();
    wait_for("the flow moves", VERDICT, || {
        datagram_over(&sockets[1], to).unwrap();
        datagram_over(&sockets[0], to).ok()
    });
    assert!(mesh.node(1).log().contains("does not respond"));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_ejected_backend_keeps_its_waiting_and_idle_connections() {
    let mut mesh = Mesh::start("kept", 1);
    let client = mesh.pod(1, "client");
    let pods = [mesh.pod(1, "failing"), mesh.server(1, "other")];
    let listener = listen_v4(&pods[0]);
    mesh.follow(&[service_of(&pods[..1])]);
    let to = vip(Policy::Balanced);
    let [mut waiting, mut idle, mut busy] = [(); 3].map(|()| {
        let near = client.netns.run(|| TcpStream::connect(to)).unwrap();
        [near, listener.accept().unwrap().0]
    });
    let pass = |ends: &mut [TcpStream; 2], from: usize, text: &[u8; 12]| {
        ends[from].write_all(text).unwrap();
        ends[1 - from].read_exact(&mut [0; 12]).unwrap();
    };
    let fail = |ends: &mut [TcpStream; 2]| {
        pass(ends, 0, b"GET / HTTP/1");
        pass(ends, 1, b"HTTP/1.1 503");
    };
    pass(&mut waiting, 0, b"GET / HTTP/1");
    fail(&mut idle);
    mesh.follow(&[service_of(&pods)]);
    wait_for("it is ejected", VERDICT, || {
        fail(&mut busy);
        let mut new = client.netns.run(|| TcpStream::connect(to)).unwrap();
        new.set_read_timeout(Some(SECOND / 10)).unwrap();
        let _ = new.read(&mut [0]);
        mesh.node(1).log().contains("server errors").then_some(())
    });
    pass(&mut waiting, 1, b"HTTP/1.1 200");
    fail(&mut idle);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_unready_backend_loses_its_udp_flows_and_keeps_its_connections() {
    let mut mesh = Mesh::start("unready", 1);
    let client = mesh.pod(1, "client");
    let pods = ["busy", "other"].map(|name| mesh.server(1, name));
    mesh.follow(&[service_of(&pods[..1])]);
    let to = SocketAddr::new(vip(Policy::Balanced).ip(), DNS);
    let socket = datagram_socket(&client.netns, any_of(&to)).unwrap();
    assert_eq!(datagram_over(&socket, to).unwrap(), "busy");
    let (mut stream, _) = call(&client.netns, to.ip()).unwrap();
    let mut service = service_of(&pods);
    (service.backends[0].state, service.backends[0].unready) = (Draining, true);
    mesh.follow(&[service]);
    assert_eq!(datagram_over(&socket, to).unwrap(), "other");
    echo(&mut stream, b"still there").unwrap();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_node_refuses_ipv6_for_a_backend_that_listens_only_on_ipv4() {
    let mut mesh = Mesh::start("family", 1);
    let (client, pods) = (mesh.pod(1, "client"), [mesh.pod(1, "server")]);
    let _listener = listen_v4(&pods[0]);
    mesh.follow(&[service_of(&pods)]);
    let connect = |family: usize| {
        let address = service::addresses(Policy::Balanced, 1)[family];
        client.netns.run(|| TcpStream::connect((address, HTTP)))
    };
    for _ in 0..20 {
        assert_eq!(connect(1).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        connect(0).unwrap();
    }
    assert_eq!(mesh.node(1).reasons().get("ipv4_only"), Some(&18));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn closest_spills_what_the_nearest_cannot_do_and_takes_it_back() {
    let mut mesh = Mesh::start("spill", 2);
    let client = mesh.pod(1, "client");
    let pods = [(1, "near"), (2, "far")].map(|(node, name)| mesh.pod(node, name));
    // Each can do ten calls a second.
    let [near, far] = pods.each_ref().map(|it| serve(it, SECOND / 10));
    let mut service = service_of(&pods);
    // A node without a measured distance is the last resort.
    service.backends[1].node = 9;
    mesh.follow(&[service]);
    mesh.wait_connected();
    let load = |rate, seconds| {
        let calls = queueing::call(
            &client.netns,
            vip(Policy::Closest),
            rate,
            seconds * SECOND,
            2,
        );
        (
            calls.unwrap().failed_share(),
            near.take_calls(),
            far.take_calls(),
        )
    };
    assert_eq!(load(3.0, 2).2, 0);
    wait_for("both serve", VERDICT, || {
        let (failed, near, far) = load(15.0, 6);
        (failed == 0.0 && near > 30 && far > 15).then_some(())
    });
    near.set_time(Duration::ZERO);
    wait_for("the nearest serves all", VERDICT, || {
        (load(15.0, 2).2 == 0).then_some(())
    });
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn connections_outlast_a_cut_while_udp_flows_that_follow_move() {
    let mut mesh = Mesh::start("cut", 2);
    let client = mesh.pod(1, "client");
    let pods = [(2, "far"), (1, "here")].map(|(node, name)| mesh.server(node, name));
    let mut service = service_of(&pods);
    service.ports.iter_mut().for_each(|it| it.follow = true);
    mesh.follow(&[service]);
    mesh.wait_connected();
    let to = SocketAddr::new(vip(Policy::Balanced).ip(), DNS);
    let (mut stream, socket) = wait_for("flows to the far one", SOON, || {
        let (stream, who) = call(&client.netns, to.ip()).ok()?;
        let socket = datagram_socket(&client.netns, any_of(&to)).unwrap();
        (who == "far" && datagram_over(&socket, to).ok()? == who).then_some((stream, socket))
    });
    mesh.underlay.cut(2);
    stream.set_read_timeout(Some(CUT)).unwrap();
    assert_eq!(
        stream.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::WouldBlock
    );
    assert_eq!(datagram_over(&socket, to).unwrap(), "here");
    mesh.underlay.mend(2);
    wait_logged(&mesh, "node=2 answers=true", || ());
    echo(&mut stream, b"still there").unwrap();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_lossy_path_is_named() {
    let mut mesh = Mesh::start("loss", 2);
    let pod = mesh.server(2, "far");
    mesh.follow(&[pod.service(1)]);
    mesh.wait_connected();
    let rule = "add table ip loss; add chain ip loss wan { type filter hook forward priority 0; };
                add rule ip loss wan numgen random mod 100 < 30 drop";
    mesh.underlay.router.succeed("nft", &[rule]).unwrap();
    wait_logged(&mesh, "loses packets node=2", || ());
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_new_connection_waits_in_a_planned_gap() {
    let mut mesh = Mesh::start("hold", 1);
    let (client, successor) = (mesh.pod(1, "client"), mesh.server(1, "successor"));
    let mut gap = service_of(&[]);
    gap.holds = true;
    mesh.follow(&[gap]);
    thread::scope(|scope| {
        let waiting = scope.spawn(|| {
            client
                .netns
                .run(|| TcpStream::connect(vip(Policy::Balanced)))
        });
        wait_for("a SYN is dropped", SOON, || {
            let dropped = mesh.node(1).reasons().get("backend_starting").copied();
            dropped.filter(|count| *count > 0)
        });
        mesh.follow(&[successor.service(1)]);
        waiting.join().unwrap().unwrap();
    });
}
