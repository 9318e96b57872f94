//! Where replicas run, and where a name leads.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    demo::mesh::{find, text, vip},
    software::{
        app::{App, distinct},
        stage::{Stage, eventually},
    },
};

const UNSIZED: &str = "
  services:
    - { name: plain, replicas: 3, command: [sleep, infinity] }
";

/// Cost alone would put all of them into the cloud.
const DEMANDED: &str = "
  weights: { cost: 1 }
  services:
    - { name: clusters, replicas: 3, spread: cluster, command: [sleep, infinity], requests: { cpu: 10m } }
    - { name: nodes, replicas: 4, spread: node, command: [sleep, infinity], requests: { cpu: 10m } }
";

/// The first replica of `web` has the host name `web-0`.
const SHADOWED: &str = "
  services:
    - { name: web-0, command: [weft, lab, hello], ports: [{ name: http, port: 8080 }] }
    - { name: web, command: [sleep, infinity] }
  links: [{ from: web, to: web-0 }]
";

/// The cloud is cheaper than the edge, and 30 ms away from it.
const NEAR: &str = "
  services:
    - { name: front, command: [sleep, infinity], requests: { cpu: 100m }, constraints: { tier: [edge] } }
    - name: store
      replicas: 2
      command: [weft, lab, hello]
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      requests: { cpu: 250m }
      constraints: { tier: [cloud, edge] }
  links: [{ from: front, to: store, maxLatency: 20ms, rate: 100 }]
";

/// So many calls miss one of two balanced replicas once in a billion runs.
const CALLS: &str = "bookinfo client http://store/ --answers text --within 10 --count 30";

pub(super) fn spread(stage: Stage<'_>) -> Result<()> {
    let plain = App::new(stage.mesh, "unsized", UNSIZED);
    stage.claim(
        "spread: replicas without requests do not share one cluster",
        || {
            plain.apply()?;
            let clusters = distinct(&plain.serving("plain")?, "cluster");
            ensure!(clusters.len() > 1, "all run in {clusters:?}");
            Ok(())
        },
    );
    let app = App::new(stage.mesh, "demanded", DEMANDED);
    stage.claim(
        "spread: `cluster` and `node` give each replica its own",
        || {
            app.apply()?;
            for (service, field, replicas) in [("clusters", "cluster", 3), ("nodes", "node", 4)] {
                let places = distinct(&app.serving(service)?, field);
                ensure!(
                    places.len() == replicas,
                    "{replicas} replicas run in {places:?}"
                );
            }
            Ok(())
        },
    );
    Ok(())
}

pub(super) fn link_wins(stage: Stage<'_>) -> Result<()> {
    let app = App::new(stage.mesh, "shadowed", SHADOWED);
    app.apply()?;
    let linked = vip(
        &stage.mesh.get("services")?,
        &app.service("web-0"),
        "balanced",
        4,
    )?;
    stage.claim(
        "names: a linked service wins over the caller's own host name",
        || {
            let found = app.shell(&app.slot("web"), "getent ahostsv4 web-0")?;
            let found: BTreeSet<_> = found
                .lines()
                .filter_map(|line| line.split(' ').next())
                .collect();
            ensure!(
                found.iter().eq([&linked.to_string()]),
                "web-0 is {found:?}, the service is {linked}"
            );
            Ok(())
        },
    );
    Ok(())
}

pub(super) fn latency_limit(stage: Stage<'_>) -> Result<()> {
    let app = App::new(stage.mesh, "near", NEAR);
    app.apply()?;
    let mut answers = Value::Null;
    eventually("every call is answered", || {
        answers = serde_json::from_str(&app.shell(&app.slot("front"), CALLS)?)?;
        ensure!(answers["failed"] == 0, "{}", answers["failures"]);
        Ok(())
    })?;
    stage.claim(
        "latency: every call to the plain name stays within the link's limit",
        || {
            let stores = app.bindings("store")?;
            for (page, calls) in answers["served"].as_object().context("no answers")? {
                let address = page.trim_start_matches("Hello from ");
                let server = find(&stores, "addr4", address).or(find(&stores, "addr6", address))?;
                let cluster = text(server, "cluster");
                ensure!(
                    cluster == "edge",
                    "{calls} calls went from the edge to the {cluster}"
                );
            }
            Ok(())
        },
    );
    Ok(())
}
