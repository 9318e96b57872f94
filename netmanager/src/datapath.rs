//! The kernel side of forwarding: writes maps and attaches programs.
//!
//! [`BpfDatapath`] is the implementation. [`plan`](crate::plan) decides the maps' contents, and the daemon decides
//! which links get a program. The kernel owns the flows; user space only sweeps them ([`janitor`](crate::janitor)).

use std::{io, path::PathBuf};

use aya::{
    EbpfError,
    maps::MapError,
    pin::PinError,
    programs::{ProgramError, tc::TcError},
};

use crate::{
    plan::{KernelState, Op},
    store::process_of,
};

mod accounts;
mod admission;
mod batch;
mod bpf;
mod bpffs;
mod calls;
mod carry;
mod counts;
mod direct;
mod flow_table;
mod kernel;
mod live;
mod log;
mod mapped;
mod object;
mod peers;
mod places;
mod preflight;
mod primitives;
mod raw;
mod reasons;
mod retired;
mod running;
mod stem;
mod tables;
mod takeover;
mod traffic;

pub use accounts::FlowAccounts;
pub use admission::AdmissionMaps;
pub use bpf::{BpfDatapath, HookMode, Options, Sizes};
pub use bpffs::remove_pins;
pub use calls::Calls;
pub use counts::Counts;
pub use flow_table::{FlowSource, FlowTable, Page};
pub use kernel::lift_memlock;
pub use live::{AddressInfo, Maps, Word};
pub use log::{FlowLog, LogCounters, LogCounts};
pub use peers::Peers;
pub use places::DirectFlows;
pub(crate) use preflight::check_machine;
pub use preflight::{Preflight, preflight};
pub use primitives::Primitives;
pub use reasons::Reasons;
pub use takeover::hand_back;
pub use traffic::TrafficCounts;

/// Selects the program for a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hook {
    /// The host side of an endpoint: packets that come from it.
    Pod,
    /// The tunnel device: packets that come out of it.
    Tunnel,
}

/// The daemon's interface to the kernel.
pub trait Datapath {
    /// Reads the current map contents.
    ///
    /// # Errors
    /// When a map cannot be read.
    fn state(&self) -> Result<KernelState, DatapathError>;

    /// Applies writes in order.
    ///
    /// # Errors
    /// When a map refuses one; those before it are done.
    fn apply(&mut self, ops: &[Op]) -> Result<(), DatapathError>;

    /// Attaches the program to a link. Idempotent.
    ///
    /// # Errors
    /// When the link is gone or the kernel refuses.
    fn attach(&mut self, ifindex: u32, hook: Hook) -> Result<(), DatapathError>;

    /// Whether the program is attached to a link.
    ///
    /// # Errors
    /// When the kernel cannot be asked.
    fn is_attached(&self, ifindex: u32, hook: Hook) -> Result<bool, DatapathError>;

    /// Forgets a link, whether it still exists or not.
    ///
    /// # Errors
    /// When what is pinned for it cannot be removed.
    fn detach(&mut self, ifindex: u32) -> Result<(), DatapathError>;
}

#[derive(Debug, thiserror::Error)]
pub enum DatapathError {
    #[error(
        "failed to load Weft's eBPF programs on Linux {release}: {reason}; Weft needs 5.10 or later; see platforms.md"
    )]
    TrialLoad { release: String, reason: String },
    /// A required capability is missing.
    #[error(
        "missing capability {0}: run as root, or grant it to the container (securityContext.capabilities.add)"
    )]
    Capability(&'static str),
    /// There is no BPF file system where pins should go, and none can be mounted.
    #[error(
        "no bpf file system at {path}: mount one on the host, not in a container (mount -t bpf bpf /sys/fs/bpf), and start again; --bpffs must name a folder in it"
    )]
    NoBpffs {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file system is there, and refuses the folder.
    #[error(
        "failed to create {path} on its bpf file system: it must be mounted read-write, and AppArmor or SELinux must allow it; a container's default AppArmor profile denies /sys/fs/bpf, so mount it outside /sys and name it with --bpffs"
    )]
    BpffsDenied {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Another daemon forwards by these pins.
    #[error(
        "another NetManager{} uses the eBPF pins in {path}: stop it, a node runs only one",
        process_of(*pid)
    )]
    InUse {
        path: PathBuf,
        /// Its process, where it can be seen from here.
        pid: Option<u32>,
    },
    #[error("failed to {what} {path}")]
    File {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A configured map size is below current usage.
    #[error(
        "{option} {given} is too small: {used} are in use on this node, give at least {used}, or keep the eBPF map's current size until usage drops"
    )]
    NoRoom {
        option: &'static str,
        given: u32,
        used: u32,
    },
    /// No programs forward here.
    #[error(
        "no eBPF maps are pinned below {0}: no NetManager ever forwarded here, or --bpffs is wrong"
    )]
    NothingRuns(PathBuf),
    /// The object lacks a map or program.
    #[error("the eBPF object has no {0}")]
    Missing(&'static str),
    /// The object cannot be loaded.
    #[error("failed to load the eBPF object")]
    Load(#[source] Box<EbpfError>),
    /// A program cannot be loaded, attached or put into its slot.
    #[error("failed to {what} eBPF program {name}")]
    Program {
        what: &'static str,
        name: &'static str,
        #[source]
        source: Box<ProgramError>,
    },
    /// A program or link cannot be pinned.
    #[error(
        "failed to pin an eBPF object at {path} (the bpf file system must be mounted read-write)"
    )]
    Pin {
        path: PathBuf,
        #[source]
        source: PinError,
    },
    /// Traffic control refuses.
    #[error(
        "failed to prepare network interface {ifindex} for a tc eBPF filter (the kernel needs the modules sch_ingress and cls_bpf)"
    )]
    Tc {
        ifindex: u32,
        #[source]
        source: TcError,
    },
    #[error("there is no link with index {ifindex} in this network namespace")]
    NoLink { ifindex: u32 },
    #[error("eBPF map {map}: failed to {what}")]
    Map {
        map: &'static str,
        what: &'static str,
        #[source]
        source: MapError,
    },
    /// A batch operation failed.
    #[error("eBPF map {map}: failed to {what}")]
    Batch {
        map: &'static str,
        what: &'static str,
        #[source]
        source: io::Error,
    },
}
