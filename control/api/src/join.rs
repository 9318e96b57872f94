//! Messages for joining a cluster by token and for renewing its agent's certificate.
//!
//! ```text
//!  agent -> lead   JoinRequest    without a certificate (ALPN), once
//!                  RenewRequest   with its current certificate
//!                  NodeRequest    likewise, for a node of its cluster
//!  lead -> agent   Joined, Certificate    the agent's certificate, then its issuer
//! ```
//!
//! The private key stays with the agent. A CSR (RFC 2986) proves possession; its other fields are ignored. The admin
//! hands over a [`JoinString`].

use std::{collections::BTreeSet, fmt, str::FromStr};

use control_core::name::Name;
use netmanager_api::{dial::HostPort, identity::fingerprint};
use serde::{Deserialize, Serialize};

/// The ALPN protocol by which a client without a certificate reaches the join service.
pub const ALPN: &[u8] = b"weft-join/1";

/// The largest message of the join service, bytes.
pub const MESSAGE_LIMIT: usize = 32 * 1024;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub cluster: String,
    /// The token's secret.
    pub secret: String,
    /// A certificate signing request, PEM.
    pub request: String,
}

impl fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinRequest")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewRequest {
    /// A certificate signing request, PEM.
    pub request: String,
}

/// A node for which its cluster's agent vouches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRequest {
    pub node: String,
    /// A certificate signing request, PEM.
    pub request: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// The agent's certificate, then its issuer, PEM.
    pub chain: String,
    /// The mesh's authorities, PEM. The agent trusts only those that it was given beforehand.
    pub authorities: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The agent's certificate, then its issuer, PEM.
    pub chain: String,
}

/// Everything that a new cluster needs to join.
///
/// ```text
///  weft-join://edge:SECRET@192.0.2.1:7000,lead.example.com:7000/SHA256[+SHA256]
/// ```
///
/// Agents of 0.1.0 read it only if it has no host name.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinString {
    pub cluster: Name,
    /// The token's secret, hexadecimal digits.
    pub secret: String,
    pub leads: Vec<HostPort>,
    /// SHA-256 of each trusted authority: two during a rotation.
    pub authorities: BTreeSet<String>,
}

impl fmt::Debug for JoinString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinString")
            .field("cluster", &self.cluster)
            .field("leads", &self.leads)
            .field("authorities", &self.authorities)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is no join string ({0}): copy the whole line that weft cluster join-string prints")]
pub struct NoJoinString(&'static str);

const SCHEME: &str = "weft-join://";
/// The digits of a secret and of a fingerprint.
const DIGITS: usize = 64;

impl JoinString {
    /// The secret's hash, as the leads store it.
    #[must_use]
    pub fn hash(&self) -> String {
        fingerprint(self.secret.as_bytes())
    }
}

impl fmt::Display for JoinString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let leads: Vec<_> = self.leads.iter().map(ToString::to_string).collect();
        let authorities: Vec<_> = self.authorities.iter().map(String::as_str).collect();
        let (cluster, secret) = (&self.cluster, &self.secret);
        let (leads, authorities) = (leads.join(","), authorities.join("+"));
        write!(f, "{SCHEME}{cluster}:{secret}@{leads}/{authorities}")
    }
}

impl FromStr for JoinString {
    type Err = NoJoinString;

    fn from_str(text: &str) -> Result<Self, NoJoinString> {
        let is_hash = |text: &str| {
            let digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
            text.len() == DIGITS && text.bytes().all(digit)
        };
        let rest = text.trim().strip_prefix(SCHEME);
        let rest = rest.ok_or(NoJoinString("it does not begin with weft-join://"))?;
        let (token, rest) = rest.split_once('@').ok_or(NoJoinString("no @"))?;
        let (cluster, secret) = token.split_once(':').ok_or(NoJoinString("no token"))?;
        let (leads, authorities) = rest.split_once('/').ok_or(NoJoinString("no authority"))?;
        let leads: Result<Vec<HostPort>, _> = leads.split(',').map(str::parse).collect();
        let authorities: BTreeSet<_> = authorities.split('+').map(str::to_owned).collect();
        if !is_hash(secret) {
            return Err(NoJoinString("its secret is not whole"));
        }
        if !authorities.iter().all(|it| is_hash(it)) {
            return Err(NoJoinString("its authority is not whole"));
        }
        Ok(Self {
            cluster: cluster
                .parse()
                .map_err(|_| NoJoinString("no cluster's name"))?,
            secret: secret.to_owned(),
            leads: leads.map_err(|_| NoJoinString("a lead's address is not HOST:PORT"))?,
            authorities,
        })
    }
}

#[allow(
    clippy::all,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    unreachable_pub,
    unused_qualifications,
    reason = "generated"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/weft.agent.v1.RenewDoor.rs"));
    include!(concat!(env!("OUT_DIR"), "/weft.join.v1.JoinDoor.rs"));
}
pub use generated::{
    join_door_client::JoinDoorClient, join_door_server, renew_door_client::RenewDoorClient,
    renew_door_server,
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_string_survives_its_text_and_a_part_of_one_is_none() {
        let whole = JoinString {
            cluster: "edge".parse().unwrap(),
            secret: "5".repeat(DIGITS),
            leads: [
                "192.0.2.1:7000",
                "[2001:db8::1]:7000",
                "lead.example.com:443",
            ]
            .map(|it| it.parse().unwrap())
            .to_vec(),
            authorities: ["a", "b"].map(|it| it.repeat(DIGITS)).into(),
        };
        let text = whole.to_string();
        assert!(text.contains("@192.0.2.1:7000,[2001:db8::1]:7000,lead.example.com:443/"));
        assert_eq!(text.parse(), Ok(whole.clone()));
        assert_eq!(format!(" {text}\n").parse(), Ok(whole.clone()));
        for cut in 0..text.len() {
            // Cutting off the second authority leaves a valid join string.
            if text[..cut].ends_with(&"a".repeat(DIGITS)) {
                continue;
            }
            assert!(text[..cut].parse::<JoinString>().is_err(), "{cut}");
        }
        assert!(!format!("{whole:?}").contains(&whole.secret));
    }
}
