//! `weft node drain` and `remove` against real leads, with a scripted agent.

use std::collections::BTreeMap;

use control_api::stream::Assignments;
use control_model::{assignment::Want, host::NodeOrder};
use serde_json::{Value, json};

use crate::{
    GOAL, Leads,
    diagnose::{eventually, scripted_agent},
    done, refused, text, weft, words,
};

/// An agent with a node of its own and the worker `pi`, which it prefers. Its instances are ready at once.
fn two_hosts() -> impl FnMut(&Assignments) -> Value + Send + 'static {
    let node = |key: &str, managed_by: &str| {
        json!({
            "ready": true, "cpu_milli": 4_000, "memory_bytes": 1 << 30, "gpus": 0, "public_key": key.repeat(42) + "A=",
            "underlay": [], "applied": [0, 0], "rtt_us": {}, "reached": [], "draining_flows": [],
            "host": { "arch": "arm64", "runtime": "crun", "labels": { "disk": "ssd" }, "managed_by": managed_by },
        })
    };
    let mut nodes = BTreeMap::from([("own", node("A", "agent")), ("pi", node("B", "worker"))]);
    let mut places = BTreeMap::new();
    move |assignments| {
        let order = assignments.nodes.get("pi");
        if order == Some(&NodeOrder::Remove) {
            nodes.remove("pi");
        }
        let free = if order.is_none() && nodes.len() == 2 {
            "pi"
        } else {
            "own"
        };
        let instances = assignments.list.iter().map(|it| {
            let phase = if it.want == Want::Stop { "stopped" } else { "ready" };
            json!({ "id": it.id, "node": *places.entry(it.id.clone()).or_insert(free), "phase": phase, "reason": "" })
        });
        json!({ "nodes": nodes, "instances": instances.collect::<Value>() })
    }
}

#[test]
fn a_drain_says_what_stays_and_a_removal_needs_a_word_for_the_data() {
    let leads = Leads::with_lease("60s");
    let _agent = scripted_agent(&leads, two_hosts());
    let goal = GOAL.replace("NAME", "one")
        + "    - { name: db, command: [db], volumes: [{ name: data, mountPath: /data }] }\n";
    std::fs::write(leads.dir.path().join("one.yaml"), goal).unwrap();
    leads.answer(&["apply", "-f", "one.yaml", "--wait", "--no-trial"]);
    let places = || {
        let bindings = leads.answer(&["get", "bindings"]);
        let bindings = bindings["items"].as_array().unwrap().iter();
        Vec::from_iter(bindings.map(|it| it["node"].as_str().unwrap().to_owned()))
    };
    let refused = |words: &[&str], code: i32, part: &str| {
        eventually(|| {
            let output = leads.ask(words);
            let error = text(&output.stderr);
            (output.status.code() == Some(code) && error.contains(part))
                .then_some(())
                .ok_or(error)
        });
    };
    assert_eq!(places(), ["pi", "pi"]);

    refused(
        &["node", "drain", "edge/pi", "--wait"],
        3,
        "shop/one/db#0: it stays with its volume data",
    );
    assert_eq!(places(), ["pi", "own"]);
    let lead = leads.addresses[0].to_string();
    let wide = [
        "get",
        "nodes",
        "-o",
        "wide",
        "--lead",
        &lead,
        "--credentials",
        "user-ann",
    ];
    let table = text(&weft(leads.dir.path(), &wide).stdout);
    let row: Vec<_> = table.lines().last().unwrap().split_whitespace().collect();
    assert_eq!(
        row[9..],
        ["arm64", "crun", "drained", "-", "disk=ssd"],
        "{table}"
    );

    refused(&["node", "remove", "edge/own"], 1, "driver.local.nodes");
    refused(&["node", "remove", "edge/pi"], 1, "--abandon-data");
    leads.answer(&["node", "remove", "edge/pi", "--abandon-data"]);
    let nodes = leads.answer(&["get", "nodes"]);
    assert_eq!(nodes["items"].as_array().unwrap().len(), 1);
    assert_eq!(nodes["items"][0]["drained_since_ms"], Value::Null);
    let revoked = leads.answer(&["cert", "revocations"]).to_string();
    assert!(revoked.contains("weft://demo/node/edge/pi"), "{revoked}");
    eventually(|| {
        (places() == ["own", "own"])
            .then_some(())
            .ok_or(format!("{:?}", places()))
    });
}

#[test]
fn an_operator_s_commands_work_with_its_certificate() {
    let mut leads = Leads {
        lease: "60s",
        ..Leads::new()
    };
    done(
        leads.dir.path(),
        &words("cert issue --ca ca --role lead --name a --issuer --out lead-a"),
    );
    leads.start(true);
    let _agent = scripted_agent(&leads, two_hosts());
    let dir = leads.dir.path();
    std::fs::write(dir.join("one.yaml"), GOAL.replace("NAME", "one")).unwrap();
    leads.answer(&["apply", "-f", "one.yaml", "--wait", "--no-trial"]);
    done(
        dir,
        &words("cert issue --ca ca --role user --name olga --access operator/edge --out olga"),
    );
    let line =
        |command: &str| format!("{command} --lead {} --credentials olga", leads.addresses[0]);
    for (command, part) in [
        ("get clusters", "edge"),
        ("get nodes", "pi"),
        ("get bindings", "shop/one/web#0"),
        ("get volumes", ""),
        ("top --nodes", "edge/pi"),
        ("report --by cluster -o csv", "cluster,from,to"),
        ("node join-string edge --agent 192.0.2.1:7001", "weft"),
        ("node join-string edge --withdraw", "invalidated"),
        ("node drain edge/pi --wait", "nothing runs there"),
        ("node undrain edge/pi", "accepts instances again"),
        ("node remove edge/pi", "is removed"),
        ("cluster drain edge", "is drained"),
        ("cluster undrain edge", "accepts instances again"),
    ] {
        let answer = done(dir, &words(&line(command)));
        assert!(answer.contains(part), "{command}: {answer}");
    }
    for (command, part) in [
        ("node drain fog/pi", "operator/fog or admin"),
        ("node drain edge/own --abandon-data", "ask an admin"),
        ("cluster drain edge --wait 1s", "still in cluster edge"),
        ("logs shop/one/web", "requires access viewer"),
        ("cluster join-string dune", "may not do this"),
    ] {
        let (_, error) = refused(dir, &words(&line(command)));
        assert!(error.contains(part), "{command}: {error}");
    }
}

#[test]
fn a_first_version_without_a_probe_must_stay_up() {
    let leads = Leads::with_lease("60s");
    let mut ready = two_hosts();
    let _agent = scripted_agent(&leads, move |assignments| {
        let mut report = ready(assignments);
        for it in report["instances"].as_array_mut().unwrap() {
            if it["id"]["service"] == "shop/bad/web" && it["phase"] == "ready" {
                (it["phase"], it["reason"]) = (json!("not_ready"), json!("exit 42"));
            }
        }
        report
    });
    let apply = |name: &str, option: &str| {
        let goal = GOAL.replace("NAME", name) + "      startupSeconds: 1\n";
        std::fs::write(leads.dir.path().join("one.yaml"), goal).unwrap();
        leads.ask(&["apply", "-f", "one.yaml", "--wait", option])
    };
    assert_eq!(apply("good", "--timeout=2s").status.code(), Some(3));
    assert_eq!(apply("good", "--no-trial").status.code(), Some(0));
    let failed = apply("bad", "--timeout=60s");
    let error = text(&failed.stderr);
    assert_eq!(failed.status.code(), Some(3), "{error}");
    assert!(error.contains("1s (exit 42)"), "{error}");
}
