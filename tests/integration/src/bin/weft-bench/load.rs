//! The loads: a TCP stream, a ping-pong of one byte, connections, one after the other, that carry one byte, and
//! datagrams.
//!
//! Client and server are threads of this process, each in its pod's namespace, with plain blocking sockets. They run on
//! two CPUs or share one. A cross-CPU wake-up costs the same on every path, on a virtual machine more than the path
//! itself, so only the one-CPU variant shows the path's cost.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, Result};
use nix::{
    sched::{CpuSet, sched_setaffinity},
    unistd::Pid,
};
use serde::Serialize;
use weft_tests::Netns;

mod bulk;
pub(crate) mod flows;
mod tcp;
mod udp;

/// The CPUs of the client and of the server, where they have two.
pub(crate) const CPUS: [usize; 2] = [0, 1];
/// Timeout of one read or connect.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum Metric {
    /// One TCP stream, Gbit/s.
    Throughput,
    /// One byte there and one back on one connection, per second.
    RequestResponse,
    /// The median time of one such exchange of a byte.
    #[value(name = "p50")]
    Latency,
    /// Connect, one byte, close by the server; per second.
    Connections,
    /// [`Metric::RequestResponse`] where client and server share a CPU.
    #[value(name = "request_response_one_cpu")]
    RequestResponseOneCpu,
    /// [`Metric::Connections`] where client and server share a CPU.
    #[value(name = "connections_one_cpu")]
    ConnectionsOneCpu,
    /// Small datagrams of one socket to one socket that were read, per second.
    #[value(name = "udp")]
    Datagrams,
    /// [`Metric::Datagrams`] of 1,200 bytes, Gbit/s.
    #[value(name = "udp_1200")]
    Video,
    /// The same, sent and read in trains (`UDP_SEGMENT`, `UDP_GRO`) as QUIC does.
    #[value(name = "udp_1200_gso")]
    Trains,
    /// Exchanges of 1,200 bytes on 1,000 connections to many nodes, per second.
    #[value(name = "flows_1000")]
    Flows,
    /// Four TCP streams together, Gbit/s.
    #[value(name = "throughput_4")]
    Streams,
    /// CPU time of both tunnel processes for one TCP stream, seconds per GB.
    CpuPerGb,
    /// [`Metric::Latency`] beside [`Metric::Streams`].
    #[value(name = "p50_beside_bulk")]
    DelayBesideBulk,
}

impl Metric {
    pub(crate) const ALL: [Self; 13] = [
        Self::Throughput,
        Self::RequestResponse,
        Self::Latency,
        Self::Connections,
        Self::RequestResponseOneCpu,
        Self::ConnectionsOneCpu,
        Self::Datagrams,
        Self::Video,
        Self::Trains,
        Self::Flows,
        Self::Streams,
        Self::CpuPerGb,
        Self::DelayBesideBulk,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Throughput => "throughput",
            Self::RequestResponse => "request_response",
            Self::Latency => "p50",
            Self::Connections => "connections",
            Self::RequestResponseOneCpu => "request_response_one_cpu",
            Self::ConnectionsOneCpu => "connections_one_cpu",
            Self::Datagrams => "udp",
            Self::Video => "udp_1200",
            Self::Trains => "udp_1200_gso",
            Self::Flows => "flows_1000",
            Self::Streams => "throughput_4",
            Self::CpuPerGb => "cpu_per_gb",
            Self::DelayBesideBulk => "p50_beside_bulk",
        }
    }

    pub(crate) const fn unit(self) -> &'static str {
        match self {
            Self::Throughput | Self::Streams | Self::Video | Self::Trains => "Gbit/s",
            Self::Latency | Self::DelayBesideBulk => "us",
            Self::CpuPerGb => "s/GB",
            Self::RequestResponse
            | Self::Connections
            | Self::RequestResponseOneCpu
            | Self::ConnectionsOneCpu
            | Self::Flows
            | Self::Datagrams => "1/s",
        }
    }

    /// The turns into which a round's time is cut. A shared machine's speed drifts by several percent within a second, more than
    /// the cases differ. Streams take longer turns: they have queues to fill.
    pub(crate) const fn turns(self) -> u32 {
        match self {
            Self::DelayBesideBulk | Self::Flows => 1,
            Self::CpuPerGb => 2,
            Self::Datagrams | Self::Video | Self::Trains | Self::Streams => 5,
            Self::Throughput => 8,
            Self::Latency => 25,
            Self::RequestResponse
            | Self::Connections
            | Self::RequestResponseOneCpu
            | Self::ConnectionsOneCpu => 50,
        }
    }

    pub(crate) const fn is_udp(self) -> bool {
        matches!(self, Self::Datagrams | Self::Video | Self::Trains)
    }

    /// The CPUs of the client and of the server.
    const fn cpus(self) -> [usize; 2] {
        match self {
            Self::RequestResponseOneCpu | Self::ConnectionsOneCpu => [CPUS[0], CPUS[0]],
            _ => CPUS,
        }
    }

    /// The port that its server listens on, and that the client calls.
    pub(crate) const fn port(self) -> u16 {
        match self {
            Self::Throughput => 5001,
            Self::RequestResponse => 5002,
            Self::Connections => 5003,
            Self::Datagrams => 5004,
            Self::Latency => 5005,
            Self::RequestResponseOneCpu => 5006,
            Self::ConnectionsOneCpu => 5007,
            Self::Streams => 5008,
            Self::CpuPerGb => 5009,
            Self::DelayBesideBulk => 5010,
            Self::Video => 5011,
            Self::Trains => 5012,
            Self::Flows => 5013,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Family {
    Ipv4,
    Ipv6,
}

impl Family {
    pub(crate) const ALL: [Self; 2] = [Self::Ipv4, Self::Ipv6];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Ipv4 => "ipv4",
            Self::Ipv6 => "ipv6",
        }
    }

    const fn any(self) -> IpAddr {
        match self {
            Self::Ipv4 => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            Self::Ipv6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        }
    }
}

/// The pods at both ends of a load, and the address that the client calls.
#[derive(Debug)]
pub(crate) struct Path<'a> {
    pub(crate) client: &'a Netns,
    pub(crate) server: &'a Netns,
    pub(crate) address: IpAddr,
    /// The processes of the userspace tunnels between them.
    pub(crate) tunnels: &'a [u32],
    /// The congestion control of its stream; `None` for the machine's.
    pub(crate) congestion_control: Option<&'static str>,
}

impl Path<'_> {
    fn target(&self, metric: Metric) -> SocketAddr {
        SocketAddr::new(self.address, metric.port())
    }

    pub(crate) fn listen(&self, metric: Metric) -> SocketAddr {
        let family = match self.address {
            IpAddr::V4(_) => Family::Ipv4,
            IpAddr::V6(_) => Family::Ipv6,
        };
        SocketAddr::new(family.any(), metric.port())
    }
}

/// Loads the path for `time` and returns the value in the metric's unit.
pub(crate) fn measure(path: &Path<'_>, metric: Metric, time: Duration) -> Result<f64> {
    match metric {
        _ if metric.is_udp() => udp::measure(path, metric, time),
        Metric::Streams => bulk::throughput(path, time),
        Metric::DelayBesideBulk => bulk::delay(path, time),
        _ => tcp::measure(path, metric, time),
    }
    .with_context(|| format!("{} to {}", metric.name(), path.target(metric)))
}

fn pin(cpu: usize) -> Result<()> {
    let mut cpus = CpuSet::new();
    cpus.set(cpu).context("there are not that many CPUs")?;
    sched_setaffinity(Pid::from_raw(0), &cpus)
        .with_context(|| format!("failed to run on CPU {cpu}: the bench needs two"))
}
