//! The node server rejects every certificate that it should.

use std::{
    io,
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use control_api::stream::{Assignments, ToAgent};
use control_model::report::Report;
use netmanager_api::stream::ToNode;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
};
use tokio_rustls::TlsConnector;
use weft_identity::{Revoked, SERVER_NAME};
use weft_testkit::{authority::Authority, log::Log};

use crate::{
    Running,
    fake::{FakeDriver, FakeLead, FakeNode, soon},
};

/// A TLS client with the certificate in `dir`, or none; it does not verify the server.
fn tls(authority: &Authority, dir: Option<&Path>) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    let root = CertificateDer::from_pem_slice(authority.certificate.as_bytes()).unwrap();
    roots.add(root).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match dir {
        None => config.with_no_client_auth(),
        Some(dir) => {
            let certificate = CertificateDer::from_pem_file(dir.join("tls.crt")).unwrap();
            let key = PrivateKeyDer::from_pem_file(dir.join("tls.key")).unwrap();
            let config = config.with_client_auth_cert(vec![certificate], key);
            config.unwrap()
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}

/// Leads that do not answer.
fn nobody() -> Vec<SocketAddr> {
    vec!["127.0.0.1:1".parse().unwrap()]
}

/// Succeeds if the server responds to this client.
async fn knock(at: SocketAddr, tls: Arc<ClientConfig>) -> io::Result<()> {
    let exchange = async {
        let tcp = TcpStream::connect(at).await?;
        let name = SERVER_NAME.try_into().unwrap();
        let mut stream = TlsConnector::from(tls).connect(name, tcp).await?;
        // HTTP/2's preface (RFC 9113, section 3.4) with empty settings.
        stream
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .await?;
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await?;
        stream.read_u8().await.map(drop)
    };
    soon("the door", exchange).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_shows_no_good_certificate_does_not_get_past_tls() {
    let authority = Authority::new();
    let agent = Running::start(&authority, nobody(), None, FakeDriver::new()).await;
    let day = Duration::from_secs(86_400);
    let foreign = Authority::new();
    let node = "node/edge/n1";
    let good = authority.forge(node, "good", |_| {});
    knock(agent.address, tls(&authority, Some(&good)))
        .await
        .unwrap();
    let expired = authority.forge(node, "expired", |params| {
        params.not_before = (SystemTime::now() - day * 3).into();
        params.not_after = (SystemTime::now() - day).into();
    });
    let other_mesh = authority.forge(node, "other-mesh", |params| {
        params.subject_alt_names.pop();
        let name = "weft://other/node/edge/n1".try_into().unwrap();
        params.subject_alt_names.push(rcgen::SanType::URI(name));
    });
    let nobody = authority.forge(node, "nobody", |params| {
        params.subject_alt_names.pop();
    });
    let cases = [
        (foreign.forge(node, "foreign", |_| {}), "BadSignature"),
        (expired, "expired"),
        (other_mesh, "is of mesh"),
        (nobody, "names 0 identities"),
    ];
    for (dir, why) in cases {
        let answer = knock(agent.address, tls(&authority, Some(&dir))).await;
        assert!(answer.is_err(), "{}", dir.display());
        Log::says(&["refused a certificate", why]).await;
    }
    let answer = knock(agent.address, tls(&authority, None)).await;
    assert!(answer.is_err(), "without a certificate");
    Log::says(&[
        "refused a connection at the TLS handshake",
        "no certificates",
    ])
    .await;
    agent.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_that_shows_no_certificate_leaves_room_for_the_others() {
    let authority = Authority::new();
    let agent = Running::start(&authority, nobody(), None, FakeDriver::new()).await;
    let mut silent = Vec::new();
    for _ in 0..16 {
        silent.push(TcpStream::connect(agent.address).await.unwrap());
    }
    let mut one_more = TcpStream::connect(agent.address).await.unwrap();
    tokio::select! {
        read = one_more.read_u8() => assert!(read.is_err(), "{read:?}"),
        _ = silent[0].read_u8() => panic!("the first one was let go before one too many"),
    }
    let node = authority.forge("node/edge/n1", "n1", |_| {});
    let node = tls(&authority, Some(&node));
    let elsewhere = TcpSocket::new_v4().unwrap();
    elsewhere.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let tcp = elsewhere.connect(agent.address).await.unwrap();
    let name = SERVER_NAME.try_into().unwrap();
    TlsConnector::from(node).connect(name, tcp).await.unwrap();
    drop(silent);
    agent.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_nodes_of_this_cluster_come_in_and_speak_for_themselves() {
    let authority = Authority::new();
    let agent = Running::start(&authority, nobody(), None, FakeDriver::new()).await;
    for (who, named, refusal) in [
        ("user/ann", "n1", "weft://m/user/ann is not authorised"),
        ("agent/edge", "n1", "weft://m/agent/edge is not authorised"),
        ("lead/a", "n1", "weft://m/lead/a is not authorised"),
        (
            "node/fog/n1",
            "n1",
            "weft://m/node/fog/n1 is not authorised",
        ),
        (
            "node/edge/n3",
            "n3",
            "weft://m/node/edge/n3 is not a node of this agent's configuration",
        ),
        ("node/edge/n1", "n2", "the hello says node \"n2\""),
    ] {
        let dialed = agent.dial(&authority.issue(who), named).await;
        let status = dialed.err().expect(who);
        assert_eq!(status.code(), tonic::Code::PermissionDenied, "{who}");
        assert!(status.message().contains(refusal), "{who}: {status}");
        let logged = if who == "node/edge/n1" {
            "the hello says"
        } else {
            who
        };
        Log::says(&["refused", logged]).await;
    }
    let good = authority.issue("node/edge/n1");
    assert!(agent.dial(&good, "n1").await.is_ok());
    agent.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_the_leads_revoked_is_cut_off_also_after_a_restart_without_leads() {
    let authority = Authority::new();
    let mut lead = FakeLead::start(&authority.issue("lead/a")).await;
    let (leads, state) = (vec![lead.address], Some(authority.state()));
    let driver = FakeDriver::new();
    let agent = Running::start(&authority, leads, state.clone(), driver.clone()).await;
    let mut stream = lead.stream().await;
    stream.welcome(1, Duration::from_secs(60)).await;
    let credentials = authority.issue("node/edge/n1");
    let mut node = agent.dial(&credentials, "n1").await.unwrap();
    let key = |report: &Report| report.nodes["n1"].public_key.clone();
    stream.report("its key", |it| !key(it).is_empty()).await;
    let mut assignments = Assignments {
        revision: (0, 1),
        ..Assignments::default()
    };
    let holders = &mut assignments.revoked.holders;
    holders.insert("weft://m/node/edge/n1".to_owned(), u64::MAX);
    stream.say(ToAgent::Assignments(assignments)).await;
    soon("the node to be cut off", async {
        while node.table().await.is_some() {}
    })
    .await;
    Log::says(&["closing a connection", "weft://m/node/edge/n1", "revoked"]).await;
    // Without its key, other nodes drop it from their tunnels.
    stream.report("no key", |it| key(it).is_empty()).await;
    let refused = agent.dial(&credentials, "n1").await;
    assert!(refused.is_err());
    Log::says(&["refused a certificate", "weft://m/node/edge/n1", "Revoked"]).await;
    let other = authority.issue("node/edge/n2");
    assert!(agent.dial(&other, "n2").await.is_ok());
    agent.end().await;
    lead.die(stream).await;
    let agent = Running::start(&authority, nobody(), state, driver).await;
    let refused = agent.dial(&credentials, "n1").await;
    assert!(refused.is_err(), "after a restart");
    agent.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_told_which_agents_and_leads_count_no_more() {
    let (authority, mut lead, agent) = Running::with_lead().await;
    let stream = lead.stream().await;
    stream.welcome(1, Duration::from_secs(60)).await;
    let credentials = authority.issue("node/edge/n2");
    let mut node = agent.dial(&credentials, "n2").await.unwrap();
    let holders = ["agent/edge", "lead/b", "node/edge/n9"];
    let holders = holders.map(|holder| (format!("weft://m/{holder}"), 7));
    let assignments = Assignments {
        revision: (0, 1),
        revoked: Revoked {
            holders: holders.clone().into(),
            ..Revoked::default()
        },
        ..Assignments::default()
    };
    stream.say(ToAgent::Assignments(assignments)).await;
    let revocations = loop {
        match node.word().await {
            Some(ToNode::Revoked(revocations)) if !revocations.is_empty() => break revocations,
            word => assert!(word.is_some(), "the stream ended"),
        }
    };
    assert!(
        revocations
            .holders
            .into_iter()
            .eq(holders.into_iter().take(2))
    );
    agent.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_that_is_revoked_is_followed_no_more() {
    let authority = Authority::new();
    let mut lead = FakeLead::start(&authority.issue("lead/stolen")).await;
    let leads = vec![lead.address];
    let agent = Running::start(&authority, leads, None, FakeDriver::new()).await;
    let stream = lead.stream().await;
    stream.welcome(1, Duration::from_secs(60)).await;
    let mut assignments = Assignments {
        revision: (0, 1),
        ..Assignments::default()
    };
    let holders = &mut assignments.revoked.holders;
    holders.insert("weft://m/lead/stolen".to_owned(), u64::MAX);
    stream.say(ToAgent::Assignments(assignments)).await;
    Log::says(&["closing a connection", "weft://m/lead/stolen", "revoked"]).await;
    agent.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_says_nothing_or_no_word_of_http2_or_too_much_is_let_go() {
    let authority = Authority::new();
    let agent = Running::start(&authority, nobody(), None, FakeDriver::new()).await;
    let node = authority.forge("node/edge/n1", "n1", |_| {});
    let tls = tls(&authority, Some(&node));
    let connect = async || {
        let tcp = TcpStream::connect(agent.address).await.unwrap();
        let name = SERVER_NAME.try_into().unwrap();
        TlsConnector::from(tls.clone())
            .connect(name, tcp)
            .await
            .unwrap()
    };
    for garbage in ["", "GET / HTTP/1.1\r\n\r\n", &"\0\u{7f}x".repeat(1_000)] {
        let mut stream = connect().await;
        // The server may disconnect before the write completes.
        let _ = stream.write_all(garbage.as_bytes()).await;
        let mut answer = Vec::new();
        let _ = soon("the end", stream.read_to_end(&mut answer)).await;
    }
    let good = authority.issue("node/edge/n1");
    let refused = FakeNode::announce(agent.address, &good, 17 << 20).await;
    assert_eq!(refused.code(), tonic::Code::OutOfRange, "{refused:?}");
    assert!(agent.dial(&good, "n1").await.is_ok());
    agent.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_has_so_many_connections_and_leaves_the_others_theirs() {
    let authority = Authority::new();
    let agent = Running::start(&authority, nobody(), None, FakeDriver::new()).await;
    let good = authority.issue("node/edge/n1");
    let mut held = Vec::new();
    for _ in 0..8 {
        let dialed = agent.dial(&good, "n1").await;
        held.push(dialed.unwrap());
    }
    let one_more = agent.dial(&good, "n1").await;
    assert!(one_more.is_err());
    Log::says(&["too many connections", "weft://m/node/edge/n1"]).await;
    let other = authority.issue("node/edge/n2");
    assert!(agent.dial(&other, "n2").await.is_ok());
    drop(held);
    soon("room", async {
        while agent.dial(&good, "n1").await.is_err() {}
    })
    .await;
    agent.end().await;
}
