//! Published ports.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::{TcpListener, UdpSocket},
};

use ebpf_common::addr::Policy;

use super::*;

fn ask(from: &Netns, to: SocketAddr) -> String {
    let socket = traffic::datagram_socket(from, traffic::any_of(&to)).unwrap();
    let answer = traffic::datagram_over(&socket, to);
    answer.unwrap_or_else(|error| panic!("{} to {to}: {error}", from.name()))
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_published_port_leads_to_the_service_from_everywhere_through_a_move_and_a_restart() {
    let mut site = Site::new("in", 2);
    let (remote, near) = (site.mesh.pod(2, "remote"), site.mesh.pod(1, "near"));
    remote.serve("remote");
    near.serve("near");
    site.grant_to_hosts(&remote);
    site.mesh.wait_connected();
    let before = site.kernel_state();
    let network = site.start();
    let pod = site.instance(&network, "a");
    let ports = [
        publication(Protocol::Tcp, 443),
        publication(Protocol::Udp, 53),
    ];
    assert_eq!(site.publish(&network, &ports), ["", ""]);
    let check = |site: &Site, name: &str| {
        let clients = [&site.lan, &site.far, &pod.netns, site.host()].into_iter();
        let clients = clients.flat_map(|client| HOST.map(|host| (client, host)));
        for (client, host) in clients.chain([(site.host(), "127.0.0.1")]) {
            assert_eq!(call(client, at(host, 443)), name);
            assert_eq!(ask(client, at(host, 53)), name);
        }
    };
    check(&site, "remote");
    assert_eq!(call(site.host(), at("::1", 443)), "remote");
    assert_eq!(ask(site.host(), at("::1", 53)), "remote");

    drop(network);
    site.grant_to_hosts(&near);
    check(&site, "near");
    let (mut stream, _) = traffic::call_at(&site.lan, at(HOST[0], 443)).unwrap();
    site.statuses.lock().unwrap().clear();
    let network = site.start();
    wait_for("the ports of the last run are reported", SOON, || {
        (site.statuses.lock().unwrap().len() == 2).then_some(())
    });
    check(&site, "near");
    traffic::echo(&mut stream, b"still there").unwrap();

    site.publish(&network, &[]);
    let refused = traffic::call_at(&site.lan, at(HOST[0], 443)).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    network.detach("a");
    assert_eq!(site.kernel_state(), before);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_taken_port_is_refused_by_name_until_it_is_free_and_is_then_reserved() {
    let mut site = Site::new("taken", 1);
    let backend = site.mesh.pod(1, "backend");
    backend.serve("backend");
    site.grant_to_hosts(&backend);
    let holder = Server::start(site.host(), "holder", &[443], &[53]).unwrap();
    let network = site.start();
    // Its rules turn conntrack on.
    let _pod = site.instance(&network, "a");
    let mut ports = [
        publication(Protocol::Tcp, 443),
        publication(Protocol::Udp, 53),
    ];
    let name = std::fs::read_to_string("/proc/self/comm").unwrap();
    for error in site.publish(&network, &ports) {
        let holder = format!("is taken by {} (pid {})", name.trim(), std::process::id());
        assert!(error.contains(&holder), "{error}");
    }
    let steady = traffic::datagram_socket(&site.lan, at(LAN[0], 0)).unwrap();
    let ask_again = || traffic::datagram_over(&steady, at(HOST[0], 53)).unwrap();
    assert_eq!(call(&site.lan, at(HOST[0], 443)), "holder");
    assert_eq!(ask_again(), "holder");

    drop(holder);
    wait_for("the ports open", 2 * SOON, || {
        (site.publish(&network, &ports) == ["", ""]).then_some(())
    });
    assert_eq!(call(&site.lan, at(HOST[0], 443)), "backend");
    for address in ["0.0.0.0", "127.0.0.1", HOST[1]] {
        let errors = site.host().run(|| {
            [
                TcpListener::bind(at(address, 443)).err(),
                UdpSocket::bind(at(address, 53)).err(),
            ]
        });
        assert_eq!(
            errors.map(|it| it.map(|it| it.kind())),
            [Some(ErrorKind::AddrInUse); 2]
        );
    }
    // Without the relay, only a new conntrack entry leads to the service.
    drop(network);
    assert_eq!(ask_again(), "backend");

    // A service with one family serves clients of the other.
    let network = site.start();
    site.publish(&network, &[]);
    for port in &mut ports {
        port.vips.retain(IpAddr::is_ipv6);
    }
    assert_eq!(site.publish(&network, &ports), ["", ""]);
    assert_eq!(call(&site.far, at(HOST[0], 443)), "backend");
    assert_eq!(ask(&site.far, at(HOST[0], 53)), "backend");
    assert_eq!(ask_again(), "backend");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_port_that_other_software_translates_stays_its_own() {
    let site = Site::new("nodeport", 1);
    site.sh(&format!(
        "nft add table ip kube
         nft add chain ip kube pre '{{ type nat hook prerouting priority -100; }}'
         nft add rule ip kube pre tcp dport 443 dnat to {}:{ECHO}",
        LAN[0]
    ));
    let network = site.start();
    site.publish(&network, &[publication(Protocol::Tcp, 443)]);
    assert_eq!(call(&site.far, at(HOST[0], 443)), "lan");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn visitors_of_a_sticky_port_spread_and_each_keeps_its_backend() {
    let mut site = Site::new("visitors", 1);
    let pods = ["a", "b", "c"].map(|name| site.mesh.server(1, name));
    let backends = (0..)
        .zip(&pods)
        .map(|(at, it)| it.backend(at, BackendState::Ready));
    let mut service = service::service(1, backends.collect());
    service.vips = vec![service::vip(Policy::Sticky, 1, None)];
    site.mesh.follow(&[service]);
    let network = site.start();
    let mut port = publication(Protocol::Tcp, 443);
    port.vips = service::addresses(Policy::Sticky, 1).to_vec();
    assert_eq!(site.publish(&network, &[port]), [""]);
    // IPv4 visitors pass the kernel's NAT, and IPv6 ones the relay.
    for (host, prefix, length) in [(HOST[0], "192.0.2.", 24), (HOST[1], "2001:db8:a::", 64)] {
        let backends = (10..30).map(|number| {
            let visitor = format!("{prefix}{number}");
            topology::address(&site.lan, "eth0", &format!("{visitor}/{length}")).unwrap();
            let call = || {
                traffic::call_from(&site.lan, at(&visitor, 0), at(host, 443))
                    .unwrap()
                    .1
            };
            let first = call();
            assert_eq!([call(), call(), call()], [(); 3].map(|()| first.clone()));
            first
        });
        assert_eq!(backends.collect::<BTreeSet<_>>().len(), 3, "{host}");
    }
}
