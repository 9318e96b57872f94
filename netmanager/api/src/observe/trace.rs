//! Traces: predictions of how the eBPF programs would handle a packet.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use serde::{Deserialize, Serialize};

use crate::table::{PathState, PeerPath};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceRequest {
    /// `namespace/name` of a pod of this node, or its name alone; `node` is the node itself. A peer's cluster asks
    /// whether this node admits its call to the local endpoint `to`.
    pub from: String,
    /// The VIP.
    pub to: IpAddr,
    /// Its port; none asks for the VIP itself, by ICMP echo.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// `tcp`, `udp` or `icmp`.
    pub protocol: String,
    /// The source port, or an echo's identifier: policies pick by it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sport: Option<u16>,
    /// Also sends a marked packet and reports its hops.
    #[serde(default)]
    pub probe: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The node that answers.
    pub node: String,
    /// The sending pod.
    pub from: String,
    /// Its address, and the source port if one is given.
    pub source: SocketAddr,
    /// The VIP and port.
    pub to: SocketAddr,
    pub protocol: String,
    /// The VIP's service, where this node knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The policy encoded in the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    pub outcome: Outcome,
    /// The paths to the nodes of the outcome's backends, as far as they are known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<NodePath>,
}

/// The path to a backend's node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePath {
    /// `cluster/node`.
    pub node: String,
    pub state: PathState,
    /// `None` for a direct path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<PeerPath>,
}

impl Outcome {
    /// Every backend that the packet or a new connection may go to.
    #[must_use]
    pub fn backends(&self) -> Vec<&Backend> {
        match self {
            Self::Refused { .. } | Self::Admitted => Vec::new(),
            Self::Existing { backend, anew } => std::iter::once(backend).chain(anew).collect(),
            Self::Opens { backend, .. } => vec![backend],
            Self::Depends { backends } => backends.iter().collect(),
        }
    }
}

impl fmt::Display for NodePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "path to {}: {}", self.node, self.state)?;
        let Some(PeerPath { cause, relay }) = &self.detail else {
            return Ok(());
        };
        if !relay.is_empty() {
            write!(f, " by {relay}")?;
        }
        write!(f, ": {}\n    {}", cause.reason(), cause.remedy())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum Outcome {
    /// It is not forwarded.
    Refused {
        /// The reason's name, as in the metrics.
        reason: String,
        /// An explanation for people.
        why: String,
        /// The response that the sender gets.
        answer: String,
    },
    /// It comes from another node, and is delivered.
    Admitted,
    /// It belongs to an existing flow.
    Existing {
        backend: Backend,
        /// TCP only: the backend that a SYN with another sequence number would get.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        anew: Option<Backend>,
    },
    /// It opens a flow.
    Opens {
        /// The slot of the VIP's run that is picked, counted from 0.
        slot: u32,
        /// The length of the run.
        of: u32,
        backend: Backend,
    },
    /// The backend depends on the source port, which was not given.
    Depends {
        /// The backends, the likeliest first.
        backends: Vec<Backend>,
    },
}

/// A backend that may be picked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// Its index in the kernel.
    pub index: u32,
    /// Its address and port.
    pub address: SocketAddr,
    /// Its slot number, where the table still names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<u32>,
    /// `cluster/node` of its node, else its number.
    pub node: String,
    /// The route to it.
    pub way: BackendRoute,
    /// Its share of new flows, in thousandths.
    pub share: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "by", rename_all = "snake_case")]
pub enum BackendRoute {
    /// An endpoint of this node: handed to its veth.
    Local { endpoint: u32 },
    /// Through the tunnel.
    Tunnel {
        /// The largest packet that goes through, bytes.
        mtu: u32,
    },
    /// No endpoint has the address, so packets are refused.
    Nowhere,
}

impl fmt::Display for BackendRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local { endpoint } => write!(f, "local endpoint {endpoint}, no tunnel"),
            Self::Tunnel { mtu } => write!(f, "by tunnel, packets up to {mtu} bytes"),
            Self::Nowhere => {
                f.write_str("no route: there is no tunnel, or no node has the address")
            }
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        super::write_address(f, self.address)?;
        if let Some(instance) = self.instance {
            write!(f, " #{instance}")?;
        }
        write!(f, " on {} ({})", self.node, self.way)
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} {} (", self.node, self.protocol, self.from)?;
        super::write_address(f, self.source)?;
        f.write_str(") -> ")?;
        super::write_address(f, self.to)?;
        f.write_str("\n")?;
        match (&self.service, &self.policy) {
            (Some(service), Some(policy)) => writeln!(f, "  vip: {policy} of {service}")?,
            (None, Some(policy)) => {
                writeln!(f, "  vip: {policy}, of no service that this node knows")?
            }
            _ => writeln!(f, "  vip: none")?,
        }
        write!(f, "{}", self.outcome)?;
        self.paths.iter().try_for_each(|it| write!(f, "\n  {it}"))
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Refused {
                reason,
                why,
                answer,
            } => write!(
                f,
                "  refused: {reason}: {why}\n  the sender hears: {answer}"
            ),
            Outcome::Admitted => f.write_str("  admitted: that cluster may call this port"),
            Outcome::Existing { backend, anew } => {
                write!(f, "  flow: it exists\n  backend: {backend}")?;
                match anew {
                    Some(backend) => write!(f, "\n  a new connection: {backend}"),
                    None => Ok(()),
                }
            }
            Outcome::Opens { slot, of, backend } => write!(
                f,
                "  flow: a new one\n  slot: {slot} of {of}\n  backend: {backend}"
            ),
            Outcome::Depends { backends } => {
                f.write_str("  flow: a new one; the backend depends on the source port (--sport)")?;
                for backend in backends {
                    let (whole, tenth) = (backend.share / 10, backend.share % 10);
                    write!(f, "\n  {whole:>3}.{tenth} %: {backend}")?;
                }
                Ok(())
            }
        }
    }
}
