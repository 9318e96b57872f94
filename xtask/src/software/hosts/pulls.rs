//! Tags that move, and images that cannot run.

use anyhow::{Result, ensure};
use serde_json::json;

use super::nginx;
use crate::{
    registry::{
        Registry,
        images::{self, Image},
    },
    software::{
        app::App,
        image_lab::{PULL_SECRET, set_secret},
        stage::{Stage, eventually},
    },
};

const PORTS: &str = "ports: [{ name: http, port: 80 }]";

pub(super) fn show(stage: Stage<'_>, registry: &Registry) -> Result<()> {
    let image = images::nginx()?;
    stage.claim("a wrong password is named", || {
        set_secret(stage.mesh, "wrong", "puller:other")?;
        let mut app = App::new(stage.mesh, "denied", &nginx("nginx:1.27", PORTS));
        app.change(&format!("[{PULL_SECRET}]"), "[wrong]")?;
        gives_reason(stage, &app, "refuses the login of pull secret wrong")
    });
    stage.claim("so is an image of another architecture", || {
        let mut foreign = image.clone();
        foreign.architecture = "s390x".to_owned();
        registry.add("foreign", "1", &foreign)?;
        let app = App::new(stage.mesh, "foreign", &nginx("foreign:1", PORTS));
        gives_reason(stage, &app, "s390x")
    });
    moving_tag(stage, registry, image)
}

/// Waits until `get bindings` or `explain` has `word` for a service that must not get ready.
fn gives_reason(stage: Stage<'_>, app: &App<'_>, word: &str) -> Result<()> {
    app.submit()?;
    eventually("it has a reason", || {
        let explained = stage.mesh.attempt(&["explain", &app.service("nginx")])?;
        let output = format!("{} {}", json!(app.bindings("nginx")?), explained.stdout);
        ensure!(output.contains(word), "{output}");
        Ok(())
    })?;
    app.is_not_ready("nginx")
}

fn moving_tag(stage: Stage<'_>, registry: &Registry, mut image: Image) -> Result<()> {
    let path = image.config["Env"][0].clone();
    let mut push = |version: u32| {
        image.config["Env"] = json!([path, format!("VERSION={version}")]);
        registry.add("moving", "latest", &image)
    };
    push(1)?;
    let app = App::new(stage.mesh, "moving", &nginx("moving", PORTS));
    let service = app.service("nginx");
    app.apply()?;
    push(2)?;
    stage.claim(
        "a replica that starts after the tag moved runs the same",
        || {
            app.wait_for(&["scale", &service, "2"])?.succeeded()?;
            app.runs("nginx", 2, "1")
        },
    );
    stage.claim("a restart follows the tag", || {
        app.wait_for(&["restart", &service])?.succeeded()?;
        eventually("both are new", || app.runs("nginx", 2, "2"))
    });
    Ok(())
}
