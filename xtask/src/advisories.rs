//! `cargo xtask advisories`: the locked crates against RustSec's advisories, by cargo-audit.

use std::{
    path::{self, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::Value;

use crate::{build, conda, debian::cache};

const CARGO_AUDIT: &str = "cargo-audit=0.22.1";
const LOCK_FILES: [&str; 2] = ["Cargo.lock", "ebpf/Cargo.lock"];

#[derive(Debug, Args)]
pub(crate) struct AdvisoriesArgs {
    /// Reads this copy of RustSec's advisory-db instead of fetching it.
    #[arg(long, value_name = "DIR")]
    database: Option<PathBuf>,
}

pub(crate) fn run(args: &AdvisoriesArgs) -> Result<()> {
    let program = conda::program(CARGO_AUDIT, "cargo-audit")?;
    let database = match &args.database {
        Some(folder) => path::absolute(folder)?,
        None => cache("advisories")?.join("advisory-db"),
    };
    let mut vulnerabilities = 0;
    for file in LOCK_FILES {
        eprintln!("$ cargo audit --file {file}");
        let audited = Command::new(&program)
            .args(["audit", "--json", "--file", file, "--db"])
            .arg(&database)
            .args(args.database.is_some().then_some("--no-fetch"))
            .current_dir(build::root())
            .stderr(Stdio::inherit())
            .output()
            .context("failed to start cargo-audit")?;
        let findings = Findings::parse(&audited.stdout).with_context(|| {
            format!("{file} was not checked, because cargo-audit has read no advisories: let it reach RustSec's database, or name a copy with --database DIR")
        })?;
        for line in findings.warnings {
            println!("warning: {line}");
        }
        for line in &findings.vulnerabilities {
            println!("vulnerable: {line}");
        }
        let count = findings.vulnerabilities.len();
        println!(
            "{file}: {count} of {} advisories report a vulnerability",
            findings.advisories
        );
        ensure!(
            count > 0 || audited.status.success(),
            "cargo-audit: {}",
            audited.status
        );
        vulnerabilities += count;
    }
    ensure!(
        vulnerabilities == 0,
        "crates are vulnerable: update them, or list an advisory that does not apply under advisories.ignore in .cargo/audit.toml"
    );
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
struct Findings {
    /// The size of the database.
    advisories: u64,
    vulnerabilities: Vec<String>,
    /// Crates that are unmaintained, unsound or yanked.
    warnings: Vec<String>,
}

impl Findings {
    /// Reads cargo-audit's report. `None` if there is none or its database is empty: the exit code does not tell these from a verdict.
    fn parse(report: &[u8]) -> Option<Self> {
        let report: Value = serde_json::from_slice(report).ok()?;
        let advisories = report["database"]["advisory-count"].as_u64()?;
        let vulnerabilities = report["vulnerabilities"]["list"].as_array()?;
        let warnings = report["warnings"].as_object()?.values();
        let warnings = warnings.filter_map(Value::as_array).flatten();
        (advisories > 0).then(|| Self {
            advisories,
            vulnerabilities: vulnerabilities.iter().map(describe).collect(),
            warnings: warnings.map(describe).collect(),
        })
    }
}

fn describe(finding: &Value) -> String {
    let fields = [
        "/package/name",
        "/package/version",
        "/kind",
        "/advisory/id",
        "/advisory/title",
    ];
    let words = fields.iter().filter_map(|it| finding.pointer(it)?.as_str());
    Vec::from_iter(words).join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn report(advisories: u64) -> Vec<u8> {
        let package = json!({ "name": "a", "version": "1.0.0" });
        let advisory = json!({ "id": "RUSTSEC-2020-0001", "title": "Overflow" });
        let report = json!({
            "database": { "advisory-count": advisories },
            "vulnerabilities": { "list": [{ "package": package, "advisory": advisory }] },
            "warnings": { "yanked": [{ "kind": "yanked", "package": package, "advisory": null }] },
        });
        report.to_string().into_bytes()
    }

    #[test]
    fn a_finding_names_its_crate_and_its_advisory() {
        let findings = Findings::parse(&report(9)).unwrap();
        assert_eq!(
            findings.vulnerabilities,
            ["a 1.0.0 RUSTSEC-2020-0001 Overflow"]
        );
        assert_eq!(findings.warnings, ["a 1.0.0 yanked"]);
    }

    #[test]
    fn a_missing_or_empty_database_gives_no_verdict() {
        for report in [&b""[..], b"{}", &report(0)] {
            assert_eq!(Findings::parse(report), None);
        }
    }
}
