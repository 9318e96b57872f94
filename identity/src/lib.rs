//! Certificate identities, and the TLS configuration of all servers and clients.
//!
//! A certificate names exactly one identity, as a URI in its subject alternative names:
//!
//! ```text
//!  weft://<mesh>/lead/<name>    weft://<mesh>/agent/<cluster>    weft://<mesh>/relay/<name>
//!  weft://<mesh>/node/<cluster>/<node>    weft://<mesh>/user/<name>[/<access>]
//! ```
//!
//! Both ends of a connection present a certificate signed by the mesh's CA. A lead with a signing certificate may also
//! sign for agents and nodes. Each server decides which roles it admits. Verification covers the chain, the mesh and
//! the role but not the host name, so an address can change without a new certificate. Session resumption is off,
//! because it would skip verification. This crate does *not* issue certificates.
#![forbid(unsafe_code)]

mod access;
mod certificate;
pub mod files;
mod reload;
mod request;
mod revoked;
mod twin;
mod verify;

use std::{
    collections::BTreeSet, fmt, fs, io, path::Path, str::FromStr, sync::Arc, time::Duration,
};

use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier},
    server::NoServerSessionStorage,
};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use tokio::time::Sleep;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

pub use self::{
    access::Access,
    certificate::{BACKDATED, CertificateInfo, RevocationKey, VerifiedStream},
    request::KeyRequest,
    revoked::{Revoked, RevokedList},
};
use self::{
    reload::{FullChainResolver, ReloadingCredentials},
    verify::{Chain, ClientCheck, PinCheck, ServerCheck},
};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A member of the Raft group.
    Lead {
        name: String,
    },
    Agent {
        cluster: String,
    },
    Node {
        cluster: String,
        node: String,
    },
    /// A relay that runs without a lead.
    Relay {
        name: String,
    },
    /// A person or a tool at the control API.
    User {
        name: String,
        access: Access,
    },
}

/// A role in a mesh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    pub mesh: String,
    pub role: Role,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mesh = &self.mesh;
        match &self.role {
            Role::Lead { name } => write!(f, "weft://{mesh}/lead/{name}"),
            Role::Agent { cluster } => write!(f, "weft://{mesh}/agent/{cluster}"),
            Role::Node { cluster, node } => write!(f, "weft://{mesh}/node/{cluster}/{node}"),
            Role::Relay { name } => write!(f, "weft://{mesh}/relay/{name}"),
            Role::User { name, access } => {
                write!(f, "weft://{mesh}/user/{name}")?;
                match access {
                    Access::Admin => Ok(()),
                    access => write!(f, "/{access}"),
                }
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Not one of the five forms.
    #[error(
        "{0:?} is not an identity: expected weft://MESH/(lead|agent|relay|user)/NAME or weft://MESH/node/CLUSTER/NODE"
    )]
    Form(String),
    #[error(
        "{0:?} is not an access level: expected viewer, deployer/NAMESPACE[/NAMESPACE...], operator/CLUSTER or admin"
    )]
    Access(String),
    /// The certificate names no identity, or several.
    #[error(
        "the certificate names {0} identities: expected exactly one weft:// URI in its subject alternative names"
    )]
    Count(usize),
    #[error("the certificate cannot be read: {0}; copy it again, or issue a new one")]
    Certificate(String),
    /// A file cannot be read as PEM.
    #[error("failed to read {path}")]
    File {
        path: String,
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    #[error("failed to write {path}")]
    Write {
        path: String,
        #[source]
        source: io::Error,
    },
    /// A private key that others may read.
    #[error("{path} is readable by others (mode {mode:o}): chmod 600 {path}")]
    KeyMode { path: String, mode: u32 },
    /// TLS refuses the key or the certificates.
    #[error(
        "the key and certificates cannot be used for TLS (take tls.crt, tls.key and ca.crt from one weft cert issue, or join the host again)"
    )]
    Tls(#[source] rustls::Error),
    /// The new credentials belong to a different identity.
    #[error(
        "the new certificate is for {is}, but this process runs as {was}: start another process for another identity"
    )]
    Changed { was: String, is: String },
    /// The new credentials fail verification against their own CAs.
    #[error(
        "the new certificate is not signed by a trusted CA (ca.crt); copy the mesh's current ca.crt here, and check the clock"
    )]
    Own(#[source] rustls::Error),
    /// The CA is unusable.
    #[error("the certificate authority is unusable: {0}")]
    Authority(String),
}

/// Whether `name` may stand in an identity: an RFC 1123 label, 1 to 63 of `a-z 0-9 -`, no hyphen at the ends.
#[must_use]
pub fn is_label(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && !name.starts_with('-')
        && !name.ends_with('-')
        && name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

/// Whether `name` may be a node's: labels with dots between them, 253 characters at the most (RFC 1123, as in Kubernetes).
#[must_use]
pub fn is_node_name(name: &str) -> bool {
    name.len() <= 253 && name.split('.').all(is_label)
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let form = || IdentityError::Form(text.to_owned());
        let rest = text.strip_prefix("weft://").ok_or_else(form)?;
        let parts: Vec<&str> = rest.split('/').collect();
        let (node, labels) = match parts[..] {
            [_, "node", _, node] => (node, &parts[..3]),
            _ => ("node", &parts[..]),
        };
        if !is_node_name(node) || !labels.iter().all(|part| is_label(part)) {
            return Err(form());
        }
        let (mesh, role) = match parts[..] {
            [mesh, "lead", name] => (mesh, Role::Lead { name: name.into() }),
            [mesh, "relay", name] => (mesh, Role::Relay { name: name.into() }),
            [mesh, "agent", cluster] => (
                mesh,
                Role::Agent {
                    cluster: cluster.into(),
                },
            ),
            [mesh, "user", name, ref access @ ..] => {
                let access = match access.join("/").as_str() {
                    "" => Access::Admin,
                    // Keep the text form canonical: an admin's has no access suffix.
                    "admin" => return Err(form()),
                    access => access.parse()?,
                };
                (
                    mesh,
                    Role::User {
                        name: name.into(),
                        access,
                    },
                )
            }
            [mesh, "node", cluster, node] => (
                mesh,
                Role::Node {
                    cluster: cluster.into(),
                    node: node.into(),
                },
            ),
            _ => return Err(form()),
        };
        Ok(Self {
            mesh: mesh.to_owned(),
            role,
        })
    }
}

impl Identity {
    /// The identity without a user's access level.
    #[must_use]
    pub fn holder(&self) -> String {
        match &self.role {
            Role::User { name, .. } => format!("weft://{}/user/{name}", self.mesh),
            _ => self.to_string(),
        }
    }

    /// The identity that a certificate names.
    ///
    /// # Errors
    /// When the certificate cannot be parsed, or does not name exactly one identity.
    pub fn of_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|error| IdentityError::Certificate(error.to_string()))?;
        let names = parsed
            .subject_alternative_name()
            .map_err(|error| IdentityError::Certificate(error.to_string()))?;
        let uris: Vec<&str> = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(|name| match name {
                GeneralName::URI(uri) if uri.starts_with("weft://") => Some(*uri),
                _ => None,
            })
            .collect();
        match uris[..] {
            [uri] => uri.parse(),
            _ => Err(IdentityError::Count(uris.len())),
        }
    }
}

/// A process's key, certificate chain and trusted CAs, for use as client and as server.
#[derive(Debug)]
pub struct Credentials {
    pub identity: Identity,
    held: Arc<ReloadingCredentials>,
    revoked: RevokedList,
}

impl Credentials {
    /// Reads `tls.crt` (own certificate first), `tls.key` (mode 0600) and `ca.crt` from `dir`.
    ///
    /// # Errors
    /// When a file is missing, not PEM, or the key is readable by others, or not the certificate's.
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        let held = Arc::new(ReloadingCredentials::load(dir)?);
        Ok(Self {
            identity: held.identity(),
            revoked: RevokedList::of(held.clone()),
            held,
        })
    }

    /// Reloads changed files of the same identity within seconds. All TLS configurations built from these credentials
    /// use them for later handshakes, and peers whose CA was removed are disconnected. Runs until dropped.
    ///
    /// `sleep` pauses between polls, so that a daemon can align them with its other timers.
    pub fn follow(
        &self,
        sleep: fn(Duration) -> Sleep,
    ) -> impl Future<Output = ()> + Send + 'static {
        let held = self.held.clone();
        async move { held.follow(sleep).await }
    }

    /// Number of reloads. Connections opened before a reload still use the old certificate.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.held.generation()
    }

    /// This process's current certificate.
    #[must_use]
    pub fn shown(&self) -> CertificateInfo {
        self.held.current().shown().clone()
    }

    /// Replaces the certificate and key on disk with new ones of the same holder, for [`Credentials::follow`] to load.
    /// The CAs stay.
    ///
    /// # Errors
    /// When they are invalid, or a file cannot be written.
    pub fn replace(&self, chain: Vec<u8>, key: Vec<u8>) -> Result<(), IdentityError> {
        self.held.replace(chain, key)
    }

    /// Checks a certificate as [`Credentials::replace`] does, and writes nothing.
    ///
    /// # Errors
    /// When it is invalid or belongs to another holder.
    pub fn check_next(
        &self,
        chain: Vec<u8>,
        key: Vec<u8>,
    ) -> Result<CertificateInfo, IdentityError> {
        self.held.next(chain, key)?.check()
    }

    /// Whether this process's certificate chains to the signing CA, the first in `ca.crt`.
    #[must_use]
    pub fn is_of_who_signs(&self) -> bool {
        self.held.current().is_of_who_signs()
    }

    /// The revocation list of all servers and clients that use these credentials; initially empty.
    #[must_use]
    pub fn revoked(&self) -> RevokedList {
        self.revoked.clone()
    }

    /// Server configuration for mutual TLS. A client needs an unrevoked certificate from this mesh's CA with one
    /// identity of this mesh. The caller must check the role, using [`CertificateInfo::of_certificate`] on the peer's first
    /// certificate.
    ///
    /// # Errors
    /// When the key and the certificates do not belong together.
    pub fn server(&self, alpn: &[&[u8]]) -> Result<Arc<ServerConfig>, IdentityError> {
        self.server_for_renewals(alpn, Duration::ZERO)
    }

    /// Like [`Credentials::server`], but also accepts a renewable certificate that expired at most `grace` ago.
    ///
    /// # Errors
    /// When the key and the certificates do not belong together.
    pub fn server_for_renewals(
        &self,
        alpn: &[&[u8]],
        grace: Duration,
    ) -> Result<Arc<ServerConfig>, IdentityError> {
        let mesh = self.identity.mesh.clone();
        let mut verifier = ClientCheck::new(self.held.clone(), mesh, self.revoked.clone());
        verifier.grace = grace;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(IdentityError::Tls)?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(self.held.clone());
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }

    /// Server configuration without client certificates. The caller must authenticate clients itself.
    ///
    /// # Errors
    /// When the key and the certificates do not belong together.
    pub fn server_for_all(&self, alpn: &[&[u8]]) -> Result<Arc<ServerConfig>, IdentityError> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(IdentityError::Tls)?
            .with_no_client_auth()
            .with_cert_resolver(self.held.clone());
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }

    /// Like [`Credentials::server_for_all`], but also sends the CA certificates, for clients that know only a CA's
    /// fingerprint.
    ///
    /// # Errors
    /// When the key and the certificates do not belong together.
    pub fn server_that_introduces(
        &self,
        alpn: &[&[u8]],
    ) -> Result<Arc<ServerConfig>, IdentityError> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(IdentityError::Tls)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(FullChainResolver(self.held.clone())));
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }

    /// Client configuration. The server must satisfy `accept`.
    ///
    /// # Errors
    /// When the key and the certificates do not belong together.
    pub fn client(
        &self,
        alpn: &[&[u8]],
        accept: impl Fn(&Role) -> bool + Send + Sync + 'static,
    ) -> Result<Arc<ClientConfig>, IdentityError> {
        let chain = Chain::Held(self.held.clone());
        let mesh = self.identity.mesh.clone();
        let verifier = ServerCheck::new(chain, Some(mesh), self.revoked.clone(), Box::new(accept));
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(IdentityError::Tls)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(self.held.clone());
        config.resumption = Resumption::disabled();
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }
}

/// Client configuration without a client certificate. The server must chain to the CA in the file `ca` and satisfy
/// `accept`.
///
/// # Errors
/// When the file is no CA's certificate.
pub fn client_without_certificate(
    ca: &Path,
    alpn: &[&[u8]],
    accept: impl Fn(&Role) -> bool + Send + Sync + 'static,
) -> Result<Arc<ClientConfig>, IdentityError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca)? {
        roots.add(certificate).map_err(IdentityError::Tls)?;
    }
    let chain = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
        .build()
        .map_err(|error| IdentityError::Authority(error.to_string()))?;
    let chain = Chain::Fixed(chain);
    let verifier = ServerCheck::new(chain, None, RevokedList::default(), Box::new(accept));
    without_certificate(Arc::new(verifier), alpn)
}

/// Client configuration without a client certificate, pinned to CA fingerprints. The server must send one of these CAs,
/// be signed directly by it, and satisfy `accept`.
///
/// # Errors
/// When TLS cannot be set up.
pub fn client_by_fingerprints(
    pins: BTreeSet<String>,
    alpn: &[&[u8]],
    accept: impl Fn(&Role) -> bool + Send + Sync + 'static,
) -> Result<Arc<ClientConfig>, IdentityError> {
    let verifier = PinCheck::new(pins, Box::new(accept));
    without_certificate(Arc::new(verifier), alpn)
}

fn without_certificate(
    verifier: Arc<dyn ServerCertVerifier>,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, IdentityError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(IdentityError::Tls)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    Ok(Arc::new(config))
}

/// Checks that only its owner can read a secret file.
///
/// # Errors
/// When others may read it.
pub fn check_secret_mode(path: &Path) -> Result<(), IdentityError> {
    check_key_mode(path)
}

/// The name that every certificate of a mesh carries and every client asks for; the role is what is checked.
pub const SERVER_NAME: &str = "weft.internal";

/// The SHA-256 of `bytes` in hex: a certificate's fingerprint, or the stored form of a token.
#[must_use]
pub fn fingerprint(bytes: &[u8]) -> String {
    fingerprint_of(&[bytes])
}

/// The fingerprint of the concatenated `parts`.
#[must_use]
pub fn fingerprint_of(parts: &[&[u8]]) -> String {
    let mut fingerprint = Fingerprint::default();
    parts.iter().for_each(|part| fingerprint.0.update(part));
    fingerprint.finish()
}

/// Computes a fingerprint incrementally.
#[derive(Clone)]
pub struct Fingerprint(ring::digest::Context);

impl Default for Fingerprint {
    fn default() -> Self {
        Self(ring::digest::Context::new(&ring::digest::SHA256))
    }
}

impl io::Write for Fingerprint {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Fingerprint {
    #[must_use]
    pub fn finish(self) -> String {
        hex::encode(self.0.finish())
    }
}

/// The fingerprints of the certificates in a file, PEM, in their order.
///
/// # Errors
/// When it cannot be read, or holds none.
pub fn fingerprints_of_file(path: &Path) -> Result<Vec<String>, IdentityError> {
    let certificates = certificates(path)?;
    if certificates.is_empty() {
        return Err(IdentityError::Count(0));
    }
    Ok(certificates.iter().map(|it| fingerprint(it)).collect())
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn file_error(path: &Path, source: rustls_pki_types::pem::Error) -> IdentityError {
    IdentityError::File {
        path: path.display().to_string(),
        source,
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|source| file_error(path, source))
}

fn check_key_mode(path: &Path) -> Result<(), IdentityError> {
    use std::os::unix::fs::PermissionsExt;
    let Ok(metadata) = fs::metadata(path) else {
        return Ok(()); // The read that follows names the error.
    };
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 == 0 {
        Ok(())
    } else {
        Err(IdentityError::KeyMode {
            path: path.display().to_string(),
            mode,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_survives_its_text() {
        for text in [
            "weft://m/lead/a",
            "weft://m/agent/edge",
            "weft://m/node/edge/n-1",
            "weft://m/node/edge/ip-10-0-1-2.eu.compute.internal",
            "weft://m/relay/r",
            "weft://m/user/admin",
            "weft://m/user/ann/viewer",
            "weft://m/user/ann/deployer/bank/shop",
        ] {
            assert_eq!(text.parse::<Identity>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "weft://m/lead",
            "weft://m/lead/a/b",
            "weft://m/king/a",
            "weft://M/lead/a",
            "weft://m/lead/a.b",
            "weft://m/node/edge.b/n",
            "weft://m/node/edge/n..m",
            "http://m/lead/a",
            "weft://m/user/ann/admin",
            "weft://m/user/ann/king",
            "weft://m/user/ann/deployer",
            "weft://m/agent/ann/viewer",
        ] {
            assert!(text.parse::<Identity>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_certificate_names_exactly_one_identity() {
        let certificate = |uris: &[&str]| {
            let mut params = rcgen::CertificateParams::default();
            params.subject_alt_names = uris
                .iter()
                .map(|uri| rcgen::SanType::URI((*uri).try_into().unwrap()))
                .collect();
            let key = rcgen::KeyPair::generate().unwrap();
            params.self_signed(&key).unwrap().der().clone()
        };
        let one = certificate(&["weft://m/agent/edge", "spiffe://other/x"]);
        assert_eq!(
            Identity::of_certificate(&one).unwrap().to_string(),
            "weft://m/agent/edge"
        );
        assert!(matches!(
            Identity::of_certificate(&certificate(&[])),
            Err(IdentityError::Count(0))
        ));
        let two = certificate(&["weft://m/agent/a", "weft://m/agent/b"]);
        assert!(matches!(
            Identity::of_certificate(&two),
            Err(IdentityError::Count(2))
        ));
    }
}
