//! The protections of `docs/security.md` that no other test of a lead shows.

use std::{io, net::SocketAddr, sync::Arc};

use control_api::{
    http::{AuditEntry, InvitationRequest, Node},
    join::{self, JoinDoorClient, JoinRequest, UnsealRequest},
    stream::FromAgent,
};
use control_state::backup;
use http::StatusCode;
use netmanager_api::relay;
use rustls::ClientConfig;
use serde_json::{Value, from_value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{Code, transport::Channel};
use weft_identity::{Credentials, Role, SERVER_NAME, client_without_certificate, fingerprint};
use weft_lead::{
    authority::{self, seal},
    dial::dial_by,
};
use weft_testkit::wait::{ensure, undisturbed};

use crate::{
    agents::{TestAgent, report},
    goal,
    mesh::{LIMIT, TestMesh, request_by, send},
};

const GET: &str = "GET /none HTTP/1.1\r\nhost: weft\r\n\r\n";

fn anonymous(mesh: &TestMesh, alpn: &[&[u8]]) -> Arc<ClientConfig> {
    client_without_certificate(&mesh.path().join("ca/ca.crt"), alpn, |_| true).unwrap()
}

fn certified(mesh: &TestMesh, who: &str, alpn: &[&[u8]]) -> Arc<ClientConfig> {
    let credentials = Credentials::load(&mesh.path().join(who)).unwrap();
    credentials.client(alpn, |_| true).unwrap()
}

fn join_client(mesh: &TestMesh) -> JoinDoorClient<Channel> {
    JoinDoorClient::new(dial_by(anonymous(mesh, &[join::ALPN]), mesh.address("a")))
}

/// Connects from 127.0.0.`host`, sends `request`, and reads the first byte of the response.
async fn served(
    host: u8,
    at: SocketAddr,
    tls: &Arc<ClientConfig>,
    request: &str,
) -> io::Result<TlsStream<TcpStream>> {
    let exchange = async {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, host], 0).into())?;
        let tcp = socket.connect(at).await?;
        tcp.set_nodelay(true)?;
        let name = SERVER_NAME.try_into().unwrap();
        let mut stream = TlsConnector::from(tls.clone()).connect(name, tcp).await?;
        stream.write_all(request.as_bytes()).await?;
        stream.read_u8().await?;
        Ok(stream)
    };
    timeout(LIMIT, exchange).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_lasts_at_most_a_year_and_has_a_rate_limit_of_its_own() {
    let mut mesh = TestMesh::elected(&["a"]).await;
    for (days, want) in [(366, StatusCode::BAD_REQUEST), (365, StatusCode::OK)] {
        let hash = fingerprint(b"secret");
        let token = json!({ "name": "ci", "hash": hash, "access": "viewer", "days": days });
        let (status, text) = mesh
            .ask("a", "POST", "/v1/tokens", &token.to_string())
            .await;
        assert_eq!(status, want, "{days} days: {text}");
    }
    mesh.stop("a").await;
    mesh.requests_per_second = std::num::NonZeroU32::MIN;
    mesh.start_lead("a").await;
    let channel = dial_by(anonymous(&mesh, &[b"h2"]), mesh.token_address("a"));
    let headers = [("authorization", "Bearer ci.secret".to_owned())];
    let refused = async {
        loop {
            let answer = send(channel.clone(), ("GET", "/v1/whoami"), "", &headers).await;
            // Until the lead has replayed its log, the refusal names the address instead.
            if let Ok((StatusCode::TOO_MANY_REQUESTS, text)) = answer
                && text.contains("token:ci")
            {
                return;
            }
        }
    };
    timeout(LIMIT, refused).await.unwrap();
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_route_returns_a_secret_and_a_viewer_gets_no_variable() {
    const SECRET: [&str; 2] = ["swordfish", "c3dvcmRmaXNo"];
    let mesh = TestMesh::elected(&["a"]).await;
    mesh.ask_ok("a", "POST", "/v1/secrets/shop/key", SECRET[0])
        .await;
    let fields = "      env: { A: hunter2 }\n      secrets: [{ name: key, env: B }]\n";
    mesh.ask_ok("a", "POST", "/v1/applications", &(goal("one") + fields))
        .await;

    let (_, api): (_, Value) = mesh.get("a", "/openapi.json").await;
    let routes = api["paths"].as_object().unwrap().iter();
    // A watch has no end.
    let routes = routes.filter(|(path, it)| it["get"].is_object() && *path != "/v1/watch");
    let (admin, viewer) = (mesh.channel("user", "a"), mesh.channel("viewer", "a"));
    let mut with_variable = Vec::new();
    for (route, _) in routes {
        let parts = route.split('/').map(|part| match part {
            "{namespace}" => "shop",
            "{application}" | "{name}" => "one",
            "{service}" => "web",
            other if other.starts_with('{') => "0",
            fixed => fixed,
        });
        let path = Vec::from_iter(parts).join("/");
        for (who, channel) in [("admin", &admin), ("viewer", &viewer)] {
            let (_, text) = send(channel.clone(), ("GET", &path), "", &[])
                .await
                .unwrap();
            assert!(!SECRET.iter().any(|it| text.contains(it)), "{path}: {text}");
            if text.contains("hunter2") {
                with_variable.push(format!("{who} {path}"));
            }
        }
    }
    assert_eq!(with_variable, ["admin /v1/applications/shop/one/goal"]);

    let text = mesh.ask_ok("a", "GET", "/v1/backup", "").await;
    assert_eq!(backup::read(&text).err(), Some(backup::BackupError::Sealed));
    // The CA's folder opens it, also after a rotation.
    let ca = mesh.path().join("ca");
    weft_lead_authority::rotation::prepare(&ca).unwrap();
    weft_lead_authority::rotation::switch(&ca).unwrap();
    let [new, key] = <[String; 2]>::try_from(seal::backup_keys_of_ca(&ca).unwrap()).unwrap();
    backup::open(&text, |it| seal::open(&new, it)).unwrap_err();
    let text = backup::open(&text, |it| seal::open(&key, it)).unwrap();
    let (plain, sealed) = backup::split_secrets(&text);
    let (_, base) = backup::read(plain).unwrap();
    let values = Vec::from_iter(base.access().secrets().iter().map(|it| it.2.value.reveal()));
    assert_eq!(values, [b""]);
    let opened = seal::open(&key, sealed.unwrap()).unwrap();
    assert!(String::from_utf8(opened).unwrap().contains(SECRET[1]));
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leads_hand_out_the_ca_once_and_only_the_join_string_decrypts_it() {
    let mesh = TestMesh::elected(&["a"]).await;
    let _agent = TestAgent::open(&mesh, "a", "edge", None).await;
    let invitation = InvitationRequest {
        hash: fingerprint(b"token"),
        minutes: 15,
        sealed: Some(seal::seal_ca(&mesh.path().join("ca"), "key").unwrap()),
    };
    let body = serde_json::to_string(&invitation).unwrap();
    mesh.ask_ok("a", "POST", "/v1/clusters/edge/node-invitations", &body)
        .await;
    let unseal = async |secret: &str| {
        let secret = secret.to_owned();
        let answer = join_client(&mesh).unseal(UnsealRequest { secret }).await;
        answer
            .map(|it| it.into_inner().sealed)
            .map_err(|it| it.code())
    };
    assert_eq!(unseal("guess").await, Err(Code::PermissionDenied));
    let sealed = unseal("token").await.unwrap();
    assert_eq!(unseal("token").await, Err(Code::PermissionDenied));
    let copy = mesh.path().join("copy");
    seal::unseal_ca(&sealed, "token", &copy).unwrap_err();
    seal::unseal_ca(&sealed, "key", &copy).unwrap();
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_handshake_that_admits_expired_certificates_leads_only_to_renewal() {
    let mesh = TestMesh::elected(&["a"]).await;
    let status = async |who, method, path| {
        let tls = certified(&mesh, who, &[join::RENEW_ALPN]);
        request_by(dial_by(tls, mesh.address("a")), method, path)
            .await
            .unwrap()
    };
    assert_eq!(
        status("agent", "POST", "/weft.agent.v1.RenewDoor/Renew").await,
        200
    );
    assert_eq!(
        status("agent", "POST", "/weft.agent.v1.LeadDoor/Follow").await,
        403
    );
    assert_eq!(status("user", "GET", "/v1/status").await, 403);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joins_have_8_connections_per_address_32_in_all_and_32_kib_each() {
    let mesh = TestMesh::elected(&["a"]).await;
    let (at, tls) = (mesh.address("a"), anonymous(&mesh, &[join::ALPN]));
    let mut held = Vec::new();
    for host in 2..6 {
        for _ in 0..8 {
            held.push(served(host, at, &tls, GET).await.unwrap());
        }
        assert!(served(host, at, &tls, GET).await.is_err());
    }
    assert!(served(6, at, &tls, GET).await.is_err());
    drop(held);

    let large = JoinRequest {
        cluster: "dune".to_owned(),
        secret: String::new(),
        request: "x".repeat(32 << 10),
    };
    let answered = async {
        loop {
            // The lead closes connections until it has noticed the end of the held ones.
            let code = join_client(&mesh)
                .join(large.clone())
                .await
                .unwrap_err()
                .code();
            if matches!(code, Code::OutOfRange | Code::PermissionDenied) {
                return code;
            }
        }
    };
    assert_eq!(timeout(LIMIT, answered).await.unwrap(), Code::OutOfRange);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_has_64_connections_for_tokens_and_a_node_16_to_the_relay() {
    let mesh = TestMesh::elected(&["a"]).await;
    let node = Role::Node {
        cluster: "edge".to_owned(),
        node: "n1".to_owned(),
    };
    authority::issue(&mesh.path().join("ca"), node, &mesh.path().join("node")).unwrap();
    for (at, tls, request, most) in [
        (mesh.token_address("a"), anonymous(&mesh, &[]), GET, 64),
        (
            mesh.address("a"),
            certified(&mesh, "node", &[relay::ALPN]),
            "",
            16,
        ),
    ] {
        // Under load the lead closes slow handshakes, and connections that have been idle for too long.
        let (tls, mut host) = (&tls, 1);
        undisturbed(async || {
            host += 1;
            let mut held = Vec::new();
            while held.len() <= most
                && let Ok(stream) = served(host, at, tls, request).await
            {
                held.push(stream);
            }
            ensure(held.len() == most, format!("{} of {most}", held.len()))
        })
        .await;
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_has_256_concurrent_requests() {
    /// SETTINGS_MAX_CONCURRENT_STREAMS and its value, RFC 9113 6.5.
    const SETTING: [u8; 6] = [0, 3, 0, 0, 1, 0];
    let mesh = TestMesh::elected(&["a"]).await;
    let tls = certified(&mesh, "user", &[b"h2"]);
    let preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let mut stream = served(1, mesh.address("a"), &tls, preface).await.unwrap();
    let mut settings = vec![0; stream.read_u16().await.unwrap().into()];
    // The rest of the frame's header: type, flags and stream.
    stream.read_exact(&mut [0; 6]).await.unwrap();
    stream.read_exact(&mut settings).await.unwrap();
    assert!(settings.chunks(6).any(|it| it == SETTING), "{settings:?}");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_the_key_of_another_clusters_node_is_not_ready() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let mut agents = Vec::new();
        for cluster in ["edge", "fog"] {
            let (mut agent, _) = TestAgent::open(&mesh, "a", cluster, None).await;
            agent.stay_alive();
            // Every such report has the same key.
            agent.say(report(Vec::new())).await?;
            agent.hear("its table", |it| !it.tables.is_empty()).await?;
            agents.push(agent);
        }
        let nodes: Vec<Node> = mesh.list("a", "/v1/nodes").await;
        agents[0].is_renewed("a renewal").await?;
        assert_eq!(
            Vec::from_iter(nodes.iter().map(|it| it.ready)),
            [true, false]
        );
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_names_the_cluster_that_applied_a_goal() {
    undisturbed(async || {
        let mesh = TestMesh::elected(&["a"]).await;
        let (mut agent, _) = TestAgent::open(&mesh, "a", "edge", None).await;
        agent.stay_alive();
        agent.say(report(Vec::new())).await?;
        mesh.grant_hosts().await;
        let goals = json!({ "shop/one": { "version": "1", "document": goal("one") } });
        agent
            .say(FromAgent::Goals(from_value(goals).unwrap()))
            .await?;
        agent.hear("a run", |it| !it.to_run().is_empty()).await?;
        let audit: Vec<AuditEntry> = mesh.list("a", "/v1/audit").await;
        let entry = audit.iter().find(|it| it.what.contains("shop/one"));
        assert_eq!(entry.map(|it| &*it.by), Some("cluster:edge"), "{audit:?}");
        mesh.end().await;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_that_is_no_member_neither_asks_nor_learns_the_nodes_addresses() {
    let mesh = TestMesh::elected(&["a"]).await;
    let role = Role::Lead {
        name: "z".to_owned(),
    };
    authority::issue(&mesh.path().join("ca"), role, &mesh.path().join("lead-z")).unwrap();
    for path in ["/raft/v1/ask", "/raft/v1/rendezvous", "/raft/v1/announce"] {
        let status = request_by(mesh.channel("lead-z", "a"), "POST", path).await;
        assert_eq!(status.unwrap(), 403, "{path}");
    }
    mesh.end().await;
}
