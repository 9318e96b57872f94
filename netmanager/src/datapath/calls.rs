//! The maps of [`ebpf_common::call`]: calls that wait, their backends' queues, and their outcomes.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::atomic::{AtomicI32, AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use ebpf_common::call::{Call, CallState, OutcomeKey, Outcomes, Phase, QUEUE_CELLS, Queue};

use super::{DatapathError, batch::Batch, mapped::Mapped, raw::Raw};

/// A call is forgotten at this age, before its clock wraps.
const MAX_AGE: Duration = Duration::from_mins(30);
/// A connection attempt has failed after this time, in which its SYN was sent twice (RFC 6298).
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// A limit that is not renewed lapses after this time.
const LIMIT_LIFETIME: Duration = Duration::from_secs(10);

pub struct Calls {
    cells: Mapped<Call>,
    queues: Mapped<Queue>,
    outcomes: Batch<Raw<OutcomeKey>, Raw<Outcomes>>,
}

/// A call that has just become overdue.
#[derive(Clone, Copy, Debug)]
pub struct OverdueCall {
    pub key: OutcomeKey,
    pub phase: Phase,
    pub age: Duration,
}

impl Calls {
    pub(super) fn open(maps: &Path) -> Result<Self, DatapathError> {
        Ok(Self {
            cells: Mapped::open("CALLS", &maps.join("CALLS"))?,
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

    /// Takes the calls out of the queues that have waited for longer than `timeout` gives for their VIP's counter.
    /// `now` is kernel monotonic time.
    pub fn expire(&self, now: Duration, timeout: impl Fn(u32) -> Duration) -> Vec<OverdueCall> {
        let mut overdue = Vec::new();
        for cell in (0..self.cells.len()).filter_map(|index| self.cells.at(index)) {
            // SAFETY: an aligned word of the mapping, which the programs change atomically.
            let word = unsafe { AtomicU64::from_ptr(&raw mut (*cell.as_ptr()).state.0) };
            let state = CallState(word.load(Relaxed));
            if state.phase() == Phase::IDLE {
                continue;
            }
            // SAFETY: plain integers. A torn read is of a changed state, which fails the exchange below.
            let call = unsafe { cell.read_volatile() };
            let age = Duration::from_micros(state.age_us(now.as_micros() as u32).into());
            let (next, limit) = match state.phase() {
                _ if !state.waits() => (CallState::default(), MAX_AGE),
                Phase::CONNECTING => (state.overdue(), CONNECT_TIMEOUT),
                _ => (state.overdue(), timeout(call.counter)),
            };
            let exchange = || word.compare_exchange(state.0, next.0, Relaxed, Relaxed);
            if age >= limit && exchange().is_ok() && state.waits() {
                self.queue(state.backend()).waiting.fetch_sub(1, Relaxed);
                let key = OutcomeKey {
                    endpoint: call.endpoint,
                    counter: call.counter,
                    backend: state.backend(),
                };
                let phase = state.phase();
                overdue.push(OverdueCall { key, phase, age });
            }
        }
        overdue
    }

    /// The calls that wait for a backend and are not overdue.
    #[must_use]
    pub fn waiting(&self, backend: u32) -> u32 {
        u32::try_from(self.queue(backend).waiting.load(Relaxed)).unwrap_or(0)
    }

    /// Sets or renews a backend's [`Queue::limit`] and [`Queue::trial`].
    pub fn limit(&self, backend: u32, (limit, trial): (u32, u32), now: Duration) {
        let queue = self.queue(backend);
        queue.limit.store(limit, Relaxed);
        queue.trial.store(trial, Relaxed);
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
    waiting: AtomicI32,
    limit: AtomicU32,
    trial: AtomicU32,
    until_s: AtomicU32,
}

const _: () = assert!(size_of::<SharedQueue>() == size_of::<Queue>());
