//! A key that never leaves its machine, and the request (CSR, RFC 2986) for a certificate to it.

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

/// A key and the request for its certificate, PEM.
#[derive(Clone)]
pub struct KeyRequest {
    pub key: String,
    /// The request that is signed with it.
    pub request: String,
}

impl std::fmt::Debug for KeyRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyRequest").finish_non_exhaustive()
    }
}

impl KeyRequest {
    /// Generates a key. The name is informational: the signer uses only the key.
    ///
    /// # Errors
    /// When the machine gives no randomness.
    pub fn new(name: &str) -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        Ok(Self {
            request: params.serialize_request(&key)?.pem()?,
            key: key.serialize_pem(),
        })
    }
}
