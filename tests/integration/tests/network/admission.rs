//! A lab in which one site ignores its links, and calls every endpoint and port of the others.
//!
//! ```text
//!  shop    till --- direct ----> cloud   orders, broker (anyPort)    payroll, which only stock calls
//!               --- relayed ---> depot   stock                       camera, which nobody calls
//! ```
//!
//! Every instance and node listens on all ports that are tried, so only the receiver's check keeps a call out.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

mod lab;
mod probe;

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ebpf_common::reason::Reason;
use serde_json::{Value, json};
use weft_rig::command::stdout_of;
use weft_testkit::wait::{ensure, retry, slowed};
use weft_tests::{
    Netns,
    live_maps::{Admission, LiveMaps},
    mesh::SOON,
    traffic::Server,
    wait_for,
};

use self::{
    lab::{LEAD, Lab},
    probe::{Call, Fate},
};

const TOPOLOGY: &str =
    "clusters: [{ name: cloud, lead: true }, { name: shop }, { name: depot, network: tcp-443 }]";
const SCANNER: &str = "shop-1";
const DIRECT: &str = "cloud-1";
const RELAYED: &str = "depot-1";
/// The ports of all VIPs and instances, and one that no service declares.
const PORTS: [u16; 7] = [80, 8080, 5353, 5432, 9000, 9001, 7777];
/// A path takes some probes to settle, and a refusal two windows of the node's meter to be reported.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// Each question starts two processes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

fn goal() -> Value {
    let service = |name: &str, cluster: &str, [port, target, udp]: [u16; 3]| {
        json!({
            "name": name, "command": ["sleep", "infinity"], "constraints": { "cluster": cluster },
            "anyPort": name == "broker",
            "ports": [
                { "name": "stream", "port": port, "targetPort": target, "readiness": false },
                { "name": "datagrams", "port": udp, "protocol": "UDP" },
            ],
        })
    };
    let link = |from: &str, to: &str| json!({ "from": from, "to": to });
    json!({
        "apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication",
        "metadata": { "namespace": "default", "name": "retail" },
        "spec": {
            "services": [
                service("till", "shop", [80, 8080, 5353]),
                service("orders", "cloud", [80, 8080, 5353]),
                service("broker", "cloud", [9000, 9000, 9001]),
                service("payroll", "cloud", [5432, 5432, 5353]),
                service("stock", "depot", [9000, 9000, 9001]),
                service("camera", "depot", [80, 8080, 5353]),
            ],
            "links": [
                link("till", "orders"), link("till", "broker"), link("till", "stock"),
                link("stock", "payroll"), link("orders", "till"),
            ],
        },
    })
}

/// An instance, or a node's own endpoint.
struct Target {
    /// The service's name, or the node's.
    name: String,
    node: String,
    addresses: [IpAddr; 2],
    _server: Server,
}

impl Target {
    fn listen(netns: &Netns, name: &str, node: &str, addresses: [IpAddr; 2]) -> Self {
        Self {
            name: name.to_owned(),
            node: node.to_owned(),
            addresses,
            _server: Server::start(netns, name, &PORTS, &PORTS).unwrap(),
        }
    }

    fn instance(lab: &Lab, binding: &Value) -> Self {
        let field = |name: &str| binding[name].as_str().unwrap();
        let name = field("slot").split(['/', '#']).nth(2).unwrap();
        let addresses = ["addr4", "addr6"].map(|it| field(it).parse().unwrap());
        Self::listen(&lab.pod(binding), name, field("node"), addresses)
    }

    fn host(lab: &Lab, node: &str) -> Self {
        let netns = lab.machine(node);
        let addresses = ["-4", "-6"].map(|family| {
            let shown = netns.ip(&format!("{family} -o address show weft-node scope global"));
            let shown = shown.unwrap();
            let mut words = shown.split([' ', '/']);
            words.find_map(|it| it.parse().ok()).unwrap()
        });
        Self::listen(&netns, node, node, addresses)
    }

    fn is_host(&self) -> bool {
        self.name == self.node
    }

    fn answers(&self, call: Call, admission: Admission) -> bool {
        match (&*self.name, call) {
            // Peers measure their paths to a node.
            _ if self.is_host() => call == Call::Echo,
            ("orders", Call::Tcp(8080) | Call::Udp(5353) | Call::Echo)
            | ("stock", Call::Tcp(9000) | Call::Udp(9001) | Call::Echo)
            | ("broker", _) => true,
            _ => admission == Admission::Unchecked,
        }
    }

    fn refusals(&self, maps: &LiveMaps) -> u64 {
        maps.count(match self.is_host() {
            true => Reason::TunnelDestination,
            false => Reason::NotAdmitted,
        })
    }
}

struct Story {
    /// The namespace of `till`.
    scanner: Netns,
    targets: Vec<Target>,
    lab: Lab,
}

impl Story {
    fn start() -> Self {
        let lab = Lab::up(TOPOLOGY);
        lab.apply(&goal());
        let bindings = lab.get("bindings").into_iter();
        let (own, others): (Vec<_>, Vec<_>) = bindings.partition(|it| it["node"] == SCANNER);
        assert_eq!((own.len(), others.len()), (1, 5));
        let scanner = lab.pod(&own[0]);
        scanner.sysctl("ipv4.ping_group_range", "0 0").unwrap();
        let instances = others.iter().map(|it| Target::instance(&lab, it));
        let hosts = [DIRECT, RELAYED].map(|node| Target::host(&lab, node));
        let targets = instances.chain(hosts).collect();
        Self {
            scanner,
            targets,
            lab,
        }
    }

    fn fate(&self, target: &Target, to: IpAddr, call: Call) -> Fate {
        self.lab.maps(SCANNER).let_out(to);
        let receiver = self.lab.maps(&target.node);
        call.fate(&self.scanner, to, || target.refusals(&receiver))
    }

    /// Tries every call at every endpoint of a node, whose check is in the state `admission`.
    fn scan(&self, node: &str, admission: Admission) {
        let calls = [PORTS.map(Call::Tcp), PORTS.map(Call::Udp)].concat();
        let (mut answered, mut refused) = (0, 0);
        for target in self.targets.iter().filter(|it| it.node == node) {
            for to in target.addresses {
                for &call in calls.iter().chain(&[Call::Echo]) {
                    let what = format!("{call:?} to {} at {to}", target.name);
                    if target.answers(call, admission) {
                        // The counter may also rise for another packet, such as an earlier call's second SYN.
                        wait_for(&what, SOON, || {
                            (self.fate(target, to, call) == Fate::Answered).then_some(())
                        });
                        answered += 1;
                    } else {
                        assert_eq!(self.fate(target, to, call), Fate::Refused, "{what}");
                        refused += 1;
                    }
                }
            }
        }
        println!("{node}, {admission:?}: {answered} calls answered, {refused} refused and counted");
    }

    /// Shows that a scan can fail: without the node's check, the same calls reach every port of its instances.
    fn scan_unchecked(&self, node: &str) {
        self.lab.maps(node).set_admission(Admission::Unchecked);
        self.scan(node, Admission::Unchecked);
    }

    /// Waits until all nodes check their callers, and the scanner's paths are as drawn above.
    fn wait_settled(&self) {
        retry(slowed(REPORT_TIMEOUT), POLL_INTERVAL, || {
            let nodes = self.lab.get("nodes");
            let scanner = nodes.iter().find(|it| it["name"] == SCANNER).unwrap();
            let has_path = |peer: &str, state: &str| {
                let mut paths = scanner["paths"].as_array().into_iter().flatten();
                paths.any(|it| it["peer"].as_str().unwrap().ends_with(peer) && it["state"] == state)
            };
            let is_settled = nodes.iter().all(|it| it["checks_callers"] == true)
                && has_path(DIRECT, "direct")
                && has_path(RELAYED, "relayed");
            ensure(is_settled, format!("the nodes are {nodes:?}"))
        });
    }

    fn assert_the_missing_link_is_named(&self) {
        let missing = "cluster shop has no caller with a link or grant to TCP port 5432 of default/retail/payroll";
        let payroll = self.targets.iter().find(|it| it.name == "payroll").unwrap();
        for to in payroll.addresses.map(|it| SocketAddr::new(it, 5432)) {
            let trace = |from| self.lab.trace(DIRECT, &format!("--from {from} --to {to}"));
            let (unlinked, linked) = (trace("shop"), trace("depot"));
            assert!(unlinked.contains(missing), "{unlinked}");
            assert!(
                linked.contains("admit") && !linked.contains("refused"),
                "{linked}"
            );
        }
        retry(slowed(REPORT_TIMEOUT), POLL_INTERVAL, || {
            let fate = self.fate(payroll, payroll.addresses[0], Call::Tcp(5432));
            assert_eq!(fate, Fate::Refused);
            let findings = self.lab.output("diagnose");
            ensure(findings.contains(missing), findings)
        });
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_site_that_ignores_its_links_reaches_only_the_linked_ports() {
    let story = Story::start();
    story.wait_settled();
    story.scan(DIRECT, Admission::Checked);
    story.scan(RELAYED, Admission::Checked);
    story.assert_the_missing_link_is_named();
    story.scan_unchecked(RELAYED);

    // The relay ends with its lead.
    stdout_of(story.lab.command("kill").arg(LEAD)).unwrap();
    story.scan(DIRECT, Admission::Checked);
    story.scan_unchecked(DIRECT);
}
