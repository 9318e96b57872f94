//! `weft plan`: the outcome of a change or of an assumption. It changes nothing.

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use control_api::http::{self, PlanQuery, PlanRequest};
use control_model::name::{AppName, Name};

use crate::{
    applications::{
        goals::{self, File},
        import::ImportArgs,
        upload,
    },
    client::{ApiRequest, Refused},
    show,
    user::Common,
};

/// The plan does not reach its goals.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Unmet(String);

#[derive(Debug, Args)]
pub(crate) struct Plan {
    /// A file as for apply, or a folder of them; `-` is standard input. All files are planned together.
    #[arg(short, long = "file", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Assume that these clusters are lost, all at once.
    #[arg(long, value_name = "CLUSTER", value_delimiter = ',')]
    lose: Vec<Name>,
    /// Plan with another value for a cluster, as in edge.carbon=450: carbon (gCO2e/kWh), power (W per vCPU), cpu_price (EUR per vCPU and hour),
    /// memory_price (EUR per GiB and hour) or egress_price (EUR per GiB).
    #[arg(long, value_name = "CLUSTER.FIGURE=NUMBER", value_delimiter = ',', value_parser = assignment)]
    set: Vec<(String, String)>,
    /// Plan with other placement weights, as in energy=3: energy, cost, latency or performance. The others stay as they are.
    #[arg(long, value_name = "TERM=NUMBER", value_delimiter = ',', value_parser = assignment)]
    weights: Vec<(String, String)>,
    /// Apply --weights only to this namespace/application; by default to those of the files, or else to all.
    #[arg(long = "application", value_name = "APPLICATION", requires = "weights")]
    applications: Vec<AppName>,
    #[command(flatten)]
    import: ImportArgs,
    #[command(flatten)]
    common: Common,
}

impl Plan {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let mut files = self.import.read(&self.files, Some(&self.common.leads))?;
        upload::pack(&mut files, false)?;
        let request = PlanRequest {
            goals: joined(&files),
            lose: self.lose.iter().map(ToString::to_string).collect(),
            set: distinct("--set", &self.set)?,
            weights: distinct("--weights", &self.weights)?,
            applications: self.applications.iter().map(ToString::to_string).collect(),
        };
        let plan = self.ask(&request);
        let plan = plan.map_err(|error| self.located(&files, error))?;
        goals::warn_of_split_arguments(&files);
        for application in &plan.applications {
            for warning in &application.warnings {
                eprintln!("warning: {}: {warning}", application.name);
            }
        }
        for warning in &plan.warnings {
            eprintln!("warning: {warning}");
        }
        self.common
            .write(&plan, |it| show::planned(it, self.common.output))?;
        verdict(&plan)
    }

    fn ask(&self, request: &PlanRequest) -> anyhow::Result<http::Plan> {
        let path = format!("/v1/plan?limit_ms={}", PlanQuery::MAX_LIMIT_MS);
        self.common
            .leads
            .ask(&ApiRequest::post(&path).json(request)?)
    }

    /// Names the file behind a refusal. The lead counts the lines of all files together, so each is tried alone.
    fn located(&self, files: &[File], error: anyhow::Error) -> anyhow::Error {
        if !error.is::<Refused>() {
            return error;
        }
        let refusal = |file: &File| {
            let alone = PlanRequest {
                goals: Some(file.text.clone()),
                ..PlanRequest::default()
            };
            let error = self.ask(&alone).err().filter(|it| it.is::<Refused>())?;
            Some(error.context(format!("{} cannot be planned", file.name)))
        };
        files.iter().find_map(refusal).unwrap_or(error)
    }
}

/// Decides the exit code. An incomplete plan proves neither that all fits nor that something does not.
fn verdict(plan: &http::Plan) -> anyhow::Result<()> {
    ensure!(
        plan.is_complete,
        "the placement plan is incomplete: try again, or plan less at once"
    );
    let (count, noun, fate) = match (plan.pending, plan.failed_updates) {
        (0, 0) => return Ok(()),
        (0, count) => (count, "update", "stall or be undone"),
        (count, _) => (count, "instance", "stay pending"),
    };
    let subject = weft_explain::show::units::counted(count as usize, noun);
    Err(Unmet(format!("{subject} would {fate}")).into())
}

/// The files as the documents of one YAML stream.
fn joined(files: &[File]) -> Option<String> {
    let texts: Vec<_> = files.iter().map(|file| file.text.as_str()).collect();
    (!texts.is_empty()).then(|| texts.join("\n---\n"))
}

/// Reads `KEY=NUMBER`. The lead checks both, since it knows the clusters and the limits.
fn assignment(text: &str) -> anyhow::Result<(String, String)> {
    let parts = text.split_once('=');
    let parts = parts.filter(|(key, value)| !key.is_empty() && !value.is_empty());
    let (key, value) = parts.context("expected NAME=NUMBER, with a point for decimals")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn distinct(flag: &str, pairs: &[(String, String)]) -> anyhow::Result<BTreeMap<String, String>> {
    let mut values = BTreeMap::new();
    for (key, value) in pairs {
        let first = values.entry(key.clone()).or_insert_with(|| value.clone());
        ensure!(
            first == value,
            "{flag} has {key}={first} and {key}={value}: leave one out"
        );
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use control_model::goal;

    use super::*;

    #[test]
    fn only_a_complete_plan_says_whether_all_fits() {
        let mut plan = http::Plan {
            applications: Vec::new(),
            before: http::Totals::default(),
            after: http::Totals::default(),
            pending: 0,
            failed_updates: 0,
            is_complete: true,
            lacks_measurements: false,
            warnings: Vec::new(),
            index: 7,
        };
        verdict(&plan).unwrap();
        plan.is_complete = false;
        for pending in [0, 2] {
            plan.pending = pending;
            assert!(!verdict(&plan).unwrap_err().is::<Unmet>());
        }
        plan.is_complete = true;
        assert!(verdict(&plan).unwrap_err().is::<Unmet>());
        (plan.pending, plan.failed_updates) = (0, 1);
        assert!(verdict(&plan).unwrap_err().is::<Unmet>());
    }

    #[test]
    fn an_assumption_has_a_name_and_one_value() {
        for bad in ["", "energy", "=3", "energy="] {
            assert!(assignment(bad).is_err(), "{bad:?}");
        }
        let pairs = ["energy=3", "cost=0.5", "energy=3", "energy=2"];
        let pairs = pairs.map(|it| assignment(it).unwrap());
        assert_eq!(distinct("--weights", &pairs[..3]).unwrap()["cost"], "0.5");
        assert_eq!(
            distinct("--weights", &pairs).unwrap_err().to_string(),
            "--weights has energy=3 and energy=2: leave one out"
        );
    }

    #[test]
    fn joined_files_keep_their_applications_however_they_begin_and_end() {
        let file = |begin: &str, name: &str, end: &str| File {
            source: None,
            builds: Vec::new(),
            folder: PathBuf::new(),
            name: name.to_owned(),
            is_converted: false,
            is_fleet: false,
            secrets: Vec::new(),
            text: format!(
                "{begin}apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {name}, namespace: shop }}\n\
                 spec: {{ services: [{{ name: web, command: [web] }}] }}{end}"
            ),
        };
        let files = [
            file("", "a", " # no line break"),
            file("# a comment\n---\n", "b", "\n---\n"),
            file("---\n", "c", "\n"),
        ];
        let names = goal::names(&joined(&files).unwrap()).unwrap();
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        assert_eq!(names, ["shop/a", "shop/b", "shop/c"]);
        assert_eq!(joined(&[]), None);
    }
}
