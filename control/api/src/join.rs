//! Messages for joining by token, as a cluster or as a node, and for renewing the certificates.
//!
//! ```text
//!  agent -> lead   JoinRequest    without a certificate (ALPN), once
//!                  RenewRequest   with its current certificate
//!                  NodeRequest    likewise, for a node of its cluster
//!  host -> lead    NodeJoinRequest               without a certificate (ALPN), once
//!                  UnsealRequest                 likewise, if it is to become a lead
//!                  RenewRequest, StatusRequest, LocateRequest   with the node's current certificate
//!  lead -> both    Joined, Certificate           the certificate, then its issuer
//! ```
//!
//! The private key stays with the agent. A CSR (RFC 2986) proves possession; its other fields are ignored. The admin
//! hands over a [`JoinString`] or a [`NodeJoinString`].

use std::{collections::BTreeSet, fmt, net::SocketAddr, str::FromStr};

use control_model::name::Name;
pub use generated::{
    join_door_client::JoinDoorClient, join_door_server, membership_client::MembershipClient,
    membership_server, renew_door_client::RenewDoorClient, renew_door_server,
};
use netmanager_api::dial::HostPort;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weft_identity::fingerprint;

/// The ALPN protocol by which a client without a certificate reaches the join service.
pub const ALPN: &[u8] = b"weft-join/1";

/// The ALPN protocol by which a member whose certificate has expired reaches the renewal, and nothing else.
pub const RENEW_ALPN: &[u8] = b"weft-renew/1";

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

/// A host that joins a cluster under a name of its choice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeJoinRequest {
    pub node: String,
    pub join: JoinRequest,
}

/// A node asks for its own [`NodeStatus`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StatusRequest {}

/// A node as the leads see it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// The reason why it takes no instances; `None` if it is ready.
    pub not_ready: Option<String>,
    /// Its container runtime; empty without one.
    pub runtime: String,
}

/// The addresses at which a joining host reaches a cluster's agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AgentListener {
    /// False if the agent runs on Kubernetes.
    pub takes_hosts: bool,
    /// The addresses of its host, with its port for nodes; empty if it listens only on loopback or has no node of its own.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<SocketAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewRequest {
    /// A certificate signing request, PEM.
    pub request: String,
    /// Dates the new certificate like the shown one, so that it stays valid if the lead's clock is ahead and then corrected.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_issue_time: bool,
}

/// A host that has no lease asks for its cluster's agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocateRequest {
    pub candidacy: Option<Candidacy>,
}

/// A host's offer to take over as the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidacy {
    /// The term of the agent that it gets no lease from.
    pub term: u64,
    /// True if that agent's host does not even refuse connections.
    pub is_host_silent: bool,
    /// A signing request for its certificate as the agent, PEM.
    pub request: String,
    /// Its port for nodes.
    pub port: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentLocation {
    /// Identifies a take-over; 0 while the agent that has joined serves the cluster.
    pub term: u64,
    /// The node on the agent's host.
    pub node: Option<String>,
    pub addresses: Vec<SocketAddr>,
    pub leads: Vec<HostPort>,
    /// The caller's certificate as the agent, if this request has made it that.
    pub chain: Option<String>,
}

/// A host asks for the encrypted CA that its invitation holds.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsealRequest {
    /// The token's secret.
    pub secret: String,
}

impl fmt::Debug for UnsealRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnsealRequest").finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    pub sealed: String,
}

/// A node for which its cluster's agent vouches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRequest {
    pub node: String,
    /// A certificate signing request, PEM.
    pub request: String,
    /// Lets the node renew the certificate at the leads. A Kubernetes node must prove itself to its agent instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_renewable: bool,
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
/// A reusable string lacks `edge:`, which its user fills in.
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
pub enum NoJoinString {
    #[error("invalid join string ({0}): copy the whole line that weft cluster join-string prints")]
    Cluster(&'static str),
    #[error("invalid join string ({0}): copy the whole line that weft node join-string prints")]
    Node(&'static str),
    #[error("this join string adds a host to an existing cluster: use weft node join")]
    ForNode,
    #[error("this join string is for the first host of a new cluster: use weft join")]
    ForCluster,
    #[error(
        "this join string gives a Kubernetes cluster a lead: set the chart's value leads.advertise too, or make a string without --as-lead"
    )]
    ForLead,
    #[error(
        "this join string is for many clusters, and names none: use weft join, or write the name into it, as in weft-join://NAME:SECRET@..."
    )]
    Unnamed,
}

/// Everything that a Kubernetes cluster needs to join with a lead.
///
/// ```text
///  weft-join://edge:SECRET@LEAD:7000[,...]/SHA256[+SHA256]/CA_KEY
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct LeadJoinString {
    pub join: JoinString,
    /// The key that decrypts the CA; `None` in a string that makes no lead.
    pub ca_key: Option<String>,
}

impl fmt::Debug for LeadJoinString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.join, f)
    }
}

impl fmt::Display for LeadJoinString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.join)?;
        self.ca_key.iter().try_for_each(|key| write!(f, "/{key}"))
    }
}

/// Splits the last part of a string into the fingerprints and the key for the CA.
fn split_ca_key(text: &str) -> Result<(&str, Option<String>), &'static str> {
    match text.split_once('/') {
        None => Ok((text, None)),
        Some((pins, key)) if key.len() == DIGITS => Ok((pins, Some(key.to_owned()))),
        Some(_) => Err("the key for the CA is incomplete"),
    }
}

/// Everything that a further host needs to join a cluster.
///
/// ```text
///  weft-node-join://edge:SECRET@LEAD:7000[,...]/AGENT:7001[,...]/SHA256[+SHA256][/CA_KEY]
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct NodeJoinString {
    pub join: JoinString,
    /// The addresses at which the cluster's agent may be reachable, best first.
    pub agents: Vec<HostPort>,
    /// For a host that is to become a lead, the key that decrypts the CA.
    pub ca_key: Option<String>,
}

impl fmt::Debug for NodeJoinString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeJoinString")
            .field("join", &self.join)
            .field("agents", &self.agents)
            .finish_non_exhaustive()
    }
}

const SCHEME: &str = "weft-join://";
const NODE_SCHEME: &str = "weft-node-join://";
/// The digits of a secret and of a fingerprint.
const DIGITS: usize = 64;

impl JoinString {
    /// The secret's hash, as the leads store it.
    #[must_use]
    pub fn hash(&self) -> String {
        fingerprint(self.secret.as_bytes())
    }

    /// The text of a reusable string.
    #[must_use]
    pub fn unnamed(&self) -> String {
        let leads = address_list(&self.leads);
        format!("{SCHEME}{}@{leads}/{}", self.secret, self.pins())
    }

    /// Parses a reusable string, for use as `cluster`.
    ///
    /// # Errors
    /// If the text is not one.
    pub fn named(text: &str, cluster: &Name) -> Result<Self, NoJoinString> {
        text.replacen(SCHEME, &format!("{SCHEME}{cluster}:"), 1)
            .parse()
    }
}

/// Addresses with commas between them, as options and join strings have them.
#[must_use]
pub fn address_list(addresses: &[HostPort]) -> String {
    let texts: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    texts.join(",")
}

fn parse_addresses(text: &str) -> Result<Vec<HostPort>, &'static str> {
    let addresses: Result<_, _> = text.split(',').map(str::parse).collect();
    addresses.map_err(|_| "an address is not HOST:PORT")
}

impl JoinString {
    fn token_and_leads(&self) -> String {
        let leads = address_list(&self.leads);
        format!("{}:{}@{leads}", self.cluster, self.secret)
    }

    fn pins(&self) -> String {
        let authorities: Vec<_> = self.authorities.iter().map(String::as_str).collect();
        authorities.join("+")
    }

    fn from_parts(token_and_leads: &str, pins: &str) -> Result<Self, &'static str> {
        let is_hash = |text: &str| {
            let digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
            text.len() == DIGITS && text.bytes().all(digit)
        };
        let (token, leads) = token_and_leads.split_once('@').ok_or("the @ is missing")?;
        let (cluster, secret) = token.split_once(':').ok_or("the token is missing")?;
        let authorities: BTreeSet<_> = pins.split('+').map(str::to_owned).collect();
        if !is_hash(secret) {
            return Err("the secret is incomplete");
        }
        if !authorities.iter().all(|it| is_hash(it)) {
            return Err("the CA fingerprint is incomplete");
        }
        Ok(Self {
            cluster: cluster
                .parse()
                .map_err(|_| "the cluster name is missing or invalid")?,
            secret: secret.to_owned(),
            leads: parse_addresses(leads)?,
            authorities,
        })
    }
}

impl fmt::Display for JoinString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}", self.token_and_leads(), self.pins())
    }
}

impl FromStr for JoinString {
    type Err = NoJoinString;

    fn from_str(text: &str) -> Result<Self, NoJoinString> {
        let LeadJoinString { join, ca_key } = text.parse()?;
        ca_key.map_or(Ok(join), |_| Err(NoJoinString::ForLead))
    }
}

impl FromStr for LeadJoinString {
    type Err = NoJoinString;

    fn from_str(text: &str) -> Result<Self, NoJoinString> {
        let text = text.trim();
        if text.starts_with(NODE_SCHEME) {
            return Err(NoJoinString::ForNode);
        }
        let token = text.strip_prefix(SCHEME).and_then(|it| it.split_once('@'));
        if token.is_some_and(|(it, _)| it.len() == DIGITS && !it.contains(':')) {
            return Err(NoJoinString::Unnamed);
        }
        let parse = || {
            let rest = text.strip_prefix(SCHEME);
            let rest = rest.ok_or("it does not begin with weft-join://")?;
            let (first, pins) = rest
                .split_once('/')
                .ok_or("the CA fingerprint is missing")?;
            let (pins, ca_key) = split_ca_key(pins)?;
            let join = JoinString::from_parts(first, pins)?;
            Ok(Self { join, ca_key })
        };
        parse().map_err(NoJoinString::Cluster)
    }
}

impl fmt::Display for NodeJoinString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, agents) = (self.join.token_and_leads(), address_list(&self.agents));
        write!(f, "{NODE_SCHEME}{first}/{agents}/{}", self.join.pins())?;
        self.ca_key.iter().try_for_each(|key| write!(f, "/{key}"))
    }
}

impl FromStr for NodeJoinString {
    type Err = NoJoinString;

    fn from_str(text: &str) -> Result<Self, NoJoinString> {
        let text = text.trim();
        if text.starts_with(SCHEME) {
            return Err(NoJoinString::ForCluster);
        }
        let parse = || {
            let rest = text.strip_prefix(NODE_SCHEME);
            let rest = rest.ok_or("it does not begin with weft-node-join://")?;
            let (first, rest) = rest
                .split_once('/')
                .ok_or("the agent's address is missing")?;
            let (agents, pins) = rest
                .split_once('/')
                .ok_or("the CA fingerprint is missing")?;
            let (pins, ca_key) = split_ca_key(pins)?;
            Ok(Self {
                ca_key,
                join: JoinString::from_parts(first, pins)?,
                agents: parse_addresses(agents)?,
            })
        };
        parse().map_err(NoJoinString::Node)
    }
}

netmanager_api::include_services!(
    "weft.agent.v1.RenewDoor",
    "weft.join.v1.JoinDoor",
    "weft.host.v1.Membership"
);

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

    #[test]
    fn a_reusable_string_takes_its_user_s_name() {
        let (secret, pin) = ("5".repeat(DIGITS), "a".repeat(DIGITS));
        let text = format!("weft-join://{secret}@[2001:db8::1]:7000/{pin}");
        assert_eq!(text.parse::<JoinString>(), Err(NoJoinString::Unnamed));
        let name = "shop7".parse().unwrap();
        let named = JoinString::named(&format!(" {text}\n"), &name).unwrap();
        assert_eq!((&named.cluster, named.unnamed()), (&name, text.clone()));
        for cut in 0..text.len() {
            assert!(JoinString::named(&text[..cut], &name).is_err(), "{cut}");
        }
    }

    #[test]
    fn a_node_s_string_survives_its_text_and_is_not_a_cluster_s() {
        let (secret, pin) = ("5".repeat(DIGITS), "a".repeat(DIGITS));
        let agents = "192.0.2.2:7001,[2001:db8::2]:7001";
        let text = format!("weft-node-join://edge:{secret}@192.0.2.1:7000/{agents}/{pin}");
        let whole: NodeJoinString = text.parse().unwrap();
        assert_eq!(address_list(&whole.agents), agents);
        assert_eq!(whole.to_string(), text);
        for cut in 0..text.len() {
            assert!(text[..cut].parse::<NodeJoinString>().is_err(), "{cut}");
        }
        assert_eq!(text.parse::<JoinString>(), Err(NoJoinString::ForNode));
        let other = whole.join.to_string().parse::<NodeJoinString>();
        assert_eq!(other, Err(NoJoinString::ForCluster));
        assert!(!format!("{whole:?}").contains(&secret));
    }

    #[test]
    fn a_string_with_the_key_for_the_ca_is_only_for_a_lead() {
        let [secret, pin, key] = ["1", "2", "3"].map(|it| it.repeat(DIGITS));
        let text = format!("weft-join://edge:{secret}@192.0.2.1:7000/{pin}/{key}");
        let string: LeadJoinString = text.parse().unwrap();
        assert_eq!(
            (string.to_string(), &string.ca_key),
            (text.clone(), &Some(key.clone()))
        );
        assert!(!format!("{string:?}").contains(&key));
        assert_eq!(text.parse::<JoinString>(), Err(NoJoinString::ForLead));
        assert!(text[..text.len() - 1].parse::<LeadJoinString>().is_err());
    }
}
