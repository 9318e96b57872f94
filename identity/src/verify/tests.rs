use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustls::{
    ClientConfig, ClientConnection, Connection, Error, HandshakeKind, ServerConfig,
    ServerConnection, client::Resumption, server::ServerSessionMemoryCache,
};
use tokio::io::AsyncWriteExt;
use weft_testkit::authority::Authority;

use crate::{
    CertificateInfo, Credentials, Revoked, RevokedList, Role, SERVER_NAME, VerifiedStream,
};

fn client(ca: &Authority) -> Arc<ClientConfig> {
    let own = Credentials::load(&ca.issue_files("agent/edge")).unwrap();
    own.revoked().set(Revoked {
        holders: [("weft://m/lead/stolen".to_owned(), u64::MAX)].into(),
        ..Revoked::default()
    });
    let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
    own.client(&[], is_lead).unwrap()
}

fn server(dir: &Path) -> Arc<ServerConfig> {
    Credentials::load(dir).unwrap().server(&[]).unwrap()
}

/// Runs a handshake in memory, up to and including any session tickets.
fn handshake(
    client: &Arc<ClientConfig>,
    server: &Arc<ServerConfig>,
) -> Result<HandshakeKind, Error> {
    let name = SERVER_NAME.try_into().unwrap();
    let mut from = Connection::from(ClientConnection::new(client.clone(), name)?);
    let mut to = Connection::from(ServerConnection::new(server.clone())?);
    while from.wants_write() {
        let mut flight = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut flight).unwrap();
        }
        let mut unread = &flight[..];
        while !unread.is_empty() {
            to.read_tls(&mut unread).unwrap();
            to.process_new_packets()?;
        }
        std::mem::swap(&mut from, &mut to);
    }
    Ok(from.handshake_kind().unwrap())
}

#[test]
fn a_client_checks_its_servers_chain_validity_mesh_revocation_and_role() {
    let (ca, foreign) = (Authority::new(), Authority::new());
    let client = client(&ca);
    handshake(&client, &server(&ca.issue_files("lead/a"))).unwrap();
    let expired = ca.forge("lead/a", "expired", |params| {
        params.not_after = (SystemTime::now() - Duration::from_secs(60)).into();
    });
    let other_mesh = ca.forge("lead/a", "other-mesh", |params| {
        let name = "weft://other/lead/a".try_into().unwrap();
        *params.subject_alt_names.last_mut().unwrap() = rcgen::SanType::URI(name);
    });
    for (dir, why) in [
        (foreign.issue_files("lead/a"), "BadSignature"),
        (expired, "expired"),
        (other_mesh, "is of mesh"),
        (ca.issue_files("lead/stolen"), "Revoked"),
        (ca.issue_files("node/edge/n1"), "not the expected identity"),
    ] {
        let error = handshake(&client, &server(&dir)).expect_err(why);
        assert!(error.to_string().contains(why), "{why}: {error}");
    }
}

#[test]
fn neither_side_resumes_a_session_even_if_the_other_would() {
    let ca = Authority::new();
    let (client, server) = (client(&ca), server(&ca.issue_files("lead/a")));
    let willing_client = || {
        let mut config = ClientConfig::clone(&client);
        config.resumption = Resumption::default();
        Arc::new(config)
    };
    let mut willing_server = ServerConfig::clone(&server);
    willing_server.session_storage = ServerSessionMemoryCache::new(256);
    willing_server.send_tls13_tickets = 2;
    let willing_server = Arc::new(willing_server);
    for (client, server, second) in [
        (&willing_client(), &willing_server, HandshakeKind::Resumed),
        (&willing_client(), &server, HandshakeKind::Full),
        (&client, &willing_server, HandshakeKind::Full),
    ] {
        let kinds = [(); 2].map(|()| handshake(client, server).unwrap());
        assert_eq!(kinds, [HandshakeKind::Full, second]);
    }
}

#[tokio::test]
async fn a_connection_carries_nothing_once_its_certificate_has_expired() {
    let ca = Authority::new();
    let valid = CertificateInfo::of_file(&ca.issue_files("user/ann").join("tls.crt")).unwrap();
    let mut expired = valid.clone();
    expired.expires_ms = 1_000;
    for (shown, is_open) in [(valid, true), (expired, false)] {
        let mut stream = VerifiedStream::new(Vec::new(), Arc::new(shown), RevokedList::default());
        assert_eq!(stream.write_all(b"x").await.is_ok(), is_open);
    }
}
