//! Converts a folder of other systems' applications, and tries each on a real lead with `apply --dry-run`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    env, fs,
    net::TcpListener,
    path::{Path, PathBuf},
    process::{self, Command, Output},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use weft_rig::{leads::LeadGroup, wait::wait};

use crate::build;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const MOST_DROPPED: usize = 15;
/// A lead accepts it once it has begun the mesh.
const PROBE: &str = "services: { a: { image: a, expose: [1] } }";

#[derive(Debug, Args)]
pub(crate) struct ImportsArgs {
    /// A folder with one folder for each format, in which each file or folder is an application. One with an application.yaml is one itself.
    dir: PathBuf,
}

/// Fails if `weft convert` crashes, is not repeatable, or gives a goal that the lead refuses.
pub(crate) fn run(args: &ImportsArgs) -> Result<()> {
    let dir = std::path::absolute(&args.dir)?;
    let applications = applications(&dir)?;
    ensure!(
        !applications.is_empty(),
        "{} holds no application",
        dir.display()
    );
    let lead = Lead::start(&build::debug()?.join("weft"))?;
    let (mut refused, mut failed, mut dropped) = (0, 0, BTreeMap::<String, usize>::new());
    println!("{:44} SERVICES CHANGED DROPPED RESULT", "APPLICATION");
    for path in &applications {
        let (name, file) = (path.strip_prefix(&dir)?.display(), path.to_string_lossy());
        let output = lead.weft(&["convert", "-f", &file]).output()?;
        let (goal, notes) = (
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
        );
        // Each note without its file and line.
        let of = |word: &'static str| {
            notes
                .lines()
                .filter_map(move |it| Some(it.strip_prefix(word)?.split_once(": ")?.1))
        };
        if output.status.code() == Some(1) {
            refused += 1;
            println!(
                "{name:69} refused: {}",
                of("refused: ").next().unwrap_or(notes.trim())
            );
            continue;
        }
        let result = lead.check(&file, &output).map_or_else(
            |error| {
                failed += 1;
                format!("FAILED: {error:#}")
            },
            |()| "passes".to_owned(),
        );
        let services = goal
            .lines()
            .filter(|it| it.starts_with("    - name: ") || it.starts_with("    - { name: "));
        println!(
            "{name:44} {:8} {:7} {:7} {result}",
            services.count().max(1),
            of("changed: ").count(),
            of("dropped: ").count()
        );
        for key in of("dropped: ").filter_map(key).collect::<BTreeSet<_>>() {
            *dropped.entry(key.to_owned()).or_default() += 1;
        }
    }
    let mut dropped: Vec<_> = dropped.into_iter().collect();
    dropped.sort_by_key(|it| Reverse(it.1));
    println!("\ndropped most often, by applications:");
    for (key, count) in dropped.iter().take(MOST_DROPPED) {
        println!("{count:4} {key}");
    }
    println!(
        "\n{} pass, {refused} are refused, {failed} fail",
        applications.len() - refused - failed
    );
    ensure!(failed == 0, "a converted application does not apply");
    Ok(())
}

/// The last key of a note's field, or the kind of its object.
fn key(note: &str) -> Option<&str> {
    note.split(": ")
        .next()?
        .rsplit('.')
        .next()?
        .split(['[', '/'])
        .next()
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("failed to list {}", dir.display()))?;
    let mut paths = entries
        .map(|it| Ok(it?.path()))
        .collect::<Result<Vec<_>>>()?;
    paths.retain(|it| {
        it.is_dir()
            || it
                .extension()
                .is_some_and(|end| end == "yaml" || end == "yml" || end == "json")
    });
    paths.sort();
    Ok(paths)
}

fn applications(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in entries(dir)? {
        match path.is_file() || path.join("application.yaml").exists() {
            true => found.push(path),
            false => found.extend(entries(&path)?),
        }
    }
    Ok(found)
}

/// A mesh of one lead on the loopback, removed on drop.
struct Lead(LeadGroup<PathBuf>);

impl Lead {
    fn start(program: &Path) -> Result<Self> {
        let dir = env::temp_dir().join(format!("weft-imports-{}", process::id()));
        fs::create_dir(&dir)?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut lead = Self(LeadGroup::init(
            program,
            dir,
            vec![address],
            &["--mesh", "imports"],
        )?);
        let options = [lead.0.founding(), vec!["--no-relay".to_owned()]].concat();
        lead.0.start_lead(0, &options)?;
        fs::write(lead.0.path("probe.yaml"), PROBE)?;
        wait("the lead serves", START_TIMEOUT, || {
            lead.ask(&["apply", "--dry-run", "-f", "probe.yaml"])
        })?;
        Ok(lead)
    }

    /// Without this shell's variables, which Compose files would read.
    fn weft(&self, args: &[&str]) -> Command {
        let mut command = self.0.weft(args);
        command.env_clear();
        command
    }

    fn ask(&self, args: &[&str]) -> Result<()> {
        succeeded(&self.0.command(args).env_clear().output()?)
    }

    fn check(&self, file: &str, converted: &Output) -> Result<()> {
        succeeded(converted)?;
        fs::write(self.0.path("goal.yaml"), &converted.stdout)?;
        for source in [file, "goal.yaml"] {
            let again = self.weft(&["convert", "-f", source]).output()?;
            ensure!(
                again.stdout == converted.stdout,
                "converting {source} gives another goal"
            );
        }
        let goal = String::from_utf8_lossy(&converted.stdout);
        for (_, namespace) in goal
            .lines()
            .filter_map(|it| it.strip_prefix("metadata: ")?.split_once("namespace: "))
        {
            self.ask(&["publish", "allow", namespace.trim_matches([' ', '}', '"'])])?;
        }
        self.ask(&["apply", "--dry-run", "-f", file])
    }
}

impl Drop for Lead {
    fn drop(&mut self) {
        self.0.kill(0);
        let _ = fs::remove_dir_all(&self.0.dir);
    }
}

fn succeeded(output: &Output) -> Result<()> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{}",
        stderr
            .split_once("error: ")
            .map_or(&*stderr, |it| it.1)
            .trim()
    );
    Ok(())
}
