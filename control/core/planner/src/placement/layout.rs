//! A candidate assignment of an application's slots to clusters, by number, with its feasibility and cost.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use control_model::{
    goal,
    name::{Name, Slot},
    placement::{Load, Lost, Parts, Reservation, Verdict},
};
use control_state::eligibility::{
    Bookings, Distances, LinkEnd, Origin, Reach, Role, Unfit, View, book,
    budget::{draw, exceeded, sum},
};

use super::{
    NEAREST,
    congestion::Loads,
    objective::{PathTotals, crowded, entering_score},
    problem::{Call, Fit, Link, Problem, SlotNumber},
    shares::{Overload, Spread},
};

/// Cloning is linear in the application's slots and the mesh's clusters.
#[derive(Clone)]
pub(crate) struct Layout<'p> {
    pub(super) problem: &'p Problem<'p>,
    /// Reserved capacity per cluster.
    booked: Vec<Load>,
    /// Booked bandwidth per cluster; empty unless one of the application's links books any.
    booked_bps: Vec<u64>,
    /// The cluster of each slot, indexed by service and instance.
    at: Vec<Vec<Option<usize>>>,
    /// Per service: sorted pairs of cluster and slot count.
    spread: Vec<Vec<(usize, u32)>>,
    /// The value of `spread` before any trial.
    initial: Rc<[Vec<(usize, u32)>]>,
    /// Per service: the overload that has no price, since it is there already and causes no move.
    tolerated_milli: Rc<[u64]>,
}

impl<'p> Layout<'p> {
    /// The current placement in the problem's view.
    pub(super) fn of(problem: &'p Problem<'p>) -> Self {
        let clusters = 0..problem.sites.len();
        let mut layout = Self {
            problem,
            booked: clusters
                .map(|it| problem.view.booked(problem.name(it)))
                .collect(),
            booked_bps: Vec::new(),
            at: vec![Vec::new(); problem.services.len()],
            spread: vec![Vec::new(); problem.services.len()],
            initial: Rc::default(),
            tolerated_milli: Rc::default(),
        };
        for (service, known) in problem.services.iter().enumerate() {
            for (instance, name) in problem.view.slots_of(&known.name) {
                if let Some(cluster) = problem.cluster(name) {
                    layout.put(SlotNumber { service, instance }, cluster);
                }
            }
        }
        if problem.links.iter().any(|link| link.pair_bps > 0) {
            let booked = problem.view.uplink_bookings();
            let clusters = 0..problem.sites.len();
            layout.booked_bps = clusters.map(|it| booked(problem.name(it))).collect();
        }
        layout.initial = layout.spread.as_slice().into();
        let tolerated = problem.services.iter().enumerate().map(|(service, it)| {
            let balance = it.balance.as_ref().filter(|it| !it.causes_moves);
            let spread = |service| layout.spread(service);
            balance.map_or(0, |it| it.overload(spread(service), spread, problem).milli)
        });
        layout.tolerated_milli = tolerated.collect();
        layout
    }

    pub(super) fn at(&self, slot: SlotNumber) -> Option<usize> {
        let at = self.at[slot.service].get(slot.instance as usize);
        at.copied().flatten()
    }

    fn put(&mut self, slot: SlotNumber, cluster: usize) {
        let (at, instance) = (&mut self.at[slot.service], slot.instance as usize);
        if at.len() <= instance {
            at.resize(instance + 1, None);
        }
        at[instance] = Some(cluster);
        add(&mut self.spread[slot.service], cluster);
    }

    /// Puts an unplaced slot into a cluster and reserves its resources.
    pub(super) fn place(&mut self, slot: SlotNumber, cluster: usize) {
        self.rebook(slot.service, cluster, u64::saturating_add);
        self.put(slot, cluster);
        if let Some(booked) = self.booked.get_mut(cluster) {
            *booked = booked.plus(self.problem.load(slot, cluster));
        }
    }

    /// Removes a slot and its reservation in the cluster. Its capacity on its node, if it has one, stays reserved.
    pub(super) fn unplace(&mut self, slot: SlotNumber) -> Option<usize> {
        let at = self.at[slot.service].get_mut(slot.instance as usize);
        let cluster = at.and_then(Option::take)?;
        let spread = &mut self.spread[slot.service];
        if let Ok(at) = spread.binary_search_by_key(&cluster, |(cluster, _)| *cluster) {
            spread[at].1 -= 1;
            if spread[at].1 == 0 {
                spread.remove(at);
            }
        }
        if let Some(booked) = self.booked.get_mut(cluster) {
            *booked = booked.minus(self.problem.load(slot, cluster));
        }
        self.rebook(slot.service, cluster, u64::saturating_sub);
        Some(cluster)
    }

    /// The bandwidth that an unplaced slot of the service would book from a cluster.
    fn bookings(&self, service: usize, cluster: usize) -> Bookings<usize> {
        let (problem, mut bookings) = (self.problem, Bookings::new());
        let links = problem.services[service].links.iter();
        let links = links.map(|link| &problem.links[*link]);
        for link in links.filter(|link| link.pair_bps > 0 && problem.is_there(cluster)) {
            let ends = [(link.from, link.to), (link.to, link.from)].into_iter();
            let others = ends.filter(|(own, _)| *own == service);
            for (at, count) in others.flat_map(|(_, other)| &self.spread[other]) {
                if problem.is_there(*at) {
                    let bps = link.pair_bps.saturating_mul(u64::from(*count));
                    book(&mut bookings, [cluster, *at], bps);
                }
            }
        }
        bookings
    }

    fn rebook(&mut self, service: usize, cluster: usize, change: fn(u64, u64) -> u64) {
        if self.booked_bps.is_empty() {
            return;
        }
        for (end, bps) in self.bookings(service, cluster) {
            if let Some(booked) = self.booked_bps.get_mut(end) {
                *booked = change(*booked, bps);
            }
        }
    }

    /// True if the uplinks at both ends can carry an unplaced slot's links, as far as their other ends are placed.
    fn has_bandwidth(&self, service: usize, cluster: usize) -> bool {
        let carries = |(end, bps): (usize, u64)| {
            let uplink_bps = self.problem.sites.get(end).and_then(|it| it.uplink_bps);
            uplink_bps.is_none_or(|it| bps <= it.saturating_sub(self.booked_bps[end]))
        };
        self.booked_bps.is_empty() || self.bookings(service, cluster).into_iter().all(carries)
    }

    /// Whether an unplaced slot may go, or return, to a cluster. [`View::refusals`] is the same check with reasons.
    pub(super) fn allows(&self, slot: SlotNumber, cluster: usize, held: Reservation) -> bool {
        let fit = self.problem.fit(slot.service, cluster);
        let fits = match held {
            Reservation::New => fit >= Fit::Takes && self.has_room(slot.service, cluster),
            Reservation::Already => fit >= Fit::Keeps,
        };
        let homes = self.problem.homes(slot);
        fits && homes.is_none_or(|homes| homes.binary_search(&cluster).is_ok())
            && self.is_apart(slot.service, cluster, held)
            && self.is_with_partners(slot.service, cluster)
            && self.is_near(slot, cluster)
            && self.is_connected(slot, cluster)
            && self.has_bandwidth(slot.service, cluster)
            && self.is_within_budget(slot, cluster)
    }

    /// True if no break keeps the slot out of the cluster, as far as the other ends of its links are placed.
    pub(super) fn is_connected(&self, slot: SlotNumber, cluster: usize) -> bool {
        let service = &self.problem.services[slot.service];
        let origin = service.origins.get(slot.instance as usize);
        let origin = origin.copied().unwrap_or(Origin::New);
        let is_lasting = |a, b| self.problem.is_lasting(a, b);
        let is_broken = |a, b| is_lasting(a, b).is_some();
        let users = service.users.clusters.iter().copied();
        if origin.strands(cluster, users, is_broken).is_some() {
            return false;
        }
        let mut ends = service.calls.iter().map(|call| self.end(call));
        origin.is_needed(cluster, &service.users, ends.clone(), is_broken)
            || ends.all(|end| origin.cut_off(cluster, &end, is_lasting).is_empty())
    }

    /// Counts the partners and users that breaks would cut the slot off from, if its origin can excuse any.
    pub(super) fn cuts(&self, slot: SlotNumber, cluster: usize) -> u32 {
        let service = &self.problem.services[slot.service];
        let origin = service.origins.get(slot.instance as usize);
        if matches!(origin, None | Some(Origin::New | Origin::Serves(_))) {
            return 0;
        }
        let is_lasting = |a, b| self.problem.is_lasting(a, b);
        let users = service.users.clusters.iter();
        let users = users.map(|it| u32::from(is_lasting(cluster, *it).is_some()));
        let partners = service.calls.iter().flat_map(|call| {
            let other = match call.role {
                Role::Callee => call.from,
                Role::Caller | Role::Both => call.to,
            };
            let cut = Origin::New.cut_off(cluster, &self.end(call), is_lasting);
            // An exported service has pods instead of slots.
            cut.into_iter().map(move |it| self.count(other, it).max(1))
        });
        users.chain(partners).sum()
    }

    fn end<'a>(&'a self, call: &'a Call) -> LinkEnd<impl Iterator<Item = usize> + Clone> {
        let there = move |service: usize, pods: usize| {
            let slots = self.spread[service].iter().map(|(cluster, _)| *cluster);
            let all = slots.chain(call.pods[..pods].iter().copied());
            all.filter(move |cluster| self.problem.is_there(*cluster))
        };
        LinkEnd {
            role: call.role,
            reach: call.reach,
            callers: there(call.from, 0),
            callees: there(call.to, call.pods.len()),
        }
    }

    /// True unless a slot that shares the service's volumes is placed in another cluster and can stay there.
    fn is_with_partners(&self, service: usize, cluster: usize) -> bool {
        let is_here = |partner: &usize| {
            let places = self.spread[*partner].iter().map(|(at, _)| *at);
            let lasting = places.filter(|at| self.problem.fit(*partner, *at) >= Fit::Takes);
            // Replicas from before the claim may be in several clusters, and then meet in the first.
            lasting.min().is_none_or(|at| at == cluster)
        };
        self.problem.services[service].partners.iter().all(is_here)
    }

    /// Whether a demanded spread allows one more of the service's slots in the cluster.
    fn is_apart(&self, service: usize, cluster: usize, held: Reservation) -> bool {
        let (site, own) = (self.problem.sites[cluster], &self.problem.services[service]);
        let spread = own.goal.and_then(|it| it.spread);
        let most = spread.and_then(|it| site.spread_limit(it, held, &own.usable[cluster]));
        most.is_none_or(|most| (self.count(service, cluster) as usize) < most)
    }

    fn has_room(&self, service: usize, cluster: usize) -> bool {
        let (site, own) = (self.problem.sites[cluster], &self.problem.services[service]);
        let usable = &own.usable[cluster];
        usable.free(site, self.booked[cluster]).covers(own.needs) && usable.freest.covers(own.needs)
    }

    /// Whether no link with a limit would be too long or too lossy, as far as its other end is placed.
    fn is_near(&self, slot: SlotNumber, cluster: usize) -> bool {
        let links = self.problem.services[slot.service].links.iter();
        let mut links = links.map(|link| &self.problem.links[*link]);
        links.all(|link| {
            let max_loss = link.traffic.max_loss;
            if link.limit_us.is_none() && max_loss.is_none() {
                return true;
            }
            let there = |service: usize| {
                let spread = self.spread[service].iter().map(|(cluster, _)| *cluster);
                spread.filter(|cluster| self.problem.is_there(*cluster))
            };
            let called = there(link.to);
            let near = |from: usize, to: usize| {
                let us = self.problem.least_distance_us(from, to);
                let loss = self.problem.loss(from, to).filter(|it| it.is_recent);
                link.limit_us
                    .is_none_or(|most| us != Distances::UNKNOWN && us <= most)
                    && loss.zip(max_loss).is_none_or(|(it, most)| it.loss <= most)
            };
            let has_near = |from: usize| called.clone().any(|to| near(from, to));
            match (link.reach, link.from == slot.service) {
                (Reach::Every, true) => called.clone().all(|to| near(cluster, to)),
                (Reach::Every, false) => there(link.from).all(|from| near(from, cluster)),
                (Reach::Nearest, true) => called.clone().next().is_none() || has_near(cluster),
                (Reach::Nearest, false) => {
                    there(link.from).all(|from| near(from, cluster) || has_near(from))
                }
            }
        })
    }

    /// The slot's cost in this layout, including its links.
    pub(super) fn parts(&self, slot: SlotNumber) -> Parts {
        self.parts_of(&[slot])
    }

    /// The cost of several slots. Those of one service have their links in common.
    pub(super) fn parts_of(&self, slots: &[SlotNumber]) -> Parts {
        let own = slots.iter().filter_map(|slot| {
            let (service, cluster) = (slot.service, self.at(*slot)?);
            let others = self.count(service, cluster).saturating_sub(1);
            Some(
                self.own(service, cluster)
                    .plus(self.joining(service, cluster, others)),
            )
        });
        let services: BTreeSet<usize> = slots.iter().map(|it| it.service).collect();
        let shared = services.into_iter().map(|it| self.links_of(it));
        own.chain(shared).fold(Parts::default(), Parts::plus)
    }

    /// A service's overload beyond the tolerated one, with the slots where `spread` has them.
    fn overload<'s>(&self, service: usize, spread: impl Fn(usize) -> &'s Spread) -> Overload {
        let Some(balance) = &self.problem.services[service].balance else {
            return Overload::default();
        };
        let mut overload = balance.overload(spread(service), &spread, self.problem);
        overload.milli = overload.milli.saturating_sub(self.tolerated_milli[service]);
        overload
    }

    /// The overload of all services, thousandths of a replica.
    pub(super) fn overload_milli(&self) -> u64 {
        let each = (0..self.spread.len()).map(|it| self.overload(it, |it| self.spread(it)));
        each.map(|it| it.milli).sum()
    }

    /// The cost that follows from a service's unequal shares: of its entering traffic, and of overload.
    fn imbalance<'s>(&self, service: usize, spread: impl Fn(usize) -> &'s Spread) -> Parts {
        let problem = self.problem;
        let Some(balance) = &problem.services[service].balance else {
            return Parts::default();
        };
        let overload = self.overload(service, &spread).parts(service, problem);
        let entering = balance.entering(spread(service), problem);
        entering.map(|(_, parts)| parts).fold(overload, Parts::plus)
    }

    /// The penalty of a slot that joins `others` of its service. Up to the number that the cluster had, it pays only for
    /// a lack of nodes, and those that are away count as present.
    fn joining(&self, service: usize, cluster: usize, others: u32) -> Parts {
        let it = &self.problem.services[service];
        let (held, each) = match others < count(&self.initial[service], cluster) {
            true => (Reservation::Already, 0),
            false => (Reservation::New, it.joining),
        };
        let others = others.saturating_sub(it.added);
        let known = self.problem.sites.get(cluster).zip(it.usable.get(cluster));
        let nodes =
            known.and_then(|(site, usable)| site.most_replicas(goal::Spread::Node, held, usable));
        let shares_node = nodes.is_some_and(|nodes| others as usize >= nodes.max(1));
        let sharing = if shares_node { it.sharing_node } else { 0 };
        Parts {
            performance: each.saturating_mul(others.into()).saturating_add(sharing),
            ..Parts::default()
        }
    }

    /// The cost of one of the service's slots in a cluster, without links.
    fn own(&self, service: usize, cluster: usize) -> Parts {
        let others = self.count(service, cluster).saturating_sub(1);
        self.among(service, cluster, (others, Load::default()))
    }

    /// The clusters in which a service has slots, and how many.
    pub(super) fn spread(&self, service: usize) -> &[(usize, u32)] {
        &self.spread[service]
    }

    fn count(&self, service: usize, cluster: usize) -> u32 {
        count(&self.spread[service], cluster)
    }

    /// The cost of a slot in a cluster with `others` of its service and `more` extra load.
    fn among(&self, service: usize, cluster: usize, (others, more): (u32, Load)) -> Parts {
        let problem = self.problem;
        let Some(site) = problem.sites.get(cluster) else {
            return Parts::default();
        };
        let it = &problem.services[service];
        let booked = self.booked[cluster].plus(more).cpu_milli;
        let room = (booked, site.capacity.cpu_milli);
        let others = others.saturating_sub(it.added);
        let mut parts = it.alone[cluster];
        let crowded = crowded(it.needs.cpu_milli, room, others, &problem.rates);
        parts.performance = parts.performance.saturating_add(crowded);
        parts
    }

    fn ways(&self, link: &Link) -> PathTotals {
        let [callers, called] = [link.from, link.to].map(|service| &self.spread[service]);
        link.traffic.ways(callers, called, self.problem)
    }

    fn links_of(&self, service: usize) -> Parts {
        let links = self.problem.services[service].links.iter();
        let links = links.map(|link| &self.problem.links[*link]);
        let links = links.map(|link| link.traffic.parts(self.ways(link), &self.problem.rates));
        let balanced = self.problem.services[service].balanced.iter();
        let balanced = balanced.map(|it| self.imbalance(*it, |it| self.spread(it)));
        let congested = self.problem.congestion.as_ref().map(|it| {
            it.added_by(
                service,
                self.spread(service),
                &it.without(service, self),
                self,
            )
        });
        links
            .chain(balanced)
            .chain(congested)
            .fold(Parts::default(), Parts::plus)
    }

    /// Prepares an unplaced slot for costing in several clusters.
    pub(super) fn loose(&self, slot: SlotNumber) -> UnplacedSlot<'_> {
        let links = self.problem.services[slot.service].links.iter();
        let links = links.map(|link| &self.problem.links[*link]);
        UnplacedSlot {
            layout: self,
            service: slot.service,
            links: links.map(|link| (link, self.ways(link))).collect(),
            others: self
                .problem
                .congestion
                .as_ref()
                .map(|it| it.without(slot.service, self)),
        }
    }

    /// The placed slots that the goal asks for, each with its cluster.
    fn wanted(&self) -> impl Iterator<Item = (SlotNumber, usize)> {
        let services = self.problem.services.iter().enumerate();
        services.flat_map(move |(service, it)| {
            let slots = (0..it.goal.map_or(0, |goal| goal.replicas))
                .map(move |instance| SlotNumber { service, instance });
            slots.filter_map(|slot| Some((slot, self.at(slot)?)))
        })
    }

    /// The objective of the application: each slot once, each link once.
    pub(super) fn objective(&self) -> Parts {
        let mut sum = Parts::default();
        for (slot, cluster) in self.wanted() {
            sum = sum.plus(self.own(slot.service, cluster));
        }
        for (service, spread) in self.spread.iter().enumerate() {
            for (cluster, count) in spread {
                let each = (0..*count).map(|others| self.joining(service, *cluster, others));
                sum = each.fold(sum, Parts::plus);
            }
            sum = sum.plus(self.imbalance(service, |it| self.spread(it)));
        }
        for link in &self.problem.links {
            sum = sum.plus(link.traffic.parts(self.ways(link), &self.problem.rates));
        }
        let congested = self.problem.congestion.iter();
        congested.fold(sum, |sum, it| sum.plus(it.total(self)))
    }

    /// The score of each measured link and entering flow, in an order that does not depend on the layout.
    pub(super) fn measured_scores(&self) -> impl Iterator<Item = u64> {
        let problem = self.problem;
        let mut scores = Vec::new();
        for link in problem
            .links
            .iter()
            .filter(|it| it.traffic.flow.is_measured)
        {
            scores.push(link.traffic.parts(self.ways(link), &problem.rates).total());
        }
        for (service, spread) in problem.services.iter().zip(&self.spread) {
            let Some(demand) = &service.demand else {
                continue;
            };
            if let Some(balance) = service.balance.as_ref().filter(|it| it.prices_entering()) {
                let measured = balance
                    .entering(spread, problem)
                    .filter(|it| it.0.is_measured);
                scores.extend(measured.map(|(_, parts)| parts.total()));
                continue;
            }
            for flow in demand.entering.iter().filter(|it| it.1.is_measured) {
                let each = spread.iter().map(|(cluster, count)| {
                    entering_score(demand, flow, *cluster, problem)
                        .saturating_mul(u64::from(*count))
                });
                scores.push(each.fold(0, u64::saturating_add));
            }
        }
        scores.into_iter()
    }

    /// A lower bound for the placed slots: each in its cheapest cluster that meets the static constraints, sharing it
    /// only with other applications, and with free links.
    pub(super) fn lower_bound(&self) -> u64 {
        let mut alone = self.clone();
        for (slot, _) in self.wanted() {
            alone.unplace(slot);
        }
        let count = |slot: SlotNumber, cluster: usize| {
            let others = alone.count(slot.service, cluster);
            let needs = self.problem.services[slot.service].needs;
            let own = alone.among(slot.service, cluster, (others, needs));
            own.total()
        };
        let mut cheapest: BTreeMap<usize, u64> = BTreeMap::new();
        let mut sum = 0_u64;
        for (slot, at) in self.wanted() {
            let is_right = |cluster: &usize| self.problem.fit(slot.service, *cluster) > Fit::Wrong;
            let cheapest = cheapest.entry(slot.service).or_insert_with(|| {
                let clusters = (0..self.problem.sites.len()).filter(is_right);
                let counts = clusters.map(|cluster| count(slot, cluster));
                counts.min().unwrap_or(u64::MAX)
            });
            sum = sum.saturating_add((*cheapest).min(count(slot, at)));
        }
        sum
    }

    /// Evaluates each cluster for the slot, with all other slots fixed. `view` is this layout by name.
    /// `on_refusal` gets each reason with its cluster, before it becomes text.
    pub(crate) fn verdicts(
        &self,
        view: &View<'_>,
        slot: &Slot,
        on_refusal: impl Fn(&Name, &Unfit),
    ) -> BTreeMap<Name, Verdict> {
        self.clone()
            .verdicts_in_place(&mut view.clone(), slot, on_refusal)
    }

    /// Computes [`Self::verdicts`] without copying layout and view, which takes time linear in the application.
    /// The slot is taken out of both and put back.
    pub(super) fn verdicts_in_place(
        &mut self,
        view: &mut View<'_>,
        slot: &Slot,
        on_refusal: impl Fn(&Name, &Unfit),
    ) -> BTreeMap<Name, Verdict> {
        let (number, here) = (self.problem.number(slot), view.at(slot).cloned());
        view.unplace(slot);
        let at = number.and_then(|number| self.unplace(number));
        let loose = number.map(|number| self.loose(number));
        let names = view.grounds().clusters.keys();
        let verdicts = names
            .enumerate()
            .map(|(cluster, name)| {
                let reasons = view.refusals(slot, name, view.held(slot, name));
                for reason in &reasons {
                    on_refusal(name, reason);
                }
                let verdict = match &loose {
                    Some(loose) if reasons.is_empty() => Verdict::Eligible(loose.parts(cluster)),
                    _ => Verdict::Refused(reasons.iter().map(ToString::to_string).collect()),
                };
                (name.clone(), verdict)
            })
            .collect();
        if let Some((number, at)) = number.zip(at) {
            self.place(number, at);
        }
        if let Some(here) = here {
            view.place(slot, &here);
        }
        verdicts
    }

    /// The eligible runners-up.
    pub(super) fn nearest(
        &mut self,
        slot: SlotNumber,
        held: impl Fn(usize) -> Reservation,
    ) -> BTreeMap<Name, Lost> {
        let here = self.parts(slot).total();
        let at = self.unplace(slot);
        let loose = self.loose(slot);
        let clusters = (0..self.problem.sites.len()).filter(|cluster| Some(*cluster) != at);
        let mut dearer = Vec::new();
        for cluster in clusters {
            if self.allows(slot, cluster, held(cluster)) {
                let parts = loose.parts(cluster);
                let by = parts.total().saturating_sub(here);
                dearer.push((by, cluster, parts));
            }
        }
        if let Some(at) = at {
            self.place(slot, at);
        }
        dearer.sort_unstable_by_key(|(by, cluster, _)| (*by, *cluster));
        let nearest = dearer.into_iter().take(NEAREST);
        let lost = |(by, cluster, parts)| {
            let name = self.problem.name(cluster).clone();
            (name, Lost::Dearer { parts, by })
        };
        nearest.map(lost).collect()
    }
}

/// An unplaced slot, with the terms that do not depend on its cluster.
pub(super) struct UnplacedSlot<'l> {
    pub(super) layout: &'l Layout<'l>,
    service: usize,
    /// Its service's links, with their path totals without this slot.
    links: Vec<(&'l Link, PathTotals)>,
    /// The loads on uplinks without its service, if those matter.
    others: Option<Loads>,
}

impl UnplacedSlot<'_> {
    /// Its cost in a cluster, including its links.
    pub(super) fn parts(&self, cluster: usize) -> Parts {
        let layout = self.layout;
        let needs = layout.problem.services[self.service].needs;
        let others = layout.count(self.service, cluster);
        let own = layout.among(self.service, cluster, (others, needs));
        let mut own = own.plus(layout.joining(self.service, cluster, others));
        for service in &layout.problem.services[self.service].balanced {
            let mut placed = layout.spread[self.service].clone();
            add(&mut placed, cluster);
            let spread = |it: usize| match it == self.service {
                true => placed.as_slice(),
                false => layout.spread(it),
            };
            own = own.plus(layout.imbalance(*service, spread));
        }
        if let Some((it, others)) = layout.problem.congestion.as_ref().zip(self.others.as_ref()) {
            let mut placed = layout.spread[self.service].clone();
            add(&mut placed, cluster);
            own = own.plus(it.added_by(self.service, &placed, others, layout));
        }
        self.links.iter().fold(own, |sum, (link, ways)| {
            let ways = self.ways(link, *ways, cluster);
            sum.plus(link.traffic.parts(ways, &layout.problem.rates))
        })
    }

    fn ways(&self, link: &Link, without: PathTotals, cluster: usize) -> PathTotals {
        let (layout, one) = (self.layout, [(cluster, 1)]);
        let [callers, called] = [link.from, link.to].map(|service| &layout.spread[service]);
        let ways = |callers, called| link.traffic.ways(callers, called, layout.problem);
        let is_to_itself = link.from == link.to;
        if link.to != self.service {
            without.plus(ways(&one, called))
        } else if link.traffic.callees_add_up() && !is_to_itself {
            without.plus(ways(callers, &one))
        } else {
            let mut called = called.clone();
            add(&mut called, cluster);
            ways(if is_to_itself { &called } else { callers }, &called)
        }
    }
}

fn count(spread: &[(usize, u32)], cluster: usize) -> u32 {
    let at = spread.binary_search_by_key(&cluster, |(cluster, _)| *cluster);
    at.map_or(0, |at| spread[at].1)
}

/// One slot more in a cluster.
fn add(spread: &mut Vec<(usize, u32)>, cluster: usize) {
    match spread.binary_search_by_key(&cluster, |(cluster, _)| *cluster) {
        Ok(at) => spread[at].1 += 1,
        Err(at) => spread.insert(at, (cluster, 1)),
    }
}

impl Layout<'_> {
    /// [`View::over_budget`] for an unplaced slot, without the reason.
    pub(crate) fn is_within_budget(&self, slot: SlotNumber, cluster: usize) -> bool {
        let problem = self.problem;
        let Some(budget) = problem.budget else {
            return true;
        };
        let site = |cluster: usize| problem.sites.get(cluster).copied();
        let cpu_milli = |service: usize| {
            let goal = problem.services[service].goal;
            goal.map_or(0, |it| u128::from(it.requests.cpu.as_milli()))
        };
        let others = sum((0..problem.services.len()).map(|service| {
            let spread = self.spread(service).iter();
            sum(spread.map(|(at, count)| {
                draw(cpu_milli(service), site(*at)).map(|it| it.saturating_mul((*count).into()))
            }))
        }));
        let own = cpu_milli(slot.service);
        let now = problem.view.present_draw(&problem.slot(slot), own);
        exceeded(budget, others, draw(own, site(cluster)), now).is_none()
    }
}
