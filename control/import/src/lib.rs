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

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use control_model::{
    goal::{Application, Service, Tier},
    name::{AppName, Name},
};

pub use self::{
    compose::identity::{Identity, compose_files, identify},
    format::Format,
    report::{Note, Refused, Severity, summary},
    writer::write,
};
use self::{draft::Converted, report::Report};

mod codeco;
mod compose;
mod draft;
mod field;
mod format;
mod kubernetes;
mod names;
mod node;
mod number;
mod oakestra;
mod qonnect;
mod report;
mod service;
#[cfg(test)]
mod tests;
mod tree;
mod writer;

/// A file to convert.
#[derive(Clone)]
pub struct Input {
    /// Its name in notes.
    pub name: String,
    /// The absolute folder against which its relative paths are resolved.
    pub folder: PathBuf,
    pub text: String,
    /// The tier of its workloads, for Kubernetes objects.
    pub tier: Option<Tier>,
}

#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Replaces the application's name.
    pub name: Option<Name>,
    /// Replaces its namespace.
    pub namespace: Option<Name>,
    /// The absolute path of the file or folder after which an application without a name is called.
    pub path: Option<PathBuf>,
    /// Refuses every field that is changed or dropped.
    pub strict: bool,
    /// Accepts the losses that stop an application or leave data behind.
    pub allow_losses: bool,
    /// The power of the whole infrastructure, of which CODECO's energy limit is a percentage.
    pub total_watts: Option<u32>,
    pub uploads: Uploads,
    /// Builds also the images that a registry may have.
    pub build: bool,
    /// The folder whose `.env` has chosen the Compose files, and sets variables before the project's does.
    pub env_folder: Option<PathBuf>,
    pub deployed: Deployed,
}

/// The facts of a mesh that a conversion for it depends on. The default is a mesh of this version without the application.
#[derive(Clone, Debug, Default)]
pub struct Deployed {
    /// True if the application has its [former name](Identity::former).
    pub has_former_name: bool,
    /// True if it, or the volumes that it has left, are from before projects were recorded, and so ignore a volume's `name`.
    pub lacks_project: bool,
    /// True if only its volumes are left.
    pub is_deleted: bool,
    /// True if its volumes are on several hosts, so that its services cannot begin to share a file.
    pub is_spread: bool,
    /// The paths of the `files` and secrets in its goal.
    pub texts: BTreeSet<String>,
    /// The claims in its goal, and those of its volumes.
    pub claims: BTreeSet<Name>,
    /// The project that the leads have recorded for it.
    pub project: Option<String>,
    /// The claims of the namespace's other projects, each after its project's name, and with its application.
    pub foreign_claims: Vec<(String, Name, AppName)>,
    /// Its services that run.
    pub running: BTreeMap<Name, Service>,
    /// The number of its volumes without a claim, by service and name. They outlast the application.
    pub own_volumes: BTreeMap<(Name, String), u32>,
    /// Its services whose volumes are on several hosts or on Kubernetes, so that no job can share one with them.
    pub scattered: BTreeSet<Name>,
    /// True if its namespace may not publish ports.
    pub is_closed: bool,
    /// True if another application publishes TCP port 80.
    pub is_http_taken: bool,
}

/// The use of uploads for a Compose project's folders and images. The goal then has paths, which the caller must pack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Uploads {
    #[default]
    Never,
    /// Only for what the text of a goal cannot hold.
    Needed,
    /// Also for every writable folder. Text files stay in the goal, since Kubernetes takes no uploads.
    Folders,
    /// Also for every writable file.
    Writable,
    /// For all but secrets.
    Always,
}

/// The machine on which a Compose file is read.
pub trait Host {
    fn variable(&self, name: &str) -> Option<String>;

    /// Reads a folder, or at most `limit` bytes of a file.
    fn read(&self, path: &Path, limit: usize) -> io::Result<Entry>;
}

pub enum Entry {
    File {
        bytes: Vec<u8>,
        is_executable: bool,
        /// True if only its owner may read it.
        is_private: bool,
    },
    /// The names in it, in any order.
    Folder(Vec<String>),
}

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

/// An image that the caller must build and push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Build {
    pub application: AppName,
    pub service: Name,
    /// Its name in the goal.
    pub image: String,
    /// True if the file has that name, so a registry or the nodes may have the image.
    pub is_named: bool,
    /// The arguments of `docker build`; the context comes last.
    pub arguments: Vec<String>,
    /// The text that replaces the context's Dockerfile.
    pub dockerfile: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secret {
    pub application: AppName,
    pub name: Name,
    pub value: control_model::secret::Value,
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
