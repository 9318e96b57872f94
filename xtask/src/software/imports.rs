//! The applications of `tests/imports/`, one in each foreign format, run from their unchanged files.
//!
//! In each, nginx passes a request to a Python service, which counts it in redis and in PostgreSQL.

mod compose;

use std::{collections::BTreeSet, thread, time::Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{
    START,
    app::serves,
    stage::{Stage, eventually},
};
use crate::{
    build,
    demo::{
        mesh::{Mesh, find, text},
        report::seconds,
    },
};

/// A machine that is no node. It is behind the edge's NAT, so it reaches the nodes of all clusters.
const OUTSIDER: &str = "agent-edge";
/// With two versions, all of these visits reach the same one once in 2^29 runs.
const MAX_VISITS: usize = 30;

#[derive(Debug)]
struct Fixture {
    file: &'static str,
    /// QONNECT's tiers with their files. The first holds the service that moves.
    tiers: &'static [(&'static str, &'static str)],
    application: &'static str,
    /// The published port of the service `web`.
    port: u16,
    /// The service that moves.
    moved: &'static str,
    versions: &'static [&'static str],
}

const COMPOSE: Fixture = Fixture {
    file: "compose/compose.yaml",
    tiers: &[],
    application: "default/compose",
    port: 8101,
    moved: "api",
    versions: &["v1"],
};

const FIXTURES: [Fixture; 5] = [
    COMPOSE,
    Fixture {
        file: "kubernetes",
        // The name of a folder as common as this one is passed over.
        application: "shop/imports",
        port: 30102,
        moved: "api-v2",
        versions: &["v1", "v2"],
        ..COMPOSE
    },
    Fixture {
        file: "sla.json",
        application: "default/oakestra",
        port: 8103,
        ..COMPOSE
    },
    Fixture {
        file: "qonnect/application.yaml",
        tiers: &[
            ("cloud", "qonnect/front.yaml"),
            ("fog", "qonnect/back.yaml"),
        ],
        application: "default/qonnect",
        port: 8104,
        moved: "web",
        ..COMPOSE
    },
    Fixture {
        file: "codeco.yaml",
        application: "default/codeco",
        port: 8105,
        ..COMPOSE
    },
];

fn path(file: &str) -> String {
    format!("{}/tests/imports/{file}", build::root().display())
}

pub(super) fn show(stage: Stage<'_>) -> Result<()> {
    let Stage { mesh, report } = stage;
    report.step("applications in five foreign formats are applied and moved");
    mesh.attempt(&["publish", "allow", "shop"])?.succeeded()?;
    thread::scope(|scope| {
        for fixture in &FIXTURES {
            scope.spawn(move || stage.unless_failed(fixture.file, fixture.show(stage)));
        }
        report.check("convert agrees with docker-compose config", || {
            compose::compare(mesh, &path(COMPOSE.file))
        });
    });
    for fixture in &FIXTURES {
        // It fails harmlessly if the file was never accepted.
        mesh.attempt(&["delete", fixture.application])?;
    }
    mesh.settled(START).map(drop)
}

impl Fixture {
    fn show(&self, Stage { mesh, report }: Stage<'_>) -> Result<()> {
        let (file, start) = (self.file, Instant::now());
        self.apply(mesh, self.tiers)?;
        let took = seconds(start.elapsed());
        report.check(&format!("{file}: its page answers from all tiers"), || {
            self.visit(mesh).map(|()| format!("ready after {took}"))
        });
        report.check(&format!("{file}: it does so after a move"), || {
            let way = self.move_away(mesh)?;
            self.visit(mesh).map(|()| way)
        });
        Ok(())
    }

    fn apply(&self, mesh: &Mesh, tiers: &[(&str, &str)]) -> Result<()> {
        let tier = |(name, file): &(&str, &str)| format!("--tier={name}={}", path(file));
        let tiers: Vec<_> = tiers.iter().map(tier).collect();
        let (file, timeout) = (path(self.file), format!("--timeout={}s", START.as_secs()));
        let mut args = vec!["apply", "-f", &file, "--wait", &timeout];
        args.extend(tiers.iter().map(String::as_str));
        mesh.attempt(&args)?.succeeded().map(drop)
    }

    /// The binding that serves a service's first slot.
    fn binding(&self, mesh: &Mesh, service: &str) -> Result<Value> {
        let mut bindings = mesh.get("bindings")?;
        bindings.retain(serves);
        let slot = format!("{}/{service}#0", self.application);
        find(&bindings, "slot", &slot).cloned()
    }

    fn page(&self, mesh: &Mesh) -> Result<Value> {
        let (web, nodes) = (self.binding(mesh, "web")?, mesh.get("nodes")?);
        let address = find(&nodes, "name", text(&web, "node"))?["underlay"][0].as_str();
        let address = address.context("the page's node has no address")?;
        let url = format!("http://{address}:{}/", self.port);
        let page = mesh.say(OUTSIDER, &["curl", "-sS", "--max-time", "10", &url])?;
        let counts = serde_json::from_str::<Value>(&page).ok();
        let counts = counts.filter(|it| it["redis"].is_u64() && it["postgres"].is_u64());
        counts.with_context(|| format!("{url} answers {page:?}"))
    }

    /// Visits the page until every version has answered.
    fn visit(&self, mesh: &Mesh) -> Result<()> {
        // A server without declared ports or a probe is ready before it listens.
        eventually("the page answers", || self.page(mesh).map(drop))?;
        let mut silent = BTreeSet::from_iter(self.versions.iter().copied());
        for _ in 0..MAX_VISITS {
            let page = self.page(mesh)?;
            silent.remove(text(&page, "version"));
            if silent.is_empty() {
                return Ok(());
            }
        }
        anyhow::bail!("{silent:?} never answered")
    }

    /// Moves a service to another cluster and returns its way.
    fn move_away(&self, mesh: &Mesh) -> Result<String> {
        let before = self.binding(mesh, self.moved)?;
        let from = text(&before, "cluster");
        let to = if from == "edge" { "cloud" } else { "edge" };
        if let [(_, file), others @ ..] = self.tiers {
            // Each tier of the lab is one cluster, so only another tier is another place.
            self.apply(mesh, &[&[(to, *file)], others].concat())?;
        } else {
            let migrate = ["migrate", text(&before, "slot"), "--to", to, "--wait"];
            mesh.attempt(&migrate)?.succeeded()?;
        }
        eventually("it has moved", || {
            let after = self.binding(mesh, self.moved)?;
            ensure!(after["cluster"] == to, "{after}");
            Ok(())
        })?;
        Ok(format!("from {from} to {to}"))
    }
}
