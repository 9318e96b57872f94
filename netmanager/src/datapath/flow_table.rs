//! Iteration over connections or datagram flows, across the maps that hold them.

use std::path::Path;

use ebpf_common::layout::{Flow, FlowKey, PROTO_TCP, direct_flow};
use nix::time::{ClockId, clock_gettime};

use super::{
    DatapathError,
    batch::Batch,
    places::{DirectFlows, FLOWS_DIRECT},
    raw::Raw,
};

/// Entries per page of direct slots, the same as for a map.
const STEP: usize = 1_024;

/// Some flows of a map.
#[derive(Clone, Debug, Default)]
pub struct Page {
    pub flows: Vec<(FlowKey, Flow)>,
    pub map: &'static str,
    /// True if this page ends the walk through the map.
    pub is_last: bool,
}

/// A table of flows as the janitor needs it.
pub trait FlowSource {
    /// The next flows of the walk, which starts over after the last page.
    ///
    /// # Errors
    /// When the map cannot be read; the walk starts over.
    fn next_page(&mut self) -> Result<Page, DatapathError>;

    /// Removes a flow as it was in a page of `map`; false where it was gone already.
    ///
    /// # Errors
    /// When the map refuses.
    fn remove(
        &mut self,
        map: &'static str,
        key: &FlowKey,
        flow: &Flow,
    ) -> Result<bool, DatapathError>;

    /// Starts the walk over.
    fn rewind(&mut self);
}

/// One of the two tables of flows.
pub struct FlowTable {
    map: Batch<Raw<FlowKey>, Raw<Flow>>,
    /// Only connections have direct slots.
    places: Option<DirectFlows>,
    at: FlowCursor,
    /// The slots to which the hash map entries seen in this walk belong.
    needed: Vec<bool>,
    /// Start of the walk over the hash map, seconds of kernel monotonic time.
    since_s: u32,
}

/// The position of a walk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlowCursor {
    /// At this direct slot.
    Place(u32),
    /// After this batch token of the hash map; `None` is its start.
    Entry(Option<u32>),
}

impl FlowTable {
    /// The connections of the maps that are pinned in `maps`.
    ///
    /// # Errors
    /// When they cannot be opened.
    pub fn connections(maps: &Path) -> Result<Self, DatapathError> {
        let places = DirectFlows::open(maps)?;
        Self::new("FLOWS", maps, Some(places))
    }

    /// The datagrams' flows.
    pub(super) fn datagrams(maps: &Path) -> Result<Self, DatapathError> {
        Self::new("FLOWS_LRU", maps, None)
    }

    fn new(
        name: &'static str,
        maps: &Path,
        places: Option<DirectFlows>,
    ) -> Result<Self, DatapathError> {
        Ok(Self {
            map: Batch::open(name, &maps.join(name))?,
            places,
            at: FlowCursor::Place(0),
            needed: Vec::new(),
            since_s: 0,
        })
    }

    /// The entry of `key` as it is now.
    ///
    /// # Errors
    /// When the map cannot be read.
    pub fn get(&self, key: &FlowKey) -> Result<Option<Flow>, DatapathError> {
        if let Some(flow) = self.places.as_ref().and_then(|places| places.get(key)) {
            return Ok(Some(flow));
        }
        Ok(self.map.get(&Raw(*key))?.map(|flow| flow.0))
    }

    /// The forward entry of `key`, with the time of the client's last packet even where [`Self::get`] has that of either end.
    pub(crate) fn forward(&self, key: &FlowKey) -> Result<Option<Flow>, DatapathError> {
        match self.places.as_ref().and_then(|places| places.find(key)) {
            Some(connection) => Ok(Some(connection.forward)),
            None => Ok(self.map.get(&Raw(*key))?.map(|flow| flow.0)),
        }
    }

    /// Removes both entries of a flow, unless its forward entry is no longer `flow`.
    pub(crate) fn forget(
        &mut self,
        [key, reverse_key]: [&FlowKey; 2],
        flow: &Flow,
    ) -> Result<bool, DatapathError> {
        if self.forward(key)? != Some(*flow) {
            return Ok(false);
        }
        if self.places.as_ref().is_some_and(|it| it.remove(key, flow)) {
            return Ok(true);
        }
        let ours = (key.dst, key.dport_be, key.sport_be);
        if let Some(Raw(reverse)) = self.map.get(&Raw(*reverse_key))?
            && (reverse.addr, reverse.port_be, reverse.client_port_be) == ours
        {
            self.map.remove(&Raw(*reverse_key))?;
        }
        self.map.remove(&Raw(*key))
    }

    /// A page of direct slots starting at `from`; `None` past the end.
    fn places_page(&mut self, from: u32) -> Option<Page> {
        let places = self.places.as_ref().filter(|places| from < places.len())?;
        let mut flows = Vec::new();
        let mut to = from;
        while to < places.len() && flows.len() < STEP {
            flows.extend(places.entries(to).into_iter().flatten());
            to += 1;
        }
        self.at = FlowCursor::Place(to);
        Some(Page {
            flows,
            map: FLOWS_DIRECT,
            is_last: false,
        })
    }

    fn entries_page(&mut self, at: Option<u32>) -> Result<Page, DatapathError> {
        if at.is_none() {
            self.since_s = now_s();
            self.needed.clear();
            let count = self.places.as_ref().map_or(0, DirectFlows::len);
            self.needed.resize(count as usize, false);
        }
        // A read error restarts the walk.
        self.at = FlowCursor::Place(0);
        let (entries, next) = self.map.page(at)?;
        let flows: Vec<(FlowKey, Flow)> = entries
            .into_iter()
            .map(|(key, flow)| (key.0, flow.0))
            .collect();
        for (key, _) in flows.iter().filter(|(key, _)| key.proto == PROTO_TCP) {
            if let Some(needed) = self.needed.get_mut(direct_flow(key) as usize) {
                *needed = true;
            }
        }
        match (next, &self.places) {
            (Some(_), _) => self.at = FlowCursor::Entry(next),
            (None, Some(places)) => {
                let is_needed = |place| self.needed.get(place as usize).is_none_or(|is| *is);
                places.spare_flows(self.since_s, is_needed);
            }
            (None, None) => {}
        }
        Ok(Page {
            flows,
            map: self.map.name(),
            is_last: next.is_none(),
        })
    }
}

impl FlowSource for FlowTable {
    fn next_page(&mut self) -> Result<Page, DatapathError> {
        match self.at {
            FlowCursor::Place(from) => match self.places_page(from) {
                Some(page) => Ok(page),
                None => self.entries_page(None),
            },
            FlowCursor::Entry(at) => self.entries_page(at),
        }
    }

    fn remove(
        &mut self,
        map: &'static str,
        key: &FlowKey,
        flow: &Flow,
    ) -> Result<bool, DatapathError> {
        match &self.places {
            Some(places) if map == FLOWS_DIRECT => Ok(places.remove(key, flow)),
            // A new flow may have taken the key since the page was read.
            _ => match self.map.get(&Raw(*key))? {
                Some(now) if now.0.born_s == flow.born_s => self.map.remove(&Raw(*key)),
                _ => Ok(false),
            },
        }
    }

    fn rewind(&mut self) {
        self.at = FlowCursor::Place(0);
    }
}

/// Kernel monotonic time as the programs note it.
pub(super) fn now_s() -> u32 {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC).expect("every Linux has a monotonic clock");
    now.tv_sec() as u32
}
