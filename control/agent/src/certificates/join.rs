//! Exchanges a join token for the certificate of an agent or of a node.
//!
//! ```text
//!  key, request --> OUT/join.key join.csr (0600)     kept until it has worked: asked again, it is the same request
//!  lead, known by the authority that the string names --Join--> the certificate
//!  checked --> OUT/tls.crt tls.key ca.crt
//! ```
//!
//! A lead is trusted only if it presents an authority whose SHA-256 is in the join string.

use std::{
    error::Error,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use control_api::join::{
    ALPN, JoinDoorClient, JoinRequest, JoinString, Joined, MESSAGE_LIMIT, NoJoinString,
    NodeJoinRequest, UnsealRequest,
};
use netmanager_api::{backoff, causes::chain, dial::HostPort};
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};
use weft_identity::{
    Identity, IdentityError, KeyRequest, RevokedList, Role, check_secret_mode,
    client_by_fingerprints,
    files::{Files, existing, write_new},
    fingerprint,
};

pub use self::member::{certify_node, node_status};
use crate::connector::{TlsLeadConnector, connect};

mod member;

/// Request timeout; includes the lead's log write.
const ANSWER: Duration = Duration::from_secs(15);
/// Total time for retries after transient failures.
const PATIENCE: Duration = Duration::from_secs(30);
/// Total time for retries while leads close the connection. Each serves eight joins of one address at a time, and
/// hundreds of sites may share a carrier's NAT.
const BUSY_PATIENCE: Duration = Duration::from_secs(120);
/// The pause between two rounds doubles from this to [`MAX_PAUSE`], and is jittered.
const PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(4);

/// The command line of `weft agent join`. The string is read from standard input, where no other user sees it.
#[derive(Clone, Debug, clap::Args)]
pub struct JoinArgs {
    /// The output directory for tls.crt, tls.key and ca.crt.
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
}

/// A cluster that has joined.
#[derive(Clone, Debug)]
pub struct Member {
    /// The identity in the new certificate.
    pub identity: Identity,
    pub leads: Vec<HostPort>,
}

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(transparent)]
    Form(#[from] NoJoinString),
    /// There is a certificate already.
    #[error("{} exists already: choose another folder", .0.display())]
    Exists(PathBuf),
    #[error("failed to {action} {}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to generate a TLS private key for this host")]
    Key(#[source] rcgen::Error),
    #[error("invalid TLS credentials for this host")]
    Credentials(#[from] IdentityError),
    /// The certificate names another identity.
    #[error("the lead issued a certificate for an unexpected identity: {0}")]
    Other(Identity),
    /// The leads refuse it.
    #[error("lead {lead}: {why}")]
    Refused { lead: HostPort, why: String },
    /// No lead served.
    #[error(
        "no lead let this host join:{0}\nif a lead is out of reach, start it and open its port to this host; then try again"
    )]
    Nobody(String),
    #[error(
        "no lead answered:{0}\nif a lead is out of reach, start it and open its port to this host"
    )]
    Unanswered(String),
}

enum Attempt {
    Done(Joined),
    /// Permanent: every lead would refuse.
    Refused(String),
    /// Another lead or a later attempt may succeed.
    Failed {
        why: String,
        /// The time since the first attempt for which a retry is worthwhile.
        patience: Duration,
    },
}

/// Joins, and writes the credentials.
pub async fn join(string: &str, out: &Path) -> Result<Member, JoinError> {
    let string: JoinString = string.parse()?;
    if let Some(path) = existing(out) {
        return Err(JoinError::Exists(path));
    }
    let identity = redeem(&string, None, out).await?;
    Ok(Member {
        identity,
        leads: string.leads,
    })
}

/// Uses the token for the certificate of `node`, or of the agent. Replaces the credentials in `out`.
pub async fn redeem(
    string: &JoinString,
    node: Option<&str>,
    out: &Path,
) -> Result<Identity, JoinError> {
    let pending = Pending::open(out, string)?;
    let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
    let tls = client_by_fingerprints(string.authorities.clone(), &[ALPN], is_lead)?;
    let request = JoinRequest {
        cluster: string.cluster.to_string(),
        secret: string.secret.clone(),
        request: pending.made.request.clone(),
    };
    let joined = ask_all(&string.leads, &request, node, &tls).await?;
    let files = Files {
        chain: joined.chain.into(),
        key: pending.made.key.clone().into(),
        authorities: known(&joined.authorities, string).into(),
    };
    let identity = files.check()?.identity;
    let cluster = request.cluster;
    let role = match node.map(str::to_owned) {
        Some(node) => Role::Node { cluster, node },
        None => Role::Agent { cluster },
    };
    if identity.role != role {
        return Err(JoinError::Other(identity));
    }
    files.replace(out)?;
    pending.forget();
    Ok(identity)
}

/// Fetches the encrypted CA that the token's invitation holds. The leads hand it out once.
pub async fn fetch_sealed_ca(string: &JoinString) -> Result<String, JoinError> {
    let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
    let tls = client_by_fingerprints(string.authorities.clone(), &[ALPN], is_lead)?;
    let connector = TlsLeadConnector {
        tls,
        revoked: RevokedList::default(),
    };
    let ask = async |channel| {
        JoinDoorClient::new(channel)
            .unseal(UnsealRequest {
                secret: string.secret.clone(),
            })
            .await
    };
    Ok(member::ask_any(connector, &string.leads, ask).await?.sealed)
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> JoinError + use<> {
    let path = path.to_owned();
    move |source| JoinError::File {
        action,
        path,
        source,
    }
}

/// Filters PEM authorities down to those that the join string pins.
fn known(authorities: &str, string: &JoinString) -> String {
    const END: &str = "-----END CERTIFICATE-----";
    let is_named = |pem: &&str| {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes());
        certificate.is_ok_and(|it| string.authorities.contains(&fingerprint(&it)))
    };
    let pieces = authorities.split_inclusive(END);
    let named: Vec<_> = pieces.filter(is_named).map(str::trim).collect();
    named.iter().map(|pem| format!("{pem}\n")).collect()
}

async fn ask_all(
    leads: &[HostPort],
    request: &JoinRequest,
    node: Option<&str>,
    tls: &Arc<ClientConfig>,
) -> Result<Joined, JoinError> {
    let (started, mut pause) = (Instant::now(), PAUSE);
    loop {
        let mut failures = String::new();
        let mut longest = Duration::ZERO;
        for lead in leads {
            match ask(lead, request, node, tls.clone()).await {
                Attempt::Done(joined) => return Ok(joined),
                Attempt::Refused(why) => {
                    return Err(JoinError::Refused {
                        lead: lead.clone(),
                        why,
                    });
                }
                Attempt::Failed { why, patience } => {
                    longest = longest.max(patience);
                    failures += &format!("\n  lead {lead}: {why}");
                }
            }
        }
        if started.elapsed() >= longest {
            return Err(JoinError::Nobody(failures));
        }
        sleep(backoff::jittered(pause, backoff::random())).await;
        pause = backoff::doubled(pause, MAX_PAUSE);
    }
}

async fn ask(
    lead: &HostPort,
    request: &JoinRequest,
    node: Option<&str>,
    tls: Arc<ClientConfig>,
) -> Attempt {
    let lines = TlsLeadConnector {
        tls,
        revoked: RevokedList::default(),
    };
    let channel = match connect(lead, Arc::new(lines)).await {
        Ok(channel) => channel,
        Err(error) => {
            return Attempt::Failed {
                why: chain(&error),
                patience: match is_closed(&error) {
                    true => BUSY_PATIENCE,
                    false => Duration::ZERO,
                },
            };
        }
    };
    let mut client = JoinDoorClient::new(channel).max_decoding_message_size(MESSAGE_LIMIT);
    let join = request.clone();
    let asked = async {
        match node.map(str::to_owned) {
            Some(node) => client.join_node(NodeJoinRequest { node, join }).await,
            None => client.join(join).await,
        }
    };
    match timeout(ANSWER, asked).await {
        Ok(Ok(joined)) => Attempt::Done(joined.into_inner()),
        Ok(Err(status)) => refused(&status),
        Err(_) => Attempt::Failed {
            why: format!("no answer within {ANSWER:?}"),
            patience: PATIENCE,
        },
    }
}

/// True if the peer has accepted the connection and closed it, as a lead does at its limits.
fn is_closed(error: &(dyn Error + 'static)) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    let causes = std::iter::successors(Some(error), |it| (*it).source());
    let mut kinds = causes.filter_map(|it| Some(it.downcast_ref::<io::Error>()?.kind()));
    kinds.any(|it| matches!(it, BrokenPipe | ConnectionReset | UnexpectedEof))
}

fn refused(status: &Status) -> Attempt {
    let why = status.message().to_owned();
    let patience = match status.code() {
        // Only a broken connection has a source; a lead's answer has none.
        _ if status.source().is_some() => BUSY_PATIENCE,
        Code::Unimplemented => Duration::ZERO,
        Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::InvalidArgument
        | Code::ResourceExhausted => return Attempt::Refused(why),
        _ => PATIENCE,
    };
    Attempt::Failed { why, patience }
}

/// A request stored for retries: its response may get lost, and a token is valid for one request only.
struct Pending {
    made: KeyRequest,
    key: PathBuf,
    request: PathBuf,
}

impl Pending {
    /// Loads the earlier request from `out`, or creates one and stores it before any lead is contacted.
    fn open(out: &Path, string: &JoinString) -> Result<Self, JoinError> {
        let (key, request) = (out.join("join.key"), out.join("join.csr"));
        let made = if request.exists() {
            check_secret_mode(&key)?;
            KeyRequest {
                key: fs::read_to_string(&key).map_err(file_error("read", &key))?,
                request: fs::read_to_string(&request).map_err(file_error("read", &request))?,
            }
        } else {
            let made = KeyRequest::new(string.cluster.as_str()).map_err(JoinError::Key)?;
            fs::create_dir_all(out).map_err(file_error("make", out))?;
            // A key without a request file was never used.
            match fs::remove_file(&key) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(file_error("remove", &key)(error));
                }
                _ => {}
            }
            write_new(&key, made.key.as_bytes(), 0o600).map_err(file_error("write", &key))?;
            write_new(&request, made.request.as_bytes(), 0o600)
                .map_err(file_error("write", &request))?;
            made
        };
        Ok(Self { made, key, request })
    }

    /// Removes the files after a successful join.
    fn forget(self) {
        for path in [self.request, self.key] {
            // A leftover file is useless to anyone but this machine.
            let _ = fs::remove_file(path);
        }
    }
}
