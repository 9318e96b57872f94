//! Changes in the network since the last plan, and the services that they affect.

use std::collections::BTreeSet;

use netmanager_api::table::Service;

use crate::{
    plan::merge,
    policy::{self, NetworkView, PolicyInputs},
};

/// The nodes and backends whose state changed.
#[derive(Debug, Default)]
pub(super) struct NetworkChanges {
    /// Nodes whose reachability changed.
    reach: BTreeSet<u32>,
    /// Nodes whose distance changed.
    distance: BTreeSet<u32>,
    /// Nodes whose carbon intensity changed.
    pub(super) carbon: BTreeSet<u32>,
    /// Backends whose load changed; in a new round, all that have a load.
    load: BTreeSet<u128>,
    /// Services whose backends' advice changed.
    advice: BTreeSet<u32>,
}

impl NetworkChanges {
    pub(super) fn between(before: &NetworkView, now: &NetworkView) -> Self {
        let mut moved = Self {
            reach: before
                .unreachable
                .symmetric_difference(&now.unreachable)
                .copied()
                .collect(),
            ..Self::default()
        };
        for (before, now) in [
            (&before.rtt_us, &now.rtt_us),
            (&before.estimated_us, &now.estimated_us),
        ] {
            merge(before, now, |node, _| {
                moved.distance.insert(*node);
            });
        }
        merge(&before.loss, &now.loss, |node, _| {
            moved.distance.insert(*node);
        });
        merge(&before.advice, &now.advice, |service, _| {
            moved.advice.insert(*service);
        });
        merge(&before.load, &now.load, |identity, _| {
            moved.load.insert(*identity);
        });
        if before.round != now.round {
            moved.load.extend(now.load.keys());
        }
        moved
    }

    /// Whether this may change where a service's flows go.
    pub(super) fn concerns(&self, service: &Service) -> bool {
        if self.advice.contains(&service.number) {
            return true;
        }
        let follows = service
            .vips
            .iter()
            .map(|vip| policy::follows(vip.policy.0))
            .fold(PolicyInputs::default(), PolicyInputs::or);
        let is_any = !self.reach.is_empty()
            || follows.distance && !self.distance.is_empty()
            || follows.carbon && !self.carbon.is_empty()
            || follows.load && !self.load.is_empty();
        is_any
            && service.backends.iter().any(|backend| {
                self.reach.contains(&backend.node)
                    || follows.distance && self.distance.contains(&backend.node)
                    || follows.carbon && self.carbon.contains(&backend.node)
                    || follows.load && self.load.contains(&backend.addr6.to_bits())
            })
    }
}
