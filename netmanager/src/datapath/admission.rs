//! The maps `SITES`, `ADMITS` and `UNADMITTED`.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use ebpf_common::layout::{Addr, Arrival, CallerKey};

use super::{DatapathError, batch::Batch, raw::Raw};
use crate::admission::Rules;

pub struct AdmissionMaps {
    sites: Batch<Raw<Addr>, u32>,
    admits: Batch<Raw<CallerKey>, u32>,
    unadmitted: Batch<Raw<Arrival>, u32>,
}

impl AdmissionMaps {
    /// Opens the maps that are pinned in `maps`.
    ///
    /// # Errors
    /// When one is missing.
    pub fn open(maps: &Path) -> Result<Self, DatapathError> {
        Ok(Self {
            sites: Batch::open("SITES", &maps.join("SITES"))?,
            admits: Batch::open("ADMITS", &maps.join("ADMITS"))?,
            unadmitted: Batch::open("UNADMITTED", &maps.join("UNADMITTED"))?,
        })
    }

    /// # Errors
    /// When a map cannot be read.
    pub fn read(&self) -> Result<Rules, DatapathError> {
        let mut rules = Rules::default();
        self.sites
            .each(|key, it| _ = rules.sites.insert(key.0, it))?;
        self.admits
            .each(|key, it| _ = rules.admits.insert(key.0, it))?;
        Ok(rules)
    }

    /// Turns `have` into `want`. An entry is written before any that points to it, and removed after it, so a call that both
    /// admit passes throughout.
    ///
    /// # Errors
    /// When a map is full or cannot be written; some writes may be done.
    pub fn write(&self, have: &Rules, want: &Rules) -> Result<(), DatapathError> {
        let mut admits = changed(&have.admits, &want.admits);
        admits.sort_by_key(|(key, value)| {
            let is_class = *key == Arrival::class_key(key.endpoint);
            (is_class, *value != CallerKey::MEMBER)
        });
        let written = put(&self.admits, admits)
            .and_then(|()| put(&self.sites, changed(&have.sites, &want.sites)));
        // After a failure too: that makes room for the next try.
        remove_others(&self.sites, &have.sites, &want.sites)?;
        remove_others(&self.admits, &have.admits, &want.admits)?;
        written
    }

    /// The calls that were refused since the last time.
    ///
    /// # Errors
    /// When the map cannot be read or written.
    pub fn take_refused(&self) -> Result<BTreeSet<Arrival>, DatapathError> {
        let mut refused = BTreeSet::new();
        self.unadmitted.each(|key, _| _ = refused.insert(key.0))?;
        for arrival in &refused {
            self.unadmitted.remove(&Raw(*arrival))?;
        }
        Ok(refused)
    }
}

fn changed<K: Ord + Copy>(have: &BTreeMap<K, u32>, want: &BTreeMap<K, u32>) -> Vec<(K, u32)> {
    let changed = want.iter().filter(|(key, it)| have.get(key) != Some(it));
    changed.map(|(key, it)| (*key, *it)).collect()
}

fn put<K>(map: &Batch<Raw<K>, u32>, entries: Vec<(K, u32)>) -> Result<(), DatapathError>
where
    Raw<K>: aya::Pod,
{
    let (keys, values): (Vec<_>, Vec<_>) = entries.into_iter().map(|it| (Raw(it.0), it.1)).unzip();
    if keys.is_empty() {
        return Ok(());
    }
    map.put(&keys, &values)
}

fn remove_others<K: Ord + Copy>(
    map: &Batch<Raw<K>, u32>,
    have: &BTreeMap<K, u32>,
    want: &BTreeMap<K, u32>,
) -> Result<(), DatapathError>
where
    Raw<K>: aya::Pod,
{
    let mut gone = have.keys().filter(|it| !want.contains_key(it));
    gone.try_for_each(|key| map.remove(&Raw(*key)).map(drop))
}
