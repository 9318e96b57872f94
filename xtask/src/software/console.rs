//! The console in headless Chromium. The claims are in `control/console/web/tests/`.

use std::process::Stdio;

use anyhow::{Context, Result};
use weft_rig::command::run;

use super::{
    image_lab::{OPEN_REGISTRY, serve_openly},
    stage::Stage,
};
use crate::{build, console, registry::Registry};

/// The browser runs here, so none of its packets leaves the lab.
const MACHINE: &str = "wan";

/// `script` is one of `package.json`.
pub(super) fn show(
    Stage { mesh, report }: Stage<'_>,
    registry: &Registry,
    script: &str,
) -> Result<()> {
    serve_openly(mesh, registry)?;
    report.step("the console in a browser");
    let script = console::in_a_browser(script)?;
    let screenshots = build::target().join("console");
    report.check("every claim about the console holds", || {
        let mut command = mesh.command(MACHINE, &[]);
        command.args(&script).args(["--", mesh.id(), OPEN_REGISTRY]);
        run(command.arg(&screenshots).stdin(Stdio::null()))
            .with_context(|| format!("see {}", screenshots.display()))?;
        Ok("")
    });
    Ok(())
}
