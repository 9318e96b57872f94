//! Admits a Kubernetes pod once its node's table has its callees. The node delays the pod's start until then.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use control_model::assignment::Want;
use netmanager_api::{
    stream::{InstanceRef, Pods},
    table::Table,
};

use super::{Cluster, admission::admits};
use crate::nodes::instance_id;

/// The time in which the leads send a table if they have one to send: for a namespace's first pod, or to a new agent.
const LEAD_TIMEOUT: Duration = Duration::from_secs(2);
/// The label of the pods that are to be instances.
const MANAGED_BY: (&str, &str) = ("app.kubernetes.io/managed-by", "weft");

#[derive(Debug, Default)]
pub(super) struct PodStarts {
    admitted: BTreeSet<String>,
    /// The end of the wait for the leads, for each namespace with attached pods.
    deadlines: BTreeMap<String, Instant>,
    /// The next end of such a wait.
    due: Option<Instant>,
}

/// The namespaces that may call anything.
fn namespaces(table: &Table) -> BTreeSet<&String> {
    let callers = table.services.iter().flat_map(|it| &it.callers);
    callers.flat_map(|it| &it.linked().namespaces).collect()
}

impl Cluster {
    /// Completes the scheduler's lists of pods; `None` if nothing has changed since the last call.
    pub fn admit_pods(
        &mut self,
        scheduled: &BTreeMap<String, Pods>,
        now: Instant,
    ) -> Option<BTreeMap<String, Pods>> {
        if std::mem::replace(&mut self.tables.are_pods_checked, true)
            && self.pod_starts.due.is_none_or(|it| now < it)
        {
            return None;
        }
        let (before, mut next) = (&self.pod_starts, PodStarts::default());
        for namespace in self.tables.pods.clients.keys() {
            let deadline = before.deadlines.get(namespace.as_str()).copied();
            next.deadlines.insert(
                namespace.to_string(),
                deadline.unwrap_or(now + LEAD_TIMEOUT),
            );
        }
        let first_tables = self.started + LEAD_TIMEOUT;
        next.due = next
            .deadlines
            .values()
            .copied()
            .chain([first_tables])
            .filter(|it| now < *it)
            .min();
        let tables = scheduled.keys().filter_map(|it| self.tables.get(it));
        let anywhere: BTreeSet<_> = tables.flat_map(|it| namespaces(it)).collect();
        let mut all = scheduled.clone();
        for (node, pods) in &mut all {
            pods.wants_table = now >= first_tables && self.tables.lacks(node);
            let admitted = &mut pods.admitted;
            let Some((table, residents)) =
                self.tables.get(node).zip(self.tables.pods.labels.get(node))
            else {
                continue;
            };
            let here = namespaces(table);
            for (namespace, residents) in residents {
                let has_grants = here.contains(namespace);
                let lacks_grants = !has_grants && anywhere.contains(namespace);
                let is_settled =
                    has_grants || next.deadlines.get(namespace).is_some_and(|it| now >= *it);
                for (uid, labels) in residents {
                    let has_links = || match pods.instances.get(uid) {
                        Some(instance) => self.has_links(instance, table),
                        None => {
                            is_settled
                                && labels.get(MANAGED_BY.0).is_none_or(|it| it != MANAGED_BY.1)
                        }
                    };
                    if before.admitted.contains(uid) || !lacks_grants && has_links() {
                        admitted.insert(uid.clone());
                    }
                }
            }
            next.admitted.extend(admitted.iter().cloned());
        }
        self.pod_starts = next;
        Some(all)
    }

    fn has_links(&self, instance: &InstanceRef, table: &Table) -> bool {
        let id = instance_id(instance);
        match self
            .orders
            .as_ref()
            .and_then(|it| it.get(&id))
            .map(|it| &it.want)
        {
            Some(Want::Run(run)) if !run.is_check() => {
                run.hosts.iter().all(|it| admits(table, &id, it.address))
            }
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use control_api::declared::Exports;
    use control_model::{report::Report, table::amend::LocalState};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_waits_for_its_table_and_not_for_ever_for_one_that_never_comes() {
        let (start, node) = (Instant::now(), || "n1".to_owned());
        let mut cluster = Cluster::new(BTreeMap::new(), Default::default(), start);
        // Each pod is named like its namespace.
        let names = ["idle", "shop"];
        let pods = names.map(|it| (it.to_owned(), [(it.to_owned(), Default::default())].into()));
        cluster.tables.set_labels([(node(), pods.into())].into());
        let clients = names
            .map(|it| (it.parse().unwrap(), ["n1".into()].into()))
            .into();
        cluster.tables.set_pods(Exports {
            clients,
            ..Exports::default()
        });
        let report = Report {
            nodes: [(node(), Default::default())].into(),
            ..Report::default()
        };
        for (seconds, caller, admitted) in [
            (0, "other", &[][..]),
            (1, "shop", &["shop"]),
            (2, "shop", &names),
        ] {
            let table = json!({
                "revision": { "incarnation": 0, "index": 1 },
                "mesh": { "prefix6": "fd00:1:2::/48", "seed": 1 },
                "node": { "number": 1, "blocks4": [] },
                "peers": [],
                "services": [{ "name": "a/b/c", "number": 1, "ports": [], "backends": [], "vips": [], "callers": { "namespaces": [caller] } }],
            });
            cluster
                .tables
                .accept([(node(), serde_json::from_str(&table.to_string()).unwrap())].into());
            cluster.tables.update(None, LocalState::of(&report));
            let published = cluster
                .admit_pods(
                    &[(node(), Pods::default())].into(),
                    start + Duration::from_secs(seconds),
                )
                .unwrap();
            assert_eq!(Vec::from_iter(&published["n1"].admitted), admitted);
        }
    }
}
