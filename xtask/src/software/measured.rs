//! Placement by measured traffic, and scaling by load. No goal file here declares a rate.

use std::{collections::BTreeMap, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::wait::wait_every;

use super::{
    app::App,
    catalog::example,
    stage::{Case, POLL_INTERVAL, Stage, eventually},
    users::WITHIN,
};
use crate::demo::{
    load::Load,
    mesh::{PORT, VISITOR, find, socket, text, vip},
    report::seconds,
};

pub(super) const CASES: &[Case] = &[
    ("bookinfo", bookinfo),
    ("one connection", one_connection),
    ("autoscale", |stage| autoscale(stage, Until::ScaledDown)),
];

/// Deadline for a move by measurements, or for the autoscaler's five minutes of stabilisation.
const DEADLINE: Duration = Duration::from_secs(420);
/// A fifth of the demo's rates, which a debug build carries.
const PAGES_PER_SECOND: &str = "50";
const TRUE_RATES: [(&str, &str); 3] = [
    (", rate: 250", ", rate: 50"),
    (", rate: 84", ", rate: 17"),
    (", rate: 83", ", rate: 17"),
];

/// redis-cli ends at its first error, and writes nothing else to the log.
const PINGS: &str = "
  weights: { latency: 5, cost: 1 }
  services:
    - name: store
      command: [redis-server, --save, '', --protected-mode, 'no', --loglevel, warning]
      ports: [{ name: redis, port: 6379 }]
      constraints: { tier: [edge] }
    - name: client
      command: [sh, -c, 'until redis-cli -h store PING >/dev/null 2>&1; do sleep 0.2; done; exec redis-cli -h store -r -1 -i 0.02 PING >/dev/null']
      requests: { cpu: 250m }
  links: [{ from: client, to: store }]
";

const SCALED: &str = "
  services:
    - { name: visitor, command: [bookinfo, idle], constraints: { tier: [edge] } }
    - name: details
      command: [bookinfo, details]
      ports: [{ name: http, port: 9080 }]
      autoscale: { min: 1, max: 3, callsPerInstance: 8 }
  links: [{ from: visitor, to: details }]
";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    ScaledUp,
    ScaledDown,
}

/// The sorted clusters of each service, from slots or bindings.
fn places(slots: &[Value]) -> BTreeMap<String, Vec<String>> {
    let mut places: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for slot in slots {
        let service = text(slot, "slot").split('#').next().unwrap_or_default();
        let clusters = places.entry(service.to_owned()).or_default();
        clusters.push(text(slot, "cluster").to_owned());
        clusters.sort();
    }
    places
}

fn bookinfo(Stage { mesh, report }: Stage<'_>) -> Result<()> {
    // At half this weight fog and edge tie, and a millisecond of jitter decides.
    let goal =
        example("bookinfo/bookinfo")?.replace("cost: 8, latency: 1,", "cost: 1, latency: 40,");
    let apply = |has_rates: bool, flags: &[&str]| {
        let edit = |goal: String, (old, new)| goal.replace(old, if has_rates { new } else { "" });
        let file = mesh.dir().join("measured.yaml");
        fs::write(&file, TRUE_RATES.into_iter().fold(goal.clone(), edit))?;
        mesh.cli(&[&["apply", "-f", &file.display().to_string()], flags].concat())
    };
    let preview = apply(true, &["--dry-run"])?;
    let slots = preview["applications"][0]["slots"].as_array();
    let wanted = places(slots.context("the dry run has no slots")?);
    apply(false, &[])?;
    let current = || {
        let mut bindings = mesh.get("bindings")?;
        bindings.retain(|it| text(it, "slot").starts_with("shop/bookinfo/"));
        let is_ready = bindings.iter().all(|it| it["phase"] == "ready");
        ensure!(is_ready && !bindings.is_empty(), "not all are ready");
        Ok(places(&bindings))
    };
    eventually("the shop runs", || current().map(drop))?;
    ensure!(
        current()? != wanted,
        "it needs no rates to run in {wanted:?}"
    );
    let url = mesh.page("balanced", 4)?;
    let load = Load::run(
        mesh,
        "pages",
        VISITOR,
        WITHIN,
        &[&url, "--rate", PAGES_PER_SECOND],
    )?;
    let start = load.mark();
    report.check("Bookinfo reaches the placement of its true rates", || {
        let took = wait_every(POLL_INTERVAL, "it moves", DEADLINE, || {
            let now = current()?;
            ensure!(now == wanted, "{now:?}, not {wanted:?}");
            Ok(())
        });
        took.map(seconds)
    });
    report.claim("no page failed meanwhile", load.since(start)?.flawless());
    Ok(())
}

fn one_connection(stage: Stage<'_>) -> Result<()> {
    let app = App::new(stage.mesh, "pings", PINGS);
    app.apply()?;
    ensure!(
        app.cluster("client")? != "edge",
        "it needs no rate to run at the edge"
    );
    let logs = || {
        let logs = stage.mesh.attempt(&["logs", &app.service("client")])?;
        ensure!(!logs.stdout.contains("client#0 |"), "{logs}");
        Ok(())
    };
    let mut failure = Ok(());
    stage.report.check(
        "a redis client on one connection moves to its server",
        || {
            let took = wait_every(POLL_INTERVAL, "it moves", DEADLINE, || {
                if failure.is_ok() {
                    failure = logs();
                }
                app.is_only_in("client", "edge")
            });
            took.map(seconds)
        },
    );
    stage.claim("it has logged no error", || failure.and_then(|()| logs()));
    stage.claim("the history has the move", || {
        let history = stage.mesh.attempt(&["history", "default/pings"])?;
        history.succeeded()?.says("client#0")?.says("edge")
    });
    Ok(())
}

pub(super) fn autoscale(stage: Stage<'_>, until: Until) -> Result<()> {
    let Stage { mesh, report } = stage;
    let app = App::new(mesh, "scaled", SCALED);
    app.apply()?;
    let service = app.service("details");
    let address = vip(&mesh.get("services")?, &service, "balanced", 4)?;
    let url = format!("http://{}/details", socket(address, PORT));
    let visitor = "default/scaled/visitor/0";
    let load = |name, rate| Load::run(mesh, name, visitor, WITHIN, &[&url, "--rate", rate]);
    let base = load("base", "4")?;
    stage.claim("autoscale: get links shows the measured calls", || {
        eventually("they are measured", || {
            let links = mesh.get("links")?;
            let measured = &find(&links, "to", &service)?["measured"];
            let calls = measured["milli_calls_s"].as_u64().unwrap_or(0);
            ensure!((3_000..=5_000).contains(&calls), "{measured}");
            Ok(())
        })
    });
    let start = base.mark();
    let extra = load("extra", "12")?;
    report.check(
        "autoscale: at four times the load, a new replica serves",
        || {
            eventually("it serves", || {
                ensure!(app.serving("details")?.len() > 1, "only one does");
                Ok(())
            })?;
            Ok(format!("{} s", base.seconds_since(start)))
        },
    );
    stage.claim(
        "autoscale: the same goal file again changes nothing",
        || {
            app.try_apply()?.succeeded()?.says("unchanged")?;
            ensure!(
                app.serving("details")?.len() > 1,
                "only one replica is left"
            );
            Ok(())
        },
    );
    extra.stop()?;
    if until == Until::ScaledDown {
        report.check("autoscale: it scales down again", || {
            let took = wait_every(POLL_INTERVAL, "one is left", DEADLINE, || {
                ensure!(app.bindings("details")?.len() == 1, "there are more");
                Ok(())
            });
            took.map(seconds)
        });
    }
    report.claim(
        "autoscale: no request failed",
        base.since(start)?.flawless(),
    );
    Ok(())
}
