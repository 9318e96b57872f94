//! The demo's timestamped output and claims.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use serde::Serialize;
use serde_json::json;

/// The width of the output.
const COLUMNS: usize = 100;
/// A continued line begins below the text of a claim.
const INDENT: usize = 17;

/// Collects output lines and claims.
#[derive(Debug)]
pub(crate) struct Report {
    start: Instant,
    json: bool,
    transcript: Mutex<Transcript>,
}

#[derive(Debug, Default)]
struct Transcript {
    step: String,
    claims: Vec<Claim>,
    lines: Vec<String>,
    quiet: bool,
}

/// One thing that was claimed, and whether it held.
#[derive(Clone, Debug, Serialize)]
struct Claim {
    step: String,
    claim: String,
    held: bool,
    /// The figures, or what was seen instead.
    seen: String,
    at_ms: u64,
}

impl Report {
    pub(crate) fn new(json: bool) -> Self {
        Self {
            start: Instant::now(),
            json,
            transcript: Mutex::default(),
        }
    }

    /// Begins a step.
    pub(crate) fn step(&self, title: &str) {
        self.transcript().step = title.to_owned();
        self.say(&format!("--- {title}"));
    }

    /// Prints one line with the time since the start.
    pub(crate) fn say(&self, line: &str) {
        let line = format!("{:>6.1} s  {line}", self.start.elapsed().as_secs_f64());
        let line = line.lines().map(wrap).collect::<Vec<_>>().join("\n");
        let mut transcript = self.transcript();
        if !transcript.quiet {
            if self.json {
                eprintln!("{line}");
            } else {
                println!("{line}");
            }
        }
        transcript.lines.extend(line.lines().map(str::to_owned));
    }

    /// Claims something: `Ok` with the figures, or `Err` with what was seen instead.
    pub(crate) fn claim<T: ToString>(&self, claim: &str, seen: Result<T, String>) {
        let (held, seen) = match seen {
            Ok(figures) => (true, figures.to_string()),
            Err(instead) => (false, instead),
        };
        let sign = if held { "held  " } else { "FAILED" };
        let colon = if seen.is_empty() { "" } else { ": " };
        self.say(&format!("{sign} {claim}{colon}{seen}"));
        let at_ms = u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut transcript = self.transcript();
        let step = transcript.step.clone();
        transcript.claims.push(Claim {
            step,
            claim: claim.to_owned(),
            held,
            seen,
            at_ms,
        });
    }

    /// Claims something that holds unless checking it fails.
    pub(crate) fn check<T: ToString>(
        &self,
        claim: &str,
        check: impl FnOnce() -> anyhow::Result<T>,
    ) {
        self.claim(claim, check().map_err(|error| format!("{error:#}")));
    }

    /// The claims that did not hold.
    pub(crate) fn failed(&self) -> Vec<String> {
        let transcript = self.transcript();
        let failed = transcript.claims.iter().filter(|claim| !claim.held);
        failed.map(|claim| claim.claim.clone()).collect()
    }

    /// Prints the sum, as JSON where that was asked for.
    pub(crate) fn print(&self) {
        let transcript = self.transcript();
        let held = transcript.claims.iter().filter(|claim| claim.held).count();
        let took = self.start.elapsed();
        if self.json {
            let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
            println!(
                "{:#}",
                json!({ "claims": transcript.claims, "took_ms": took_ms })
            );
        } else {
            // Again, because logs may have pushed them off the screen.
            for it in transcript.claims.iter().filter(|claim| !claim.held) {
                println!("FAILED {}: {}", it.claim, it.seen);
            }
            let all = transcript.claims.len();
            println!("{held} of {all} claims held, {:.1} s", took.as_secs_f64());
        }
    }

    /// Whether lines are only kept, because something else draws the screen.
    pub(crate) fn set_quiet(&self, quiet: bool) {
        self.transcript().quiet = quiet;
    }

    /// The latest output lines.
    pub(crate) fn last(&self, count: usize) -> Vec<String> {
        let transcript = self.transcript();
        transcript.lines[transcript.lines.len().saturating_sub(count)..].to_vec()
    }

    fn transcript(&self) -> std::sync::MutexGuard<'_, Transcript> {
        self.transcript
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// Breaks a long line at spaces, by preference at the one between a claim and its figures.
fn wrap(line: &str) -> String {
    let Some((limit, _)) = line.char_indices().nth(COLUMNS) else {
        return line.to_owned();
    };
    let head = &line[..limit];
    let colon = head
        .find(": ")
        .map(|at| at + 1)
        .filter(|at| *at > 2 * INDENT);
    match colon.or_else(|| head.rfind(' ').filter(|at| *at > INDENT)) {
        Some(at) => {
            let rest = format!("{:INDENT$}{}", "", &line[at + 1..]);
            format!("{}\n{}", &line[..at], wrap(&rest))
        }
        None => line.to_owned(),
    }
}

/// A time as the demo prints it.
pub(crate) fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_line_is_wrapped_and_loses_no_word() {
        let line = format!("{}: {}", "a claim".repeat(7), "µs ".repeat(90));
        let wrapped = wrap(&line);
        assert!(wrapped.lines().all(|it| it.chars().count() <= COLUMNS));
        assert!(wrapped.split_whitespace().eq(line.split_whitespace()));
        let path = "/long".repeat(30);
        assert_eq!(wrap(&path), path);
    }

    #[test]
    fn a_claim_that_did_not_hold_is_named() {
        let report = Report::new(false);
        report.claim("water is wet", Ok("very"));
        report.claim("pigs fly", Err::<&str, _>("they walk".to_owned()));
        assert_eq!(report.failed(), ["pigs fly"]);
        assert!(report.last(1)[0].contains("FAILED pigs fly: they walk"));
    }
}
