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
mod error;
pub mod files;
mod fingerprint;
mod label;
mod reload;
mod request;
mod revoked;
mod role;
mod twin;
mod verify;

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, WebPkiServerVerifier, danger::ServerCertVerifier},
    server::NoServerSessionStorage,
};
use tokio::time::Sleep;

pub use self::{
    access::Access,
    certificate::{BACKDATED, CertificateInfo, RevocationKey},
    error::IdentityError,
    fingerprint::{Fingerprint, fingerprint, fingerprint_of},
    label::{is_label, is_node_name},
    request::KeyRequest,
    revoked::{Revoked, RevokedList, VerifiedStream},
    role::{Identity, Role},
};
use self::{
    certificate::{certificates, provider},
    files::check_key_mode,
    reload::{FullChainResolver, ReloadingCredentials},
    verify::{Chain, ClientCheck, PinCheck, ServerCheck},
};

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
