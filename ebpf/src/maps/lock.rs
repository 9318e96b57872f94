//! The lock on a reverse entry of `FLOWS`.
//!
//! A new connection may take over the reverse entry of a closed one just while another CPU removes that. Whoever does
//! either holds the lock, and nobody waits for it: the loser takes another source port, or has nothing left to remove.

use ebpf_common::layout::{FLOW_RACING, Flow, FlowKey};

use super::{Entry, FLOWS};

/// Only forward entries race, so this bit is free in reverse ones. User space never copies it.
const LOCKED: u32 = FLOW_RACING;

/// An entry that no other program removes or replaces.
pub(crate) struct LockedEntry(Entry);

impl LockedEntry {
    /// Locks the entry of `key` if it `is_wanted`.
    #[inline(always)]
    pub(crate) fn of(key: &FlowKey, is_wanted: impl Fn(Entry) -> bool) -> Option<Self> {
        let entry = Entry::new(FLOWS.get_ptr_mut(key)?).filter(|it| is_wanted(*it))?;
        if entry.set(LOCKED) & LOCKED != 0 {
            return None;
        }
        // Until now it could be taken over, and the kernel gives a removed element to another key at once.
        if FLOWS.get_ptr_mut(key) == Some(entry.flow.as_ptr()) && is_wanted(entry) {
            return Some(Self(entry));
        }
        entry.clear(LOCKED);
        None
    }

    /// Makes it another flow's, and unlocks it.
    #[inline(always)]
    pub(crate) fn replace(self, flow: &Flow) {
        self.0.replace_by(|| Flow {
            flags: flow.flags | LOCKED,
            ..*flow
        });
        self.0.clear(LOCKED);
    }

    /// Removes it. `key` is the one that it was locked by.
    #[inline(always)]
    #[expect(clippy::unused_self, reason = "it proves that the lock is held")]
    pub(crate) fn remove(self, key: &FlowKey) {
        let _ = FLOWS.remove(key);
    }
}
