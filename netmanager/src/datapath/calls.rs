//! The maps of [`ebpf_common::call`]: calls that wait, their backends' queues, and their outcomes.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use ebpf_common::{
    call::{Call, CallState, OutcomeKey, Outcomes, QUEUE_CELLS, Queue},
    layout::{EXCHANGE_CALLS, Exchange},
};

use super::{DatapathError, batch::Batch, mapped::Mapped, primitives::Exchanger, raw::Raw};

/// A limit that is not renewed lapses after this time.
const LIMIT_LIFETIME: Duration = Duration::from_secs(10);

pub struct Calls {
    cells: Mapped<Call>,
    exchanger: Exchanger,
    queues: Mapped<Queue>,
    outcomes: Batch<Raw<OutcomeKey>, Raw<Outcomes>>,
}

impl Calls {
    pub(super) fn open(maps: &Path) -> Result<Self, DatapathError> {
        Ok(Self {
            cells: Mapped::open("CALLS", &maps.join("CALLS"))?,
            exchanger: Exchanger::open(maps)?,
            queues: Mapped::open("QUEUES", &maps.join("QUEUES"))?,
            outcomes: Batch::open("OUTCOMES", &maps.join("OUTCOMES"))?,
        })
    }

    /// # Errors
    /// When the map cannot be read.
    pub fn outcomes(&self) -> Result<BTreeMap<OutcomeKey, Outcomes>, DatapathError> {
        let mut totals = BTreeMap::new();
        self.outcomes
            .each(|key, value| _ = totals.insert(key.0, value.0))?;
        Ok(totals)
    }

    /// # Errors
    /// When the map refuses.
    pub fn forget(&self, key: OutcomeKey) -> Result<(), DatapathError> {
        self.outcomes.remove(&Raw(key)).map(drop)
    }

    /// Shows each cell that is in use to `review`, and gives it the state that comes back. Returns the other results,
    /// except for calls that a packet changed meanwhile.
    pub fn scan<T>(&self, mut review: impl FnMut(&Call) -> Option<(CallState, T)>) -> Vec<T> {
        let mut results = Vec::new();
        for (index, cell) in (0..self.cells.len()).filter_map(|it| Some((it, self.cells.at(it)?))) {
            // SAFETY: an aligned word of the mapping, which the programs change atomically.
            let word = unsafe { AtomicU64::from_ptr(&raw mut (*cell.as_ptr()).state.0) };
            if word.load(Relaxed) == 0 {
                continue;
            }
            // SAFETY: plain integers. A torn read is of a changed state, which fails the exchange below.
            let call = unsafe { cell.read_volatile() };
            let request = |next: CallState| Exchange {
                old: call.state.0,
                new: next.0,
                map: EXCHANGE_CALLS,
                index,
                ..Exchange::default()
            };
            if let Some((next, result)) = review(&call)
                && self.exchanger.exchange(word, &request(next))
            {
                let change = next.load().wrapping_sub(call.state.load());
                self.queue(call.state.backend())
                    .load
                    .fetch_add(change, Relaxed);
                results.push(result);
            }
        }
        results
    }

    /// The calls that wait for a backend and are not overdue.
    #[must_use]
    pub fn waiting(&self, backend: u32) -> u32 {
        let load = self.queue(backend).load.load(Relaxed);
        Queue {
            load,
            ..Queue::default()
        }
        .waiting()
    }

    /// Sets or renews the fields of a backend's [`Queue`] that lapse.
    pub fn limit(&self, backend: u32, limits: Queue, now: Duration) {
        let queue = self.queue(backend);
        queue.limit.store(limits.limit, Relaxed);
        queue.trial.store(limits.trial, Relaxed);
        queue.declines.store(limits.declines, Relaxed);
        let until_s = (now + LIMIT_LIFETIME).as_secs() as u32;
        queue.until_s.store(until_s, Relaxed);
    }

    fn queue(&self, backend: u32) -> &SharedQueue {
        let queue = self.queues.at(backend % QUEUE_CELLS);
        // SAFETY: the same layout, within the mapping, which lives as long as `self`.
        unsafe { queue.expect("QUEUES has a fixed size").cast().as_ref() }
    }
}

/// [`Queue`] in shared memory.
#[repr(C)]
struct SharedQueue {
    load: AtomicU32,
    limit: AtomicU32,
    trial: AtomicU32,
    declines: AtomicU32,
    until_s: AtomicU32,
    pad: u32,
}

const _: () = assert!(size_of::<SharedQueue>() == size_of::<Queue>());

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_word_that_the_programs_prefetch_with_is_padding() {
        // SAFETY: plain integers, of that size.
        let call: Call = unsafe { std::mem::transmute([0, 0, 0, 0, 0, 0, 0, 1_u64]) };
        assert!(format!("{call:?}").ends_with(" pad: 1 }"), "{call:?}");
    }
}
