//! Server certificates for clients that verify a host name or address.
//!
//! They carry no identity, so no member of the mesh accepts one.

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use super::{CERTIFICATE, IssueError, Issuer};
use crate::ca::{Validity, named};

/// Below the 398 days that browsers accept.
const DAYS: i64 = 365;

#[derive(Debug)]
pub struct ServerCertificate {
    /// The certificate, then the issuer's.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
}

impl Issuer {
    /// Its own certificate; `None` if the lead has no intermediate CA.
    pub fn certificate(&self) -> Option<CertificateDer<'static>> {
        CertificateDer::from_pem_file(self.dir.join(CERTIFICATE)).ok()
    }

    /// Makes a key and a certificate for these DNS names and IP addresses.
    pub fn sign_server(&self, names: Vec<String>) -> Result<ServerCertificate, IssueError> {
        let own = self.certificate();
        let (_, signer) = self.signer()?;
        // A renewal replaces the two files one after the other.
        let public = signer.key().public_key_raw();
        let own = own.filter(|it| it.windows(public.len()).any(|bytes| bytes == public));
        let own = own.ok_or_else(|| self.bad(&"issuer.key does not belong to it"))?;
        let sign = || {
            let mut params = CertificateParams::new(names)?;
            params.distinguished_name = named(&format!("weft lead {}", self.name));
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
            params.use_authority_key_identifier_extension = true;
            Validity::days(DAYS).put_into(&mut params);
            let key = KeyPair::generate()?;
            Ok((params.signed_by(&key, &signer)?, key))
        };
        let (certificate, key) = sign().map_err(|error: rcgen::Error| self.bad(&error))?;
        Ok(ServerCertificate {
            chain: vec![certificate.into(), own],
            key: PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        })
    }
}
