//! The incremental planner.
//!
//! ```text
//!  table ---service by service, against the last one---> changed services ---> want, touched
//!  sight ---node by node, against the last one---------> concerned services ----^
//! ```
//!
//! Its state, the ownership of VIPs, runs and indexes, can be recovered from the kernel's maps ([`Planner::adopt`]), so
//! a restarted daemon resumes. A service whose run or backends do not fit keeps its still valid entries and is
//! replanned until they fit. Other services are not delayed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use ebpf_common::layout::{Addr, TargetKey, VipKey};
use netmanager_api::table::{Service, Table};

use self::{callers::CallerIndex, moved::NetworkChanges, views::Views};
use super::{
    DirtyKeys, Inputs, KernelState, Op,
    counters::Counters,
    desired, diff,
    indexes::Indexes,
    room::{Capacity, Shortage},
    runs::Runs,
};
use crate::policy::{NetworkView, PolicyState};

mod callers;
mod moved;
mod service;
mod targets;
mod views;

#[derive(Clone, Debug)]
pub struct Planner {
    capacity: Capacity,
    indexes: Indexes,
    runs: Runs,
    counters: Counters,
    /// Backend indexes allocated since the last `take_given`.
    given: Vec<u32>,
    /// The planner's copy of the maps' contents.
    have: KernelState,
    want: KernelState,
    /// Keys at which `have` and `want` may differ; `None` means all.
    touched: Option<DirtyKeys>,
    unwritten: PendingRemovals,
    /// By number.
    services: BTreeMap<u32, ServiceAllocation>,
    /// The inputs of the last plan.
    last: Option<(Arc<Table>, NetworkView)>,
    /// Carbon intensity of each node's power, gCO2e/kWh, as the last table says.
    carbon: BTreeMap<u32, u32>,
    /// This node's endpoints, indexed by the names that links and grants use.
    residents: CallerIndex,
}

/// Numbers of removals that are planned but not written. Insertions are written first and cannot use their room.
#[derive(Clone, Copy, Debug, Default)]
struct PendingRemovals {
    callers: u32,
    targets: u32,
}

/// A service's entries in the maps.
#[derive(Clone, Debug, Default)]
struct ServiceAllocation {
    /// Its position in the last table.
    at: usize,
    vips: BTreeSet<VipKey>,
    runs: BTreeSet<u32>,
    /// Whether only `callers` may call it.
    is_restricted: bool,
    /// The `endpoint` of its keys in `CALLERS`.
    callers: BTreeSet<u32>,
    views: Views,
    targets: BTreeSet<TargetKey>,
    /// The indexes of its backends, and whether each takes new flows.
    backends: BTreeMap<u32, bool>,
    /// The backends that take new flows only through their `instance` VIP.
    unready: BTreeSet<u32>,
    /// Its policies' previous choices.
    chosen: PolicyState,
    /// The start of each address's planned gap.
    gaps: BTreeMap<Addr, Duration>,
    /// It holds new flows, so it is replanned.
    is_holding: bool,
    /// Some entries did not fit, so it is replanned.
    is_short: bool,
}

impl Planner {
    /// A planner that goes on from what a predecessor left in the kernel.
    #[must_use]
    pub fn adopt(capacity: Capacity, mut have: KernelState, now: Duration) -> Self {
        let mut indexes = Indexes::new(capacity.backends);
        for (&index, backend) in &have.backends {
            indexes.adopt(index, backend.addr6);
            if backend.flags == 0 {
                indexes.bury(index, now);
            }
        }
        let mut services: BTreeMap<u32, ServiceAllocation> = BTreeMap::new();
        let mut runs = Runs::new(capacity.slots);
        for (key, vip) in &have.vips {
            let planned = services.entry(vip.service).or_default();
            planned.vips.insert(*key);
            let is_new = vip.slot_count > 0 && !planned.runs.contains(&vip.slot_base);
            // An overlapping run is not adopted; the next plan repoints its VIPs.
            if is_new && runs.adopt(vip.slot_base, vip.run_length()) {
                planned.runs.insert(vip.slot_base);
            }
        }
        for key in have.callers.keys() {
            let planned = services.entry(key.service).or_default();
            planned.callers.insert(key.endpoint);
        }
        for key in have.targets.keys() {
            let planned = services.entry(key.service).or_default();
            planned.targets.insert(*key);
        }
        // Drop the runs that no VIP points to.
        let pointed: BTreeSet<u32> = services
            .values()
            .flat_map(|one| &one.runs)
            .copied()
            .collect();
        have.runs.retain(|base, _| pointed.contains(base));
        Self {
            capacity,
            indexes,
            runs,
            counters: Counters::adopt(capacity.counters, &have.vips),
            given: Vec::new(),
            want: have.clone(),
            have,
            touched: Some(DirtyKeys::default()),
            unwritten: PendingRemovals::default(),
            services,
            last: None,
            carbon: BTreeMap::new(),
            residents: CallerIndex::default(),
        }
    }

    /// The planner's copy of the maps' contents.
    #[must_use]
    pub fn have(&self) -> &KernelState {
        &self.have
    }

    /// The index of the backend with this IPv6 address.
    #[must_use]
    pub fn index_of(&self, addr6: Addr) -> Option<u32> {
        self.indexes.get(addr6)
    }

    /// The elements of `VIP_COUNTS` and `BACKEND_COUNTS` allocated since the last call. The caller must zero them.
    pub fn take_given(&mut self) -> (Vec<u32>, Vec<u32>) {
        (self.counters.take_given(), std::mem::take(&mut self.given))
    }

    /// True if replanning unchanged inputs may have an effect: a run is in its grace period, or a hold may end.
    #[must_use]
    pub fn is_resting(&self) -> bool {
        self.runs.is_resting() || self.services.values().any(|it| it.is_holding)
    }

    /// # Errors
    /// The first of the services that found no room; everything else is planned.
    pub fn plan(&mut self, inputs: &Inputs<'_>, now: Duration) -> Result<(), Shortage> {
        self.collect(now);
        self.want.config = Some(desired::config(inputs));
        self.plan_endpoints(inputs);
        let last = self.last.take();
        let mut moved = match &last {
            Some((_, sight)) => NetworkChanges::between(sight, inputs.sight),
            None => NetworkChanges::default(),
        };
        let carbon = desired::carbon(inputs.table);
        super::merge(&self.carbon, &carbon, |node, _| {
            moved.carbon.insert(*node);
        });
        self.carbon = carbon;
        let is_same_node =
            matches!(&last, Some((table, _)) if table.node.number == inputs.table.node.number);
        let residents = CallerIndex::of(inputs.pods, inputs.table.egress.as_ref());
        let is_other_crowd = self.residents != residents;
        // With policies, the callers decide a service's views.
        let has_egress = self.residents.egress.is_some() || residents.egress.is_some();
        let has_policies = |service: &Service| has_egress || service.isolation().is_some();
        self.residents = residents;
        let mut before = std::mem::take(&mut self.services);
        let mut shortage = None;
        let mut changed = Vec::new();
        for (at, service) in inputs.table.services.iter().enumerate() {
            let mut planned = before.remove(&service.number).unwrap_or_default();
            let is_known = is_same_node
                && !planned.is_short
                && !planned.is_holding
                && (!is_other_crowd || !has_policies(service))
                && !moved.concerns(service)
                && last
                    .as_ref()
                    .and_then(|(table, _)| table.services.get(planned.at))
                    .is_some_and(|known| known == service);
            planned.at = at;
            self.services.insert(service.number, planned);
            if !is_known {
                changed.push(service);
            }
        }
        // Remove services first, to make room.
        for (number, planned) in before {
            self.forget(number, &planned, now);
        }
        for service in changed {
            let mut planned = self.services.remove(&service.number).unwrap_or_default();
            let short = self.plan_service(service, inputs, &mut planned, now);
            planned.is_short = short.is_some();
            shortage = shortage.or(short);
            self.services.insert(service.number, planned);
        }
        if is_other_crowd {
            for service in inputs.table.services.iter().filter(|it| !has_policies(it)) {
                let mut planned = self.services.remove(&service.number).unwrap_or_default();
                let short = self.plan_callers(service, &mut planned);
                planned.is_short |= short.is_some();
                shortage = shortage.or(short);
                self.services.insert(service.number, planned);
            }
        }
        if last.is_none() {
            self.bury_unheld(now);
        }
        self.last = Some((inputs.table.clone(), inputs.sight.clone()));
        shortage.map_or(Ok(()), Err)
    }

    /// The writes that make the maps as planned.
    #[must_use]
    pub fn writes(&self) -> Vec<Op> {
        match &self.touched {
            Some(touched) => touched.diff(&self.have, &self.want),
            None => diff(&self.have, &self.want),
        }
    }

    /// The writes were done.
    pub fn wrote(&mut self, ops: &[Op]) {
        for op in ops {
            self.have.apply(op);
        }
        self.touched = Some(DirtyKeys::default());
        self.unwritten = PendingRemovals::default();
    }

    /// Takes the maps' actual contents after a partly failed write.
    pub fn read_back(&mut self, have: KernelState) {
        self.have = have;
        self.touched = None;
    }

    fn touch(&mut self, note: impl FnOnce(&mut DirtyKeys) -> bool) {
        if let Some(touched) = &mut self.touched {
            note(touched);
        }
    }

    fn plan_endpoints(&mut self, inputs: &Inputs<'_>) {
        let mut endpoints = BTreeMap::new();
        let mut local = BTreeMap::new();
        for endpoint in desired::endpoints(inputs) {
            endpoints.insert(endpoint.ifindex, endpoint);
            local.insert(endpoint.addr6, endpoint);
            if endpoint.addr4 != Addr::default() {
                local.insert(endpoint.addr4, endpoint);
            }
        }
        if let Some(touched) = &mut self.touched {
            super::merge(&self.want.endpoints, &endpoints, |key, _| {
                touched.endpoints.insert(*key);
            });
            super::merge(&self.want.local, &local, |key, _| {
                touched.local.insert(*key);
            });
        }
        self.want.endpoints = endpoints;
        self.want.local = local;
    }

    /// Marks adopted backends that no service refers to as dead.
    fn bury_unheld(&mut self, now: Duration) {
        let unheld: Vec<u32> = self
            .want
            .backends
            .keys()
            .copied()
            .filter(|index| !self.indexes.is_held(*index))
            .collect();
        for index in unheld {
            self.bury(index, now);
        }
    }

    /// Frees the runs whose grace period is over.
    fn collect(&mut self, now: Duration) {
        for base in self.runs.collect(now) {
            self.want.runs.remove(&base);
            self.touch(|touched| touched.runs.insert(base));
        }
    }
}
