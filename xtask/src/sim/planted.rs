//! Bugs that the simulation must find: they are planted in a copy of the source, never in the source itself.
//!
//! One build has them all, and a variable switches one on.

mod bugs;

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};

use self::bugs::{OF_FLEETS, OF_MACHINES, OF_USERS};
use crate::{build, checkout::Checkout};

/// Names the bug that is on.
const SWITCH: &str = "WEFT_SIM_PLANTED";

/// A bug's name and edits. Each edit is a file, a text that is there exactly once, and its replacement. In that, `$0` is the
/// text and `$on` is true while the bug is on.
type Bug = (
    &'static str,
    &'static [(&'static str, &'static str, &'static str)],
);

/// The files below `root` that change, with all bugs in them.
fn plant(root: &Path) -> Result<BTreeMap<&'static str, String>> {
    let mut files = BTreeMap::new();
    for (name, edits) in OF_MACHINES.iter().chain(OF_USERS).chain(OF_FLEETS) {
        let on = format!(
            "({{ static ON: std::sync::OnceLock<bool> = std::sync::OnceLock::new(); \
             *ON.get_or_init(|| std::env::var({SWITCH:?}).is_ok_and(|it| it == {name:?})) }})"
        );
        for (file, from, to) in *edits {
            let text = files
                .remove(file)
                .map_or_else(|| fs::read_to_string(root.join(file)), Ok);
            let text: String = text.with_context(|| format!("failed to read {file}"))?;
            ensure!(
                text.matches(from).count() == 1,
                "the bug {name:?} cannot be planted: {from:?} is not in {file} exactly once"
            );
            files.insert(
                *file,
                text.replace(from, &to.replace("$0", from).replace("$on", &on)),
            );
        }
    }
    Ok(files)
}

/// Runs `simulation` with each of these bugs until a seed finds it.
pub(super) fn find(names: &[String], simulation: impl Fn() -> Command) -> Result<()> {
    let known = Vec::from_iter(
        OF_MACHINES
            .iter()
            .chain(OF_USERS)
            .chain(OF_FLEETS)
            .map(|it| it.0),
    );
    let is_of_users = |name: &str| OF_USERS.iter().any(|it| it.0 == name);
    if let Some(name) = names
        .iter()
        .find(|it| *it != "users" && !known.contains(&it.as_str()))
    {
        anyhow::bail!("{name:?} is no planted bug: {}", known.join(", "));
    }
    let folder = build::target().join("planted");
    let checkout = Checkout::make(folder.join("source"), "HEAD")?;
    for (file, text) in plant(checkout.path())? {
        fs::write(checkout.path().join(file), text).context("failed to plant the bugs")?;
    }
    let mut missed = Vec::new();
    for name in known.into_iter().filter(|name| {
        names
            .iter()
            .any(|it| it == name || it == "users" && is_of_users(name))
    }) {
        println!("{name}:");
        let mut simulation = simulation();
        simulation
            .current_dir(checkout.path())
            // A separate target directory: cargo would mistake the buggy crates for the real ones.
            .env("CARGO_TARGET_DIR", folder.join("target"))
            .envs(is_of_users(name).then_some(("WEFT_SIM_PROFILE", "users")))
            .envs(
                OF_FLEETS
                    .iter()
                    .any(|it| it.0 == name)
                    .then_some(("WEFT_SIM_PROFILE", "fleets")),
            )
            .envs([("WEFT_SIM_FIRST", "1"), (SWITCH, name)]);
        if !fails(simulation)? {
            missed.push(name);
        }
    }
    ensure!(missed.is_empty(), "no seed finds {}", missed.join(", "));
    Ok(())
}

/// Returns true if a seed fails.
fn fails(mut simulation: Command) -> Result<bool> {
    let mut child = simulation
        .stdout(Stdio::piped())
        .spawn()
        .context("failed to start cargo test")?;
    let output = child.stdout.take().expect("standard output was piped");
    let mut is_found = false;
    for line in BufReader::new(output).lines() {
        let line = line.context("failed to read what the simulation says")?;
        is_found |= line.starts_with("seed ");
        println!("{line}");
    }
    child.wait().context("failed to wait for the simulation")?;
    Ok(is_found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bug_can_still_be_planted() {
        plant(build::root()).unwrap();
    }
}
