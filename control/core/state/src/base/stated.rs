//! The facts that an admin has stated of a cluster, and the secrets that they keep from it.
//!
//! [`Cluster::facts`] always holds the values in force, so no reader knows of statements. A statement outlives its
//! cluster's record, since an agent that is not revoked can register again.

use std::collections::BTreeSet;

use control_model::{
    facts::{
        ClusterFacts,
        stated::{Fact, StatedFacts},
    },
    feature::Feature,
    name::{Name, ServiceName, Slot},
    text::shortened,
};
use serde::{Deserialize, Serialize};

use super::{Binding, Cluster, KnowledgeBase};
use crate::{
    command::{Applied, Outcome, Refusal},
    index::ObjectKey,
    security::AuditRecord,
};

/// The limit on clusters with stated facts.
const MAX_CLUSTERS: usize = 10_000;
/// The limit on each value in the description of a change.
const MAX_VALUE_BYTES: usize = 100;
/// The start of an audit record of an agent's change.
const AUDITED: &str = "change its own";
/// The limit on those records for one cluster, so that its agent cannot push others out of the audit log.
const MAX_AUDITED: usize = 100;

/// An admin's change of the stated facts of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    pub cluster: Name,
    pub set: StatedFacts,
    /// The facts that are left to the agent again.
    pub unset: BTreeSet<Fact>,
}

/// An agent's last change of the facts that placement's constraints rest on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FactChange {
    /// Log time.
    pub at_ms: u64,
    pub what: String,
}

impl Cluster {
    /// The facts as its agent reports them.
    fn reported_facts(&self) -> ClusterFacts {
        let mut facts = self.facts.clone();
        if let Some(reported) = &self.overridden {
            reported.override_in(&mut facts);
        }
        facts
    }

    /// Puts `stated` in force, in place of any earlier statement.
    pub(super) fn follow(&mut self, stated: Option<&StatedFacts>) {
        let reported = self.reported_facts();
        self.facts = reported.clone();
        if let Some(stated) = stated {
            stated.override_in(&mut self.facts);
        }
        self.overridden = (self.facts != reported).then(|| Box::new(StatedFacts::of(&reported)));
    }

    /// True if a registration with these facts changes no decision, and claims nothing new.
    pub(super) fn reports_like(&self, facts: &ClusterFacts) -> bool {
        self.reported_facts().decides_like(facts)
    }
}

impl KnowledgeBase {
    pub(super) fn state_facts(&mut self, statement: &Statement) -> Outcome {
        let name = &statement.cluster;
        let known = self.stated.get(name);
        if known.is_none() {
            if !self.clusters.contains_key(name) && !self.security.invitations.contains_key(name) {
                return Err(Refusal::UnknownCluster(name.clone()));
            }
            if self.stated.len() >= MAX_CLUSTERS {
                return Err(Refusal::Exhausted {
                    what: "clusters with stated facts".to_owned(),
                    size: MAX_CLUSTERS as u64,
                });
            }
        }
        if let Some((fact, problem)) = statement.set.problem() {
            let path = fact.as_str().to_owned();
            return Err(Refusal::Invalid { path, problem });
        }
        let before = known.cloned().unwrap_or_default();
        let stated = before.clone().updated(&statement.set, &statement.unset);
        if stated == before {
            return Ok(Applied::Unchanged);
        }
        if let Some(cluster) = self.clusters.get_mut(name) {
            cluster.follow(Some(&stated));
        }
        match stated.is_empty() {
            true => self.stated.remove(name),
            false => self.stated.insert(name.clone(), stated),
        };
        self.note_ruled_out(name);
        self.mark(ObjectKey::Cluster(name.clone()));
        self.touch_everything();
        Ok(Applied::Changed)
    }

    /// Keeps the statements of `present`, which are newer than a backup's.
    pub(super) fn keep_statements(&mut self, present: &Self) {
        self.stated.extend(present.stated.clone());
        for (name, cluster) in &mut self.clusters {
            cluster.follow(self.stated.get(name));
        }
        for name in Vec::from_iter(self.stated.keys().cloned()) {
            self.note_ruled_out(&name);
        }
    }

    fn note_ruled_out(&mut self, name: &Name) {
        let slots = self.ruled_out_slots(name);
        if let Some(cluster) = self.clusters.get_mut(name) {
            cluster.ruled_out = slots.into_iter().map(|it| it.service).collect();
        }
    }

    /// Audits the difference between a cluster's earlier facts and those that it now reports. Returns its last change.
    pub(super) fn audit_facts(
        &mut self,
        name: &Name,
        facts: &ClusterFacts,
    ) -> Option<Box<FactChange>> {
        let known = self.clusters.get(name);
        let known = known.filter(|_| self.supports(Feature::StatedFacts))?;
        let (before, after) = (
            StatedFacts::of(&known.reported_facts()),
            StatedFacts::of(facts),
        );
        let short = |text: Option<String>| match text {
            Some(text) => shortened(&text, MAX_VALUE_BYTES).into_owned(),
            None => "unset".to_owned(),
        };
        let mut changes = Vec::new();
        for fact in Fact::ALL {
            let (from, to) = (before.text(fact), after.text(fact));
            if from != to {
                let is_stated = self.stated.get(name).and_then(|it| it.text(fact)).is_some();
                let effect = if is_stated {
                    " (the stated value holds)"
                } else {
                    ""
                };
                let (fact, from, to) = (fact.as_str(), short(from), short(to));
                changes.push(format!("{fact} from {from} to {to}{effect}"));
            }
        }
        if known.facts.location != facts.location {
            let [from, to] =
                [known.facts.location, facts.location].map(|it| short(it.map(|it| it.to_string())));
            changes.push(format!("location from {from} to {to}"));
        }
        if changes.is_empty() {
            return known.fact_change.clone();
        }
        let (at_ms, what) = (self.log_time_ms, changes.join("; "));
        let (by, audit) = (format!("cluster:{name}"), &mut self.security.audit);
        let own = audit.iter().enumerate().rev();
        let mut own = own.filter(|(_, it)| it.by == by && it.what.starts_with(AUDITED));
        if let Some((oldest, _)) = own.nth(MAX_AUDITED - 1) {
            audit.remove(oldest);
        }
        self.security.note(AuditRecord {
            index: self.index,
            at_ms,
            by,
            what: format!("{AUDITED} {what}"),
        });
        Some(Box::new(FactChange { at_ms, what }))
    }

    /// True unless an admin has stated the cluster's namespaces without this one.
    #[must_use]
    pub fn allows_namespace(&self, cluster: &Name, namespace: &Name) -> bool {
        (self.stated.get(cluster)).is_none_or(|it| it.accepts(namespace))
    }

    /// True if the facts that an admin has stated of a cluster rule out a service.
    #[must_use]
    pub fn rules_out(&self, cluster: &Name, service: &ServiceName) -> bool {
        let Some(stated) = self.stated.get(cluster) else {
            return false;
        };
        match self.goal(service) {
            Some(goal) => (stated.objection(&service.namespace, &goal.constraints)).is_some(),
            None => !stated.accepts(&service.namespace),
        }
    }

    /// True if the `accepts.namespaces` of a cluster's agent leave this one out.
    pub(crate) fn agent_refuses(&self, cluster: &Name, namespace: &Name) -> bool {
        let accepted = (self.clusters.get(cluster)).and_then(|it| it.facts.namespaces.as_ref());
        accepted.is_some_and(|it| !it.contains(namespace))
    }

    /// True if a statement has turned a service out of a cluster. One that only a later edit of its constraints rules out
    /// is not: it must be able to restart until it is replaced.
    #[must_use]
    pub fn is_expelled(&self, service: &ServiceName, cluster: &Name) -> bool {
        let was_named =
            || (self.clusters.get(cluster)).is_some_and(|it| it.ruled_out.contains(service));
        self.rules_out(cluster, service)
            && (was_named() || !self.allows_namespace(cluster, &service.namespace))
    }

    /// True if an instance's secrets, backup key and uploads may go to its cluster. An agent's own `accepts` apply only to
    /// starts, so an instance that has a node goes on getting them.
    #[must_use]
    pub fn may_deliver(&self, service: &ServiceName, binding: &Binding) -> bool {
        let is_refused = self.agent_refuses(&binding.cluster, &service.namespace);
        !self.is_expelled(service, &binding.cluster) && (!is_refused || !binding.node.is_empty())
    }

    /// The slots that are bound in a cluster although its stated facts rule them out.
    #[must_use]
    pub fn ruled_out_slots(&self, cluster: &Name) -> Vec<Slot> {
        let here = (self.slots.iter()).filter(|it| it.1.values().any(|it| it.cluster == *cluster));
        let ruled_out = here.filter(|it| self.rules_out(cluster, &it.0.service));
        ruled_out.map(|it| it.0.clone()).collect()
    }

    /// The services that have secrets, for [`KnowledgeBase::unguarded_secrets`].
    #[must_use]
    pub fn secret_users(&self) -> Vec<(&ServiceName, &control_model::goal::Service)> {
        let goals = (self.services.keys()).filter_map(|it| Some((it, self.goal(it)?)));
        let has_any = |it: &control_model::goal::Service| {
            it.backup.is_some() || it.runtime.secret_names().next().is_some()
        };
        goals.filter(|it| has_any(it.1)).collect()
    }

    /// The secrets that only a cluster's own facts keep from it, as `NAMESPACE/NAME`, and the facts that an admin would
    /// have to state.
    #[must_use]
    pub fn unguarded_secrets(
        &self,
        name: &Name,
        users: &[(&ServiceName, &control_model::goal::Service)],
    ) -> (BTreeSet<String>, BTreeSet<Fact>) {
        let (mut secrets, mut facts) = (BTreeSet::new(), BTreeSet::new());
        let Some(cluster) = self.clusters.get(name) else {
            return (secrets, facts);
        };
        let in_force = StatedFacts::of(&cluster.facts);
        for (service, goal) in users {
            let (namespace, wanted) = (&service.namespace, &goal.constraints);
            let is_named_out = !wanted.clusters.is_empty() && !wanted.clusters.contains(name);
            let is_far = wanted.location.is_some_and(|area| {
                (cluster.facts.location).is_none_or(|it| it.distance(area.centre) > area.radius)
            });
            // Nobody can state a location.
            let fact = in_force.objection(namespace, wanted);
            if let Some(fact) = fact.or(is_far.then_some(Fact::Namespaces))
                && !is_named_out
                && !self.rules_out(name, service)
            {
                let backup = goal.backup.as_ref().map(|it| &it.secret);
                let named = goal.runtime.secret_names().chain(backup);
                secrets.extend(named.map(|it| format!("{namespace}/{it}")));
                facts.insert(fact);
            }
        }
        (secrets, facts)
    }
}
