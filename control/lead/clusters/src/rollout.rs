//! The progress of an application's rollout, for the control API and for goals that clusters declare.

use std::collections::BTreeMap;

use control_api::rollout::{NAMED, Rollout, SlotState, WaitingSlot};
use control_core::{
    base::{AppState, Binding, KnowledgeBase},
    migration::State as Step,
    name::{AppName, Slot},
    placement::{Verdict, View},
    report::Phase,
};

pub fn rollout(base: &KnowledgeBase, name: &AppName, now_ms: u64) -> Option<Rollout> {
    let app = base.applications.get(name)?;
    let mut waiting = Vec::new();
    let mut wanted = 0;
    for (service, goal) in &app.spec.services {
        let service = name.service(service);
        wanted += goal.replicas;
        let slots = (0..goal.replicas).map(|instance| service.slot(instance));
        waiting.extend(slots.filter_map(|slot| Some((wait(base, app, &slot)?, slot))));
    }
    let updated = wanted - u32::try_from(waiting.len()).unwrap_or(wanted);
    // Stuck slots first; slots that only wait for their turn last.
    waiting.sort_by_key(|(wait, _)| (!wait.is_stuck, wait.state == SlotState::Outdated));
    waiting.truncate(NAMED);
    let mut verdicts = None;
    for (wait, slot) in &mut waiting {
        if matches!(
            wait.state,
            SlotState::Pending | SlotState::Refused | SlotState::Outdated
        ) {
            let view = verdicts.get_or_insert_with(|| View::new(base, now_ms));
            look_around(wait, view.verdicts(slot));
        }
    }
    Some(Rollout {
        name: name.to_string(),
        generation: app.generation,
        wanted,
        updated,
        waiting: waiting.into_iter().map(|(wait, _)| wait).collect(),
        index: base.index,
    })
}

/// The reason that a slot is not done; `None` if it is ready and up to date.
fn wait(base: &KnowledgeBase, app: &AppState, slot: &Slot) -> Option<WaitingSlot> {
    let service = base.services.get(&slot.service)?;
    let live = base.live(slot).map(|(_, binding)| binding);
    let is_current = |binding: &Binding| binding.template == service.template;
    let say = |state, binding: Option<&Binding>| WaitingSlot {
        slot: slot.to_string(),
        state,
        cluster: binding.map(|binding| binding.cluster.to_string()),
        reason: binding.map_or_else(String::new, |binding| binding.reason.to_string()),
        is_stuck: false,
    };
    if let Some(live) = live.filter(|live| is_current(live)) {
        return match live.phase {
            Phase::Ready | Phase::Completed => None,
            Phase::Starting => Some(say(SlotState::Starting, Some(live))),
            Phase::NotReady => Some(say(SlotState::NotReady, Some(live))),
            Phase::Refused => Some(say(SlotState::Refused, Some(live))),
            Phase::Stopped => Some(say(SlotState::Stopped, Some(live))),
        };
    }
    let migration = base.migrations.get(slot);
    let bindings = base.slots.get(slot);
    match migration {
        Some(migration) if migration.state.is_running() => {
            let target = bindings.and_then(|it| it.get(&migration.target));
            let mut wait = say(SlotState::Moving, target.map(|it| &**it));
            wait.cluster = Some(migration.to.to_string());
            Some(wait)
        }
        Some(migration)
            if migration.state == Step::RolledBack
                && migration.state_since_ms >= app.changed_ms =>
        {
            let refused = service.refused_by.get(&migration.to);
            Some(WaitingSlot {
                cluster: Some(migration.to.to_string()),
                reason: refused.map_or_else(String::new, |refused| refused.reason.clone()),
                is_stuck: true,
                ..say(SlotState::RolledBack, None)
            })
        }
        _ if live.is_some() => Some(say(SlotState::Outdated, live)),
        _ => Some(say(SlotState::Pending, None)),
    }
}

/// Marks a slot as stuck, with the reasons, if no cluster can take it.
fn look_around(wait: &mut WaitingSlot, verdicts: BTreeMap<control_core::name::Name, Verdict>) {
    let mut reasons = Vec::new();
    for (cluster, verdict) in verdicts {
        match verdict {
            Verdict::Refused(why) => reasons.push(format!("{cluster}: {}", why.join(", "))),
            Verdict::Eligible(_) => return,
        }
    }
    wait.is_stuck = true;
    wait.reason = match reasons.is_empty() {
        true => "there is no cluster: see weft get clusters".to_owned(),
        false => reasons.join("; "),
    };
}
