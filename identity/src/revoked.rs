//! Certificate revocation, and connections that close when the peer's certificate becomes invalid.
//!
//! ```text
//!  leads' state --> RevokedList of every lead --> TLS of its server and of its calls
//!       '--> with the assignments --> RevokedList of every agent --> TLS of its node server and of its calls
//!                                          '--> on the node stream --> RevokedList of every node --> TLS of its calls
//! ```
//!
//! An entry revokes either one certificate by fingerprint, or all that were issued to a holder up to some time. The
//! latter lets a holder replace a lost certificate under the same name.

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::watch,
};

use super::{
    certificate::{CertificateInfo, RevocationKey},
    error::IdentityError,
    reload::ReloadingCredentials,
};

/// Grace period for requests in flight on a connection whose CA is no longer trusted.
const UNDER_WAY: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revoked {
    /// Per holder ([`Identity::holder`](super::Identity::holder)), the time up to which issued certificates are
    /// revoked, milliseconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub holders: BTreeMap<String, u64>,
    /// Certificates by fingerprint, with their holder.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub certificates: BTreeMap<String, String>,
}

impl Revoked {
    /// Whether this certificate or one of its signers is revoked.
    #[must_use]
    pub fn holds(&self, shown: &CertificateInfo) -> bool {
        // Fast path: this runs on every read.
        if self.is_empty() {
            return false;
        }
        let mut all = std::iter::once(shown).chain(&shown.signers);
        all.any(|it| {
            let holder = it.identity.holder();
            it.fingerprints()
                .any(|fingerprint| self.names(&holder, fingerprint, it.issued_ms))
        })
    }

    /// True if the certificate with these [`CertificateInfo::marks`], or one of its signers, is revoked.
    #[must_use]
    pub fn holds_any(&self, marks: &[RevocationKey]) -> bool {
        let mut marks = marks.iter();
        marks.any(|it| self.names(&it.holder, &it.fingerprint, it.issued_ms))
    }

    fn names(&self, holder: &str, fingerprint: &str, issued_ms: u64) -> bool {
        let until = self.holders.get(holder);
        until.is_some_and(|until| issued_ms <= *until)
            || self.certificates.contains_key(fingerprint)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.certificates.is_empty()
    }

    /// Merges `other` in. A revocation is never undone.
    pub fn join(&mut self, other: Self) {
        for (holder, until) in other.holders {
            let known = self.holders.entry(holder).or_default();
            *known = (*known).max(until);
        }
        self.certificates.extend(other.certificates);
    }

    /// The entries of `holders` and `certificates` whose holder satisfies `concerns`.
    #[must_use]
    pub fn of(
        holders: &BTreeMap<String, u64>,
        certificates: &BTreeMap<String, String>,
        concerns: impl Fn(&str) -> bool,
    ) -> Self {
        let (holders, certificates) = (holders.iter(), certificates.iter());
        Self {
            holders: holders
                .filter(|(holder, _)| concerns(holder))
                .map(|(holder, until)| (holder.clone(), *until))
                .collect(),
            certificates: certificates
                .filter(|(_, holder)| concerns(holder))
                .map(|(certificate, holder)| (certificate.clone(), holder.clone()))
                .collect(),
        }
    }
}

/// A process's revocation list. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct RevokedList {
    revoked: Arc<watch::Sender<Revoked>>,
    /// Source of the trusted CAs; `None` without credentials.
    held: Option<Arc<ReloadingCredentials>>,
}

impl RevokedList {
    pub(super) fn of(held: Arc<ReloadingCredentials>) -> Self {
        Self {
            revoked: Arc::default(),
            held: Some(held),
        }
    }

    /// False if the CAs have changed since generation `asked` and `shown` no longer chains to one.
    pub(super) fn has_an_authority_for(&self, shown: &CertificateInfo, asked: &mut u64) -> bool {
        let held = self.held.as_ref();
        held.is_none_or(|held| held.vouches_for(shown, asked))
    }

    /// Fingerprints of the trusted CAs, the signing one first; empty without credentials.
    #[must_use]
    pub fn authorities(&self) -> Vec<String> {
        let held = self.held.as_ref();
        held.map(|held| held.current().authorities.clone())
            .unwrap_or_default()
    }

    /// Parses a chain and checks that it leads to a trusted CA and is not revoked.
    ///
    /// # Errors
    /// When the chain is rejected.
    pub fn accept(&self, chain: &[CertificateDer<'_>]) -> Result<CertificateInfo, IdentityError> {
        let held = self.held.as_ref();
        let held =
            held.ok_or_else(|| IdentityError::Authority("no CA certificate is loaded".to_owned()))?;
        held.current()
            .vouch_for(chain)
            .map_err(IdentityError::Own)?;
        let shown = CertificateInfo::of_chain(chain)?;
        if self.holds(&shown) {
            let revoked = rustls::CertificateError::Revoked.into();
            return Err(IdentityError::Own(revoked));
        }
        Ok(shown)
    }

    /// Replaces the whole list.
    pub fn set(&self, revoked: Revoked) {
        self.revoked.send_if_modified(|known| {
            let is_new = *known != revoked;
            *known = revoked;
            is_new
        });
    }

    /// Subscribes to the list.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Revoked> {
        self.revoked.subscribe()
    }

    #[must_use]
    pub fn holds(&self, shown: &CertificateInfo) -> bool {
        self.revoked.borrow().holds(shown)
    }
}

/// A connection that fails once the peer's certificate is revoked, expires, or loses its CA.
///
/// Every read checks this. Pings bound the delay to seconds, for clients and servers alike.
#[derive(Debug)]
pub struct VerifiedStream<S> {
    stream: S,
    shown: Arc<CertificateInfo>,
    revoked: RevokedList,
    /// The credentials' generation at the last successful verification.
    vouched: u64,
    /// The time at which the peer lost its CA.
    alone_since: Option<Instant>,
}

impl<S> VerifiedStream<S> {
    pub fn new(stream: S, shown: Arc<CertificateInfo>, revoked: RevokedList) -> Self {
        Self {
            stream,
            shown,
            revoked,
            vouched: 0,
            alone_since: None,
        }
    }

    #[must_use]
    pub fn shown(&self) -> &Arc<CertificateInfo> {
        &self.shown
    }

    /// True if the peer has lost its CA and the grace period is over.
    fn is_alone(&mut self) -> bool {
        if !self
            .revoked
            .has_an_authority_for(&self.shown, &mut self.vouched)
        {
            self.alone_since = Some(Instant::now());
        }
        self.alone_since
            .is_some_and(|since| since.elapsed() >= UNDER_WAY)
    }

    fn check(&mut self) -> io::Result<()> {
        let problem = if self.revoked.holds(&self.shown) {
            "is revoked"
        } else if self.shown.expires_in().is_zero() {
            "has expired"
        } else if self.is_alone() {
            "was issued by a CA that is no longer trusted"
        } else {
            return Ok(());
        };
        let identity = &self.shown.identity;
        tracing::warn!(
            %identity,
            help = "unless you meant that, renew the peer's certificate or join its host again; see operations/certificates.md",
            "closing a connection: the peer's TLS certificate {problem}"
        );
        let error = format!("the certificate of {identity} {problem}");
        Err(io::Error::new(io::ErrorKind::PermissionDenied, error))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for VerifiedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for VerifiedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // The receiver of a long stream may send nothing, so writes check too.
        self.check()?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(identity: &str, issued_ms: u64) -> CertificateInfo {
        CertificateInfo {
            identity: identity.parse().unwrap(),
            fingerprint: format!("{issued_ms:064x}"),
            twin: None,
            issued_ms,
            expires_ms: u64::MAX,
            chain: Vec::new(),
            signers: Vec::new(),
        }
    }

    #[test]
    fn a_holder_s_older_certificates_are_revoked_and_a_new_one_is_not() {
        let revoked = Revoked {
            holders: BTreeMap::from([("weft://m/user/ann".to_owned(), 1_000)]),
            certificates: BTreeMap::new(),
        };
        let list = RevokedList::default();
        list.set(revoked);
        for (identity, issued_ms, want) in [
            ("weft://m/user/ann", 999, true),
            ("weft://m/user/ann", 1_000, true),
            ("weft://m/user/ann", 1_001, false),
            // The access level does not matter.
            ("weft://m/user/ann/deployer/shop", 5, true),
            ("weft://m/user/bob", 5, false),
            ("weft://m/lead/ann", 5, false),
            ("weft://n/user/ann", 5, false),
        ] {
            let shown = shown(identity, issued_ms);
            assert_eq!(list.holds(&shown), want, "{identity} of {issued_ms}");
        }
    }

    #[test]
    fn a_certificate_is_revoked_with_its_signer() {
        let signer = shown("weft://m/lead/a", 5);
        let signed = CertificateInfo {
            signers: vec![signer.clone()],
            ..shown("weft://m/agent/edge", 9)
        };
        let by_holder = BTreeMap::from([(signer.identity.holder(), 5)]);
        let by_print = BTreeMap::from([(signer.fingerprint, signer.identity.holder())]);
        for (holders, certificates) in [(by_holder, BTreeMap::new()), (BTreeMap::new(), by_print)] {
            let revoked = Revoked {
                holders,
                certificates,
            };
            assert!(revoked.holds(&signed), "{revoked:?}");
            assert!(revoked.holds_any(&signed.marks()), "{revoked:?}");
            let own = shown("weft://m/agent/edge", 9);
            assert!(!revoked.holds(&own) && !revoked.holds_any(&own.marks()));
        }
    }

    #[test]
    fn one_certificate_is_revoked_and_its_holder_s_others_are_not() {
        let stolen = shown("weft://m/node/edge/n1", 5);
        let revoked = Revoked {
            holders: BTreeMap::new(),
            certificates: BTreeMap::from([(stolen.fingerprint.clone(), stolen.identity.holder())]),
        };
        assert!(revoked.holds(&stolen));
        assert!(!revoked.holds(&shown("weft://m/node/edge/n1", 4)));
    }
}
