//! Makes room for pending slots that fit nowhere.
//!
//! ```text
//!  pending slot --> clusters that lack only room --> tenants that move, else tenants of lower priority that stop
//!        '-- PlanMoves: a claim on that room --> they leave --> Bind
//! ```
//!
//! A tenant moves only into free capacity, so one rescue never needs another. It stops only for a strictly higher
//! priority, so preemption has no cycles.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use control_model::{
    name::{AppName, Name, ServiceName, Slot},
    placement::{Measurements, Reservation},
    report::Phase,
};
use control_state::{
    base::KnowledgeBase,
    clusters::ClusterState,
    command::{Command, PlanMoves},
    eligibility::{Interrupt, PlacementState, Unfit, View},
    query::fencing,
};

use self::{
    capacity::{Room, Tenant},
    search::Search,
    victims::{may_move, may_stop},
};
use super::{Estimates, Inputs, fails_over, measuring};

mod capacity;
mod search;
mod victims;

/// The slots of one rescue. Finding the clusters for each blocks applying the log.
const SLOTS: usize = 8;
/// The clusters tried per service: those that are closest to having the room.
const CLUSTERS: usize = 16;
/// No further clusters are tried once their tenants have this many slots, because those are copied.
const COPIED: usize = 2_048;
/// An instance displaces no others once a cluster has refused it this often. One refusal may be a lost race for the node.
const MAX_REFUSALS: u32 = 2;

/// Splits slots that are sorted by application into the groups of one rescue each. The first replicas stand for the others.
pub(super) fn groups(slots: &[Slot]) -> Vec<Vec<Slot>> {
    let mut groups = Vec::new();
    for own in slots.chunk_by(|a, b| a.service.app() == b.service.app()) {
        let services = own.chunk_by(|a, b| a.service == b.service);
        let first: Vec<Slot> = services
            .flat_map(|it| it.iter().take(SLOTS))
            .cloned()
            .collect();
        groups.extend(first.chunks(SLOTS).map(<[Slot]>::to_vec));
    }
    groups
}

/// The slots of one application that are still pending, and for which others may have to leave.
pub(super) fn entitled(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    mut slots: Vec<Slot>,
) -> Vec<Slot> {
    let app = slots.first().map(|slot| slot.service.app());
    let app = app.filter(|it| kb.bindings().planned(it).next().is_none());
    let Some(own) = app.and_then(|it| kb.applications().get(&it)) else {
        return Vec::new();
    };
    let mut all = kb.applications().values();
    let outranks = all.any(|other| other.spec.priority < own.spec.priority);
    slots.retain(|slot| {
        let is_entitled = match kb.bindings().live(slot).map(|(_, it)| it) {
            None => outranks,
            Some(it) if kb.clusters().is_lost(&it.cluster) => {
                fails_over((kb, inputs, now_ms), slot, &it.cluster)
            }
            Some(it) if it.node_wait.is_some() => outranks,
            Some(it) if !kb.clusters().is_in_touch(it) => it.phase != Phase::Ready,
            // An instance that fails by itself would displace others in one cluster after the other.
            Some(it) => {
                let refusals = kb.applications().service(&slot.service).into_iter();
                let mut refusals = refusals.flat_map(|it| it.refused_by.values());
                outranks
                    && it.has_ended()
                    && !refusals.any(|it| it.counts(now_ms) || it.times >= MAX_REFUSALS)
            }
        };
        is_entitled
            && kb.applications().is_wanted(slot)
            && kb.bindings().migrating(slot).is_none()
            && kb.applications().completion(slot).is_none()
            && fencing::fence_wait(kb, slot, now_ms) == 0
    });
    // A carrier's outage leaves thousands of slots that no other cluster may take.
    let goals = slots
        .iter()
        .filter_map(|it| kb.applications().goal(&it.service));
    let mut constraints = Vec::from_iter(goals.map(|it| &it.constraints));
    constraints.dedup();
    let mut ready = kb
        .clusters()
        .iter()
        .filter(|(_, it)| it.state == ClusterState::Ready);
    let has_candidate = ready.any(|(name, cluster)| {
        (constraints.iter()).any(|it| it.may_admit(name, cluster.facts.tier, &cluster.facts.labels))
    });
    if !has_candidate {
        slots.clear();
    }
    slots
}

/// A copy of the inputs for making room for some slots of one application.
#[derive(Debug)]
pub(super) struct Rescue {
    app: AppName,
    slots: Vec<Slot>,
    /// The clusters to try, in order.
    clusters: BTreeMap<ServiceName, Vec<Name>>,
    rooms: BTreeMap<Name, Room>,
    excerpt: KnowledgeBase,
    places: PlacementState,
    inputs: Inputs,
    now_ms: u64,
}

impl Rescue {
    /// `None` if no tenant can help any of the [`entitled`] slots.
    pub(super) fn of(
        (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
        slots: Vec<Slot>,
        measurements: &Measurements,
    ) -> Option<Self> {
        let app = slots.first()?.service.app();
        let places = PlacementState::around(kb, now_ms, [&app].into_iter());
        let view = View::on_top_of(places, kb, now_ms);
        let (mut clusters, mut rooms) = (BTreeMap::new(), BTreeMap::new());
        let (mut applications, mut copied) = (BTreeSet::from([app.clone()]), 0);
        for slot in &slots {
            if clusters.contains_key(&slot.service) {
                continue;
            }
            let mut found = Vec::new();
            for cluster in crowded_clusters(&view, kb, slot) {
                let Some(room) = Room::of(kb, cluster) else {
                    continue;
                };
                let may_leave = |it: &&Tenant| may_move(kb, it, slot) || may_stop(kb, it, &app);
                let tenants: Vec<&Tenant> = room.tenants.iter().filter(may_leave).collect();
                let mut nodes = room.shortages(kb, &slot.service).into_iter();
                if !nodes.any(|(node, lack)| {
                    let left = tenants
                        .iter()
                        .fold(lack, |left, it| left.without(it, &node));
                    left.is_met()
                }) {
                    continue;
                }
                for tenant in tenants {
                    let owner = tenant.slot.service.app();
                    if copied < COPIED && !applications.contains(&owner) {
                        copied += kb.bindings().clusters_of(&owner).count();
                        applications.insert(owner);
                    }
                }
                rooms.insert(cluster.clone(), room);
                found.push(cluster.clone());
                if found.len() == CLUSTERS || copied >= COPIED {
                    break;
                }
            }
            clusters.insert(slot.service.clone(), found);
        }
        (!rooms.is_empty()).then(|| Self {
            excerpt: kb.excerpt(applications.iter()),
            places: PlacementState::measured_around(kb, now_ms, applications.iter(), measurements),
            inputs: *inputs,
            app,
            slots,
            clusters,
            rooms,
            now_ms,
        })
    }

    /// The claims, then the moves and stops that make room for them; empty if nothing helps.
    pub(super) fn commands(self, interrupt: Option<Interrupt>) -> Vec<Command> {
        let kb = &self.excerpt;
        let view = View::on_top_of(self.places, kb, self.now_ms).until(interrupt);
        let mut search = Search::new(view.clone(), (kb, &self.inputs, self.now_ms), self.rooms);
        let (mut claims, mut commands) = (BTreeMap::new(), Vec::new());
        for slot in &self.slots {
            let clusters = self.clusters.get(&slot.service);
            if let Some(found) = clusters.and_then(|it| search.make_room(slot, it)) {
                let (claim, departures) = search.commit(slot, found);
                claims.insert(slot.clone(), claim);
                commands.extend(departures);
            }
        }
        let Some(state) = kb
            .applications()
            .get(&self.app)
            .filter(|_| !claims.is_empty())
        else {
            return Vec::new();
        };
        let claims = Command::PlanMoves(Box::new(PlanMoves {
            application: self.app.clone(),
            generation: state.generation,
            moves: claims,
        }));
        commands.insert(0, claims);
        let estimated = measuring::for_limits(&view, &commands);
        match estimated.is_empty() || self.inputs.estimates == Estimates::Trust {
            true => commands,
            false => Vec::from_iter(measuring::request(&view, estimated)),
        }
    }
}

/// The clusters that lack only the room for a slot: those of its named partition first, then the emptiest.
fn crowded_clusters<'a>(
    view: &View<'_>,
    kb: &'a KnowledgeBase,
    slot: &Slot,
) -> impl Iterator<Item = &'a Name> {
    let state = kb.applications().get(&slot.service.app());
    let labels = state.and_then(|it| it.spec.partition.as_ref());
    let mut clusters: Vec<_> = kb.clusters().iter().collect();
    clusters.sort_by_cached_key(|(name, cluster)| {
        let mut labels = labels.into_iter().flatten();
        let is_outside = labels.any(|(key, value)| cluster.facts.labels.get(key) != Some(value));
        let free = view.free(name);
        (is_outside, Reverse((free.cpu_milli, free.memory)))
    });
    let names = clusters.into_iter().map(|(name, _)| name);
    names.filter(move |name| {
        let reasons = view.refusals(slot, name, Reservation::New);
        !reasons.is_empty() && reasons.iter().all(Unfit::is_lack_of_room)
    })
}
