//! The facts that an admin has stated of a cluster, and the secrets that they keep from it.
//!
//! [`Cluster::facts`] always holds the values in force, so only the readers of classes know of statements. Region, tier
//! and labels stay as the agent first reported them, until an admin states or unsets them. A statement outlives its cluster's
//! record, and holds for the machine that joins in its place.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    facts::{
        ClusterFacts,
        stated::{Fact, StatedFacts},
    },
    feature::Feature,
    name::{Name, ServiceName, Slot},
};
use serde::{Deserialize, Serialize};

use super::{Clusters, cluster::Cluster};
use crate::{
    applications::Applications, bindings::Bindings, marks::ObjectKey, meta::Meta, outcome::Refusal,
};

/// An admin's change of the stated facts of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    pub cluster: Name,
    pub set: StatedFacts,
    /// The facts that are taken from the agent as it reports them now.
    pub unset: BTreeSet<Fact>,
    /// Single labels to set, or to remove. They are merged when the entry is applied, so that two at once lose none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

impl Statement {
    /// The facts that it sets, with its single labels merged into the cluster's present ones.
    pub(crate) fn facts(&self, clusters: &Clusters) -> StatedFacts {
        let mut facts = self.set.clone();
        for (key, value) in &self.labels {
            let labels = facts.labels.get_or_insert_with(|| {
                let present = clusters.get(&self.cluster).map(|it| &it.facts.labels);
                let stated = || clusters.stated().get(&self.cluster)?.labels.as_ref();
                present.or_else(stated).cloned().unwrap_or_default()
            });
            match value {
                Some(value) => labels.insert(key.clone(), value.clone()),
                None => labels.remove(key),
            };
        }
        facts
    }
}

/// An agent's last change of the facts that placement's constraints rest on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FactChange {
    /// Log time.
    pub at_ms: u64,
    pub what: String,
}

pub(crate) fn check_stated(meta: &Meta, facts: &StatedFacts) -> Result<(), Refusal> {
    let unknown_class = (facts.class_problem())
        .filter(|_| meta.supports(Feature::Classes))
        .map(|it| (Fact::Labels, it));
    match facts.problem().or(unknown_class) {
        Some((fact, problem)) => {
            let path = fact.as_str().to_owned();
            Err(Refusal::Invalid { path, problem })
        }
        None => Ok(()),
    }
}

impl Cluster {
    /// The facts as its agent reports them.
    #[must_use]
    pub fn reported_facts(&self) -> ClusterFacts {
        let mut facts = self.facts.clone();
        if let Some(reported) = &self.overridden {
            reported.override_in(&mut facts);
        }
        facts
    }

    /// The facts in force that its agent cannot change.
    pub(super) fn recorded(&self, meta: &Meta) -> StatedFacts {
        match meta.supports(Feature::Sites) {
            true => StatedFacts::of(&self.facts),
            false => StatedFacts::default(),
        }
    }

    /// Puts `stated` in force, and `recorded` where that is silent.
    pub(super) fn follow(&mut self, recorded: &StatedFacts, stated: Option<&StatedFacts>) {
        let reported = self.reported_facts();
        self.facts = reported.clone();
        for facts in [recorded].into_iter().chain(stated) {
            facts.override_in(&mut self.facts);
        }
        self.overridden = (self.facts != reported).then(|| Box::new(StatedFacts::of(&reported)));
    }

    /// True if a registration with these facts changes no decision, and claims nothing new.
    pub(super) fn reports_like(&self, facts: &ClusterFacts) -> bool {
        self.reported_facts().decides_like(facts)
    }
}

impl Clusters {
    pub(crate) fn put_statement(
        &mut self,
        meta: &Meta,
        bindings: &Bindings,
        applications: &Applications,
        name: &Name,
        (stated, unset): (StatedFacts, &BTreeSet<Fact>),
    ) {
        if let Some(cluster) = self.clusters.get_mut(name) {
            let recorded = cluster
                .recorded(meta)
                .updated(&StatedFacts::default(), unset);
            cluster.follow(&recorded, Some(&stated));
        }
        match stated.is_empty() {
            true => self.stated.remove(name),
            false => self.stated.insert(name.clone(), stated),
        };
        self.note_ruled_out(meta, bindings, applications, name);
        self.marks.mark(ObjectKey::Cluster(name.clone()));
        self.marks.touch_everything();
    }

    /// States the facts of a cluster that has never registered, so no table or binding depends on them yet.
    pub(crate) fn put_first_statement(&mut self, name: &Name, stated: StatedFacts) {
        if !stated.is_empty() {
            self.stated.insert(name.clone(), stated);
            self.marks.mark(ObjectKey::Cluster(name.clone()));
        }
    }

    /// Keeps the statements of `present`, which are newer than a backup's.
    pub(crate) fn keep_statements(
        &mut self,
        meta: &Meta,
        bindings: &Bindings,
        applications: &Applications,
        present: &Self,
    ) {
        self.marks.reindex();
        self.stated.extend(present.stated.clone());
        for (name, cluster) in self.clusters.iter_mut() {
            cluster.follow(&cluster.recorded(meta), self.stated.get(name));
        }
        for name in Vec::from_iter(self.stated.keys().cloned()) {
            self.note_ruled_out(meta, bindings, applications, &name);
        }
    }

    fn note_ruled_out(
        &mut self,
        meta: &Meta,
        bindings: &Bindings,
        applications: &Applications,
        name: &Name,
    ) {
        let slots = self.ruled_out_slots(meta, bindings, applications, name);
        if let Some(cluster) = self.clusters.get_mut(name) {
            cluster.ruled_out = slots.into_iter().map(|it| it.service).collect();
        }
    }

    /// True unless an admin has stated the cluster's namespaces without this one.
    #[must_use]
    pub fn allows_namespace(&self, cluster: &Name, namespace: &Name) -> bool {
        (self.stated.get(cluster)).is_none_or(|it| it.accepts(namespace))
    }

    /// True if an admin has stated the cluster's namespaces. Its word alone then decides nothing for other clusters.
    #[must_use]
    pub fn is_limited(&self, meta: &Meta, cluster: &Name) -> bool {
        meta.supports(Feature::Sites)
            && (self.stated.get(cluster)).is_some_and(|it| it.namespaces.is_some())
    }

    /// The facts that a cluster's agent has changed, and that wait for an admin.
    #[must_use]
    pub fn pending_facts(&self, name: &Name) -> BTreeSet<Fact> {
        let cluster = self.clusters.get(name);
        let Some((cluster, reported)) = cluster.and_then(|it| Some((it, it.overridden.as_ref()?)))
        else {
            return BTreeSet::new();
        };
        let (in_force, stated) = (StatedFacts::of(&cluster.facts), self.stated.get(name));
        let is_pending = |fact: &Fact| {
            reported.text(*fact) != in_force.text(*fact)
                && stated.and_then(|it| it.text(*fact)).is_none()
        };
        Fact::RECORDED.into_iter().filter(is_pending).collect()
    }

    pub(crate) fn stated_labels(&self, cluster: &Name) -> Option<&BTreeMap<String, String>> {
        self.stated.get(cluster)?.labels.as_ref()
    }

    /// True if a cluster's stated or recorded facts rule out a service, or lack a class that it needs.
    #[must_use]
    pub fn rules_out(
        &self,
        meta: &Meta,
        applications: &Applications,
        cluster: &Name,
        service: &ServiceName,
    ) -> bool {
        let Some(goal) = applications.goal(service) else {
            return !self.allows_namespace(cluster, &service.namespace);
        };
        let objects = |it: &StatedFacts| {
            it.objection(&service.namespace, &goal.constraints)
                .is_some()
        };
        let mut unmet = goal.unmet_classes(self.stated_labels(cluster));
        let recorded = self.clusters.get(cluster).map(|it| StatedFacts {
            namespaces: None,
            ..it.recorded(meta)
        });
        self.stated
            .get(cluster)
            .into_iter()
            .chain(&recorded)
            .any(objects)
            || meta.supports(Feature::Classes) && unmet.next().is_some()
    }

    /// True if the `accepts.namespaces` of a cluster's agent leave this one out.
    pub(crate) fn agent_refuses(&self, cluster: &Name, namespace: &Name) -> bool {
        let accepted = (self.clusters.get(cluster)).and_then(|it| it.facts.namespaces.as_ref());
        accepted.is_some_and(|it| !it.contains(namespace))
    }

    /// The slots that are bound in a cluster although its stated facts rule them out.
    #[must_use]
    pub fn ruled_out_slots(
        &self,
        meta: &Meta,
        bindings: &Bindings,
        applications: &Applications,
        cluster: &Name,
    ) -> Vec<Slot> {
        let here = (bindings.iter()).filter(|it| it.1.values().any(|it| it.cluster == *cluster));
        let ruled_out =
            here.filter(|it| self.rules_out(meta, applications, cluster, &it.0.service));
        ruled_out.map(|it| it.0.clone()).collect()
    }
}
