//! Formats a plan: a summary, each application's instances and diff, and the totals.

use control_api::http::{
    ApplyResult, FieldChange, InstanceAction, InstanceChange, Plan, PlannedApplication, Totals,
};

use super::{
    refusals,
    table::{or_dash, table},
    units::{rounded, signed},
};
use crate::output::Format;

/// Formats the output of `weft plan`.
pub(crate) fn planned(plan: &Plan, format: Format) -> String {
    let is_quiet = |it: &PlannedApplication| {
        it.result == ApplyResult::Unchanged
            && it.diff.is_empty()
            && it.instances.is_empty()
            && it.fleet.as_ref().is_none_or(|it| it.leaving.is_empty())
    };
    if plan.pending == 0 && plan.failed_updates == 0 && plan.applications.iter().all(is_quiet) {
        return match (plan.is_complete, plan.warnings.is_empty()) {
            (true, true) => "No changes: every instance stays where it is.",
            (true, false) => "No changes for now, but see the warnings.",
            (false, _) => "No changes were found before the time ran out.",
        }
        .to_owned();
    }
    let has_only_fleets = plan.applications.iter().all(|it| it.fleet.is_some());
    let mut blocks = Vec::from_iter((!has_only_fleets).then(|| summary(plan)));
    for it in plan.applications.iter().filter(|it| !is_quiet(it)) {
        let mut lines = application(it, format);
        if plan.applications.len() > 1 {
            lines.push(format!("  {}", totals_in_line(&it.before, &it.after)));
        }
        blocks.push(lines.join("\n"));
    }
    blocks.push(totals(&plan.before, &plan.after));
    blocks.extend(has_only_fleets.then(|| "Nothing was changed.".to_owned()));
    blocks.join("\n\n")
}

fn application(it: &PlannedApplication, format: Format) -> Vec<String> {
    let name = &it.name;
    let mut lines = vec![match it.result {
        ApplyResult::Created => format!("+ {name} would be created"),
        ApplyResult::Configured => format!("~ {name} would be configured"),
        ApplyResult::Unchanged => format!("= {name} keeps its goal"),
    }];
    lines.extend(
        it.fleet
            .iter()
            .flat_map(|it| super::fleet::preview(name, it)),
    );
    let within = format!("{name}/");
    for change in &it.instances {
        let slot = change.slot.strip_prefix(&within).unwrap_or(&change.slot);
        lines.push(instance(slot, change));
        let refused = change.refusals.iter().map(|(name, why)| (&**name, &**why));
        lines.extend(
            refusals::lines(refused)
                .iter()
                .map(|it| format!("      {it}")),
        );
    }
    // The diff of a new application only repeats its file.
    if !it.diff.is_empty() && (it.result != ApplyResult::Created || format == Format::Wide) {
        lines.push("  Its goal changes:".to_owned());
        lines.extend(it.diff.iter().map(field));
    }
    lines
}

fn field(change: &FieldChange) -> String {
    let path = &change.path;
    match (&change.before, &change.after) {
        (Some(before), Some(after)) => format!("    ~ {path}: {before} => {after}"),
        (None, Some(after)) => format!("    + {path}: {after}"),
        (Some(before), None) => format!("    - {path}: {before}"),
        (None, None) => format!("    ~ {path}"),
    }
}

fn instance(slot: &str, change: &InstanceChange) -> String {
    let at = |word: &str, cluster: Option<&str>| {
        cluster.map_or_else(String::new, |cluster| format!(" {word} {cluster}"))
    };
    let (from, to) = (change.from.as_deref(), change.to.as_deref());
    let (sign, deed) = match change.action {
        InstanceAction::Start => ('+', format!("starts{}", at("in", to))),
        InstanceAction::Move => ('>', format!("moves{}{}", at("from", from), at("to", to))),
        InstanceAction::Replace => ('~', format!("is replaced{}", at("in", to))),
        InstanceAction::Stop => ('-', format!("stops{}", at("in", from))),
        InstanceAction::Pending => ('!', format!("stays pending{}", at("after leaving", from))),
    };
    match change.reason.as_str() {
        "" => format!("  {sign} {slot} {deed}"),
        reason => format!("  {sign} {slot} {deed}: {reason}"),
    }
}

/// Each total with its unit and the decimal places of the API's figure.
fn figures(totals: &Totals) -> [(&'static str, u32, Option<u64>); 5] {
    [
        ("instances", 0, Some(totals.instances.into())),
        ("EUR/h", 6, Some(totals.cost_ueur_h)),
        ("gCO2e/h", 3, Some(totals.carbon_mg_h)),
        ("W", 3, Some(totals.power_mw)),
        ("ms a call", 3, totals.rtt_us),
    ]
}

/// Unit, before, after and change.
fn compared(before: &Totals, after: &Totals) -> impl Iterator<Item = [String; 4]> + use<> {
    let pairs = figures(before).into_iter().zip(figures(after));
    pairs.map(|((unit, places, before), (_, _, after))| {
        let change = before.zip(after);
        let change = change.map(|(before, after)| i128::from(after) - i128::from(before));
        [
            unit.to_owned(),
            or_dash(before.map(|it| rounded(it, places))),
            or_dash(after.map(|it| rounded(it, places))),
            or_dash(change.map(|it| signed(it, places))),
        ]
    })
}

fn totals(before: &Totals, after: &Totals) -> String {
    let header = ["TOTAL", "BEFORE", "AFTER", "CHANGE"];
    table(&header, compared(before, after).map(Vec::from))
}

fn totals_in_line(before: &Totals, after: &Totals) -> String {
    let parts = compared(before, after).skip(1);
    let parts = parts.map(|[unit, before, after, _]| format!("{before} => {after} {unit}"));
    parts.collect::<Vec<_>>().join(", ")
}

fn summary(plan: &Plan) -> String {
    let count = |action| {
        let all = plan.applications.iter().flat_map(|it| &it.instances);
        all.filter(|it| it.action == action).count()
    };
    let unchanged: u64 = plan
        .applications
        .iter()
        .map(|it| u64::from(it.unchanged))
        .sum();
    format!(
        "{}: {} to start, {} to move, {} to replace, {} to stop, {} pending, {unchanged} unchanged. Nothing was changed.",
        if plan.is_complete {
            "Plan"
        } else {
            "Incomplete plan"
        },
        count(InstanceAction::Start),
        count(InstanceAction::Move),
        count(InstanceAction::Replace),
        count(InstanceAction::Stop),
        plan.pending,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn plan(result: &str, diff: Value, instances: Value, pending: u32) -> Plan {
        let before = json!({ "instances": 3, "cost_ueur_h": 120_000, "carbon_mg_h": 9_000, "power_mw": 30_000, "rtt_us": null });
        let after = json!({ "instances": 3, "cost_ueur_h": 90_500, "carbon_mg_h": 12_000, "power_mw": 30_000, "rtt_us": 12_340 });
        let application = json!({
            "name": "shop/one", "result": result, "diff": diff, "instances": instances, "unchanged": 1,
            "before": before, "after": after,
        });
        let plan = json!({
            "applications": [application], "before": before, "after": after, "pending": pending,
            "is_complete": true, "lacks_measurements": false, "index": 7,
        });
        serde_json::from_value(plan).unwrap()
    }

    #[test]
    fn a_plan_has_a_summary_the_instances_the_diff_and_the_totals() {
        let diff = json!([
            { "path": "services.web.replicas", "before": "2", "after": "4" },
            { "path": "links.web->db.rate", "before": null, "after": "10" },
            { "path": "services.old.replicas", "before": "1", "after": null },
        ]);
        let instances = json!([
            { "slot": "shop/one/old#0", "action": "stop", "from": "edge", "to": null, "reason": "" },
            { "slot": "shop/one/web#1", "action": "move", "from": "edge", "to": "fog", "reason": "its cluster is lost" },
            { "slot": "shop/one/web#2", "action": "start", "from": null, "to": "fog", "reason": "it is new" },
            { "slot": "shop/one/web#3", "action": "pending", "from": null, "to": null, "reason": "no cluster takes it",
              "refusals": { "edge": ["lost"], "fog": ["cpu 500m > 200m free"] } },
        ]);
        let text = planned(&plan("configured", diff, instances, 1), Format::Table);
        let blocks: Vec<_> = text.split("\n\n").collect();
        assert_eq!(
            blocks[1],
            "~ shop/one would be configured
  - old#0 stops in edge
  > web#1 moves from edge to fog: its cluster is lost
  + web#2 starts in fog: it is new
  ! web#3 stays pending: no cluster takes it
      edge: lost
      fog: cpu 500m > 200m free
  Its goal changes:
    ~ services.web.replicas: 2 => 4
    + links.web->db.rate: 10
    - services.old.replicas: 1"
        );
        assert_eq!(
            blocks[2].split_whitespace().collect::<Vec<_>>().join(" "),
            "TOTAL BEFORE AFTER CHANGE instances 3 3 0 EUR/h 0.12 0.0905 -0.0295 gCO2e/h 9 12 +3 W 30 30 0 ms a call - 12.3 -"
        );
        assert_eq!(
            blocks[0],
            "Plan: 1 to start, 1 to move, 0 to replace, 1 to stop, 1 pending, 1 unchanged. Nothing was changed."
        );
    }

    #[test]
    fn the_fields_of_a_new_application_are_shown_only_on_request() {
        let diff = json!([{ "path": "services.web.replicas", "before": null, "after": "4" }]);
        let new = plan("created", diff, json!([]), 0);
        assert!(!planned(&new, Format::Table).contains("replicas"));
        assert!(planned(&new, Format::Wide).contains("replicas"));
    }

    #[test]
    fn only_a_complete_plan_promises_that_nothing_changes() {
        let mut quiet = plan("unchanged", json!([]), json!([]), 0);
        assert!(planned(&quiet, Format::Table).contains("every instance stays"));
        quiet.warnings.push("failover is paused".to_owned());
        assert!(planned(&quiet, Format::Table).contains("see the warnings"));
        quiet.is_complete = false;
        assert!(planned(&quiet, Format::Table).contains("the time ran out"));
        quiet.pending = 2;
        let text = planned(&quiet, Format::Table);
        assert!(
            text.contains("Incomplete plan") && text.contains("2 pending"),
            "{text}"
        );
    }
}
