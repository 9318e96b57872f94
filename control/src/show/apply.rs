//! Formats the result of an apply: each slot's cluster, the objective's terms, and why other clusters lost.

use std::collections::BTreeMap;

use control_api::http::{ApplyResponse, ApplyResult};

use super::{
    scores::{footprint, others, parts, term_names},
    table::table,
};

/// Slots that are shown, of all applications together.
const MAX_ROWS: usize = 100;
/// Other clusters that are shown for one slot.
const MAX_OTHERS: usize = 10;

pub(crate) fn applied(answer: &ApplyResponse) -> String {
    let mut text = String::new();
    let score = format!("SCORE: {}", term_names(" ").to_uppercase());
    let header = [
        "SLOT", "CLUSTER", "EUR/h", "gCO2e/h", "RTT", &score, "OTHERS",
    ];
    let mut room = MAX_ROWS;
    for application in &answer.applications {
        let result = match application.result {
            ApplyResult::Created => "created",
            ApplyResult::Configured => "configured",
            ApplyResult::Unchanged => "unchanged",
        };
        let dry = if answer.dry_run { " (dry run)" } else { "" };
        text += &format!("{} {result}{dry}\n", application.name);
        if room == 0 {
            continue;
        }
        let rows = application.slots.iter().take(room).map(|slot| {
            let (parts, why) = match (&slot.cluster, &slot.decision) {
                (Some(_), Some(decision)) => (parts(&decision.parts), others(decision)),
                (Some(_), None) => ("-".to_owned(), String::new()),
                (None, _) => ("-".to_owned(), pending(&slot.pending)),
            };
            let cluster = slot.cluster.clone().unwrap_or_else(|| "pending".to_owned());
            let [money, carbon, rtt] = footprint(slot.footprint.as_ref());
            let why = slot.status.iter().cloned().chain([first_clusters(&why)]);
            let why = why.collect::<Vec<_>>().join("\n");
            vec![slot.slot.clone(), cluster, money, carbon, rtt, parts, why]
        });
        room -= rows.len();
        text += &table(&header, rows);
        text.push('\n');
    }
    let slots = answer.applications.iter().flat_map(|it| &it.slots);
    let hidden: Vec<_> = slots.skip(MAX_ROWS).collect();
    if !hidden.is_empty() {
        let pending = hidden.iter().filter(|it| it.cluster.is_none()).count();
        text += &format!(
            "and {} more slots, {pending} of them pending: -o json lists them",
            hidden.len()
        );
    }
    text.trim_end().to_owned()
}

/// Cuts a text of one line per cluster short.
fn first_clusters(text: &str) -> String {
    let lines: Vec<_> = text.lines().collect();
    match lines.split_at_checked(MAX_OTHERS) {
        Some((first, more @ [_, ..])) => {
            format!(
                "{}\nand {} more: weft explain",
                first.join("\n"),
                more.len()
            )
        }
        _ => text.to_owned(),
    }
}

fn pending(clusters: &BTreeMap<String, Vec<String>>) -> String {
    if clusters.is_empty() {
        return "there is no cluster: weft get clusters".to_owned();
    }
    let reasons = clusters
        .iter()
        .map(|(cluster, reasons)| format!("{cluster}: {}", reasons.join(", ")));
    reasons.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pending_slot_says_why_for_each_cluster() {
        let reasons = BTreeMap::from([
            ("edge".to_owned(), vec!["cpu 500m > 200m free".to_owned()]),
            (
                "fog".to_owned(),
                vec!["tier fog".to_owned(), "region de".to_owned()],
            ),
        ]);
        assert_eq!(
            pending(&reasons),
            "edge: cpu 500m > 200m free\nfog: tier fog, region de"
        );
        assert!(pending(&BTreeMap::new()).contains("no cluster"));
    }

    #[test]
    fn a_long_table_is_cut_short_and_says_what_it_leaves_out() {
        let reasons: BTreeMap<_, _> = (0..30).map(|n| (format!("c{n}"), ["lost"])).collect();
        let slots = vec![json!({ "slot": "a/b/c#0", "pending": reasons }); 70];
        let application = json!({ "name": "a/b", "result": "created", "slots": slots });
        let answer = json!({ "applications": vec![application; 3], "dry_run": true, "index": 1 });
        let text = applied(&serde_json::from_value(answer).unwrap());
        assert_eq!(text.matches("a/b created").count(), 3);
        assert_eq!(text.matches("a/b/c#0").count(), MAX_ROWS);
        assert_eq!(text.matches("and 20 more: weft explain").count(), MAX_ROWS);
        let end = "and 110 more slots, 110 of them pending: -o json lists them";
        assert!(text.ends_with(end), "{text}");
    }
}
