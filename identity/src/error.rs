//! The errors of identities and credentials.

use std::{io, path::Path};

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Not one of the five forms.
    #[error(
        "{0:?} is not an identity: expected weft://MESH/(lead|agent|relay|user)/NAME or weft://MESH/node/CLUSTER/NODE"
    )]
    Form(String),
    #[error(
        "{0:?} is not an access level: expected viewer, deployer/NAMESPACE[/NAMESPACE...], operator/CLUSTER or admin"
    )]
    Access(String),
    /// The certificate names no identity, or several.
    #[error(
        "the certificate names {0} identities: expected exactly one weft:// URI in its subject alternative names"
    )]
    Count(usize),
    #[error("the certificate cannot be read: {0}; copy it again, or issue a new one")]
    Certificate(String),
    /// A file cannot be read as PEM.
    #[error("failed to read {path}")]
    File {
        path: String,
        #[source]
        source: rustls_pki_types::pem::Error,
    },
    #[error("failed to write {path}")]
    Write {
        path: String,
        #[source]
        source: io::Error,
    },
    /// A private key that others may read.
    #[error("{path} is readable by others (mode {mode:o}): chmod 600 {path}")]
    KeyMode { path: String, mode: u32 },
    /// TLS refuses the key or the certificates.
    #[error(
        "the key and certificates cannot be used for TLS (take tls.crt, tls.key and ca.crt from one weft cert issue, or join the host again)"
    )]
    Tls(#[source] rustls::Error),
    /// The new credentials belong to a different identity.
    #[error(
        "the new certificate is for {is}, but this process runs as {was}: start another process for another identity"
    )]
    Changed { was: String, is: String },
    /// The new credentials fail verification against their own CAs.
    #[error(
        "the new certificate is not signed by a trusted CA (ca.crt); copy the mesh's current ca.crt here, and check the clock"
    )]
    Own(#[source] rustls::Error),
    /// The CA is unusable.
    #[error("the certificate authority is unusable: {0}")]
    Authority(String),
}

pub(crate) fn file_error(path: &Path, source: rustls_pki_types::pem::Error) -> IdentityError {
    IdentityError::File {
        path: path.display().to_string(),
        source,
    }
}
