//! Addresses of peers that have moved since the membership was written, and the hosts at which to look for them.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// The current address of each moved lead, by name and former address.
#[derive(Clone, Debug, Default)]
pub struct Moves(Arc<Mutex<BTreeMap<(String, SocketAddr), SocketAddr>>>);

/// The `HOST:PORT` of each lead that has one, by name. The membership holds only IP addresses.
#[derive(Clone, Debug, Default)]
pub struct Hosts(Arc<Mutex<BTreeMap<String, String>>>);

impl Hosts {
    pub fn get(&self, name: &str) -> Option<String> {
        let hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.get(name).cloned()
    }

    pub fn set(&self, name: &str, host: Option<String>) {
        let mut hosts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match host {
            Some(host) => hosts.insert(name.to_owned(), host),
            None => hosts.remove(name),
        };
    }
}

impl Moves {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, SocketAddr), SocketAddr>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current address of a lead that is recorded at `address`.
    pub fn now(&self, name: &str, address: SocketAddr) -> SocketAddr {
        let moves = self.lock();
        if moves.is_empty() {
            return address;
        }
        let known = moves.get(&(name.to_owned(), address));
        known.copied().unwrap_or(address)
    }

    /// Redirects `known` and all other former addresses of the lead to `now`.
    pub fn note(&self, name: &str, known: SocketAddr, now: SocketAddr) {
        let mut moves = self.lock();
        moves.insert((name.to_owned(), known), now);
        for ((other, _), to) in moves.iter_mut() {
            if other == name {
                *to = now;
            }
        }
        moves.remove(&(name.to_owned(), now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lead_is_where_it_was_last_whoever_asks_by_whatever_they_know() {
        let at = |port: u16| SocketAddr::from(([192, 0, 2, 1], port));
        let moves = Moves::default();
        assert_eq!(moves.now("a", at(1)), at(1));
        moves.note("a", at(1), at(2));
        moves.note("a", at(2), at(3));
        assert_eq!([1, 2, 3].map(|port| moves.now("a", at(port))), [at(3); 3]);
        assert_eq!(moves.now("b", at(1)), at(1));
        // The lead returns to its first address.
        moves.note("a", at(3), at(1));
        assert_eq!([1, 2, 3].map(|port| moves.now("a", at(port))), [at(1); 3]);
    }
}
