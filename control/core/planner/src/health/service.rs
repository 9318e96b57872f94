//! The condition of one service: that of its worst slot, with the failed calls that follow from it.

use control_model::{goal::Autoscale, name::ServiceName};
use control_state::{applications::AppState, query::slots};

use super::{
    Code, Condition, Judge, Readiness, Severity, SlotHealth, condition::worst, slot::SlotContext,
    trials::Pulls, waits::Waits,
};
use crate::measured::{Degradation, hides_requests};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceHealth {
    pub name: ServiceName,
    pub counts: Readiness,
    pub slots: Vec<SlotHealth>,
    /// The conditions that are no slot's: of an exported Service's pods, an undone update, or the calls.
    pub own: Vec<Condition>,
    /// The worst of all these.
    pub condition: Condition,
    /// The number of the slot that has this condition.
    pub instance: Option<u32>,
    /// The degradation that follows from it, which is then no condition of its own.
    pub effect: Option<Degradation>,
}

impl Judge<'_> {
    pub(super) fn service(
        &self,
        app: &AppState,
        name: ServiceName,
        waits: &mut Waits,
        pulls: Pulls,
    ) -> ServiceHealth {
        let context = SlotContext {
            app,
            counts: Readiness::of(self.kb, &name),
            trial_rules: self.trial_rules(app, &name, pulls),
        };
        let replicas = self
            .kb
            .applications()
            .goal(&name)
            .map_or(0, |it| it.replicas);
        let mut slots = Vec::from_iter((0..replicas).map(|it| {
            let slot = name.slot(it);
            let wait = waits.remove(&slot);
            self.slot(slot, wait, &context)
        }));
        let mut own = Vec::new();
        if replicas == 0 && context.counts.lacks_instances() {
            let cause = "see the pods of its Kubernetes Service";
            own.push(Condition::new(
                Code::NotReady,
                context.shortage(),
                None,
                cause,
            ));
        }
        if let Some(why) = app
            .failed
            .as_ref()
            .and_then(|it| it.reasons.get(&name.service))
        {
            let since_ms = self
                .kb
                .applications()
                .service(&name)
                .map(|it| it.versions.since_ms);
            own.push(Condition::new(
                Code::RolledBack,
                Severity::Warning,
                since_ms,
                why,
            ));
        }
        let calls = self.evidence.calls.and_then(|it| it.services.get(&name));
        let degraded = calls.and_then(|it| it.degraded.as_ref());
        let effect = degraded.and_then(|it| fold(it, &mut slots, &mut own));
        if calls
            .and_then(|it| it.responses)
            .is_some_and(hides_requests)
        {
            own.extend(
                self.kb
                    .applications()
                    .goal(&name)
                    .and_then(|it| unmeasured_target(it.autoscale?)),
            );
        }
        // A move reports its movers' failures itself.
        let is_mover = slots::activity(self.kb, &name.slot(0)).is_mover();
        let conditions = slots.iter_mut().map(|it| &mut it.condition).chain(&mut own);
        for it in conditions.filter(|it| it.needs_attention()) {
            let began_ms = || {
                self.evidence
                    .history
                    .began_ms
                    .get(&(&*name.to_string(), it.code.name()))
                    .copied()
            };
            it.since_ms = it.since_ms.or_else(began_ms);
            if is_mover {
                it.severity = Severity::Progressing;
            }
        }
        let of_slots = slots
            .iter()
            .map(|it| (Some(it.slot.instance), &it.condition));
        let all = of_slots.chain(own.iter().map(|it| (None, it)));
        let (instance, condition) = match worst(all, |it| it.1.severity) {
            Some((instance, it)) => (instance.filter(|_| it.severity > Severity::Ok), it.clone()),
            None => (None, Condition::new(Code::Healthy, Severity::Ok, None, "")),
        };
        ServiceHealth {
            name,
            counts: context.counts,
            slots,
            own,
            condition,
            instance,
            effect,
        }
    }
}

/// The warning for a service whose requests are not measured, if it scales by them.
fn unmeasured_target(goal: Autoscale) -> Option<Condition> {
    let targets = match (goal.calls_per_instance, goal.response_time) {
        (None, None) => return None,
        (Some(_), None) => "autoscale.callsPerInstance counts round trips",
        (None, Some(_)) => "autoscale.responseTime has no effect",
        (Some(_), Some(_)) => {
            "autoscale.callsPerInstance counts round trips and autoscale.responseTime has no effect"
        }
    };
    let cause = format!("{targets}, because requests in HTTP/2, gRPC and streams are not measured");
    Some(Condition::new(
        Code::NotMeasured,
        Severity::Warning,
        None,
        &cause,
    ))
}

/// Returns the degradation if a missing instance explains it, and makes that cause as severe. Otherwise it joins `own`.
fn fold(
    degraded: &Degradation,
    slots: &mut [SlotHealth],
    own: &mut Vec<Condition>,
) -> Option<Degradation> {
    let severity = match degraded {
        Degradation::FailingCalls(_) => Severity::Fault,
        Degradation::Ejected(..) | Degradation::KeptConnections(_) => Severity::Warning,
    };
    let concerns = |instance: Option<u32>| match degraded {
        Degradation::FailingCalls(_) => true,
        Degradation::Ejected(number, _) => instance == Some(*number),
        Degradation::KeptConnections(_) => false,
    };
    let of_slots = slots
        .iter_mut()
        .map(|it| (Some(it.slot.instance), &mut it.condition));
    let all = of_slots.chain(own.iter_mut().map(|it| (None, it)));
    let causes = all.filter(|(instance, it)| {
        concerns(*instance)
            && it.needs_attention()
            && matches!(
                it.code,
                Code::Volume | Code::CrashLoop | Code::NotReady | Code::ClusterLost | Code::Pending
            )
    });
    if let Some((_, cause)) = worst(causes, |it| it.1.severity) {
        cause.severity = cause.severity.max(severity);
        return Some(degraded.clone());
    }
    own.push(Condition::new(
        Code::Degraded,
        severity,
        None,
        &degraded.to_string(),
    ));
    None
}
