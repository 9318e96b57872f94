//! Concurrency limits per key, such as connections per identity or handshakes per address.

use std::{
    collections::HashMap,
    hash::Hash,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// A non-blocking semaphore per holder.
#[derive(Debug)]
pub struct KeyedSemaphore<K: Eq + Hash> {
    taken: Mutex<HashMap<K, u32>>,
    most: u32,
}

/// Released on drop.
#[derive(Debug)]
pub struct KeyedPermit<K: Eq + Hash> {
    semaphore: Arc<KeyedSemaphore<K>>,
    holder: K,
}

/// The key under which an address is limited. An IPv6 host owns a whole /64.
#[must_use]
pub fn host(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(six) => IpAddr::from((u128::from(six) >> 64 << 64).to_be_bytes()),
        four => four,
    }
}

impl<K: Eq + Hash> KeyedSemaphore<K> {
    /// Allows `most` permits per holder.
    #[must_use]
    pub fn new(most: u32) -> Arc<Self> {
        let taken = Mutex::default();
        Arc::new(Self { taken, most })
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.taken().is_empty()
    }

    fn taken(&self) -> MutexGuard<'_, HashMap<K, u32>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Clone + Eq + Hash> KeyedSemaphore<K> {
    /// `None` if `holder` is at its limit.
    pub fn take(self: &Arc<Self>, holder: K) -> Option<KeyedPermit<K>> {
        let mut taken = self.taken();
        let count = taken.entry(holder.clone()).or_default();
        if *count >= self.most {
            return None;
        }
        *count += 1;
        let semaphore = self.clone();
        Some(KeyedPermit { semaphore, holder })
    }
}

impl<K: Eq + Hash> Drop for KeyedPermit<K> {
    fn drop(&mut self) {
        let mut taken = self.semaphore.taken();
        if let Some(count) = taken.get_mut(&self.holder) {
            *count -= 1;
            if *count == 0 {
                taken.remove(&self.holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_has_so_many_and_another_when_one_is_free() {
        let semaphore = KeyedSemaphore::new(2);
        let mut held: Vec<_> = (0..2).map(|_| semaphore.take("ann").unwrap()).collect();
        assert!(semaphore.take("ann").is_none());
        assert!(semaphore.take("bob").is_some());
        held.pop();
        let last = semaphore.take("ann");
        assert!(last.is_some() && semaphore.take("ann").is_none());
        drop((held, last));
        assert!(semaphore.is_empty());
    }

    #[test]
    fn the_addresses_of_a_64_and_both_forms_of_an_ipv4_one_are_one_host() {
        let of = |text: &str| host(text.parse().unwrap());
        assert_eq!(of("2001:db8::1"), of("2001:db8::ffff:2"));
        assert_ne!(of("2001:db8::1"), of("2001:db8:0:1::1"));
        assert_eq!(of("::ffff:192.0.2.1"), of("192.0.2.1"));
        assert_ne!(of("192.0.2.1"), of("192.0.2.2"));
    }
}
