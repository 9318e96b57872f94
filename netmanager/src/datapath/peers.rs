//! `PEERS`: the path MTUs that are below the tunnel device's MTU.

use std::{collections::BTreeMap, path::Path};

use aya::maps::{HashMap, MapData, MapError};
use ebpf_common::layout::{Addr, Peer};

use super::{
    DatapathError,
    object::{map_error, open_map},
    raw::Raw,
};

const PEERS: &str = "PEERS";

pub struct Peers(HashMap<MapData, Raw<Addr>, Raw<Peer>>);

impl Peers {
    pub(super) fn open(maps: &Path) -> Result<Self, DatapathError> {
        open_map(&maps.join(PEERS), PEERS).map(Self)
    }

    /// Reads the current map contents.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn read(&self) -> Result<BTreeMap<Addr, Peer>, DatapathError> {
        self.0
            .iter()
            .map(|entry| entry.map(|(key, peer)| (key.0, peer.0)))
            .collect::<Result<_, _>>()
            .map_err(|source| map_error(PEERS, "read it", source))
    }

    /// Makes the map hold `want` and nothing else; returns how many entries found no room.
    ///
    /// # Errors
    /// When it cannot be read or written.
    pub fn write(&mut self, want: &BTreeMap<Addr, Peer>) -> Result<usize, DatapathError> {
        let have = self.read()?;
        for key in have.keys().filter(|key| !want.contains_key(key)) {
            self.0
                .remove(&Raw(*key))
                .map_err(|source| map_error(PEERS, "remove an entry", source))?;
        }
        let mut left_out = 0;
        for (key, peer) in want
            .iter()
            .filter(|(key, peer)| have.get(key) != Some(peer))
        {
            match self.0.insert(Raw(*key), Raw(*peer), 0) {
                Err(MapError::SyscallError(error))
                    if error.io_error.raw_os_error() == Some(libc::E2BIG) =>
                {
                    left_out += 1
                }
                result => result.map_err(|source| map_error(PEERS, "write an entry", source))?,
            }
        }
        Ok(left_out)
    }
}
