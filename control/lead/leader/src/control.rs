//! The control loop: on the leader, after every change and on every tick, proposes what the plan says.
//!
//! ```text
//!  replica --read--> follow-ups, draft --place--> a part of the plan --> log --apply--> replica
//!     '------------------- the next part, on what came of this one <--------------------'
//! ```
//!
//! The leases decide which clusters are lost, and control-planner's [`Planner`] does the rest. Placing a large mesh takes
//! longer than a lease, so it runs on the worker pool, on a copy, and in parts. The leases are watched meanwhile, and a
//! slot that must fail over interrupts the part. A plan that was refused entirely waits for the next tick, so that the
//! loop cannot spin.

use std::{
    collections::BTreeSet,
    mem,
    pin::pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use control_model::{feature::LEVEL, name::Slot, placement::Measurements};
use control_planner::plan::{self, Failover, Inputs, Optimisation, Part, Planner};
use control_raft::{Done, Replica, Roster, pieces};
use control_state::{command::Command, eligibility::Interrupt, meta::Mesh, mode::Mode};
use netmanager_api::beat;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::{
    Lead,
    ask::{Answer, Ask},
    lead::PlanProgress,
    leases::{failover, ready},
};

/// Planning interval while nothing changes.
const TICK: Duration = Duration::from_millis(250);
/// After so long without a change only long waits are open, and the interval grows to one of [`IDLE_TICKS`].
const IDLE_AFTER: Duration = Duration::from_secs(15);
const IDLE_TICKS: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(1)];
/// Bounds of the pause after a round. The pause is as long as the round, so that the leader keeps half its time for
/// changes, which are then planned together.
const REST: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(50)];
/// The limit of the further pause after a very long round.
const MAX_REST: Duration = Duration::from_secs(1);
/// Time budget of one part of a plan: short for waiting clients, long compared with a part's setup.
const PART: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Round {
    /// There is nothing to do, or not here.
    Quiet,
    /// The rest of the plan comes next.
    Begun,
    /// Something was changed.
    Progress,
    /// Nothing could be changed.
    Stuck,
}

/// A plan that is made in parts.
#[derive(Debug, Default)]
struct Pass {
    /// The applied index when the pass began.
    seen: u64,
    /// The last entry that the pass committed.
    done: u64,
    has_proposed: bool,
    has_changed: bool,
}

/// Runs until the task is dropped. `mesh` is proposed as the first command of a log that has none.
pub(crate) async fn run(lead: Arc<Lead>, mesh: Option<Mesh>) {
    let mut applied = lead.replica.watch();
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut alarm = Failover::Run;
    let mut begun: Option<Pass> = None;
    let mut planner = Planner::default();
    let mut log_time_ms = 0;
    let mut changed_at = Instant::now();
    loop {
        applied.mark_unchanged();
        // The planner's waits began before the log was rewound.
        if mem::replace(
            &mut log_time_ms,
            lead.replica.read(|base| base.meta().log_time_ms()),
        ) > log_time_ms
        {
            (planner, begun) = (Planner::default(), None);
        }
        let seen = lead.replica.applied();
        if begun.is_none() {
            planner.abandon_pass();
        }
        let mut pass = begun.take().unwrap_or(Pass {
            seen,
            done: seen,
            ..Pass::default()
        });
        let mut took = Duration::ZERO;
        let is_open = lead.rooms.borrow().closed.is_none();
        let round = if lead.leads() && lead.has_majority() && is_open {
            let started = Instant::now();
            let part = decide(&lead, mesh.as_ref(), &mut alarm, &mut planner).await;
            took = started.elapsed();
            lead.counters.planned(took);
            match part {
                Some(part) => carry_out(&lead, &mut pass, part, &planner).await,
                None => Round::Stuck,
            }
        } else {
            Round::Quiet
        };
        // Only a draft that reads all sites takes much longer than a part.
        let excess = took.saturating_sub(2 * PART).min(MAX_REST);
        let rest = sleep(took.clamp(REST[0], REST[1]) + excess);
        match round {
            Round::Begun => begun = Some(pass),
            Round::Stuck => {
                tick.tick().await;
                continue;
            }
            Round::Quiet | Round::Progress => {
                let is_idle = round == Round::Quiet && changed_at.elapsed() >= IDLE_AFTER;
                if let Some(at) = is_idle.then(|| idle_until(&lead)).flatten() {
                    tick.reset_at(at);
                }
                tokio::select! {
                    biased;
                    changed = applied.changed() => {
                        if changed.is_err() {
                            return;
                        }
                        changed_at = Instant::now();
                        if is_idle {
                            tick.reset();
                        }
                    }
                    _ = tick.tick() => {}
                }
            }
        }
        rest.await;
    }
}

/// The end of an idle leader's pause. It comes before any cluster's renewal is overdue, so that no loss is noticed later.
fn idle_until(lead: &Lead) -> Option<Instant> {
    let lease_ms = lead
        .replica
        .read(|base| Some(base.meta().mesh()?.lease_ms))?;
    let (lease, now) = (Duration::from_millis(lease_ms), Instant::now());
    // Agents renew three times in a lease, and a worker may take over after 45 % of it.
    let left = (lease * 9 / 20).saturating_sub(lead.leases().longest_silence(now));
    let mut beats = IDLE_TICKS.into_iter().map(beat::next);
    beats.find(|at| *at <= now + left && lead.leads())
}

/// Computes the next part of the plan; `None` on failure.
async fn decide(
    lead: &Lead,
    mesh: Option<&Mesh>,
    alarm: &mut Failover,
    planner: &mut Planner,
) -> Option<Part> {
    let lease_ms = lead.replica.read(|base| Some(base.meta().mesh()?.lease_ms));
    let Some(lease_ms) = lease_ms.filter(|_| lead.mode() != Mode::BelowFloor) else {
        return Some(Part {
            commands: first_entry(lead, mesh.filter(|_| lease_ms.is_none())).await,
            ..Part::default()
        });
    };
    let term = lead.group.see(|standing| standing.term());
    let is_due = lead.leases().are_due(term, Instant::now());
    if is_due {
        declare_lost(lead, lease_ms).await?;
    }
    if let Some(ends_ms) = lead.replica.read(|base| {
        base.recovery()
            .relearning_ends_ms(base.meta(), base.clusters(), base.declared())
    }) {
        *planner = Planner::default();
        return Some(Part {
            commands: Vec::from_iter((ends_ms <= lead.log_now_ms()).then_some(Command::Resume)),
            ..Part::default()
        });
    }
    // That reads all lost clusters, and only `declare_lost` adds any.
    if is_due {
        note(alarm, lead.replica.read(|base| failover(base, lease_ms)));
    }
    let (measurements, optimisation) = match lead.planning_measurements() {
        Some(measurements) => (measurements, Optimisation::Run),
        None => (lead.measurements(), Optimisation::Paused),
    };
    let inputs = Inputs {
        failover: *alarm,
        optimisation,
        deadlines: lead.leases().instance_deadlines(Instant::now()),
        ..Inputs::default()
    };
    let known = lost_slots(lead, &inputs);
    let is_overtaken = Arc::new(AtomicBool::new(false));
    let (replica, now_ms) = (lead.replica.clone(), lead.log_now_ms());
    let (grounds, flag) = (Arc::clone(&lead.grounds), Arc::clone(&is_overtaken));
    let mut taken = mem::take(planner);
    let mut planned = pin!(lead.workers.work(move || {
        let interrupt: Interrupt = Rc::new(move || flag.load(Relaxed));
        let state = (&inputs, now_ms, &*measurements);
        let mut part = next_part(&mut taken, &replica, state, &interrupt);
        grounds.name(&mut part);
        (taken, part)
    }));
    loop {
        tokio::select! {
            biased;
            done = &mut planned => {
                let (taken, part) = done?;
                *planner = taken;
                return Some(part);
            }
            () = sleep(TICK) => {}
        }
        // A stalled leader has heard neither leads nor agents: it keeps its plan, and declares nobody lost.
        if !lead.leads()
            || lead.has_majority() && declare_lost(lead, lease_ms).await.is_none()
            || !lost_slots(lead, &inputs).is_subset(&known)
        {
            is_overtaken.store(true, Relaxed);
        }
    }
}

/// Begins the log of `mesh` at the feature level of the leads that answer.
async fn first_entry(lead: &Lead, mesh: Option<&Mesh>) -> Vec<Command> {
    let Some(mesh) = mesh else {
        return Vec::new();
    };
    let abouts = lead.abouts(&Roster::of(&lead.group)).await.into_iter();
    let level = abouts
        .filter_map(|(_, it)| Some(it?.level))
        .fold(LEVEL, u32::min);
    vec![
        Command::InitMesh(mesh.clone()),
        Command::RaiseLevel { level },
    ]
}

/// Logs the loss of the clusters whose leases have expired; `None` on failure.
async fn declare_lost(lead: &Lead, lease_ms: u64) -> Option<()> {
    let term = lead.group.see(|standing| standing.term());
    let (ready, lease) = (lead.replica.read(ready), Duration::from_millis(lease_ms));
    let lost = lead.leases().expired(term, ready, lease, Instant::now());
    let lost = lost.into_iter().map(|(cluster, session)| {
        tracing::warn!(
            %cluster,
            help = "its instances fail over, except the members of fleets; read its agent's log, and check the agent's connection to the leads",
            "a cluster is lost: its lease expired without a heartbeat from its agent"
        );
        Command::Lost { cluster, session }
    });
    let lost: Vec<_> = lost.collect();
    if !lost.is_empty() {
        // Propose at once: the clusters might renew while the rest is planned.
        propose(lead, lost).await?;
    }
    Some(())
}

fn lost_slots(lead: &Lead, inputs: &Inputs) -> BTreeSet<Slot> {
    let now_ms = lead.log_now_ms();
    let slots = lead
        .replica
        .read(|base| plan::lost_slots((base, inputs, now_ms)));
    slots.into_iter().collect()
}

fn next_part(
    planner: &mut Planner,
    replica: &Replica,
    (inputs, now_ms, measurements): (&Inputs, u64, &Measurements),
    interrupt: &Interrupt,
) -> Part {
    // The replica is locked for the draft only, not for the placement.
    let step = replica.read_long(|base| planner.draft((base, inputs, now_ms), measurements));
    let end = Instant::now() + PART;
    planner.place(step, Some(interrupt), || Instant::now() >= end)
}

/// Proposes a part of a plan, piece by piece.
async fn carry_out(lead: &Lead, pass: &mut Pass, mut part: Part, planner: &Planner) -> Round {
    if !part.commands.is_empty() {
        let count = part.commands.len();
        tracing::debug!(count, "proposing the planner's commands to the Raft log");
        pass.has_proposed = true;
    }
    for command in &mut part.commands {
        match command {
            Command::StartTransfer(start) => {
                let Ok(key) = weft_lead_authority::random::<32>() else {
                    return Round::Stuck;
                };
                start.key = control_model::secret::Value::new(&key);
            }
            Command::DropMoves { slot, reason } => {
                tracing::info!(%slot, reason, "cancelling the planned migrations of an application's replicas");
            }
            Command::Preempt { slot, by, .. } => {
                tracing::info!(%slot, %by, "preempting an instance to make room for a replica with a higher priority");
            }
            _ => {}
        }
    }
    // The state machine refuses outdated decisions; the next round plans them again.
    for commands in pieces(part.commands) {
        let Some(done) = propose(lead, commands).await else {
            return Round::Stuck;
        };
        pass.has_changed |= done.outcomes.iter().any(Result::is_ok);
        pass.done = done.index;
    }
    if !planner.is_between_passes() {
        return Round::Begun;
    }
    lead.planned.send_replace(PlanProgress {
        seen: pass.seen,
        done: pass.done,
    });
    match (pass.has_proposed, pass.has_changed) {
        (false, _) => Round::Quiet,
        (true, true) => Round::Progress,
        (true, false) => Round::Stuck,
    }
}

/// Proposes what was decided here, if this lead still leads.
async fn propose(lead: &Lead, commands: Vec<Command>) -> Option<Done> {
    // A leader that was stalled has heard nobody meanwhile, but may still lead.
    lead.hear_majority().await;
    match lead.answer(Ask::Propose(commands.clone())).await {
        Ok(Answer::Done(done)) => {
            for (command, outcome) in commands.iter().zip(&done.outcomes) {
                if let Err(refusal) = outcome {
                    tracing::debug!(%refusal, ?command, "a command of the placement planner was rejected");
                }
            }
            Some(done)
        }
        Ok(_) => None,
        Err(error) => {
            tracing::warn!(
                %error,
                help = "normal around an election; if it repeats, run weft lead list --stale and weft diagnose",
                "failed to commit the leader's placement or failover decisions to the Raft log"
            );
            None
        }
    }
}

fn note(alarm: &mut Failover, now: Failover) {
    if (mem::replace(alarm, now) == Failover::Run) == (now == Failover::Run) {
        return;
    }
    match now {
        Failover::Paused { .. } => tracing::error!(
            help = "the leads may be the ones that are cut off: check their network; see operations/clusters.md",
            "failover is paused: more than a third of the clusters vanished within one lease; it resumes when they reconnect; for a cluster that is permanently gone, run weft cluster drain NAME"
        ),
        Failover::Run => {
            tracing::info!("failover resumed: replicas of lost clusters are rescheduled again")
        }
    }
}
