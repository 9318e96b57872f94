//! The oracle `verdict`: a wave passes on its calls only if they show that it works.
//!
//! It counts what the calls of a revision's processes really did since the wave began, and holds each verdict against that.

use std::collections::{BTreeMap, BTreeSet};

use control_state::fleets::Basis;

use super::{
    Announcement,
    calls::{Flaw, Flow},
    intent::CHECK,
    waves::WaveOracle,
};
use crate::{
    plant::ProcessView,
    users::{Checked, session::services},
};

/// The successful calls that a changed service needs, thousandths. The manual promises 400, of which an outage may fail some.
const ENOUGH: u64 = 200_000;
/// The harmed calls that no pass may overlook, thousandths. A link that goes or comes harms fewer while its caller is replaced.
const HARM: u64 = 150_000;

#[derive(Debug, Default)]
pub(super) struct VerdictOracle {
    /// The revision and the wave that `answered` and `harmed` are of.
    pub(super) wave: Option<(u64, u32)>,
    /// The successful calls that each service has taken, or has made if it has no port.
    answered: BTreeMap<String, u64>,
    /// The calls that the revision has harmed in the wave's own sites, and the last such flaw.
    harmed: (u64, Option<Flaw>),
    /// Each service with a version that has run anywhere; a check only if it succeeds.
    tried: BTreeSet<(String, String)>,
    /// True once all leads have been down together, which ends their figures from before the wave.
    pub(super) has_lost_figures: bool,
    pub(super) passes: u64,
}

impl VerdictOracle {
    pub(super) fn record(&mut self, waves: &WaveOracle, all: &[ProcessView], flows: &[Flow]) {
        for it in all
            .iter()
            .filter(|it| it.accepts || it.program.exits.is_some_and(|it| it.1 == 0))
        {
            let service = it.id.service.rsplit('/').next().unwrap_or_default();
            self.tried.extend(
                it.run
                    .env
                    .get("V")
                    .map(|it| (service.to_owned(), it.clone())),
            );
        }
        let rollout = waves.announced().rollout;
        if std::mem::replace(&mut self.wave, rollout) != rollout {
            (self.answered, self.harmed) = Default::default();
        }
        let Some((revision, wave)) = rollout else {
            return;
        };
        let is_promoted = waves
            .announced()
            .verdicts
            .iter()
            .any(|it| it.0.0 == revision && it.1.0 == Basis::User);
        for (process, entered) in waves.processes_of(revision) {
            for flow in flows {
                let (takes, makes) = (
                    flow.backend.as_ref() == Some(&process.id),
                    flow.caller == process.id,
                );
                if takes || makes && process.service == "front" {
                    *self.answered.entry(process.service.clone()).or_default() += flow.answered;
                }
                let harmed = flow.harmed.filter(|it| match it.0 {
                    Flaw::Flaky | Flaw::Laggy => takes,
                    // The user has accepted that these calls have stopped.
                    Flaw::Mute => makes && !is_promoted,
                    Flaw::Unlinked => makes,
                });
                if let Some((flaw, calls)) =
                    harmed.filter(|_| entered == Some(wave) && waves.has_flaw(revision))
                {
                    self.harmed = (self.harmed.0 + calls, Some(flaw));
                }
            }
        }
    }

    /// `waves` has not yet taken the new announcement.
    pub(super) fn check(&mut self, waves: &WaveOracle, new: &Announcement) -> Checked {
        let old = waves.announced();
        let Some((number, wave)) = old.rollout else {
            return Ok(());
        };
        let [stable, revision] =
            [old.stable, number].map(|it| waves.revision(it).expect("it was announced"));
        let changed = services(&revision.spec).filter(|(name, it)| {
            stable
                .service(name)
                .is_none_or(|old| old["env"]["V"] != it["env"]["V"])
        });
        let changed = Vec::from_iter(changed.map(|it| it.0).filter(|it| *it != CHECK));
        let is_tried = |name: &str| {
            let version = revision
                .service(name)
                .and_then(|it| it["env"]["V"].as_str());
            version.is_some_and(|it| self.tried.contains(&(name.to_owned(), it.to_owned())))
        };
        let is_promoted = new
            .verdicts
            .iter()
            .any(|it| it.0.0 == number && it.1.0 == Basis::User);
        if let Some(name) = changed
            .iter()
            .find(|it| new.stable == number && !is_promoted && !is_tried(it))
        {
            return Err(format!(
                "verdict: revision {number} finishes, and no site has run its {name}"
            ));
        }
        let Some((basis, text)) = new
            .verdicts
            .get(&(number, wave))
            .filter(|_| !old.verdicts.contains_key(&(number, wave)))
        else {
            return Ok(());
        };
        // The standard is the stable revision, whose flaw may hide another.
        let has_standard = !waves.has_flaw(old.stable);
        let answered = |name: &str| self.answered.get(name).copied().unwrap_or(0);
        let untested = changed
            .iter()
            .find(|it| has_standard && answered(it) < ENOUGH);
        let objection = match (basis, self.harmed) {
            // Without earlier figures, a site whose calls have stopped looks like one without customers.
            (Basis::Readiness, (_, Some(Flaw::Mute))) if self.has_lost_figures => return Ok(()),
            // Without other sites too, nothing tells a slow revision from a slow service.
            (Basis::Readiness, (_, Some(Flaw::Laggy)))
                if self.has_lost_figures && text.contains("no earlier calls") =>
            {
                return Ok(());
            }
            (Basis::Check, _) if !is_tried(CHECK) => "its check has succeeded nowhere".to_owned(),
            (Basis::Calls | Basis::Check | Basis::Readiness, (calls, Some(flaw)))
                if has_standard && calls >= HARM =>
            {
                format!(
                    "it is {flaw:?}, which has harmed {} calls there",
                    calls / 1_000
                )
            }
            (Basis::Calls, _) if let Some(name) = untested => format!(
                "only {} calls of its {name} have succeeded",
                answered(name) / 1_000
            ),
            (Basis::Calls, _) if self.answered.values().sum::<u64>() < ENOUGH => {
                "hardly any call has succeeded".to_owned()
            }
            _ => {
                self.passes += u64::from(*basis == Basis::Calls);
                return Ok(());
            }
        };
        Err(format!(
            "verdict: wave {wave} of revision {number} passes, but {objection}: {text}"
        ))
    }
}
