//! Protects the data of applications whose writable folders version 0.2.0 converted to an `emptyDir`.
//!
//! An unchanged file now converts to a persistent volume, and applying it replaces the instances that hold the only copy.
//! This module also guards against a mount that would hide a part of a persistent volume.

use anyhow::{Context, ensure};
use control_api::http::{Application, List, StoredGoal};
use control_model::goal::{self, runtime::NO_COPY_FILE};

use crate::{
    applications::goals::File,
    client::{ApiRequest, Leads},
};

pub(crate) fn check(leads: &Leads, files: &[File]) -> anyhow::Result<()> {
    let mut goals = Vec::new();
    // The output of `weft convert` has the marker. The leads report the errors of a file that does not parse.
    for file in files
        .iter()
        .filter(|it| it.is_converted || it.text.contains(NO_COPY_FILE))
    {
        goals.extend(goal::parse(&file.text).unwrap_or_default());
    }
    let may_hide =
        |it: &goal::Service| it.runtime.has_exclusive_volume() || !it.runtime.files.is_empty();
    goals.retain(|goal| goal.services.values().any(may_hide));
    if goals.is_empty() {
        return Ok(());
    }
    let known: List<Application> = leads.ask(&ApiRequest::get("/v1/applications"))?;
    let mut losses = Vec::new();
    for goal in goals {
        let name = goal.name.to_string();
        if known.items.iter().all(|it| it.name != name) {
            continue;
        }
        let path = format!("/v1/applications/{name}/goal");
        let stored: StoredGoal = leads.ask(&ApiRequest::get(&path)).with_context(|| {
            format!("failed to read the goal of {name}, so nothing was applied")
        })?;
        // A goal that does not parse is not the result of a conversion.
        for before in goal::parse(&stored.text).unwrap_or_default() {
            losses.extend(goal.scratch_losses(&before));
        }
    }
    ensure!(
        losses.is_empty(),
        "{}\nnothing was applied: mount the folder with :ro if the service only reads it, or add --abandon-data once the data is saved; \
         weft cp brings it back",
        losses.join("\n")
    );
    Ok(())
}
