//! The way out, and the places to which it must not lead.

use std::{
    net::{Ipv6Addr, SocketAddrV6, UdpSocket},
    os::fd::AsRawFd,
};

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6, sendto, setsockopt,
    socket, sockopt,
};

use super::*;

/// The port of [`Trap`]: the target port of the service's UDP port.
const TRAP: u16 = service::TARGET_DNS;

/// A UDP socket that shows if a datagram gets into its namespace.
struct Trap(UdpSocket);

impl Trap {
    fn new(netns: &Netns) -> Self {
        let socket = traffic::datagram_socket(netns, at("::", TRAP)).unwrap();
        socket.set_nonblocking(true).unwrap();
        Self(socket)
    }

    /// A veth pair delivers before `send_to` returns, if the neighbours know each other.
    fn catches(&self, sender: &Netns, from: SocketAddr, to: SocketAddr) -> bool {
        let socket = traffic::datagram_socket(sender, from).unwrap();
        socket.send_to(b"x", to).unwrap();
        self.0.recv(&mut [0]).is_ok()
    }

    fn catches_any(&self, sender: &Netns, to: SocketAddr) -> bool {
        self.catches(sender, traffic::any_of(&to), to)
    }

    /// Shows that the trap works. A busy kernel may deliver late, so this waits.
    #[track_caller]
    fn expect(&self, sender: &Netns, to: SocketAddr) {
        if !self.catches_any(sender, to) {
            wait_for("a datagram arrives", SOON, || self.0.recv(&mut [0]).ok());
        }
    }
}

/// A link's global addresses, IPv4 first.
fn addresses(netns: &Netns, link: &str) -> Vec<String> {
    let listed = netns
        .ip(&format!("-o address show dev {link} scope global"))
        .unwrap();
    let cidrs = listed
        .lines()
        .map(|line| line.split_whitespace().nth(3).unwrap());
    cidrs
        .map(|cidr| cidr.split('/').next().unwrap().to_owned())
        .collect()
}

/// Sends a router advertisement (RFC 4861, 4.2).
fn advertise(router: &Netns, lifetime_s: u8) {
    router.run(|| {
        let (flags, protocol) = (SockFlag::empty(), SockProtocol::IcmpV6);
        let raw = socket(AddressFamily::Inet6, SockType::Raw, flags, protocol).unwrap();
        setsockopt(&raw, sockopt::Ipv6MulticastHops, &255).unwrap();
        let link = nix::net::if_::if_nametoindex("eth0").unwrap();
        let all_nodes = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
        let to = SockaddrIn6::from(SocketAddrV6::new(all_nodes, 0, 0, link));
        let message = [134, 0, 0, 0, 64, 0, 0, lifetime_s, 0, 0, 0, 0, 0, 0, 0, 0];
        // It fails until the link has its link-local address.
        let _ = sendto(raw.as_raw_fd(), &message, &to, MsgFlags::empty());
    });
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn an_instance_reaches_the_lan_as_its_host_which_stays_a_host_and_nothing_is_left() {
    let site = Site::new("out", 1);
    site.sh("ip link set eth0 mtu 1400; ip route add 198.19.200.0/24 dev far0");
    let has_learnt_route = || site.sh("ip -6 route show proto ra").contains("default");
    wait_for("the host learns a default route", SOON, || {
        advertise(&site.lan, 200);
        has_learnt_route().then_some(())
    });
    let before = site.kernel_state();
    let network = site.start();
    let pod = site.instance(&network, "a");
    assert_eq!(network.warning("a"), None);
    assert_eq!(addresses(&pod.netns, "eth0")[0], "172.30.128.1");
    assert!(pod.netns.ip("link show eth0").unwrap().contains("mtu 1400"));
    let server = traffic::listen(&site.lan, 8).unwrap();
    for (lan, host) in LAN.into_iter().zip(HOST) {
        assert_eq!(call(&pod.netns, at(lan, ECHO)), "lan");
        let _client = pod
            .netns
            .run(|| std::net::TcpStream::connect(at(lan, 8)))
            .unwrap();
        assert_eq!(
            server.accept().unwrap().1.ip().to_canonical().to_string(),
            host
        );
    }

    assert!(has_learnt_route());
    advertise(&site.lan, 0);
    wait_for("the host still follows advertisements", SOON, || {
        (!has_learnt_route()).then_some(())
    });
    let far = Trap::new(&site.far);
    let is_router = |to: &str| {
        traffic::ping(site.host(), at(to, 0).ip()).unwrap();
        far.expect(&pod.netns, at(to, TRAP));
        far.catches_any(&site.lan, at(to, TRAP))
    };
    assert_eq!(FAR.map(is_router), [false; 2]);

    drop(network);
    assert_eq!(
        call(&pod.netns, at(LAN[0], ECHO)),
        "lan",
        "without an agent"
    );
    let (mut stream, _) = traffic::call_at(&pod.netns, at(LAN[1], ECHO)).unwrap();
    let network = site.start();
    let second = site.instance(&network, "b");
    assert_eq!(call(&second.netns, at(LAN[0], ECHO)), "lan");
    traffic::echo(&mut stream, b"still there").unwrap();
    network.detach("a");
    network.detach("b");
    assert_eq!(site.kernel_state(), before);

    // Forwarding that somebody else turns on is theirs.
    let _third = site.instance(&network, "c");
    site.host().sysctl("ipv4.ip_forward", "1").unwrap();
    site.host().sysctl("ipv6.conf.all.forwarding", "1").unwrap();
    let routes = || FAR.map(|to| far.catches_any(&site.lan, at(to, TRAP))) == [true; 2];
    wait_for("the guard yields", SOON, || routes().then_some(()));
    network.detach("c");
    for to in FAR {
        far.expect(&site.lan, at(to, TRAP));
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn egress_is_no_way_round_a_link_even_without_the_rule_set() {
    let mut site = Site::new("round", 1);
    let network = site.start();
    let (pod, other) = (site.instance(&network, "a"), site.instance(&network, "b"));
    site.grant_to_hosts(&other);
    let (in_other, in_host) = (Trap::new(&other.netns), Trap::new(site.host()));
    let vips = service::balanced(1).map(|vip| SocketAddr::new(vip, DNS));
    for (vip, host) in vips.into_iter().zip(HOST) {
        in_other.expect(site.host(), vip);
        in_host.expect(&pod.netns, at(host, TRAP));
        traffic::ping(&site.lan, at(host, 0).ip()).unwrap();
    }

    // The instance is root, and the host as lenient as other software may leave it.
    let (endpoint, others) = (
        addresses(site.host(), "weft-node"),
        addresses(&other.netns, "eth0"),
    );
    let script = format!(
        "ip link del net1; ip link set lo down; ip address flush dev lo
         echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
         ip route flush type unreachable; ip -6 route flush type unreachable
         ip address add {}/32 dev eth0; ip address add {}/128 dev eth0 nodad",
        "198.51.100.9", "2001:db8:c::9"
    );
    pod.netns.succeed("sh", &["-ec", &script]).unwrap();
    pod.netns.sysctl("ipv6.ip_nonlocal_bind", "1").unwrap();
    site.host()
        .sysctl("ipv4.conf.all.route_localnet", "1")
        .unwrap();
    site.host().sysctl("ipv4.conf.all.rp_filter", "0").unwrap();
    let lenient = "nft add table inet other
                   nft add chain inet other nat '{ type nat hook postrouting priority 90; }'
                   nft add rule inet other nat oifname weft-node masquerade";
    let check = || {
        site.sh(lenient);
        let direct = other
            .addresses()
            .map(|address| SocketAddr::new(address, TRAP));
        for to in vips.into_iter().chain(direct) {
            assert!(!in_other.catches_any(&pod.netns, to), "{to}");
        }
        for to in &others {
            for sender in [&pod.netns, &site.lan, site.host()] {
                assert!(
                    !in_other.catches_any(sender, at(to, TRAP)),
                    "{} to {to}",
                    sender.name()
                );
            }
        }
        for to in ["127.0.0.1", &endpoint[0], &endpoint[1]] {
            assert!(!in_host.catches_any(&pod.netns, at(to, TRAP)), "{to}");
        }
        for (forged, host) in ["198.51.100.9", "2001:db8:c::9"].into_iter().zip(HOST) {
            assert!(
                !in_host.catches(&pod.netns, at(forged, 0), at(host, TRAP)),
                "{forged}"
            );
        }
        assert!(!in_other.catches(&pod.netns, at(&endpoint[1], 0), vips[1]));
    };
    check();

    site.sh("nft flush ruleset");
    wait_for("the rule set is back", SOON, || {
        site.sh("nft list tables")
            .contains("inet weft")
            .then_some(())
    });
    assert_eq!(call(&other.netns, at(LAN[0], ECHO)), "lan");
    drop(network);
    site.sh("nft flush ruleset");
    check();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn iptables_is_opened_and_closed_again_and_another_firewall_is_named() {
    let mut site = Site::new("walls", 1);
    let backend = site.mesh.pod(1, "backend");
    backend.serve("backend");
    site.grant_to_hosts(&backend);
    site.sh(
        "iptables -N DOCKER-USER; iptables -A FORWARD -j DOCKER-USER; iptables -P FORWARD DROP
             ip6tables -A FORWARD -j REJECT",
    );
    let rules = || site.sh("iptables -S; ip6tables -S");
    let before = rules();
    let network = site.start();
    let pod = site.instance(&network, "a");
    let ports = [publication(Protocol::Tcp, 443)];
    assert_eq!(site.publish(&network, &ports), [""]);
    for (lan, host) in LAN.into_iter().zip(HOST) {
        assert_eq!(call(&pod.netns, at(lan, ECHO)), "lan");
        assert_eq!(call(&site.lan, at(host, 443)), "backend");
    }

    site.sh("nft add table inet own; nft add chain inet own through '{ type filter hook forward priority 5; policy drop; }'");
    let warning = wait_for("a warning", SOON, || network.warning("a"));
    let error = wait_for("an error", SOON, || {
        site.publish(&network, &ports)
            .pop()
            .filter(|it| !it.is_empty())
    });
    // Do as they say.
    for advice in [warning, error] {
        assert!(advice.contains("`inet own through`"), "{advice}");
        for rule in advice.split('`').filter(|it| it.ends_with("accept")) {
            site.sh(&format!("nft add rule inet own through '{rule}'"));
        }
    }
    wait_for("both end", SOON, || {
        (network.warning("a").is_none() && site.publish(&network, &ports) == [""]).then_some(())
    });
    assert_eq!(call(&pod.netns, at(LAN[0], ECHO)), "lan");
    assert_eq!(call(&site.lan, at(HOST[0], 443)), "backend");

    site.publish(&network, &[]);
    network.detach("a");
    assert_eq!(rules(), before);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_second_agent_leaves_the_firsts_network_alone() {
    let site = Site::new("twice", 1);
    let (first, second) = (site.start(), site.start_as("second"));
    let pod = site.instance(&first, "a");
    let _other = site.instance(&second, "b");
    assert!(second.warning("b").unwrap().contains("another agent"));
    second.detach("b");
    assert_eq!(call(&pod.netns, at(LAN[0], ECHO)), "lan");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn podman_keeps_the_ipv6_forwarding_that_it_finds_on() {
    let site = Site::new("podman", 1);
    let network = site.start();
    let _pod = site.instance(&network, "a");
    let is_guarded = || {
        site.sh("nft list chain inet weft forward")
            .contains("nfproto ipv6 drop")
    };
    assert!(is_guarded());
    site.sh(
        "ip link add podman0 up type veth peer name inner0; ip link set inner0 up
             ip address add 2001:db8:c::1/64 dev podman0 nodad",
    );
    wait_for("the guard yields", SOON, || (!is_guarded()).then_some(()));
    network.detach("a");
    assert_eq!(
        site.sh("cat /proc/sys/net/ipv6/conf/all/forwarding").trim(),
        "1"
    );
}
