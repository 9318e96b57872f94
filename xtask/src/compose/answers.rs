//! The facts that Docker's containers saw after each step of a case, and the file that keeps it.

use std::{collections::BTreeMap, fs, hash::Hasher, path::Path};

use anyhow::{Context, Result, ensure};
use fnv::FnvHasher;
use serde::{Deserialize, Serialize};

use super::{case::Case, play, puppets};

/// Raise it when Docker's version or the way of asking changes. Changes to the cases and the probes are noticed without it.
const VERSION: u32 = 1;

/// Answers by `PROJECT/SERVICE PROBE`. An empty one is left out, and replicas that disagree are joined by [`OR`].
pub(super) type Facts = BTreeMap<String, String>;
pub(super) const OR: &str = " | ";

/// One for each step.
#[derive(Debug)]
pub(super) struct Answers(pub(super) Vec<Facts>);

#[derive(Debug, Deserialize, Serialize)]
struct Recording {
    fingerprint: String,
    /// Each step's title, and the answers that it has changed.
    steps: Vec<(String, Facts)>,
}

impl Answers {
    pub(super) fn seeds_in(folder: &Path) -> Result<Vec<u64>> {
        let paths = fs::read_dir(folder)?.flatten().map(|it| it.path());
        let seeds = paths.filter_map(|it| it.file_stem()?.to_str()?.parse().ok());
        Ok(seeds.collect())
    }

    pub(super) fn load(folder: &Path, case: &Case) -> Result<Self> {
        let path = folder.join(format!("{}.json", case.seed));
        let text = fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
        let recording: Recording = serde_json::from_slice(&text)?;
        ensure!(
            recording.fingerprint == fingerprint(case),
            "{} answers another case: cargo xtask compose --record",
            path.display()
        );
        let mut facts = Facts::new();
        let steps = recording.steps.into_iter().map(|(_, changes)| {
            facts.extend(changes);
            facts.retain(|_, answer| !answer.is_empty());
            facts.clone()
        });
        Ok(Self(steps.collect()))
    }

    pub(super) fn save(&self, folder: &Path, case: &Case) -> Result<()> {
        let mut before = &Facts::new();
        let mut steps = Vec::new();
        for (step, facts) in case.steps.iter().zip(&self.0) {
            let mut changes: Facts =
                (before.keys().map(|it| (it.clone(), String::new()))).collect();
            changes.extend(facts.clone());
            changes.retain(|probe, answer| before.get(probe) != Some(answer));
            steps.push((step.title(), changes));
            before = facts;
        }
        let fingerprint = fingerprint(case);
        let text = serde_json::to_string(&Recording { fingerprint, steps })?;
        // One line for each step.
        let text = text.replace("}],[", "}],\n[");
        fs::create_dir_all(folder)?;
        Ok(fs::write(
            folder.join(format!("{}.json", case.seed)),
            text + "\n",
        )?)
    }
}

/// FNV-1a of all that decides Docker's answers.
fn fingerprint(case: &Case) -> String {
    let mut text = format!("{VERSION}{}", puppets::PROGRAM);
    for step in &case.steps {
        text += &step.title();
        for project in &step.projects {
            text.extend(project.documents().into_iter().map(|it| it.1));
            text += &format!("{} {:?}", project.has_profile, project.files);
            text.extend(project.services.values().map(|it| play::probes(step, it)));
        }
    }
    let mut hasher = FnvHasher::default();
    hasher.write(text.as_bytes());
    format!("{:016x}", hasher.finish())
}
