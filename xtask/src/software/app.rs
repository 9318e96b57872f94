//! An application of one story, driven through the CLI.

use std::{
    collections::BTreeSet,
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::outcome::Outcome;

use super::catalog::{example, replace_once};
use crate::demo::mesh::{Mesh, find, text};

/// The timeout of `--wait`.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A goal file in the namespace `default`; its application is deleted when it is dropped.
#[derive(Debug)]
pub(crate) struct App<'a> {
    mesh: &'a Mesh,
    name: &'static str,
    goal: String,
}

impl<'a> App<'a> {
    /// `spec` holds the indented lines below `spec:`.
    pub(crate) fn new(mesh: &'a Mesh, name: &'static str, spec: &str) -> Self {
        let head = "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication";
        let goal = format!("{head}\nmetadata: {{ name: {name} }}\nspec:{spec}");
        Self { mesh, name, goal }
    }

    /// The application `name` of `examples/FILE.yaml`.
    pub(super) fn example(mesh: &'a Mesh, name: &'static str, file: &str) -> Result<Self> {
        let goal = example(file)?;
        Ok(Self { mesh, name, goal })
    }

    /// Replaces the single occurrence of `old` in the goal file.
    pub(crate) fn change(&mut self, old: &str, new: &str) -> Result<()> {
        self.goal = replace_once(&self.goal, old, new)?;
        Ok(())
    }

    /// Applies the goal file and waits until it is carried out.
    pub(crate) fn apply(&self) -> Result<()> {
        self.try_apply()?.succeeded().map(drop)
    }

    /// `weft apply --wait`, which may fail.
    pub(crate) fn try_apply(&self) -> Result<Outcome> {
        self.wait_for(&["apply", "-f", &self.write()?])
    }

    /// `weft apply`, without waiting.
    pub(super) fn submit(&self) -> Result<()> {
        self.mesh.cli(&["apply", "-f", &self.write()?]).map(drop)
    }

    fn write(&self) -> Result<String> {
        let file = self.mesh.dir().join(format!("{}.yaml", self.name));
        fs::write(&file, &self.goal).context("failed to write the goal file")?;
        Ok(file.display().to_string())
    }

    /// Runs a command with `--wait`. A timeout is an error, so that it never passes for a refusal.
    pub(super) fn wait_for(&self, args: &[&str]) -> Result<Outcome> {
        let timeout = format!("--timeout={}s", WAIT_TIMEOUT.as_secs());
        let start = Instant::now();
        let outcome = self.mesh.attempt(&[args, &["--wait", &timeout]].concat())?;
        ensure!(start.elapsed() < WAIT_TIMEOUT, "{outcome}");
        Ok(outcome)
    }

    /// The full name of one of its services.
    pub(super) fn service(&self, service: &str) -> String {
        format!("default/{}/{service}", self.name)
    }

    /// The first slot of a service.
    pub(crate) fn slot(&self, service: &str) -> String {
        format!("{}#0", self.service(service))
    }

    /// A service's bindings, of every slot and epoch.
    pub(super) fn bindings(&self, service: &str) -> Result<Vec<Value>> {
        let own = format!("{}#", self.service(service));
        let mut bindings = self.mesh.get("bindings")?;
        bindings.retain(|binding| text(binding, "slot").starts_with(&own));
        Ok(bindings)
    }

    /// The bindings that take traffic.
    pub(super) fn serving(&self, service: &str) -> Result<Vec<Value>> {
        let mut bindings = self.bindings(service)?;
        bindings.retain(serves);
        Ok(bindings)
    }

    /// The cluster in which the first slot serves.
    pub(crate) fn cluster(&self, service: &str) -> Result<String> {
        let serving = self.serving(service)?;
        Ok(text(find(&serving, "slot", &self.slot(service))?, "cluster").to_owned())
    }

    /// Checks that no instance of a service is bound outside `cluster`.
    pub(super) fn is_only_in(&self, service: &str, cluster: &str) -> Result<()> {
        let clusters = distinct(&self.bindings(service)?, "cluster");
        ensure!(
            clusters.iter().all(|it| it == cluster),
            "it is bound in {clusters:?}"
        );
        Ok(())
    }

    /// Checks that no list shows the application's only service as ready.
    pub(super) fn is_not_ready(&self, service: &str) -> Result<()> {
        let bindings = self.bindings(service)?;
        let phases = distinct(&bindings, "phase");
        ensure!(
            !phases.contains("ready"),
            "get bindings shows it ready in {:?}",
            distinct(&bindings, "cluster")
        );
        let application = format!("default/{}", self.name);
        for (kind, name) in [
            ("services", self.service(service)),
            ("applications", application),
        ] {
            let all = self.mesh.get(kind)?;
            let ready = &find(&all, "name", &name)?["ready"];
            ensure!(*ready == 0, "get {kind} counts {ready} as ready");
        }
        Ok(())
    }

    /// Runs a shell script inside a slot's instance; returns its trimmed output.
    pub(crate) fn shell(&self, slot: &str, script: &str) -> Result<String> {
        let outcome = self
            .mesh
            .attempt(&["exec", slot, "--", "sh", "-ec", script])?;
        Ok(outcome.succeeded()?.stdout.trim().to_owned())
    }

    /// Checks that a service has `replicas` instances, all serving, and that each has this `VERSION` in its environment.
    pub(super) fn runs(&self, service: &str, replicas: usize, version: &str) -> Result<()> {
        let (serving, bound) = (self.serving(service)?, self.bindings(service)?.len());
        ensure!(
            serving.len() == replicas && bound == replicas,
            "{} of {bound} instances serve, {replicas} are wanted",
            serving.len()
        );
        for slot in distinct(&serving, "slot") {
            let found = self.shell(&slot, "echo $VERSION")?;
            ensure!(found == version, "{slot} runs version {found}");
        }
        Ok(())
    }

    /// Checks that the history has a failed revision, and a current one.
    pub(super) fn has_failed_revision(&self, service: &str) -> Result<()> {
        let history = self.mesh.list(&["history", &self.service(service)])?;
        let states = distinct(&history, "state");
        ensure!(
            states.contains("failed") && states.contains("current"),
            "its revisions are {states:?}"
        );
        Ok(())
    }
}

impl Drop for App<'_> {
    fn drop(&mut self) {
        // It fails harmlessly if the goal file was never accepted.
        let _ = self
            .mesh
            .cli(&["delete", &format!("default/{}", self.name)]);
    }
}

/// Whether a binding takes traffic.
pub(super) fn serves(binding: &Value) -> bool {
    binding["state"] == "active" && binding["phase"] == "ready"
}

/// The different values of a field, as text.
pub(super) fn distinct(items: &[Value], field: &str) -> BTreeSet<String> {
    let word = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    items.iter().map(|item| word(&item[field])).collect()
}
