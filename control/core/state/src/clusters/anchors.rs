//! The clusters that measure round trips to each other in a mesh of many.
//!
//! Every cluster measures to a few anchors. Other pairs measure only on request, or because they exchange traffic, so a
//! site's peers do not grow with the mesh. A change of anchors changes every site's table, so an anchor stays while it can.

use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    feature::Feature,
    goal::Tier,
    name::Name,
    paths::{ClusterPairs, is_behind_nat},
    placement::SMALL_MESH,
};
use serde::{Deserialize, Serialize};

use super::{Cluster, ClusterState, ClusterTag, Clusters};
use crate::{
    log_time::{LogTimes, Rewind},
    meta::{Meta, REST_MS},
    outcome::Applied,
};

pub const MAX_ANCHORS: usize = 8;
/// The anchors of a mesh without a cloud, or a fog cluster with a public address: the fewest that locate a site.
const EDGE_ANCHORS: usize = 3;
/// The time for which a requested pair measures. Until then, the planner remembers that an estimate was wrong.
const REQUEST_MS: u64 = 3_600_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchors {
    pub clusters: BTreeSet<Name>,
    /// The other pairs that measure, each with the log time of its request.
    pub requested: ClusterPairs<u64>,
}

impl Anchors {
    /// True if the two are peers even without traffic.
    #[must_use]
    pub fn joins(&self, a: &Name, b: &Name) -> bool {
        self.clusters.contains(a) || self.clusters.contains(b) || self.requested.get(a, b).is_some()
    }
}

impl LogTimes for Anchors {
    fn shift(&mut self, by: Rewind) {
        for (a, b, since_ms) in self.requested.clone().iter() {
            self.requested.set(a, b, Some(by.apply(*since_ms)));
        }
    }
}

impl Clusters {
    /// Makes two clusters peers for [`REQUEST_MS`], unless they are already.
    pub(crate) fn request_round_trip(&mut self, meta: &Meta, a: &Name, b: &Name) -> Applied {
        let are_known = a != b && [a, b].iter().all(|it| self.clusters.contains_key(*it));
        match &mut self.anchors {
            Some(anchors) if are_known && !anchors.joins(a, b) => {
                let now_ms = meta.log_time_ms();
                Arc::make_mut(anchors).requested.set(a, b, Some(now_ms));
                self.touch_landmark(meta, a);
                self.touch_landmark(meta, b);
                Applied::Changed
            }
            _ => Applied::Unchanged,
        }
    }

    /// Elects anchors, and ends the requests that are over.
    pub(crate) fn update_anchors(&mut self, meta: &Meta) {
        let is_large = meta.supports(Feature::Anchors) && self.clusters.len() > SMALL_MESH;
        let elected = is_large.then(|| self.elect(meta.log_time_ms()));
        if elected.as_ref() != self.anchors.as_ref().map(|it| &it.clusters) {
            let requested = self.anchors.take().map(|it| it.requested.clone());
            self.anchors = elected.map(|clusters| {
                Arc::new(Anchors {
                    clusters,
                    requested: requested.unwrap_or_default(),
                })
            });
            self.marks.touch_everything();
            self.marks.touch_facts();
        }
        let Some(anchors) = &mut self.anchors else {
            return;
        };
        let is_over = |(a, b, since_ms): &(&Name, &Name, &u64)| {
            since_ms.saturating_add(REQUEST_MS) <= meta.log_time_ms()
                || [a, b].iter().any(|it| !self.clusters.contains_key(**it))
        };
        let over = anchors.requested.iter().filter(is_over);
        let over = Vec::from_iter(over.map(|(a, b, _)| [a.clone(), b.clone()]));
        for [a, b] in &over {
            Arc::make_mut(anchors).requested.set(a, b, None);
        }
        for cluster in over.iter().flatten() {
            self.touch_landmark(meta, cluster);
        }
    }

    /// The present anchors that may stay, then others: of a new region first, clouds before fog, and the oldest.
    fn elect(&self, now_ms: u64) -> BTreeSet<Name> {
        let is_there = |it: &Cluster| match it.state {
            _ if it.facts.is_mobile => false,
            ClusterState::Ready => true,
            ClusterState::Lost { since_ms } => now_ms < since_ms.saturating_add(REST_MS),
        };
        // A cloud's machines have private addresses too, but their ports can be opened.
        let is_central = |it: &Cluster| match it.facts.tier {
            Tier::Cloud => true,
            Tier::Fog => !it
                .nodes
                .values()
                .all(|it| is_behind_nat(&it.report.underlay)),
            Tier::Edge => false,
        };
        let central = || self.tagged(ClusterTag::Central);
        let has_central = central().any(|(_, it)| is_there(it) && is_central(it));
        let may_serve = |it: &Cluster| is_there(it) && is_central(it) == has_central;
        let present = self.anchors.iter().flat_map(|it| &it.clusters);
        let present = present.filter(|it| self.clusters.get(*it).is_some_and(may_serve));
        let mut elected: BTreeSet<Name> = present.cloned().collect();
        while elected.len()
            < if has_central {
                MAX_ANCHORS
            } else {
                EDGE_ANCHORS
            }
        {
            let others: Vec<_> = match has_central {
                true => central().collect(),
                false => self.clusters.iter().collect(),
            };
            let others = others
                .into_iter()
                .filter(|(name, it)| may_serve(it) && !elected.contains(*name));
            let ranked = others.filter_map(|(name, it)| {
                let ready = it.nodes.values().filter(|node| node.report.ready);
                let oldest = ready.map(|node| node.number).min()?;
                let is_beside = |other: &Name| self.clusters[other].facts.region == it.facts.region;
                Some((elected.iter().any(is_beside), it.facts.tier, oldest, name))
            });
            let Some((.., best)) = ranked.min() else {
                break;
            };
            elected.insert(best.clone());
        }
        elected
    }
}
