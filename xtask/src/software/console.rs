//! The console in headless Chromium. The claims are in `control/console/web/tests/`.

use std::{path::Path, process::Stdio};

use anyhow::{Context, Result};
use weft_rig::command::run;

use super::{
    LAB, START,
    image_lab::{OPEN_REGISTRY, serve_openly},
    stage::Stage,
};
use crate::{
    build, console,
    demo::{self, DemoArgs},
    registry::Registry,
};

/// The browser runs here, so none of its packets leaves the lab.
const MACHINE: &str = "wan";

pub(super) fn show(stage: Stage<'_>, registry: &Registry, script: &str) -> Result<()> {
    serve_openly(stage.mesh, registry)?;
    browse(stage, script)
}

/// Runs the fleet's story, which needs no image, on a cloud and three shops.
pub(super) fn fleet(args: &DemoArgs, binaries: &Path) -> Result<()> {
    let file = build::root().join("control/console/web/tests/shops.yaml");
    let file = file.display().to_string();
    let options = [&LAB[..], &["-f", &file]].concat();
    demo::in_a_lab(args, binaries, &options, |mesh, report| {
        mesh.nodes_ready(START)?;
        browse(Stage { mesh, report }, "fleet")
    })
}

/// `script` is one of `package.json`.
fn browse(Stage { mesh, report }: Stage<'_>, script: &str) -> Result<()> {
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
