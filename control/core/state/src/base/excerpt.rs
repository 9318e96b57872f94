//! Partial copies of the Knowledge Base, for work that must not hold its lock.

use std::{borrow::Cow, collections::BTreeMap};

use control_model::name::{AppName, Name};

use super::{KnowledgeBase, stored::Stored};
use crate::clusters::{Cluster, Clusters, Extent};

impl KnowledgeBase {
    /// A copy for dry runs. It omits the idempotency keys, which are large, and tokens, the audit log and secret
    /// values, which are confidential.
    #[must_use]
    pub fn sketch(&self) -> Self {
        Self::from(Stored {
            incarnation_backoffs: Cow::default(),
            recovery: Cow::Owned(self.recovery.state().sketch()),
            memory: Cow::default(),
            security: Cow::Owned(self.access.security().sketch(self.meta.level())),
            secrets: Cow::Owned(self.access.secrets().names()),
            transfers: Cow::Owned(self.volumes.public_transfers()),
            ..Stored::of(self)
        })
    }

    /// A copy reduced to the inputs for placing `applications`: their link targets, their bindings, and the clusters
    /// with only the nodes that host them or their volumes.
    pub fn excerpt<'a>(&self, applications: impl Iterator<Item = &'a AppName>) -> Self {
        self.excerpt_within(applications, &Extent::Mesh)
    }

    /// An [excerpt](Self::excerpt) without the clusters beyond `extent`.
    pub fn excerpt_within<'a>(
        &self,
        applications: impl Iterator<Item = &'a AppName>,
        extent: &Extent,
    ) -> Self {
        let (all, stated) = (
            Stored::of(self),
            extent.of(self.clusters.stated()).into_iter(),
        );
        let mut excerpt = Stored {
            mesh: all.mesh,
            index: all.index,
            log_time_ms: all.log_time_ms,
            clusters: Cow::Owned(extent.of(&self.clusters).into_iter().map(bare).collect()),
            stated: Cow::Owned(stated.map(|it| (it.0.clone(), it.1.clone())).collect()),
            level: all.level,
            adopt_until_ms: all.adopt_until_ms,
            paths: all.paths,
            recent_paths: all.recent_paths,
            transfers: Cow::Owned(self.volumes.public_transfers()),
            ..Stored::default()
        };
        for app in applications {
            let Some(state) = self.applications.get(app) else {
                continue;
            };
            let linked = state.spec.links.iter().map(|link| link.to.app());
            for name in linked.chain([app.clone()]) {
                if let Some(state) = self.applications.get(&name) {
                    excerpt.applications.to_mut().insert(name, state.clone());
                }
            }
            excerpt
                .secrets
                .to_mut()
                .name_those(self.access.secrets(), &app.namespace);
            excerpt
                .restricted
                .to_mut()
                .extend(self.access.restricted().get(&app.namespace).cloned());
            if let Some(quota) = self.access.quotas().get(&app.namespace) {
                excerpt
                    .quotas
                    .to_mut()
                    .insert(app.namespace.clone(), *quota);
            }
            if let Some(pushed) = self.applications.pushed().get(&app.namespace) {
                excerpt
                    .pushed
                    .to_mut()
                    .entry(app.namespace.clone())
                    .or_insert_with(|| pushed.clone());
            }
            excerpt.claims.to_mut().extend(
                self.volumes
                    .claims()
                    .get(app)
                    .map(|it| (app.clone(), it.clone())),
            );
            excerpt.projects.to_mut().extend(
                self.applications
                    .projects()
                    .get(app)
                    .map(|it| (app.clone(), it.clone())),
            );
            let first = app.service(&Name::least());
            let services = self.applications.services().range(first.clone()..);
            let services = services.take_while(|(name, _)| name.is_of(app));
            let services = services.map(|(name, service)| (name.clone(), service.clone()));
            excerpt.services.to_mut().extend(services);
            let slots = self.bindings.range(first.slot(0)..);
            let slots = slots.take_while(|(slot, _)| slot.service.is_of(app));
            for (slot, bindings) in slots {
                for binding in bindings.values() {
                    add_node(
                        &mut excerpt,
                        &self.clusters,
                        &binding.cluster,
                        &binding.node,
                    );
                }
                excerpt
                    .slots
                    .to_mut()
                    .insert(slot.clone(), bindings.clone());
            }
            let migrations = self.bindings.migrations().range(first.slot(0)..);
            let migrations = migrations.take_while(|(slot, _)| slot.service.is_of(app));
            let migrations = migrations.map(|(slot, it)| (slot.clone(), it.clone()));
            excerpt.migrations.to_mut().extend(migrations);
            let volumes = self.volumes.range(first.slot(0)..);
            let volumes = volumes.take_while(|(slot, _)| slot.service.is_of(app));
            for (slot, records) in volumes {
                for record in records {
                    add_node(&mut excerpt, &self.clusters, &record.cluster, &record.node);
                }
                excerpt
                    .volumes
                    .to_mut()
                    .insert(slot.clone(), records.clone());
            }
            let updates = self.applications.updates().range(first.clone()..);
            let updates = updates.take_while(|(name, _)| name.is_of(app));
            let updates = updates.map(|(name, it)| (name.clone(), it.clone()));
            excerpt.updates.to_mut().extend(updates);
            let history = self
                .applications
                .history()
                .get(app)
                .map(|it| (app.clone(), it.clone()));
            excerpt.history.to_mut().extend(history);
            let moves = self.bindings.planned(app);
            let moves = moves.map(|(slot, it)| (slot.clone(), it.clone()));
            excerpt.moves.to_mut().extend(moves);
        }
        excerpt.into()
    }

    /// This copy as it would be if the application had no planned moves.
    #[must_use]
    pub fn without_moves(mut self, application: &AppName) -> Self {
        self.bindings.forget_moves(application);
        self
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

/// Copies a node into an excerpt that has its cluster.
fn add_node(excerpt: &mut Stored<'_>, from: &Clusters, cluster: &Name, node: &str) {
    let known = from.get(cluster).and_then(|known| known.nodes.get(node));
    if let (Some(known), Some(cluster)) = (known, excerpt.clusters.to_mut().get_mut(cluster))
        && !cluster.nodes.contains_key(node)
    {
        cluster.nodes.insert(node.into(), known.clone());
    }
}
