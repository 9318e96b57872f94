//! Formats a report for a terminal.

use std::iter::once;

use netmanager_api::table::PathState;

use super::report::{Check, Finding, Report, Verdict, milliseconds};
use crate::show::table::table;
use crate::show::units::counted;

/// The matrix of more clusters would not fit a terminal.
const MATRIX_CLUSTERS: usize = 8;
/// Findings that are shown per check and verdict.
const SHOWN: usize = 15;

pub fn text(report: &Report) -> String {
    let mut lines = Vec::new();
    for findings in report.findings.chunk_by(|a, b| a.check == b.check) {
        let check = findings[0].check;
        lines.push(check.name().to_owned());
        for alike in findings.chunk_by(|a, b| a.verdict == b.verdict) {
            section(alike, &mut lines);
        }
        if check == Check::Paths
            && !report.pairs.is_empty()
            && report.clusters.len() <= MATRIX_CLUSTERS
        {
            lines.extend(matrix(report).lines().map(|line| row("", line)));
        }
    }
    lines.push(format!(
        "\n{}, {}, {} not checked",
        counted(report.count(Verdict::Fault), "fault"),
        counted(report.count(Verdict::Warning), "warning"),
        report.count(Verdict::NotChecked),
    ));
    lines.join("\n")
}

fn row(label: &str, text: &str) -> String {
    format!("  {label:<13}{text}")
}

/// Appends findings of one verdict. Neighbours with the same remedy share its line.
fn section(findings: &[Finding], lines: &mut Vec<String>) {
    let (shown, rest) = findings.split_at(findings.len().min(SHOWN));
    for alike in shown.chunk_by(|a, b| a.remedy == b.remedy) {
        lines.extend(alike.iter().map(|it| row(it.verdict.name(), &it.text())));
        if !alike[0].remedy.is_empty() {
            lines.push(row("", &format!("-> {}", alike[0].remedy)));
        }
    }
    if let Some(next) = rest.first() {
        let more = format!("and {} more: -o json lists all", rest.len());
        lines.push(row(next.verdict.name(), &more));
    }
}

fn matrix(report: &Report) -> String {
    let cell = |first: &String, second: &String| {
        let clusters = [first.min(second), first.max(second)];
        let mut pairs = report.pairs.iter();
        let Some(pair) = pairs.find(|it| it.clusters.each_ref() == clusters) else {
            return if first == second { "-" } else { "?" }.to_owned();
        };
        match (pair.state, pair.rtt_us) {
            (PathState::Unreachable, _) => "UNREACHABLE".to_owned(),
            (state, None) => state.to_string(),
            (state, Some(us)) => format!("{state} {}", milliseconds(us)),
        }
    };
    let clusters = || report.clusters.iter();
    let header: Vec<_> = once("").chain(clusters().map(String::as_str)).collect();
    let rows = clusters().map(|first| {
        let cells = clusters().map(|second| cell(first, second));
        once(first.clone()).chain(cells).collect()
    });
    table(&header, rows)
}
