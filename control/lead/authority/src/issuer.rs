//! A lead's intermediate CA, which signs the certificates of agents and nodes.
//!
//! ```text
//!  ca.key --weft cert issue --issuer--> LEAD/issuer.crt issuer.key (0600)     it may sign, and nothing below it may
//!            a request (CSR) --sign--> tls.crt: the agent's certificate, then issuer.crt
//! ```
//!
//! The intermediate's certificate names the lead, so revoking the lead revokes everything that it signed. Verifiers
//! accept only agents and nodes below it (`weft_identity`).

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, IsCa,
    Issuer as Signer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384,
    PKCS_ED25519, SanType,
};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use time::OffsetDateTime;
use weft_atomic_file::StagedFile;
use weft_identity::{
    CertificateInfo, Identity, IdentityError, RevokedList, Role, files, fingerprint,
};

use super::{
    ca::{Lifetime, Validity, leaf_params, named, not_replaced, read, sign_as},
    error::AuthorityError,
};

pub mod server;

pub(crate) const CERTIFICATE: &str = "issuer.crt";
pub(crate) const KEY: &str = "issuer.key";

/// Lifetime of the certificates that a lead signs. Their holders renew them automatically.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(30 * 86_400);
/// The longest request, bytes: one for an elliptic curve has less than one KiB.
const LONGEST: usize = 4_096;

/// Stages a new intermediate CA for the lead, if `dir` holds one.
pub(super) fn renewed(
    ca: &Path,
    identity: &Identity,
    dir: &Path,
    lifetime: Lifetime,
) -> Result<Vec<StagedFile>, AuthorityError> {
    let (certificate_path, key_path) = (dir.join(CERTIFICATE), dir.join(KEY));
    if !certificate_path.exists() || !matches!(identity.role, Role::Lead { .. }) {
        return Ok(Vec::new());
    }
    let (certificate, key) = sign_as(ca, params(identity, lifetime))?;
    let write = |path: PathBuf, text: String, mode| {
        files::write_beside(path.clone(), text.as_bytes(), mode)
            .map_err(|source| not_replaced(&path, source))
    };
    Ok(vec![
        write(certificate_path, certificate, 0o644)?,
        write(key_path, key, 0o600)?,
    ])
}

pub(crate) fn params(
    identity: &Identity,
    lifetime: Lifetime,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = named(&format!("{identity} signs"));
    params.subject_alt_names = vec![SanType::URI(identity.to_string().try_into()?)];
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.use_authority_key_identifier_extension = true;
    lifetime.validity().put_into(&mut params);
    Ok(params)
}

#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error(
        "lead {0} cannot sign certificates: give it an issuer (weft cert issue --ca ca --role lead --name {0} --issuer --out its credentials folder)"
    )]
    None(String),
    #[error("invalid certificate signing request: {0}")]
    Request(String),
    #[error(
        "the issuer certificate of lead {name} is unusable: {why}; weft cert renew creates a new one"
    )]
    Issuer { name: String, why: String },
}

#[derive(Clone, Debug)]
pub struct IssuedCertificate {
    /// The certificate followed by the issuer's, PEM.
    pub chain: String,
    pub shown: CertificateInfo,
}

/// The holder's right to exchange a certificate for the next one at a lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewable {
    Yes,
    No,
}

/// The SHA-256 of a certificate request.
pub fn request_print(request: &str) -> String {
    fingerprint(request.trim().as_bytes())
}

/// A lead's intermediate CA. Its files are read for each signature, since they may be renewed.
#[derive(Debug)]
pub struct Issuer {
    /// The lead's credentials directory.
    pub dir: PathBuf,
    /// The lead's name.
    pub name: String,
    /// The listeners' trust roots and revocations. A certificate that they reject is not handed out.
    pub verifier: RevokedList,
}

impl Issuer {
    /// Expiry in milliseconds since the Unix epoch; `None` if the lead has no intermediate CA.
    pub fn ends_ms(&self) -> Option<u64> {
        let shown = CertificateInfo::of_file(&self.dir.join(CERTIFICATE)).ok();
        shown.map(|shown| shown.expires_ms)
    }

    /// Expiry of the lead's own certificate, likewise.
    pub fn holder_ends_ms(&self) -> Option<u64> {
        let shown = CertificateInfo::of_file(&self.dir.join("tls.crt")).ok();
        shown.map(|shown| shown.expires_ms)
    }

    /// The trust bundle, PEM.
    pub fn authorities(&self) -> Result<String, IssueError> {
        self.read("ca.crt")
    }

    /// Answers `request` with a certificate for `identity`, signed `now_ms` by this clock and issued at `issued_ms` (see
    /// [`issued_at`]).
    pub fn sign(
        &self,
        identity: &Identity,
        request: &str,
        now_ms: u64,
        issued_ms: u64,
    ) -> Result<IssuedCertificate, IssueError> {
        self.sign_with(identity, request, (now_ms, issued_ms), Renewable::Yes)
    }

    /// Like [`Issuer::sign`], and says in the certificate whether its holder may renew it.
    pub fn sign_with(
        &self,
        identity: &Identity,
        request: &str,
        (now_ms, issued_ms): (u64, u64),
        renewable: Renewable,
    ) -> Result<IssuedCertificate, IssueError> {
        let csr = parse(request)?;
        let (own, signer) = self.signer()?;
        let bad = |why: &dyn std::fmt::Display| self.bad(why);
        let ends = own
            .expires_ms
            .min(now_ms.saturating_add(millis(CERTIFICATE_LIFETIME)));
        let moment = |seconds: u64| {
            let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
            OffsetDateTime::from_unix_timestamp(seconds).map_err(|error| bad(&error))
        };
        let validity = Validity {
            issued: moment(issued_ms / 1_000)?,
            ends: moment(ends / 1_000)?,
        };
        let signed = leaf_params(identity, validity)
            .and_then(|mut params| {
                if renewable == Renewable::No {
                    let subject = &mut params.distinguished_name;
                    subject.push(
                        DnType::OrganizationalUnitName,
                        CertificateInfo::NOT_RENEWABLE,
                    );
                }
                params.signed_by(&csr.public_key, &signer)
            })
            .map_err(|error| bad(&error))?;
        let chain = format!("{}{}", signed.pem(), self.read(CERTIFICATE)?);
        let certificates: Result<Vec<_>, _> =
            CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
        let certificates = certificates.map_err(|error| bad(&error))?;
        let shown = self
            .verifier
            .accept(&certificates)
            .map_err(|error| match error {
                IdentityError::Own(why) => bad(&why),
                error => bad(&error),
            })?;
        Ok(IssuedCertificate { chain, shown })
    }

    fn signer(&self) -> Result<(CertificateInfo, Signer<'static, KeyPair>), IssueError> {
        if !self.dir.join(CERTIFICATE).exists() {
            return Err(IssueError::None(self.name.clone()));
        }
        let key_path = self.dir.join(KEY);
        weft_identity::check_secret_mode(&key_path).map_err(|error| self.bad(&error))?;
        let key = KeyPair::from_pem(&self.read(KEY)?).map_err(|error| self.bad(&error))?;
        let text = self.read(CERTIFICATE)?;
        let signer = Signer::from_ca_cert_pem(&text, key).map_err(|error| self.bad(&error))?;
        let own = CertificateInfo::of_file(&self.dir.join(CERTIFICATE))
            .map_err(|error| self.bad(&error))?;
        Ok((own, signer))
    }

    fn read(&self, name: &str) -> Result<String, IssueError> {
        read(&self.dir.join(name)).map_err(|error| self.bad(&error))
    }

    fn bad(&self, why: &dyn std::fmt::Display) -> IssueError {
        IssueError::Issuer {
            name: self.name.clone(),
            why: why.to_string(),
        }
    }
}

/// The issue time of a new certificate, in whole seconds. It does not exceed log time, so later revocations cover it
/// even if the local clock is ahead, but it follows the holder's last revocation.
pub fn issued_at(now_ms: u64, log_time_ms: u64, revoked_until_ms: u64) -> u64 {
    let second = now_ms.min(log_time_ms) / 1_000;
    let behind = revoked_until_ms / 1_000 + u64::from(revoked_until_ms > 0);
    second.max(behind).saturating_mul(1_000)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a CSR. Only its public key and proof of possession are used.
pub fn parse(request: &str) -> Result<CertificateSigningRequestParams, IssueError> {
    let bad = |why: String| IssueError::Request(why);
    if request.len() > LONGEST {
        return Err(bad(format!("it has more than {LONGEST} bytes")));
    }
    let csr = CertificateSigningRequestParams::from_pem(request)
        .map_err(|error| bad(error.to_string()))?;
    let good = [
        &PKCS_ECDSA_P256_SHA256,
        &PKCS_ECDSA_P384_SHA384,
        &PKCS_ED25519,
    ];
    if good.contains(&csr.public_key.algorithm()) {
        Ok(csr)
    } else {
        Err(bad(
            "its key type is not ECDSA P-256, P-384 or Ed25519".to_owned()
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weft_identity::Credentials;

    use super::{
        super::{MeshOptions, init, rotation},
        *,
    };
    use crate::delegate;

    struct Mesh {
        dir: tempfile::TempDir,
    }

    impl Mesh {
        /// A mesh with a lead that signs.
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let options = MeshOptions {
                name: "demo".to_owned(),
                prefix4: None,
                prefix6: None,
            };
            init(&dir.path().join("ca"), &options).unwrap();
            let mesh = Self { dir };
            delegate(&mesh.path("ca"), "a", &mesh.path("a")).unwrap();
            mesh
        }

        fn path(&self, name: &str) -> PathBuf {
            self.dir.path().join(name)
        }

        fn issuer(&self) -> Issuer {
            Issuer {
                dir: self.path("a"),
                name: "a".to_owned(),
                verifier: Credentials::load(&self.path("a")).unwrap().revoked(),
            }
        }
    }

    fn identity(text: &str) -> Identity {
        text.parse().unwrap()
    }

    /// For this key, with more in it than counts.
    fn request(key: &KeyPair) -> String {
        let mut params = CertificateParams::default();
        let uri = "weft://demo/user/eve".try_into().unwrap();
        params.subject_alt_names.push(SanType::URI(uri));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.serialize_request(key).unwrap().pem().unwrap()
    }

    fn now_ms() -> u64 {
        u64::try_from(OffsetDateTime::now_utc().unix_timestamp()).unwrap() * 1_000
    }

    #[test]
    fn of_a_request_only_the_key_counts_and_the_answer_serves() {
        let (mesh, key) = (Mesh::new(), KeyPair::generate().unwrap());
        let edge = identity("weft://demo/agent/edge");
        let (issuer, now_ms) = (mesh.issuer(), now_ms());
        let issued = issuer.sign(&edge, &request(&key), now_ms, now_ms).unwrap();
        assert_eq!(issued.shown.identity, edge);
        assert_eq!(issued.shown.issued_ms, now_ms);
        assert_eq!(
            issued.shown.expires_ms,
            now_ms + millis(CERTIFICATE_LIFETIME)
        );
        let files = files::Files {
            chain: issued.chain.into(),
            key: key.serialize_pem().into(),
            authorities: fs::read(mesh.path("ca/ca.crt")).unwrap(),
        };
        assert_eq!(files.check().unwrap().identity, edge);
    }

    #[test]
    fn a_certificate_is_issued_before_each_later_revocation_and_behind_those_before() {
        for (now_ms, log_time_ms, revoked_until_ms, want) in [
            (7_300, 7_200, 0, 7_000),
            // This lead's clock is ahead, or behind.
            (99_000, 7_200, 0, 7_000),
            (5_500, 7_200, 0, 5_000),
            // An earlier revocation does not cover it.
            (7_300, 7_200, 7_100, 8_000),
            (7_300, 7_200, 6_999, 7_000),
        ] {
            let issued = issued_at(now_ms, log_time_ms, revoked_until_ms);
            assert_eq!(issued, want, "{now_ms} {log_time_ms} {revoked_until_ms}");
        }
    }

    #[test]
    fn an_issuer_signs_for_agents_and_nodes_and_for_nobody_else() {
        let (mesh, key) = (Mesh::new(), KeyPair::generate().unwrap());
        let (issuer, now_ms) = (mesh.issuer(), now_ms());
        let node = identity("weft://demo/node/edge/n1");
        issuer.sign(&node, &request(&key), now_ms, now_ms).unwrap();
        for who in ["user/eve", "lead/a", "lead/b", "relay/r", "user/eve/viewer"] {
            let who = identity(&format!("weft://demo/{who}"));
            let error = issuer
                .sign(&who, &request(&key), now_ms, now_ms)
                .unwrap_err();
            let error = error.to_string();
            assert!(error.contains("only for agents and nodes"), "{error}");
        }
    }

    #[test]
    fn a_malformed_signing_request_is_refused() {
        let mesh = Mesh::new();
        let edge = identity("weft://demo/agent/edge");
        let good = request(&KeyPair::generate().unwrap());
        let broken = good.replacen('A', "B", 40);
        for bad in ["", "-----BEGIN", &broken, &good.repeat(20)] {
            let error = mesh
                .issuer()
                .sign(&edge, bad, now_ms(), now_ms())
                .unwrap_err();
            assert!(matches!(error, IssueError::Request(_)), "{error}");
        }
    }

    #[test]
    fn a_lead_without_an_issuer_or_with_a_revoked_one_says_what_to_do() {
        let (mesh, key) = (Mesh::new(), KeyPair::generate().unwrap());
        let edge = identity("weft://demo/agent/edge");
        let sign = |issuer: &Issuer| issuer.sign(&edge, &request(&key), now_ms(), now_ms());
        let issuer = mesh.issuer();
        let revoked = weft_identity::Revoked {
            holders: [("weft://demo/lead/a".to_owned(), u64::MAX)].into(),
            ..Default::default()
        };
        issuer.verifier.set(revoked);
        let error = sign(&issuer).unwrap_err().to_string();
        assert!(error.contains("Revoked"), "{error}");
        fs::remove_file(mesh.path("a").join(CERTIFICATE)).unwrap();
        let error = sign(&issuer).unwrap_err().to_string();
        assert!(
            error.contains("weft cert issue --ca ca --role lead --name a --issuer"),
            "{error}"
        );
        assert_eq!(issuer.ends_ms(), None);
    }

    #[test]
    fn an_issuer_goes_along_when_the_authority_is_replaced() {
        let (mesh, key) = (Mesh::new(), KeyPair::generate().unwrap());
        let edge = identity("weft://demo/agent/edge");
        let (ca, lead) = (&mesh.path("ca"), &mesh.path("a"));
        let sign = || {
            mesh.issuer()
                .sign(&edge, &request(&key), now_ms(), now_ms())
        };
        let trust = || fs::copy(ca.join("ca.crt"), lead.join("ca.crt")).unwrap();
        let old = sign().unwrap();
        rotation::prepare(ca).unwrap();
        trust();
        sign().unwrap();
        rotation::switch(ca).unwrap();
        let before = fs::read(lead.join(KEY)).unwrap();
        rotation::renew(ca, lead).unwrap();
        assert_ne!(fs::read(lead.join(KEY)).unwrap(), before);
        let new = sign().unwrap();
        // Both count until the old authority does not.
        let verifier = || Credentials::load(lead).unwrap().revoked();
        let chain = |issued: &IssuedCertificate| {
            CertificateDer::pem_slice_iter(issued.chain.as_bytes())
                .map(Result::unwrap)
                .collect::<Vec<_>>()
        };
        verifier().accept(&chain(&old)).unwrap();
        rotation::retire(ca).unwrap();
        trust();
        verifier().accept(&chain(&new)).unwrap();
        assert!(verifier().accept(&chain(&old)).is_err());
        sign().unwrap();
    }

    #[test]
    fn an_issuer_is_made_beside_its_lead_s_certificate_and_nowhere_else() {
        let mesh = Mesh::new();
        let (ca, lead) = (&mesh.path("ca"), &mesh.path("a"));
        let again = delegate(ca, "a", lead);
        assert!(matches!(again, Err(AuthorityError::Exists { .. })));
        let role = Role::Lead {
            name: "b".to_owned(),
        };
        crate::issue(ca, role, &mesh.path("b")).unwrap();
        let own = fs::read(mesh.path("b/tls.crt")).unwrap();
        delegate(ca, "b", &mesh.path("b")).unwrap();
        assert_eq!(fs::read(mesh.path("b/tls.crt")).unwrap(), own);
        let role = Role::Lead {
            name: "c".to_owned(),
        };
        crate::issue(ca, role, &mesh.path("c")).unwrap();
        let error = delegate(ca, "d", &mesh.path("c")).unwrap_err();
        assert!(
            matches!(error, AuthorityError::OtherHolder { .. }),
            "{error}"
        );
    }
}
