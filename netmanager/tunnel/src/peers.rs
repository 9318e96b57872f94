//! The peers by public key and by allowed IPs (cryptokey routing).

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use ip_network::IpNetwork;

use super::peer::Peer;

pub(super) type PeerKey = [u8; 32];

#[derive(Clone)]
pub(super) struct PeerEntry {
    pub(super) peer: Arc<Peer>,
    pub(super) allowed: BTreeSet<IpNetwork>,
}

/// Each network belongs to one peer: `routes` and the entries' `allowed` say the same.
#[derive(Default)]
pub(super) struct PeerTable {
    entries: BTreeMap<PeerKey, PeerEntry>,
    routes: HashMap<IpNetwork, (PeerKey, Arc<Peer>)>,
    /// The prefix lengths that `routes` has had, for IPv4 and IPv6. A mesh has few, so trying each misses the cache
    /// less often than a walk down a trie.
    lengths: [BTreeSet<u8>; 2],
}

impl PeerTable {
    pub(super) fn entries(&self) -> &BTreeMap<PeerKey, PeerEntry> {
        &self.entries
    }

    pub(super) fn get(&self, key: &PeerKey) -> Option<Arc<Peer>> {
        Some(Arc::clone(&self.entries.get(key)?.peer))
    }

    /// The peer with the longest prefix of `address`: packets to it go there, and only that peer may send from it.
    pub(super) fn route(&self, address: IpAddr) -> Option<&Arc<Peer>> {
        let mut lengths = self.lengths[usize::from(address.is_ipv6())].iter().rev();
        let (_, peer) = lengths.find_map(|length| {
            let network = IpNetwork::new_truncate(address, *length).ok()?;
            self.routes.get(&network)
        })?;
        Some(peer)
    }

    /// Adds `peer` unless `key` is known.
    pub(super) fn insert(&mut self, key: PeerKey, peer: Arc<Peer>) {
        let allowed = BTreeSet::new();
        self.entries
            .entry(key)
            .or_insert(PeerEntry { peer, allowed });
    }

    pub(super) fn remove(&mut self, key: &PeerKey) {
        self.clear_allowed(key);
        self.entries.remove(key);
    }

    pub(super) fn clear_allowed(&mut self, key: &PeerKey) {
        if let Some(entry) = self.entries.get_mut(key) {
            for network in std::mem::take(&mut entry.allowed) {
                self.routes.remove(&network);
            }
        }
    }

    /// Gives `network` to the peer, and takes it from the one that had it.
    pub(super) fn allow(&mut self, key: &PeerKey, network: IpNetwork) {
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        entry.allowed.insert(network);
        self.lengths[usize::from(network.is_ipv6())].insert(network.netmask());
        let previous = self.routes.insert(network, (*key, Arc::clone(&entry.peer)));
        if let Some((owner, _)) = previous.filter(|(owner, _)| owner != key)
            && let Some(entry) = self.entries.get_mut(&owner)
        {
            entry.allowed.remove(&network);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::Identity;

    #[test]
    fn the_longest_prefix_wins_and_a_network_has_one_owner() {
        let (identity, mut table) = (Identity::new([9; 32]), PeerTable::default());
        let [a, b] = [[1; 32], [2; 32]];
        for key in [a, b] {
            table.insert(key, identity.new_peer(key));
        }
        let owner = |table: &PeerTable, address: &str| {
            let peer = table.route(address.parse().unwrap())?;
            [a, b]
                .into_iter()
                .find(|key| Arc::ptr_eq(&table.get(key).unwrap(), peer))
        };
        let [wide, narrow] = ["10.0.0.0/8", "10.1.0.0/16"].map(|it| it.parse().unwrap());
        table.allow(&a, wide);
        table.allow(&a, narrow);
        table.allow(&b, narrow);
        assert_eq!(owner(&table, "10.1.0.1"), Some(b));
        assert_eq!(owner(&table, "10.2.0.1"), Some(a));
        assert_eq!(table.entries()[&a].allowed, [wide].into());

        table.clear_allowed(&a);
        assert_eq!(owner(&table, "10.1.0.1"), Some(b));
        assert_eq!(owner(&table, "10.2.0.1"), None);
        table.remove(&b);
        assert!(table.route("10.1.0.1".parse().unwrap()).is_none());
    }
}
