//! Corrects the flow accounts for removals that the programs cannot see: garbage collection by user space, and eviction
//! from `FLOWS_LRU`.
//!
//! ```text
//!  flows of an endpoint = opened - closed  (ACCOUNTS, written by the programs alone)
//!                       - gone             (SETTLED, written here alone)
//! ```
//!
//! Each counter has one writer, so no update is lost. The janitor's removals are added to `gone` exactly. Evictions are
//! inferred from a full walk: a flow that existed at its start and was not found, closed or collected is gone. The walk
//! counts every flow that may have existed, and every close as one of those, so it never writes off a live flow. An
//! account is thus never too low, and is too high for at most one walk, by the evictions plus the closes during the
//! walk. Flows inherited in a takeover were never counted as opened, so any surplus found is added. The daemon does all
//! map I/O.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_common::layout::{ACCOUNT_KINDS, Account, Settled};

/// Flows by endpoint number and kind.
pub type Counts = BTreeMap<(u32, usize), u64>;

#[derive(Clone, Debug, Default)]
pub struct QuotaLedger {
    settled: BTreeMap<u32, Settled>,
    /// The accounts at the start of the walk.
    before: BTreeMap<u32, Account>,
    /// Flows that each account had then.
    had: Counts,
    /// The janitor's removals since then.
    collected: Counts,
}

impl QuotaLedger {
    /// Goes on with the corrections that are in the kernel.
    #[must_use]
    pub fn new(settled: BTreeMap<u32, Settled>) -> Self {
        Self {
            settled,
            ..Self::default()
        }
    }

    /// Starts a walk with the current counters.
    pub fn begin(&mut self, counted: BTreeMap<u32, Account>) {
        self.had = self.usage(&counted);
        self.collected.clear();
        self.before = counted;
    }

    /// Records the janitor's removals and returns the changed accounts.
    pub fn collect(&mut self, removed: &Counts) -> BTreeMap<u32, Settled> {
        for (account, count) in removed {
            *self.collected.entry(*account).or_default() += count;
        }
        self.add(removed)
    }

    /// Ends a walk, given its findings and the current counters. Returns the changed accounts.
    pub fn end(
        &mut self,
        counted: &BTreeMap<u32, Account>,
        found: &Counts,
    ) -> BTreeMap<u32, Settled> {
        let mut vanished = Counts::new();
        for (&(number, kind), had) in &self.had {
            let count = |counts: &Counts| counts.get(&(number, kind)).copied().unwrap_or(0);
            let closed = |accounts: &BTreeMap<u32, Account>| {
                accounts
                    .get(&number)
                    .map_or(0, |account| account.closed[kind])
            };
            let meanwhile = closed(counted).saturating_sub(closed(&self.before));
            let seen = count(found) + count(&self.collected) + meanwhile;
            if *had > seen {
                vanished.insert((number, kind), had - seen);
            }
        }
        // More than there can have been: flows that came with a take-over were never counted as opened.
        for (&(number, kind), found) in found {
            let opened = |accounts: &BTreeMap<u32, Account>| {
                accounts
                    .get(&number)
                    .map_or(0, |account| account.opened[kind])
            };
            let meanwhile = opened(counted).saturating_sub(opened(&self.before));
            let known = self.had.get(&(number, kind)).copied().unwrap_or(0) + meanwhile;
            if *found > known {
                let surplus = found - known;
                let account = vanished.entry((number, kind)).or_default();
                *account = account.wrapping_sub(surplus);
            }
        }
        self.add(&vanished)
    }

    /// Drops and returns the accounts of endpoints that are not in `present` and have no flows.
    pub fn close(&mut self, counted: &BTreeMap<u32, Account>, present: &BTreeSet<u32>) -> Vec<u32> {
        let gone: Vec<u32> = counted
            .keys()
            .chain(self.settled.keys())
            .copied()
            .filter(|number| !present.contains(number))
            .filter(|number| (0..ACCOUNT_KINDS).all(|kind| self.used(counted, *number, kind) == 0))
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect();
        for number in &gone {
            self.settled.remove(number);
        }
        gone
    }

    /// The endpoints that use at least half their quota of any kind of flow but TCP connections.
    #[must_use]
    pub fn pressed(&self, counted: &BTreeMap<u32, Account>, quota: u32) -> BTreeSet<u32> {
        if quota == 0 {
            return BTreeSet::new();
        }
        let half = u64::from(quota.div_ceil(2)).div_ceil(2);
        let is_pressed = |number: &u32| {
            (ebpf_common::layout::ACCOUNT_TCP + 1..ACCOUNT_KINDS)
                .any(|kind| self.used(counted, *number, kind) >= half)
        };
        counted.keys().copied().filter(is_pressed).collect()
    }

    /// The flows of each account.
    #[must_use]
    pub fn usage(&self, counted: &BTreeMap<u32, Account>) -> Counts {
        let kinds = |&number: &u32| (0..ACCOUNT_KINDS).map(move |kind| (number, kind));
        let accounts = counted.keys().flat_map(kinds);
        accounts
            .map(|(number, kind)| ((number, kind), self.used(counted, number, kind)))
            .collect()
    }

    fn used(&self, counted: &BTreeMap<u32, Account>, number: u32, kind: usize) -> u64 {
        let gone = self
            .settled
            .get(&number)
            .map_or(0, |settled| settled.gone[kind]);
        counted.get(&number).map_or(0, |account| {
            Account::used(account.opened[kind], account.closed[kind], gone)
        })
    }

    fn add(&mut self, gone: &Counts) -> BTreeMap<u32, Settled> {
        let mut changed = BTreeMap::new();
        for (&(number, kind), count) in gone {
            let settled = self.settled.entry(number).or_default();
            settled.gone[kind] = settled.gone[kind].wrapping_add(*count);
            changed.insert(number, *settled);
        }
        changed
    }
}

#[cfg(test)]
mod tests;
