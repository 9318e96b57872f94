//! Migrates flows between two sets of maps, in passes, while packets flow.
//!
//! ```text
//!  All      what is there, so that the passes after it have little to do
//!  Exact    the copy is what is there: no flow begins meanwhile, but those that are go on
//!  Late     the copy is in use: what the old programs noted, added or forgot since Exact
//! ```
//!
//! A connection's index in `FLOWS_DIRECT` depends on the size of that map. When the size changes, its connections go to `FLOWS`.

use std::{collections::HashMap, path::Path};

use aya::maps::MapInfo;
use ebpf_common::layout::{self, FLOW_FORWARD, Flow};

use super::{FLOWS, KEY};
use crate::datapath::{
    DatapathError,
    batch::Batch,
    object::map_error,
    places::{DirectFlows, FLOWS_DIRECT},
    raw::{Raw, bytes_of},
};

/// One pass over the flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::datapath) enum Pass {
    /// Bulk copy of all flows that fit.
    All,
    /// Makes the copy equal to the source; exact while no flow begins.
    Exact,
    /// Applies later changes to the copy, which is already in use.
    Late,
}

/// A `FlowKey`, as bytes.
pub(in crate::datapath) type Key = [u8; KEY];

/// The flow maps that are being copied.
pub(in crate::datapath) struct Flows(Vec<MapCopy>);

impl Flows {
    /// Opens the maps `names` in both directories.
    pub(in crate::datapath) fn open(
        names: &[&'static str],
        from: &Path,
        to: &Path,
    ) -> Result<Self, DatapathError> {
        let copies = names.iter().map(|name| MapCopy::open(name, from, to));
        copies.collect::<Result<_, _>>().map(Self)
    }

    /// Makes a pass; returns the number of entries in the source.
    pub(in crate::datapath) fn pass(&mut self, pass: Pass) -> Result<usize, DatapathError> {
        self.0.iter_mut().map(|copy| copy.pass(pass)).sum()
    }

    /// The forward keys of the copied connections that may be evicted but are not queued for it, oldest first.
    pub(in crate::datapath) fn giving_way(&self) -> Vec<Key> {
        let mut found: Vec<_> = self.0.iter().flat_map(|copy| &copy.unqueued).collect();
        found.sort_unstable();
        found.dedup();
        found.into_iter().map(|(_, key)| *key).collect()
    }
}

struct MapCopy {
    from: Batch<Key, Raw<Flow>>,
    to: Batch<Key, Raw<Flow>>,
    /// A second source, for `FLOWS`.
    places: Option<DirectFlows>,
    /// The opening and closed connections of `places`, with the time of their last use.
    unqueued: Vec<(u64, Key)>,
    /// The flags of each entry in the previous pass.
    copied: HashMap<Key, u32>,
}

impl MapCopy {
    fn open(name: &'static str, from: &Path, to: &Path) -> Result<Self, DatapathError> {
        Ok(Self {
            from: Batch::open(name, &from.join(name))?,
            to: Batch::open(name, &to.join(name))?,
            places: if name == FLOWS[0] {
                left_behind(from, to)?
            } else {
                None
            },
            unqueued: Vec::new(),
            copied: HashMap::new(),
        })
    }

    fn pass(&mut self, pass: Pass) -> Result<usize, DatapathError> {
        let (mut keys, mut values, mut seen) = (Vec::new(), Vec::new(), HashMap::new());
        self.read(|key, flow| {
            seen.entry(key).or_insert_with(|| {
                keys.push(key);
                values.push(flow);
                bits(flow.0)
            });
        })?;
        if pass == Pass::Late {
            // Packets already depend on these.
            self.merge(&keys, &values)?;
        }
        for gone in self.copied.keys().filter(|key| !seen.contains_key(*key)) {
            self.to.remove(gone)?;
        }
        match pass {
            // Flows that ended during the read may crowd others out; the next pass copies those.
            Pass::All => self.to.put_some(&keys, &values)?,
            Pass::Exact => self.to.put(&keys, &values)?,
            Pass::Late => {}
        }
        self.copied = seen;
        Ok(keys.len())
    }

    /// Visits the entries of both sources; a key may come twice.
    fn read(&mut self, mut visit: impl FnMut(Key, Raw<Flow>)) -> Result<(), DatapathError> {
        self.from.each(|key, flow| visit(key, unlocked(flow)))?;
        self.unqueued.clear();
        for (key, mut flow) in self.places.iter().flat_map(DirectFlows::all) {
            // Connections in `FLOWS_DIRECT` are never in the queue.
            flow.flags &= !layout::FLOW_QUEUED;
            if key.direction == FLOW_FORWARD && !is_settled(flow.flags) {
                self.unqueued.push((flow.last_seen_ns, bytes_of(&key)));
            }
            visit(bytes_of(&key), Raw(flow));
        }
        Ok(())
    }

    /// Adds new entries and flags to the target, which the programs already write.
    fn merge(&self, keys: &[Key], values: &[Raw<Flow>]) -> Result<(), DatapathError> {
        for (key, value) in keys.iter().zip(values) {
            let (now, then) = (bits(value.0), self.copied.get(key));
            if then.is_some_and(|then| then | now == *then) {
                continue;
            }
            match self.to.get(key)? {
                Some(mut copy) => {
                    copy.0.flags |= now;
                    self.to.replace(key, &unlocked(copy))?;
                }
                None if then.is_none() => self.to.add(key, value)?,
                // The programs have removed it.
                None => {}
            }
        }
        Ok(())
    }
}

/// A reverse entry has `FLOW_RACING` while a program locks it, and nobody would unlock a copy. A forward entry that loses
/// the bit only offers its next repeated SYN to another backend again.
const fn unlocked(mut flow: Raw<Flow>) -> Raw<Flow> {
    flow.0.flags &= !layout::FLOW_RACING;
    flow
}

/// A flow's flags without its turn, which changes with every call and is not worth a write that races the programs.
fn bits(flow: Flow) -> u32 {
    flow.flags & !layout::FLOW_TURN
}

/// The direct slots of `from`, unless `to` shares them.
fn left_behind(from: &Path, to: &Path) -> Result<Option<DirectFlows>, DatapathError> {
    if !from.join(FLOWS_DIRECT).exists() {
        return Ok(None);
    }
    let id = |maps: &Path| {
        MapInfo::from_pin(maps.join(FLOWS_DIRECT))
            .map(|info| info.id())
            .map_err(|source| map_error(FLOWS_DIRECT, "query it", source))
    };
    if id(from)? == id(to)? {
        return Ok(None);
    }
    DirectFlows::open(from).map(Some)
}

/// Whether a connection is established and not closed.
fn is_settled(flags: u32) -> bool {
    const BOTH: u32 = layout::FLOW_FIN_CLIENT | layout::FLOW_FIN_BACKEND;
    flags & layout::FLOW_ESTABLISHED != 0 && flags & layout::FLOW_RST == 0 && flags & BOTH != BOTH
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_established_flow_is_distinguished_from_one_that_opens_or_closes() {
        use layout::{
            FLOW_ESTABLISHED, FLOW_FIN_BACKEND, FLOW_FIN_CLIENT, FLOW_RST, FLOW_SYN, FLOW_SYN_ACK,
        };
        for (flags, settled) in [
            (FLOW_SYN, false),
            (FLOW_SYN | FLOW_SYN_ACK, false),
            (FLOW_SYN | FLOW_ESTABLISHED, true),
            (FLOW_ESTABLISHED | FLOW_FIN_CLIENT, true),
            (FLOW_ESTABLISHED | FLOW_FIN_CLIENT | FLOW_FIN_BACKEND, false),
            (FLOW_ESTABLISHED | FLOW_RST, false),
        ] {
            assert_eq!(is_settled(flags), settled, "{flags:#x}");
        }
    }
}
