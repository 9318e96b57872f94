//! The NetworkPolicies in a table. Those of a cluster bind only the backends on its own nodes.

use std::collections::BTreeMap;

use control_model::{name::ServiceName, table::groups};
use netmanager_table::{Service, ingress};

use crate::base::KnowledgeBase;

impl KnowledgeBase {
    /// Gives the callers of a service the policies of its backends.
    pub(crate) fn isolate(&self, service: &mut Service) {
        let declared = &self.declared;
        if declared.exports.is_empty() && declared.ingress.is_empty() {
            return;
        }
        let mut by_node = BTreeMap::new();
        for owner in service.members.iter().chain([&service.name]) {
            let Ok(name) = owner.parse::<ServiceName>() else {
                continue;
            };
            let exports = declared.exports.get(&name).into_iter().flatten();
            let exports = exports.map(|(cluster, it)| (cluster, &it.ingress, &it.selection));
            let goals = declared.ingress.get(&name).into_iter().flatten();
            let goals = goals.map(|(cluster, it)| (cluster, &it.policies, &it.selection));
            for (cluster, policies, selection) in exports.chain(goals).filter(|it| !it.1.is_empty())
            {
                let nodes = self
                    .clusters
                    .get(cluster)
                    .into_iter()
                    .flat_map(|it| it.nodes.values());
                by_node.extend(nodes.map(|it| ((owner, it.number), (policies, selection))));
            }
        }
        if !by_node.is_empty() {
            service.callers = service.isolated_callers(|backend| {
                let own = by_node.get(&(groups::owner(service, backend), backend.node));
                own.map_or(Vec::new(), |(policies, selection)| {
                    ingress::selected(policies, selection, backend.addr6)
                })
            });
        }
    }
}
