//! Each kind of network and each fault, seen from sockets in the machines.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use control_model::goal::{Latency, yaml};

use super::*;
use crate::{
    down, faults,
    folder::{Manifest, Traffic},
    process, process_id,
    topology::{self, document::WrittenLine},
    wan,
};

/// The wait for a packet that should arrive.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The wait for a packet that should not.
const SILENCE: Duration = Duration::from_millis(100);
/// The number of handshakes to time.
const HANDSHAKES: usize = 5;

/// A lab's machines and WAN without the product; goes down when it is dropped.
struct Testbed(Lab);

impl Testbed {
    fn new(spec: &Spec) -> Self {
        let manifest = Manifest {
            spec: spec.clone(),
            owner: process_id::of(i32::try_from(std::process::id()).unwrap()),
            binaries: PathBuf::new(),
            programs: Vec::new(),
            cuts: Vec::new(),
            host: None,
        };
        let testbed = Self(Lab::create(&manifest).unwrap());
        make(&testbed.0, spec).unwrap();
        let (netns, id) = (testbed.0.netns("wan"), testbed.0.id.clone());
        thread::spawn(move || inside(&netns, || wan::run(&id)));
        testbed
    }

    /// Starts a topology whose first site is `hub`, and waits until the WAN forwards from `node` to it.
    fn from_file(text: &str, node: &str) -> Self {
        let testbed = Self::new(&topology::parse(text).unwrap());
        let hub = testbed.listen("hub-1", 0);
        let to = SocketAddr::new(ip("100.64.1.11"), hub.local_addr().unwrap().port());
        let start = Instant::now();
        while !testbed.connects(node, to, SILENCE) {
            assert!(start.elapsed() < ARRIVAL_TIMEOUT, "the WAN is down");
        }
        testbed
    }

    fn on<T: Send>(&self, machine: &str, work: impl FnOnce() -> T + Send) -> T {
        inside(&self.0.netns(machine), || Ok(work())).unwrap()
    }

    fn udp(&self, machine: &str) -> Socket {
        Socket(self.on(machine, || {
            UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).unwrap()
        }))
    }

    fn listen(&self, machine: &str, port: u16) -> TcpListener {
        self.on(machine, || {
            TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).unwrap()
        })
    }

    fn connects(&self, machine: &str, to: SocketAddr, timeout: Duration) -> bool {
        self.on(machine, || TcpStream::connect_timeout(&to, timeout).is_ok())
    }

    /// The TCP handshake time between two machines; the minimum of several, because load only adds to it.
    fn handshake(&self, from: &str, to: &Machine<'_>) -> Duration {
        let listener = self.on(&to.name, || TcpListener::bind((to.address(), 0)).unwrap());
        let address = listener.local_addr().unwrap();
        let time = |_| {
            let start = Instant::now();
            TcpStream::connect_timeout(&address, ARRIVAL_TIMEOUT).unwrap();
            start.elapsed()
        };
        // The first one also resolves neighbours on the way.
        self.on(from, || (0..=HANDSHAKES).map(time).min().unwrap())
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        if let Err(error) = down::one(&self.0) {
            eprintln!("{error}");
        }
    }
}

/// A UDP socket of both families.
struct Socket(UdpSocket);

impl Socket {
    /// Its port at this address.
    fn at(&self, address: &str) -> SocketAddr {
        SocketAddr::new(ip(address), self.0.local_addr().unwrap().port())
    }

    /// Sends a datagram and returns the source that `receiver` sees.
    fn send(&self, to: SocketAddr, receiver: &Self, timeout: Duration) -> Option<SocketAddr> {
        self.0.send_to(b"x", to).unwrap();
        receiver.0.set_read_timeout(Some(timeout)).unwrap();
        let (_, from) = receiver.0.recv_from(&mut [0]).ok()?;
        Some(SocketAddr::new(from.ip().to_canonical(), from.port()))
    }

    #[track_caller]
    fn reaches(&self, receiver: &Self, to: SocketAddr) -> SocketAddr {
        let seen = self.send(to, receiver, ARRIVAL_TIMEOUT);
        seen.expect("the datagram arrives")
    }

    #[track_caller]
    fn misses(&self, receiver: &Self, to: SocketAddr) {
        assert_eq!(self.send(to, receiver, SILENCE), None, "to {to}");
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn sites_are_as_far_apart_as_their_delays_and_a_lab_leaves_nothing() {
    let spec = Spec::default();
    let bed = Testbed::new(&spec);
    let cloud_edge = bed.handshake("cloud-1", &spec.machine("edge-1"));
    let fog_edge = bed.handshake("fog-2", &spec.machine("lead-c"));
    let within = bed.handshake("edge-1", &spec.machine("edge-2"));
    assert!(!bed.0.is_dead());
    down::one(&bed.0).unwrap();
    assert!(cloud_edge >= Duration::from_millis(30), "{cloud_edge:?}");
    assert!(fog_edge >= Duration::from_millis(10), "{fog_edge:?}");
    assert!(within < fog_edge, "{within:?}");
    assert_eq!(process::names(&bed.0.prefix()), Vec::<String>::new());
    assert!(!bed.0.dir.exists());
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_line_and_a_delay_change_while_the_lab_runs() {
    let text = "clusters: [{ name: hub }, { name: shop, line: { mtu: 1280 } }]";
    let bed = Testbed::from_file(text, "shop-1");
    let change = |text: &str| {
        let WrittenLine(change) = yaml::document(text).unwrap();
        faults::change_line(&bed.0, "shop", &change).unwrap();
    };
    let (shop, hub) = (bed.udp("shop-1"), bed.udp("hub-1"));
    hub.0.set_read_timeout(Some(ARRIVAL_TIMEOUT)).unwrap();
    // Sends IP packets of these sizes, and returns the size of the first that arrives.
    let first_of = |sizes: &[usize]| {
        for size in sizes {
            let payload = vec![0; size - 28];
            shop.0.send_to(&payload, hub.at("100.64.1.11")).unwrap();
        }
        28 + hub.0.recv(&mut [0; 1500]).unwrap()
    };
    assert_eq!(first_of(&[1281, 1280]), 1280);
    change("{ like: ideal, up: 100kbps }");
    let start = Instant::now();
    assert_eq!(first_of(&[1500]), 1500);
    assert!(start.elapsed() >= Duration::from_millis(120));
    change("{ loss: 100% }");
    hub.misses(&shop, shop.at("100.64.2.11"));
    change("{ like: ideal }");
    let sites = ["hub", "shop"].map(str::to_owned);
    faults::change_delay(&bed.0, &sites, Latency::us(20_000)).unwrap();
    let spec = bed.0.manifest().unwrap().spec;
    let round_trip = bed.handshake("hub-1", &spec.machine("shop-1"));
    assert!(round_trip >= Duration::from_millis(40), "{round_trip:?}");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn each_network_behaves_as_it_is_named() {
    let text = "
        clusters:
          - { name: hub, families: [ipv4, ipv6] }
          - { name: vm, network: one-to-one-nat, nodes: 2 }
          - { name: home, network: nat, nodes: 2, lead: true, families: [ipv4, ipv6] }
          - { name: mobile, network: random-nat }
          - { name: office, network: tcp-443 }
          - { name: a-long-name-with-only-ipv6, network: firewalled, families: ipv6 }";
    let bed = Testbed::from_file(text, "vm-1");
    let hub = bed.udp("hub-1");
    let (hub4, hub6) = (hub.at("100.64.1.11"), hub.at("2001:db8:0:1::b"));

    let vm = bed.udp("vm-1");
    assert_eq!(hub.reaches(&vm, vm.at("100.64.2.11")), hub4);
    let other = bed.udp("agent-hub");
    let other4 = other.at("100.64.1.2");
    assert_eq!(vm.reaches(&other, other4), vm.at("100.64.2.11"));
    hub.misses(&vm, vm.at("192.168.2.11"));
    bed.udp("vm-2").misses(&vm, vm.at("100.64.2.11"));

    // The unsolicited packet must not take the port.
    let (home, neighbour) = (bed.udp("home-1"), bed.udp("home-2"));
    let mapped = home.at("100.64.3.1");
    hub.misses(&home, mapped);
    assert_eq!(home.reaches(&hub, hub4), mapped);
    hub.reaches(&home, mapped);
    vm.misses(&home, mapped);
    neighbour.misses(&home, mapped);
    let on_lan = neighbour.reaches(&home, home.at("192.168.3.11"));
    assert_eq!(on_lan, neighbour.at("192.168.3.12"));

    let mobile = bed.udp("mobile-1");
    let seen = [(&hub, hub4), (&vm, vm.at("100.64.2.11")), (&other, other4)];
    let seen = seen.map(|(receiver, to)| mobile.reaches(receiver, to));
    assert!(seen.iter().all(|it| it.ip() == ip("100.64.4.1")));
    // Each of the six sites sees its own sixth of the upper ports.
    assert_eq!(seen.map(|it| (it.port() - 32_768) / 5_461), [0, 1, 0]);
    hub.reaches(&mobile, seen[0]);

    for (machine, address) in [
        ("home-1", "2001:db8:0:3::b"),
        ("a-long-name-with-only-ipv6-1", "2001:db8:0:6::b"),
    ] {
        let guarded = bed.udp(machine);
        hub.misses(&guarded, guarded.at(address));
        assert_eq!(guarded.reaches(&hub, hub6), guarded.at(address));
        hub.reaches(&guarded, guarded.at(address));
    }
    assert!(
        bed.udp("a-long-name-with-only-ipv6-1")
            .0
            .send_to(b"x", hub4)
            .is_err()
    );
    assert!(vm.0.send_to(b"x", hub6).is_err());

    let _listeners = [bed.listen("hub-1", 443), bed.listen("hub-1", 80)];
    let at_hub = |port| SocketAddr::new(hub4.ip(), port);
    assert!(bed.connects("office-1", at_hub(443), ARRIVAL_TIMEOUT));
    assert!(!bed.connects("office-1", at_hub(80), SILENCE));
    bed.udp("office-1").misses(&hub, hub4);

    let _listeners = [bed.listen("lead-a", 443), bed.listen("lead-a", 80)];
    for (machine, address) in [
        ("office-1", "100.64.3.3"),
        ("home-1", "100.64.3.3"),
        ("lead-a", "100.64.3.3"),
        ("hub-1", "2001:db8:0:3::3"),
    ] {
        let lead = SocketAddr::new(ip(address), 443);
        assert!(bed.connects(machine, lead, ARRIVAL_TIMEOUT), "{machine}");
    }
    assert!(!bed.connects("hub-1", (ip("100.64.3.3"), 80).into(), SILENCE));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_cut_drops_what_it_names_until_it_is_healed() {
    let text = "clusters: [{name: hub, families: [ipv4, ipv6]}, {name: b, families: [ipv4, ipv6]}, {name: c}]";
    let bed = Testbed::from_file(text, "b-1");
    let [hub, b, c, agent] = ["hub-1", "b-1", "c-1", "agent-b"].map(|name| bed.udp(name));
    let (hub4, b4, b6) = (
        hub.at("100.64.1.11"),
        b.at("100.64.2.11"),
        b.at("2001:db8:0:2::b"),
    );

    faults::cut(&bed.0, &names(&["b", "hub"]), Traffic::All).unwrap();
    hub.misses(&b, b4);
    hub.misses(&b, b6);
    b.misses(&hub, hub4);
    c.reaches(&b, b4);

    faults::cut(&bed.0, &names(&["b"]), Traffic::Udp).unwrap();
    let listener = bed.listen("b-1", 0);
    let tcp = SocketAddr::new(b4.ip(), listener.local_addr().unwrap().port());
    assert!(!bed.connects("hub-1", tcp, SILENCE));
    let left = faults::heal(&bed.0, &names(&["hub", "b"])).unwrap();
    assert_eq!(left[0].to_string(), "UDP between b and all other sites");
    assert!(bed.connects("hub-1", tcp, ARRIVAL_TIMEOUT));
    c.misses(&b, b4);
    b.misses(&hub, hub4);
    agent.reaches(&b, b4);
    c.reaches(&hub, hub4);

    assert_eq!(faults::heal(&bed.0, &[]).unwrap(), []);
    hub.reaches(&b, b6);
    b.reaches(&hub, hub4);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_flush_forgets_mappings_and_renumbering_retires_addresses() {
    let text = "
        clusters:
          - { name: hub, families: [ipv4, ipv6] }
          - { name: home, network: nat, families: [ipv4, ipv6] }
          - { name: open }";
    let bed = Testbed::from_file(text, "home-1");
    let [hub, home, open] = ["hub-1", "home-1", "open-1"].map(|name| bed.udp(name));
    let at_hub = [hub.at("100.64.1.11"), hub.at("2001:db8:0:1::b")];

    let seen = at_hub.map(|to| home.reaches(&hub, to));
    faults::flush(&bed.0, "home").unwrap();
    for (to, seen) in at_hub.into_iter().zip(seen) {
        hub.misses(&home, seen);
        assert_eq!(home.reaches(&hub, to), seen);
    }

    faults::renumber(&bed.0, "home").unwrap();
    for ((to, old), new) in at_hub
        .into_iter()
        .zip(seen)
        .zip(["100.65.2.1", "2001:db8:1:2::b"])
    {
        hub.misses(&home, old);
        assert_eq!(home.reaches(&hub, to), home.at(new));
        hub.reaches(&home, home.at(new));
    }

    let agent = bed.udp("agent-open");
    for (old, new) in [
        ("100.64.3.11", "100.65.3.11"),
        ("100.65.3.11", "100.66.3.11"),
    ] {
        faults::renumber(&bed.0, "open").unwrap();
        hub.misses(&open, open.at(old));
        hub.reaches(&open, open.at(new));
        assert_eq!(open.reaches(&agent, agent.at("100.64.3.2")), open.at(new));
        agent.reaches(&open, open.at(new));
    }
}
