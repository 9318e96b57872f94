//! Checks and drops [planned moves](crate::bindings::PlannedMove).

use crate::{
    applications::Applications,
    bindings::Bindings,
    command::PlanMoves,
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
};

pub(super) fn plan_moves(
    meta: &Meta,
    bindings: &mut Bindings,
    applications: &Applications,
    plan: &PlanMoves,
) -> Outcome {
    let PlanMoves {
        application,
        generation,
        moves,
    } = plan;
    if let Some((slot, _)) = bindings.planned(application).next() {
        return Err(Refusal::Migrating(slot.clone()));
    }
    for (slot, planned) in moves {
        if slot.service.app() != *application {
            return Err(Refusal::UnknownService(slot.service.clone()));
        }
        applications.wanted(slot, *generation)?;
        if bindings.migrating(slot).is_some() {
            return Err(Refusal::Migrating(slot.clone()));
        }
        let current = bindings.live(slot).map(|(epoch, _)| epoch);
        if current != planned.source {
            return Err(Refusal::StaleEpoch {
                slot: slot.clone(),
                current,
                named: planned.source,
            });
        }
    }
    bindings.add_moves(meta, application, moves);
    Ok(Applied::Changed)
}
