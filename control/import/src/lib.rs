//! Turns the files of other systems into goal files, and goals into text. `docs/import.md` lists every mapping.
//!
//! ```text
//!  text --tree--> nodes with lines --a format's module--> drafts --writer--> goal file --goal::parse--> accepted
//!                      `--- every node that the module did not read ---> a note
//! ```
//!
//! The crate does no I/O: referenced files and variables come through [`Host`]. The value of a secret appears only in
//! [`Secret::value`].
#![forbid(unsafe_code)]

use std::collections::BTreeSet;

use control_model::{goal::Application, name::AppName};

pub use self::{
    compose::identity::{Identity, compose_files, identify},
    draft::{Build, Secret},
    format::Format,
    input::{Deployed, Entry, Host, Input, Options, Uploads},
    report::{Note, Refused, Severity, summary},
    writer::write,
};
use self::{draft::Converted, report::Report};

mod compose;
mod draft;
mod field;
mod format;
mod input;
mod kubernetes;
mod names;
mod node;
mod number;
mod oakestra;
mod report;
mod service;
#[cfg(test)]
mod tests;
mod tree;
mod writer;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversion {
    /// A valid goal file.
    pub goal: String,
    /// The secrets that the goal names and the source gives a value.
    pub secrets: Vec<Secret>,
    pub builds: Vec<Build>,
    /// By file and line.
    pub notes: Vec<Note>,
}

/// Converts files of one format together: later Compose files override earlier ones, and manifests form one application.
pub fn convert(
    format: Format,
    inputs: &[Input],
    options: &Options,
    host: &dyn Host,
) -> Result<Conversion, Refused> {
    let report = Report::new(options.allow_losses);
    let applications = read(format, inputs, options, host, &report);
    let (mut texts, mut secrets, mut names) = (Vec::new(), Vec::new(), BTreeSet::new());
    let mut builds = Vec::new();
    for application in applications {
        let name = &application.goal.name;
        if !names.insert(name.clone()) {
            let reason =
                format!("two applications would be called {name}: rename one, or leave --name out");
            report.add(Severity::Refused, &application.origin, &reason);
        }
        if !report.has_refusal() {
            texts.push(application.validated(&report));
        }
        secrets.extend(application.secrets);
        builds.extend(application.builds);
    }
    let goal = texts.join("---\n");
    draft::check_size(&goal, inputs, &report);
    Ok(Conversion {
        notes: report.finish(options)?,
        goal,
        secrets,
        builds,
    })
}

/// The names that [`convert`] gives the applications, even if it refuses some of their fields.
pub fn names(
    format: Format,
    inputs: &[Input],
    options: &Options,
    host: &dyn Host,
) -> Result<Vec<AppName>, Refused> {
    let report = Report::new(true);
    let applications = read(format, inputs, options, host, &report);
    if applications.is_empty() {
        report.finish(options)?;
    }
    Ok(applications.into_iter().map(|it| it.goal.name).collect())
}

/// The application whose name neither the files nor the options state, so that other files may come by it too.
pub fn unnamed(
    format: Format,
    inputs: &[Input],
    options: &Options,
    host: &dyn Host,
) -> Option<Application> {
    let goals = |options| {
        read(format, inputs, options, host, &Report::new(true))
            .into_iter()
            .map(|it| it.goal)
    };
    // A name that is stated does not follow the path.
    let elsewhere = Options {
        path: Some("/another-path".into()),
        ..options.clone()
    };
    let stated = Vec::from_iter(goals(&elsewhere).map(|it| it.name));
    goals(options).find(|it| !stated.contains(&it.name))
}

fn read(
    format: Format,
    inputs: &[Input],
    options: &Options,
    host: &dyn Host,
    report: &Report,
) -> Vec<Converted> {
    let applications = match format {
        Format::Compose => compose::read(inputs, options, host, report).map(|it| vec![it]),
        Format::Kubernetes => kubernetes::read(inputs, options, report),
        Format::Oakestra => oakestra::read(inputs, options, report),
    };
    let applications = applications.unwrap_or_default();
    if applications.is_empty() && !report.has_refusal() {
        report.refuse_all(
            inputs,
            "there is nothing to run: pass the files with the services or workloads too, and check the spelling of each kind",
        );
    }
    applications
}
