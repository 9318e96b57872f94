//! Incremental planning: places a batch of applications at a time, on an excerpt of the state.

use std::{ops::Bound, sync::Arc};

use super::{
    Inputs,
    cache::{InputVersions, PlanCache},
    moves::place_application,
    wants::{PlacementNeeds, wants},
};
use crate::{
    base::{KnowledgeBase, LAST},
    command::Command,
    name::{AppName, Atom},
    placement::{Decision, Grounds, Interrupt, PlacementState, View},
};

/// Slots per part: about one log entry's worth.
const PART: usize = 256;
/// The limit on slots scanned per part, because the scan blocks applying the log.
const LOOKS: usize = 16_384;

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

fn decision(command: &mut Command) -> Option<&mut Decision> {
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
    /// Collects one part, starting at application `from`. Skips idle applications and cached attempts.
    #[must_use]
    pub fn of(
        (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
        tried: &PlanCache,
        from: Option<&AppName>,
    ) -> Self {
        let now_ms = now_ms.max(kb.log_time_ms).min(LAST);
        let restless = restless((kb, inputs, now_ms), tried, (from, PART, LOOKS));
        let copy = || {
            let applications = || restless.wants.iter().map(|(app, ..)| app);
            let places = PlacementState::around(kb, now_ms, applications());
            (kb.excerpt(applications()), places)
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

/// Applications with slots to place or move.
#[derive(Debug)]
pub(super) struct PlanBacklog {
    /// Each with the time (ms) until which its needs hold if nothing changes.
    pub(super) wants: Vec<(AppName, InputVersions, (PlacementNeeds, u64))>,
    /// The first application that was not scanned.
    pub(super) next: Option<AppName>,
    /// The others.
    tried: PlanCache,
}

impl PlanBacklog {
    pub(super) fn place(
        self,
        mut view: View<'_>,
        (kb, inputs): (&KnowledgeBase, &Inputs),
        mut is_enough: impl FnMut() -> bool,
    ) -> Part {
        let mut commands = Vec::new();
        let mut tried = self.tried;
        let mut wants = self.wants.into_iter();
        // A shared view prevents reserving the same capacity twice.
        for (app, when, (wanted, until_ms)) in wants.by_ref() {
            if let Some(state) = kb.applications.get(&app) {
                let wants = wanted.clone();
                let placed = place_application(&mut view, (kb, inputs), (&app, state), wants);
                if placed.is_empty() {
                    tried.note(app, when, (wanted, until_ms));
                }
                commands.extend(placed);
            }
            if is_enough() {
                break;
            }
        }
        let left = wants.next().map(|(app, ..)| app);
        let has_decided = commands.iter_mut().any(|it| decision(it).is_some());
        Part {
            commands,
            next: left.or(self.next),
            tried,
            grounds: has_decided.then(|| view.grounds().clone()),
        }
    }
}

/// Collects uncached applications starting at `from`, until enough slots are found or scanned.
pub(super) fn restless(
    (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
    tried: &PlanCache,
    (from, enough, looks): (Option<&AppName>, usize, usize),
) -> PlanBacklog {
    let from = from.map_or(Bound::Unbounded, Bound::Included);
    let mut applications = kb.applications.range((from, Bound::Unbounded));
    let mut all = Vec::new();
    let mut looked = PlanCache::default();
    let (mut slots, mut looked_at) = (0, 0);
    while slots < enough && looked_at < looks {
        let Some((app, state)) = applications.next() else {
            break;
        };
        let when = InputVersions::of((kb, inputs, now_ms), (app, state));
        if tried.knows(app, &when) {
            continue;
        }
        let replicas = state.spec.services.values().map(|it| it.replicas as usize);
        looked_at += replicas.sum::<usize>();
        let (wants, until_ms) = wants((kb, inputs, now_ms), (app, state));
        if wants.is_at_rest() {
            looked.rests(app, when, until_ms);
        } else if !tried.holds(app, &when, &wants) {
            slots += wants.len();
            all.push((app.clone(), when, (wants, until_ms)));
        }
    }
    let next = applications.next().map(|(app, _)| app.clone());
    PlanBacklog {
        wants: all,
        next,
        tried: looked,
    }
}
