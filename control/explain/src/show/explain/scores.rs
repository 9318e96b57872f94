//! The scores of a slot: at the time of its decision, with the inputs of that time, and now.

use std::collections::BTreeMap;

use control_model::placement::{Explanation, Grounds, Verdict};

use crate::show::{
    grounds,
    scores::{footprint, others, parts, term_names},
};

/// `known` has the grounds of the answer's decisions, by hash.
pub(super) fn lines(slot: &Explanation, known: &BTreeMap<String, Option<Grounds>>) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(decision) = &slot.decision {
        lines.push(format!(
            "decided for {} at score {} ({}); the application {}, at least {}",
            decision.cluster,
            parts(&decision.parts),
            term_names(", "),
            decision.objective,
            decision.lower_bound,
        ));
        lines.extend(others(decision).lines().map(|line| format!("  {line}")));
        match decision
            .grounds
            .as_ref()
            .and_then(|hash| known.get(&**hash))
        {
            Some(Some(then)) => {
                lines.push("based on the inputs at that time".to_owned());
                lines.extend(
                    grounds::lines(decision, then)
                        .iter()
                        .map(|line| format!("  {line}")),
                );
            }
            Some(None) => lines.push(
                "the inputs of this decision have expired: leads keep them for 24 hours, up to 64 MiB"
                    .to_owned(),
            ),
            None => {}
        }
    }
    if !slot.now.is_empty() {
        lines.push("now".to_owned());
    }
    for (cluster, verdict) in &slot.now {
        lines.push(match verdict {
            Verdict::Eligible(terms) => {
                let [money, carbon, rtt] = footprint(slot.footprints.get(cluster));
                let score = parts(terms);
                format!(
                    "  {cluster}: {money} EUR/h, {carbon} gCO2e/h, round trip {rtt}; score {score}"
                )
            }
            Verdict::Refused(reasons) => format!("  {cluster}: refused: {}", reasons.join(", ")),
        });
    }
    let wait = slot.rationale.as_ref().and_then(|it| it.wait);
    if let Some(wait) = wait.filter(|it| it.needed > 0) {
        lines.push(format!(
            "a move would lower the score by {}; the threshold for moving is {}",
            wait.gain, wait.needed
        ));
    }
    lines
}
