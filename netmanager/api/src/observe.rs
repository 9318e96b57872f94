//! The protocol between `weft flows` or `weft trace` and a node's NetManager.
//!
//! It uses a root-only unix socket next to the CNI socket. A connection carries one request and its replies, each a
//! line of JSON. A trace is one line, plus one per observed hop if it probes. Flow events stream until the client
//! leaves. A slow reader gets [`ObserveReply::Cut`] and is disconnected.

use std::{
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

mod trace;

pub use trace::{Backend, BackendRoute, NodePath, Outcome, Trace, TraceRequest};

pub const DEFAULT_SOCKET: &str = "/run/weft/observe.sock";
/// The longest line either side accepts, bytes.
pub const MAX_LINE: usize = 1 << 20;

/// The observe socket of a NetManager with this CNI socket.
#[must_use]
pub fn beside(cni: &Path) -> PathBuf {
    cni.with_file_name("observe.sock")
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Request {
    /// Streams flow events.
    Flows(FlowsRequest),
    /// Predicts how a packet would be handled.
    Trace(TraceRequest),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowsRequest {
    pub filter: Filter,
    /// Samples one flow in this many. The kernel uses the highest rate that any client requests.
    pub sample_every: u32,
    /// Node-wide limit of events per second. The excess is counted.
    pub per_second: u32,
}

impl Default for FlowsRequest {
    fn default() -> Self {
        Self {
            filter: Filter::default(),
            sample_every: 1,
            per_second: 1_000,
        }
    }
}

/// An event must match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Filter {
    /// `namespace/application/service`, or its last parts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// `namespace/name` of a pod of this node at either end, or its name alone; `node` is the node itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verdict: Option<Verdict>,
}

impl Filter {
    #[must_use]
    pub fn fits(&self, event: &FlowEvent) -> bool {
        let fits = |wanted: &Option<String>, names: &[&Option<String>]| {
            wanted.as_ref().is_none_or(|wanted| {
                let mut names = names.iter().filter_map(|name| name.as_deref());
                names.any(|name| is_named(name, wanted))
            })
        };
        self.verdict.is_none_or(|verdict| verdict == event.verdict)
            && fits(&self.service, &[&event.service])
            && fits(&self.pod, &[&event.from.pod, &event.to.pod])
    }
}

/// Whether `wanted` is `name` or its last parts.
#[must_use]
pub fn is_named(name: &str, wanted: &str) -> bool {
    name.strip_suffix(wanted)
        .is_some_and(|before| before.is_empty() || before.ends_with('/'))
}

/// The fate of a flow or packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// A new flow got its backend.
    Opened,
    /// Both directions of a connection ended, or it was reset.
    Ended,
    /// A packet was dropped or answered instead of forwarded.
    Refused,
    /// A probe was handed to an endpoint of this node.
    Delivered,
    /// A probe was sent into the tunnel.
    Tunnelled,
}

impl Verdict {
    pub const ALL: [Self; 5] = [
        Self::Opened,
        Self::Ended,
        Self::Refused,
        Self::Delivered,
        Self::Tunnelled,
    ];

    /// The name on the wire and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Opened => "opened",
            Self::Ended => "ended",
            Self::Refused => "refused",
            Self::Delivered => "delivered",
            Self::Tunnelled => "tunnelled",
        }
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|verdict| verdict.name() == name)
    }
}

/// One end of a packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowAddress {
    /// For an ICMP echo, the identifier takes the place of the requester's port.
    pub address: SocketAddr,
    /// The pod of this node that has the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
}

impl fmt::Display for FlowAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_address(f, self.address)?;
        match &self.pod {
            Some(pod) => write!(f, " ({pod})"),
            None => Ok(()),
        }
    }
}

/// Without a port where there is none.
fn write_address(f: &mut fmt::Formatter<'_>, address: SocketAddr) -> fmt::Result {
    match address.port() {
        0 => write!(f, "{}", address.ip()),
        _ => write!(f, "{address}"),
    }
}

/// An event of the flow log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowEvent {
    /// Milliseconds since the epoch.
    pub time_ms: u64,
    /// The node that saw it, within its cluster.
    pub node: String,
    pub verdict: Verdict,
    /// The reason for a refusal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// `TCP`, `UDP`, `ICMP`, or a number.
    pub protocol: String,
    /// The source; for a flow, the client.
    pub from: FlowAddress,
    /// The destination; for a flow, the VIP.
    pub to: FlowAddress,
    /// The VIP's service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The VIP's policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The destination after translation; for a flow, the backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub translated_to: Option<SocketAddr>,
    /// The backend's slot number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<u32>,
    /// The number of the backend's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend_node: Option<u32>,
    /// The connection's age when it ended, seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_s: Option<u32>,
    /// Whether a probe caused the event.
    #[serde(default)]
    pub probe: bool,
}

impl fmt::Display for FlowEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let of_day = self.time_ms % 86_400_000;
        let (minutes, ms) = (of_day / 60_000, of_day % 60_000);
        write!(
            f,
            "{:02}:{:02}:{:02}.{:03} {}: {}",
            minutes / 60,
            minutes % 60,
            ms / 1_000,
            ms % 1_000,
            self.node,
            self.verdict.name()
        )?;
        if let Some(reason) = &self.reason {
            write!(f, " {reason}")?;
        }
        write!(f, " {} {} -> {}", self.protocol, self.from, self.to)?;
        match (&self.service, &self.policy) {
            (Some(service), Some(policy)) => write!(f, " {service} {policy}")?,
            (Some(service), None) => write!(f, " {service}")?,
            _ => {}
        }
        if let Some(address) = self.translated_to {
            f.write_str(" => ")?;
            write_address(f, address)?;
        }
        if let Some(instance) = self.instance {
            write!(f, " #{instance}")?;
        }
        if let Some(node) = self.backend_node {
            write!(f, " on node {node}")?;
        }
        if let Some(age) = self.age_s {
            write!(f, " after {age} s")?;
        }
        if self.probe {
            f.write_str(" [probe]")?;
        }
        Ok(())
    }
}

/// One reply line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum ObserveReply {
    /// Starts the stream and gives the effective sampling.
    Following {
        /// One flow in so many.
        sample_every: u32,
        /// At most so many events per second.
        per_second: u32,
    },
    Flow(Box<FlowEvent>),
    /// Events dropped since the last such line.
    Lost {
        /// Dropped by the rate limit.
        limited: u64,
        /// Dropped because the ring was full.
        full: u64,
    },
    /// The last line to a client that is cut off.
    Cut {
        /// The cause and its remedy.
        why: String,
    },
    Trace(Box<Trace>),
    /// The last line of a probe.
    Probed {
        /// Whether an answer of the backend was seen.
        answered: bool,
        /// Explains what this node cannot observe.
        note: String,
    },
    Refused {
        /// The cause and its remedy.
        message: String,
    },
}

impl fmt::Display for ObserveReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Following {
                sample_every,
                per_second,
            } => write!(
                f,
                "following one flow in {sample_every}, at most {per_second} events per second"
            ),
            Self::Flow(event) => event.fmt(f),
            Self::Lost { limited, full } => write!(
                f,
                "not shown: {limited} events beyond the bound (--per-second, --sample), {full} because the ring was full"
            ),
            Self::Cut { why } => f.write_str(why),
            Self::Trace(trace) => trace.fmt(f),
            Self::Probed { note, .. } => f.write_str(note),
            Self::Refused { message } => f.write_str(message),
        }
    }
}

#[cfg(test)]
mod tests;
