//! Formats the objective's terms, for `weft apply` and `weft explain -o wide`.

use control_model::placement::{Decision, Footprint, Lost, Parts};

use super::{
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

pub fn others(decision: &Decision) -> String {
    let lost = decision.others.iter().map(|(cluster, lost)| match lost {
        Lost::Refused(reasons) => format!("{cluster}: {}", reasons.join(", ")),
        Lost::Dearer { by, .. } => format!("{cluster}: score +{by}"),
    });
    lost.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_footprint_is_in_euros_grams_and_milliseconds() {
        let real = json!({ "cost_ueur_h": 21_000, "carbon_mg_h": 2_050, "rtt_us": 31_400 });
        let real: Footprint = serde_json::from_value(real).unwrap();
        assert_eq!(footprint(Some(&real)), ["0.021000", "2.050", "31.4 ms"]);
    }
}
