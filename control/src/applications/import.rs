//! `weft convert`, and the conversion of other systems' files for `apply`, `plan` and `delete`.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, Read},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use control_api::http::Application;
use control_model::{
    goal::{self, Tier},
    name::{AppName, Name},
};
use weft_explain::select::Selector;
use weft_import::{Deployed, Entry, Format, Host, Input, Options, Uploads};

use crate::{
    applications::goals::{self, File},
    client::Leads,
    terminal,
};

pub(crate) mod deployed;
mod manifests;
pub(crate) mod scratch;
pub(crate) mod secrets;

/// Prints the goal file for Compose, Kubernetes, Oakestra, QONNECT or CODECO files.
#[derive(Debug, Args)]
pub(crate) struct Convert {
    /// A file or a folder of them; `-` is standard input.
    #[arg(short, long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    import: ImportArgs,
    /// The output format.
    #[arg(short, long, value_enum, default_value = "yaml")]
    output: GoalFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum GoalFormat {
    /// One YAML document per application.
    Yaml,
    /// One JSON object per application.
    Json,
}

impl Convert {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let (files, mut documents) = (self.import.read(&self.files, None)?, Vec::new());
        for File {
            name,
            text,
            secrets,
            builds,
            ..
        } in &files
        {
            let goals = goal::parse(text).with_context(|| unknown_format(name))?;
            documents.extend(goals.iter().map(weft_import::write));
            for variable in goals.iter().flat_map(plain_passwords) {
                eprintln!(
                    "warning: {variable} is a plain variable in {name}, so the goal file has its value: move it to secrets before you commit that"
                );
            }
            for build in builds {
                eprintln!(
                    "note: the goal file only names the image {}: build it and run weft image push, or apply {name} itself",
                    build.image
                );
            }
            for secret in secrets.iter().map(secrets::full_name) {
                eprintln!(
                    "note: the goal file only names the secret {secret}: run weft secret set, or apply {name} itself"
                );
            }
        }
        goals::warn_of_split_arguments(&files);
        let as_json = |document: &String| {
            let goal: serde_json::Value = goal::yaml::document(document)?;
            anyhow::Ok(terminal::json(&goal)? + "\n")
        };
        let text = match self.output {
            GoalFormat::Yaml => documents.join("---\n"),
            GoalFormat::Json => documents
                .iter()
                .map(as_json)
                .collect::<Result<String, _>>()?,
        };
        terminal::write(&text).map(drop)
    }
}

fn as_fleet(converted: &str, selector: &Selector) -> anyhow::Result<String> {
    anyhow::ensure!(
        *selector != Selector::default(),
        "--fleet is empty, and would select every cluster: name a label, such as kind=shop"
    );
    let goals = goal::parse(converted)?.into_iter();
    let fleets = goals.map(|it| weft_import::write(&it.into_fleet(selector.clone().into())));
    Ok(Vec::from_iter(fleets).join("---\n"))
}

fn unknown_format(name: &str) -> String {
    format!(
        "{name} is neither a goal file nor in a format that Weft converts (a goal file begins with apiVersion and kind)"
    )
}

/// The variables whose names suggest a secret.
fn plain_passwords(goal: &goal::Application) -> impl Iterator<Item = String> {
    const ENDINGS: [&str; 5] = ["PASSWORD", "_PASS", "SECRET", "TOKEN", "_KEY"];
    let looks_secret = |name: &&String| ENDINGS.iter().any(|it| name.to_uppercase().ends_with(it));
    goal.services.iter().flat_map(move |(service, it)| {
        let names = it.env.keys().filter(looks_secret);
        names.map(move |name| format!("{name} of {service}"))
    })
}

/// The options for files of other systems.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// The name of a converted application; by default the one in its file, or that of the file or folder.
    #[arg(long, requires = "files")]
    name: Option<Name>,
    /// The namespace of a converted application; by default the one in its file, or default.
    #[arg(short, long, requires = "files")]
    namespace: Option<Name>,
    /// Manifests whose workloads run in this tier, as for QONNECT: cloud, fog or edge.
    #[arg(long = "tier", value_name = "TIER=FILE", value_parser = tier, requires = "files")]
    tiers: Vec<(Tier, PathBuf)>,
    /// The power of the whole infrastructure, of which CODECO's appEnergyLimit is a percentage.
    #[arg(long, value_name = "WATTS", requires = "files", value_parser = clap::value_parser!(u32).range(1..))]
    total_watts: Option<u32>,
    /// Refuse a conversion that changes or drops any field.
    #[arg(long, requires = "files")]
    strict: bool,
    /// Convert files even if a loss would stop the application or leave data behind.
    #[arg(long, requires = "files", conflicts_with = "strict")]
    allow_losses: bool,
    /// Build also the images of a Compose file that a registry may have.
    #[arg(long, requires = "files")]
    build: bool,
    /// The files are those of the application that has their name, although that came from another folder.
    #[arg(long, requires = "files")]
    moved: bool,
    /// Make a fleet of the converted files, for the clusters with these labels: KEY=VALUE, KEY!=VALUE, KEY or !KEY, joined by commas.
    #[arg(long, value_name = "LABELS", requires = "files")]
    fleet: Option<Selector>,
}

fn tier(text: &str) -> anyhow::Result<(Tier, PathBuf)> {
    let parts = text.split_once('=').and_then(|(name, path)| {
        Some((
            serde_json::from_value(name.to_lowercase().into()).ok()?,
            path.into(),
        ))
    });
    parts.context("invalid tier or file: write cloud=FILE, fog=FILE or edge=FILE")
}

/// A file that was read, and the argument that named it or its folder.
struct Source<'a> {
    argument: &'a Path,
    format: Option<Format>,
    input: Input,
}

/// The files of one format, which are converted together.
struct Group {
    name: String,
    format: Format,
    inputs: Vec<Input>,
    options: Options,
}

impl Group {
    /// `None` unless it is a Compose project.
    fn identity(&self) -> Option<weft_import::Identity> {
        let is_compose = self.format == Format::Compose;
        is_compose.then(|| weft_import::identify(&self.inputs, &self.options, &LocalHost))?
    }

    /// `None` for manifests on standard input.
    fn folder(&self) -> Option<String> {
        let first = self.inputs.first().filter(|_| self.options.path.is_some());
        first.map(|it| it.folder.display().to_string())
    }

    /// Refuses files that have another project's name by chance.
    fn check_name(&self, leads: &Leads) -> anyhow::Result<()> {
        let goal = weft_import::unnamed(self.format, &self.inputs, &self.options, &LocalHost);
        goal.map_or(Ok(()), |it| {
            deployed::check_folder(leads, &it, self.folder())
        })
    }

    /// Settles the name of a Compose project.
    fn find(&mut self, leads: &Leads) -> anyhow::Result<Option<AppName>> {
        let identity = self.identity();
        identity
            .map(|it| deployed::find(leads, &it, &mut self.options))
            .transpose()
    }

    /// Gives the options the facts of the mesh.
    fn fit(&mut self, leads: &Leads) -> anyhow::Result<()> {
        self.options.uploads = Uploads::Always;
        if let Some(name) = self.find(leads)? {
            deployed::describe(leads, &name, &mut self.options)?;
        } else if self.format == Format::Kubernetes {
            // The conversion reports the files that have no name.
            let names = weft_import::names(self.format, &self.inputs, &self.options, &LocalHost);
            if let Ok([name]) = names.as_deref() {
                manifests::describe(leads, name, &mut self.options.deployed)?;
            }
            if !self.options.allow_losses {
                self.keep_accepting(leads)?;
            }
        }
        Ok(())
    }

    /// Allows the manifests' losses for an application that exists or has left volumes: 0.3.0 refused none, and its files must still apply.
    fn keep_accepting(&mut self, leads: &Leads) -> anyhow::Result<()> {
        let converts = |it| weft_import::convert(self.format, &self.inputs, it, &LocalHost);
        let allowing = Options {
            allow_losses: true,
            ..self.options.clone()
        };
        let (Err(_), Ok(allowed)) = (converts(&self.options), converts(&allowing)) else {
            return Ok(());
        };
        let goals = goal::parse(&allowed.goal)?;
        let known: Vec<Application> = deployed::list(leads, "/v1/applications")?;
        let exists = |goal: &goal::Application| {
            let name = goal.name.to_string();
            known.iter().any(|it| it.name == name)
        };
        if goals.iter().all(exists) || !self.options.deployed.own_volumes.is_empty() {
            eprintln!(
                "warning: {} has losses for which a new application is refused; they are dropped, because this one exists or has left volumes",
                self.name
            );
            self.options = allowing;
        }
        Ok(())
    }
}

impl ImportArgs {
    /// Reads goal files as they are, and converts the others, for the mesh of `leads` if there is one. It prints the notes
    /// of each conversion.
    pub(crate) fn read(
        &self,
        paths: &[PathBuf],
        leads: Option<&Leads>,
    ) -> anyhow::Result<Vec<File>> {
        let (mut files, groups) = self.sort(paths)?;
        for mut group in groups {
            if let Some(former) = group
                .identity()
                .filter(|_| leads.is_none())
                .and_then(|it| it.former)
            {
                eprintln!(
                    "note: 0.3.0 called this application {0}: if you run it under that name, pass --name {0}",
                    former.name
                );
            }
            // The faults of the files come first, also without a lead.
            let fitted = leads.map_or(Ok(()), |it| group.fit(it));
            if let Some(leads) = leads.filter(|_| fitted.is_ok() && !self.moved) {
                group.check_name(leads)?;
            }
            let source = group.folder();
            let Group {
                name,
                format,
                inputs,
                options,
            } = group;
            let conversion = weft_import::convert(format, &inputs, &options, &LocalHost);
            let conversion =
                conversion.map_err(|error| anyhow!("{name} cannot be converted:\n{error}"))?;
            fitted.with_context(|| format!("{name} cannot be converted for this mesh"))?;
            for line in weft_import::summary(&conversion.notes) {
                eprintln!("{line}");
            }
            let text = match &self.fleet {
                Some(selector) => as_fleet(&conversion.goal, selector)?,
                None => conversion.goal,
            };
            files.push(File {
                is_converted: true,
                is_fleet: self.fleet.is_some(),
                source,
                secrets: conversion.secrets,
                builds: conversion.builds,
                ..File::goal(name, text)
            });
        }
        Ok(files)
    }

    /// The applications that the files describe.
    pub(crate) fn names(&self, paths: &[PathBuf], leads: &Leads) -> anyhow::Result<Vec<AppName>> {
        let ((files, groups), mut names) = (self.sort(paths)?, Vec::new());
        for File { name, text, .. } in files {
            names.extend(
                goal::names(&text).with_context(|| format!("{name} is not a valid goal file"))?,
            );
        }
        for mut group in groups {
            group.find(leads)?;
            if !self.moved {
                group.check_name(leads)?;
            }
            names.extend(weft_import::names(
                group.format,
                &group.inputs,
                &group.options,
                &LocalHost,
            )?);
        }
        Ok(names)
    }

    /// Separates the goal files from the groups to convert.
    fn sort(&self, paths: &[PathBuf]) -> anyhow::Result<(Vec<File>, Vec<Group>)> {
        let mut sources = Vec::new();
        for path in paths {
            sources.extend(read(path)?);
        }
        for (tier, path) in &self.tiers {
            for mut source in read(path)? {
                let name = &source.input.name;
                ensure!(
                    source.format == Some(Format::Kubernetes),
                    "--tier takes Kubernetes manifests, and {name} has none"
                );
                // A folder of -f may hold it too.
                sources.retain(|it| it.input.tier.is_some() || it.input.text != source.input.text);
                source.input.tier = Some(*tier);
                sources.push(source);
            }
        }
        let foreign = sources.iter().find_map(|it| it.format);
        let (mut files, mut formats) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for source in sources {
            // An empty template or a small override shows no format of its own.
            match source
                .format
                .or(foreign.filter(|_| !source.input.text.contains(goal::API_VERSION)))
            {
                Some(format) => formats.entry(format).or_default().push(source),
                None => files.push(File {
                    folder: source.input.folder,
                    ..File::goal(source.input.name, source.input.text)
                }),
            }
        }
        let is_renamed = self.name.is_some() || self.namespace.is_some();
        if let Some(File { name, text, .. }) = files.first().filter(|_| is_renamed) {
            goal::names(text).with_context(|| unknown_format(name))?;
            bail!("--name and --namespace do not apply to the goal file {name}: edit its metadata");
        }
        if let Some(File { name, .. }) = files.first().filter(|_| self.fleet.is_some()) {
            bail!("--fleet does not apply to the goal file {name}: give it spec.fleet");
        }
        Ok((
            files,
            formats
                .into_iter()
                .map(|(format, sources)| self.group(format, sources))
                .collect(),
        ))
    }

    fn group(&self, format: Format, sources: Vec<Source<'_>>) -> Group {
        let Source {
            argument, input, ..
        } = &sources[0];
        // Several manifests are called after their folder, whichever comes first.
        let is_one = format == Format::Compose || sources.len() == 1;
        let path = match argument.file_name() {
            Some(file) if is_one && argument.is_file() => Some(input.folder.join(file)),
            _ if argument.is_dir() => argument.canonicalize().ok(),
            _ if argument.is_file() || format == Format::Compose => Some(input.folder.clone()),
            _ => None,
        };
        Group {
            name: if argument.is_dir() {
                argument.display().to_string()
            } else {
                input.name.clone()
            },
            format,
            options: Options {
                name: self.name.clone(),
                namespace: self.namespace.clone(),
                env_folder: path.clone().filter(|_| argument.is_dir()),
                path,
                strict: self.strict,
                allow_losses: self.allow_losses,
                total_watts: self.total_watts,
                build: self.build,
                uploads: Uploads::Needed,
                deployed: Deployed::default(),
            },
            inputs: sources.into_iter().map(|it| it.input).collect(),
        }
    }
}

/// Reads one argument. As for Compose, a folder stands for those of `COMPOSE_FILE`, or its Compose file and the override.
fn read(argument: &Path) -> anyhow::Result<Vec<Source<'_>>> {
    let folder = match argument.parent() {
        _ if argument.is_dir() => argument,
        Some(parent) if argument.is_file() && parent != "" => parent,
        _ => Path::new("."),
    };
    let folder = folder.canonicalize().unwrap_or_default();
    let source = |File { name, text, .. }| Source {
        argument,
        format: Format::of(&text),
        input: Input {
            name,
            folder: folder.clone(),
            text,
            tier: None,
        },
    };
    let sources = |paths: &[PathBuf]| {
        goals::read(paths).map(|files| files.into_iter().map(source).collect::<Vec<_>>())
    };
    let find = |part: &str| {
        let names = ["compose", "docker-compose"]
            .map(|stem| ["yaml", "yml"].map(|end| format!("{stem}{part}.{end}")));
        names
            .as_flattened()
            .iter()
            .map(|it| argument.join(it))
            .find(|it| it.is_file())
    };
    let chosen = match argument.is_dir() {
        true => weft_import::compose_files(&folder, &LocalHost),
        false => Vec::new(),
    };
    // The shell's variable may be meant for another folder.
    let is_meant =
        |it: &PathBuf| find("").is_some() || it.is_relative() && argument.join(it).is_file();
    let paths: Vec<_> = match chosen.first().is_some_and(is_meant) {
        true => chosen.iter().map(|it| argument.join(it)).collect(),
        false => find("")
            .into_iter()
            .flat_map(|it| [Some(it), find(".override")])
            .flatten()
            .collect(),
    };
    if let Some(first) = paths.first() {
        let mut project = sources(&paths)?;
        let home = first.parent().and_then(|it| it.canonicalize().ok());
        for source in &mut project {
            source.input.folder = home.clone().unwrap_or_else(|| folder.clone());
        }
        if project[0].format == Some(Format::Compose) {
            let names: Vec<_> = project.iter().map(|it| &*it.input.name).collect();
            eprintln!(
                "note: folder {} is a Compose project: reading only {}",
                argument.display(),
                names.join(" and ")
            );
            return Ok(project);
        }
    }
    let sources = sources(&[argument.to_owned()])?;
    let count = |format| {
        sources
            .iter()
            .filter(|it| it.format == Some(format))
            .count()
    };
    ensure!(
        count(Format::Compose) <= 1,
        "{} holds several Compose files: name the one to use, then its overrides, each with -f",
        argument.display()
    );
    if count(Format::Kubernetes) > 0 {
        let entries = fs::read_dir(argument)
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.path());
        let mut nested: Vec<_> = entries
            .filter(|it| goals::within(it).is_ok_and(|files| !files.is_empty()))
            .collect();
        nested.sort();
        for path in nested {
            eprintln!(
                "note: the subfolder {} is read only if an -f names it",
                path.display()
            );
        }
    }
    Ok(sources)
}

struct LocalHost;

impl Host for LocalHost {
    fn variable(&self, name: &str) -> Option<String> {
        env::var(name).ok()
    }

    fn read(&self, path: &Path, limit: usize) -> io::Result<Entry> {
        let metadata = fs::metadata(path)?;
        if metadata.is_dir() {
            let names = fs::read_dir(path)?
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
            return names.collect::<io::Result<_>>().map(Entry::Folder);
        }
        // Opening a pipe would block.
        if !metadata.is_file() {
            return Err(io::Error::other("it is neither a file nor a folder"));
        }
        let mut bytes = Vec::new();
        fs::File::open(path)?
            .take(limit as u64)
            .read_to_end(&mut bytes)?;
        Ok(Entry::File {
            bytes,
            is_executable: metadata.permissions().mode() & 0o100 != 0,
            is_private: metadata.permissions().mode().trailing_zeros() >= 6,
        })
    }
}
