//! `weft lab run`: an experiment from a file, in a lab of its own. `docs/scenarios.md` describes the file.
//!
//! ```text
//!  document --check--> Scenario --runner--> Recording --claims--> Summary --report--> HTML, CSV, JSON
//! ```
//!
//! The runner drives the mesh only through the CLI, as a user would.

mod application;
mod check;
mod cli;
mod console;
mod document;
mod image;
mod load;
mod plots;
mod recording;
mod report;
mod runner;
#[cfg(test)]
mod tests;
mod verdicts;

use std::{fs, path::PathBuf, time::Duration};

use clap::Args;
use control_model::text::{printable, printable_json};
use serde_json::json;

use self::{check::Scenario, cli::Cli, console::Console};
use crate::{
    down,
    error::LabError,
    folder::Lab,
    interrupt,
    status::{self, Format},
    up,
};

/// The options of a scenario's run.
#[derive(Clone, Debug, Args)]
pub struct Run {
    /// The scenario file (docs/scenarios.md).
    scenario: PathBuf,
    /// The folder for the report and the CSV files; by default NAME-LAB in the current folder.
    #[arg(long, value_name = "DIR")]
    report: Option<PathBuf>,
    /// Only validate the scenario and its files; needs no root.
    #[arg(long, conflicts_with_all = ["keep", "ui", "report"])]
    pub(crate) dry_run: bool,
    /// Leave the lab up afterwards; with --ui, also serve the console until Ctrl-C.
    #[arg(long)]
    keep: bool,
    /// Serve the console on this machine's loopback during the run.
    #[arg(long)]
    ui: bool,
    /// Print the console's link without opening a browser.
    #[arg(long, requires = "ui")]
    no_open: bool,
    /// Open no port on this host and pull no image through it.
    #[arg(long, env = "WEFT_LAB_ISOLATED")]
    isolated: bool,
    /// The output format; progress goes to standard error.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

impl Run {
    pub(crate) fn run(&self) -> Result<(), LabError> {
        let binaries = up::own_folder()?;
        let scenario = Scenario::load(&self.scenario, &binaries)?;
        let name = &scenario.document.name.0;
        if self.dry_run {
            let json = json!({ "scenario": name, "valid": true });
            return self.print(&format!("scenario {name} is valid"), &json);
        }
        image::check_runtime(&scenario)?;
        if let Some(dir) = &self.report {
            fs::create_dir_all(dir).map_err(LabError::file(dir))?;
        }
        interrupt::catch()?;
        progress("starting the lab");
        let lab = up::create(up::Options {
            spec: scenario.spec.clone(),
            binaries,
            owner: None,
            lease_s: Some(scenario.document.lease().as_secs()),
            timeout: None,
            is_isolated: self.isolated,
        })?;
        let outcome = self.run_in(&lab, &scenario);
        let cleanup = if self.keep {
            let id = &lab.id;
            progress(&format!(
                "lab {id} stays up; remove it with: weft lab down --lab {id}"
            ));
            up::detach(&lab)
        } else {
            down::one(&lab)
        };
        down::several(outcome.err().into_iter().chain(cleanup.err()).collect())
    }

    fn run_in(&self, lab: &Lab, scenario: &Scenario) -> Result<(), LabError> {
        let default_dir = || format!("{}-{}", scenario.document.name.0, lab.id).into();
        let dir = self.report.clone().unwrap_or_else(default_dir);
        fs::create_dir_all(&dir).map_err(LabError::file(&dir))?;
        let cli = Cli::new(lab, &scenario.folder)?;
        let flags: &[&str] = if self.no_open { &["--no-open"] } else { &[] };
        let console = self.ui.then(|| Console::start(&cli, flags)).transpose()?;
        if let Some(console) = &console {
            progress(&format!("console: {}", console.link));
        }
        let (recording, ended) = runner::run(&cli, scenario);
        let summary = report::Summary::new(scenario, &recording, &lab.id, ended.as_ref().err());
        let page = report::write(&dir, scenario, &recording, &summary)?;
        report::copy_logs(lab, &dir)?;
        let text = format!("{}\nreport: {}", summary.text(), page.display());
        let mut json = json!(summary);
        json["report"] = page.to_string_lossy().into();
        self.print(&text, &json)?;
        if console.is_some() && self.keep {
            progress("serving the console until Ctrl-C");
            while interrupt::sleep(Duration::from_secs(1)).is_ok() {}
        }
        ended?;
        match summary.claims.iter().filter(|it| !it.holds).count() {
            0 => Ok(()),
            failed => Err(LabError::ClaimsFailed {
                failed,
                total: summary.claims.len(),
            }),
        }
    }

    fn print(&self, text: &str, json: &serde_json::Value) -> Result<(), LabError> {
        status::print(&[match self.output {
            Format::Table => text.to_owned(),
            Format::Json => printable_json(&format!("{json:#}")).into_owned(),
        }])
    }
}

/// Writes one printable line to standard error. A closed terminal must not prevent the cleanup, so it cannot fail.
fn progress(text: &str) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{}", printable(text));
}
