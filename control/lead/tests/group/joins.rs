//! Clusters that join with a token, over real TLS.

use std::{fs, sync::Arc};

use control_api::{
    http::{
        AuditEntry, Changed, Cluster, InvitationRequest, List, ReusableJoinString, RevocationResult,
    },
    join::{
        ALPN, Certificate, JoinDoorClient, JoinRequest, Joined, MembershipClient, NodeRequest,
        RenewDoorClient, RenewRequest, StatusRequest,
    },
};
use http::StatusCode;
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType,
};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::{Code, transport::Channel};
use weft_identity::{
    CertificateInfo, Credentials, Role, SERVER_NAME, client_by_fingerprints, files::Files,
    fingerprint, fingerprints_of_file,
};
use weft_lead::{
    authority::{self, rotation},
    dial::dial_by,
};
use weft_testkit::{log::Log, wait::wait_until};

use crate::{
    agents::TestAgent,
    listeners::{knock, tls_of_chain},
    mesh::{LIMIT, TestMesh, request_by},
    security::revoke,
};

/// Leads of which `signing` sign.
async fn start(leads: &[&str], signing: &[&str]) -> TestMesh {
    let mesh = TestMesh::elected(leads).await;
    for lead in signing {
        let out = mesh.path().join(format!("lead-{lead}"));
        authority::delegate(&mesh.path().join("ca"), lead, &out).unwrap();
    }
    mesh
}

/// A key and the request for it.
fn new_key() -> (String, String) {
    let key = KeyPair::generate().unwrap();
    let request = CertificateParams::default().serialize_request(&key);
    (key.serialize_pem(), request.unwrap().pem().unwrap())
}

fn secret(digit: char) -> String {
    digit.to_string().repeat(64)
}

async fn invite(mesh: &TestMesh, lead: &str, cluster: &str, digit: char) -> (StatusCode, String) {
    let request = InvitationRequest {
        hash: fingerprint(secret(digit).as_bytes()),
        minutes: 15,
        sealed: None,
    };
    let body = serde_json::to_string(&request).unwrap();
    let path = format!("/v1/clusters/{cluster}/invitation");
    mesh.ask(lead, "POST", &path, &body).await
}

fn pins(mesh: &TestMesh) -> Vec<String> {
    fingerprints_of_file(&mesh.path().join("ca/ca.crt")).unwrap()
}

/// TLS of who knows these authorities only.
fn tls(pins: Vec<String>) -> Arc<ClientConfig> {
    let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
    client_by_fingerprints(pins.into_iter().collect(), &[ALPN], is_lead).unwrap()
}

fn join_channel(mesh: &TestMesh, lead: &str) -> Channel {
    dial_by(tls(pins(mesh)), mesh.address(lead))
}

/// Asks as a client does; again for as long as the leads are busy.
async fn join(
    mesh: &TestMesh,
    lead: &str,
    (cluster, digit): (&str, char),
    request: &str,
) -> Result<Joined, (Code, String)> {
    let ask = JoinRequest {
        cluster: cluster.to_owned(),
        secret: secret(digit),
        request: request.to_owned(),
    };
    let mut answer = None;
    wait_until("an answer", LIMIT, async || {
        let joined = JoinDoorClient::new(join_channel(mesh, lead))
            .join(ask.clone())
            .await;
        let passes = matches!(&joined, Err(status) if status.code() == Code::Unavailable);
        answer = Some(joined);
        !passes
    })
    .await;
    let answer = answer.unwrap().map(tonic::Response::into_inner);
    answer.map_err(|status| (status.code(), status.message().to_owned()))
}

/// The files of who joined; the folder's name.
fn keep(mesh: &TestMesh, chain: &str, key: &str, out: &str) -> Files {
    let files = Files {
        chain: chain.into(),
        key: key.into(),
        authorities: fs::read(mesh.path().join("ca/ca.crt")).unwrap(),
    };
    files.create(&mesh.path().join(out)).unwrap();
    files
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_joins_by_a_token_at_any_lead_that_signs_and_another_does_not() {
    let mesh = start(&["a", "b", "c"], &["a", "b"]).await;
    let (status, text) = invite(&mesh, "c", "dune", '1').await;
    assert_eq!(status, StatusCode::OK, "{text}");
    let (key, request) = new_key();
    let (code, why) = join(&mesh, "c", ("dune", '1'), &request).await.unwrap_err();
    assert_eq!(code, Code::Unimplemented, "{why}");
    assert!(why.contains("--role lead --name c --issuer"), "{why}");
    // Two at once, at two leads: one wins.
    let (_, other) = new_key();
    let (first, second) = tokio::join!(
        join(&mesh, "a", ("dune", '1'), &request),
        join(&mesh, "b", ("dune", '1'), &other)
    );
    let (won, (code, why), key) = match (first, second) {
        (Ok(won), Err(lost)) => (won, lost, Some(key)),
        (Err(lost), Ok(won)) => (won, lost, None),
        both => panic!("{both:?}"),
    };
    assert_eq!(code, Code::PermissionDenied, "{why}");
    assert!(why.contains("somebody else"), "{why}");
    // The winner gets the same answer again, from any lead.
    let request = key.as_ref().map_or(&other, |_| &request);
    for lead in ["a", "b"] {
        let again = join(&mesh, lead, ("dune", '1'), request).await.unwrap();
        assert_eq!(again, won, "{lead}");
    }
    let (_, log): (_, List<AuditEntry>) = mesh.get("a", "/v1/audit").await;
    let entries: Vec<_> = log.items.iter().map(|it| (&*it.by, &*it.what)).collect();
    assert_eq!(
        entries,
        [
            ("cluster:dune", "issue a certificate to cluster dune"),
            ("user", "invite cluster dune to join"),
        ]
    );
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_that_race_for_a_reusable_string_never_exceed_its_uses_or_share_a_name() {
    let mesh = start(&["a", "b", "c"], &["a", "b"]).await;
    let (path, hash) = (
        "/v1/join-strings/shops",
        fingerprint(secret('1').as_bytes()),
    );
    let body = |minutes: u64| {
        format!(r#"{{"hash":"{hash}","minutes":{minutes},"uses":3,"stated":{{"region":"AT"}}}}"#)
    };
    let (status, text) = mesh.ask("c", "POST", path, &body(u64::MAX)).await;
    assert!(status == 400 && text.contains("365 days"), "{text}");
    mesh.ask_ok("c", "POST", path, &body(60)).await;
    let host = async |lead, cluster| {
        let (key, request) = new_key();
        let joined = join(&mesh, lead, (cluster, '1'), &request).await;
        joined.map(|joined| (joined, key, request))
    };

    let ((joined, key, request), (_, why)) =
        match tokio::join!(host("a", "dune"), host("b", "dune")) {
            (Ok(won), Err(lost)) | (Err(lost), Ok(won)) => (won, lost),
            both => panic!("{both:?}"),
        };
    assert!(why.contains("the name is taken"), "{why}");
    let others = tokio::join!(
        host("a", "s1"),
        host("b", "s2"),
        host("a", "s3"),
        host("b", "s4")
    );
    let refused = Vec::from_iter(<[_; 4]>::from(others).into_iter().filter_map(Result::err));
    assert_eq!(refused.len(), 2, "{refused:?}");
    assert!(
        refused.iter().all(|it| it.1.contains("used up")),
        "{refused:?}"
    );
    for lead in ["a", "b"] {
        let again = join(&mesh, lead, ("dune", '1'), &request).await;
        assert_eq!(again.unwrap(), joined, "{lead}");
    }

    let (_, text) = mesh.ask("a", "GET", "/v1/join-strings", "").await;
    assert!(!text.contains(&hash), "{text}");
    let listed: List<ReusableJoinString> = serde_json::from_str(&text).unwrap();
    assert_eq!(
        (&*listed.items[0].state, listed.items[0].clusters.len()),
        ("used-up", 3)
    );
    let (_, log): (_, List<AuditEntry>) = mesh.get("a", "/v1/audit").await;
    let uses = log
        .items
        .iter()
        .filter(|it| it.what.ends_with("by join string shops"));
    assert_eq!(uses.count(), 3, "{log:?}");

    mesh.ask_ok("a", "DELETE", path, "").await;
    keep(&mesh, &joined.chain, &key, "agent-dune");
    let _agent = TestAgent::open(&mesh, "a", "dune", None).await;
    assert_eq!(
        mesh.list::<Cluster>("a", "/v1/clusters").await[0].region,
        "AT"
    );
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_joined_is_that_cluster_s_agent_and_is_renewed_until_it_is_revoked() {
    let mesh = start(&["a"], &["a"]).await;
    invite(&mesh, "a", "dune", '1').await;
    let (key, request) = new_key();
    let joined = join(&mesh, "a", ("dune", '1'), &request).await.unwrap();
    let files = keep(&mesh, &joined.chain, &key, "agent-dune");
    let identity = files.check().unwrap().identity;
    assert_eq!(identity.to_string(), "weft://demo/agent/dune");
    let (mut agent, _) = TestAgent::open(&mesh, "a", "dune", None).await;
    let ends = async || mesh.list::<Cluster>("a", "/v1/clusters").await[0].certificate_ends_ms;
    let own = files.check().unwrap().expires_ms;
    wait_until("its end to be known", LIMIT, async || {
        ends().await == Some(own)
    })
    .await;
    // A connected cluster cannot be taken over.
    let (status, text) = invite(&mesh, "a", "dune", '2').await;
    assert_eq!(status, StatusCode::CONFLICT, "{text}");
    assert!(text.contains("its agent is connected"), "{text}");

    let renew = async |who: &str| -> Result<Certificate, tonic::Status> {
        let (_, request) = new_key();
        let mut client = RenewDoorClient::new(mesh.channel(who, "a"));
        let answer = client
            .renew(RenewRequest {
                request,
                keeps_issue_time: false,
            })
            .await;
        answer.map(tonic::Response::into_inner)
    };
    let renewed = renew("agent-dune").await.unwrap();
    assert_ne!(renewed.chain, joined.chain);
    let early = renew("agent-dune").await.unwrap_err();
    assert_eq!(early.code(), Code::ResourceExhausted, "{early}");
    // Only agents come so far.
    let user = renew("user").await.unwrap_err();
    assert!(user.code() != Code::Ok && !user.message().contains("CERTIFICATE"));

    revoke(&mesh, "a", r#"{"holder":"weft://demo/agent/dune"}"#).await;
    wait_until("its stream to end", LIMIT, async || agent.has_ended().await).await;
    let refused = renew("agent-dune").await;
    assert!(refused.is_err(), "{refused:?}");
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_gets_certificates_for_the_nodes_of_its_own_cluster() {
    let mesh = start(&["a"], &["a"]).await;
    invite(&mesh, "a", "dune", '1').await;
    let (key, request) = new_key();
    let joined = join(&mesh, "a", ("dune", '1'), &request).await.unwrap();
    keep(&mesh, &joined.chain, &key, "agent-dune");
    let sign = async |who: &str, node: &str| {
        let (key, request) = new_key();
        let node = node.to_owned();
        let mut client = RenewDoorClient::new(mesh.channel(who, "a"));
        let request = NodeRequest {
            node,
            request,
            is_renewable: false,
        };
        let answer = client.sign_node(request).await;
        answer.map(|answer| (key, answer.into_inner().chain))
    };
    let name = "ip-10-0-1-2.eu.compute.internal";
    let (key, chain) = sign("agent-dune", name).await.unwrap();
    let files = keep(&mesh, &chain, &key, "node");
    let identity = files.check().unwrap().identity.to_string();
    assert_eq!(identity, format!("weft://demo/node/dune/{name}"));
    for (who, node) in [
        ("agent-dune", "../edge/n1"),
        ("agent-dune", ""),
        ("user", "n1"),
    ] {
        let refused = sign(who, node).await.unwrap_err();
        assert_ne!(refused.code(), Code::Ok, "{who}: {node:?}");
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_s_node_renews_its_own_certificate_until_its_agent_is_revoked() {
    let mesh = start(&["a"], &["a"]).await;
    invite(&mesh, "a", "dune", '1').await;
    let (key, request) = new_key();
    let joined = join(&mesh, "a", ("dune", '1'), &request).await.unwrap();
    keep(&mesh, &joined.chain, &key, "agent-dune");
    let _agent = TestAgent::open(&mesh, "a", "dune", None).await;
    for (node, is_renewable) in [("host", true), ("pod", false)] {
        let (key, request) = new_key();
        let request = NodeRequest {
            node: node.to_owned(),
            request,
            is_renewable,
        };
        let mut client = RenewDoorClient::new(mesh.channel("agent-dune", "a"));
        let signed = client.sign_node(request).await.unwrap().into_inner();
        keep(&mesh, &signed.chain, &key, node);
    }
    let renew = async |who: &str| {
        let (key, request) = new_key();
        let mut client = MembershipClient::new(mesh.channel(who, "a"));
        let answer = client
            .renew(RenewRequest {
                request,
                keeps_issue_time: false,
            })
            .await;
        answer.map(|answer| (key, answer.into_inner().chain))
    };
    let refused = renew("pod").await.unwrap_err();
    assert!(
        refused.message().contains("not issued by a join"),
        "{refused}"
    );
    renew("agent-dune").await.unwrap_err();
    let (key, chain) = renew("host").await.unwrap();
    let renewed = keep(&mesh, &chain, &key, "renewed").check().unwrap();
    assert_eq!(renewed.identity.to_string(), "weft://demo/node/dune/host");
    assert!(renewed.is_renewable());
    let early = renew("renewed").await.unwrap_err();
    assert_eq!(early.code(), Code::ResourceExhausted, "{early}");

    let status = async || {
        let mut client = MembershipClient::new(mesh.channel("renewed", "a"));
        client.status(StatusRequest::default()).await
    };
    assert!(status().await.unwrap().into_inner().not_ready.is_some());
    let body = r#"{"holder":"weft://demo/agent/dune"}"#;
    let _: (_, Changed) = mesh.post("a", "/v1/revocations", body).await;
    status().await.unwrap_err();
    mesh.end().await;
}

/// A mesh whose cluster dune has joined and is connected. Its agent has a certificate signed for each of `nodes`,
/// renewable or not.
async fn with_host(nodes: &[(&str, bool)]) -> (TestMesh, TestAgent) {
    let mesh = start(&["a"], &["a"]).await;
    invite(&mesh, "a", "dune", '1').await;
    let (key, request) = new_key();
    let joined = join(&mesh, "a", ("dune", '1'), &request).await.unwrap();
    keep(&mesh, &joined.chain, &key, "agent-dune");
    let (agent, _) = TestAgent::open(&mesh, "a", "dune", None).await;
    for &(node, is_renewable) in nodes {
        let (key, request) = new_key();
        let request = NodeRequest {
            node: node.to_owned(),
            request,
            is_renewable,
        };
        let mut client = RenewDoorClient::new(mesh.channel("agent-dune", "a"));
        let signed = client.sign_node(request).await.unwrap().into_inner();
        keep(&mesh, &signed.chain, &key, node);
    }
    (mesh, agent)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_a_host_s_node_shuts_out_its_agent_and_every_certificate_that_it_fetched() {
    let (mesh, mut agent) = with_host(&[("host", true), ("alias", true), ("pod", false)]).await;
    let is_admitted = async |who: &str| {
        let mut client = MembershipClient::new(mesh.channel(who, "a"));
        client.status(StatusRequest::default()).await.is_ok()
    };
    assert!(is_admitted("pod").await);
    let body = r#"{"holder":"weft://demo/node/dune/host"}"#;
    let (_, result): (_, RevocationResult) = mesh.post("a", "/v1/revocations", body).await;
    let want = ["agent/dune", "node/dune/alias", "node/dune/pod"];
    assert_eq!(
        result.also_revoked,
        want.map(|it| format!("weft://demo/{it}"))
    );
    for node in ["host", "alias", "pod"] {
        assert!(!is_admitted(node).await, "{node}");
    }
    wait_until("its stream to end", LIMIT, async || agent.has_ended().await).await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_records_the_expiry_of_the_certificate_that_was_shown() {
    let (mesh, _agent) = with_host(&[("host", true)]).await;
    let request = || RenewRequest {
        request: new_key().1,
        keeps_issue_time: true,
    };
    let mut agent = RenewDoorClient::new(mesh.channel("agent-dune", "a"));
    agent.renew(request()).await.unwrap();
    let mut node = MembershipClient::new(mesh.channel("host", "a"));
    node.renew(request()).await.unwrap();
    let text = mesh.ask_ok("a", "GET", "/v1/backup", "").await;
    let keys = weft_lead_authority::seal::backup_keys(&mesh.path().join("lead-a"));
    let text = control_state::backup::open(&text, |it| {
        weft_lead_authority::seal::open_with_any(&keys, it)
    });
    let (_, base) = control_state::backup::read(&text.unwrap()).unwrap();
    for dir in ["agent-dune", "host"] {
        let shown = CertificateInfo::of_file(&mesh.path().join(dir).join("tls.crt")).unwrap();
        let recorded = base
            .access()
            .security()
            .renewals
            .get(&shown.identity.holder());
        assert_eq!(recorded, Some(&shown.expires_ms), "{dir}");
    }
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_no_certificate_gets_no_further_than_joining() {
    let mesh = start(&["a"], &["a"]).await;
    let (_, request) = new_key();
    let (code, unknown) = join(&mesh, "a", ("dune", '1'), &request).await.unwrap_err();
    assert_eq!(code, Code::PermissionDenied, "{unknown}");
    assert!(
        unknown.contains("weft cluster join-string dune"),
        "{unknown}"
    );
    Log::says(&[
        "refused to let a cluster join",
        "dune",
        "the token is unknown",
    ])
    .await;
    invite(&mesh, "a", "dune", '1').await;
    let wrong = join(&mesh, "a", ("dune", '2'), &request).await.unwrap_err();
    assert_eq!(
        wrong,
        (code, unknown),
        "it is not told whether there is one"
    );
    let (code, why) = join(&mesh, "a", ("dune", '1'), "none").await.unwrap_err();
    assert_eq!(code, Code::InvalidArgument, "{why}");
    // A withdrawn one.
    let path = "/v1/clusters/dune/invitation";
    mesh.ask_ok("a", "DELETE", path, "").await;
    let (code, _) = join(&mesh, "a", ("dune", '1'), &request).await.unwrap_err();
    assert_eq!(code, Code::PermissionDenied);

    for (method, path) in [
        ("GET", "/v1/status"),
        ("GET", "/openapi.json"),
        ("POST", "/v1/clusters/dune/invitation"),
        ("POST", "/raft/v1/vote"),
        ("POST", "/weft.agent.v1.LeadDoor/Follow"),
        ("POST", "/weft.agent.v1.RenewDoor/Renew"),
    ] {
        let status = request_by(join_channel(&mesh, "a"), method, path)
            .await
            .unwrap();
        assert_eq!(status, 404, "{method} {path}");
    }
    // A client that offers both protocols needs a certificate; one that does not trust the lead gets nowhere.
    let both = {
        let mut tls = (*tls(pins(&mesh))).clone();
        tls.alpn_protocols = vec![ALPN.to_vec(), b"h2".to_vec()];
        dial_by(Arc::new(tls), mesh.address("a"))
    };
    assert!(request_by(both, "GET", "/v1/status").await.is_err());
    let foreign = dial_by(tls(vec!["0".repeat(64)]), mesh.address("a"));
    let error = request_by(foreign, "GET", "/v1/status").await.unwrap_err();
    let causes = std::iter::successors(Some(&*error as &dyn std::error::Error), |it| it.source());
    let causes: Vec<_> = causes.map(ToString::to_string).collect();
    assert!(
        causes.iter().any(|it| it.contains("expected authority")),
        "{causes:?}"
    );
    // Authorised clients are still served.
    mesh.ask_ok("a", "GET", "/v1/status", "").await;
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joiners_get_few_connections_and_the_other_listeners_keep_theirs() {
    let mesh = start(&["a"], &["a"]).await;
    let connect = async || {
        let tcp = TcpStream::connect(mesh.address("a")).await.unwrap();
        let name = SERVER_NAME.try_into().unwrap();
        let connector = TlsConnector::from(tls(pins(&mesh)));
        connector.connect(name, tcp).await
    };
    // Silent connections time out, so keep opening new ones.
    let mut held = Vec::new();
    while !Log::has(&["too many concurrent join requests"]) {
        assert!(held.len() < 10_000, "the door has no end");
        held.push(connect().await);
    }
    mesh.ask_ok("a", "GET", "/v1/status", "").await;
    drop(held);
    wait_until("a place", LIMIT, async || {
        let channel = join_channel(&mesh, "a");
        request_by(channel, "GET", "/v1/status").await.ok() == Some(404)
    })
    .await;
    mesh.end().await;
}

/// A lead's key is stolen, with what it signs with.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_stole_what_a_lead_signs_with_makes_no_admin_and_no_lead() {
    let mesh = start(&["a"], &["a"]).await;
    let stolen = mesh.path().join("lead-a");
    let read = |name: &str| fs::read_to_string(stolen.join(name)).unwrap();
    let forge = |identity: &str| {
        let signer = KeyPair::from_pem(&read("issuer.key")).unwrap();
        let issuer = Issuer::from_ca_cert_pem(&read("issuer.crt"), signer).unwrap();
        let name = SERVER_NAME.to_owned();
        let mut params = CertificateParams::new(vec![name]).unwrap();
        let uri = SanType::URI(identity.try_into().unwrap());
        params.subject_alt_names.push(uri);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        // It would rather sign on.
        params.is_ca = match identity.contains("/lead/z") {
            true => IsCa::Ca(BasicConstraints::Unconstrained),
            false => IsCa::NoCa,
        };
        let key = KeyPair::generate().unwrap();
        let own = params.signed_by(&key, &issuer).unwrap().pem();
        (format!("{own}{}", read("issuer.crt")), key.serialize_pem())
    };
    let at = mesh.address("a");
    for (identity, ask) in [
        ("weft://demo/user/eve", "GET /v1/backup"),
        ("weft://demo/user/eve/viewer", "GET /v1/status"),
        ("weft://demo/relay/r", "GET /v1/status"),
        ("weft://demo/lead/a", "POST /raft/v1/vote"),
        ("weft://demo/lead/z", "POST /raft/v1/ask"),
    ] {
        let (chain, key) = forge(identity);
        let answer = knock(at, tls_of_chain(&mesh, &chain, &key), ask).await;
        assert!(answer.is_err(), "{identity}: {answer:?}");
        Log::says(&["refused a certificate", identity]).await;
    }
    // A forged agent certificate works until the issuer is revoked: by file, because the lead is a member.
    let (chain, key) = forge("weft://demo/agent/dune");
    let tls = tls_of_chain(&mesh, &chain, &key);
    let (status, _) = knock(at, tls.clone(), "GET /v1/status").await.unwrap();
    assert_eq!(status, 403);
    let shown = CertificateInfo::of_file(&stolen.join("issuer.crt")).unwrap();
    let body = format!(
        r#"{{"holder":"{}","certificate":"{}"}}"#,
        shown.identity, shown.fingerprint
    );
    mesh.ask_ok("a", "POST", "/v1/revocations", &body).await;
    wait_until("what it signed to be revoked", LIMIT, async || {
        knock(at, tls.clone(), "GET /v1/status").await.is_err()
    })
    .await;
    // It signs nothing more that counts, and says so; renewed it does.
    invite(&mesh, "a", "dune", '1').await;
    let (_, request) = new_key();
    let (code, why) = join(&mesh, "a", ("dune", '1'), &request).await.unwrap_err();
    assert_eq!(code, Code::Unimplemented, "{why}");
    assert!(why.contains("weft cert renew"), "{why}");
    rotation::renew(&mesh.path().join("ca"), &stolen).unwrap();
    join(&mesh, "a", ("dune", '1'), &request).await.unwrap();
    mesh.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_joined_stays_while_the_authority_is_replaced() {
    let mesh = start(&["a"], &["a"]).await;
    let (ca, lead) = (mesh.path().join("ca"), mesh.path().join("lead-a"));
    invite(&mesh, "a", "dune", '1').await;
    let (key, request) = new_key();
    let joined = join(&mesh, "a", ("dune", '1'), &request).await.unwrap();
    keep(&mesh, &joined.chain, &key, "agent-dune");
    let own = || Credentials::load(&mesh.path().join("agent-dune")).unwrap();
    assert!(own().is_of_who_signs());
    let opens = async |who: &str| {
        let channel = mesh.channel(who, "a");
        request_by(channel, "POST", "/weft.agent.v1.LeadDoor/Follow")
            .await
            .is_ok()
    };
    rotation::prepare(&ca).unwrap();
    let trust = |dir: &str| {
        fs::copy(ca.join("ca.crt"), mesh.path().join(dir).join("ca.crt")).unwrap();
    };
    trust("lead-a");
    trust("agent-dune");
    rotation::switch(&ca).unwrap();
    trust("agent-dune");
    // The new authority signs, and the lead by the old one: both count.
    assert!(!own().is_of_who_signs());
    assert!(opens("agent-dune").await);
    rotation::renew(&ca, &lead).unwrap();
    let renewed = wait_for_renewal(&mesh, "agent-dune").await;
    own()
        .replace(renewed.1.chain.into(), renewed.0.into())
        .unwrap();
    assert!(own().is_of_who_signs());
    // Certificates of the old CA are rejected once it is retired.
    keep(&mesh, &joined.chain, &key, "agent-old");
    rotation::retire(&ca).unwrap();
    trust("lead-a");
    wait_until("the old one to be refused", LIMIT, async || {
        !opens("agent-old").await
    })
    .await;
    assert!(opens("agent-dune").await);
    mesh.end().await;
}

/// Asks until what is signed is of the authority that signs now: the lead takes its new files within seconds.
async fn wait_for_renewal(mesh: &TestMesh, who: &str) -> (String, Certificate) {
    let mut renewed = None;
    // A cluster is known with its first stream.
    let _agent = TestAgent::open(mesh, "a", "dune", None).await;
    wait_until("a certificate of the new authority", LIMIT, async || {
        let (key, request) = new_key();
        let mut client = RenewDoorClient::new(mesh.channel(who, "a"));
        match client
            .renew(RenewRequest {
                request,
                keeps_issue_time: false,
            })
            .await
        {
            Ok(answer) => {
                renewed = Some((key, answer.into_inner()));
                true
            }
            Err(status) => {
                println!("{status}");
                false
            }
        }
    })
    .await;
    renewed.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_left_is_shut_out_and_may_join_again() {
    let mesh = start(&["a"], &["a"]).await;
    let enter = async |digit: char| {
        let (status, text) = invite(&mesh, "a", "dune", digit).await;
        assert_eq!(status, StatusCode::OK, "{text}");
        let (key, request) = new_key();
        let joined = join(&mesh, "a", ("dune", digit), &request).await.unwrap();
        // The folder of its agent is another machine's.
        let _ = fs::remove_dir_all(mesh.path().join("agent-dune"));
        keep(&mesh, &joined.chain, &key, "agent-dune");
        TestAgent::open(&mesh, "a", "dune", None).await.0
    };
    let clusters = async || mesh.list::<Cluster>("a", "/v1/clusters").await;
    let change = async |method: &str, rest: &str| {
        let path = format!("/v1/clusters/dune{rest}");
        let text = mesh.ask_ok("a", method, &path, "").await;
        serde_json::from_str::<Changed>(&text).unwrap().changed
    };
    let mut agent = enter('1').await;
    assert!(change("POST", "/leave").await);
    assert!(!change("POST", "/leave").await, "it goes on where it was");
    let leaving = clusters().await.remove(0);
    assert!(leaving.leaving_since_ms.is_some() && leaving.drained_since_ms.is_some());
    assert!(change("DELETE", "/drain").await, "it stays after all");
    assert_eq!(clusters().await[0].leaving_since_ms, None);
    assert!(change("POST", "/leave").await);

    revoke(&mesh, "a", r#"{"holder":"weft://demo/agent/dune"}"#).await;
    wait_until("its stream to end", LIMIT, async || agent.has_ended().await).await;
    assert!(TestAgent::follow(&mesh, "a", "dune", None).await.is_err());
    wait_until("it to be lost", LIMIT, async || {
        clusters().await[0].state == "lost"
    })
    .await;
    assert!(change("DELETE", "").await);
    assert!(clusters().await.is_empty());
    let (status, _) = mesh.ask("a", "POST", "/v1/clusters/dune/leave", "").await;
    assert_eq!(status, StatusCode::NOT_FOUND);

    let _agent = enter('2').await;
    let back = clusters().await.remove(0);
    assert_eq!((back.name.as_str(), back.leaving_since_ms), ("dune", None));
    mesh.end().await;
}
