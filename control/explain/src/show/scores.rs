//! Formats the objective's terms, for `weft apply` and `weft explain -o wide`.

use control_model::placement::{Decision, Footprint, Lost, Parts};

use super::{
    refusals,
    table::or_dash,
    units::{eur, exact, rtt},
};

/// EUR per hour, grams per hour and milliseconds.
pub fn footprint(footprint: Option<&Footprint>) -> [String; 3] {
    [
        footprint.map(|it| eur(it.cost_ueur_h)),
        footprint.map(|it| exact(it.carbon_mg_h, 3)),
        footprint.and_then(|it| it.rtt_us).map(rtt),
    ]
    .map(or_dash)
}

pub fn term_names(separator: &str) -> String {
    let names = Parts::default().terms().map(|(name, _)| name);
    names.join(separator)
}

pub fn parts(parts: &Parts) -> String {
    let terms = parts.terms().map(|(_, term)| term.to_string());
    format!("{}: {}", parts.total(), terms.join(" "))
}

/// One line for each runner-up, followed by the refusals.
pub fn others(decision: &Decision) -> String {
    let (mut lines, mut refused) = (Vec::new(), Vec::new());
    for (cluster, lost) in &decision.others {
        match lost {
            Lost::Refused(reasons) => refused.push((cluster.as_str(), reasons.as_slice())),
            Lost::Dearer { by, .. } => lines.push(format!("{cluster}: its score is {by} higher")),
        }
    }
    lines.extend(refusals::lines(refused.into_iter()));
    lines.join("\n")
}

/// The next best cluster and the term in which it loses most, as in `fog costs more`.
pub fn runner_up(decision: &Decision) -> Option<String> {
    let eligible = decision
        .others
        .iter()
        .filter_map(|(cluster, lost)| match lost {
            Lost::Dearer { parts, by } => Some((*by, cluster, parts)),
            Lost::Refused(_) => None,
        });
    let (by, cluster, theirs) = eligible.min_by_key(|it| it.0)?;
    if by == 0 {
        return Some(format!("{cluster} is no worse"));
    }
    let own = &decision.parts;
    let losses = [
        (theirs.energy.saturating_sub(own.energy), "emits more"),
        (theirs.cost.saturating_sub(own.cost), "costs more"),
        (theirs.latency.saturating_sub(own.latency), "adds latency"),
        (
            theirs.performance.saturating_sub(own.performance),
            "is more crowded or less reliable",
        ),
    ];
    let (_, loss) = losses.into_iter().max()?;
    Some(format!("{cluster} {loss}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_runner_up_is_named_with_the_term_in_which_it_loses_most() {
        let dearer = |energy: u64, cost: u64| Lost::Dearer {
            parts: Parts {
                energy,
                cost,
                ..Parts::default()
            },
            by: energy + cost,
        };
        let others = [("cloud", dearer(9_000, 0)), ("fog", dearer(98, 3_000))];
        let decision = Decision {
            cluster: "edge".parse().unwrap(),
            parts: Parts::default(),
            others: others
                .into_iter()
                .map(|(name, lost)| (name.parse().unwrap(), lost))
                .collect(),
            objective: 0,
            lower_bound: 0,
            grounds: None,
            gain: None,
        };
        assert_eq!(runner_up(&decision).unwrap(), "fog costs more");
    }

    #[test]
    fn a_footprint_is_in_euros_grams_and_milliseconds() {
        let real = json!({ "cost_ueur_h": 21_000, "carbon_mg_h": 2_050, "rtt_us": 31_400 });
        let real: Footprint = serde_json::from_value(real).unwrap();
        assert_eq!(footprint(Some(&real)), ["0.021000", "2.050", "31.4 ms"]);
    }
}
