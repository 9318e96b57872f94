//! `weft image`: the container images of this host. It works on the store's files, beside a running agent or without one.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{self, ExitCode},
};

use anyhow::{Context, anyhow, bail};
use clap::{Args, Subcommand};
use control_model::goal::yaml;
use serde::Deserialize;
use serde_json::json;
use weft_image::{Listed, Prune, Settings, Store, format_size};

use crate::{
    applications::upload::{Push, open_archive},
    show, terminal,
    user::Output,
};

/// The file and the state directory of each of the package's units that runs instances.
const UNITS: [(&str, &str); 2] = [
    ("/etc/weft/agent.yaml", "/var/lib/weft/agent"),
    ("/etc/weft/worker.yaml", "/var/lib/weft/worker"),
];

#[derive(Debug, Subcommand)]
pub(crate) enum Images {
    /// Sends an image to the leads, which bring it to the hosts that need it. No registry takes part.
    Push(Box<Push>),
    /// Stores the images of an OCI archive or of docker save, for a host without a registry.
    Load {
        /// The archive: plain, gzip or zstd; - for standard input.
        file: PathBuf,
        /// The name for the archive's only image, instead of its own.
        #[arg(long, value_name = "NAME:TAG")]
        tag: Option<String>,
        #[command(flatten)]
        location: Location,
        #[command(flatten)]
        output: Output,
    },
    /// Lists the images of this host.
    #[command(alias = "ls")]
    List {
        #[command(flatten)]
        location: Location,
        #[command(flatten)]
        output: Output,
    },
    /// Removes the pulled images that no instance uses.
    Prune {
        /// Removes only these images, pulled or loaded.
        #[arg(value_name = "IMAGE", conflicts_with = "all")]
        images: Vec<String>,
        /// Also removes unused loaded images, which no registry can bring back.
        #[arg(short, long)]
        all: bool,
        #[command(flatten)]
        location: Location,
        #[command(flatten)]
        output: Output,
    },
}

/// The store; without these options that of the package's agent or worker, or else of the only lab.
#[derive(Debug, Args)]
pub(crate) struct Location {
    /// The local driver's data directory: driver.local.data_dir, or STATE/instances.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The agent's or the worker's file, for driver.local.data_dir and driver.local.images.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The lab whose nodes have the images; by default the only one, on a host without an agent or worker.
    #[arg(long, value_name = "ID", conflicts_with_all = ["data_dir", "config"])]
    lab: Option<String>,
}

impl Images {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Push(push) => push.run(),
            Self::Load {
                file,
                tag,
                location,
                output,
            } => {
                let (store, settings) = location.open()?;
                let loaded = store.load(open_archive(&file)?, tag.as_deref(), &settings);
                let images = loaded.with_context(|| {
                    format!("failed to load {} into the image store", file.display())
                })?;
                eprintln!(
                    "a service that already runs one of these tags keeps its image until weft restart"
                );
                output.format.print(&json!(images), &table(&images))
            }
            Self::List { output, location } => {
                let images = location.open()?.0.list()?;
                let text = match images.is_empty() {
                    true => "nothing there".to_owned(),
                    false => table(&images),
                };
                output.format.print(&json!(images), &text)
            }
            Self::Prune {
                images,
                all,
                location,
                output,
            } => {
                let scope = match (all, images.is_empty()) {
                    (true, _) => Prune::All,
                    (false, true) => Prune::Pulled,
                    (false, false) => Prune::Named(images),
                };
                let removed = location.open()?.0.prune(&scope)?;
                let (images, layers) = (removed.images, removed.layers);
                let size = format_size(removed.bytes);
                let text = format!("removed {images} image(s) and {layers} layer(s): {size}");
                let fields = json!({ "images": images, "layers": layers, "bytes": removed.bytes });
                output.format.print(&fields, &text)
            }
        }
    }
}

/// The hidden `weft pull`. The reason of a failure goes to the agent that started it.
pub(crate) fn serve_pull() -> anyhow::Result<()> {
    let is_done = weft_image::serve_pull() == ExitCode::SUCCESS;
    process::exit(if is_done { 0 } else { 1 })
}

fn table(images: &[Listed]) -> String {
    let row = |image: &Listed| {
        let name = &image.repository;
        let short = name.strip_prefix("docker.io/library/");
        let short = short.or(name.strip_prefix("docker.io/")).unwrap_or(name);
        vec![
            short.to_owned(),
            match image.tags.is_empty() {
                true => "-".to_owned(),
                false => image.tags.join(","),
            },
            image.digest.clone(),
            format_size(image.bytes),
            if image.is_loaded { "loaded" } else { "pulled" }.to_owned(),
            match image.is_in_use {
                true => "in use".to_owned(),
                false => weft_explain::show::units::moment(image.last_used_ms),
            },
        ]
    };
    let header = ["IMAGE", "TAGS", "DIGEST", "SIZE", "SOURCE", "LAST USED"];
    terminal::fitted(show::table(&header, images.iter().map(row)))
}

/// The part that the agent's and the worker's files have in common.
#[derive(Deserialize)]
struct HostFile {
    driver: DriverSection,
}

#[derive(Deserialize)]
struct DriverSection {
    local: LocalSection,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct LocalSection {
    data_dir: Option<PathBuf>,
    images: Settings,
}

impl LocalSection {
    fn read(path: &Path) -> anyhow::Result<Self> {
        let parse = || {
            let text = yaml::decode(&fs::read(path)?)?;
            let local = yaml::document::<HostFile>(&text)?.driver.local;
            let checked = local.images.validate();
            checked.map_err(|problem| anyhow!("driver.local.images.{problem}"))?;
            anyhow::Ok(local)
        };
        parse().with_context(|| format!("failed to read {}", path.display()))
    }
}

impl Location {
    fn open(&self) -> anyhow::Result<(Store, Settings)> {
        let units = UNITS.map(|(file, state)| (Path::new(file), Path::new(state)));
        let has_own = self.data_dir.is_some()
            || self.config.is_some()
            || units.iter().any(|(_, state)| state.is_dir());
        let (data_dir, settings) = if (self.lab.is_some() || !has_own)
            && let Some((id, dir)) = weft_lab::image_data_dir(self.lab.as_deref())?
        {
            eprintln!("using lab {id}");
            (dir, Settings::default())
        } else {
            self.resolve(&units)?
        };
        Ok((Store::open(&data_dir.join("images"))?, settings))
    }

    /// Guesses nothing: an image in a store that no agent reads would look loaded and never start.
    fn resolve(&self, units: &[(&Path, &Path)]) -> anyhow::Result<(PathBuf, Settings)> {
        if let Some(dir) = &self.data_dir {
            fs::read_dir(dir)
                .with_context(|| format!("failed to read --data-dir {}", dir.display()))?;
            let local = self.config.as_deref().map(LocalSection::read).transpose()?;
            return Ok((dir.clone(), local.unwrap_or_default().images));
        }
        // systemd creates a unit's state directory at its first start.
        let mut started = units.iter().filter(|(_, state)| state.is_dir());
        let file = match (&self.config, started.next(), started.next()) {
            (Some(file), ..) => file.as_path(),
            (None, Some((file, _)), None) => *file,
            (None, Some((first, _)), Some((second, _))) => bail!(
                "this host has run an agent and a worker: choose one with --config {} or --config {}",
                first.display(),
                second.display()
            ),
            (None, None, _) => bail!(
                "neither weft-agent nor weft-worker has run on this host: join it first, or name --data-dir"
            ),
        };
        let local = LocalSection::read(file)?;
        let unit = units.iter().find(|(own, _)| *own == file);
        let default = unit.map(|(_, state)| state.join("instances"));
        let dir = local.data_dir.or(default).with_context(|| {
            let file = file.display();
            format!("{file} has no driver.local.data_dir: add --data-dir STATE/instances, with the agent's --state")
        })?;
        Ok((dir, local.images))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_is_that_of_the_one_unit_that_has_run() {
        let dir = tempfile::tempdir().unwrap();
        let [agent_file, agent, worker_file, worker, other] =
            ["agent.yaml", "agent", "worker.yaml", "worker", "other.yaml"]
                .map(|name| dir.path().join(name));
        let units = [(&*agent_file, &*agent), (&*worker_file, &*worker)];
        let resolve = |config: Option<&PathBuf>, data_dir: Option<&PathBuf>| {
            let (config, data_dir) = (config.cloned(), data_dir.cloned());
            let found = Location {
                data_dir,
                config,
                lab: None,
            }
            .resolve(&units);
            found.map_err(|error| format!("{error:#}"))
        };
        let plain = "driver: { local: { nodes: [], images: { reserve_percent: 9 } } }";
        fs::write(&worker_file, plain).unwrap();
        fs::write(&other, plain).unwrap();
        let moved = "cluster: edge\ndriver: { local: { data_dir: /data } }";
        fs::write(&agent_file, moved).unwrap();
        assert!(resolve(None, None).unwrap_err().contains("join it first"));

        fs::create_dir(&worker).unwrap();
        let (found, settings) = resolve(None, None).unwrap();
        assert_eq!(found, worker.join("instances"));
        assert_eq!(settings.reserve_percent, 9);

        fs::create_dir(&agent).unwrap();
        assert!(resolve(None, None).unwrap_err().contains("choose one"));
        let (found, _) = resolve(Some(&agent_file), None).unwrap();
        assert_eq!(found, Path::new("/data"));

        let unknown = resolve(Some(&other), None).unwrap_err();
        assert!(unknown.contains("add --data-dir"), "{unknown}");
        assert_eq!(resolve(Some(&other), Some(&agent)).unwrap().0, agent);
        assert!(resolve(None, Some(&dir.path().join("typo"))).is_err());
    }
}
