//! The annotations by which kubectl promotes and aborts a fleet's rollout.
//!
//! Each names its point in the rollout, and stays on the object. Once that point is past it does nothing, however often a
//! GitOps tool or a new agent states it again.

use control_api::declared::{ABORT, PROMOTE, RolloutAnnotations};
use control_model::name::AppName;
use control_state::{
    apply::declarations::due_step,
    declared::{Declaration, Steering},
};

use super::Round;

/// Notes the step that is due. An error keeps the goal from being applied.
pub(super) fn compare(
    round: &mut Round<'_>,
    name: &AppName,
    written: &RolloutAnnotations,
) -> Result<(), String> {
    let Some(fleet) = round.base.fleets().get(name) else {
        return Ok(());
    };
    round.admit(&name.namespace)?;
    // An abort comes first, since promoting the last wave would finish the revision.
    let all = [(ABORT, &written.abort), (PROMOTE, &written.promote)];
    for (key, text) in all
        .into_iter()
        .filter_map(|(key, it)| Some((key, it.as_deref()?)))
    {
        let refusal = |problem: &str| format!("metadata.annotations: {key}={text:?} {problem}");
        let steering = parse(key, text).map_err(refusal)?;
        let (Steering::Abort { revision } | Steering::Promote { revision, .. }) = steering;
        // It may be left from an earlier fleet of that name, and would hit a revision that nobody meant.
        if revision > fleet.newest() {
            return Err(refusal(
                "names a revision that this fleet has not had: remove it",
            ));
        }
        if due_step(round.base, round.cluster, name, steering).is_some() {
            return round.propose(Declaration::Steer(name.clone(), steering));
        }
    }
    Ok(())
}

fn parse(key: &str, text: &str) -> Result<Steering, &'static str> {
    if key == ABORT {
        let revision = text
            .parse()
            .map_err(|_| "is not a revision: write its number")?;
        return Ok(Steering::Abort { revision });
    }
    let point = text.strip_suffix("/force");
    let promote = point
        .unwrap_or(text)
        .split_once('/')
        .and_then(|(revision, wave)| {
            Some(Steering::Promote {
                revision: revision.parse().ok()?,
                wave: wave.parse::<u32>().ok()?.checked_sub(1)?,
                is_forced: point.is_some(),
            })
        });
    promote.ok_or("is not a wave: write REVISION/WAVE, as in 3/1")
}

/// The end of the status message during a rollout: the commands that steer it now.
pub(super) fn commands(round: &Round<'_>, name: &AppName) -> Option<String> {
    let rollout = round.base.fleets().get(name)?.rollout.as_ref()?;
    let (revision, wave) = (rollout.revision, rollout.wave);
    let is_due = |steering| due_step(round.base, round.cluster, name, steering).is_some();
    let promote = |is_forced| Steering::Promote {
        revision,
        wave,
        is_forced,
    };
    let annotate = format!(
        "kubectl -n {} annotate --overwrite meshapp {}",
        name.namespace, name.name
    );
    let abort = format!("{ABORT}={revision} goes back");
    let point = format!("{PROMOTE}={revision}/{}", wave + 1);
    if is_due(promote(false)) {
        Some(format!("; {annotate} {point} goes on, and {abort}"))
    } else if is_due(promote(true)) {
        Some(format!(
            "; {annotate} {point}/force goes on without a verdict, and {abort}"
        ))
    } else {
        is_due(Steering::Abort { revision }).then(|| format!("; {annotate} {abort}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_annotation_names_its_revision_and_counts_waves_from_one() {
        let promote = |is_forced| {
            Ok(Steering::Promote {
                revision: 3,
                wave: 0,
                is_forced,
            })
        };
        assert_eq!(parse(PROMOTE, "3/1"), promote(false));
        assert_eq!(parse(PROMOTE, "3/1/force"), promote(true));
        assert_eq!(parse(ABORT, "3"), Ok(Steering::Abort { revision: 3 }));
        for text in ["", "true", "3", "3/0", "3/1/", "3/force", "-1/1"] {
            assert!(parse(PROMOTE, text).is_err(), "{text}");
        }
        assert!(parse(ABORT, "3/1").is_err());
    }
}
