//! Formats the result of an apply: each slot's cluster, and why other clusters lost. `-o wide` has the scores.

use std::collections::BTreeMap;

use control_api::http::{ApplyResponse, ApplyResult};
use control_model::text::listed;

use super::{
    refusals,
    scores::{footprint, others, parts, runner_up, term_names},
    table::{or_dash, table},
};
use crate::output::Format;

/// Slots that are shown, of all applications together.
const MAX_ROWS: usize = 100;

pub(crate) fn applied(answer: &ApplyResponse, format: Format) -> String {
    let mut text = String::new();
    let score = format!("SCORE: {}", term_names(" ").to_uppercase());
    let mut header = vec!["SLOT", "CLUSTER", "EUR/h", "gCO2e/h", "RTT"];
    match format {
        Format::Wide => header.extend([score.as_str(), "OTHERS"]),
        _ => header.push("NEXT BEST"),
    }
    let mut room = MAX_ROWS;
    for application in &answer.applications {
        let result = match application.result {
            ApplyResult::Created => "created",
            ApplyResult::Configured => "configured",
            ApplyResult::Unchanged => "unchanged",
        };
        let dry = if answer.dry_run { " (dry run)" } else { "" };
        text += &format!("{} {result}{dry}\n", application.name);
        if let Some(fleet) = &application.fleet {
            text += &(super::fleet::preview(&application.name, fleet).join("\n") + "\n");
            continue;
        }
        if room == 0 {
            continue;
        }
        let mut rows = Vec::new();
        // The slots to which each note applies.
        let mut notes: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for slot in application.slots.iter().take(room) {
            let cluster = slot.cluster.clone().unwrap_or_else(|| "pending".to_owned());
            let mut row = vec![slot.slot.clone(), cluster];
            row.extend(footprint(slot.footprint.as_ref()));
            let decision = slot.decision.as_ref().filter(|_| slot.cluster.is_some());
            match (decision, format) {
                (Some(it), Format::Wide) => row.extend([parts(&it.parts), others(it)]),
                (Some(it), _) => row.push(or_dash(runner_up(it))),
                (None, _) => row.push("-".to_owned()),
            }
            rows.push(row);
            let why = slot.cluster.is_none().then(|| pending(&slot.pending));
            for note in slot.status.iter().cloned().chain(why) {
                notes.entry(note).or_default().push(slot.slot.as_str());
            }
        }
        for (note, slots) in notes {
            text += &format!("{}: {note}\n", listed(slots.into_iter()));
        }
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

fn pending(clusters: &BTreeMap<String, Vec<String>>) -> String {
    if clusters.is_empty() {
        return "there is no cluster: weft get clusters".to_owned();
    }
    let refused = clusters.iter().map(|(name, why)| (&**name, &**why));
    format!(
        "pending for these reasons:\n  {}",
        refusals::lines(refused).join("\n  ")
    )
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
            "pending for these reasons:\n  edge: cpu 500m > 200m free\n  fog: region de, tier fog"
        );
        assert!(pending(&BTreeMap::new()).contains("no cluster"));
    }

    #[test]
    fn a_long_table_is_cut_short_and_says_what_it_leaves_out() {
        let reasons: BTreeMap<_, _> = (0..30).map(|n| (format!("c{n}"), ["lost"])).collect();
        let slots = vec![json!({ "slot": "a/b/c#0", "pending": reasons }); 70];
        let application = json!({ "name": "a/b", "result": "created", "slots": slots });
        let answer = json!({ "applications": vec![application; 3], "dry_run": true, "index": 1 });
        let text = applied(&serde_json::from_value(answer).unwrap(), Format::Table);
        assert_eq!(text.matches("a/b created").count(), 3);
        assert_eq!(text.matches("\n a/b/c#0").count(), MAX_ROWS);
        assert_eq!(text.matches("and 20 more: lost").count(), 2);
        let end = "and 110 more slots, 110 of them pending: -o json lists them";
        assert!(text.ends_with(end), "{text}");
    }
}
