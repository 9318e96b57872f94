//! A seed's case: one or two projects, and the steps that a user takes with them.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs::{self, File, Permissions},
    io::Write as _,
    os::unix::fs::{PermissionsExt, chown},
    path::Path,
    process::Command,
};

use anyhow::Result;
use serde_json::Value;

#[derive(Debug)]
pub(super) struct Case {
    pub(super) seed: u64,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) action: Action,
    /// An index into `projects`.
    pub(super) target: usize,
    /// The projects as they are from this step on.
    pub(super) projects: Vec<Project>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// `up`, after an edit if there is one.
    Up(Option<Edit>),
    /// Every server writes a mark wherever it can.
    Write,
    /// All replicas of a service exit with this code.
    Crash(String, u8),
    Restart(String),
    Down,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Edit {
    /// A variable of this service changes.
    Variable(String),
    /// A line is appended to this file of the project.
    File(String),
    Scale(String),
    Add(String),
    Remove(String),
    /// The volume `data` gets another `name`.
    RenameVolume,
    /// `COMPOSE_PROFILES` is set or unset.
    Profile,
}

#[derive(Clone, Debug)]
pub(super) struct Project {
    /// Its name under Compose.
    pub(super) name: String,
    pub(super) folder: String,
    pub(super) layout: Layout,
    pub(super) has_profile: bool,
    pub(super) services: BTreeMap<String, Service>,
    /// The top-level fields but `services`.
    pub(super) top: Value,
    /// By their paths from the project's folder.
    pub(super) files: BTreeMap<String, Entry>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// `compose.yaml`.
    Plain,
    /// The variables are in `compose.override.yaml`.
    Override,
    /// `-f production.yml`.
    Flag,
    /// `.env` names two files in `COMPOSE_FILE`.
    Variable,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) mode: u32,
    pub(super) owner: u32,
    /// `None` for a folder.
    pub(super) content: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Service {
    /// Its fields in the Compose file.
    pub(super) fields: Value,
    /// The exit code of a job. A server has none.
    pub(super) ends: Option<u8>,
    /// Its health check never passes.
    pub(super) is_sick: bool,
    /// The paths that it probes and writes to.
    pub(super) places: BTreeMap<String, Storage>,
    /// Names that may lead to it.
    pub(super) names: Vec<String>,
    /// Lines of shell that read back single fields.
    pub(super) probes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    Layer,
    Memory,
    Anonymous,
    Named,
    /// A path of the project.
    Bind(String),
    Host,
    /// With its file in the project, if it has one.
    Secret(Option<String>),
    Config(Option<String>),
}

impl Case {
    /// True if a step starts a project that has no containers.
    pub(super) fn is_fresh_start(&self, index: usize) -> bool {
        let target = self.steps[index].target;
        let before = self.steps[..index].iter().rfind(|it| it.target == target);
        before.is_none_or(|it| it.action == Action::Down)
    }
}

impl Step {
    /// The services of all projects, each with its ID.
    pub(super) fn services(&self) -> impl Iterator<Item = (String, &Service)> {
        self.projects.iter().flat_map(|project| {
            let services = project.services.iter();
            services.map(|(name, service)| (project.id(name), service))
        })
    }

    pub(super) fn project(&self) -> &Project {
        &self.projects[self.target]
    }

    pub(super) fn title(&self) -> String {
        let action = match &self.action {
            Action::Up(None) => "up".to_owned(),
            Action::Up(Some(edit)) => format!("edit {edit:?}, up").replace('"', ""),
            Action::Write => "write".to_owned(),
            Action::Crash(service, code) => format!("{service} exits with {code}"),
            Action::Restart(service) => format!("restart {service}"),
            Action::Down => "down".to_owned(),
        };
        format!("{}: {action}", self.project().name)
    }
}

impl Project {
    pub(super) fn id(&self, service: &str) -> String {
        format!("{}/{service}", self.name)
    }

    /// The real names of its external networks.
    pub(super) fn external_networks(&self) -> impl Iterator<Item = &str> {
        let networks = self.top["networks"].as_object().into_iter().flatten();
        let external = networks.filter(|(_, it)| it["external"] == true);
        external.filter_map(|(_, it)| it["name"].as_str())
    }

    /// Runs `command` as a user in the project's folder below `root` would.
    pub(super) fn enter(&self, root: &Path, command: &mut Command) {
        command
            .current_dir(root.join(&self.folder))
            .env("HOST", root.join("host"))
            .env("FROM_SHELL", "shell")
            .envs(self.has_profile.then_some(("COMPOSE_PROFILES", "extra")));
    }

    /// The value of `-f`, if the user gives one.
    pub(super) fn file(&self) -> Option<&'static str> {
        (self.layout == Layout::Flag).then_some("production.yml")
    }

    /// The Compose files and `.env`, by name.
    pub(super) fn documents(&self) -> Vec<(&'static str, String)> {
        let mut services: BTreeMap<_, _> = (self.services.iter())
            .map(|(name, it)| (name, it.fields.clone()))
            .collect();
        let mut env = "FROM_FILE=file\n".to_owned();
        let (first, second) = match self.layout {
            Layout::Plain => ("compose.yaml", None),
            Layout::Override => ("compose.yaml", Some("compose.override.yaml")),
            Layout::Flag => ("production.yml", None),
            Layout::Variable => {
                env += "COMPOSE_FILE=base.yml:site.yml\n";
                ("base.yml", Some("site.yml"))
            }
        };
        let mut documents = vec![(".env", env)];
        if let Some(second) = second {
            let variables = services.iter_mut().map(|(name, fields)| {
                let taken = (fields.as_object_mut()).and_then(|it| it.remove("environment"));
                (*name, serde_json::json!({ "environment": taken }))
            });
            documents.push((second, yaml(&variables.collect(), &Value::Null)));
        }
        documents.push((first, yaml(&services, &self.top)));
        documents
    }

    /// Makes the folder below `root`, or changes it from `before`. A file is appended to, as services may have written to it.
    pub(super) fn save(&self, root: &Path, before: Option<&Self>) -> Result<()> {
        let folder = root.join(&self.folder);
        fs::create_dir_all(&folder)?;
        for (name, text) in self.documents() {
            fs::write(folder.join(name), text)?;
        }
        for (name, entry) in &self.files {
            let (path, old) = (folder.join(name), before.and_then(|it| it.files.get(name)));
            let saved = old.and_then(|it| it.content.as_ref()).map(String::len);
            match &entry.content {
                None => fs::create_dir_all(&path)?,
                Some(text) => (File::options().append(true).create(true).open(&path)?)
                    .write_all(&text.as_bytes()[saved.unwrap_or(0)..])?,
            }
            if old.is_none() {
                fs::set_permissions(&path, Permissions::from_mode(entry.mode))?;
                chown(&path, Some(entry.owner), Some(entry.owner))?;
            }
        }
        Ok(())
    }
}

/// A Compose file with one field a line, each in JSON.
fn yaml(services: &BTreeMap<&String, Value>, top: &Value) -> String {
    let fields = |object: &Value, indent: &str| {
        // Another crate's feature may make serde_json keep the order of insertion.
        let mut object = object.clone();
        object.sort_all_objects();
        let fields = object.as_object().into_iter().flatten();
        String::from_iter(fields.map(|(name, value)| format!("{indent}{name}: {value}\n")))
    };
    let mut text = "services:\n".to_owned();
    for (name, service) in services {
        let _ = write!(text, "  {name}:\n{}", fields(service, "    "));
    }
    text + &fields(top, "")
}

impl Service {
    /// The services in `depends_on`, each with its condition.
    pub(super) fn dependencies(&self) -> Vec<(&str, &str)> {
        let listed = self.fields["depends_on"].as_object().into_iter().flatten();
        let conditions = listed.filter_map(|(name, it)| Some((&**name, it["condition"].as_str()?)));
        conditions.collect()
    }

    pub(super) fn is_root(&self) -> bool {
        match self.fields["user"].as_str() {
            Some(user) => user == "root",
            None => self.fields["image"] == "box",
        }
    }

    /// True if it mounts this file of the project.
    pub(super) fn shows(&self, file: &str) -> bool {
        self.places.values().any(|storage| match storage {
            Storage::Bind(path) | Storage::Secret(Some(path)) | Storage::Config(Some(path)) => {
                Path::new(file).starts_with(path)
            }
            _ => false,
        })
    }

    pub(super) fn paths(&self) -> String {
        Vec::from_iter(self.places.keys().map(String::as_str)).join(" ")
    }
}
