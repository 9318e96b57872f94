//! The files, the project and the application that a Compose argument stands for.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use control_model::name::{AppName, Name};

use super::{load::Loader, variables::Variables};
use crate::{
    input::{Host, Input, Options, Origin, Uploads},
    names::{is_generic, label, qualified},
    report::Report,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub application: AppName,
    /// The other name that 0.3.0 gave it: that of its file alone.
    pub former: Option<AppName>,
    /// Its name under Docker, if that is given none on the command line.
    pub project: String,
    /// The beginning of the names of its own networks and volumes.
    pub(super) prefix: String,
    /// Those of all profiles.
    pub services: BTreeSet<Name>,
}

impl Identity {
    /// `written` is the name that the files or a variable give it.
    pub(super) fn of(written: Option<&str>, folder: &Path, options: &Options) -> Option<Self> {
        let plain = options.application(None, written)?;
        let name = options.path.as_deref().and_then(qualified);
        let name = name.filter(|it| {
            written.is_none()
                && options.name.is_none()
                && !options.deployed.has_former_name
                && *it != plain.name
        });
        // The files that a browser sends have no folder.
        let folder = folder
            .file_name()
            .filter(|_| options.uploads != Uploads::Never);
        let project = written
            .or(folder.and_then(|it| it.to_str()))
            .map(project_name);
        let application = AppName {
            name: name.clone().unwrap_or_else(|| plain.name.clone()),
            ..plain.clone()
        };
        let own = application.name.to_string();
        let project = project
            .filter(|it| !it.is_empty())
            .unwrap_or_else(|| own.clone());
        // Projects in folders such as `docker` keep their networks apart.
        let is_apart = options.name.is_some() || is_generic(&project);
        Some(Self {
            prefix: if is_apart { own } else { project.clone() },
            project,
            former: name.map(|_| plain),
            application,
            services: BTreeSet::new(),
        })
    }
}

/// A name as Compose normalises it.
fn project_name(text: &str) -> String {
    let kept = text
        .chars()
        .filter(|it| it.is_ascii_alphanumeric() || "_-".contains(*it));
    let kept = kept.skip_while(|it| !it.is_ascii_alphanumeric()).take(200);
    kept.collect::<String>().to_ascii_lowercase()
}

/// `None` if the files cannot be read; [`convert`](crate::convert) tells why.
pub fn identify(inputs: &[Input], options: &Options, host: &dyn Host) -> Option<Identity> {
    let report = Report::new(true);
    let (tree, _, mut identity) = Loader::project(inputs, options, host, &report)?;
    let services = tree.get("services").into_iter().flat_map(|it| it.entries());
    identity.services = services.map(|it| label(&it.0)).collect();
    Some(identity)
}

/// The files that `COMPOSE_FILE` chooses for an absolute folder, as they are written in the shell or in its `.env`.
pub fn compose_files(folder: &Path, host: &dyn Host) -> Vec<PathBuf> {
    let report = Report::new(true);
    let mut variables = Variables::new(host, &report);
    variables.load(&origin_in(folder));
    let separator = variables
        .get("COMPOSE_PATH_SEPARATOR")
        .filter(|it| !it.is_empty());
    let list = variables.get("COMPOSE_FILE").unwrap_or_default();
    let names = list.split(separator.as_deref().unwrap_or(":"));
    names
        .filter(|it| !it.is_empty())
        .map(PathBuf::from)
        .collect()
}

pub(super) fn origin_in(folder: &Path) -> Origin {
    Origin::of(&Input {
        name: ".env".to_owned(),
        folder: folder.to_owned(),
        text: String::new(),
        tier: None,
    })
}
