//! What-if: the outcome of goal files, lost clusters, other figures and other weights, on a scratch copy.
//!
//! ```text
//!  KnowledgeBase --Scenario--> copy --(agents report, the leader's planner proposes)*--> copy at rest
//!        '------------------------------------ compare -------------------------------------'--> Outcome
//! ```
//!
//! The planner and the commands are the real ones; only the agents are simulated, and every instance that they start
//! becomes ready. Measurements and autoscaled replica counts stay as they are. Nothing here changes the real state.

use std::collections::BTreeSet;

use control_model::{name::AppName, placement::Measurements};
use control_state::{
    apply::declarations::declare, base::KnowledgeBase, declared::Declaration,
    eligibility::Interrupt, meta::LAST, outcome::Refusal,
};

pub use self::{
    diff::{FieldChange, diff},
    outcome::{Action, AppOutcome, InstanceChange, Outcome, Totals},
    scenario::{Scenario, ScenarioError, Setting, Weight},
};
use self::{outcome::Comparison, simulation::Simulation};
use crate::plan::{Inputs, Planner, estimate_warning};

mod agents;
mod diff;
mod outcome;
mod scenario;
mod simulation;
#[cfg(test)]
mod tests;

/// Up to this many applications the leader reoptimises all after every change, and so does a what-if. With more, the
/// leader takes them in turn, and a what-if only those that it concerns.
const FEW: usize = 10;

/// The leader's view, and the limits of one what-if.
pub struct Context<'a> {
    pub now_ms: u64,
    /// The planner's settings for a state: lost clusters may pause failover.
    pub inputs: &'a dyn Fn(&KnowledgeBase) -> Inputs,
    pub measurements: &'a Measurements,
    /// The outcome leaves out all other applications. They are planned all the same.
    pub is_visible: &'a dyn Fn(&AppName) -> bool,
    /// Ends the simulation.
    pub stop_planning: Interrupt,
    /// Ends the comparison, which follows it.
    pub stop_comparing: Interrupt,
}

/// Plays `scenario` on a copy of `kb` until the mesh is at rest. Fails with each refusal of one of its commands.
pub fn run(
    mut kb: KnowledgeBase,
    scenario: &Scenario,
    context: &Context<'_>,
) -> Result<Outcome, Vec<Refusal>> {
    let now_ms = context.now_ms.max(kb.meta().log_time_ms()).min(LAST);
    kb.settle();
    // The weights of a MeshApplication are assumed to change in its cluster.
    for app in &scenario.weighted {
        if scenario.goals.iter().all(|goal| goal.name != *app)
            && let Some(owner) = kb.declared().owners.get(app).cloned()
        {
            let release = Declaration::Release(app.clone());
            declare(&mut kb, &owner, &release).map_err(|refusal| vec![refusal])?;
        }
    }
    let mut simulation = Simulation::new(kb.clone(), now_ms, context);
    let goals = scenario.goals(&kb).map_err(|refusal| vec![refusal])?;
    let commands = scenario.commands(&kb, &goals)?;
    let refusals = simulation.apply(commands);
    if !refusals.is_empty() {
        return Err(refusals);
    }
    let mut concerned: BTreeSet<AppName> = goals.keys().cloned().collect();
    concerned.extend(
        scenario
            .residents(&kb)
            .into_iter()
            .chain(scenario.members(&kb)),
    );
    let mut planner = match kb.applications().len() <= FEW || scenario.attracts(&kb) {
        true => Planner::default(),
        false => Planner::optimising_only(concerned.clone()),
    };
    let is_at_rest = simulation.run(&mut planner);
    let comparison = Comparison {
        before: (&kb, now_ms),
        after: (&simulation.kb, simulation.now_ms),
        goals: &goals,
        context,
    };
    let mut outcome = comparison.outcome(&concerned, is_at_rest);
    let warning = |app| estimate_warning(&simulation.kb, app, simulation.now_ms);
    outcome.estimate_warnings = outcome.applications.keys().filter_map(warning).collect();
    // A new goal ends its application's rests, but other figures and lost clusters do not.
    if is_at_rest && !(scenario.lost.is_empty() && scenario.settings.is_empty()) {
        match simulation.moves_after_rest(&mut planner) {
            Some(moves) => outcome.later = moves,
            None => outcome.is_complete = false,
        }
        let is_visible = context.is_visible;
        outcome.later.retain(|it, _| is_visible(&it.service.app()));
    }
    Ok(outcome)
}
