//! The effect of relayed and unreachable pairs of clusters on an application's running slots.

use std::collections::BTreeSet;

use control_model::name::{AppName, Name, ServiceName};
use control_state::{
    applications::AppState,
    base::KnowledgeBase,
    eligibility::{Call, Reach, place_of},
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Exposure {
    /// A link crosses a lasting break, so its ends must move.
    pub(super) is_cut: bool,
    /// A lasting break borders on one of its clusters, so a pending slot may need others to move.
    pub(super) is_beside_break: bool,
    /// A recent fault or a restart distorts its round trips and prices, so nothing moves for them.
    pub(super) is_unsteady: bool,
}

impl Exposure {
    pub(super) fn of(kb: &KnowledgeBase, (app, state): (&AppName, &AppState)) -> Self {
        let mut exposure = Self {
            is_unsteady: lacks_round_trip(kb, (app, state)),
            ..Self::default()
        };
        let (paths, recent) = (kb.clusters().paths(), kb.clusters().recent_paths());
        if paths.unreachable.is_empty() && recent.is_empty() {
            return exposure;
        }
        let is_recent = |a: &Name, b: &Name| recent.get(a, b).is_some();
        let mut own = BTreeSet::new();
        let mut has_pending = false;
        for (name, goal) in &state.spec.services {
            let service = app.service(name);
            let here = clusters(kb, &service);
            let mut users = goal.ingress.iter().map(|it| &it.cluster);
            exposure.is_unsteady |= users.any(|a| here.iter().any(|b| is_recent(a, b)));
            let mut slots = (0..goal.replicas).map(|instance| service.slot(instance));
            has_pending |= slots.any(|slot| {
                let place = place_of(kb, &slot);
                place.is_none_or(|it| kb.clusters().is_lost(it))
                    && kb.applications().completion(&slot).is_none()
            });
            own.extend(here);
        }
        for call in Call::of(kb, app) {
            let callers = clusters(kb, &call.from);
            let mut callees = clusters(kb, &call.to);
            callees.extend(call.pods.iter().filter(|it| !kb.clusters().is_lost(it)));
            for from in callers.into_iter().filter(|_| !callees.is_empty()) {
                let is_cut = |to: &&Name| paths.has_lasting_break(from, to);
                exposure.is_unsteady |= callees.iter().any(|to| is_recent(from, to));
                exposure.is_cut |= match call.reach {
                    Reach::Every => callees.iter().any(is_cut),
                    Reach::Nearest => callees.iter().all(is_cut),
                };
            }
        }
        for cluster in own.into_iter().filter(|_| has_pending) {
            let mut others = paths.unreachable.partners(cluster);
            exposure.is_beside_break |= others.any(|it| paths.has_lasting_break(cluster, it));
            let mut others = recent.partners(cluster);
            exposure.is_unsteady |= others.any(|it| paths.is_broken(cluster, it));
        }
        exposure
    }
}

/// True if a latency limit spans a working path without a round trip, as after the nodes at both ends have restarted.
/// A mesh with anchors estimates those.
fn lacks_round_trip(kb: &KnowledgeBase, (app, state): (&AppName, &AppState)) -> bool {
    if kb.clusters().anchors().is_some() {
        return false;
    }
    let is_unknown = |from: &Name, to: &BTreeSet<&Name>| {
        to.iter().any(|&to| {
            from != to
                && kb.rtt_between(from, to).is_none()
                && !kb.clusters().paths().is_broken(from, to)
        })
    };
    // A cluster without nodes would never be measured.
    let can_probe =
        |it: &Name| !kb.clusters().is_lost(it) && kb.clusters().nodes_in(it).next().is_some();
    let links = state.spec.links.iter();
    links.filter(|it| it.max_latency.is_some()).any(|link| {
        let callees = clusters(kb, &link.to);
        let callers = clusters(kb, &app.service(&link.from));
        callers.iter().any(|from| is_unknown(from, &callees))
    }) || state.spec.services.iter().any(|(name, goal)| {
        let ingress = goal.ingress.iter();
        ingress
            .filter(|it| it.max_latency.is_some() && can_probe(&it.cluster))
            .any(|it| is_unknown(&it.cluster, &clusters(kb, &app.service(name))))
    })
}

/// The clusters of a service's slots, except the lost ones.
fn clusters<'a>(kb: &'a KnowledgeBase, service: &ServiceName) -> BTreeSet<&'a Name> {
    let slots = kb.bindings().range(service.slots());
    let places = slots.filter_map(|(slot, _)| place_of(kb, slot));
    places.filter(|it| !kb.clusters().is_lost(it)).collect()
}
