//! Two nodes, whole: daemons, programs, the userspace tunnel over a veth pair as the underlay, and pods.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use ebpf_common::addr::Policy;
use netmanager_api::table::{
    Backend,
    BackendState::{Draining, Ready},
};
use weft_netmanager::{probe::rtt::SILENT, wireguard::Kind};
use weft_testkit::wait::slowed;
use weft_tests::{
    Netns, Stopwatch,
    mesh::{BarePod, Node},
    topology::pair,
    traffic::{call, datagram, echo, ping},
    wait_for,
};

use super::{
    NOTICED,
    machine::{SOON, run_first, table_of, vip},
};

pub(crate) struct Mesh {
    pub(crate) a: Node,
    pub(crate) b: Node,
    pub(crate) client: BarePod,
    pub(crate) here: BarePod,
    pub(crate) there: BarePod,
    index: u64,
    /// Direct by default.
    way: TunnelPath,
    /// Carbon intensity of the power of each node.
    carbon: [u32; 2],
}

/// The path between the two nodes' tunnels.
#[derive(Clone, Copy)]
pub(crate) enum TunnelPath {
    Direct,
    /// Through a relay at this port of the first node.
    Relay(u16),
}

impl Mesh {
    /// A client and a server on one node, another server on the other.
    pub(crate) fn start(label: &str) -> Self {
        Self::start_by(label, |_| TunnelPath::Direct, [50, 50])
    }

    /// Starts both nodes, joined by the path that `lay` makes from the first node's namespace.
    pub(crate) fn start_by(
        label: &str,
        lay: impl FnOnce(&Netns) -> TunnelPath,
        carbon: [u32; 2],
    ) -> Self {
        let (netns_a, netns_b) = pair(label).unwrap();
        let way = lay(&netns_a);
        let [a, b] = [(netns_a, 1), (netns_b, 2)].map(|(netns, number)| {
            let mut node =
                Node::prepare(netns, number, &["--underlay", &format!("192.0.2.{number}")]);
            run_first(&mut node);
            node
        });
        let mut mesh = Self {
            client: a.attach("client"),
            here: a.server("here"),
            there: b.server("there"),
            a,
            b,
            index: 1,
            way,
            carbon,
        };
        mesh.follow(vec![
            mesh.here.backend(0, Ready),
            mesh.there.backend(1, Ready),
        ]);
        mesh
    }

    /// Gives both nodes a table with these backends, and each other.
    pub(crate) fn follow(&mut self, backends: Vec<Backend>) {
        self.index += 1;
        for (node, other) in [(&self.a, &self.b), (&self.b, &self.a)] {
            let mut table = table_of(node.number, self.index, backends.clone());
            let mut peer = other.peer("lab", [192, 0, 2, other.number as u8].into());
            if let TunnelPath::Relay(port) = self.way {
                peer.endpoint = Some(([192, 0, 2, 1], port).into());
            }
            peer.carbon_g_kwh = Some(self.carbon[other.number as usize - 1]);
            table.peers.push(peer);
            table.node.carbon_g_kwh = Some(self.carbon[node.number as usize - 1]);
            table.services[0].vips.push(vip(Policy::Greenest, None));
            node.follow(&table);
        }
    }

    /// Names of the backends that answer `policy`, over both families. Every call must succeed.
    pub(crate) fn answers(
        &self,
        policy: Policy,
        instance: Option<u32>,
        calls: usize,
    ) -> Vec<String> {
        let vip = vip(policy, instance);
        let mut who: Vec<String> = [IpAddr::from(vip.addr6), vip.addr4.unwrap().into()]
            .into_iter()
            .flat_map(|to| (0..calls).map(move |_| to))
            .map(|to| call(&self.client.netns, to).unwrap().1)
            .collect();
        who.sort();
        who.dedup();
        who
    }

    /// Waits until the first packet passed the tunnel both ways.
    pub(crate) fn wait_connected(&self) {
        let to = vip(Policy::Instance, Some(1)).addr6;
        wait_for("the tunnel carries a call", SOON, || {
            call(&self.client.netns, to).ok()
        });
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_vip_reaches_the_other_node_through_the_tunnel_by_every_protocol() {
    let mut mesh = Mesh::start("mesh");
    mesh.wait_connected();
    assert_eq!(mesh.answers(Policy::Balanced, None, 20), ["here", "there"]);
    assert_eq!(mesh.answers(Policy::Instance, Some(1), 3), ["there"]);
    let closest = mesh.answers(Policy::Closest, None, 20);
    assert!(
        closest.contains(&"here".to_owned()),
        "nothing is closer: {closest:?}"
    );
    let far = vip(Policy::Instance, Some(1));
    for to in [IpAddr::from(far.addr6), far.addr4.unwrap().into()] {
        for from in [&mesh.client.netns, &mesh.a.netns] {
            let (mut stream, who) = call(from, to).unwrap();
            assert_eq!(who, "there");
            echo(&mut stream, &[3; 200_000]).unwrap();
            datagram(from, to).unwrap();
            ping(from, to).unwrap();
        }
    }
    mesh.follow(vec![
        mesh.here.backend(0, Draining),
        mesh.there.backend(1, Ready),
    ]);
    assert_eq!(mesh.answers(Policy::Balanced, None, 5), ["there"]);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn both_daemons_killed_and_started_again_are_not_noticed_by_a_stream_between_the_nodes() {
    let mut mesh = Mesh::start("mkill");
    mesh.wait_connected();
    let far = vip(Policy::Instance, Some(1)).addr4.unwrap();
    let (mut stream, _) = call(&mesh.client.netns, far).unwrap();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let exchange = scope.spawn(|| {
            let mut late = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let watch = Stopwatch::start();
                echo(&mut stream, &[1; 500]).unwrap();
                late.extend(Some(watch.had()).filter(|had| *had >= NOTICED));
            }
            late
        });
        for _ in 0..2 {
            for node in [&mut mesh.a, &mut mesh.b] {
                node.kill();
                call(&mesh.client.netns, far).unwrap();
                node.run_ready();
            }
        }
        stop.store(true, Ordering::Relaxed);
        let late = exchange.join().unwrap();
        // Tolerate one stall; a real defect would show at every restart.
        assert!(late.len() <= 1, "{late:?}");
    });
    // The one that was started first may have missed an answer of the other.
    wait_for("both to answer", SOON, || {
        let found = mesh.answers(Policy::Balanced, None, 20);
        (found == ["here", "there"]).then_some(())
    });
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_node_skips_backends_behind_a_peer_that_does_not_answer_and_takes_them_back() {
    let mesh = Mesh::start("mlost");
    mesh.wait_connected();
    let only = |who: &'static [&'static str]| {
        let from = Stopwatch::start();
        wait_for("the answers follow the probes", SOON, || {
            let vip = vip(Policy::Balanced, None).addr6;
            // All must succeed: a lost call went to the silent node. The chance that all pick the same of two is one in
            // a million.
            let calls = (0..21).map(|_| call(&mesh.client.netns, vip).map(|(_, who)| who));
            let mut found: Vec<String> = calls.collect::<io::Result<_>>().ok()?;
            found.sort();
            found.dedup();
            (found == who).then_some(())
        });
        from.had()
    };
    mesh.b.netns.ip("link set eth0 down").unwrap();
    let after = only(&["here"]);
    // A call that was under way when the last probe was missed may take its three seconds more.
    assert!(
        after < SILENT + slowed(Duration::from_secs(3)) + Duration::from_secs(1),
        "{after:?}"
    );
    // From now on no call goes to the silent one.
    assert_eq!(mesh.answers(Policy::Balanced, None, 20), ["here"]);
    mesh.b.netns.ip("link set eth0 up").unwrap();
    only(&["here", "there"]);
}

/// Sends numbered datagrams for ten seconds at least, and notes which come back.
struct Stream {
    stop: Arc<AtomicBool>,
    sent: JoinHandle<u64>,
    back: JoinHandle<BTreeSet<u64>>,
}

impl Stream {
    fn start(from: &Netns, to: SocketAddr) -> Self {
        let socket = from.run(|| UdpSocket::bind("[::]:0")).unwrap();
        socket.connect(to).unwrap();
        socket.set_read_timeout(Some(SILENCE)).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let (sender, is_over) = (socket.try_clone().unwrap(), stop.clone());
        let sent = thread::spawn(move || {
            let mut number = 0_u64;
            while number < datagrams() || !is_over.load(Ordering::Relaxed) {
                // Never in a burst, also where this thread waited for a CPU: only the tunnel may lose one.
                thread::sleep(STREAMING / datagrams() as u32);
                sender.send(&number.to_be_bytes()).unwrap();
                number += 1;
            }
            number
        });
        let back = thread::spawn(move || {
            let (mut numbers, mut datagram) = (BTreeSet::new(), [0; 64]);
            while let Ok(length) = socket.recv(&mut datagram) {
                // Behind the server's greeting.
                let number = datagram[..length].last_chunk().unwrap();
                numbers.insert(u64::from_be_bytes(*number));
            }
            numbers
        });
        Self { stop, sent, back }
    }

    /// Returns the number sent and the sequence numbers lost.
    fn end(self) -> (u64, Vec<u64>) {
        self.stop.store(true, Ordering::Relaxed);
        let sent = self.sent.join().unwrap();
        let back = self.back.join().unwrap();
        (
            sent,
            (0..sent).filter(|number| !back.contains(number)).collect(),
        )
    }
}

/// Minimum duration of the stream.
const STREAMING: Duration = Duration::from_secs(10);

/// Datagrams per stream: few enough for a busy machine's queues. On a quiet machine, `WEFT_TEST_DATAGRAMS=10000` sends
/// one per millisecond.
fn datagrams() -> u64 {
    let given = std::env::var("WEFT_TEST_DATAGRAMS").ok();
    given.map_or(500, |count| count.parse().unwrap())
}

/// A datagram counts as lost after this time.
const SILENCE: Duration = Duration::from_secs(2);

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_tunnel_moves_to_a_next_generation_and_not_one_datagram_is_lost() {
    renew(&mut Mesh::start("gener"), "--renew-tunnel");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_restart_with_the_other_wireguard_loses_no_datagram_or_is_refused() {
    let mut mesh = Mesh::start("other");
    if mesh.a.netns.run(|| Kind::select(None)).unwrap() == Kind::Kernel {
        for (option, backend) in [
            (
                "--wireguard=userspace",
                wireguard_control::Backend::Userspace,
            ),
            ("--wireguard=kernel", wireguard_control::Backend::Kernel),
        ] {
            renew(&mut mesh, option);
            assert_eq!(mesh.a.tunnel().unwrap().backend, backend);
        }
        mesh.a.kill();
    } else {
        mesh.a.kill();
        let mut run = mesh.a.command("state", "cni.sock");
        let refused = mesh.a.netns.output(run.arg("--wireguard=kernel")).unwrap();
        assert_eq!(refused.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&refused.stderr).contains("--wireguard"));
    }
    mesh.a.succeed("remove");
}

/// Restarts a node with an option that renews its tunnel, under a stream that must lose nothing.
fn renew(mesh: &mut Mesh, option: &str) {
    let next = mesh.a.generations().current + 1;
    mesh.wait_connected();
    let backends = vec![mesh.here.backend(0, Ready), mesh.there.backend(1, Ready)];
    let far = vip(Policy::Instance, Some(1)).addr6;
    datagram(&mesh.client.netns, far).unwrap();
    let stream = Stream::start(&mesh.client.netns, SocketAddr::new(far.into(), 53));

    mesh.a.kill();
    mesh.a.args.push(option.into());
    mesh.a.run();
    mesh.a.args.pop();
    mesh.a.wait_ready();
    wait_for("one node begins", SOON, || {
        mesh.a.generations().is_moving.then_some(())
    });
    // The leads hand the new key on, and what the other node then answers with.
    mesh.follow(backends.clone());
    wait_for("its peer begins too", SOON, || {
        mesh.b.generations().is_moving.then_some(())
    });
    mesh.follow(backends);
    for node in [&mesh.a, &mesh.b] {
        wait_for("the old tunnel is removed", SOON, || {
            let is_over = node.generations().current == next && !node.generations().is_moving;
            is_over.then_some(())
        });
    }
    let (sent, lost) = stream.end();
    let logs = [mesh.a.log(), mesh.b.log()].join("\n");
    assert_eq!(lost, [0; 0], "{} of {sent}\n{logs}", lost.len());
    assert!(sent >= datagrams(), "{sent}");
    eprintln!("{sent} datagrams, none lost");
    // A device that goes on with keepalives is never quiet, and the next renewal would wait for that.
    wait_for("no keepalive is left", SOON, || {
        let peers = mesh.b.tunnel()?.peers;
        let interval = peers.first()?.config.persistent_keepalive_interval;
        (interval.unwrap_or(0) == 0).then_some(())
    });
    assert_eq!(mesh.answers(Policy::Instance, Some(1), 3), ["there"]);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn no_datagram_is_lost_when_a_node_renews_again_before_its_peer_has_ended() {
    let mut mesh = Mesh::start("again");
    mesh.wait_connected();
    let backends = vec![mesh.here.backend(0, Ready), mesh.there.backend(1, Ready)];
    let far = vip(Policy::Instance, Some(1)).addr6;
    datagram(&mesh.client.netns, far).unwrap();
    let stream = Stream::start(&mesh.client.netns, SocketAddr::new(far.into(), 53));
    let reaches = |node: &Node, current, is_moving| {
        wait_for("a step of the renewal", SOON, || {
            let now = node.generations();
            ((now.current, now.is_moving) == (current, is_moving)).then_some(())
        });
    };
    mesh.a.args.push("--renew-tunnel".into());
    for current in [0, 1] {
        mesh.a.kill();
        mesh.a.run_ready();
        reaches(&mesh.a, current, true);
        if current == 1 {
            mesh.b.run_ready();
        }
        mesh.follow(backends.clone());
        reaches(&mesh.b, current, true);
        mesh.follow(backends.clone());
        if current == 0 {
            // Without its daemon, the peer sends on its next device and cannot remove the old one.
            wait_for("the peer sends on the next device", SOON, || {
                mesh.b.generations().is_switched.then_some(())
            });
            // The maps have switched too once a later table is applied.
            mesh.follow(backends.clone());
            mesh.b.kill();
        }
        reaches(&mesh.a, current + 1, false);
    }
    let (sent, lost) = stream.end();
    let logs = [mesh.a.log(), mesh.b.log()].join("\n");
    assert_eq!(lost, [0; 0], "{} of {sent}\n{logs}", lost.len());
}
