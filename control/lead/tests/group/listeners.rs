//! Certificates and requests that a lead's listener must refuse.

use std::{
    fs, io,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use control_api::http::Problem;
use http::StatusCode;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, client::WantsClientCert};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use weft_identity::{BACKDATED, SERVER_NAME};
use weft_testkit::log::Log;

use crate::{
    goal,
    mesh::{LIMIT, TestMesh, send},
};

const DAY: Duration = Duration::from_secs(86_400);

/// A certificate as nobody should issue it.
struct Forged<'a> {
    identities: &'a [&'a str],
    /// Time since it was issued.
    age: Duration,
    lasts: Duration,
    /// Signed by a CA of the same name, but of its own.
    is_foreign: bool,
}

impl Forged<'_> {
    const fn of<'a>(identities: &'a [&'a str]) -> Forged<'a> {
        Forged {
            identities,
            age: Duration::ZERO,
            lasts: DAY,
            is_foreign: false,
        }
    }

    /// Makes it in `out`, with the mesh's CA as the one to trust.
    fn issue(&self, mesh: &TestMesh, out: &str) -> PathBuf {
        let out = mesh.path().join(out);
        fs::create_dir_all(&out).unwrap();
        let ca = fs::read_to_string(mesh.path().join("ca/ca.crt")).unwrap();
        let key = fs::read_to_string(mesh.path().join("ca/ca.key")).unwrap();
        let signs = match self.is_foreign {
            false => KeyPair::from_pem(&key).unwrap(),
            true => KeyPair::generate().unwrap(),
        };
        let issuer = Issuer::from_ca_cert_pem(&ca, signs).unwrap();
        let mut params = CertificateParams::new(vec![SERVER_NAME.to_owned()]).unwrap();
        for identity in self.identities {
            let name = SanType::URI((*identity).try_into().unwrap());
            params.subject_alt_names.push(name);
        }
        params.is_ca = IsCa::NoCa;
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let begins = SystemTime::now() - self.age - BACKDATED;
        params.not_before = begins.into();
        params.not_after = (begins + BACKDATED + self.lasts).into();
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &issuer).unwrap();
        fs::write(out.join("tls.crt"), certificate.pem()).unwrap();
        fs::write(out.join("ca.crt"), ca).unwrap();
        let path = out.join("tls.key");
        fs::write(&path, key.serialize_pem()).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        out
    }
}

/// TLS with the certificate in `dir`, or with none; it does not look at who answers.
fn tls(mesh: &TestMesh, dir: Option<&Path>) -> Arc<ClientConfig> {
    let read = |dir: &Path, name| fs::read_to_string(dir.join(name)).unwrap();
    match dir {
        None => Arc::new(to_any_lead(mesh).with_no_client_auth()),
        Some(dir) => tls_of_chain(mesh, &read(dir, "tls.crt"), &read(dir, "tls.key")),
    }
}

/// TLS with this chain and key, PEM.
pub(crate) fn tls_of_chain(mesh: &TestMesh, chain: &str, key: &str) -> Arc<ClientConfig> {
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).map(Result::unwrap);
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let config = to_any_lead(mesh).with_client_auth_cert(chain.collect(), key);
    Arc::new(config.unwrap())
}

fn to_any_lead(mesh: &TestMesh) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_file(mesh.path().join("ca/ca.crt")).unwrap();
    roots.add(ca).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
}

async fn connect(at: SocketAddr, tls: Arc<ClientConfig>) -> io::Result<TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(at).await?;
    let name = SERVER_NAME.try_into().unwrap();
    TlsConnector::from(tls).connect(name, tcp).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordinary_client_verifies_a_lead_by_its_own_addresses_and_by_no_other() {
    let mesh = TestMesh::elected(&["a"]).await;
    let client = TlsConnector::from(tls(&mesh, Some(&mesh.path().join("user"))));
    let chain = async |at, name: &'static str| {
        let tcp = TcpStream::connect(at).await.unwrap();
        let stream = client.connect(name.try_into().unwrap(), tcp).await.ok()?;
        stream.get_ref().1.peer_certificates().map(<[_]>::to_vec)
    };
    let dir = mesh.path().join("lead-a");
    // The second issuer is a renewed one.
    for _ in 0..2 {
        weft_lead::authority::delegate(&mesh.path().join("ca"), "a", &dir).unwrap();
        let issuer = CertificateDer::from_pem_file(dir.join("issuer.crt")).unwrap();
        for at in [mesh.address("a"), mesh.token_address("a")] {
            for name in ["127.0.0.1", "localhost", "leads.example.com"] {
                assert_eq!(chain(at, name).await.expect(name)[1], issuer);
            }
            for name in ["192.0.2.9", "bank.example.com"] {
                assert_eq!(chain(at, name).await, None, "{name}");
            }
            assert_eq!(chain(at, SERVER_NAME).await.unwrap().len(), 1);
        }
        for file in ["issuer.crt", "issuer.key"] {
            fs::remove_file(dir.join(file)).unwrap();
        }
    }
    mesh.end().await;
}

/// Sends one HTTP request; returns the status or the connection error.
pub(crate) async fn knock(
    at: SocketAddr,
    tls: Arc<ClientConfig>,
    ask: &str,
) -> io::Result<(u16, String)> {
    let exchange = async {
        let mut stream = connect(at, tls).await?;
        let text = format!(
            "{ask} HTTP/1.1\r\nhost: weft\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
        );
        stream.write_all(text.as_bytes()).await?;
        let mut answer = String::new();
        let read = stream.read_to_string(&mut answer).await;
        match answer.get(9..12).and_then(|status| status.parse().ok()) {
            Some(status) => Ok((status, answer)),
            None => Err(read
                .err()
                .unwrap_or_else(|| io::ErrorKind::ConnectionAborted.into())),
        }
    };
    timeout(LIMIT, exchange).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_shows_no_good_certificate_does_not_get_past_tls() {
    let mesh = TestMesh::elected(&["a"]).await;
    let user = ["weft://demo/user/mallory"];
    let cases = [
        (
            "foreign",
            Forged {
                is_foreign: true,
                ..Forged::of(&user)
            },
            "BadSignature",
        ),
        (
            "expired",
            Forged {
                age: DAY * 3,
                ..Forged::of(&user)
            },
            "expired",
        ),
        (
            "other-mesh",
            Forged::of(&["weft://other/user/mallory"]),
            "of mesh",
        ),
        ("nobody", Forged::of(&[]), "0 identities"),
        (
            "two",
            Forged::of(&["weft://demo/user/mallory", "weft://demo/lead/a"]),
            "2 identities",
        ),
    ];
    let at = mesh.address("a");
    for (name, forged, why) in cases {
        let dir = forged.issue(&mesh, name);
        for ask in ["GET /v1/status", "POST /raft/v1/vote"] {
            let answer = knock(at, tls(&mesh, Some(&dir)), ask).await;
            assert!(answer.is_err(), "{name}: {answer:?}");
        }
        Log::says(&["refused a certificate", why]).await;
    }
    let answer = knock(at, tls(&mesh, None), "GET /v1/status").await;
    assert!(answer.is_err(), "{answer:?}");
    Log::says(&["refused at the TLS handshake", "no certificates"]).await;
    // Authorised clients are still served.
    mesh.ask_ok("a", "GET", "/v1/status", "").await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_gets_past_tls_and_says_nothing_is_let_go() {
    let mesh = TestMesh::elected(&["a"]).await;
    let user = mesh.path().join("user");
    let listeners = [
        (mesh.address("a"), Some(&*user)),
        (mesh.token_address("a"), None),
    ];
    for (at, dir) in listeners {
        let mut silent = connect(at, tls(&mesh, dir)).await.unwrap();
        let read = timeout(LIMIT, silent.read(&mut [0; 1])).await;
        let read = read.expect("the lead ends the connection");
        assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_answers_pings_and_shows_no_token_keeps_no_connection_to_the_token_listener()
{
    let mesh = TestMesh::elected(&["a"]).await;
    let stream = connect(mesh.token_address("a"), tls(&mesh, None)).await;
    let stream = TokioIo::new(stream.unwrap());
    let begun = http2::handshake::<_, _, String>(TokioExecutor::new(), stream);
    let (mut asks, connection) = begun.await.unwrap();
    let connection = tokio::spawn(connection);
    let request = http::Request::get("https://weft/v1/status");
    let answer = asks.send_request(request.body(String::new()).unwrap());
    assert_eq!(answer.await.unwrap().status(), StatusCode::UNAUTHORIZED);
    let ended = timeout(LIMIT, connection).await;
    ended
        .expect("the lead ends the connection")
        .unwrap()
        .unwrap_err();
    drop(asks);
    Log::says(&["closing a connection", "no valid token was presented"]).await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_malformed_or_oversized_message_ends_its_connection_and_the_lead_goes_on() {
    let mesh = TestMesh::elected(&["a"]).await;
    let listeners = [
        (mesh.address("a"), Some("user")),
        (mesh.address("a"), Some("agent")),
        (mesh.address("a"), Some("lead-a")),
        (mesh.token_address("a"), None),
    ];
    for (at, who) in listeners {
        let dir = who.map(|who| mesh.path().join(who));
        for garbage in ["\0\u{7f}x", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nxyz"] {
            let mut stream = connect(at, tls(&mesh, dir.as_deref())).await.unwrap();
            // It may be let go before it has said all.
            let _ = stream.write_all(garbage.repeat(1_000).as_bytes()).await;
            let mut answer = Vec::new();
            let read = timeout(LIMIT, stream.read_to_end(&mut answer)).await;
            read.expect("the lead ends the connection").ok();
        }
    }
    let goal = " ".repeat((2 << 20) + 1);
    let (status, problem) = mesh.post::<Problem>("a", "/v1/applications", &goal).await;
    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    assert!(problem.hint.unwrap().contains("several files"));
    let large = " ".repeat((64 << 20) + 1);
    for (who, path) in [
        ("user", "/v1/applications"),
        ("user", "/v1/restore"),
        ("lead-a", "/raft/v1/ask"),
    ] {
        let sent = mesh.channel(who, "a");
        let answer = send(sent, ("POST", path), &large, &[]).await;
        // Its answer may come before all is said, which breaks the line for who says on.
        let refused = answer.map_or(StatusCode::PAYLOAD_TOO_LARGE, |(status, _)| status);
        assert_eq!(refused, StatusCode::PAYLOAD_TOO_LARGE, "{path}");
    }
    mesh.ask_ok("a", "GET", "/v1/status", "").await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_that_shows_no_certificate_leaves_room_for_the_others() {
    let mesh = TestMesh::elected(&["a"]).await;
    let at = mesh.address("a");
    let user = tls(&mesh, Some(&mesh.path().join("user")));
    knock(at, user.clone(), "GET /v1/status").await.unwrap();
    let mut silent = Vec::new();
    for _ in 0..256 {
        silent.push(TcpStream::connect(at).await.unwrap());
    }
    let mut one_more = TcpStream::connect(at).await.unwrap();
    let mut bytes = [[0; 1]; 2];
    let [one, other] = &mut bytes;
    tokio::select! {
        read = one_more.read(one) => assert!(matches!(read, Ok(0) | Err(_)), "{read:?}"),
        _ = silent[0].read(other) => panic!("the first one was let go before one too many"),
    }
    let elsewhere = TcpSocket::new_v4().unwrap();
    elsewhere.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let tcp = elsewhere.connect(at).await.unwrap();
    let name = SERVER_NAME.try_into().unwrap();
    TlsConnector::from(user).connect(name, tcp).await.unwrap();
    drop(silent);
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_area_of_the_listener_admits_only_its_role() {
    let mesh = TestMesh::elected(&["a"]).await;
    let holders = [
        ("user", "weft://demo/user/uma"),
        ("agent", "weft://demo/agent/edge"),
        ("node", "weft://demo/node/edge/n1"),
        ("lead", "weft://demo/lead/z"),
    ];
    let areas = [
        ("GET /v1/status", "user"),
        ("POST /weft.agent.v1.LeadDoor/Follow", "agent"),
        ("POST /raft/v1/vote", "lead"),
        ("GET /metrics", "nobody"),
    ];
    let at = mesh.address("a");
    for (role, identity) in holders {
        let dir = Forged::of(&[identity]).issue(&mesh, &format!("as-{role}"));
        for (ask, opens_for) in areas {
            let (status, answer) = knock(at, tls(&mesh, Some(&dir)), ask).await.unwrap();
            if role == opens_for {
                assert_ne!(status, 403, "{role}: {ask}: {answer}");
                continue;
            }
            assert_eq!(status, 403, "{role}: {ask}: {answer}");
            let (_, path) = ask.split_once(' ').unwrap();
            Log::says(&["refused", identity, path]).await;
        }
    }
    // A lead that is no member of the group may not change what the group holds.
    let dir = mesh.path().join("as-lead");
    let (status, answer) = knock(at, tls(&mesh, Some(&dir)), "POST /raft/v1/ask")
        .await
        .unwrap();
    assert_eq!(status, 403, "{answer}");
    Log::says(&["not a member of the Raft group", "weft://demo/lead/z"]).await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_does_what_their_access_allows_and_nothing_else() {
    let mesh = TestMesh::elected(&["a"]).await;
    mesh.grant_hosts().await;
    let move_web = r#"{"slot":"shop/one/web#0","to":"edge"}"#;
    let of_bank = goal("two").replace("namespace: shop", "namespace: bank");
    let both = format!("{}\n---\n{of_bank}", goal("one"));
    let one = goal("one");
    // Caller, request, body, and whether it is refused.
    let cases = [
        ("viewer", "GET /v1/applications", "", false),
        ("viewer", "POST /v1/applications", &one, true),
        ("viewer", "POST /v1/applications?dry_run=true", &one, true),
        ("viewer", "DELETE /v1/applications/shop/one", "", true),
        ("viewer", "POST /v1/migrations", move_web, true),
        ("viewer", "GET /v1/backup", "", true),
        ("deployer", "POST /v1/applications", &one, false),
        ("deployer", "POST /v1/applications", &of_bank, true),
        ("deployer", "POST /v1/applications", &both, true),
        ("deployer", "POST /v1/migrations", move_web, false),
        (
            "deployer",
            "POST /v1/migrations",
            r#"{"slot":"bank/two/web#0","to":"edge"}"#,
            true,
        ),
        ("deployer", "DELETE /v1/applications/bank/two", "", true),
        ("deployer", "GET /v1/explain/bank/two/web", "", false),
        ("deployer", "DELETE /v1/applications/shop/one", "", false),
        ("deployer", "POST /v1/restore", "", true),
        ("deployer", "POST /v1/leads/drain", "", true),
        ("user", "POST /v1/applications", &of_bank, false),
        ("user", "GET /v1/backup", "", false),
    ];
    for (who, ask, body, is_refused) in cases {
        let (method, path) = ask.split_once(' ').unwrap();
        let (status, text) = mesh.ask_with(who, "a", (method, path), body).await;
        let refused = status == StatusCode::FORBIDDEN;
        assert_eq!(refused, is_refused, "{who}: {ask}: {status} {text}");
    }
    Log::says(&["refused", "deployer (deployer/shop)", "bank"]).await;
    mesh.end().await;
}
