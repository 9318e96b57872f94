//! The leader's passes over the mesh. Each step takes the most urgent work that there is:
//!
//! 1. failover: the applications with slots in lost clusters;
//! 2. rescue: room for the slots that an earlier step could not place;
//! 3. pending pods for the slots that no rescue has helped;
//! 4. the next applications by priority and name.
//!
//! So a cluster that is lost in the middle of a pass waits for one step at most, and the pass then goes on.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
};

use control_model::{
    name::{AppName, Slot},
    placement::Measurements,
};
use control_state::{
    base::KnowledgeBase,
    command::{Batch, Command},
    eligibility::Interrupt,
    meta::LAST,
};

use super::{
    Draft, Inputs, Part, PlanCache,
    agenda::{Agenda, pause_ms},
    backlog::{Limits, PlanBacklog, lost_slots, rank},
    follow_up_with,
    rescue::{self, Rescue},
};

/// The failover attempts per slot and pass. A bind that is refused again and again must not starve the pass.
const ATTEMPTS: u8 = 3;
/// The most binds in one part: eight log entries, during which nothing else is planned.
const MAX_BINDS: usize = 2_048;

/// The position in a pass. It is local to the leader, and losing it only costs time.
#[derive(Debug, Default)]
pub struct Planner {
    tried: PlanCache,
    agenda: Agenda,
    /// The fleets' generations when they last needed nothing, and the time until which that is taken to hold.
    fleets_rest: (Vec<u64>, u64),
    scan: Scan,
    /// Failover attempts in this pass.
    attempts: BTreeMap<Slot, u8>,
    /// Slots that wait for a rescue, in groups of one application.
    unplaced: VecDeque<Vec<Slot>>,
    /// The applications that wait for pending pods.
    stuck: BTreeSet<AppName>,
    /// The applications that get optional searches; `None` for all.
    optimised: Option<BTreeSet<AppName>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Scan {
    #[default]
    BetweenPasses,
    /// It goes on with this application, or begins with the first.
    At(Option<AppName>),
    /// Only rescues and pending pods are left.
    Done,
}

/// One step's copy of its inputs, so that the Knowledge Base can advance during the search.
#[derive(Debug)]
pub struct Step {
    follow_up: Vec<Command>,
    work: Work,
}

#[derive(Debug)]
enum Work {
    Failover(Box<Draft>),
    Rescue(Option<Box<Rescue>>),
    PendingPods(Box<Draft>),
    Scan(Box<Draft>),
}

impl Planner {
    /// A planner that skips every other application while it needs nothing but an optional search.
    pub(crate) fn optimising_only(applications: BTreeSet<AppName>) -> Self {
        Self {
            optimised: Some(applications),
            ..Self::default()
        }
    }

    /// True before the first step, and after the last step of each pass.
    #[must_use]
    pub fn is_between_passes(&self) -> bool {
        self.scan == Scan::BetweenPasses
    }

    /// Makes the next step begin a new pass.
    pub fn abandon_pass(&mut self) {
        self.scan = Scan::BetweenPasses;
        self.attempts.clear();
        self.unplaced.clear();
        self.stuck.clear();
    }

    /// Chooses the next step. Only this reads the Knowledge Base, and of that what has changed or is under way.
    pub fn draft(
        &mut self,
        (kb, inputs, now_ms): (&KnowledgeBase, &Inputs, u64),
        measurements: &Measurements,
    ) -> Step {
        let now_ms = now_ms.max(kb.meta().log_time_ms()).min(LAST);
        let state = (kb, inputs, now_ms);
        if self.is_between_passes() {
            self.scan = Scan::At(None);
        }
        let work = match (self.failover(state, measurements), &self.scan) {
            (Some(draft), _) => Work::Failover(Box::new(draft)),
            (None, _) if self.unplaced.is_empty() && !self.stuck.is_empty() => {
                let backlog = PlanBacklog::stuck(state, measurements, &mem::take(&mut self.stuck));
                Work::PendingPods(Box::new(Draft::for_backlog(state, measurements, backlog)))
            }
            (None, Scan::At(from)) if self.unplaced.is_empty() => {
                self.agenda.refresh(state, measurements);
                let (known, open) = ((&mut self.tried, measurements), &mut self.agenda);
                let mut backlog = PlanBacklog::scan_agenda(state, known, (open, from.as_ref()));
                if let Some(optimised) = &self.optimised {
                    backlog.skip_choices(optimised);
                }
                Work::Scan(Box::new(Draft::for_backlog(state, measurements, backlog)))
            }
            (None, _) => Work::Rescue(self.rescue(state, measurements).map(Box::new)),
        };
        Step {
            follow_up: follow_up_with(state, self.follow_fleets(kb, now_ms)),
            work,
        }
    }

    /// That reads every site, so large fleets that have needed nothing get a pause.
    fn follow_fleets(&mut self, kb: &KnowledgeBase, now_ms: u64) -> Vec<Command> {
        let generations = Vec::from_iter(kb.fleets().values().map(|it| it.generation));
        if self.fleets_rest.0 == generations && now_ms < self.fleets_rest.1 {
            return Vec::new();
        }
        let commands = crate::fleets::follow(kb, now_ms);
        if commands.is_empty() {
            self.fleets_rest = (generations, now_ms + pause_ms(kb.clusters().len()));
        }
        commands
    }

    fn failover(
        &mut self,
        state: (&KnowledgeBase, &Inputs, u64),
        measurements: &Measurements,
    ) -> Option<Draft> {
        let mut lost = lost_slots(state);
        lost.retain(|slot| self.attempts.get(slot).is_none_or(|it| *it < ATTEMPTS));
        let known = (&self.tried, measurements);
        let backlog = PlanBacklog::failover(state, known, &lost, Limits::PART);
        let next = backlog.next.as_ref().map(|app| rank(state.0, app));
        for slot in lost {
            let app = slot.service.app();
            if next.is_none_or(|next| rank(state.0, &app) < next) {
                *self.attempts.entry(slot).or_default() += 1;
            }
        }
        let has_work = !backlog.wants.is_empty() || backlog.next.is_some();
        has_work.then(|| Draft::for_backlog(state, measurements, backlog))
    }

    /// Prepares the first waiting group for which others may have to give way.
    fn rescue(
        &mut self,
        state: (&KnowledgeBase, &Inputs, u64),
        measurements: &Measurements,
    ) -> Option<Rescue> {
        while let Some(slots) = self.unplaced.pop_front() {
            let slots = rescue::entitled(state, slots);
            if !slots.is_empty() {
                return Rescue::of(state, slots, measurements);
            }
        }
        None
    }

    /// Searches, and returns the commands to apply before the next step. `is_enough` may end the step after any
    /// application. If `interrupt` fires, the search is discarded, and is repeated after more urgent steps.
    pub fn place(
        &mut self,
        step: Step,
        interrupt: Option<&Interrupt>,
        is_enough: impl FnMut() -> bool,
    ) -> Part {
        let is_void = || interrupt.is_some_and(|fired| fired());
        let mut part = match step.work {
            Work::Failover(draft) => {
                let part = draft.place(|| false);
                let unplaced = part.unplaced.iter().map(|slot| (slot.clone(), ATTEMPTS));
                self.attempts.extend(unplaced);
                part
            }
            Work::Rescue(rescue) => {
                let commands = rescue.map(|it| it.commands(interrupt.cloned()));
                Part {
                    commands: commands.filter(|_| !is_void()).unwrap_or_default(),
                    ..Part::default()
                }
            }
            Work::PendingPods(draft) => Part {
                unplaced: Vec::new(),
                ..draft.place(|| false)
            },
            Work::Scan(draft) => {
                let part = draft.place_until(interrupt.cloned(), is_enough);
                if is_void() {
                    Part::default()
                } else {
                    let next = part.next.clone();
                    self.scan = next.map_or(Scan::Done, |app| Scan::At(Some(app)));
                    part
                }
            }
        };
        self.tried.extend(mem::take(&mut part.tried));
        self.unplaced.extend(rescue::groups(&part.unplaced));
        self.stuck.append(&mut part.stuck);
        if self.scan == Scan::Done && self.unplaced.is_empty() && self.stuck.is_empty() {
            self.abandon_pass();
        }
        part.postpone_binds(MAX_BINDS);
        part.commands.splice(0..0, step.follow_up);
        part
    }

    /// Runs a pass to its end or until `interrupt` fires, and applies each part to `kb`. Returns the accepted commands.
    pub fn pass(
        &mut self,
        kb: &mut KnowledgeBase,
        (inputs, now_ms): (&Inputs, u64),
        measurements: &Measurements,
        interrupt: Option<&Interrupt>,
    ) -> Vec<Command> {
        let mut accepted = Vec::new();
        kb.settle();
        loop {
            let step = self.draft((kb, inputs, now_ms), measurements);
            let part = self.place(step, interrupt, || false);
            accepted.extend(apply(kb, part.commands, now_ms));
            if self.is_between_passes() || interrupt.is_some_and(|fired| fired()) {
                return accepted;
            }
        }
    }
}

/// Applies one entry, and returns the accepted commands.
fn apply(kb: &mut KnowledgeBase, commands: Vec<Command>, now_ms: u64) -> Vec<Command> {
    if commands.is_empty() {
        return commands;
    }
    let batch = Batch {
        log_time_ms: now_ms,
        commands,
    };
    let outcomes = kb.apply(kb.meta().index() + 1, &batch);
    let all = batch.commands.into_iter().zip(outcomes);
    let accepted = all.filter(|(_, outcome)| outcome.is_ok());
    accepted.map(|(command, _)| command).collect()
}
