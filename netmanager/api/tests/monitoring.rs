//! Checks the queries of `examples/monitoring/` against `docs/metrics.md`, which each daemon's tests compare with its code.

use serde_json::Value;

const PAGE: &str = include_str!("../../../docs/metrics.md");
const ALERTS: &str = include_str!("../../../examples/monitoring/alerts.yaml");
const DASHBOARD: &str = include_str!("../../../examples/monitoring/dashboard.json");

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}

/// The words between each `open` and the next `close`.
fn enclosed<'a>(text: &'a str, open: &str, close: char) -> Vec<&'a str> {
    let parts = text.split(open).skip(1);
    parts
        .filter_map(|rest| rest.split(close).next())
        .flat_map(words)
        .collect()
}

/// The labels of a metric, if it exists.
fn labels_of(metric: &str) -> Option<Vec<&'static str>> {
    PAGE.split("\n## ").find_map(|section| {
        let mut labels = enclosed(section, "has the label `", '`');
        if let Some(family) = metric.strip_suffix("_bucket") {
            labels.push("le");
            return section
                .contains(&format!("| `{family}` | histogram |"))
                .then_some(labels);
        }
        let (_, row) = section.split_once(&format!("\n| `{metric}` |"))?;
        labels.extend(words(row.split('|').nth(1)?));
        Some(labels)
    })
}

/// Checks a query, and the labels that are `shown` of its result.
fn check(query: &str, shown: &[&str]) -> Result<(), String> {
    let unquoted: String = query.split('"').step_by(2).collect();
    let metrics: Vec<_> = words(&unquoted)
        .filter(|it| it.starts_with("weft_"))
        .collect();
    let first = metrics.first().ok_or("no metric")?;
    let grouped = enclosed(&unquoted, "by (", ')');
    for metric in &metrics {
        let labels = labels_of(metric).ok_or_else(|| format!("no metric {metric}"))?;
        let mut used = enclosed(&unquoted, &format!("{metric}{{"), '}');
        used.extend(enclosed(&unquoted, "on (", ')'));
        used.extend(enclosed(&unquoted, "ignoring (", ')'));
        // A result has the labels of its left operand.
        if metric == first {
            used.extend(grouped.iter().chain(shown));
        }
        if let Some(label) = used.iter().find(|it| !labels.contains(it)) {
            return Err(format!("no label {label}"));
        }
    }
    match shown
        .iter()
        .find(|it| !grouped.is_empty() && !grouped.contains(it))
    {
        Some(label) => Err(format!("not grouped by {label}")),
        None => Ok(()),
    }
}

#[test]
fn alerts_use_existing_metrics_and_labels() {
    let (_, rules) = ALERTS.split_once("expr: ").unwrap();
    for rule in rules.split("expr: ") {
        let (query, rest) = rule.split_once('\n').unwrap();
        assert_eq!(
            check(query, &enclosed(rest, "$labels.", ' ')),
            Ok(()),
            "{query}"
        );
    }
}

#[test]
fn the_dashboard_uses_existing_metrics_and_labels() {
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    for panel in panels.iter().filter(|it| it["type"] != "row") {
        for target in panel["targets"].as_array().unwrap() {
            let query = target["expr"].as_str().unwrap();
            let legend = target["legendFormat"].as_str().unwrap_or_default();
            assert_eq!(
                check(query, &enclosed(legend, "{{", '}')),
                Ok(()),
                "{query}"
            );
        }
    }
    let variables = dashboard["templating"]["list"].as_array().unwrap();
    for variable in variables.iter().filter(|it| it["type"] == "query") {
        let query = variable["query"].as_str().unwrap();
        assert_eq!(check(query, &enclosed(query, ",", ')')), Ok(()), "{query}");
    }
}

#[test]
fn unknown_metrics_and_labels_are_found() {
    for (query, error) in [
        ("up", "no metric"),
        ("weft_peer", "no metric weft_peer"),
        ("weft_peers_bucket", "no metric weft_peers_bucket"),
        ("weft_peers{state=\"a\",map=\"b\"}", "no label map"),
        ("sum by (lead) (weft_peers)", "no label lead"),
        ("weft_peers and on (state) weft_flows", "no label state"),
        ("weft_lead_term", "no label node"),
        ("sum by (state) (weft_peers)", "not grouped by node"),
    ] {
        assert_eq!(check(query, &["node"]), Err(error.to_owned()), "{query}");
    }
}
