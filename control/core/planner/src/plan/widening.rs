//! Places an application within its partition, and widens that while slots fit nowhere.
//!
//! ```text
//!  the named partition --> the best of all clusters --> four times as many --> ... --> all that have room
//! ```

use std::{collections::BTreeSet, mem};

use control_model::{
    goal::Application,
    name::{AppName, Name, ServiceName, Slot},
    placement::{Reservation, Scope},
};
use control_state::{
    applications::AppState,
    base::KnowledgeBase,
    bindings::migration::Reason,
    command::Command,
    eligibility::{Unfit, View},
};

use super::{Inputs, Partitions, claim, moves::place_application, wants::PlacementNeeds};
use crate::placement::Shortlist;

/// The result for one application.
#[derive(Debug, Default)]
pub(super) struct Placed {
    pub(super) commands: Vec<Command>,
    /// The clusters that were searched; `None` for all.
    pub(super) scope: Option<Scope>,
    /// Pending slots that fit nowhere.
    pub(super) unplaced: Vec<Slot>,
    /// True if some slots wait for a round trip to be measured.
    pub(super) is_waiting: bool,
}

/// One search, with the trials that it left in its view.
struct Attempt<'v> {
    view: View<'v>,
    scope: Scope,
    commands: Vec<Command>,
    /// The slots that need a place and got none.
    stuck: BTreeSet<Slot>,
}

pub(super) fn place_in_partition(
    view: &mut View<'_>,
    (kb, inputs): (&KnowledgeBase, &Inputs),
    (app, state): (&AppName, &AppState),
    mut needs: PlacementNeeds,
) -> Placed {
    // Claims are advanced elsewhere. They stay in the view, but must not be taken for the application's own plan.
    let without_claims;
    let mut kb = kb;
    if kb
        .bindings()
        .planned(app)
        .any(|(_, it)| it.reason == Reason::MakeRoom)
    {
        needs.task.pending.retain(|slot| claim(kb, slot).is_none());
        if needs.task.pending.is_empty() && needs.outdated.is_empty() && needs.evicted.is_empty() {
            return Placed::default();
        }
        without_claims = kb.excerpt([app].into_iter()).without_moves(app);
        kb = &without_claims;
    }
    let mut unplaced = needs.task.pending.clone();
    let (commands, scope) = if is_partitioned(view, inputs, &state.spec) {
        widen(view, (kb, inputs), (app, state), needs)
    } else {
        let commands = place_application(view, (kb, inputs), (app, state), needs);
        (commands, None)
    };
    remove_placed(&mut unplaced, &commands);
    Placed {
        commands,
        scope,
        unplaced: unplaced.into_iter().collect(),
        is_waiting: false,
    }
}

/// True if an application is searched among only some of the clusters.
pub(super) fn is_partitioned(view: &View<'_>, inputs: &Inputs, spec: &Application) -> bool {
    spec.partition.is_some() || inputs.partitions == Partitions::Derived && view.is_large()
}

/// Returns the commands of the narrowest search that leaves the fewest slots without a place.
fn widen<'v>(
    view: &mut View<'v>,
    (kb, inputs): (&KnowledgeBase, &Inputs),
    (app, state): (&AppName, &AppState),
    mut needs: PlacementNeeds,
) -> (Vec<Command>, Option<Scope>) {
    let homeless = homeless(view, &needs);
    let free = free_services((app, &state.spec), &needs, &homeless);
    // An update, or a move that is decided already, may go on outside a named partition.
    let busy = needs.outdated.iter().chain(&needs.evicted);
    let busy = busy.chain(&needs.planned).filter_map(|slot| view.at(slot));
    let busy: BTreeSet<Name> = busy.cloned().collect();
    let mut best: Option<Attempt<'v>> = None;
    let named = state.spec.partition.as_ref();
    for labels in named.map(Some).into_iter().chain([None]) {
        for mut scope in Shortlist::of(view, app, labels, &free).scopes() {
            scope.outside.retain(|cluster| !busy.contains(cluster));
            if best.as_ref().is_some_and(|it| !it.may_gain(view, &scope)) {
                continue;
            }
            let mut narrow = view.within(&scope);
            let commands =
                place_application(&mut narrow, (kb, inputs), (app, state), needs.clone());
            let mut stuck = homeless.clone();
            remove_placed(&mut stuck, &commands);
            if best.as_ref().is_none_or(|it| stuck.len() < it.stuck.len()) {
                best = Some(Attempt {
                    view: narrow,
                    scope,
                    commands,
                    stuck,
                });
            }
            if best.as_ref().is_some_and(|it| it.stuck.is_empty()) {
                break;
            }
        }
        // A named partition is filled first. The next pass takes the slots that are left beyond it, and only those.
        let stuck = best.as_ref().map_or(0, |it| it.stuck.len());
        if stuck == 0 || stuck < homeless.len() {
            break;
        }
        drop_optional_moves(&mut needs);
    }
    let Some(best) = best else {
        return (Vec::new(), None);
    };
    view.adopt(best.view);
    (best.commands, Some(best.scope))
}

impl Attempt<'_> {
    /// True if `wider` adds a cluster that takes a stuck slot, at least after its partners have moved. This spares a
    /// slot that no cluster can run the search of all of them.
    fn may_gain(&self, view: &View<'_>, wider: &Scope) -> bool {
        let is_open =
            |scope: &Scope, it: &Name| scope.clusters.contains(it) && !scope.outside.contains(it);
        let is_about_partners = |it: &Unfit| {
            matches!(
                it,
                Unfit::Latency { .. }
                    | Unfit::Loss { .. }
                    | Unfit::Unreachable { .. }
                    | Unfit::Bandwidth { .. }
                    | Unfit::Budget { .. }
            )
        };
        let mut services = BTreeSet::new();
        let mut slots = self.stuck.iter().filter(|it| services.insert(&it.service));
        slots.any(|slot| {
            let added = wider.clusters.iter();
            let mut added = added.filter(|it| is_open(wider, it) && !is_open(&self.scope, it));
            added.any(|cluster| {
                let refusals = view.refusals(slot, cluster, Reservation::New);
                refusals.iter().all(is_about_partners)
            })
        })
    }
}

/// Lets slots move only if they may not stay, or if another of their application fits nowhere otherwise.
pub(super) fn drop_optional_moves(needs: &mut PlacementNeeds) {
    needs.piled.clear();
    needs.with_data.clear();
    let mut movable = mem::take(&mut needs.task.movable);
    if !needs.task.pending.is_empty() || needs.must_move {
        needs.neighbours.extend(movable.iter().cloned());
    }
    movable.append(&mut needs.task.resting);
    needs.task.settled.extend(movable);
}

/// The slots that need a cluster now.
fn homeless(view: &View<'_>, needs: &PlacementNeeds) -> BTreeSet<Slot> {
    let task = &needs.task;
    let mut slots = task.pending.clone();
    // Others may only wait for their turn.
    if needs.moving.is_empty() && !needs.is_planned {
        let bound = task
            .movable
            .iter()
            .chain(&task.settled)
            .chain(&task.resting);
        let misplaced = bound.filter(|slot| task.must_leave(view, slot));
        slots.extend(misplaced.chain(&needs.evicted).cloned());
    }
    slots
}

/// The services for which a partition needs candidates. A latency limit may take a service along with another.
fn free_services(
    (app, spec): (&AppName, &Application),
    needs: &PlacementNeeds,
    homeless: &BTreeSet<Slot>,
) -> BTreeSet<ServiceName> {
    let task = &needs.task;
    let optional = task.movable.iter().chain(&task.resting);
    // Those outside a named partition leave for it.
    let settled = task.settled.iter().filter(|_| spec.partition.is_some());
    let slots = homeless.iter().chain(optional).chain(settled);
    let slots = slots.chain(&needs.outdated).chain(&needs.evicted);
    let limited = spec.links.iter().filter(|link| link.has_limit());
    let joined = limited.flat_map(|link| [app.service(&link.from), link.to.clone()]);
    slots
        .map(|slot| slot.service.clone())
        .chain(joined)
        .collect()
}

/// Removes the slots to which `commands` give a cluster.
fn remove_placed(slots: &mut BTreeSet<Slot>, commands: &[Command]) {
    for command in commands {
        match command {
            Command::Bind(bind) => _ = slots.remove(&bind.slot),
            Command::StartMigration(start) => _ = slots.remove(&start.slot),
            Command::PlanMoves(plan) => slots.retain(|slot| !plan.moves.contains_key(slot)),
            // The next pass starts from another state.
            Command::DropMoves { .. } | Command::EndUpdate { .. } => slots.clear(),
            _ => {}
        }
    }
}
