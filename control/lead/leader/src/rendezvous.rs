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
    sync::Arc,
    time::Duration,
};

use control_raft::Member;
use netmanager_api::beat;
use netmanager_api::conditions::{NodeCandidates, STALE};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::Lead;

pub(crate) const POLL: &str = "/raft/v1/rendezvous";
pub(crate) const ANNOUNCE: &str = "/raft/v1/announce";

/// The unit of ages, and the back-off after a failed poll.
const TICK: Duration = Duration::from_secs(1);
/// The leader holds a poll this long if nothing changes.
const POLL_WAIT: Duration = Duration::from_secs(10);
/// Limit of a request to the leader, beyond that wait.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// Changes within this time are fetched together.
const COALESCE: Duration = Duration::from_millis(50);
/// Further pause per node of a copy, so that a large mesh is not copied more often than it can afford.
const COALESCE_PER_NODE: Duration = Duration::from_micros(100);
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
    version: u64,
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
    pub fn candidates_of(&self, nodes: &BTreeSet<u32>) -> Vec<NodeCandidates> {
        let known = nodes.iter().filter_map(|node| self.candidates.get(node));
        known.map(|entry| entry.value.clone()).collect()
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
    fn report(&mut self, candidates: Vec<NodeCandidates>) -> bool {
        let mut has_changed = false;
        for candidates in candidates {
            has_changed |= put(&mut self.candidates, candidates.node, candidates);
        }
        has_changed
    }

    fn announce(&mut self, name: String, addresses: Vec<String>) -> bool {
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

    fn tick(&mut self) -> bool {
        self.age += TICK.as_secs();
        let completes = !self.is_complete && self.age > STALE.as_secs();
        self.is_complete |= completes;
        completes | age(&mut self.candidates) | age(&mut self.relays)
    }
}

impl Lead {
    /// This lead's copy.
    pub fn rendezvous(&self) -> watch::Receiver<Rendezvous> {
        self.rendezvous.subscribe()
    }

    /// Applies a change as the leader. `change` returns true if others must learn of it.
    fn change_rendezvous(&self, change: impl FnOnce(&mut Rendezvous) -> bool) {
        self.rendezvous.send_if_modified(|rendezvous| {
            let has_changed = change(rendezvous);
            rendezvous.version += u64::from(has_changed);
            has_changed
        });
    }

    pub(crate) fn note_candidates(&self, candidates: Vec<NodeCandidates>) {
        self.change_rendezvous(|it| it.report(candidates));
    }

    /// Hands a relay's addresses to the leader, once: the relay repeats them.
    pub async fn announce_relay(&self, name: String, addresses: Vec<String>) {
        match self.leader() {
            Some((id, leader)) if id != self.id => {
                let message = (name, addresses);
                let posted =
                    self.network
                        .post::<_, ()>(&leader, ANNOUNCE, &message, ANSWER_TIMEOUT);
                if let Err(error) = posted.await {
                    tracing::debug!(relay = message.0, %error, "failed to announce a relay");
                }
            }
            _ => self.note_relay(name, addresses),
        }
    }

    pub(crate) fn note_relay(&self, name: String, addresses: Vec<String>) {
        if self.leads() {
            self.change_rendezvous(|it| it.announce(name, addresses));
        }
    }

    /// Answers a poll as soon as the version is not `seen`; `None` if it stays so.
    pub(crate) async fn poll_rendezvous(&self, seen: Option<u64>) -> Option<Rendezvous> {
        let mut rendezvous = self.rendezvous();
        let changed = rendezvous.wait_for(|it| Some(it.version) != seen);
        let changed = timeout(POLL_WAIT, changed).await.ok()?.ok()?;
        Some(changed.clone())
    }
}

/// Ages the entries while this lead leads, and copies the leader's otherwise.
pub(crate) async fn run(lead: Arc<Lead>) {
    let mut standings = lead.group.watch();
    loop {
        let leader = lead.leader();
        let id = leader.as_ref().map(|(id, _)| *id);
        let work = async {
            match &leader {
                Some((id, member)) if *id != lead.id => copy(&lead, member).await,
                Some(_) => expire(&lead).await,
                None => std::future::pending().await,
            }
        };
        let replaced = standings.find(|it| (it.leader().map(|(id, _)| id) != id).then_some(()));
        tokio::select! {
            biased;
            replaced = replaced => if replaced.is_err() {
                return;
            },
            () = work => {}
        }
    }
}

async fn expire(lead: &Lead) {
    loop {
        beat::sleep(TICK).await;
        // Without a majority it takes no reports either.
        if lead.has_majority() {
            lead.change_rendezvous(Rendezvous::tick);
        }
    }
}

/// Returns after a failure, since the leader's address or versions may have changed.
async fn copy(lead: &Lead, leader: &Member) {
    let mut seen: Option<u64> = None;
    loop {
        let limit = POLL_WAIT + ANSWER_TIMEOUT;
        let copy: Option<Rendezvous> = match lead.network.post(leader, POLL, &seen, limit).await {
            Ok(copy) => copy,
            Err(error) => {
                tracing::debug!(%error, "failed to fetch nodes' candidate addresses and the list of relays");
                return sleep(TICK).await;
            }
        };
        if let Some(copy) = copy {
            seen = Some(copy.version);
            let nodes = u32::try_from(copy.candidates.len()).unwrap_or(u32::MAX);
            lead.rendezvous.send_replace(copy);
            sleep(COALESCE + nodes * COALESCE_PER_NODE).await;
        }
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
