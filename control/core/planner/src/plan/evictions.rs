//! Slots on drained nodes: each is replaced within its cluster if another node there takes it, and else leaves the cluster.

use control_model::{
    name::{Name, Slot},
    placement::{Reservation, Verdict},
};
use control_state::{base::KnowledgeBase, eligibility::View, query::nodes};

use super::wants::{PlacementNeeds, just_rolled_back};

/// Hands the evicted slots that must leave their clusters to the search. Returns the others, each with its cluster.
pub(super) fn split(
    view: &View<'_>,
    kb: &KnowledgeBase,
    needs: &mut PlacementNeeds,
    budget: usize,
) -> Vec<(Slot, Name)> {
    let mut staying = Vec::new();
    for slot in std::mem::take(&mut needs.evicted) {
        let Some(here) = kb.bindings().live(&slot).map(|(_, it)| it.cluster.clone()) else {
            continue;
        };
        if view.refusals(&slot, &here, Reservation::New).is_empty() {
            staying.push((slot, here));
        } else if !needs.is_planned && budget > 0 {
            needs.task.avoid.insert(slot.clone(), here);
            needs.task.movable.insert(slot);
        }
    }
    staying
}

/// The reason why a slot that must leave its drained node has no replacement, if it has none.
#[must_use]
pub fn drain_obstacle(kb: &KnowledgeBase, view: &View<'_>, slot: &Slot) -> Option<String> {
    let (_, binding) = kb
        .bindings()
        .live(slot)
        .filter(|(_, it)| nodes::must_leave_node(kb, slot, it))?;
    if kb.bindings().migrating(slot).is_some() || kb.bindings().moves().contains_key(slot) {
        return None;
    }
    if just_rolled_back(
        kb,
        slot,
        kb.applications().get(&slot.service.app())?,
        view.now_ms(),
    ) {
        let failure = &kb.bindings().migration(slot)?.failure;
        return Some(format!(
            "its replacement failed, and is retried within 10 minutes: {failure}"
        ));
    }
    let here = view.refusals(slot, &binding.cluster, Reservation::New);
    let here = match here.is_empty() {
        true => return None,
        false => Verdict::Refused(here.iter().map(ToString::to_string).collect()),
    };
    let mut verdicts = crate::placement::verdicts(view, slot);
    verdicts.insert(binding.cluster.clone(), here);
    let reasons = verdicts
        .into_iter()
        .map(|(cluster, verdict)| match verdict {
            Verdict::Refused(reasons) => Some(format!("{cluster}: {}", reasons.join(", "))),
            Verdict::Eligible(_) => None,
        });
    let reasons: Vec<String> = reasons.collect::<Option<_>>()?;
    Some(format!("it fits nowhere else ({})", reasons.join("; ")))
}
