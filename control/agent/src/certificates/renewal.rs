//! The certificate of an agent or a node, renewed while it runs.
//!
//! A certificate signed by a lead lasts for weeks. A lead renews it with a new key when ten days remain,
//! as soon as the signing authority changes, and for a while after its expiry. The operator renews certificates that the authority signed
//! directly (`weft cert renew`). No lead can replace the agent's trusted authorities.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use control_api::join::{MembershipClient, RENEW_ALPN, RenewDoorClient, RenewRequest};
use netmanager_api::{
    causes::chain,
    dial::{AddressBook, HostPort},
};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use weft_identity::{CertificateInfo, Credentials, IdentityError, KeyRequest, Role};

use crate::connector::{TlsLeadConnector, connect};

/// Interval between certificate checks, and after a first failure. A lead takes one request in this time.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Further failures double it up to this.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
const DAY_MS: u64 = 86_400_000;
/// The remaining lifetimes that need no renewal. A longer one comes from a clock that was ahead.
const REMAINING_MS: std::ops::RangeInclusive<u64> = 10 * DAY_MS..=31 * DAY_MS;
/// Pause after a renewal, even if the lead still signed under the previous authority.
const RENEWED: Duration = Duration::from_secs(600);
const MAX_PAUSE: Duration = Duration::from_secs(6 * 3_600);
/// Request timeout; includes the lead's log write.
const ANSWER: Duration = Duration::from_secs(20);
/// Interval between warnings that the certificate is not being renewed.
const WARN_INTERVAL: Duration = Duration::from_secs(3_600);

pub(crate) struct Renewal {
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) leads: AddressBook,
    /// The Secret of which the credentials are a read-only mount.
    #[cfg(feature = "kubernetes")]
    pub(crate) secret: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error("failed to generate a private key for the new certificate")]
    Key(#[from] rcgen::Error),
    #[error("failed to connect to the lead")]
    Connect(#[from] tonic::transport::Error),
    #[error("the lead refused to renew the certificate: {}", .0.message())]
    Refused(Box<Status>),
    #[error("the lead did not answer within {} s", ANSWER.as_secs())]
    Late,
    #[error("the renewed certificate is not valid by this host's clock or its ca.crt")]
    Unusable(#[source] IdentityError),
    #[error("failed to request or save the renewed certificate")]
    Files(#[from] IdentityError),
    #[cfg(feature = "kubernetes")]
    #[error(
        "failed to write the new certificate into its Secret (check the API server, and restore missing rights with helm upgrade)"
    )]
    Secret(#[from] kube::Error),
}

/// Whether renewal is due. `is_of_who_signs` is true if the certificate chains to the current signing authority.
fn is_due(shown: &CertificateInfo, is_of_who_signs: bool, now_ms: u64) -> bool {
    let is_late = !REMAINING_MS.contains(&shown.expires_ms.saturating_sub(now_ms));
    shown.is_signed_by_a_lead() && (is_late || !is_of_who_signs)
}

impl Renewal {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let holder = &self.credentials.identity;
        let (mut delay, mut warned) = (POLL_INTERVAL, None::<Instant>);
        // The end of the pause after a renewal, and whether that gave a certificate that is valid by this clock.
        let mut pause = None::<(Instant, bool)>;
        loop {
            let shown = self.credentials.shown();
            let rests = pause.is_some_and(|(until, was_valid)| {
                Instant::now() < until && !(was_valid && shown.expires_in().is_zero())
            });
            if !rests && is_due(&shown, self.credentials.is_of_who_signs(), now_ms()) {
                match self.renew().await {
                    Ok(fresh) => {
                        // It cannot outlast its issuer, and each renewal is an entry in the audit log.
                        let is_short = is_due(&fresh, true, now_ms());
                        let length = if is_short {
                            (fresh.expires_in() / 3).clamp(RENEWED, MAX_PAUSE)
                        } else {
                            RENEWED
                        };
                        (delay, warned) = (POLL_INTERVAL, None);
                        pause = Some((Instant::now() + length, !fresh.expires_in().is_zero()));
                    }
                    Err(failures) if warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) => {
                        warned = Some(Instant::now());
                        tracing::warn!(
                            %holder,
                            failures,
                            help = "it is retried; run weft diagnose, and give a lead an issuer (operations/clusters.md) or run weft cert renew; a revoked, superseded or long expired host must join again",
                            "failed to renew this process's certificate at any lead"
                        );
                    }
                    Err(_) => delay = (2 * delay).min(MAX_RETRY_DELAY),
                }
            }
            sleep(delay).await;
        }
    }

    /// Tries each lead in turn, and returns the certificate that holds then. The error explains why all failed.
    async fn renew(&self) -> Result<CertificateInfo, String> {
        let mut failures = Vec::new();
        for lead in &self.leads.all() {
            match self.ask(lead).await {
                Ok(fresh) => {
                    let holder = &self.credentials.identity;
                    tracing::info!(%holder, %lead, "renewed this process's certificate");
                    return Ok(fresh);
                }
                // The lead has signed, and another would do no better.
                Err(error @ RenewalError::Unusable(_)) => {
                    tracing::warn!(
                        %lead,
                        error = chain(&error),
                        help = "set this host's clock, and copy the mesh's current ca.crt to it",
                        "failed to renew this process's certificate"
                    );
                    return Ok(self.credentials.shown());
                }
                Err(error) => failures.push(format!("{lead}: {}", chain(&error))),
            }
        }
        Err(failures.join("; "))
    }

    async fn ask(&self, lead: &HostPort) -> Result<CertificateInfo, RenewalError> {
        let key_request = KeyRequest::new(&self.credentials.identity.to_string())?;
        let alpn = if self.credentials.shown().expires_in().is_zero() {
            RENEW_ALPN
        } else {
            b"h2"
        };
        let channel = connect(
            lead,
            Arc::new(TlsLeadConnector::speaking(alpn, &self.credentials)?),
        )
        .await?;
        let request = RenewRequest {
            request: key_request.request,
            keeps_issue_time: true,
        };
        let asked = async {
            match self.credentials.identity.role {
                Role::Node { .. } => MembershipClient::new(channel).renew(request).await,
                _ => RenewDoorClient::new(channel).renew(request).await,
            }
        };
        let answer = timeout(ANSWER, asked).await;
        let answer = answer.map_err(|_| RenewalError::Late)?;
        let answer = answer.map_err(|status| RenewalError::Refused(Box::new(status)))?;
        let chain = answer.into_inner().chain;
        let fresh = self
            .credentials
            .check_next(chain.clone().into(), key_request.key.clone().into())
            .map_err(RenewalError::Unusable)?;
        #[cfg(feature = "kubernetes")]
        if let Some(secret) = &self.secret {
            weft_agent_kubernetes::keep_credentials(secret, &chain, &key_request.key).await?;
            return Ok(fresh);
        }
        self.credentials
            .replace(chain.into(), key_request.key.into())?;
        Ok(fresh)
    }
}

fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};
    use rustls_pki_types::CertificateDer;

    use super::*;

    const DAY_MS: u64 = 86_400_000;

    /// A chain of `count` certificates; each case sets the validity of the first.
    fn shown(count: usize) -> CertificateInfo {
        let certificate = || {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, "x");
            let uri = "weft://m/agent/edge".try_into().unwrap();
            params.subject_alt_names = vec![SanType::URI(uri)];
            let key = KeyPair::generate().unwrap();
            params.self_signed(&key).unwrap().der().clone()
        };
        let chain: Vec<CertificateDer<'_>> = (0..count).map(|_| certificate()).collect();
        let mut shown = CertificateInfo::of_chain(&chain).unwrap();
        (shown.issued_ms, shown.expires_ms) = (100 * DAY_MS, 130 * DAY_MS);
        shown
    }

    #[test]
    fn a_certificate_that_a_lead_signed_is_renewed_in_its_last_third_or_for_another_authority() {
        let (by_lead, by_authority) = (shown(2), shown(1));
        for (day, is_of_who_signs, want) in [
            (100, true, false),
            (119, true, false),
            (121, true, true),
            // It is from a clock that was ahead.
            (98, true, true),
            (140, true, true),
            (100, false, true),
        ] {
            let now_ms = day * DAY_MS;
            assert_eq!(is_due(&by_lead, is_of_who_signs, now_ms), want, "{day}");
            assert!(!is_due(&by_authority, is_of_who_signs, now_ms), "{day}");
        }
    }
}
