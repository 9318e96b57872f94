//! WireGuard between the nodes: the device and its peers.
//!
//! Kernel WireGuard where the kernel has it, else the userspace [`tunnel`](crate::tunnel); both are configured
//! by one path, the `wireguard-control` crate (netlink for the one, a unix socket for the other). A change
//! keeps the sessions of all peers that stay.
//!
//! This module makes no addresses and no routes, and never deletes a device that it found.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    io,
    net::SocketAddr,
    path::PathBuf,
    time::Duration,
};

use ipnet::IpNet;

use crate::{
    key::{KeyError, PublicKey},
    tunnel::SupervisorError,
};

mod device;
pub mod generation;
mod link;
pub mod peers;
pub mod shim_address;

pub use device::WireGuard;
pub(crate) use device::{read_peers, set_endpoints};
use peers::{PeerOp, PresentPeer, WantedPeer};

/// The daemon's interface to a tunnel device, implemented by [`WireGuard`].
pub trait Tunnels: Send {
    /// Makes the device exist, up, with its MTU, key and port; starts it again if it died.
    ///
    /// To be called again and again. Another `ifindex` than before means a new device: its hooks, routes and
    /// peers are gone.
    fn ensure(&mut self) -> impl Future<Output = Result<Device, TunnelsError>> + Send;

    /// The device's MTU from the next [`Tunnels::ensure`] on.
    fn set_mtu(&mut self, mtu: u16);

    /// [`Config::is_eager`] from the next [`Tunnels::apply`] on.
    fn set_eager(&mut self, is_eager: bool);

    /// Makes the device's peers those of `want`; returns what was changed.
    fn apply(
        &mut self,
        want: &BTreeMap<PublicKey, WantedPeer>,
    ) -> impl Future<Output = Result<Vec<PeerOp>, TunnelsError>> + Send;

    /// The device and its peers as they are now.
    fn report(&mut self) -> impl Future<Output = Result<Report, TunnelsError>> + Send;

    /// Removes the device: a node leaves the mesh.
    fn remove(&mut self) -> impl Future<Output = Result<(), TunnelsError>> + Send;
}

/// The WireGuard implementation behind a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// The kernel.
    Kernel,
    /// The process `weft-netmanager tunnel`.
    Userspace,
}

impl Kind {
    /// The implementation for new devices: `asked`, or else the kernel's if it has one.
    ///
    /// # Errors
    /// When the kernel's is asked for and missing, or the kernel cannot be asked.
    pub fn select(asked: Option<Self>) -> Result<Self, TunnelsError> {
        match asked {
            Some(Self::Userspace) => Ok(Self::Userspace),
            _ if link::kernel_has_wireguard()? => Ok(Self::Kernel),
            Some(Self::Kernel) => Err(TunnelsError::NoKernelSupport),
            None => Ok(Self::Userspace),
        }
    }
}

#[derive(Clone, Debug)]
pub struct Config {
    /// Its name; unique on this file system.
    pub name: String,
    /// Folder of the private key and of the userspace tunnel's files.
    pub state: PathBuf,
    /// UDP port; 0 takes a free one and keeps it while the device lives.
    pub port: u16,
    /// MTU of the device, see [`crate::tunnel::mtu_over`].
    pub mtu: u16,
    /// Whether to send persistent keepalives, for a device that carries no traffic yet.
    pub is_eager: bool,
    /// `None` detects kernel support. A device that exists keeps its implementation.
    pub kind: Option<Kind>,
    /// The program that carries the userspace tunnel: `/proc/self/exe` is the daemon's own.
    pub program: PathBuf,
    /// Socket of the process that starts userspace tunnels on the daemon's behalf.
    pub keeper: Option<PathBuf>,
}

/// A device that exists and is up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    pub name: String,
    pub kind: Kind,
    pub ifindex: u32,
    pub mtu: u32,
    pub public_key: PublicKey,
    /// The UDP port it listens on.
    pub port: u16,
}

/// A device and its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub device: Device,
    pub peers: BTreeMap<PublicKey, PeerReport>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerReport {
    /// Its current underlay address.
    pub endpoint: Option<SocketAddr>,
    /// The addresses routed to it.
    pub allowed: BTreeSet<IpNet>,
    /// `None` before the first handshake.
    pub handshake_age: Option<Duration>,
    /// Bytes received, with WireGuard's own.
    pub rx_bytes: u64,
    /// Bytes sent, with WireGuard's own.
    pub tx_bytes: u64,
}

impl From<PeerReport> for PresentPeer {
    fn from(report: PeerReport) -> Self {
        Self {
            endpoint: report.endpoint,
            allowed: report.allowed,
            handshake_age: report.handshake_age,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum TunnelsError {
    /// The name cannot be one of an interface.
    #[error("tunnel device name {name:?}: {reason}")]
    Name { name: String, reason: String },
    #[error(
        "--wireguard is kernel, but this kernel has no WireGuard: load it with `modprobe wireguard`, or choose auto or userspace"
    )]
    NoKernelSupport,
    /// The node's key cannot be had.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The folder of a device's files cannot be made.
    #[error("failed to make the folder {}", path.display())]
    Folder {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The userspace tunnel does not run.
    #[error(transparent)]
    Supervisor(#[from] SupervisorError),
    /// It runs but does not answer.
    #[error("tunnel {name} does not answer at {} within {} ms", socket.display(), within.as_millis())]
    Silent {
        name: String,
        /// Its socket.
        socket: PathBuf,
        within: Duration,
    },
    /// A device of that name has another key: it is not ours.
    #[error(
        "device {name} has the public key {found}, this node's is {ours}: choose another device name"
    )]
    Foreign {
        name: String,
        found: String,
        ours: PublicKey,
    },
    /// The system refused.
    #[error("failed to {action} WireGuard device {name}")]
    Device {
        action: &'static str,
        name: String,
        #[source]
        source: io::Error,
    },
    /// The kernel refused a change of the link.
    #[error("failed to {action} link {name}")]
    Link {
        action: &'static str,
        name: String,
        #[source]
        source: Box<rtnetlink::Error>,
    },
}
