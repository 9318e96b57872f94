//! The clusters after a restore or a loss of history.

use control_model::feature::Feature;

use super::{Clusters, cluster::ClusterState, downtime::Downtime};
use crate::meta::Meta;

impl Clusters {
    /// Counts every cluster as unheard.
    pub(crate) fn forget_reports(&mut self) {
        for cluster in self.clusters.values_mut() {
            (cluster.reported_ms, cluster.reported_index) = (0, 0);
            cluster.first_epoch = 0;
            cluster.replaced.clear();
        }
        self.marks.reindex();
    }

    pub(crate) fn clear_unsupported_facts(&mut self, meta: &Meta) {
        let has_downtime = meta.supports(Feature::Availability);
        let has_take_over = meta.supports(Feature::TakeOver);
        let has_fail_back = meta.supports(Feature::FailBack);
        for cluster in self.clusters.values_mut() {
            if !has_take_over {
                cluster.successor = None;
            }
            if !has_fail_back {
                cluster.replaced.clear();
            }
            if !has_downtime {
                cluster.downtime = Downtime::default();
            }
            super::limit_facts(&mut cluster.facts, meta);
        }
        self.marks.reindex();
    }

    pub(crate) fn restore_statements(&mut self, backup: &Self) {
        self.stated.clone_from(&backup.stated);
        self.marks.reindex();
    }

    /// Ends the sessions of a backup, and forgets its paths. The relearning waits for no cluster that was lost before;
    /// leads that cannot relearn count all as ready.
    pub(crate) fn forget_sessions(&mut self, meta: &Meta) {
        for cluster in self.clusters.values_mut() {
            (cluster.session, cluster.reported_ms, cluster.reported_index) = (0, 0, 0);
            if !meta.supports(Feature::Relearning) {
                cluster.state = ClusterState::Ready;
            }
        }
        self.clear_paths();
        self.marks.reindex();
    }

    /// Replaces a backup's clusters with the `present` ones.
    pub(crate) fn adopt_present_clusters(&mut self, present: &Self) {
        self.clusters.clone_from(&present.clusters);
        self.paths.clone_from(&present.paths);
        self.recent_paths.clone_from(&present.recent_paths);
        self.anchors.clone_from(&present.anchors);
        self.marks.reindex();
    }
}
