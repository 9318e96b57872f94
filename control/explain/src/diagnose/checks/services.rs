//! The conditions of services that are warnings or faults, and fleets that have stalled or wait for a user. The lead judges them.

use control_api::{
    fleet::FleetPhase,
    http::{ObjectKind, ObjectRef},
};

use super::{Finding, Findings, Inventory, Verdict};

pub(super) fn check(mesh: &Inventory<'_>, found: &mut Findings) {
    let Ok(problems) = &mesh.view.problems else {
        return found.not_checked(
            "the state of the instances could not be read",
            "see weft get bindings",
        );
    };
    for it in &problems.items {
        let service = it.name.split('#').next().unwrap_or_default();
        found.list.push(Finding {
            check: found.check,
            verdict: if it.is_fault {
                Verdict::Fault
            } else {
                Verdict::Warning
            },
            message: match &it.effect {
                Some(effect) => format!("{}, so {}", it.message, effect.text),
                None => it.message.clone(),
            },
            cause: it.cause.clone(),
            remedy: match it.code.as_str() {
                "rolled_back" => "correct the goal file and apply it again".to_owned(),
                "volume" => "weft get volumes shows each copy with its last use".to_owned(),
                "write_denied" => "lift the policy or limit that it names, or meet it".to_owned(),
                "not_measured" => "scale by autoscale.cpu instead".to_owned(),
                "misplaced" | "outdated" => {
                    format!("weft explain {service} shows where it can run")
                }
                _ if it.name == service => format!("weft explain {service} shows where it can run"),
                _ => format!("weft logs {service} shows its output"),
            },
            object: Some(ObjectRef {
                kind: ObjectKind::Service,
                name: it.name.clone(),
            }),
        });
    }
    for it in &mesh.view.fleets {
        let waits = matches!(it.phase, FleetPhase::Stalled | FleetPhase::Paused);
        let stall = waits.then_some(&it.message);
        let remedy = format!("weft rollout status {} shows its sites", it.name);
        for text in it.undone.iter().chain(stall) {
            found.warning(format!("fleet {}: {text}", it.name), &remedy);
            found.about(ObjectKind::Fleet, &it.name);
        }
    }
    if found.is_empty() {
        mesh.ok("no service crashes or lacks instances", found);
    }
}
