//! Formats fleets.

use std::collections::BTreeMap;

use control_api::fleet::{Fleet, FleetPhase, FleetPreview, FleetSite};
use control_model::text::listed;
use weft_explain::fold::Folding;

use super::{
    Listed, Rows, or_dash, table,
    units::{counted, moment},
};

/// The sites that differ in nothing else share a row if there are more than this.
const FEW: usize = 3;

impl Rows for Fleet {
    const HEADER: &'static [&'static str] = &["NAME", "REVISION", "STATE", "WAVE", "SITES"];
    const IS_NAMESPACED: bool = true;

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.revision.to_string(),
            format!("{:?}", self.phase).to_lowercase(),
            or_dash(self.wave.map(|it| format!("{it} of {}", self.waves))),
            counts(self),
        ]
    }

    fn notes(&self) -> Vec<String> {
        let message = (self.phase != FleetPhase::Running).then_some(&self.message);
        let notes = self.undone.iter().chain(message);
        notes.map(|it| format!("{}: {it}", self.name)).collect()
    }
}

impl Listed for Fleet {}

fn counts(fleet: &Fleet) -> String {
    let states = fleet.counts.by_state().into_iter();
    let shown = states.filter(|(state, count)| *count > 0 || *state == "ready");
    Vec::from_iter(shown.map(|(state, count)| format!("{count} {state}"))).join(", ")
}

pub(crate) fn progress(fleet: &Fleet) -> String {
    let wave = fleet
        .wave
        .map(|it| format!(", wave {it} of {}", fleet.waves));
    let (name, revision, wave) = (&fleet.name, fleet.revision, wave.unwrap_or_default());
    format!("{name}: revision {revision}{wave}: {}", counts(fleet))
}

pub(crate) fn whole_status(fleet: &Fleet) -> String {
    status(fleet, fleet.sites.iter().map(|it| vec![it]).collect())
}

/// The exceptions come first.
pub(crate) fn folded_status(fleet: &Fleet) -> String {
    let (mut groups, folding) = (BTreeMap::<_, Vec<_>>::new(), Folding::default());
    for it in &fleet.sites {
        let reason = folding.pattern(&reason(it).replace(&it.cluster, ""));
        let key = (&it.state, it.revision, it.wave, reason);
        groups.entry(key).or_default().push(it);
    }
    let apart = groups.into_values().flat_map(|it| {
        Vec::from_iter(
            it.chunks(if it.len() > FEW { it.len() } else { 1 })
                .map(<[_]>::to_vec),
        )
    });
    let mut groups = Vec::from_iter(apart);
    groups.sort_by_key(|it| {
        (
            matches!(&*it[0].state, "ready" | "outdated"),
            it[0].wave.is_none(),
            it[0].wave,
        )
    });
    status(fleet, groups)
}

fn reason(site: &FleetSite) -> String {
    let offline = site
        .offline_since_ms
        .map(|it| format!("since {} UTC; it catches up when it returns", moment(it)));
    let pinned = site
        .pinned
        .then(|| "it is pinned until weft rollout release".to_owned());
    let own = Some(site.reason.clone()).filter(|it| !it.is_empty());
    Vec::from_iter([offline, own, pinned].into_iter().flatten()).join("; ")
}

fn status(fleet: &Fleet, groups: Vec<Vec<&FleetSite>>) -> String {
    let rows = groups.iter().map(|group| {
        let (first, others) = (group[0], group.len() - 1);
        let more = (others > 0).then(|| format!(" and {others} more"));
        vec![
            first.cluster.clone() + &more.unwrap_or_default(),
            first.state.clone(),
            or_dash(first.revision.map(|it| it.to_string())),
            or_dash(first.wave.map(|it| it.to_string())),
            or_dash(Some(reason(first)).filter(|it| !it.is_empty())),
        ]
    });
    let mut lines = vec![progress(fleet), fleet.message.clone(), String::new()];
    lines.extend([
        table(&["SITE", "STATE", "REVISION", "WAVE", "REASON"], rows),
        String::new(),
    ]);
    lines.push(revisions(fleet, 1));
    lines.join("\n")
}

/// Newest first. The first `detailed` ones have their verdicts.
pub(crate) fn revisions(fleet: &Fleet, detailed: usize) -> String {
    let mut lines = Vec::new();
    for (age, it) in fleet.revisions.iter().rev().enumerate() {
        let reason = it.reason.as_ref().map(|it| format!(": {it}"));
        let (state, reason) = (it.state.replace('_', " "), reason.unwrap_or_default());
        let (since, cause) = (
            moment(it.since_ms),
            it.cause.as_ref().map(|it| format!(", for {it}")),
        );
        lines.push(format!(
            "revision {} of {since} UTC{}: {state}{reason}",
            it.revision,
            cause.unwrap_or_default()
        ));
        let verdicts = it.verdicts.iter().filter(|_| age < detailed);
        lines.extend(verdicts.map(|it| format!("  wave {} {}", it.wave, it.text)));
    }
    lines.join("\n")
}

/// The lines of `weft plan` and `weft apply` on a fleet.
pub(super) fn preview(name: &str, fleet: &FleetPreview) -> Vec<String> {
    let sites = counted(fleet.sites as usize, "site");
    let new = (fleet.joining > 0).then(|| format!(", {} of them new", fleet.joining));
    let mut lines = vec![format!(
        "  revision {} for {sites}{}",
        fleet.revision,
        new.unwrap_or_default()
    )];
    if !fleet.waves.is_empty() {
        let sizes = Vec::from_iter(fleet.waves.iter().map(u32::to_string));
        lines.push(format!("  sites in each wave: {}", sizes.join(", ")));
    }
    if !fleet.leaving.is_empty() {
        let when = match fleet.needs_confirmation {
            true => format!(" once you confirm with weft rollout prune {name}"),
            false => String::new(),
        };
        lines.push(format!(
            "  stopping in {}{when}, keeping the volumes: {}",
            counted(fleet.leaving.len(), "site"),
            listed(fleet.leaving.iter().map(String::as_str))
        ));
    }
    lines
}
