//! The specs of Ginkgo's JSON report, and the verdict on them.

use std::{fmt, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::demo::{mesh::text, report::seconds};

/// The suite's specs of one label.
#[derive(Clone, Copy, Debug)]
pub(super) struct Group {
    pub(super) label: &'static str,
    /// The number of specs in v0.5.2.
    total: usize,
    /// The number that must hold.
    least: usize,
}

/// The optional specs for headless DNS may fail: they expect the pods' primary addresses.
pub(super) const GROUPS: [Group; 2] = [
    Group {
        label: "Required",
        total: 15,
        least: 15,
    },
    Group {
        label: "Optional",
        total: 13,
        least: 10,
    },
];

impl Group {
    /// Returns the sum; fails if too few hold, or if the suite has other specs than expected.
    pub(super) fn judge(self, specs: &[Spec]) -> Result<String> {
        let own = || specs.iter().filter(|it| it.label == self.label);
        let (held, ran) = (own().filter(|it| it.has_held()).count(), own().count());
        let Self { total, least, .. } = self;
        ensure!(ran == total, "{ran} ran, {total} expected; {held} held");
        ensure!(held >= least, "{held} of {total}, {least} wanted");
        Ok(format!("{held} of {total}"))
    }
}

/// A spec that was not skipped.
#[derive(Clone, Debug)]
pub(super) struct Spec {
    label: &'static str,
    title: String,
    /// Ginkgo's: `passed`, `failed`, `panicked`, `timedout`, ...
    state: String,
    took: Duration,
    /// The failure's message, on one line.
    failure: String,
}

impl Spec {
    pub(super) fn has_held(&self) -> bool {
        self.state == "passed"
    }
}

impl fmt::Display for Spec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (state, label, took) = (&self.state, self.label, seconds(self.took));
        write!(f, "{state:<6} {label} {took:>7}  {}", self.title)?;
        if !self.has_held() {
            write!(f, ": {:.300}", self.failure)?;
        }
        Ok(())
    }
}

/// Parses a report into its specs, the required ones first. A failed set-up is an error.
pub(super) fn parse(report: &str) -> Result<Vec<Spec>> {
    let report: Value = serde_json::from_str(report)?;
    let nodes = report[0]["SpecReports"].as_array();
    let mut specs = Vec::new();
    for node in nodes.context("the report has no specs")? {
        let (kind, state) = (text(node, "LeafNodeType"), text(node, "State"));
        let failure = words([text(&node["Failure"], "Message")]);
        if matches!(state, "skipped" | "pending") {
            continue;
        }
        if kind != "It" {
            ensure!(state == "passed", "the suite's {kind} {state}: {failure}");
            continue;
        }
        let containers = items(&node["ContainerHierarchyTexts"]).filter_map(Value::as_str);
        let title = words(containers.chain([text(node, "LeafNodeText")]));
        let inherited = items(&node["ContainerHierarchyLabels"]).flat_map(items);
        let mut labels = inherited.chain(items(&node["LeafNodeLabels"]));
        let group = labels.find_map(|it| GROUPS.into_iter().find(|group| *it == group.label));
        let group = group.with_context(|| format!("neither required nor optional: {title}"))?;
        specs.push(Spec {
            label: group.label,
            title,
            state: state.to_owned(),
            took: Duration::from_nanos(node["RunTime"].as_u64().unwrap_or_default()),
            failure,
        });
    }
    specs.sort_by(|a, b| b.label.cmp(a.label).then(a.title.cmp(&b.title)));
    Ok(specs)
}

/// Go writes an empty list as `null`.
fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn words<'a>(texts: impl IntoIterator<Item = &'a str>) -> String {
    Vec::from_iter(texts.into_iter().flat_map(str::split_whitespace)).join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parsed(nodes: &[Value]) -> Result<Vec<Spec>> {
        parse(&json!([{ "SpecReports": nodes }]).to_string())
    }

    fn spec(label: &str, state: &str) -> Value {
        json!({ "LeafNodeType": "It", "LeafNodeText": "works", "LeafNodeLabels": [label], "State": state, "RunTime": 1_500_000_000 })
    }

    #[test]
    fn a_spec_takes_its_label_and_title_from_its_containers_too() {
        let mut nested = spec("DNS", "failed");
        nested["ContainerHierarchyTexts"] = json!(["", "A lookup"]);
        nested["ContainerHierarchyLabels"] = json!([["Optional"], null]);
        nested["Failure"] = json!({ "Message": "Timed out.\n  No answer" });
        let set_up = json!({ "LeafNodeType": "BeforeSuite", "State": "passed" });
        let (passed, skipped) = (spec("Required", "passed"), spec("Required", "skipped"));
        let specs = parsed(&[set_up, nested, passed, skipped]).unwrap();
        assert_eq!(
            Vec::from_iter(specs.iter().map(Spec::to_string)),
            [
                "passed Required   1.5 s  works",
                "failed Optional   1.5 s  A lookup works: Timed out. No answer"
            ]
        );
    }

    #[test]
    fn a_failed_set_up_is_reported_in_its_own_words() {
        let set_up = json!({ "LeafNodeType": "BeforeSuite", "State": "failed", "Failure": { "Message": "no CRDs" } });
        let error = parsed(&[set_up]).unwrap_err().to_string();
        assert_eq!(error, "the suite's BeforeSuite failed: no CRDs");
    }

    #[test]
    fn all_required_specs_and_ten_optional_ones_must_hold() {
        let [required, optional] = GROUPS;
        for (group, passed, failed, want) in [
            (required, 15, 0, Ok("15 of 15")),
            (required, 14, 1, Err("14 of 15, 15 wanted")),
            (optional, 10, 3, Ok("10 of 13")),
            (optional, 9, 4, Err("9 of 13, 10 wanted")),
            (optional, 12, 0, Err("12 ran, 13 expected; 12 held")),
        ] {
            let mut nodes = vec![spec(group.label, "passed"); passed];
            nodes.extend(vec![spec(group.label, "failed"); failed]);
            let judged = group.judge(&parsed(&nodes).unwrap());
            let judged = judged.map_err(|error| error.to_string());
            assert_eq!(judged.as_deref().map_err(String::as_str), want);
        }
    }
}
