//! Fail-back: a cluster that returns keeps the replaced instances that its own callers use.
//!
//! A cluster that is cut off serves itself, while failover replaces its instances for everybody else. Stopping them on its
//! return would leave its callers with nothing in the next outage. So each becomes the target of a migration from its
//! replacement, under its old epoch. So does one whose replacement is not ready. One whose copies must not overlap never does.

use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    feature::Feature,
    goal::Grantee,
    name::{Name, ServiceName, Slot},
    report::Phase,
    table::BindingState,
};
use serde::{Deserialize, Serialize};

use super::{Binding, KnowledgeBase, admission::Origin};
use crate::{
    command::Reason,
    eligibility::View,
    index::{ObjectKey, Touch},
    migration::{FailureCode, Migration, State},
};

/// An instance in a lost cluster whose stop is owed, and which may still be serving there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedInstance {
    pub slot: Slot,
    pub epoch: u64,
    pub binding: Arc<Binding>,
}

impl KnowledgeBase {
    /// True if a service that runs in `cluster` is called from there, directly or through its callers. `callers` gives those
    /// that run there, and `is_local` is true for one that is there for its own sake.
    pub fn has_callers_in(
        &self,
        (service, cluster): (&ServiceName, &Name),
        callers: impl Fn(&ServiceName) -> Vec<ServiceName>,
        is_local: impl Fn(&ServiceName) -> bool,
    ) -> bool {
        let (mut seen, mut open) = (BTreeSet::from([service.clone()]), vec![service.clone()]);
        while let Some(next) = open.pop() {
            if self.has_entrance(&next, cluster) || next != *service && is_local(&next) {
                return true;
            }
            open.extend(
                callers(&next)
                    .into_iter()
                    .filter(|it| seen.insert(it.clone())),
            );
        }
        false
    }

    /// True if the goal lets users in `cluster` call a service that runs there.
    fn has_entrance(&self, service: &ServiceName, cluster: &Name) -> bool {
        let Some((state, goal)) = self
            .applications
            .get(&service.app())
            .zip(self.goal(service))
        else {
            return false;
        };
        let grants = state.spec.grants.iter();
        let mut grants =
            grants.filter(|it| it.services.is_empty() || it.services.contains(&service.service));
        let mut ports = goal.published.iter();
        goal.ingress.iter().any(|it| it.cluster == *cluster)
            || ports.any(|it| it.clusters.is_empty() || it.clusters.contains(cluster))
            || grants.any(|grant| match &grant.to {
                Grantee::HostsOf(it) => it == cluster,
                Grantee::Namespace(it) => self
                    .declared
                    .clients
                    .get(it)
                    .is_some_and(|it| it.contains_key(cluster)),
            })
    }

    /// True if one of a service's live bindings is in `cluster`.
    pub fn is_live_in(&self, service: &ServiceName, cluster: &Name) -> bool {
        let mut slots = self.slots.range(service.slots());
        slots.any(|(slot, _)| {
            self.live(slot)
                .is_some_and(|(_, it)| it.cluster == *cluster)
        })
    }

    /// Remembers a binding that ends in a lost cluster, unless it was on its way out already.
    pub(super) fn note_replaced(&mut self, slot: &Slot, epoch: u64, binding: Arc<Binding>) {
        let may_return = self.supports(Feature::FailBack)
            && matches!(binding.state, BindingState::Active | BindingState::Probing)
            && !binding.has_ended()
            && !binding.is_withheld
            && binding.checks.is_none()
            && self.services.contains_key(&slot.service);
        let name = binding.cluster.clone();
        if let Some(cluster) = self.clusters.get_mut(&name).filter(|_| may_return) {
            let slot = slot.clone();
            cluster.replaced.push(ReplacedInstance {
                slot,
                epoch,
                binding,
            });
            self.mark(ObjectKey::Cluster(name));
        }
    }

    /// Forgets the replaced instances of a deleted service, which a new one of its name must not inherit.
    pub(super) fn forget_replaced(&mut self, service: &ServiceName) {
        let mut changed = Vec::new();
        for (name, cluster) in &mut self.clusters {
            let gone = cluster
                .replaced
                .extract_if(.., |it| it.slot.service == *service);
            if gone.count() > 0 {
                changed.push(ObjectKey::Cluster(name.clone()));
            }
        }
        changed.into_iter().for_each(|it| self.mark(it));
    }

    /// Starts the moves back to a cluster that has just returned. The other stops stay owed.
    pub(super) fn fail_back(&mut self, cluster: &Name, mut replaced: Vec<ReplacedInstance>) {
        if replaced.is_empty() {
            return;
        }
        self.settle();
        replaced.retain(|it| self.may_return(it));
        let waiting: BTreeSet<ServiceName> =
            replaced.iter().map(|it| it.slot.service.clone()).collect();
        let is_local = |it: &ServiceName| self.is_live_in(it, cluster);
        let callers = |service: &ServiceName| {
            let mut callers = self.callers_of(service);
            let index = self.index();
            callers.extend(index.groups_of(service).cloned());
            let is_group =
                |it: &ServiceName| self.goal(it).is_some_and(|it| !it.backends.is_empty());
            callers.retain(|it| waiting.contains(it) || is_local(it) || is_group(it));
            callers
        };
        let used = waiting
            .iter()
            .filter(|it| self.has_callers_in((it, cluster), callers, is_local));
        let used: BTreeSet<&ServiceName> = used.collect();
        let is_irreplaceable = |it: &ReplacedInstance| {
            self.supports(Feature::UnreadyReplacements)
                && it.binding.phase == Phase::Ready
                && self
                    .live(&it.slot)
                    .is_some_and(|(_, it)| !self.is_ready(it))
        };
        replaced.retain(|it| used.contains(&it.slot.service) || is_irreplaceable(it));
        for instance in replaced {
            self.move_back(instance);
        }
    }

    /// True if the instance is still what its goal asks for, and no user has chosen another place for its slot.
    fn may_return(
        &self,
        ReplacedInstance {
            slot,
            epoch,
            binding,
        }: &ReplacedInstance,
    ) -> bool {
        let name = &binding.cluster;
        let known = self
            .goal(&slot.service)
            .zip(self.services.get(&slot.service));
        let (Some((goal, service)), Some(cluster)) = (known, self.clusters.get(name)) else {
            return false;
        };
        let mut broken = Vec::new();
        View::around(self, self.log_time_ms, slot, name).constraints(
            &slot.service,
            goal,
            name,
            &mut broken,
        );
        broken.is_empty()
            && cluster.drained_since_ms.is_none()
            && self
                .owed_stops
                .get(name)
                .is_some_and(|it| it.contains(&slot.at(*epoch)))
            && self.is_current(&slot.service, binding)
            && self.live(slot).is_some_and(|(_, it)| it.cluster != *name)
            && !self.must_stop_first(slot)
            && !service.by_hand.contains(&slot.instance)
            && self
                .migrating(slot)
                .is_none_or(|it| it.reason != Reason::User)
    }

    fn move_back(
        &mut self,
        ReplacedInstance {
            slot,
            epoch,
            binding,
        }: ReplacedInstance,
    ) {
        let (to, now_ms) = (binding.cluster.clone(), self.log_time_ms);
        if self.migrating(&slot).is_some_and(|it| it.to == to) {
            return;
        }
        self.cancel_migration(
            &slot,
            FailureCode::Other,
            &format!("its instance in {to} is back"),
        );
        let live = self.live(&slot).filter(|_| self.migrating(&slot).is_none());
        let Some((source, from)) = live.map(|(source, it)| (source, it.cluster.clone())) else {
            return;
        };
        let Ok(admission) = self.admit(&slot, &to, Origin::Running(&binding.node)) else {
            return;
        };
        self.forgive_stop(&to, &slot.at(epoch));
        let binding = Binding {
            state: BindingState::Probing,
            since_ms: now_ms,
            ..Arc::unwrap_or_clone(binding)
        };
        self.put_binding(admission, epoch, binding);
        self.touch_service(&slot.service, Touch::Bindings);
        if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
            service.decisions.remove(&slot.instance);
        }
        let migration = Migration {
            source,
            target: epoch,
            from,
            to,
            reason: Reason::FailBack,
            state: State::Starting,
            since_ms: now_ms,
            state_since_ms: now_ms,
            failure: String::new(),
            code: None,
            progress: String::new(),
            copies_data: false,
            checked_node: Default::default(),
        };
        self.migrations.insert(slot.clone(), migration);
        self.mark(ObjectKey::Migration(slot));
    }
}
