//! The nodes' candidates and the relays that run alone, outside the log.
//!
//! ```text
//!  agents' conditions --> any lead --.
//!                                    +--> the leader --long poll--> every lead --> its agents
//!  relays' announcements --> any lead'
//! ```
//!
//! Nodes wait for these to connect, so changes are pushed, whereas other conditions only answer an agent's. Entries age
//! only at the leader. A new leader goes on with its copy, so an election withdraws nothing. A leader of a version
//! without these routes answers 404, and the copies stay as they are.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use netmanager_api::conditions::{NodeCandidates, STALE};
use serde::{Deserialize, Serialize};

/// The unit of ages, and the back-off after a failed poll.
pub(crate) const TICK: Duration = Duration::from_secs(1);
/// Limit of relays: each node may connect to every one.
const MAX_RELAYS: usize = 32;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry<T> {
    value: T,
    /// Ticks since it was last reported to this lead as the leader.
    #[serde(skip)]
    age: u64,
}

/// True if the value is new.
fn put<K: Ord, T: PartialEq>(entries: &mut BTreeMap<K, Entry<T>>, key: K, value: T) -> bool {
    let is_new = entries.get(&key).is_none_or(|known| known.value != value);
    entries.insert(key, Entry { value, age: 0 });
    is_new
}

/// True if an entry has expired.
fn age<K: Ord, T>(entries: &mut BTreeMap<K, Entry<T>>) -> bool {
    let before = entries.len();
    entries.retain(|_, entry| {
        entry.age += TICK.as_secs();
        entry.age <= STALE.as_secs()
    });
    entries.len() < before
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Rendezvous {
    /// Counts one leader's changes.
    pub(crate) version: u64,
    candidates: BTreeMap<u32, Entry<NodeCandidates>>,
    /// Addresses by relay name.
    relays: BTreeMap<String, Entry<Vec<String>>>,
    /// Leaders have listened for [`STALE`], so every live relay has announced itself.
    #[serde(default)]
    is_complete: bool,
    /// Seconds for which this lead has aged this copy as the leader.
    #[serde(skip)]
    age: u64,
}

impl Rendezvous {
    pub(crate) fn node_count(&self) -> usize {
        self.candidates.len()
    }

    pub fn candidates_of(&self, nodes: &BTreeSet<u32>) -> Vec<NodeCandidates> {
        let known = nodes.iter().filter_map(|node| self.candidates.get(node));
        known.map(|entry| entry.value.clone()).collect()
    }

    /// The nodes whose candidates differ in `other`.
    pub(crate) fn differing(&self, other: &Self) -> BTreeSet<u32> {
        let nodes = self.candidates.keys().chain(other.candidates.keys());
        let differs = |node: &&u32| {
            let [a, b] = [self, other].map(|it| it.candidates.get(node).map(|it| &it.value));
            a != b
        };
        nodes.filter(differs).copied().collect()
    }

    /// The addresses of all relays, each once. `None` while it is too early to say that there are none, since an empty list
    /// makes nodes close their connections.
    pub fn relays(&self) -> Option<Vec<String>> {
        let addresses = self.relays.values().flat_map(|entry| &entry.value);
        let addresses: BTreeSet<_> = addresses.cloned().collect();
        (self.is_complete || !addresses.is_empty()).then(|| addresses.into_iter().collect())
    }

    /// Stores the candidates that a cluster reports. Those that it leaves out expire: an agent that has just started
    /// does not know its nodes' yet.
    pub(crate) fn report(&mut self, candidates: Vec<NodeCandidates>) -> bool {
        let mut has_changed = false;
        for candidates in candidates {
            has_changed |= put(&mut self.candidates, candidates.node, candidates);
        }
        has_changed
    }

    pub(crate) fn announce(&mut self, name: String, addresses: Vec<String>) -> bool {
        if self.relays.len() >= MAX_RELAYS && !self.relays.contains_key(&name) {
            tracing::warn!(
                relay = name,
                limit = MAX_RELAYS,
                "ignoring a relay's registration: the mesh has the maximum number of relays"
            );
            return false;
        }
        put(&mut self.relays, name, addresses)
    }

    pub(crate) fn tick(&mut self) -> bool {
        self.age += TICK.as_secs();
        let completes = !self.is_complete && self.age > STALE.as_secs();
        self.is_complete |= completes;
        completes | age(&mut self.candidates) | age(&mut self.relays)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(node: u32, port: u16) -> NodeCandidates {
        NodeCandidates {
            node,
            public_key: "a2V5".to_owned(),
            addresses: vec![([192, 0, 2, 1], port).into()],
            silent_peers: Vec::new(),
            suspects: Vec::new(),
        }
    }

    #[test]
    fn a_repetition_is_no_change_and_keeps_an_entry_from_expiring() {
        let mut rendezvous = Rendezvous::default();
        assert!(rendezvous.report(vec![candidates(1, 1), candidates(2, 1)]));
        assert!(rendezvous.announce("r".to_owned(), vec!["r:1".to_owned()]));
        for _ in 0..STALE.as_secs() {
            assert!(!rendezvous.tick());
            assert!(!rendezvous.report(vec![candidates(1, 1)]));
        }
        assert_eq!(rendezvous.relays().unwrap(), ["r:1"]);
        assert!(rendezvous.tick());
        assert!(rendezvous.relays().unwrap().is_empty());
        assert!(rendezvous.report(vec![candidates(1, 2)]));
        assert_eq!(rendezvous.candidates_of(&[1, 2].into()), [candidates(1, 2)]);
    }

    #[test]
    fn the_list_is_empty_only_once_every_relay_had_time_to_announce_itself() {
        let mut rendezvous = Rendezvous::default();
        for _ in 0..STALE.as_secs() {
            assert!(!rendezvous.tick());
            assert_eq!(rendezvous.relays(), None);
        }
        assert!(rendezvous.tick());
        assert_eq!(rendezvous.relays(), Some(Vec::new()));
        assert!(!rendezvous.tick());
    }

    #[test]
    fn further_relays_displace_no_known_one() {
        let mut rendezvous = Rendezvous::default();
        for number in 0..=MAX_RELAYS {
            let is_taken = rendezvous.announce(number.to_string(), vec!["r:1".to_owned()]);
            assert_eq!(is_taken, number < MAX_RELAYS);
        }
        assert!(rendezvous.announce("0".to_owned(), vec!["r:2".to_owned()]));
        assert_eq!(rendezvous.relays().unwrap(), ["r:1", "r:2"]);
    }
}
