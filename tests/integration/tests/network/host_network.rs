//! Egress and published ports of a host, with real NetManagers.
//!
//! ```text
//!  lan 192.0.2.2 ── lan0 ┐                  ┌ tunnel ── node 2
//!                        ├ node 1, the host ┤
//!  far 203.0.113.2 ─ far0┘                  └ pods
//! ```
//!
//! The host forwards nothing at first, as a real one does not. Both neighbours route everything through it.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

mod egress;
mod ports;

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
};

use control_model::{
    goal::{Protocol, runtime::Egress},
    publish::{PortStatus, Publication},
};
use netmanager_api::table::{BackendState, Callers};
use weft_agent_host::network::{Instance, Network, Settings};
use weft_tests::{
    Netns,
    mesh::{Mesh, Pod, SOON, service},
    topology,
    traffic::{self, DNS, HTTP, Server},
    wait_for,
};

const HOST: [&str; 2] = ["192.0.2.1", "2001:db8:a::1"];
const LAN: [&str; 2] = ["192.0.2.2", "2001:db8:a::2"];
const FAR: [&str; 2] = ["203.0.113.2", "2001:db8:b::2"];
/// The TCP port of the servers on the LAN.
const ECHO: u16 = 7;

struct Site {
    _server: Server,
    statuses: Arc<Mutex<Vec<PortStatus>>>,
    lan: Netns,
    far: Netns,
    mesh: Mesh,
}

impl Site {
    fn new(label: &str, nodes: u32) -> Self {
        let mesh = Mesh::start(label, nodes);
        let host = &mesh.node(1).netns;
        host.sysctl("ipv4.ip_forward", "0").unwrap();
        host.sysctl("ipv6.conf.all.forwarding", "0").unwrap();
        host.sysctl("ipv4.conf.all.rp_filter", "1").unwrap();
        let neighbour = |name: &str, [four, six]: [&str; 2]| {
            let (netns, link) = (Netns::new(name).unwrap(), format!("{name}0"));
            // Neighbour discovery would wait for the link-local addresses.
            for end in [host, &netns] {
                end.sysctl("ipv6.conf.default.accept_dad", "0").unwrap();
            }
            topology::veth(&netns, "eth0", host, &link).unwrap();
            for (own, length) in [(four, 24), (six, 64)] {
                let gateway = format!("{}1", own.strip_suffix('2').unwrap());
                topology::address(host, &link, &format!("{gateway}/{length}")).unwrap();
                topology::address(&netns, "eth0", &format!("{own}/{length}")).unwrap();
                netns
                    .ip(&format!("route add default via {gateway}"))
                    .unwrap();
            }
            netns
        };
        let (lan, far) = (neighbour("lan", LAN), neighbour("far", FAR));
        Self {
            _server: Server::start(&lan, "lan", &[ECHO], &[]).unwrap(),
            statuses: Arc::default(),
            lan,
            far,
            mesh,
        }
    }

    fn host(&self) -> &Netns {
        &self.mesh.node(1).netns
    }

    /// Runs a shell command on the host.
    fn sh(&self, script: &str) -> String {
        self.host().succeed("sh", &["-ec", script]).unwrap()
    }

    /// The part of an agent that is under test.
    fn start(&self) -> Network {
        self.start_as("network")
    }

    fn start_as(&self, agent: &str) -> Network {
        let settings = Settings {
            node: "n1".to_owned(),
            netns: Some(self.host().path()),
            state_file: self.mesh.node(1).path(&format!("{agent}.json")),
            taken_file: self.mesh.node(1).path(&format!("{agent}-taken.json")),
            egress: Egress::Host,
        };
        let statuses = self.statuses.clone();
        Network::start(settings, move |new| *statuses.lock().unwrap() = new).unwrap()
    }

    /// A pod on the host, attached as the local driver does it.
    fn instance(&self, network: &Network, name: &str) -> Pod {
        self.instance_with(network, name, true)
    }

    fn instance_with(&self, network: &Network, name: &str, blocks_metadata: bool) -> Pod {
        let pod = self.mesh.pod(1, name);
        pod.netns.ip("link del eth0").unwrap();
        let instance = Instance {
            has_name_server: false,
            blocks_metadata,
            netns: pod.netns.path(),
            resolv_conf: self.mesh.node(1).path(name),
            resolv_conf_inside: "/nonexistent".into(),
        };
        network.attach(name, instance, Egress::Host);
        pod
    }

    /// Makes `backend` the instance of service 1, which only hosts may call.
    fn grant_to_hosts(&mut self, backend: &Pod) {
        let mut service = service::service(1, vec![backend.backend(0, BackendState::Ready)]);
        service.callers = Some(Callers {
            hosts: true,
            ..Callers::default()
        });
        self.mesh.follow(&[service]);
    }

    /// Publishes service 1 and returns the ports' errors.
    fn publish(&self, network: &Network, ports: &[Publication]) -> Vec<String> {
        network.publish(ports);
        let order = |it: &Publication| (it.protocol, it.port);
        wait_for("the ports are reported", SOON, || {
            let statuses = self.statuses.lock().unwrap();
            let reported = statuses.iter().map(|it| (it.protocol, it.port));
            let errors = statuses.iter().map(|it| it.error.clone());
            reported
                .eq(ports.iter().map(order))
                .then(|| errors.collect())
        })
    }

    /// Everything that the network may change in the kernel.
    fn kernel_state(&self) -> String {
        self.sh("nft list ruleset; ip -o link | grep -c wfo || true; cd /proc/sys/net
                 grep . ipv?/conf/[!pw]*/forwarding ipv6/conf/[!pw]*/accept_ra ipv4/conf/weft-node/*")
    }
}

fn publication(protocol: Protocol, port: u16) -> Publication {
    Publication {
        reach: Default::default(),
        restricted_vips: Vec::new(),
        service: "default/shop/s1".to_owned(),
        protocol,
        port,
        vips: service::balanced(1).to_vec(),
        vip_port: match protocol {
            Protocol::Tcp => HTTP,
            Protocol::Udp => DNS,
        },
    }
}

fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse::<IpAddr>().unwrap(), port)
}

/// The name of the server at `to`, after more data than fits a packet has gone both ways.
#[track_caller]
fn call(from: &Netns, to: SocketAddr) -> String {
    let called = traffic::call_at(from, to).and_then(|(mut stream, name)| {
        traffic::echo(&mut stream, &vec![7; 200_000]).map(|()| name)
    });
    called.unwrap_or_else(|error| panic!("{} to {to}: {error}", from.name()))
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn only_an_instance_that_asks_for_it_reaches_the_metadata_service() {
    // The mock is the test's LAN, which has no way out.
    let site = Site::new("metadata", 1);
    let mocks = ["169.254.169.254", "fd00:ec2::254"];
    for (mock, lan) in mocks.into_iter().zip(LAN) {
        site.lan.ip(&format!("address add {mock} dev lo")).unwrap();
        site.sh(&format!("ip route add {mock} via {lan}"));
    }
    let network = site.start();
    let closed = site.instance(&network, "closed");
    let open = site.instance_with(&network, "open", false);
    for (mock, lan) in mocks.into_iter().zip(LAN) {
        assert_eq!(call(&open.netns, at(mock, ECHO)), "lan");
        assert_eq!(call(site.host(), at(mock, ECHO)), "lan");
        assert_eq!(call(&closed.netns, at(lan, ECHO)), "lan");
        let refusal = traffic::call_at(&closed.netns, at(mock, ECHO))
            .map(drop)
            .unwrap_err();
        assert_eq!(refusal.kind(), std::io::ErrorKind::ConnectionRefused);
    }
}
