//! Healthy programs that look ill, called by VIP and directly at the same time, from two nodes.
//!
//! Each kind of traffic has a service of its own, so that the responses of one do not cover the silence of another.
//! `healthy.py` holds the servers and the callers.

use std::{
    collections::BTreeSet,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_rig::command::output;

use super::{
    LAB, START,
    app::App,
    stage::{Stage, until},
    stress::never_ejected,
};
use crate::{
    demo::{
        self, DemoArgs,
        mesh::{Mesh, text, vip},
    },
    host,
};

const PROGRAM: &str = include_str!("healthy.py");
const PYTHON: &str = "/usr/bin/python3";
const SERVICES: [&str; 5] = ["polls", "quiet", "uploads", "streams", "pool"];
const NODES: [&str; 2] = ["edge-1", "fog-1"];
/// The callers take 70 s, and a report covers the last 15.
const WATCHED: Duration = Duration::from_secs(90);
const CERTIFICATE: &str = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=healthy -keyout - -batch";
const POSTGRES: &str = r#"PATH=$(echo /usr/lib/postgresql/*/bin | tr " " :):$PATH; cd "$(mktemp -d)"; initdb -N -A trust -D data
echo "host all all all trust" >>data/pg_hba.conf; exec postgres -D data -h "*" -k """#;

pub(super) fn run(args: &DemoArgs, binaries: &Path) -> Result<()> {
    host::provide(host::Needs::SCRIPTS)?;
    demo::in_a_lab(args, binaries, &LAB, |mesh, report| {
        show(Stage { mesh, report })
    })
}

fn spec() -> Result<String> {
    let pem = output(Command::new("openssl").args(CERTIFICATE.split(' ')))?;
    let port = |port: u16| json!({ "name": format!("p{port}"), "port": port });
    let servers = SERVICES.map(|name| {
        json!({
            "name": name,
            "command": [PYTHON, "/run/healthy.py", "serve", "/run/healthy.pem"],
            "files": [{ "path": "/run/healthy.py", "content": PROGRAM }, { "path": "/run/healthy.pem", "content": pem }],
            "ports": ([8080, 8443, 9000].map(port)),
        })
    });
    let mut services = servers.to_vec();
    services.push(json!({ "name": "postgres", "command": ["sh", "-ec", POSTGRES], "user": "postgres", "ports": [port(5432)] }));
    for service in &mut services {
        // A move would end connections on purpose.
        (service["replicas"], service["spread"], service["pinned"]) =
            (2.into(), "cluster".into(), true.into());
    }
    let grants = json!([{ "toHostsOf": "edge" }, { "toHostsOf": "fog" }]);
    Ok(format!(
        " {}",
        json!({ "services": services, "grants": grants })
    ))
}

/// Each service's addresses by the way to it.
fn ways(mesh: &Mesh, app: &App<'_>) -> Result<Value> {
    let (services, mut ways) = (mesh.get("services")?, json!({}));
    for name in SERVICES.into_iter().chain(["postgres"]) {
        for policy in ["balanced", "closest"] {
            ways[name][policy] = json!(vip(&services, &app.service(name), policy, 4)?);
        }
        // Over IPv6, because a direct connection and one by VIP collide if they share their source port and backend.
        let address =
            r"ip -6 -o address show net1 scope global | sed 's,.*inet6 \([0-9a-f:]*\).*,\1,'";
        ways[name]["direct"] = app.shell(&app.slot(name), address)?.into();
    }
    Ok(ways)
}

fn show(stage: Stage<'_>) -> Result<()> {
    let mesh = stage.mesh;
    let app = App::new(mesh, "healthy", &spec()?);
    app.apply()?;
    mesh.settled(START)?;
    let ways = ways(mesh, &app)?.to_string();
    stage.report.step("all callers run at once");
    let results = thread::scope(|scope| {
        let command = [PYTHON, "-c", PROGRAM, "call", &ways];
        let callers = NODES.map(|node| scope.spawn(move || mesh.exec(node, &command)));
        stage
            .report
            .check("no service is ever degraded", || watch(mesh));
        callers.map(|it| it.join().expect("a caller returns its errors"))
    });
    stage.claim("no replica is ejected", || never_ejected(mesh));
    for (node, results) in NODES.into_iter().zip(results) {
        for (case, runs) in results?.as_object().context("no results")? {
            let claim = format!("{node}: {case}: complete directly and by VIP");
            stage.report.check(&claim, || {
                let runs = runs.as_array().context("no runs")?;
                let failed = Vec::from_iter(runs.iter().filter(|it| it["error"] != ""));
                ensure!(failed.is_empty(), "{}", json!(failed));
                Ok(format!("{} runs", runs.len()))
            });
        }
    }
    Ok(())
}

fn watch(mesh: &Mesh) -> Result<String> {
    let (mut measured, mut readings) = (BTreeSet::new(), 0);
    until(Instant::now() + WATCHED, || {
        readings += 1;
        for load in mesh.list(&["top", "healthy"])? {
            ensure!(load["degraded"].is_null(), "{load}");
            if load["responses"].is_object() {
                measured.insert(text(&load, "service").to_owned());
            }
        }
        Ok(())
    })?;
    ensure!(
        measured.len() > SERVICES.len(),
        "only {measured:?} had calls"
    );
    Ok(format!("{readings} readings"))
}
