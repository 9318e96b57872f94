//! The limit on the pods of headless ServiceExports. Each takes an IPv4 instance number, which goals need too.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    declared::{Export, MAX_NAMED_PODS},
    name::{Name, ServiceName},
};
use control_state::declared::Declared;

/// The pods that one cluster may still name in a round.
pub(super) struct NameBudget {
    /// The mesh's IPv4 instance numbers.
    pool: usize,
    left: usize,
}

impl NameBudget {
    /// A cluster gets a quarter of the pool, and all clusters together half of it.
    pub(super) fn new(declared: &Declared, cluster: &Name, pool: usize) -> Self {
        let (mut own, mut all) = (0, 0);
        for clusters in declared.pod_numbers.values() {
            own += clusters.get(cluster).map_or(0, BTreeMap::len);
            all += clusters.values().map(BTreeMap::len).sum::<usize>();
        }
        let left = (pool / 4)
            .saturating_sub(own)
            .min((pool / 2).saturating_sub(all));
        Self { pool, left }
    }

    /// Clears the hostnames that may not get numbers. Pods that have numbers keep them.
    pub(super) fn limit(
        &mut self,
        declared: &Declared,
        (service, cluster): (&ServiceName, &Name),
        export: &mut Export,
    ) -> Result<(), String> {
        if !is_headless(declared, (service, cluster), export) {
            // They would all get numbers as soon as another cluster's export made the service headless.
            for pod in &mut export.pods {
                pod.hostname = None;
            }
            return Ok(());
        }
        let numbers = declared
            .pod_numbers
            .get(service)
            .and_then(|it| it.get(cluster));
        let mut named: BTreeSet<Name> = export
            .pods
            .iter()
            .filter_map(|it| it.hostname.clone())
            .collect();
        named.retain(|name| numbers.is_some_and(|it| it.contains_key(name)));
        let mut refused = 0_usize;
        for pod in &mut export.pods {
            let Some(name) = pod.hostname.clone().filter(|it| !named.contains(it)) else {
                continue;
            };
            if named.len() >= MAX_NAMED_PODS {
                // The agent warns of this limit.
                pod.hostname = None;
            } else if self.left == 0 {
                pod.hostname = None;
                refused += 1;
            } else {
                self.left -= 1;
                named.insert(name);
            }
        }
        if refused == 0 {
            return Ok(());
        }
        Err(format!(
            "{refused} of its pods get no address: headless ServiceExports may have {} pods in one cluster and {} in the mesh; export fewer, or give the Services a cluster IP",
            self.pool / 4,
            self.pool / 2
        ))
    }
}

/// True if the oldest ServiceExport is headless once the cluster has declared `export`.
fn is_headless(
    declared: &Declared,
    (service, cluster): (&ServiceName, &Name),
    export: &Export,
) -> bool {
    let known = declared.exports.get(service).into_iter().flatten();
    let others = known.filter(|(name, _)| *name != cluster);
    let parts = others
        .map(|(name, it)| (name, &**it))
        .chain([(cluster, export)]);
    let parts = parts.filter_map(|(name, it)| {
        let spec = it.multicluster.as_ref()?;
        Some((spec.created_s, name, spec.is_headless))
    });
    parts.min().is_some_and(|(_, _, is_headless)| is_headless)
}

#[cfg(test)]
mod tests {
    use control_model::declared::{ExportedPod, ServiceExport};
    use control_state::declared::multicluster::PodNumbers;
    use serde_json::{from_value, json};

    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    fn export(is_headless: bool, hostnames: &[&str]) -> Export {
        let pod = |hostname: &&str| -> ExportedPod {
            let endpoint = json!({ "addr6": "fd00::1" });
            from_value(json!({ "node": "n1", "endpoint": endpoint, "is_ready": true, "hostname": hostname })).unwrap()
        };
        Export {
            pods: hostnames.iter().map(pod).collect(),
            multicluster: Some(Box::new(ServiceExport {
                is_headless,
                ..ServiceExport::default()
            })),
            ..Export::default()
        }
    }

    fn hostnames(export: &Export) -> Vec<&str> {
        let named = export.pods.iter().filter_map(|it| it.hostname.as_ref());
        named.map(Name::as_str).collect()
    }

    #[test]
    fn new_pods_get_names_within_the_limits_of_cluster_and_mesh() {
        let web: ServiceName = "shop/kubernetes/web".parse().unwrap();
        let (berlin, mut declared) = (name("berlin"), Declared::default());
        let numbers = PodNumbers {
            instance: 1,
            number4: Some(1),
        };
        // Berlin's pod z has numbers. Of 8 numbers a cluster gets 2 and the mesh 4.
        for (cluster, hostname, want) in [
            ("berlin", "z", vec!["a", "z"]),
            ("paris", "x", vec!["a", "z"]),
            ("paris", "y", vec!["a", "z"]),
            ("rome", "x", vec!["z"]),
        ] {
            let clusters = declared.pod_numbers.entry(web.clone()).or_default();
            clusters
                .entry(name(cluster))
                .or_default()
                .insert(name(hostname), numbers);
            let mut budget = NameBudget::new(&declared, &berlin, 8);
            let mut exported = export(true, &["a", "b", "z"]);
            let why = budget
                .limit(&declared, (&web, &berlin), &mut exported)
                .unwrap_err();
            assert!(why.contains("2 pods in one cluster and 4"), "{why}");
            assert_eq!(hostnames(&exported), want);
        }
    }

    #[test]
    fn pods_of_a_service_with_a_cluster_ip_need_no_names() {
        let web: ServiceName = "shop/kubernetes/web".parse().unwrap();
        let (berlin, declared) = (name("berlin"), Declared::default());
        let mut exported = export(false, &["a"]);
        let mut budget = NameBudget::new(&declared, &berlin, 0);
        budget
            .limit(&declared, (&web, &berlin), &mut exported)
            .unwrap();
        assert!(hostnames(&exported).is_empty());
    }
}
