//! The keys of recently changed objects, for watches to follow and resume from.
//!
//! Only the latest keys are kept; current values are in the Knowledge Base. An extra key costs a lookup, but a missing
//! one would hide a change, so the simulations compare against the full state.

use std::collections::VecDeque;

use control_model::name::Name;

use super::{DirtyMarks, Index};
use crate::{base::KnowledgeBase, marks::ObjectKey};

/// About 10 MB of keys. That covers ten seconds at thousands of changes a second, or over an hour in a mesh of a few
/// dozen clusters, their reports included.
const KEPT: usize = 1 << 16;

/// Changed keys, each with its log index.
#[derive(Debug)]
pub(super) struct Trail<K> {
    /// The trail is complete after this entry; `None` before the first.
    since: Option<u64>,
    names: VecDeque<(u64, K)>,
}

impl<K> Trail<K> {
    pub(super) const EMPTY: Self = Self {
        since: None,
        names: VecDeque::new(),
    };

    fn add(&mut self, index: u64, thing: K) {
        if self.names.len() >= KEPT
            && let Some((at, _)) = self.names.pop_front()
        {
            self.since = self.since.max(Some(at));
        }
        self.names.push_back((index, thing));
    }

    /// The keys of the entries after `seen`, up to `last`; `None` if it does not reach back that far.
    fn after(&self, seen: u64, last: u64) -> Option<impl Iterator<Item = &K>> {
        let newer = self.names.iter().rev();
        let newer = newer.take_while(move |(at, _)| *at > seen);
        (self.since.unwrap_or(last) <= seen).then(|| newer.map(|(_, thing)| thing))
    }
}

impl Index {
    /// Records that `thing` may have changed in entry `index`.
    pub(super) fn mark(&mut self, thing: ObjectKey, index: u64) {
        if let ObjectKey::Cluster(name) = &thing {
            self.dirt_of(name, index);
        } else if let Some(name) = thing.application() {
            self.applications.insert(name, index);
        }
        self.trail.add(index, thing);
    }

    /// A cluster's marks, to be changed in entry `index`.
    pub(super) fn dirt_of(&mut self, cluster: &Name, index: u64) -> &mut DirtyMarks {
        let dirt = self.dirt.entry(cluster.clone()).or_default();
        if std::mem::replace(&mut dirt.any, index) != index {
            self.dirty_clusters.add(index, cluster.clone());
        }
        dirt
    }
}

impl KnowledgeBase {
    /// The objects that may have changed after entry `seen`, with duplicates; `None` if the trail does not reach back
    /// that far.
    ///
    /// An application stands for its services as well, a binding for its service and its application, and a cluster for its
    /// nodes: these are named themselves only when they are gone.
    #[must_use]
    pub fn changed_since(&self, seen: u64) -> Option<impl Iterator<Item = &ObjectKey>> {
        self.lookup.trail.after(seen, self.meta.index())
    }

    /// The clusters whose own state, tables, assignments or records may have changed after entry `seen`, with duplicates;
    /// `None` stands for all.
    #[must_use]
    pub fn clusters_changed_since(&self, seen: u64) -> Option<impl Iterator<Item = &Name>> {
        let all = self.lookup.everything.max(self.lookup.all_tables);
        let some = self.lookup.dirty_clusters.after(seen, self.meta.index());
        some.filter(|_| self.is_settled() && all <= seen)
    }

    /// Starts recording after the last applied entry.
    pub(crate) fn begin_trail(&mut self) {
        self.lookup.trail.since.get_or_insert(self.meta.index());
        (self.lookup.dirty_clusters.since).get_or_insert(self.meta.index());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        command::Command,
        fixture::{apply, founded, mesh, name},
    };

    fn clusters(kb: &KnowledgeBase, seen: u64) -> Option<Vec<String>> {
        let names = kb.changed_since(seen)?.map(ToString::to_string);
        Some(names.collect())
    }

    #[test]
    fn forgotten_changes_are_not_passed_off_as_no_changes() {
        let mut kb = founded();
        for index in 2..KEPT as u64 + 2 {
            kb.lookup.mark(ObjectKey::Cluster(name("edge")), index);
        }
        assert_eq!(kb.changed_since(1).unwrap().count(), KEPT);
        let last = KEPT as u64 + 2;
        kb.lookup.mark(ObjectKey::Cluster(name("fog")), last);
        kb.lookup.mark(ObjectKey::Cluster(name("cloud")), last);
        assert_eq!(clusters(&kb, 2), None);
        assert_eq!(clusters(&kb, last - 1).unwrap(), ["cloud", "fog"]);
        assert_eq!(clusters(&kb, last).unwrap(), [""; 0]);
    }

    #[test]
    fn a_state_that_was_read_from_a_disk_knows_of_nothing_before() {
        let mut kb = founded();
        *kb.raw().index = 7;
        let text = serde_json::to_string(&kb).unwrap();
        let mut read: KnowledgeBase = serde_json::from_str(&text).unwrap();
        for _ in 0..2 {
            assert_eq!(clusters(&read, 6), None);
            assert_eq!(clusters(&read, 7).unwrap(), [""; 0]);
            apply(&mut read, 1_000, Command::InitMesh(mesh())).unwrap();
        }
    }
}
