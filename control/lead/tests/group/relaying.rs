//! Relays for nodes, on a lead's port and alone, and the conditions that name relays and candidates.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    num::NonZeroU64,
    time::{Duration, Instant},
};

use bytes::Bytes;
use control_api::stream::FromAgent;
use futures::{SinkExt, StreamExt};
use netmanager_api::{
    conditions::{Conditions, NodeCandidates},
    relay::{ALPN, Frame, FrameCodec, Peers, Welcome},
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::{codec::Framed, task::AbortOnDropHandle};
use weft_identity::{Credentials, Role, SERVER_NAME};
use weft_lead::authority;
use weft_relay::{Limits, Listeners, Options, Relay, RelayError};
use weft_testkit::wait::{ensure, undisturbed, wait_until};

use crate::{
    agents::{TestAgent, report},
    mesh::{LIMIT, TestMesh},
    security::revoke,
};

/// The credentials of `weft://demo/HOLDER`, issued on first use.
fn folder(mesh: &TestMesh, holder: &str) -> std::path::PathBuf {
    let out = mesh.path().join(holder.replace('/', "_"));
    if !out.exists() {
        let identity: weft_identity::Identity = format!("weft://demo/{holder}").parse().unwrap();
        authority::issue(&mesh.path().join("ca"), identity.role, &out).unwrap();
    }
    out
}

struct Node {
    frames: Framed<TlsStream<TcpStream>, FrameCodec>,
    welcome: Welcome,
}

impl Node {
    async fn dial(mesh: &TestMesh, holder: &str, at: SocketAddr) -> io::Result<Self> {
        let credentials = Credentials::load(&folder(mesh, holder)).unwrap();
        let is_relay = |role: &Role| matches!(role, Role::Lead { .. } | Role::Relay { .. });
        let tls = TlsConnector::from(credentials.client(&[ALPN], is_relay).unwrap());
        let tcp = TcpStream::connect(at).await?;
        let stream = tls.connect(SERVER_NAME.try_into().unwrap(), tcp).await?;
        let mut frames = Framed::new(stream, FrameCodec);
        match frames.next().await.transpose()? {
            Some(Frame::Welcome(welcome)) => Ok(Self { frames, welcome }),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
            Some(other) => panic!("no welcome but {other:?}"),
        }
    }

    /// Registers node `name` of cluster edge.
    async fn join(mesh: &TestMesh, name: &str, at: SocketAddr, peers: &[(u32, &str)]) -> Self {
        let holder = format!("node/edge/{name}");
        let mut node = Self::dial(mesh, &holder, at).await.unwrap();
        node.list(peers).await;
        node
    }

    /// Nodes n1 and n2, present to each other under their numbers.
    async fn pair(mesh: &TestMesh, at: SocketAddr) -> (Self, Self) {
        let mut one = Self::join(mesh, "n1", at, &[(2, "n2")]).await;
        let mut two = Self::join(mesh, "n2", at, &[(1, "n1")]).await;
        assert_eq!(one.next().await, present(2));
        assert_eq!(two.next().await, present(1));
        (one, two)
    }

    async fn list(&mut self, peers: &[(u32, &str)]) {
        let names = peers.iter().map(|(at, name)| (*at, format!("edge/{name}")));
        let peers = Peers {
            rtt_us: 7,
            names: names.collect(),
            rests: false,
        };
        self.frames.send(Frame::Peers(peers)).await.unwrap();
    }

    async fn send(&mut self, peer: u32, payload: &[u8]) {
        let packet = packet(peer, payload).unwrap();
        self.frames.send(packet).await.unwrap();
    }

    /// The next frame but pings, which it answers; `None` once the relay has closed the connection.
    async fn next(&mut self) -> Option<Frame> {
        let next = async {
            loop {
                match self.frames.next().await?.ok()? {
                    Frame::Ping => self.frames.send(Frame::Ping).await.ok()?,
                    frame => return Some(frame),
                }
            }
        };
        timeout(LIMIT, next).await.unwrap()
    }
}

fn present(peer: u32) -> Option<Frame> {
    Some(Frame::Present { peer, rtt_us: 7 })
}

fn packet(peer: u32, payload: &[u8]) -> Option<Frame> {
    let payload = Bytes::copy_from_slice(payload);
    Some(Frame::Packet { peer, payload })
}

fn loopback() -> Listeners {
    Listeners::bind((Ipv4Addr::LOCALHOST, 0).into(), None).unwrap()
}

fn options(mesh: &TestMesh, holder: &str, leads: &[&str]) -> Options {
    Options {
        credentials: folder(mesh, holder),
        advertise: vec!["relay.example:443".parse().unwrap()],
        leads: leads.iter().map(|it| mesh.address(it).into()).collect(),
        limits: Limits::default(),
    }
}

fn standalone(mesh: &TestMesh, leads: &[&str]) -> (SocketAddr, impl Drop + use<>) {
    let listeners = loopback();
    let at = listeners.nodes.local_addr().unwrap();
    let running = weft_relay::run(options(mesh, "relay/r", leads), listeners);
    (at, AbortOnDropHandle::new(tokio::spawn(running)))
}

async fn dropped(mesh: &TestMesh, reason: &str) -> f64 {
    let series = format!(r#"weft_relay_dropped_packets_total{{relay="a",reason="{reason}"}}"#);
    mesh.scrape("a").await[&series]
}

/// Revokes n1, and checks that it is cut off and stays out.
async fn cut_off(mesh: &TestMesh, at: SocketAddr) {
    let (mut one, mut two) = Node::pair(mesh, at).await;
    let revoking = revoke(mesh, "a", r#"{"holder":"weft://demo/node/edge/n1"}"#);
    let ((), first, second) = tokio::join!(revoking, one.next(), two.next());
    assert_eq!((first, second), (None, Some(Frame::Absent { peer: 1 })));
    assert!(Node::dial(mesh, "node/edge/n1", at).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_relays_only_between_nodes_that_list_each_other() {
    let mesh = TestMesh::elected(&["a"]).await;
    let at = mesh.address("a");
    for holder in ["agent/edge", "user/ann", "lead/z", "relay/r"] {
        assert!(Node::dial(&mesh, holder, at).await.is_err(), "{holder}");
    }
    let (mut one, mut two) = Node::pair(&mesh, at).await;
    let observed = one.frames.get_ref().get_ref().0.local_addr().unwrap();
    assert_eq!(one.welcome.observed, observed);
    let mut stranger = Node::join(&mesh, "n3", at, &[(1, "n1")]).await;
    stranger.send(1, b"unwanted").await;
    wait_until("the drop", LIMIT, async || {
        dropped(&mesh, "no_peer").await == 1.0
    })
    .await;
    two.send(1, b"sealed").await;
    assert_eq!(one.next().await, packet(2, b"sealed"));

    // A second connection counts only from its list on.
    let mut again = Node::dial(&mesh, "node/edge/n1", at).await.unwrap();
    two.send(1, b"first").await;
    assert_eq!(one.next().await, packet(2, b"first"));
    again.list(&[(9, "n2")]).await;
    assert_eq!(one.next().await, None);
    assert_eq!(again.next().await, present(9));
    assert_eq!(two.next().await, present(1));
    let train = vec![7; 65_536];
    two.send(1, &train).await;
    assert_eq!(again.next().await, packet(9, &train));
    again.list(&[]).await;
    assert_eq!(two.next().await, Some(Frame::Absent { peer: 1 }));
    drop((again, two, stranger));
    wait_until("all to be gone", LIMIT, async || {
        mesh.scrape("a").await[r#"weft_relay_nodes{relay="a"}"#] == 0.0
    })
    .await;

    cut_off(&mesh, at).await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_caps_the_rate_and_the_connections_of_its_relay_or_has_none() {
    let mut mesh = TestMesh::start_some(&["a"], &[]).await;
    mesh.relay = Some(Limits {
        node_rate_bps: NonZeroU64::new(800_000),
        connections: 2,
        ..Limits::default()
    });
    mesh.start_lead("a").await;
    mesh.leader().await;
    let at = mesh.address("a");
    let (mut one, mut two) = Node::pair(&mesh, at).await;
    assert!(Node::dial(&mesh, "node/edge/n3", at).await.is_err());
    let since = Instant::now();
    for _ in 0..200 {
        one.send(2, &[0; 10_000]).await;
    }
    one.send(2, b"probe").await;
    let mut arrived = 0.0;
    while two.next().await.unwrap() != packet(1, b"probe").unwrap() {
        arrived += 1.0;
    }
    // A burst of 14 packets, and 10 a second.
    let most = 15.0 + 10.0 * since.elapsed().as_secs_f64();
    assert!(arrived <= most, "{arrived} of at most {most}");
    assert!(dropped(&mesh, "node_rate").await >= 200.0 - most);

    mesh.stop("a").await;
    assert_eq!(one.next().await, None);
    mesh.relay = None;
    mesh.start_lead("a").await;
    let (_, welcome) = TestAgent::open(&mesh, "a", "edge", None).await;
    assert!(!welcome.relays);
    assert!(Node::dial(&mesh, "node/edge/n1", at).await.is_err());
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_alone_needs_a_lead_to_start_and_for_revocations_but_not_to_go_on() {
    let mut mesh = TestMesh::elected(&["a"]).await;
    let wrong = weft_relay::run(options(&mesh, "node/edge/n1", &["a"]), loopback()).await;
    assert!(matches!(wrong, Err(RelayError::OtherRole(_))));
    let (at, _relay) = standalone(&mesh, &["a"]);
    cut_off(&mesh, at).await;

    mesh.stop("a").await;
    let mut two = Node::join(&mesh, "n2", at, &[(3, "n3")]).await;
    let mut three = Node::join(&mesh, "n3", at, &[(2, "n2")]).await;
    assert_eq!(two.next().await, present(3));
    two.send(3, b"sealed").await;
    assert_eq!(three.next().await, present(2));
    assert_eq!(three.next().await, packet(2, b"sealed"));

    let (at, _restarted) = standalone(&mesh, &["a"]);
    let early = Node::dial(&mesh, "node/edge/n1", at);
    assert!(timeout(Duration::from_millis(300), early).await.is_err());
    mesh.start_lead("a").await;
    Node::dial(&mesh, "node/edge/n2", at).await.unwrap();
    assert!(Node::dial(&mesh, "node/edge/n1", at).await.is_err());
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ipv6_wildcard_serves_both_families_and_reports_plain_addresses() {
    let mesh = TestMesh::start_some(&["a"], &[]).await;
    let credentials = Credentials::load(&folder(&mesh, "relay/r")).unwrap();
    let listener = weft_relay::listen((Ipv6Addr::UNSPECIFIED, 0).into()).unwrap();
    let port = listener.local_addr().unwrap().port();
    let relay = Relay::new(&credentials, Limits::default()).unwrap();
    let _serving = AbortOnDropHandle::new(tokio::spawn(relay.serve(listener)));
    let addresses: [SocketAddr; 2] = [
        (Ipv4Addr::LOCALHOST, port).into(),
        (Ipv6Addr::LOCALHOST, port).into(),
    ];
    for at in addresses {
        let node = Node::dial(&mesh, "node/edge/n1", at).await.unwrap();
        assert_eq!(node.welcome.observed.ip(), at.ip());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_lead_does_not_withdraw_the_relays_that_it_has_yet_to_hear_of() {
    undisturbed(async || {
        let mut mesh = TestMesh::elected(&["a"]).await;
        let relays = Some(vec!["relay.example:443".to_owned()]);
        mesh.stop("a").await;
        mesh.start_lead("a").await;
        let (mut edge, _) = TestAgent::open(&mesh, "a", "edge", None).await;
        edge.stay_alive();
        // The list from before the restart.
        edge.conditions.relays.clone_from(&relays);
        edge.say(FromAgent::Conditions(Conditions::default()))
            .await?;
        edge.hear("an answer", |it| it.conditions.relays != relays)
            .await?;
        let first = edge.conditions.relays.clone();

        let _relay = standalone(&mesh, &["a"]);
        edge.hear("the relay", |it| it.conditions.relays == relays)
            .await?;
        mesh.end().await;
        ensure(first.is_none(), format!("the first list was {first:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn candidates_and_relays_are_pushed_to_agents_and_outlast_the_leader() {
    undisturbed(async || {
        let mut mesh = TestMesh::start(&["a", "b", "c"]).await;
        let leader = mesh.leader().await;
        let [first, second] = mesh.others(&leader);
        let (mut fog, welcome) = TestAgent::open(&mesh, &second, "fog", None).await;
        assert!(welcome.relays);
        fog.stay_alive();
        wait_until("a follower's relay to know the group", LIMIT, async || {
            let node = Node::dial(&mesh, "node/edge/n1", mesh.address(&first)).await;
            node.is_ok_and(|it| it.welcome.group_size == 3)
        })
        .await;
        // This is its only question: all else is pushed.
        fog.say(report(Vec::new())).await?;
        fog.say(FromAgent::Conditions(Conditions::default()))
            .await?;
        let has_none = |it: &TestAgent| it.conditions.relays == Some(Vec::new());
        fog.hear("an empty list of relays", has_none).await?;

        let (_, relay) = standalone(&mesh, &[&first]);
        let relays = Some(vec!["relay.example:443".to_owned()]);
        fog.hear("the relay", |it| it.conditions.relays == relays)
            .await?;
        drop(relay);

        let (mut edge, _) = TestAgent::open(&mesh, &first, "edge", None).await;
        edge.stay_alive();
        edge.say(report(Vec::new())).await?;
        edge.hear("a table", |it| it.tables.contains_key("n1"))
            .await?;
        fog.hear("a table", |it| it.tables.contains_key("n1"))
            .await?;
        let table = &fog.tables["n1"];
        let not_linked =
            table.mesh.prefix6.addr().to_bits() | u128::from(table.node.number) << 32 | 2;
        for port in [1, 2] {
            let candidates = vec![NodeCandidates {
                node: edge.tables["n1"].node.number,
                public_key: "a2V5".to_owned(),
                addresses: vec![([192, 0, 2, 1], port).into()],
                silent_peers: Vec::new(),
                suspects: Vec::new(),
            }];
            let mut conditions = Conditions {
                candidates: candidates.clone(),
                ..Conditions::default()
            };
            conditions.candidates[0].suspects.push(not_linked.into());
            edge.say(FromAgent::Conditions(conditions)).await?;
            fog.hear("candidates", |it| it.conditions.candidates == candidates)
                .await?;
            if port == 1 {
                mesh.stop(&leader).await;
                mesh.leader().await;
            }
        }
        let kept = fog.conditions.relays == relays;
        mesh.end().await;
        ensure(kept, "the next leader forgot the relay")
    })
    .await;
}
