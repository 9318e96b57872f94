//! Parsed certificates, and the rule for who may sign them.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustls::{CommonState, Error};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde::{Deserialize, Serialize};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{
    error::{IdentityError, file_error},
    fingerprint,
    role::{Identity, Role},
    twin,
};

/// Certificates begin this long before they are issued, because clocks differ.
pub const BACKDATED: Duration = Duration::from_secs(300);

/// Enough of a certificate to check later whether it is revoked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationKey {
    /// Its holder ([`Identity::holder`]).
    pub holder: String,
    /// The SHA-256 of its DER form, in hexadecimal digits.
    pub fingerprint: String,
    /// Milliseconds since the Unix epoch.
    pub issued_ms: u64,
}

/// A certificate's identity, fingerprint and validity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    pub identity: Identity,
    /// The SHA-256 of its DER form, in hexadecimal digits.
    pub fingerprint: String,
    /// The fingerprint of its [`twin`], if it has one.
    pub(super) twin: Option<String>,
    /// Issue time, [`BACKDATED`] after the start of validity; milliseconds since the Unix epoch.
    pub issued_ms: u64,
    /// Milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// The presented chain, leaf first; empty unless it was presented on a connection.
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The presented intermediates. Revoking one revokes this certificate too.
    pub(super) signers: Vec<CertificateInfo>,
}

impl CertificateInfo {
    /// Parses a certificate without verifying it.
    ///
    /// # Errors
    /// When it cannot be parsed, or does not name exactly one identity.
    pub fn of_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let identity = Identity::of_certificate(certificate)?;
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|error| IdentityError::Certificate(error.to_string()))?;
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
        let validity = parsed.validity();
        let backdated = i64::try_from(BACKDATED.as_secs()).unwrap_or(0);
        Ok(Self {
            identity,
            fingerprint: fingerprint(certificate),
            twin: twin::of(certificate).map(|it| fingerprint(&it)),
            issued_ms: ms(validity.not_before.timestamp().saturating_add(backdated)),
            expires_ms: ms(validity.not_after.timestamp()),
            chain: Vec::new(),
            signers: Vec::new(),
        })
    }

    /// The organisational unit in the subject of a certificate that its holder may not renew at a lead.
    pub const NOT_RENEWABLE: &str = "not renewable";

    /// True if a lead signed this presented certificate, and did not mark it as [`Self::NOT_RENEWABLE`].
    #[must_use]
    pub fn is_renewable(&self) -> bool {
        self.is_signed_by_a_lead() && !self.is_for_kubernetes()
    }

    /// True if this presented certificate is marked as [`Self::NOT_RENEWABLE`], as those of Kubernetes nodes are.
    #[must_use]
    pub fn is_for_kubernetes(&self) -> bool {
        let leaf = self.chain.first().map(|it| X509Certificate::from_der(it));
        leaf.and_then(Result::ok).is_some_and(|(_, leaf)| {
            let mut units = leaf.subject().iter_organizational_unit();
            units.any(|it| it.as_str() == Ok(Self::NOT_RENEWABLE))
        })
    }

    /// Parses a chain, leaf first. The earliest expiry in the chain applies.
    ///
    /// # Errors
    /// As [`CertificateInfo::of_certificate`], and when there is none.
    pub fn of_chain(chain: &[CertificateDer<'_>]) -> Result<Self, IdentityError> {
        let (own, others) = chain.split_first().ok_or(IdentityError::Count(0))?;
        let own = Self::of_certificate(own)?;
        // A certificate without an identity cannot be a signer: see `verify`.
        let signers: Vec<_> = others
            .iter()
            .filter_map(|it| Self::of_certificate(it).ok())
            .collect();
        let ends = signers.iter().map(|signer| signer.expires_ms);
        Ok(Self {
            expires_ms: ends.fold(own.expires_ms, u64::min),
            chain: chain
                .iter()
                .cloned()
                .map(CertificateDer::into_owned)
                .collect(),
            signers,
            ..own
        })
    }

    /// Reads the chain in a file, PEM.
    ///
    /// # Errors
    /// As [`CertificateInfo::of_chain`], and when the file cannot be read.
    pub fn of_file(path: &Path) -> Result<Self, IdentityError> {
        Self::of_chain(&certificates(path)?)
    }

    /// Parses the peer's chain.
    ///
    /// # Errors
    /// As [`CertificateInfo::of_certificate`], and when it showed nothing.
    pub fn of_peer(session: &CommonState) -> Result<Self, IdentityError> {
        Self::of_chain(session.peer_certificates().unwrap_or_default())
    }

    /// The revocation keys of this certificate and its signers.
    #[must_use]
    pub fn marks(&self) -> Vec<RevocationKey> {
        let all = std::iter::once(self).chain(&self.signers);
        let marks = all.flat_map(|shown| {
            shown.fingerprints().map(|fingerprint| RevocationKey {
                holder: shown.identity.holder(),
                fingerprint: fingerprint.clone(),
                issued_ms: shown.issued_ms,
            })
        });
        marks.collect()
    }

    /// The fingerprints of all its valid forms.
    pub(super) fn fingerprints(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.fingerprint).chain(&self.twin)
    }

    /// Whether the presented chain has a lead as intermediate.
    #[must_use]
    pub fn is_signed_by_a_lead(&self) -> bool {
        !self.signers.is_empty()
    }

    /// Remaining lifetime; zero after expiry.
    #[must_use]
    pub fn expires_in(&self) -> Duration {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Duration::from_millis(self.expires_ms).saturating_sub(now.unwrap_or_default())
    }
}

pub(crate) fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|source| file_error(path, source))
}

/// Verifies with `by` a certificate that came with the intermediates `others`. The CA may sign any role, a lead only
/// agents and nodes.
pub(crate) fn vouched<T>(
    certificate: &CertificateDer<'_>,
    others: &[CertificateDer<'_>],
    by: impl Fn(&[CertificateDer<'_>]) -> Result<T, Error>,
) -> Result<T, Error> {
    match by(&[]) {
        Err(_) if !others.is_empty() => {
            let verified = by(others)?;
            check_signer(certificate, others)?;
            Ok(verified)
        }
        direct => direct,
    }
}

/// Checks that the intermediate may sign this certificate.
fn check_signer(
    certificate: &CertificateDer<'_>,
    others: &[CertificateDer<'_>],
) -> Result<(), Error> {
    let shown = |certificate| {
        CertificateInfo::of_certificate(certificate)
            .map_err(|error| Error::General(error.to_string()))
    };
    let [signer] = others else {
        let count = others.len();
        let error =
            format!("the chain has {count} intermediate certificates: at most one is allowed");
        return Err(Error::General(error));
    };
    let (identity, signer) = (shown(certificate)?.identity, shown(signer)?.identity);
    let may = matches!(signer.role, Role::Lead { .. })
        && signer.mesh == identity.mesh
        && matches!(identity.role, Role::Agent { .. } | Role::Node { .. });
    if may {
        return Ok(());
    }
    let error =
        format!("{signer} may not sign certificates for {identity}: only for agents and nodes");
    Err(Error::General(error))
}
