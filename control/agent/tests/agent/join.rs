//! Joining with a token, against a scripted lead.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use control_api::join::{
    ALPN, JoinRequest, JoinString, Joined, NodeJoinRequest,
    join_door_server::{JoinDoor, JoinDoorServer},
};
use rcgen::CertificateSigningRequestParams;
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_rustls::TlsAcceptor;
use tonic::{Request, Response, Status, transport::Server};
use weft_agent::certificates::join::{JoinError, Member, join};
use weft_identity::{Credentials, fingerprint, fingerprints_of_file};
use weft_testkit::authority::Authority;

use crate::fake::incoming;

/// Errors that the lead returns in order before it issues certificates.
type Script = Arc<Mutex<Vec<Status>>>;

/// A lead's join service.
struct FakeJoinService {
    signer: Authority,
    authorities: String,
    /// The identity that it issues certificates for.
    who: String,
    script: Script,
    asked: Arc<Mutex<Vec<JoinRequest>>>,
}

#[tonic::async_trait]
impl JoinDoor for FakeJoinService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<Joined>, Status> {
        let join_request = request.into_inner();
        self.asked.lock().unwrap().push(join_request.clone());
        if let Some(status) = self.script.lock().unwrap().pop() {
            return Err(status);
        }
        let csr = CertificateSigningRequestParams::from_pem(&join_request.request).unwrap();
        Ok(Response::new(Joined {
            chain: self.signer.sign(&self.who, &csr.public_key, |_| {}),
            authorities: self.authorities.clone(),
        }))
    }

    async fn unseal(
        &self,
        _: Request<control_api::join::UnsealRequest>,
    ) -> Result<Response<control_api::join::Sealed>, Status> {
        Err(Status::unimplemented("it makes no leads"))
    }

    async fn join_node(
        &self,
        request: Request<NodeJoinRequest>,
    ) -> Result<Response<Joined>, Status> {
        self.join(request.map(|it| it.join)).await
    }
}

struct Lead {
    authority: Authority,
    address: SocketAddr,
    script: Script,
    asked: Arc<Mutex<Vec<JoinRequest>>>,
    dir: tempfile::TempDir,
    server: JoinHandle<()>,
}

impl Drop for Lead {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Lead {
    /// Starts a lead that issues certificates for `who` and advertises `others` beside its own authority.
    async fn start(who: &str, others: &str) -> Self {
        let authority = Authority::new();
        let credentials: Credentials = authority.issue("lead/a");
        let tls = credentials.server_that_introduces(&[ALPN]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (script, asked) = (Script::default(), Arc::default());
        let service = FakeJoinService {
            signer: authority.delegate("lead/a"),
            authorities: format!("{others}{}", authority.certificate),
            who: who.to_owned(),
            script: script.clone(),
            asked: Arc::clone(&asked),
        };
        let tls = TlsAcceptor::from(tls);
        let server = tokio::spawn(async move {
            let served = Server::builder()
                .add_service(JoinDoorServer::new(service))
                .serve_with_incoming(incoming(listener, tls));
            served.await.unwrap();
        });
        Self {
            authority,
            address,
            script,
            asked,
            dir: tempfile::tempdir().unwrap(),
            server,
        }
    }

    fn out(&self) -> PathBuf {
        self.dir.path().join("edge")
    }

    fn string(&self) -> JoinString {
        let ca = self.dir.path().join("ca.crt");
        fs::write(&ca, &self.authority.certificate).unwrap();
        JoinString {
            cluster: "edge".parse().unwrap(),
            secret: "5".repeat(64),
            // The first does not answer.
            leads: vec!["127.0.0.1:1".parse().unwrap(), self.address.into()],
            authorities: fingerprints_of_file(&ca).unwrap().into_iter().collect(),
        }
    }

    async fn join(&self) -> Result<Member, JoinError> {
        join(&self.string().to_string(), &self.out()).await
    }
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_joins_has_credentials_and_believes_in_the_named_authorities_only() {
    let lead = Lead::start("agent/edge", &Authority::new().certificate).await;
    let member = lead.join().await.unwrap();
    assert_eq!(member.identity.to_string(), "weft://m/agent/edge");
    let out = lead.out();
    assert_eq!(names(&out), ["ca.crt", "tls.crt", "tls.key"]);
    let mode = fs::metadata(out.join("tls.key")).unwrap().permissions();
    assert_eq!(mode.mode() & 0o777, 0o600);
    let trusted = fingerprints_of_file(&out.join("ca.crt")).unwrap();
    assert_eq!(trusted, Vec::from_iter(lead.string().authorities));
    Credentials::load(&out).unwrap();
    assert!(matches!(lead.join().await, Err(JoinError::Exists(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_that_is_asked_again_is_the_same_request() {
    let lead = Lead::start("agent/edge", "").await;
    let refused = Status::permission_denied("the token has expired");
    *lead.script.lock().unwrap() = vec![refused, Status::unavailable("no leader")];
    // Transient errors are retried; refusals are reported.
    let error = lead.join().await.unwrap_err().to_string();
    assert!(error.contains("the token has expired"), "{error}");
    assert_eq!(names(&lead.out()), ["join.csr", "join.key"]);
    lead.join().await.unwrap();
    let asked = lead.asked.lock().unwrap().clone();
    assert_eq!(asked.len(), 3);
    assert!(asked.iter().all(|it| *it == asked[0]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_that_closes_the_connection_at_its_limit_is_asked_again() {
    let lead = Lead::start("agent/edge", "").await;
    let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut string = lead.string();
    string.leads = vec![front.local_addr().unwrap().into()];
    let address = lead.address;
    let limiter = tokio::spawn(async move {
        drop(front.accept().await.unwrap());
        let (mut near, _) = front.accept().await.unwrap();
        let mut far = tokio::net::TcpStream::connect(address).await.unwrap();
        tokio::io::copy_bidirectional(&mut near, &mut far).await
    });
    join(&string.to_string(), &lead.out()).await.unwrap();
    limiter.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lead_of_another_authority_is_not_even_asked() {
    let lead = Lead::start("agent/edge", "").await;
    let mut string = lead.string();
    string.authorities = [fingerprint(b"another")].into();
    let error = join(&string.to_string(), &lead.out()).await.unwrap_err();
    let error = error.to_string();
    assert!(error.contains("expected authority"), "{error}");
    assert!(
        lead.asked.lock().unwrap().is_empty(),
        "the token is not shown"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_that_is_not_this_cluster_s_or_nobody_s_agent_is_not_written() {
    for who in ["agent/fog", "node/edge/n1", "user/ann"] {
        let lead = Lead::start(who, "").await;
        let refused = lead.join().await.unwrap_err();
        let is_refused = matches!(refused, JoinError::Other(_) | JoinError::Credentials(_));
        assert!(is_refused, "{who}: {refused}");
        assert_eq!(names(&lead.out()), ["join.csr", "join.key"], "{who}");
    }
}
