//! `weft plan`, `explain`, `history`, `report` and the lists of measurements, against real leads with scripted agents.

use std::fs;

use control_model::assignment::Want;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::{
    GOAL, Leads,
    diagnose::{eventually, scripted_cluster},
    text, weft,
};

/// Two clusters of 4 vCPU. `edge` is a little dearer and much cleaner than `cloud`, and refuses the service `bad`.
struct Mesh {
    leads: Leads,
    _agents: [Runtime; 2],
}

impl Mesh {
    fn start() -> Self {
        let leads = Leads::with_lease("60s");
        let clusters = [("edge", "A", 50_000, 20), ("cloud", "B", 40_000, 400)];
        let agents = clusters.map(|(name, key, price, carbon)| {
            let facts = json!({
                "tier": name, "region": "de", "cpu_price_ueur_h": price, "memory_price_ueur_h": 0,
                "cpu_power_mw": 10_000, "carbon_g_kwh": carbon,
            });
            let node = json!({
                "ready": true, "cpu_milli": 4_000, "memory_bytes": 1 << 30, "gpus": 0, "public_key": key.repeat(42) + "A=",
                "underlay": [], "applied": [0, 0], "rtt_us": { "9": 500 }, "reached": [], "draining_flows": [],
            });
            scripted_cluster(&leads, (name, facts), move |assignments| {
                let instances = assignments.list.iter().map(|it| {
                    let (phase, reason) = if it.want == Want::Stop {
                        ("stopped", "")
                    } else if name == "edge" && it.id.service.ends_with("/bad") {
                        ("refused", "no\x1b[2J")
                    } else {
                        ("ready", "")
                    };
                    json!({ "id": it.id, "node": "n1", "phase": phase, "reason": reason })
                });
                json!({ "nodes": { "n1": node }, "instances": instances.collect::<Value>() })
            })
        });
        eventually(|| {
            let nodes = leads.answer(&["get", "nodes"]);
            nodes["items"].get(1).map(drop).ok_or(nodes.to_string())
        });
        Self {
            leads,
            _agents: agents,
        }
    }

    /// Writes `NAME.yaml`: the service `web` of 100m, followed by `more`.
    fn goal(&self, name: &str, more: &str) {
        let path = self.leads.dir.path().join(format!("{name}.yaml"));
        fs::write(path, GOAL.replace("NAME", name) + more).unwrap();
    }

    /// Runs `command` until it exits with `code` and has all `parts`; returns its output, with single spaces.
    fn shows(&self, command: &str, code: i32, parts: &[&str]) -> String {
        let lead = self.leads.addresses[0];
        let command = format!("{command} --lead {lead} --credentials user-ann");
        eventually(|| {
            let output = weft(
                self.leads.dir.path(),
                &command.split(' ').collect::<Vec<_>>(),
            );
            let shown = text(&output.stdout) + text(&output.stderr).as_str();
            let shown = shown.split_whitespace().collect::<Vec<_>>().join(" ");
            match output.status.code() == Some(code) && parts.iter().all(|it| shown.contains(it)) {
                true => Ok(shown),
                false => Err(format!("{command}: {}, {parts:?}: {shown}", output.status)),
            }
        })
    }
}

#[test]
fn get_and_diagnose_name_a_service_that_runs_against_its_residency() {
    let mesh = Mesh::start();
    for name in ["one", "two"] {
        mesh.goal(name, "      minReadySeconds: 0\n");
        mesh.shows(&format!("apply -f {name}.yaml --wait"), 0, &[]);
    }
    mesh.goal(
        "one",
        "      minReadySeconds: 0\n      constraints: { residency: [jp] }\n",
    );
    mesh.shows("apply -f one.yaml", 0, &[]);
    let finding = "shop/one/web#0 is misplaced: its placement violates its constraints: residency";
    mesh.shows(
        "get applications",
        0,
        &["2 misplaced", "1 healthy", finding],
    );
    mesh.shows("diagnose", 1, &[finding]);
    for kind in ["services", "bindings"] {
        let shown = mesh.shows(&format!("get {kind} shop/two"), 0, &["shop/two/web"]);
        assert!(!shown.contains("shop/one"), "{shown}");
    }
    mesh.shows(
        "get bindings shop/tw",
        1,
        &["there is no application shop/tw"],
    );
    mesh.shows("get nodes shop/two", 1, &["leave shop/two out"]);
}

#[test]
fn a_plan_follows_its_assumptions_changes_nothing_and_exits_with_3_if_something_stays_pending() {
    let mesh = Mesh::start();
    mesh.goal("one", "");
    mesh.goal("two", "");
    let created = [
        "+ shop/one would be created",
        "web#0 starts in edge",
        "EUR/h 0 0.005 +0.005",
    ];
    mesh.shows("plan -f one.yaml", 0, &created);
    mesh.shows(
        "plan -f one.yaml -f two.yaml",
        0,
        &["+ shop/two", "Plan: 2 to start"],
    );
    for assumption in ["--set edge.carbon=900", "--weights energy=0", "--lose edge"] {
        mesh.shows(
            &format!("plan -f one.yaml {assumption}"),
            0,
            &["web#0 starts in cloud"],
        );
    }
    assert_eq!(
        mesh.leads.answer(&["get", "applications"])["items"],
        json!([])
    );

    mesh.leads
        .answer(&["apply", "-f", "one.yaml", "--wait", "--no-trial"]);
    mesh.shows("plan -f one.yaml", 0, &["No changes"]);
    mesh.shows("plan --lose edge", 0, &["web#0 moves from edge to cloud"]);
    mesh.goal(
        "one",
        "    - { name: big, command: [big], requests: { cpu: 64 } }\n",
    );
    let pending = [
        "~ shop/one",
        "+ services.big",
        "big#0 stays pending",
        "cpu",
        "error: 1 instance would stay pending",
    ];
    mesh.shows("plan -f one.yaml", 3, &pending);
    mesh.shows("plan -f one.yaml -o json", 3, &[r#""pending": 1"#]);
    let bindings = mesh.leads.answer(&["get", "bindings"])["items"].take();
    assert_eq!(
        (&bindings[0]["cluster"], bindings.get(1)),
        (&json!("edge"), None)
    );

    mesh.goal("two", "      replicas: many\n");
    mesh.shows(
        "plan -f one.yaml -f two.yaml",
        1,
        &["two.yaml cannot be planned: line 10:"],
    );
    mesh.shows("plan --lose egde", 1, &["egde"]);
    mesh.shows("plan --set edge.carbon=much", 1, &["much"]);
    mesh.shows("plan --set edge.carbon", 2, &["--set"]);
}

#[test]
fn explain_and_history_give_reasons_in_real_units() {
    let mesh = Mesh::start();
    mesh.goal(
        "one",
        "    - { name: bad, command: [bad], requests: { cpu: 100m } }\n",
    );
    mesh.leads.answer(&["apply", "-f", "one.yaml"]);
    let sentences = [
        "shop/one/web#0 is bound to edge There it takes 0.005 EUR/h, 0.02 gCO2e/h and 1 W.",
        "cloud comes next: there it would emit 0.38 gCO2e/h more",
        "the carbon intensity in edge rose from 20 to",
    ];
    let shown = mesh.shows("explain shop/one/web", 0, &sentences);
    assert!(!shown.contains("score"), "{shown}");
    mesh.shows(
        "explain shop/one/web -o wide",
        0,
        &["decided for edge at score"],
    );
    let whole = [
        "shop/one has 2 placed instances in cloud, edge",
        "bad#0 is bound to cloud",
        r"no\u{1b}[2J",
    ];
    mesh.shows("explain shop/one", 0, &whole);

    let moved = "shop/one/bad#0 edge cloud its cluster refused it";
    mesh.shows("history shop/one", 0, &[moved]);
    mesh.shows("history shop/one/bad", 0, &["REVISION STATE", moved]);
    let web = mesh.leads.answer(&["history", "shop/one/web"]);
    assert_eq!(web["items"][0]["revision"], 1, "{web}");
    assert_eq!(web["moves"], json!([]), "{web}");
    mesh.leads.answer(&["scale", "shop/one/web", "2"]);
    for name in ["shop/one", "shop/one/web"] {
        let scaled = ["SCALED SERVICE", "shop/one/web 1 2 a user scaled it"];
        mesh.shows(&format!("history {name}"), 0, &scaled);
    }
}

#[test]
fn the_lists_and_the_report_show_declared_figures_until_there_are_measured_ones() {
    let mesh = Mesh::start();
    let more = "    - { name: db, command: [db], ports: [{ name: db, port: 1 }], requests: { cpu: 100m }, autoscale: { max: 3, cpu: 70% } }
  links: [{ from: web, to: db, rate: 25 }]\n";
    mesh.goal("one", more);
    mesh.leads.answer(&["apply", "-f", "one.yaml"]);
    mesh.shows(
        "get links",
        0,
        &["shop/one/web shop/one/db 25 calls/s - - declared"],
    );
    mesh.shows("get links -n bank", 0, &["nothing there"]);
    mesh.shows("get links --watch", 1, &["leave --watch out"]);
    let watch = crate::RunningCommand::start(&mesh.leads, &["get", "nodes", "--watch"]);
    assert_eq!(watch.line()[..2], ["CHANGE", "NODE"]);
    assert_eq!(watch.line()[0], "cloud/n1");
    drop(watch);
    mesh.shows("get partitions", 0, &["shop/one mesh"]);
    mesh.shows("get services", 0, &["VIPS LOAD AUTOSCALE", "1 of 1..3"]);
    let figures = "100% 0.05 EUR/h (declared) 10 W (declared) 20 g/kWh (declared)";
    mesh.shows("get clusters -o wide", 0, &[figures]);

    mesh.shows(
        "report --last 2h -o csv",
        0,
        &["application,from,to,cost_eur,"],
    );
    mesh.shows("report", 0, &["UTC", "the leads have no data"]);
    mesh.shows(
        "report --from 2026-03-02 --to 2026-03-01",
        1,
        &["is not before --to"],
    );
}
