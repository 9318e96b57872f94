//! The part of the Knowledge Base by which usage is interpreted, copied so that the replica is locked only briefly.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use control_model::{
    facts::ClusterFacts,
    goal::{self, Grantee, Link, Tier},
    name::{AppName, Name, ServiceName, Slot},
    report::Phase,
    table::BindingState,
    usage::Rate,
};
use control_state::{
    applications::AppState,
    base::KnowledgeBase,
    bindings::{Binding, migration::Reason},
};

use super::regressions::RecentMove;

/// An instance's CPU use counts once it has been ready this long, so that no reading includes its start.
pub(super) const WARM_UP_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub struct Inventory {
    /// Log time.
    pub(super) now_ms: u64,
    pub(crate) applications: BTreeMap<AppName, Arc<AppState>>,
    pub(crate) prices: BTreeMap<Name, Prices>,
    /// Each cluster's tier and stated uplink in bits per second.
    pub(super) uplinks: BTreeMap<Name, (Tier, Option<u64>)>,
    /// The clusters that are not lost.
    pub(super) reachable: BTreeSet<Name>,
    /// Those too that are lost and not drained. Their nodes may still forward calls.
    pub(super) calling: BTreeSet<Name>,
    /// The clusters whose namespaces an admin has stated.
    pub(super) limited: BTreeSet<Name>,
    instances: BTreeMap<ServiceName, Vec<Instance>>,
    pub(super) moves: BTreeMap<AppName, Vec<RecentMove>>,
    /// The clusters in which a namespace has instances or attached pods.
    namespaces: BTreeMap<Name, BTreeSet<Name>>,
}

/// The figures of [`ClusterFacts`] that price an instance.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prices {
    pub(crate) cpu_ueur_h: u64,
    pub(crate) memory_ueur_h: u64,
    pub(crate) egress_ueur_gib: u64,
    pub(crate) cpu_power_mw: u64,
    pub(crate) carbon_g_kwh: u64,
}

impl Prices {
    fn of(facts: &ClusterFacts) -> Self {
        Self {
            cpu_ueur_h: facts.cpu_price_ueur_h,
            memory_ueur_h: facts.memory_price_ueur_h,
            egress_ueur_gib: facts.egress_price_ueur_gib,
            cpu_power_mw: facts.cpu_power_mw,
            carbon_g_kwh: facts.carbon_g_kwh,
        }
    }
}

/// A binding that has not ended.
#[derive(Clone, Debug)]
pub(crate) struct Instance {
    pub(crate) number: u32,
    pub(crate) epoch: u64,
    pub(crate) cluster: Name,
    pub(crate) health: Health,
    /// Log time of the last change of its phase.
    pub(super) phase_since_ms: u64,
    /// The cluster that it left, if an optimising move started it.
    pub(crate) moved_from: Option<Name>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Ready,
    /// Ready for less than [`WARM_UP_MS`].
    Warming,
    Unready,
    /// Its cluster is lost.
    Unknown,
    /// It is not its slot's live binding, but may still make calls.
    Inactive,
}

impl Health {
    fn of(kb: &KnowledgeBase, binding: &Binding, now_ms: u64) -> Self {
        if binding.state != BindingState::Active {
            Self::Inactive
        } else if kb.clusters().is_lost(&binding.cluster) {
            Self::Unknown
        } else if binding.phase != Phase::Ready {
            Self::Unready
        } else if now_ms.saturating_sub(binding.phase_since_ms) < WARM_UP_MS {
            Self::Warming
        } else {
            Self::Ready
        }
    }

    pub(crate) fn serves(self) -> bool {
        matches!(self, Self::Ready | Self::Warming)
    }
}

impl Inventory {
    /// Takes linear time. `now_ms` is log time.
    #[must_use]
    pub fn of(kb: &KnowledgeBase, now_ms: u64) -> Self {
        let mut inventory = Self::without_instances(kb, now_ms);
        inventory.add_instances(kb, None, usize::MAX);
        inventory
    }

    #[must_use]
    pub fn without_instances(kb: &KnowledgeBase, now_ms: u64) -> Self {
        let mut inventory = Self {
            now_ms,
            applications: kb.applications().applications().clone(),
            moves: RecentMove::all(kb, now_ms),
            ..Self::default()
        };
        for (name, cluster) in kb.clusters().iter() {
            let prices = Prices::of(&cluster.facts);
            inventory.prices.insert(name.clone(), prices);
            let stated = (cluster.facts.tier, cluster.facts.uplink_bps);
            inventory.uplinks.insert(name.clone(), stated);
            if kb.clusters().is_limited(kb.meta(), name) {
                inventory.limited.insert(name.clone());
            }
            if !kb.clusters().is_lost(name) {
                inventory.reachable.insert(name.clone());
            }
            if !kb.clusters().is_lost(name) || cluster.drained_since_ms.is_none() {
                inventory.calling.insert(name.clone());
            }
        }
        for (namespace, clusters) in &kb.declared().clients {
            let clusters = clusters.keys().cloned().collect();
            inventory.namespaces.insert(namespace.clone(), clusters);
        }
        inventory
    }

    /// Adds the instances of `count` slots, from `first` on. Returns the next slot.
    pub fn add_instances(
        &mut self,
        kb: &KnowledgeBase,
        first: Option<Slot>,
        count: usize,
    ) -> Option<Slot> {
        let (now_ms, start) = (self.now_ms, first.map_or(Bound::Unbounded, Bound::Included));
        let mut slots = kb.bindings().range((start, Bound::Unbounded));
        for (slot, bindings) in slots.by_ref().take(count) {
            let optimised = kb.bindings().migration(slot);
            let optimised = optimised.filter(|it| it.reason == Reason::Goal);
            let instances = self.instances.entry(slot.service.clone()).or_default();
            let namespace = slot.service.namespace.clone();
            let clusters = self.namespaces.entry(namespace).or_default();
            for (epoch, binding) in bindings.iter().filter(|(_, it)| !it.has_ended()) {
                clusters.insert(binding.cluster.clone());
                let started_by = optimised.filter(|it| it.target == *epoch);
                instances.push(Instance {
                    number: slot.instance,
                    epoch: *epoch,
                    cluster: binding.cluster.clone(),
                    health: Health::of(kb, binding, now_ms),
                    phase_since_ms: binding.phase_since_ms,
                    moved_from: started_by.map(|it| it.from.clone()),
                });
            }
        }
        slots.next().map(|it| it.0.clone())
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = (ServiceName, &goal::Service)> {
        self.applications.iter().flat_map(|(app, state)| {
            let services = state.spec.services.iter();
            services.map(move |(name, goal)| (app.service(name), goal))
        })
    }

    /// Every declared link, with its caller.
    pub(crate) fn links(&self) -> impl Iterator<Item = (ServiceName, &Link)> {
        self.applications.iter().flat_map(|(app, state)| {
            let links = state.spec.links.iter();
            links.map(move |link| (app.service(&link.from), link))
        })
    }

    pub(crate) fn goal(&self, service: &ServiceName) -> Option<&goal::Service> {
        let state = self.applications.get(&service.app())?;
        state.spec.services.get(&service.service)
    }

    pub(crate) fn instances(&self, service: &ServiceName) -> &[Instance] {
        self.instances.get(service).map_or(&[], Vec::as_slice)
    }

    pub(super) fn clusters_of(&self, service: &ServiceName) -> impl Iterator<Item = &Name> {
        self.instances(service).iter().map(|it| &it.cluster)
    }

    /// True if a service wants instances and none serves. Its traffic then says nothing about its callers' needs.
    pub(super) fn is_down(&self, service: &ServiceName) -> bool {
        let serves = self.instances(service).iter().any(|it| it.health.serves());
        !serves && self.goal(service).is_none_or(|goal| goal.replicas > 0)
    }

    fn grantees(&self, service: &ServiceName) -> impl Iterator<Item = &Grantee> {
        let state = self.applications.get(&service.app());
        let grants = state.into_iter().flat_map(|state| &state.spec.grants);
        let covering = grants
            .filter(move |it| it.services.is_empty() || it.services.contains(&service.service));
        covering.map(|grant| &grant.to)
    }

    pub(super) fn is_granted(&self, service: &ServiceName, namespace: &Name) -> bool {
        self.grantees(service)
            .any(|to| matches!(to, Grantee::Namespace(it) if it == namespace))
    }

    /// The share of a group's traffic that each of its `backends` gets, by their replicas.
    pub(super) fn shares(&self, group: &ServiceName, rate: Rate) -> Vec<(ServiceName, Rate)> {
        let replicas = |it: &ServiceName| self.goal(it).map_or(0, |it| u64::from(it.replicas));
        let all: u64 = self.members(group).map(|it| replicas(&it)).sum();
        let share = |member: ServiceName| {
            let part = |whole: u64| whole.saturating_mul(replicas(&member)) / all.max(1);
            let rate = Rate {
                milli_calls_s: part(rate.milli_calls_s),
                bytes_s: part(rate.bytes_s),
            };
            (member, rate)
        };
        self.members(group).map(share).collect()
    }

    pub(super) fn members(&self, group: &ServiceName) -> impl Iterator<Item = ServiceName> {
        let members = self.goal(group).into_iter().flat_map(|it| &it.backends);
        members.map(|it| group.app().service(it))
    }

    /// The clusters from which a published port or a grant leads to a service.
    pub(super) fn entrances(&self, service: &ServiceName) -> BTreeSet<Name> {
        let mut clusters = BTreeSet::new();
        for port in self.goal(service).into_iter().flat_map(|it| &it.published) {
            match port.clusters.is_empty() {
                true => {
                    for serving in self.members(service).chain([service.clone()]) {
                        clusters.extend(self.clusters_of(&serving).cloned());
                    }
                }
                false => clusters.extend(port.clusters.iter().cloned()),
            }
        }
        for grantee in self.grantees(service) {
            match grantee {
                Grantee::HostsOf(cluster) => {
                    clusters.insert(cluster.clone());
                }
                Grantee::Namespace(namespace) => {
                    let present = self.namespaces.get(namespace);
                    let member = self.applications.get(&service.app());
                    let site = member.and_then(|it| Some(&it.spec.member.as_ref()?.cluster));
                    let present = present.into_iter().flatten();
                    clusters.extend(
                        present
                            .filter(|it| site.is_none_or(|site| site == *it))
                            .cloned(),
                    );
                }
            }
        }
        clusters.retain(|cluster| self.prices.contains_key(cluster));
        clusters
    }
}
