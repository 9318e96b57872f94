//! Verification of client and server certificates in the TLS handshake.
//!
//! ```text
//!  the chain leads to the mesh's CA, it has not expired --> it names one identity, of this mesh
//!      --> it is not revoked --> (client only) the server has the expected role
//! ```
//!
//! A certificate is signed by the CA, or by one lead acting as intermediate. A lead may sign only for agents and nodes;
//! otherwise a stolen lead key could create leads and admins.
//!
//! Rejections are logged with the certificate's identity, which is only a claim if the CA is foreign.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{verify_tls12_signature, verify_tls13_signature},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{
    certificate::{CertificateInfo, provider, vouched},
    fingerprint,
    reload::ReloadingCredentials,
    revoked::RevokedList,
    role::Role,
};

/// The checks that follow chain verification.
struct Check {
    /// `None` accepts any mesh name.
    mesh: Option<String>,
    revoked: RevokedList,
}

impl Check {
    fn shown(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
    ) -> Result<CertificateInfo, Error> {
        let chain: Vec<_> = [certificate].into_iter().chain(others).cloned().collect();
        let shown =
            CertificateInfo::of_chain(&chain).map_err(|error| Error::General(error.to_string()))?;
        let identity = &shown.identity;
        if let Some(own) = &self.mesh
            && identity.mesh != *own
        {
            let other = &identity.mesh;
            let error = format!(
                "{identity} is of mesh {other:?}, this is {own:?}; use the credentials and addresses of one mesh"
            );
            return Err(Error::General(error));
        }
        if self.revoked.holds(&shown) {
            return Err(Error::InvalidCertificate(CertificateError::Revoked));
        }
        Ok(shown)
    }
}

fn refused(certificate: &CertificateDer<'_>, error: &Error) {
    let claims = match CertificateInfo::of_certificate(certificate) {
        Ok(shown) => shown.identity.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::warn!(
        claims,
        %error,
        help = "if its holder is yours, check both clocks, and renew the certificate or join the host again",
        "refused a certificate presented by a TLS peer"
    );
}

/// Accepts a client whose certificate is of this mesh's CA, names one identity of this mesh and is not revoked.
pub(super) struct ClientCheck {
    held: Arc<ReloadingCredentials>,
    check: Check,
    /// The time after its expiry for which a certificate that its holder may renew is accepted.
    pub(super) grace: Duration,
}

impl ClientCheck {
    pub(super) fn new(held: Arc<ReloadingCredentials>, mesh: String, revoked: RevokedList) -> Self {
        let mesh = Some(mesh);
        Self {
            held,
            check: Check { mesh, revoked },
            grace: Duration::ZERO,
        }
    }

    /// The time at which to verify a chain: its last second, if it has expired within the grace.
    fn time_for(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> UnixTime {
        if self.grace.is_zero() {
            return now;
        }
        let shown = self.check.shown(certificate, others).ok();
        let is_member = |it: &CertificateInfo| {
            matches!(it.identity.role, Role::Agent { .. } | Role::Node { .. })
        };
        let ends = shown
            .filter(|it| is_member(it) && it.is_renewable())
            .map(|it| it.expires_ms / 1_000);
        let ends = ends.filter(|ends| {
            now.as_secs()
                .checked_sub(*ends)
                .is_some_and(|late| late <= self.grace.as_secs())
        });
        ends.map_or(now, |ends| {
            UnixTime::since_unix_epoch(Duration::from_secs(ends))
        })
    }
}

impl fmt::Debug for ClientCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientCheck")
            .field("mesh", &self.check.mesh)
            .finish_non_exhaustive()
    }
}

impl ClientCertVerifier for ClientCheck {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // No hints: a client has only one certificate, and the trusted CAs may change at any time.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let clients = self.held.current().clients.clone();
        let now = self.time_for(end_entity, intermediates, now);
        let by =
            |others: &[CertificateDer<'_>]| clients.verify_client_cert(end_entity, others, now);
        let verified = vouched(end_entity, intermediates, by).and_then(|verified| {
            self.check.shown(end_entity, intermediates)?;
            Ok(verified)
        });
        verified.inspect_err(|error| refused(end_entity, error))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.held
            .current()
            .clients
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.held
            .current()
            .clients
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.held.current().clients.supported_verify_schemes()
    }
}

/// The CAs that a server is verified against.
pub(super) enum Chain {
    /// The process's current, reloadable CAs.
    Held(Arc<ReloadingCredentials>),
    Fixed(Arc<WebPkiServerVerifier>),
}

impl Chain {
    fn now(&self) -> Arc<WebPkiServerVerifier> {
        match self {
            Self::Held(held) => held.current().servers.clone(),
            Self::Fixed(chain) => chain.clone(),
        }
    }
}

/// Accepts a server whose chain leads to the mesh's CA, whose certificate is for
/// [`SERVER_NAME`](super::SERVER_NAME), is not revoked, and whose role the caller accepts.
pub(super) struct ServerCheck {
    chain: Chain,
    check: Check,
    accept: Box<dyn Fn(&Role) -> bool + Send + Sync>,
}

impl ServerCheck {
    pub(super) fn new(
        chain: Chain,
        mesh: Option<String>,
        revoked: RevokedList,
        accept: Box<dyn Fn(&Role) -> bool + Send + Sync>,
    ) -> Self {
        Self {
            chain,
            check: Check { mesh, revoked },
            accept,
        }
    }
}

impl fmt::Debug for ServerCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerCheck")
            .field("mesh", &self.check.mesh)
            .finish_non_exhaustive()
    }
}

impl ServerCertVerifier for ServerCheck {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let servers = self.chain.now();
        let by = |others: &[CertificateDer<'_>]| {
            servers.verify_server_cert(end_entity, others, server_name, ocsp_response, now)
        };
        let verified = vouched(end_entity, intermediates, by)?;
        let identity = self.check.shown(end_entity, intermediates)?.identity;
        if !(self.accept)(&identity.role) {
            return Err(Error::General(format!(
                "the peer is {identity}, which is not the expected identity; another of Weft's daemons answers there: correct the address and port"
            )));
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain
            .now()
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain
            .now()
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.now().supported_verify_schemes()
    }
}

/// Accepts a server that presents a CA with a pinned fingerprint, is signed directly by it, and has a role that the
/// caller accepts.
pub(super) struct PinCheck {
    pins: BTreeSet<String>,
    check: Check,
    accept: Box<dyn Fn(&Role) -> bool + Send + Sync>,
}

impl PinCheck {
    pub(super) fn new(
        pins: BTreeSet<String>,
        accept: Box<dyn Fn(&Role) -> bool + Send + Sync>,
    ) -> Self {
        let check = Check {
            mesh: None,
            revoked: RevokedList::default(),
        };
        Self {
            pins,
            check,
            accept,
        }
    }
}

impl fmt::Debug for PinCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PinCheck")
            .field("pins", &self.pins)
            .finish_non_exhaustive()
    }
}

impl ServerCertVerifier for PinCheck {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut roots = RootCertStore::empty();
        for authority in others {
            if self.pins.contains(&fingerprint(authority)) {
                roots.add(authority.clone().into_owned())?;
            }
        }
        if roots.is_empty() {
            let known: Vec<_> = self.pins.iter().map(String::as_str).collect();
            return Err(Error::General(format!(
                "it does not show the expected authority (SHA-256 {}); make a new join string on this mesh, and exempt the leads from any proxy that intercepts TLS",
                known.join(", ")
            )));
        }
        let chain = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        let verified =
            chain.verify_server_cert(end_entity, &[], server_name, ocsp_response, now)?;
        let identity = self.check.shown(end_entity, &[])?.identity;
        if (self.accept)(&identity.role) {
            return Ok(verified);
        }
        Err(Error::General(format!(
            "the peer is {identity}, which is not the expected identity; another of Weft's daemons answers there: correct the address and port"
        )))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = provider().signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signed, &algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = provider().signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests;
