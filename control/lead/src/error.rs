//! The reasons why a lead does not start, or stops.

use std::{net::SocketAddr, path::PathBuf};

use control_raft::{Damaged, Full, StartError};
use weft_identity::IdentityError;
use weft_lead_access::oidc::OidcError;
use weft_lead_authority::AuthorityError;

use crate::{options::CertificateFiles, replacement::Replacement};

#[derive(Debug, thiserror::Error)]
pub enum LeadError {
    #[error("failed to load the credentials in {}", dir.display())]
    Credentials {
        dir: PathBuf,
        #[source]
        source: IdentityError,
    },
    #[error(
        "the certificate is {found}, not lead {name:?}: issue one with weft cert issue --role lead --name {name}"
    )]
    OtherRole { found: String, name: String },
    #[error(transparent)]
    Mesh(#[from] AuthorityError),
    #[error(transparent)]
    Oidc(#[from] OidcError),
    #[error(
        "--console-cert {} and --console-key {} must be a certificate and its private key in PEM: {reason}",
        files.chain.display(),
        files.key.display()
    )]
    ConsoleCertificate {
        files: CertificateFiles,
        reason: String,
    },
    #[error(
        "the mesh file is for mesh {file:?}, but the certificate is for {certificate:?}; take --mesh and the certificate from the same weft init"
    )]
    OtherMesh { file: String, certificate: String },
    #[error(
        "--peer {name}={listed} differs from --advertise {advertised}: the other leads would not find this lead; give both the same address"
    )]
    OtherAddress {
        name: String,
        listed: SocketAddr,
        advertised: SocketAddr,
    },
    #[error("failed to listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "this process may open {limit} files, and a lead needs {needed}, {wanted} to hold every connection: raise the hard limit (LimitNOFILE= of systemd, ulimit -Hn)"
    )]
    Descriptors {
        limit: u64,
        needed: u64,
        wanted: u64,
    },
    #[error("failed to start the relay's thread")]
    Relay(#[source] std::io::Error),
    #[error(transparent)]
    Start(#[from] StartError),
    /// Raft cannot go on, mostly because the disk failed.
    #[error(
        "raft stopped: {0}; check the disk, and restart the lead; if the disk is bad, replace the lead (operations/recovery.md)"
    )]
    Stopped(String),
    #[error(transparent)]
    Full(Full),
    #[error("{damaged}; {replacement}")]
    Damaged {
        damaged: Damaged,
        replacement: Box<Replacement>,
    },
    #[error(
        "lead {name} (member {id}) was removed from the group: to bring it back, start it with an empty --data directory and run weft lead add"
    )]
    Removed { name: String, id: u64 },
    #[error(
        "--data holds no data, but lead {witness} knows that this lead has run: --peer would let it vote without its log; correct --data, or mount its disk; if the data are lost, {replacement}"
    )]
    LostData {
        witness: String,
        replacement: Box<Replacement>,
    },
}

impl LeadError {
    /// Adds recovery instructions to an error about damaged data.
    pub(crate) fn with(self, replacement: impl FnOnce() -> Replacement) -> Self {
        match self {
            Self::Start(StartError::Damaged(damaged)) => Self::Damaged {
                damaged,
                replacement: Box::new(replacement()),
            },
            other => other,
        }
    }

    /// True if starting the lead again can change nothing: another member must take its place.
    #[must_use]
    pub fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. } | Self::Removed { .. } | Self::LostData { .. }
        )
    }
}
