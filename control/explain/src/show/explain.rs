//! Formats `weft explain`: sentences for each slot, and with `-o wide` the scores behind them.

mod rationale;
mod scores;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use control_api::http::Explained;
use control_model::{
    placement::{Explanation, Footprint, Verdict},
    text::listed,
};

use super::{
    footprint::amounts,
    refusals,
    table::age,
    units::{counted, moment},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    Sentences,
    /// Also each cluster's score, now and at the time of the decision.
    Scores,
}

pub fn explained(answer: &Explained, detail: Detail) -> String {
    let mut blocks = Vec::from_iter(overview(answer));
    // The first slot of a service with a given text, which its other replicas refer to.
    let mut first = BTreeMap::new();
    for slot in &answer.slots {
        let head = match &slot.bound {
            Some(cluster) => format!("{} is bound to {cluster}", slot.slot),
            None => format!("{} is pending", slot.slot),
        };
        let lines = body(answer, slot, detail);
        let body: String = lines
            .iter()
            .flat_map(|line| ["\n  ", line.as_str()])
            .collect();
        let key = (&slot.slot.service, &slot.bound, body.clone());
        let like = *first.entry(key).or_insert(slot.slot.instance);
        blocks.push(match like == slot.slot.instance || body.is_empty() {
            true => head + body.as_str(),
            false => format!("{head}, for the same reasons as #{like}"),
        });
    }
    if answer.slots.is_empty() {
        blocks.push(format!("{} has no instances", answer.service));
    }
    blocks.extend(answer.warnings.iter().map(|it| format!("warning: {it}")));
    if answer.stale {
        blocks.push(format!(
            "({}: newer changes may be missing)",
            age(answer.age_ms)
        ));
    }
    blocks.join("\n\n")
}

/// The sum of an application. It is left out unless every slot was evaluated.
fn overview(answer: &Explained) -> Option<String> {
    let is_application = answer.service.matches('/').count() == 1;
    if !is_application || answer.slots.is_empty() || answer.slots.iter().any(|it| it.is_skipped) {
        return None;
    }
    let (mut sum, mut clusters) = (Footprint::default(), BTreeSet::new());
    let (mut placed, mut waiting) = (0, 0);
    for slot in &answer.slots {
        let (Some(cluster), Some(rationale)) = (&slot.bound, &slot.rationale) else {
            continue;
        };
        let it = slot.footprints.get(cluster).copied().unwrap_or_default();
        sum.cost_ueur_h = sum.cost_ueur_h.saturating_add(it.cost_ueur_h);
        sum.carbon_mg_h = sum.carbon_mg_h.saturating_add(it.carbon_mg_h);
        sum.power_mw = sum.power_mw.saturating_add(it.power_mw);
        clusters.insert(cluster.as_str());
        placed += 1;
        waiting += usize::from(rationale.wait.is_some());
    }
    let mut text = format!(
        "{} has {}",
        answer.service,
        counted(placed, "placed instance")
    );
    if placed > 0 {
        text += &format!(
            " in {}: together {}",
            listed(clusters.into_iter()),
            amounts(&sum)
        );
    }
    let pending = answer.slots.iter().filter(|it| it.bound.is_none()).count();
    Some(format!(
        "{text}.\nPending: {pending}. Not in their best cluster: {waiting}."
    ))
}

/// The lines about one slot. Sub-items begin with two spaces.
pub fn body(answer: &Explained, slot: &Explanation, detail: Detail) -> Vec<String> {
    if let Some(since_ms) = slot.offline_since_ms {
        let state = slot.status.as_deref().unwrap_or_default();
        return vec![
            format!(
                "Its site is offline since {} UTC; {state}.",
                moment(since_ms)
            ),
            "The site keeps what it runs, and catches up when it returns.".to_owned(),
        ];
    }
    let mut lines = Vec::from_iter(slot.status.clone());
    match (&slot.bound, &slot.rationale, answer.now_ms) {
        (Some(cluster), Some(it), Some(now_ms)) => {
            lines.extend(rationale::sentences(slot, cluster, it, now_ms));
        }
        _ => lines.extend(rationale::stay(slot)),
    }
    if slot.is_skipped {
        lines.push(
            "the clusters were not evaluated for this instance: the response reached its size or time limit"
                .to_owned(),
        );
    } else if slot.now.is_empty() {
        lines.push("there is no cluster: weft get clusters".to_owned());
    }
    lines.extend(match detail {
        Detail::Scores => scores::lines(slot, &answer.grounds),
        Detail::Sentences => other_clusters(slot),
    });
    lines
}

/// The clusters that refuse the slot, and those that would take a pending one.
fn other_clusters(slot: &Explanation) -> Vec<String> {
    let (mut refused, mut eligible) = (Vec::new(), Vec::new());
    for (cluster, verdict) in &slot.now {
        match verdict {
            Verdict::Eligible(_) => eligible.push(cluster.as_str()),
            // The sentences have this one.
            Verdict::Refused(_)
                if slot.rationale.is_some() && slot.bound.as_ref() == Some(cluster) => {}
            Verdict::Refused(reasons) => refused.push((cluster.as_str(), reasons.as_slice())),
        }
    }
    let mut lines = Vec::new();
    if slot.bound.is_none() && !eligible.is_empty() {
        lines.push(format!(
            "Its constraints hold in {}.",
            listed(eligible.into_iter())
        ));
    }
    if !refused.is_empty() {
        lines.push("It cannot run in:".to_owned());
        lines.extend(
            refusals::lines(refused.into_iter())
                .iter()
                .map(|it| format!("  {it}")),
        );
    }
    lines
}
