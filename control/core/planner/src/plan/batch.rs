//! Incremental planning: places a batch of applications at a time, on an excerpt of the state.

use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    name::{AppName, Atom, Slot},
    placement::{Decision, Grounds, Measurements},
};
use control_state::{
    base::KnowledgeBase,
    command::Command,
    eligibility::{Interrupt, PlacementState, View, clusters_in_reach},
    meta::LAST,
};

use super::{
    Inputs,
    backlog::{Limits, PlanBacklog},
    cache::PlanCache,
};

/// The plan for one batch of applications.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    pub commands: Vec<Command>,
    /// The first application that was not scanned.
    pub next: Option<AppName>,
    /// Cache entries for the applications with nothing to do.
    pub tried: PlanCache,
    /// The decisions' inputs; `None` without decisions.
    pub grounds: Option<Arc<Grounds>>,
    /// Pending slots that fit nowhere.
    pub unplaced: Vec<Slot>,
    /// The applications with such slots, or with ones that must leave, that pending pods may help.
    pub stuck: BTreeSet<AppName>,
}

impl Part {
    /// Leaves the binds after the first `most` commands to the next pass, so that one large application delays no
    /// other. Binds are ordered so that each prefix is valid; a plan of moves stays whole.
    pub fn postpone_binds(&mut self, most: usize) {
        let is_bind = |it: &Command| matches!(it, Command::Bind(_));
        let has_moves = self
            .commands
            .iter()
            .any(|it| matches!(it, Command::PlanMoves(_)));
        if !has_moves && self.commands.iter().skip(most).all(is_bind) {
            self.commands.truncate(most);
        }
    }

    /// Stamps every decision with the hash of its grounds.
    pub fn name_grounds(&mut self, hash: &str) {
        let hash: Atom = hash.into();
        for decision in self.commands.iter_mut().filter_map(decision) {
            decision.grounds = Some(hash.clone());
        }
    }
}

pub(super) fn decision(command: &mut Command) -> Option<&mut Decision> {
    match command {
        Command::Bind(bind) => Some(&mut bind.decision),
        Command::StartMigration(start) => start.decision.as_mut(),
        _ => None,
    }
}

/// The work and inputs for one part of a plan, copied so that the Knowledge Base can advance meanwhile. Building it is
/// linear in the slots.
#[derive(Debug)]
pub struct Draft {
    /// `None` where nothing is to be placed.
    copy: Option<(KnowledgeBase, PlacementState)>,
    inputs: Inputs,
    now_ms: u64,
    pub(super) restless: PlanBacklog,
}

impl Draft {
    /// [`Draft::measured`] by the declared figures alone.
    #[must_use]
    pub fn of(
        state: (&KnowledgeBase, &Inputs, u64),
        tried: &PlanCache,
        from: Option<&AppName>,
    ) -> Self {
        Self::measured(state, &Measurements::default(), tried, from)
    }

    /// Collects one part, starting at application `from`, in the order of priority and name. Skips idle applications
    /// and cached attempts.
    #[must_use]
    pub fn measured(
        (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
        measurements: &Measurements,
        tried: &PlanCache,
        from: Option<&AppName>,
    ) -> Self {
        let state = (kb, inputs, now_ms.max(kb.meta().log_time_ms()).min(LAST));
        let backlog = PlanBacklog::scan(state, (tried, measurements), from, Limits::PART);
        Self::for_backlog(state, measurements, backlog)
    }

    pub(super) fn for_backlog(
        (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
        measurements: &Measurements,
        restless: PlanBacklog,
    ) -> Self {
        let copy = || {
            let applications = Vec::from_iter(restless.wants.iter().map(|(app, ..)| app));
            let extent = clusters_in_reach(kb, &applications, measurements);
            let excerpt = kb.excerpt_within(applications.iter().copied(), &extent);
            let places = PlacementState::within(kb, now_ms, &applications, measurements, extent);
            (excerpt, places.with_growth(kb, now_ms, restless.growth))
        };
        Self {
            copy: (!restless.wants.is_empty()).then(copy),
            inputs: *inputs,
            now_ms,
            restless,
        }
    }

    /// Places applications in turn, checking `is_enough` after each.
    #[must_use]
    pub fn place(self, is_enough: impl FnMut() -> bool) -> Part {
        self.place_until(None, is_enough)
    }

    /// The result is void if `interrupt` has fired.
    pub(super) fn place_until(
        self,
        interrupt: Option<Interrupt>,
        is_enough: impl FnMut() -> bool,
    ) -> Part {
        let Some((kb, places)) = self.copy else {
            return Part {
                next: self.restless.next,
                tried: self.restless.tried,
                ..Part::default()
            };
        };
        let view = View::on_top_of(places, &kb, self.now_ms).until(interrupt);
        self.restless.place(view, (&kb, &self.inputs), is_enough)
    }
}
