//! The pinned maps of a running node, read and edited behind its daemon's back.
//!
//! The daemon writes only what differs from its own last write, so an edit stays until the table changes that entry.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use aya::maps::{Array, HashMap, Map, MapData, PerCpuArray};
use ebpf_common::{
    layout::{CONFIG_ADMISSION, Config, LAYOUT_VERSION, PROTO_BACKEND, VIP_ITSELF_PORT, VipKey},
    reason::Reason,
};

use crate::program::{addr, bytes::Bytes};

/// The state of a node's check of new flows from its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Checked,
    Unchecked,
}

#[derive(Debug)]
pub struct LiveMaps {
    pub folder: PathBuf,
}

impl LiveMaps {
    /// The maps of the daemon that has this `--bpffs`.
    #[must_use]
    pub fn below(bpffs: &Path) -> Self {
        let folder = bpffs.join(format!("v{LAYOUT_VERSION}/maps"));
        Self { folder }
    }

    /// A reason's packet count, summed over CPUs.
    #[must_use]
    pub fn count(&self, reason: Reason) -> u64 {
        let map = Map::PerCpuArray(self.open("REASONS"));
        let counters: PerCpuArray<MapData, u64> = map.try_into().unwrap();
        counters.get(&(reason as u32), 0).unwrap().iter().sum()
    }

    /// Switches off the sender's check for a remote endpoint: every local one may call it, at any port.
    pub fn let_out(&self, to: IpAddr) {
        let map = Map::HashMap(self.open("VIPS"));
        let mut vips: HashMap<MapData, [u8; 20], [u8; 20]> = map.try_into().unwrap();
        let key = VipKey {
            addr: addr(to),
            port_be: VIP_ITSELF_PORT,
            proto: PROTO_BACKEND,
            view: 0,
        };
        // An announced address without `VIP_CALLERS`.
        vips.insert(key.to_array::<20>(), [0; 20], 0).unwrap();
    }

    #[must_use]
    pub fn admission(&self) -> Admission {
        let config = Config::from_slice(&self.config().get(&0, 0).unwrap());
        match config.flags & CONFIG_ADMISSION {
            0 => Admission::Unchecked,
            _ => Admission::Checked,
        }
    }

    pub fn set_admission(&self, admission: Admission) {
        let mut map = self.config();
        let mut config = Config::from_slice(&map.get(&0, 0).unwrap());
        match admission {
            Admission::Checked => config.flags |= CONFIG_ADMISSION,
            Admission::Unchecked => config.flags &= !CONFIG_ADMISSION,
        }
        map.set(0, config.to_array::<96>(), 0).unwrap();
    }

    fn config(&self) -> Array<MapData, [u8; 96]> {
        Map::Array(self.open("CONFIG")).try_into().unwrap()
    }

    fn open(&self, name: &str) -> MapData {
        MapData::from_pin(self.folder.join(name)).unwrap()
    }
}
