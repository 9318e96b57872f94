//! The placement problem of one application: everything that is constant during the search, indexed by number.
//!
//! ```text
//!  View (names) --Problem::of--> Problem --layout--> Layout: which slot is in which cluster, what that counts
//! ```
//!
//! Values are precomputed once per service and cluster, so the cost of a trial does not grow with the mesh. Clusters,
//! services and slots are numbered in name order, so ties go to the smaller name. Refusal messages come from
//! [`View::refusals`].

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use control_model::{
    goal,
    name::{AppName, Name, ServiceName, Slot},
    placement::{AppMeasurements, Load, MeasuredLoss, Parts, Reservation, Site, Usable},
};
use control_state::{
    eligibility::{Distances, Origin, Reach, Role, Route, Users, View, pair_bps, stay},
    query::{data, slots},
};

use super::{
    congestion::Congestion,
    demand::Demand,
    layout::Layout,
    objective::{Rates, Traffic, alone, entering_egress_ueur_h, joining, sharing_node},
    payoff::{doubted_until_ms, move_price},
    shares::Balance,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlotNumber {
    pub(super) service: usize,
    pub(super) instance: u32,
}

pub(crate) struct Problem<'v> {
    pub(super) view: &'v View<'v>,
    /// The clusters that slots may go to, then any others in which some are.
    names: Vec<&'v Name>,
    pub(super) sites: Vec<&'v Site>,
    distances: Rc<Distances>,
    /// Per cluster: whether latency limits apply to it.
    there: Vec<bool>,
    /// The application's own services, then those that it calls of others.
    pub(super) services: Vec<Service<'v>>,
    pub(super) links: Vec<Link>,
    pub(super) rates: Rates,
    /// `None` if no uplink could be short of room for the application.
    pub(super) congestion: Option<Congestion>,
    /// See [`Layout::futile_moves`].
    pub(super) futile: BTreeSet<[usize; 3]>,
    pub(super) budget: Option<goal::Budget>,
}

/// A service with what its slots have in common.
pub(super) struct Service<'v> {
    pub(super) name: ServiceName,
    /// `None` for one of another application: its slots stay where they are.
    pub(super) goal: Option<&'v goal::Service>,
    pub(super) demand: Option<Demand<'v>>,
    pub(super) needs: Load,
    /// The price of moving one slot.
    pub(super) move_price: u64,
    /// The end of the doubt about its traffic that follows a move.
    pub(super) doubted_until_ms: Option<u64>,
    /// The replicas that the autoscaler added. They add capacity and not redundancy, so they may share a cluster.
    pub(super) added: u32,
    /// The penalty of a new slot for each other one in its cluster.
    pub(super) joining: u64,
    /// The penalty of a slot for which its cluster has no node of its own.
    pub(super) sharing_node: u64,
    /// The links from it and to it.
    pub(super) links: Vec<usize>,
    /// `None` if its replicas get equal shares wherever they run.
    pub(super) balance: Option<Balance>,
    /// The services with a balance that its slots affect: itself and its callees.
    pub(super) balanced: Vec<usize>,
    /// The links that could cross a break, and the origin of each slot by instance; empty while the mesh has none.
    pub(super) calls: Vec<Call>,
    pub(super) origins: Vec<Origin<usize>>,
    /// Empty while the mesh has no break.
    pub(super) users: Users<usize>,
    /// Per cluster; independent of trial placements.
    fits: Vec<Fit>,
    /// Per cluster: the nodes that can run it.
    pub(super) usable: Vec<Usable>,
    /// The clusters of its slots on drained nodes, by instance.
    drained: BTreeMap<u32, usize>,
    /// The clusters that a slot's volumes allow, sorted, by instance; only for slots that have a record of some.
    homes: BTreeMap<u32, Vec<usize>>,
    /// The services that claims tie to its node, itself included, while none of them has data.
    pub(super) partners: Vec<usize>,
    /// An instance's own cost per cluster, without crowding.
    pub(super) alone: Vec<Parts>,
}

/// Whether a cluster can run a service, if there is room and what it links to is near enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fit {
    /// It fails a static constraint.
    Wrong,
    /// It meets the static constraints, but is lost or drained.
    Right,
    /// Existing instances may stay.
    Keeps,
    /// It accepts new instances.
    Takes,
}

/// A link between two of the services.
pub(super) struct Link {
    pub(super) from: usize,
    pub(super) to: usize,
    /// The round-trip time that must not be exceeded, microseconds.
    pub(super) limit_us: Option<u32>,
    /// The replicas for which the limit must hold.
    pub(super) reach: Reach,
    pub(super) traffic: Traffic,
    /// The bandwidth that each pair of instances books; 0 if no cluster states an uplink.
    pub(super) pair_bps: u64,
}

/// A [`control_state::eligibility::Call`] by numbers, as one of its ends sees it.
pub(super) struct Call {
    pub(super) role: Role,
    pub(crate) reach: Reach,
    pub(crate) from: usize,
    pub(crate) to: usize,
    /// The clusters of the callee's pods.
    pub(crate) pods: Vec<usize>,
}

impl<'v> Problem<'v> {
    pub(crate) fn of(view: &'v View<'v>, app: &AppName) -> Self {
        let grounds = view.grounds();
        let mut problem = Self {
            view,
            names: grounds.clusters.keys().collect(),
            sites: grounds.clusters.values().collect(),
            distances: view.distances(),
            there: Vec::new(),
            services: Vec::new(),
            links: Vec::new(),
            rates: Rates::default(),
            congestion: None,
            futile: BTreeSet::new(),
            budget: None,
        };
        let Some(state) = view.kb.applications().get(app) else {
            return problem;
        };
        problem.budget = state.spec.budget;
        problem.rates = Rates::of(&state.spec.weights);
        for (name, goal) in &state.spec.services {
            let service = problem.own(app.service(name), goal);
            problem.services.push(service);
        }
        for (at, name) in state.spec.services.keys().enumerate() {
            let sharing = state.spec.sharing(name).into_iter();
            let partners: Vec<_> = sharing
                .filter_map(|it| problem.own_number(&app.service(it)))
                .collect();
            if !partners.is_empty() && data::data_of(view.kb, &app.service(name).slot(0)).is_none()
            {
                problem.services[at].partners = partners;
            }
        }
        let has_uplinks = problem.sites.iter().any(|it| it.uplink_bps.is_some());
        for link in &state.spec.links {
            let caller = app.service(&link.from);
            let from = problem.service(&caller);
            let to = problem.service(&link.to);
            let number = problem.links.len();
            problem.services[from].links.push(number);
            if to != from {
                problem.services[to].links.push(number);
            }
            problem.links.push(Link {
                from,
                to,
                limit_us: link.max_latency.map(goal::Latency::as_us),
                reach: Reach::of_limit(view.kb, link),
                traffic: Traffic::of(view.kb, link, view.measured(app)),
                pair_bps: match has_uplinks {
                    true => pair_bps(view.kb, app, link),
                    false => 0,
                },
            });
        }
        for service in 0..state.spec.services.len() {
            problem.add_calls(service);
            problem.add_costs(service, view.measured(app));
        }
        let services = problem.services.iter();
        let elsewhere: BTreeSet<&Name> = services
            .flat_map(|service| view.clusters_of(&service.name))
            .filter(|name| !grounds.clusters.contains_key(*name))
            .collect();
        problem.names.extend(elsewhere);
        let names = problem.names.iter();
        problem.there = names.map(|name| view.is_there(name)).collect();
        problem.congestion = Congestion::of(&problem, app);
        if problem.congestion.is_some() || !view.grounds().loss.is_empty() {
            problem.futile = problem.layout().futile_moves();
        }
        problem
    }

    /// Works out the balance of one of the application's services, and an instance's own cost in each cluster.
    fn add_costs(&mut self, service: usize, measured: Option<&AppMeasurements>) {
        let Some(mut demand) = self.services[service].demand.clone() else {
            return;
        };
        let balance = Balance::of(self, service, measured);
        if let Some(balance) = &balance {
            if balance.prices_entering() {
                demand.entering.clear();
            }
            let callers = balance.links.iter().map(|it| self.links[*it].from);
            for other in callers.chain([service]).collect::<BTreeSet<_>>() {
                self.services[other].balanced.push(service);
            }
        }
        let count = |(cluster, site): (usize, &&Site)| {
            let rtt_us = |from: &Name| self.view.delay_us(from, self.names[cluster]);
            let egress_ueur_h = entering_egress_ueur_h(&demand, cluster, self);
            let mut parts = alone(&demand, site, &self.rates, rtt_us);
            // An outage of a site cuts its callers off from every other cluster.
            if site.downtime_ppm > 0 && self.serves_own_site(service, self.names[cluster]) {
                parts.performance = 0;
            }
            parts.plus(Parts {
                cost: self.rates.cost(egress_ueur_h),
                ..Parts::default()
            })
        };
        self.services[service].alone = self.sites.iter().enumerate().map(count).collect();
        self.services[service].balance = balance;
    }

    /// True if a service runs in a cluster that has callers of its own for it.
    fn serves_own_site(&self, service: usize, cluster: &Name) -> bool {
        let (kb, name) = (self.view.kb, &self.services[service].name);
        let callers = |callee: &ServiceName| {
            let links = self
                .links
                .iter()
                .filter(|it| self.services[it.to].name == *callee);
            let callers = links.map(|it| &self.services[it.from].name);
            callers
                .filter(|it| kb.bindings().is_live_in(it, cluster))
                .cloned()
                .collect()
        };
        let is_local = |caller: &ServiceName| {
            let is_constrained = |it: &goal::Service| {
                it.constraints != goal::Constraints::default()
                    || !it.runtime.node_selector.is_empty()
            };
            kb.applications().goal(caller).is_some_and(is_constrained)
                || stay(kb, &caller.slot(0)).is_some()
        };
        kb.bindings().is_live_in(name, cluster)
            && slots::has_callers_in(kb, (name, cluster), callers, is_local)
    }

    /// Numbers the calls of one of the application's services, and the origins of its slots.
    fn add_calls(&mut self, service: usize) {
        let (view, name) = (self.view, self.services[service].name.clone());
        for call in view.calls(&name) {
            let call = Call {
                role: Role::of(call, &name),
                reach: call.reach,
                from: self.service(&call.from),
                to: self.service(&call.to),
                pods: call.pods.iter().filter_map(|it| self.cluster(it)).collect(),
            };
            self.services[service].calls.push(call);
        }
        let users = view.users(&name);
        let clusters = users.clusters.iter().filter_map(|it| self.cluster(it));
        self.services[service].users = Users {
            clusters: clusters.collect(),
            has_namespace: users.has_namespace,
        };
        let own = &self.services[service];
        let goal = own
            .goal
            .filter(|_| !own.calls.is_empty() || !own.users.clusters.is_empty());
        let slots = (0..goal.map_or(0, |it| it.replicas)).map(|instance| name.slot(instance));
        let origins = slots.map(|slot| Origin::of(view.kb, &slot).map(|it| self.cluster(it)));
        self.services[service].origins = origins.collect();
    }

    /// A service of the application's.
    fn own(&self, name: ServiceName, goal: &'v goal::Service) -> Service<'v> {
        let (kb, slot) = (self.view.kb, name.slot(0));
        // Checked once and not per cluster, because it scans all links.
        let has_policies = self.view.missing_policies(&slot).next().is_none();
        let fit = |cluster: &&Name| {
            let mut reasons = Vec::new();
            self.view.constraints(&name, goal, cluster, &mut reasons);
            let stands = |held| self.view.standing(&slot, cluster, held).is_empty();
            match reasons.is_empty() {
                false => Fit::Wrong,
                true if has_policies && stands(Reservation::New) => Fit::Takes,
                true if stands(Reservation::Already) => Fit::Keeps,
                true => Fit::Right,
            }
        };
        let view = self.view;
        let demand = Demand::of(goal, &name.service, view.measured(&name.app()));
        let needs = Load::of(&goal.requests);
        let recorded = kb
            .volumes()
            .range(name.slots())
            .map(|(slot, _)| slot.clone());
        let has_claim = goal
            .runtime
            .volumes
            .iter()
            .any(|it| it.claim_name.is_some());
        let claiming = (0..goal.replicas)
            .take_while(|_| has_claim)
            .map(|it| name.slot(it));
        let homes = |slot: Slot| {
            let is_home = |at: &usize| data::volume_objection(kb, &slot, self.names[*at]).is_none();
            let homes = (0..self.sites.len()).filter(is_home);
            (slot.instance, homes.collect())
        };
        let node_needs = self.view.node_needs(&name);
        let has_drains = self
            .sites
            .iter()
            .any(|it| it.nodes.is_some_and(|it| it.drained > 0));
        let slots = kb.bindings().range(name.slots()).take_while(|_| has_drains);
        let drained = slots.filter_map(|(slot, _)| {
            Some((slot.instance, self.cluster(self.view.drained_place(slot)?)?))
        });
        Service {
            goal: Some(goal),
            usable: self
                .sites
                .iter()
                .map(|it| it.usable(node_needs.as_ref()))
                .collect(),
            drained: drained.collect(),
            homes: recorded.chain(claiming).map(homes).collect(),
            partners: Vec::new(),
            needs,
            move_price: move_price(needs),
            doubted_until_ms: doubted_until_ms(kb, &name, view.now_ms),
            added: goal
                .autoscale
                .map_or(0, |it| goal.replicas.saturating_sub(it.min)),
            joining: joining(needs, &self.rates),
            sharing_node: sharing_node(needs, &self.rates),
            links: Vec::new(),
            balance: None,
            balanced: Vec::new(),
            calls: Vec::new(),
            origins: Vec::new(),
            users: Users::default(),
            fits: self.names.iter().map(fit).collect(),
            alone: Vec::new(),
            demand: Some(demand),
            name,
        }
    }

    /// The number of a service; one that is not the application's gets it now.
    fn service(&mut self, name: &ServiceName) -> usize {
        self.service_number(name).unwrap_or_else(|| {
            self.services.push(Service {
                name: name.clone(),
                goal: None,
                demand: None,
                needs: Load::default(),
                move_price: 0,
                doubted_until_ms: None,
                added: 0,
                joining: 0,
                sharing_node: 0,
                links: Vec::new(),
                balance: None,
                balanced: Vec::new(),
                calls: Vec::new(),
                origins: Vec::new(),
                users: Users::default(),
                fits: Vec::new(),
                usable: Vec::new(),
                drained: BTreeMap::new(),
                homes: BTreeMap::new(),
                partners: Vec::new(),
                alone: Vec::new(),
            });
            self.services.len() - 1
        })
    }

    pub(super) fn service_number(&self, name: &ServiceName) -> Option<usize> {
        let other = || self.services.iter().position(|it| it.name == *name);
        self.own_number(name).or_else(other)
    }

    pub(crate) fn layout(&self) -> Layout<'_> {
        Layout::of(self)
    }

    /// The number of a slot of the application's.
    pub(super) fn number(&self, slot: &Slot) -> Option<SlotNumber> {
        let service = self.own_number(&slot.service)?;
        Some(SlotNumber {
            service,
            instance: slot.instance,
        })
    }

    /// The application's own services come first, sorted by name.
    fn own_number(&self, name: &ServiceName) -> Option<usize> {
        let own = self.services.partition_point(|it| it.goal.is_some());
        self.services[..own]
            .binary_search_by(|it| it.name.cmp(name))
            .ok()
    }

    pub(super) fn slot(&self, number: SlotNumber) -> Slot {
        self.services[number.service].name.slot(number.instance)
    }

    /// The number of a cluster that slots may go to, or are in.
    pub(super) fn cluster(&self, name: &Name) -> Option<usize> {
        let (known, others) = self.names.split_at(self.sites.len());
        let known = known.binary_search(&name).ok();
        known.or_else(|| Some(self.sites.len() + others.binary_search(&name).ok()?))
    }

    pub(super) fn name(&self, cluster: usize) -> &'v Name {
        self.names[cluster]
    }

    /// The capacity that a slot holds in a cluster: none while it is on a drained node there.
    pub(super) fn load(&self, slot: SlotNumber, cluster: usize) -> Load {
        let service = &self.services[slot.service];
        match service.drained.get(&slot.instance) == Some(&cluster) {
            true => Load::default(),
            false => service.needs,
        }
    }

    pub(super) fn fit(&self, service: usize, cluster: usize) -> Fit {
        let fits = &self.services[service].fits;
        fits.get(cluster).copied().unwrap_or(Fit::Wrong)
    }

    /// The clusters that a slot's volumes allow, sorted; `None` if they do not restrict it.
    pub(super) fn homes(&self, slot: SlotNumber) -> Option<&[usize]> {
        let homes = self.services[slot.service].homes.get(&slot.instance)?;
        (homes.len() < self.sites.len()).then_some(homes)
    }

    pub(super) fn is_there(&self, cluster: usize) -> bool {
        self.there.get(cluster).copied().unwrap_or(false)
    }

    /// The round-trip time between two clusters, microseconds, or [`Distances::UNKNOWN`].
    pub(super) fn distance_us(&self, a: usize, b: usize) -> u32 {
        self.distances.us(a, b)
    }

    /// The round-trip time that a latency limit is held against, microseconds: a lower bound where it is estimated.
    pub(super) fn least_distance_us(&self, a: usize, b: usize) -> u32 {
        self.distances.least_us(a, b)
    }

    pub(super) fn loss(&self, a: usize, b: usize) -> Option<MeasuredLoss> {
        self.distances.loss(a, b)
    }

    /// `None` for two clusters without a break.
    pub(super) fn is_lasting(&self, a: usize, b: usize) -> Option<bool> {
        match self.route(a, b) {
            Route::Broken { is_lasting } => Some(is_lasting),
            Route::Open | Route::Relayed => None,
        }
    }

    pub(super) fn route(&self, a: usize, b: usize) -> Route {
        self.distances.route(a, b)
    }
}
