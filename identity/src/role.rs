//! Roles, and their text in certificates.

use std::{fmt, str::FromStr};

use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::{
    access::Access,
    error::IdentityError,
    label::{is_label, is_node_name},
};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A member of the Raft group.
    Lead {
        name: String,
    },
    Agent {
        cluster: String,
    },
    Node {
        cluster: String,
        node: String,
    },
    /// A relay that runs without a lead.
    Relay {
        name: String,
    },
    /// A person or a tool at the control API.
    User {
        name: String,
        access: Access,
    },
}

/// A role in a mesh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    pub mesh: String,
    pub role: Role,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mesh = &self.mesh;
        match &self.role {
            Role::Lead { name } => write!(f, "weft://{mesh}/lead/{name}"),
            Role::Agent { cluster } => write!(f, "weft://{mesh}/agent/{cluster}"),
            Role::Node { cluster, node } => write!(f, "weft://{mesh}/node/{cluster}/{node}"),
            Role::Relay { name } => write!(f, "weft://{mesh}/relay/{name}"),
            Role::User { name, access } => {
                write!(f, "weft://{mesh}/user/{name}")?;
                match access {
                    Access::Admin => Ok(()),
                    access => write!(f, "/{access}"),
                }
            }
        }
    }
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let form = || IdentityError::Form(text.to_owned());
        let rest = text.strip_prefix("weft://").ok_or_else(form)?;
        let parts: Vec<&str> = rest.split('/').collect();
        let (node, labels) = match parts[..] {
            [_, "node", _, node] => (node, &parts[..3]),
            _ => ("node", &parts[..]),
        };
        if !is_node_name(node) || !labels.iter().all(|part| is_label(part)) {
            return Err(form());
        }
        let (mesh, role) = match parts[..] {
            [mesh, "lead", name] => (mesh, Role::Lead { name: name.into() }),
            [mesh, "relay", name] => (mesh, Role::Relay { name: name.into() }),
            [mesh, "agent", cluster] => (
                mesh,
                Role::Agent {
                    cluster: cluster.into(),
                },
            ),
            [mesh, "user", name, ref access @ ..] => {
                let access = match access.join("/").as_str() {
                    "" => Access::Admin,
                    // Keep the text form canonical: an admin's has no access suffix.
                    "admin" => return Err(form()),
                    access => access.parse()?,
                };
                (
                    mesh,
                    Role::User {
                        name: name.into(),
                        access,
                    },
                )
            }
            [mesh, "node", cluster, node] => (
                mesh,
                Role::Node {
                    cluster: cluster.into(),
                    node: node.into(),
                },
            ),
            _ => return Err(form()),
        };
        Ok(Self {
            mesh: mesh.to_owned(),
            role,
        })
    }
}

impl Identity {
    /// The identity without a user's access level.
    #[must_use]
    pub fn holder(&self) -> String {
        match &self.role {
            Role::User { name, .. } => format!("weft://{}/user/{name}", self.mesh),
            _ => self.to_string(),
        }
    }

    /// The identity that a certificate names.
    ///
    /// # Errors
    /// When the certificate cannot be parsed, or does not name exactly one identity.
    pub fn of_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|error| IdentityError::Certificate(error.to_string()))?;
        let names = parsed
            .subject_alternative_name()
            .map_err(|error| IdentityError::Certificate(error.to_string()))?;
        let uris: Vec<&str> = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(|name| match name {
                GeneralName::URI(uri) if uri.starts_with("weft://") => Some(*uri),
                _ => None,
            })
            .collect();
        match uris[..] {
            [uri] => uri.parse(),
            _ => Err(IdentityError::Count(uris.len())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_survives_its_text() {
        for text in [
            "weft://m/lead/a",
            "weft://m/agent/edge",
            "weft://m/node/edge/n-1",
            "weft://m/node/edge/ip-10-0-1-2.eu.compute.internal",
            "weft://m/relay/r",
            "weft://m/user/admin",
            "weft://m/user/ann/viewer",
            "weft://m/user/ann/deployer/bank/shop",
        ] {
            assert_eq!(text.parse::<Identity>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "weft://m/lead",
            "weft://m/lead/a/b",
            "weft://m/king/a",
            "weft://M/lead/a",
            "weft://m/lead/a.b",
            "weft://m/node/edge.b/n",
            "weft://m/node/edge/n..m",
            "http://m/lead/a",
            "weft://m/user/ann/admin",
            "weft://m/user/ann/king",
            "weft://m/user/ann/deployer",
            "weft://m/agent/ann/viewer",
        ] {
            assert!(text.parse::<Identity>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_certificate_names_exactly_one_identity() {
        let certificate = |uris: &[&str]| {
            let mut params = rcgen::CertificateParams::default();
            params.subject_alt_names = uris
                .iter()
                .map(|uri| rcgen::SanType::URI((*uri).try_into().unwrap()))
                .collect();
            let key = rcgen::KeyPair::generate().unwrap();
            params.self_signed(&key).unwrap().der().clone()
        };
        let one = certificate(&["weft://m/agent/edge", "spiffe://other/x"]);
        assert_eq!(
            Identity::of_certificate(&one).unwrap().to_string(),
            "weft://m/agent/edge"
        );
        assert!(matches!(
            Identity::of_certificate(&certificate(&[])),
            Err(IdentityError::Count(0))
        ));
        let two = certificate(&["weft://m/agent/a", "weft://m/agent/b"]);
        assert!(matches!(
            Identity::of_certificate(&two),
            Err(IdentityError::Count(2))
        ));
    }
}
