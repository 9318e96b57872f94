//! Partial copies of the Knowledge Base, for work that must not hold its lock.

use std::collections::BTreeMap;

use control_model::name::{AppName, Name};

use super::{Cluster, KnowledgeBase};
use crate::{idempotency::Memory, index::Index};

impl KnowledgeBase {
    /// A copy for dry runs. It omits the idempotency keys, which are large, and tokens, the audit log and secret
    /// values, which are confidential.
    #[must_use]
    pub fn sketch(&self) -> Self {
        Self {
            mesh: self.mesh.clone(),
            index: self.index,
            tables_index: self.tables_index,
            log_time_ms: self.log_time_ms,
            next_epoch: self.next_epoch,
            clusters: self.clusters.clone(),
            applications: self.applications.clone(),
            services: self.services.clone(),
            slots: self.slots.clone(),
            migrations: self.migrations.clone(),
            moves: self.moves.clone(),
            owed_stops: self.owed_stops.clone(),
            numbers: self.numbers.clone(),
            level: self.level,
            adopt_until_ms: self.adopt_until_ms,
            incarnation_backoffs: BTreeMap::new(),
            recovery: self.recovery.sketch(),
            memory: Memory::default(),
            security: self.security.sketch(self.level),
            quotas: self.quotas.clone(),
            publishers: self.publishers.clone(),
            privileged: self.privileged.clone(),
            restricted: self.restricted.clone(),
            stated: self.stated.clone(),
            secrets: self.secrets.names(),
            declared: self.declared.clone(),
            volumes: self.volumes.clone(),
            transfers: self.public_transfers(),
            claims: self.claims.clone(),
            projects: self.projects.clone(),
            folders: self.folders.clone(),
            pushed: self.pushed.clone(),
            updates: self.updates.clone(),
            paths: self.paths.clone(),
            recent_paths: self.recent_paths.clone(),
            history: self.history.clone(),
            lookup: Index::default(),
        }
    }

    /// A copy reduced to the inputs for placing `applications`: their link targets, their bindings, and the clusters
    /// with only the nodes that host them or their volumes.
    pub fn excerpt<'a>(&self, applications: impl Iterator<Item = &'a AppName>) -> Self {
        let mut excerpt = Self {
            mesh: self.mesh.clone(),
            index: self.index,
            log_time_ms: self.log_time_ms,
            clusters: self.clusters.iter().map(bare).collect(),
            stated: self.stated.clone(),
            level: self.level,
            adopt_until_ms: self.adopt_until_ms,
            paths: self.paths.clone(),
            recent_paths: self.recent_paths.clone(),
            transfers: self.public_transfers(),
            ..Self::default()
        };
        for app in applications {
            let Some(state) = self.applications.get(app) else {
                continue;
            };
            let linked = state.spec.links.iter().map(|link| link.to.app());
            for name in linked.chain([app.clone()]) {
                if let Some(state) = self.applications.get(&name) {
                    excerpt.applications.insert(name, state.clone());
                }
            }
            excerpt.secrets.name_those(&self.secrets, &app.namespace);
            (excerpt.restricted).extend(self.restricted.get(&app.namespace).cloned());
            if let Some(quota) = self.quotas.get(&app.namespace) {
                excerpt.quotas.insert(app.namespace.clone(), *quota);
            }
            if let Some(pushed) = self.pushed.get(&app.namespace) {
                excerpt
                    .pushed
                    .entry(app.namespace.clone())
                    .or_insert_with(|| pushed.clone());
            }
            excerpt
                .claims
                .extend(self.claims.get(app).map(|it| (app.clone(), it.clone())));
            (excerpt.projects).extend(self.projects.get(app).map(|it| (app.clone(), it.clone())));
            let first = app.service(&Name::least());
            let services = self.services.range(first.clone()..);
            let services = services.take_while(|(name, _)| name.is_of(app));
            let services = services.map(|(name, service)| (name.clone(), service.clone()));
            excerpt.services.extend(services);
            let slots = self.slots.range(first.slot(0)..);
            let slots = slots.take_while(|(slot, _)| slot.service.is_of(app));
            for (slot, bindings) in slots {
                for binding in bindings.values() {
                    excerpt.add_node(self, &binding.cluster, &binding.node);
                }
                excerpt.slots.insert(slot.clone(), bindings.clone());
            }
            let migrations = self.migrations.range(first.slot(0)..);
            let migrations = migrations.take_while(|(slot, _)| slot.service.is_of(app));
            let migrations = migrations.map(|(slot, it)| (slot.clone(), it.clone()));
            excerpt.migrations.extend(migrations);
            let volumes = self.volumes.range(first.slot(0)..);
            let volumes = volumes.take_while(|(slot, _)| slot.service.is_of(app));
            for (slot, records) in volumes {
                for record in records {
                    excerpt.add_node(self, &record.cluster, &record.node);
                }
                excerpt.volumes.insert(slot.clone(), records.clone());
            }
            let updates = self.updates.range(first.clone()..);
            let updates = updates.take_while(|(name, _)| name.is_of(app));
            let updates = updates.map(|(name, it)| (name.clone(), it.clone()));
            excerpt.updates.extend(updates);
            let history = self.history.get(app).map(|it| (app.clone(), it.clone()));
            excerpt.history.extend(history);
            let moves = self.planned(app);
            let moves = moves.map(|(slot, it)| (slot.clone(), it.clone()));
            excerpt.moves.extend(moves);
        }
        excerpt
    }

    /// Copies a node of `from`.
    fn add_node(&mut self, from: &Self, cluster: &Name, node: &str) {
        let known = from.clusters.get(cluster);
        let known = known.and_then(|known| known.nodes.get(node));
        if let (Some(known), Some(cluster)) = (known, self.clusters.get_mut(cluster))
            && !cluster.nodes.contains_key(node)
        {
            cluster.nodes.insert(node.into(), known.clone());
        }
    }
}

/// A cluster without its nodes.
fn bare((name, cluster): (&Name, &Cluster)) -> (Name, Cluster) {
    let bare = Cluster {
        facts: cluster.facts.clone(),
        overridden: None,
        fact_change: None,
        ruled_out: Default::default(),
        without_ipv4: cluster.without_ipv4.clone(),
        drained_nodes: cluster.drained_nodes.clone(),
        replaced: Vec::new(),
        successor: None,
        nodes: BTreeMap::new(),
        ..*cluster
    };
    (name.clone(), bare)
}
