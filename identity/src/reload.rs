//! A process's key, certificate and CAs, reloaded while it runs.
//!
//! ```text
//!  DIR/tls.crt tls.key ca.crt --every few seconds--> the same twice? valid? ---> LoadedCredentials
//!                                                                  '--> every new handshake, both sides
//!                                                                  '--> VerifiedStream: closes if its CA left
//! ```
//!
//! Certificate renewal and CA rotation thus need no restart and drop no connection. The files change one at a time, so
//! an inconsistent set is ignored and the last valid one stays in use.

#[cfg(test)]
mod tests;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rustls::{
    RootCertStore, SignatureScheme,
    client::{ResolvesClientCert, WebPkiServerVerifier},
    server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject};
use tokio::time::{Instant, Sleep};

use super::{
    certificate::{CertificateInfo, provider, vouched},
    error::{IdentityError, file_error},
    files::{self, Files},
    fingerprint,
    role::Identity,
};

/// Polling interval of the files.
const LOOK: Duration = Duration::from_secs(2);
/// Remaining lifetime below which expiry warnings begin.
const SOON: Duration = Duration::from_secs(30 * DAY.as_secs());
/// The threshold for a lead-signed certificate, which its holder renews ten days before expiry.
const SOON_BY_LEAD: Duration = Duration::from_secs(7 * DAY.as_secs());
const DAY: Duration = Duration::from_secs(86_400);

/// The credentials that new handshakes use.
pub(super) struct LoadedCredentials {
    files: Files,
    own: Arc<CertifiedKey>,
    shown: CertificateInfo,
    /// Fingerprints.
    pub(super) authorities: Vec<String>,
    /// This process's chain, followed by the CA certificates.
    introducing: Arc<CertifiedKey>,
    pub(super) clients: Arc<dyn ClientCertVerifier>,
    pub(super) servers: Arc<WebPkiServerVerifier>,
}

impl LoadedCredentials {
    pub(super) fn of(files: Files, dir: &Path) -> Result<Self, IdentityError> {
        let certificates = |name: &str, bytes: &[u8]| {
            CertificateDer::pem_slice_iter(bytes)
                .collect::<Result<Vec<_>, _>>()
                .map_err(|source| file_error(&dir.join(name), source))
        };
        let chain = certificates("tls.crt", &files.chain)?;
        let key = PrivateKeyDer::from_pem_slice(&files.key)
            .map_err(|source| file_error(&dir.join("tls.key"), source))?;
        let mut roots = RootCertStore::empty();
        let mut authorities = Vec::new();
        let mut introduction = chain.clone();
        for certificate in certificates("ca.crt", &files.authorities)? {
            authorities.push(fingerprint(&certificate));
            introduction.push(certificate.clone());
            roots.add(certificate).map_err(IdentityError::Tls)?;
        }
        let shown = CertificateInfo::of_chain(&chain)?;
        let own = CertifiedKey::from_der(chain, key, &provider()).map_err(IdentityError::Tls)?;
        let introducing = CertifiedKey::new(introduction, own.key.clone());
        let roots = Arc::new(roots);
        let failed = |error: &dyn fmt::Display| IdentityError::Authority(error.to_string());
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
            .build()
            .map_err(|error| failed(&error))?;
        let servers = WebPkiServerVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|error| failed(&error))?;
        Ok(Self {
            files,
            own: Arc::new(own),
            shown,
            authorities,
            introducing: Arc::new(introducing),
            clients,
            servers,
        })
    }

    /// Verifies a chain against the CAs.
    pub(super) fn vouch_for(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let Some((certificate, others)) = chain.split_first() else {
            return Err(rustls::Error::NoCertificatesPresented);
        };
        let by = |others: &[CertificateDer<'_>]| {
            self.clients
                .verify_client_cert(certificate, others, UnixTime::now())
        };
        vouched(certificate, others, by).map(drop)
    }

    pub(super) fn shown(&self) -> &CertificateInfo {
        &self.shown
    }

    /// Whether this process's certificate chains to the signing CA, the first in `ca.crt`.
    pub(super) fn is_of_who_signs(&self) -> bool {
        let Some(first) = self.introducing.cert.get(self.own.cert.len()) else {
            return false;
        };
        let mut roots = RootCertStore::empty();
        let Some((own, others)) = self.own.cert.split_first() else {
            return false;
        };
        if roots.add(first.clone()).is_err() {
            return false;
        }
        let by_first = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
        let Ok(by_first) = by_first.build() else {
            return false;
        };
        let by = |others: &[CertificateDer<'_>]| {
            by_first.verify_client_cert(own, others, UnixTime::now())
        };
        vouched(own, others, by).is_ok()
    }

    /// Verifies this process's certificate against its own CAs. Without that, no handshake would succeed.
    pub(super) fn check(&self) -> Result<&CertificateInfo, IdentityError> {
        self.vouch_for(&self.own.cert).map_err(IdentityError::Own)?;
        Ok(&self.shown)
    }
}

impl Files {
    /// Parses the certificate and verifies it against the key and the CAs.
    ///
    /// # Errors
    /// When verification fails.
    pub fn check(&self) -> Result<CertificateInfo, IdentityError> {
        let current = LoadedCredentials::of(self.clone(), Path::new(""))?;
        current.check().cloned()
    }
}

/// The current credentials, read on every handshake.
pub(super) struct ReloadingCredentials {
    dir: PathBuf,
    current: RwLock<Arc<LoadedCredentials>>,
    /// Number of reloads. Connections opened before a reload still use the old certificate.
    generation: AtomicU64,
}

impl fmt::Debug for ReloadingCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReloadingCredentials")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
enum ReloadOutcome {
    /// The files are unchanged, or changed only since the previous poll.
    Wait,
    Taken,
    /// Reported once.
    Refused(IdentityError),
}

/// Results of the previous polls.
#[derive(Default)]
struct ReloadHistory {
    /// New, and not yet seen twice.
    once: Option<Files>,
    /// Already rejected.
    refused: Option<Files>,
    /// The last read error.
    unread: Option<String>,
}

impl ReloadingCredentials {
    pub(super) fn load(dir: &Path) -> Result<Self, IdentityError> {
        files::mend(dir)?;
        let current = LoadedCredentials::of(Files::read(dir)?, dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            current: RwLock::new(Arc::new(current)),
            generation: AtomicU64::new(0),
        })
    }

    pub(super) fn current(&self) -> Arc<LoadedCredentials> {
        self.current
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(super) fn identity(&self) -> Identity {
        self.current().shown.identity.clone()
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// False if the CAs have changed since generation `asked` and `shown` no longer chains to one.
    pub(super) fn vouches_for(&self, shown: &CertificateInfo, asked: &mut u64) -> bool {
        let generation = self.generation();
        if generation == *asked {
            return true;
        }
        *asked = generation;
        self.current().vouch_for(&shown.chain).is_ok()
    }

    /// Reloads changed files until the task is dropped.
    pub(super) async fn follow(&self, sleep: fn(Duration) -> Sleep) {
        let mut seen = ReloadHistory::default();
        let mut complained: Option<Instant> = None;
        loop {
            match self.look(&mut seen) {
                ReloadOutcome::Wait => {}
                ReloadOutcome::Taken => {
                    let current = self.current();
                    let expires = current.shown.expires_in();
                    tracing::info!(
                        dir = %self.dir.display(),
                        authorities = current.authorities.len(),
                        days = expires.as_secs() / DAY.as_secs(),
                        "reloaded the TLS credentials"
                    );
                }
                ReloadOutcome::Refused(error) => {
                    let error: &dyn std::error::Error = &error;
                    tracing::warn!(
                        error,
                        help = "harmless while the files are being copied; else make tls.crt, tls.key and ca.crt match before the next restart",
                        "failed to reload the TLS credentials: keeping the current ones"
                    );
                }
            }
            let current = self.current();
            let expires = current.shown.expires_in();
            let (soon, way_out) = match current.shown.is_signed_by_a_lead() {
                true => (
                    SOON_BY_LEAD,
                    "a lead with an issuer renews it (weft lead list)",
                ),
                false => (SOON, "weft cert renew"),
            };
            if expires < soon && complained.is_none_or(|at| at.elapsed() >= DAY) {
                complained = Some(Instant::now());
                let hours = expires.as_secs() / 3600;
                tracing::warn!(hours, "this process's certificate expires soon: {way_out}");
            }
            sleep(LOOK).await;
        }
    }

    fn look(&self, seen: &mut ReloadHistory) -> ReloadOutcome {
        let files = match Files::read(&self.dir) {
            Ok(files) => files,
            Err(error) => {
                seen.once = None;
                let text = error.to_string();
                return match seen.unread.replace(text.clone()) {
                    Some(before) if before == text => ReloadOutcome::Wait,
                    _ => ReloadOutcome::Refused(error),
                };
            }
        };
        seen.unread = None;
        if files == self.current().files {
            *seen = ReloadHistory::default();
            return ReloadOutcome::Wait;
        }
        if seen.refused.as_ref() == Some(&files) {
            return ReloadOutcome::Wait;
        }
        if seen.once.as_ref() != Some(&files) {
            seen.once = Some(files);
            return ReloadOutcome::Wait;
        }
        seen.once = None;
        match self.take(files.clone()) {
            Ok(()) => ReloadOutcome::Taken,
            Err(error) => {
                seen.refused = Some(files);
                ReloadOutcome::Refused(error)
            }
        }
    }

    /// See [`Credentials::replace`](super::Credentials::replace).
    pub(super) fn replace(&self, chain: Vec<u8>, key: Vec<u8>) -> Result<(), IdentityError> {
        self.next(chain, key)?.replace(&self.dir)
    }

    /// The files with another certificate of the same holder.
    pub(super) fn next(&self, chain: Vec<u8>, key: Vec<u8>) -> Result<Files, IdentityError> {
        let files = Files {
            chain,
            key,
            authorities: self.current().files.authorities.clone(),
        };
        let is = files.check()?.identity;
        self.check_identity(&is)?;
        Ok(files)
    }

    fn check_identity(&self, is: &Identity) -> Result<(), IdentityError> {
        let was = self.identity();
        if *is == was {
            return Ok(());
        }
        Err(IdentityError::Changed {
            was: was.to_string(),
            is: is.to_string(),
        })
    }

    fn take(&self, files: Files) -> Result<(), IdentityError> {
        let next = LoadedCredentials::of(files, &self.dir)?;
        self.check_identity(&next.shown.identity)?;
        next.check()?;
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(next);
        self.generation.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

impl ResolvesServerCert for ReloadingCredentials {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current().own.clone())
    }
}

impl ResolvesClientCert for ReloadingCredentials {
    fn resolve(
        &self,
        _authorities: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.current().own.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Presents the CA certificates after this process's chain.
#[derive(Debug)]
pub(super) struct FullChainResolver(pub(super) Arc<ReloadingCredentials>);

impl ResolvesServerCert for FullChainResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.current().introducing.clone())
    }
}
