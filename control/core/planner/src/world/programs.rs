//! Programs that misbehave or end, known by the first word of their command.

use control_model::{
    name::{InstanceId, Slot},
    report::{InstanceReport, Phase},
};
use control_state::{base::KnowledgeBase, bindings::Binding};

fn binding<'a>(kb: &'a KnowledgeBase, id: &InstanceId) -> Option<&'a Binding> {
    Some(kb.bindings().get(&Slot::of(id).ok()?)?.get(&id.epoch)?)
}

/// `missing` is installed nowhere.
pub(super) fn is_missing(kb: &KnowledgeBase, id: &InstanceId) -> bool {
    binding(kb, id).is_some_and(|it| {
        it.template
            .command
            .first()
            .is_some_and(|it| it == "missing")
    })
}

/// `crash` exits at once, `hang` never listens, `late` serves for 5 s of every 7, and `exit CODE` completes after 3 s.
pub(super) fn behave(kb: &KnowledgeBase, report: &mut InstanceReport, now_ms: u64) {
    let Some(binding) = binding(kb, &report.id).filter(|_| report.phase == Phase::Ready) else {
        return;
    };
    let age_s = (now_ms - binding.since_ms) / 1_000;
    let command: Vec<&str> = binding.template.command.iter().map(|it| &**it).collect();
    let (phase, code) = match command[..] {
        ["hang"] => return report.phase = Phase::Starting,
        ["crash"] => (Phase::NotReady, "1"),
        ["late"] if age_s % 7 >= 5 => (Phase::NotReady, "1"),
        ["exit", code] if age_s >= 3 => (Phase::Completed, code),
        _ => return,
    };
    (report.phase, report.reason) = (phase, format!("exited with code {code}"));
    if phase == Phase::Completed {
        (report.exit_code, report.endpoint) = (code.parse().ok(), None);
    }
}
