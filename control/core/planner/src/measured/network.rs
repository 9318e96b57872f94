//! Refused packets, lossy paths, and the traffic between clusters. These are the figures that users see.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    name::{Name, ServiceName},
    paths::ClusterPairs,
    usage::{NodeDrops, PathLoss, RefusalCause, Usage},
};
use serde::{Deserialize, Serialize};

use super::{Inventory, Readings};

/// The sums of the latest reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkLoad {
    /// Thousandths of a packet per second, by callee.
    pub refused: BTreeMap<ServiceName, BTreeMap<RefusalCause, u64>>,
    /// Bytes per second in both directions together, without the tunnel's headers.
    pub bytes_s: ClusterPairs<u64>,
    /// Each with the cluster that reports it, to which the reader must check that its first node belongs.
    pub loss: Vec<(Name, PathLoss)>,
    /// Each with the cluster that reports it, like `loss`.
    pub drops: Vec<(Name, NodeDrops)>,
}

impl NetworkLoad {
    /// Adds up [bounded](Usage::bounded) reports. A cluster speaks only of its own paths, and of services that it runs or may call.
    #[must_use]
    pub fn of<'a>(
        inventory: &Inventory,
        readings: &Readings,
        reports: impl IntoIterator<Item = (&'a Name, &'a Usage)>,
    ) -> Self {
        let (mut load, mut callable) = (Self::default(), None);
        for (cluster, usage) in reports {
            if !inventory.reachable.contains(cluster) {
                continue;
            }
            for row in &usage.refused {
                let callable = callable.get_or_insert_with(|| callable_from(readings));
                if callable.contains(&(&row.service, cluster))
                    || inventory.clusters_of(&row.service).any(|it| it == cluster)
                {
                    let causes = load.refused.entry(row.service.clone()).or_default();
                    let sum = causes.entry(row.cause).or_default();
                    *sum = sum.saturating_add(row.milli_packets_s);
                }
            }
            let loss = usage.loss.iter().map(|it| (cluster.clone(), it.clone()));
            load.loss.extend(loss);
            let drops = usage.drops.iter().map(|it| (cluster.clone(), it.clone()));
            load.drops.extend(drops);
            for row in &usage.peers {
                if row.cluster != *cluster && inventory.prices.contains_key(&row.cluster) {
                    let before = load.bytes_s.get(cluster, &row.cluster).copied();
                    let sum = before.unwrap_or(0).saturating_add(row.bytes_s);
                    load.bytes_s.set(cluster, &row.cluster, Some(sum));
                }
            }
        }
        load
    }
}

/// Each service with the clusters from which a link, a grant or a published port leads to it.
pub(super) fn callable_from(readings: &Readings) -> BTreeSet<(&ServiceName, &Name)> {
    let mut pairs = BTreeSet::new();
    for (to, link) in readings.links.values().flatten() {
        pairs.extend(link.clusters.iter().map(|cluster| (to, cluster)));
    }
    for (to, entrances) in &readings.entering {
        pairs.extend(entrances.keys().map(|cluster| (to, cluster)));
    }
    pairs
}

#[cfg(test)]
mod tests {
    use control_model::usage::{PeerUsage, RefusedUsage};
    use control_state::fixture::name;

    use super::*;
    use crate::measured::fixture::{Reports, inventory, of_shop, plain_shop};

    fn load(reports: &Reports) -> NetworkLoad {
        let inventory = inventory(&plain_shop());
        let each = reports.0.iter().map(|(cluster, usage)| (cluster, usage));
        NetworkLoad::of(&inventory, &reports.read(&inventory), each)
    }

    #[test]
    fn refusals_count_only_from_clusters_that_run_or_may_call_the_service() {
        let (mut reports, cause) = (Reports::idle(), RefusalCause::NotLinked);
        for (cluster, service, milli_packets_s) in [
            ("edge", "front", 1),
            ("cloud", "front", 2),
            ("fog", "front", 4),
            ("fog", "store", 8),
            ("edge", "unknown", 16),
        ] {
            reports.of(cluster).refused.push(RefusedUsage {
                service: of_shop(service),
                cause,
                milli_packets_s,
            });
        }
        let want = [("front", 3), ("store", 8)]
            .map(|(service, sum)| (of_shop(service), BTreeMap::from([(cause, sum)])));
        assert_eq!(load(&reports).refused, BTreeMap::from(want));
    }

    #[test]
    fn the_callers_of_both_clusters_add_up_to_a_path_s_traffic() {
        let mut reports = Reports::idle();
        for (from, to, bytes_s) in [
            ("edge", "cloud", 1),
            ("cloud", "edge", 2),
            ("edge", "edge", 4),
            ("edge", "unknown", 8),
        ] {
            let cluster = name(to);
            reports.of(from).peers.push(PeerUsage {
                cluster,
                bytes_s,
                loss: None,
            });
        }
        let pairs = load(&reports).bytes_s;
        assert_eq!(
            Vec::from_iter(pairs.iter()),
            [(&name("cloud"), &name("edge"), &3)]
        );
    }
}
