//! The CA's folder and the certificates that its key signs.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use ipnet::{Ipv4Net, Ipv6Net};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::{crypto::ring, sign::CertifiedKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde::{Deserialize, Serialize};
use time::{Duration, OffsetDateTime};
use weft_identity::{
    BACKDATED, Identity, Role, SERVER_NAME,
    files::{self, Files},
    is_label,
};

use crate::error::AuthorityError;

const CA_DAYS: i64 = 3650;
pub(crate) const LEAF_DAYS: i64 = 365;

const END: &str = "-----END CERTIFICATE-----\n";

/// The lifetime of a certificate that the CA signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    Year,
    /// As long as a CA's.
    Long,
}

impl Lifetime {
    /// The lifetime of a certificate that nothing renews by itself. A daemon's would cause an outage when it ends.
    #[must_use]
    pub fn by_hand(role: &Role) -> Self {
        match role {
            Role::User { .. } => Self::Year,
            _ => Self::Long,
        }
    }

    pub(crate) fn validity(self) -> Validity {
        Validity::days(match self {
            Self::Year => LEAF_DAYS,
            Self::Long => CA_DAYS,
        })
    }
}

/// A mesh as `weft init` made it: the first command of its log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MeshFile {
    /// Its name, in every certificate.
    pub name: String,
    /// Its ULA /48.
    pub prefix6: Ipv6Net,
    /// Its IPv4 space; `None` where it has none.
    pub prefix4: Option<Ipv4Net>,
    /// Seed of the flow hash.
    pub seed: u64,
}

impl MeshFile {
    /// Reads a mesh file.
    ///
    /// # Errors
    /// When it cannot be read or is not a mesh file.
    pub fn load(path: &Path) -> Result<Self, AuthorityError> {
        let text = read(path)?;
        serde_json::from_str(&text).map_err(|source| AuthorityError::Mesh {
            path: path.to_owned(),
            source,
        })
    }
}

/// A new key and certificate for `identity`, with the trust bundle.
pub(crate) fn sign(
    ca: &Path,
    identity: &Identity,
    lifetime: Lifetime,
) -> Result<Files, AuthorityError> {
    let params = leaf_params(identity, lifetime.validity());
    let (certificate, key) = sign_as(ca, params)?;
    Ok(Files {
        chain: certificate.into(),
        key: key.into(),
        authorities: read(&ca.join("ca.crt"))?.into(),
    })
}

/// A certificate of the authority's, and its key, PEM.
pub(crate) fn sign_as(
    ca: &Path,
    params: Result<CertificateParams, rcgen::Error>,
) -> Result<(String, String), AuthorityError> {
    let failed = |source| AuthorityError::Certificate {
        dir: ca.to_owned(),
        source,
    };
    let signer = signer(ca)?;
    let ca_key = KeyPair::from_pem(&read(&ca.join("ca.key"))?).map_err(failed)?;
    let issuer = Issuer::from_ca_cert_pem(&signer, ca_key).map_err(failed)?;
    let key = KeyPair::generate().map_err(failed)?;
    let certificate = params
        .and_then(|params| params.signed_by(&key, &issuer))
        .map_err(failed)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

/// Random bytes of the operating system's.
///
/// # Errors
/// When it gives none.
pub fn random<const N: usize>() -> Result<[u8; N], AuthorityError> {
    let mut bytes = [0; N];
    // Unlike ring, this calls the C library, which the simulation replaces.
    getrandom::fill(&mut bytes).map_err(|_| AuthorityError::Random)?;
    Ok(bytes)
}

pub(crate) fn check_role(role: &Role) -> Result<(), AuthorityError> {
    match role {
        Role::Lead { name } | Role::Relay { name } | Role::User { name, .. } => {
            check_label("name", name)
        }
        Role::Agent { cluster } => check_label("cluster", cluster),
        Role::Node { cluster, node } => {
            check_label("cluster", cluster).and_then(|()| check_label("name", node))
        }
    }
}

pub(crate) fn check_label(field: &'static str, value: &str) -> Result<(), AuthorityError> {
    if is_label(value) {
        Ok(())
    } else {
        Err(AuthorityError::Name {
            field,
            value: value.to_owned(),
        })
    }
}

pub(crate) fn authority_params(mesh: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = named(&format!("weft {mesh} authority"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Validity::days(CA_DAYS).put_into(&mut params);
    params
}

pub(crate) fn leaf_params(
    identity: &Identity,
    validity: Validity,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = named(&identity.to_string());
    params.subject_alt_names = vec![
        SanType::URI(identity.to_string().try_into()?),
        SanType::DnsName(SERVER_NAME.try_into()?),
    ];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.use_authority_key_identifier_extension = true;
    validity.put_into(&mut params);
    Ok(params)
}

pub(crate) fn named(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Validity {
    pub(crate) issued: OffsetDateTime,
    pub(crate) ends: OffsetDateTime,
}

impl Validity {
    pub(crate) fn days(days: i64) -> Self {
        let issued = OffsetDateTime::now_utc();
        Self {
            issued,
            ends: issued + Duration::days(days),
        }
    }

    pub(crate) fn put_into(self, params: &mut CertificateParams) {
        params.not_before = self.issued - BACKDATED;
        params.not_after = self.ends;
    }
}

pub(crate) fn refuse_existing(paths: &[PathBuf]) -> Result<(), AuthorityError> {
    match paths.iter().find(|path| path.exists()) {
        Some(path) => Err(AuthorityError::Exists { path: path.clone() }),
        None => Ok(()),
    }
}

pub(crate) fn read(path: &Path) -> Result<String, AuthorityError> {
    fs::read_to_string(path).map_err(|source| AuthorityError::File {
        action: "read",
        path: path.to_owned(),
        source,
    })
}

pub(crate) fn write_new(path: &Path, content: &[u8], mode: u32) -> Result<(), AuthorityError> {
    files::write_new(path, content, mode).map_err(|source| match source.kind() {
        io::ErrorKind::AlreadyExists => AuthorityError::Exists {
            path: path.to_owned(),
        },
        _ => AuthorityError::File {
            action: "write",
            path: path.to_owned(),
            source,
        },
    })
}

/// The signer's certificate, whose key `ca.key` is.
pub(crate) fn signer(ca: &Path) -> Result<String, AuthorityError> {
    let mut known = certificates(ca)?.into_iter();
    let signer = known.next().ok_or_else(|| AuthorityError::Empty {
        path: ca.join("ca.crt"),
    })?;
    let key_path = ca.join("ca.key");
    let pem = |path: &Path, source: rustls_pki_types::pem::Error| AuthorityError::File {
        action: "read",
        path: path.to_owned(),
        source: io::Error::new(io::ErrorKind::InvalidData, source),
    };
    let certificate = CertificateDer::from_pem_slice(signer.as_bytes())
        .map_err(|source| pem(&ca.join("ca.crt"), source))?;
    let key = PrivateKeyDer::from_pem_slice(read(&key_path)?.as_bytes())
        .map_err(|source| pem(&key_path, source))?;
    CertifiedKey::from_der(vec![certificate], key, &ring::default_provider()).map_err(|_| {
        order(
            ca,
            "holds a ca.key that does not match the first certificate in ca.crt: a CA switch was interrupted",
            "weft cert rotate-ca switch",
        )
    })?;
    Ok(signer)
}

/// The certificates in `ca.crt`, PEM, one text each.
pub(crate) fn certificates(ca: &Path) -> Result<Vec<String>, AuthorityError> {
    let text = read(&ca.join("ca.crt"))?;
    let pieces = text.split_inclusive(END).map(str::to_owned);
    Ok(pieces.filter(|piece| piece.ends_with(END)).collect())
}

pub(crate) fn order(ca: &Path, problem: &'static str, first: &'static str) -> AuthorityError {
    AuthorityError::Order {
        dir: ca.to_owned(),
        problem,
        first,
    }
}

/// Replaces a file atomically.
pub(crate) fn replace(path: &Path, content: &str, mode: u32) -> Result<(), AuthorityError> {
    files::write_beside(path.to_owned(), content.as_bytes(), mode)
        .and_then(|staged| staged.put())
        .map_err(|source| not_replaced(path, source))
}

pub(crate) fn not_replaced(path: &Path, source: io::Error) -> AuthorityError {
    AuthorityError::File {
        action: "replace",
        path: path.to_owned(),
        source,
    }
}
