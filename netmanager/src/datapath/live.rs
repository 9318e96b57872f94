//! Single-element reads of the live maps, for traces.

use std::path::Path;

use aya::maps::{Array, HashMap, MapData};
use ebpf_common::layout::{
    Addr, Backend, CallerKey, Endpoint, Flow, FlowKey, PROTO_TCP, Peer, TargetKey, Vip, VipKey,
};

use super::{DatapathError, FlowTable, object::open_map, raw::Raw};

/// The maps as a trace needs them; `None` where there is no such element.
pub trait Maps {
    /// An entry of `VIPS`.
    fn vip(&self, key: &VipKey) -> Option<Vip>;
    /// An element that is one number.
    fn word(&self, of: Word) -> Option<u32>;
    /// An element of `BACKENDS`.
    fn backend(&self, index: u32) -> Option<Backend>;
    /// Looks an endpoint's address up in `LOCAL` and `PEERS`.
    fn place(&self, address: &Addr) -> AddressInfo;
    /// A flow's entry, in the table that counts.
    fn flow(&self, key: &FlowKey) -> Option<Flow>;
}

/// The key of a `u32` element in `CALLERS`, `SLOTS` or `TARGETS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Word {
    Caller(CallerKey),
    Slot(u32),
    Target(TargetKey),
}

/// The entries of `LOCAL` and `PEERS` for an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddressInfo {
    /// The number of the local endpoint that has it.
    pub endpoint: Option<u32>,
    /// The path MTU to its node in bytes, if measured below the tunnel's MTU.
    pub path_mtu: Option<u32>,
}

/// Treats an unreadable element as absent.
pub struct LiveMaps {
    vips: HashMap<MapData, Raw<VipKey>, Raw<Vip>>,
    callers: HashMap<MapData, Raw<CallerKey>, u32>,
    slots: Array<MapData, u32>,
    backends: Array<MapData, Raw<Backend>>,
    targets: HashMap<MapData, Raw<TargetKey>, u32>,
    local: HashMap<MapData, Raw<Addr>, Raw<Endpoint>>,
    peers: HashMap<MapData, Raw<Addr>, Raw<Peer>>,
    connections: FlowTable,
    datagrams: FlowTable,
}

impl LiveMaps {
    /// Opens the maps that are pinned in `maps`.
    pub(super) fn open(maps: &Path) -> Result<Self, DatapathError> {
        Ok(Self {
            vips: open_map(&maps.join("VIPS"), "VIPS")?,
            callers: open_map(&maps.join("CALLERS"), "CALLERS")?,
            slots: open_map(&maps.join("SLOTS"), "SLOTS")?,
            backends: open_map(&maps.join("BACKENDS"), "BACKENDS")?,
            targets: open_map(&maps.join("TARGETS"), "TARGETS")?,
            local: open_map(&maps.join("LOCAL"), "LOCAL")?,
            peers: open_map(&maps.join("PEERS"), "PEERS")?,
            connections: FlowTable::connections(maps)?,
            datagrams: FlowTable::datagrams(maps)?,
        })
    }
}

impl Maps for LiveMaps {
    fn vip(&self, key: &VipKey) -> Option<Vip> {
        self.vips.get(&Raw(*key), 0).ok().map(|vip| vip.0)
    }

    fn word(&self, of: Word) -> Option<u32> {
        match of {
            Word::Caller(key) => self.callers.get(&Raw(key), 0),
            Word::Slot(index) => self.slots.get(&index, 0),
            Word::Target(key) => self.targets.get(&Raw(key), 0),
        }
        .ok()
    }

    fn backend(&self, index: u32) -> Option<Backend> {
        self.backends.get(&index, 0).ok().map(|backend| backend.0)
    }

    fn place(&self, address: &Addr) -> AddressInfo {
        let endpoint = self.local.get(&Raw(*address), 0).ok();
        let peer = self.peers.get(&Raw(address.of_peer()), 0).ok();
        AddressInfo {
            endpoint: endpoint.map(|endpoint| endpoint.0.number),
            path_mtu: peer.map(|peer| peer.0.mtu),
        }
    }

    fn flow(&self, key: &FlowKey) -> Option<Flow> {
        let table = match key.proto {
            PROTO_TCP => &self.connections,
            _ => &self.datagrams,
        };
        table.get(key).ok().flatten()
    }
}
