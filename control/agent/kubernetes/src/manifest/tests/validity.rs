//! Generated goal files against the API server's rules for workloads, restated here.
//!
//! With `WEFT_TEST_OBJECTS` set, the test also appends their objects to that file, one a line. The story `dry-runs` of
//! `cargo xtask kubernetes stories` sends them to a real API server.

use std::{collections::BTreeSet, env, fs::OpenOptions, io::Write};

use control_model::{
    assignment::{HostLine, NodeSpread, Run},
    goal,
};
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};
use serde_json::{Value, json};

use super::{
    super::{Attach, Manifest, Profile},
    run,
};

fn name() -> impl Strategy<Value = String> {
    let parts = vec(select(vec!["a", "7", "-", "--", "abcdefghij"]), 0..6);
    let edge = || select(vec!["a", "0"]);
    (edge(), parts, edge()).prop_map(|(first, parts, last)| [first, &parts.concat(), last].concat())
}

fn ports() -> impl Strategy<Value = Value> {
    let port = (name(), 8080..8082_u16, select(vec!["TCP", "UDP"]));
    vec(port, 0..4).prop_map(|ports| {
        let ports = ports.into_iter().enumerate();
        let ports = ports.map(|(at, (name, target, protocol))| {
            json!({ "name": format!("{name}{at}"), "port": 80 + at, "targetPort": target, "protocol": protocol })
        });
        ports.collect::<Value>()
    })
}

fn memory() -> impl Strategy<Value = String> {
    let unit = select(vec!["k", "M", "G", "Ki", "Mi", "Gi"]);
    (1..999_u32, select(vec!["", ".2", ".5"]), unit)
        .prop_map(|(whole, fraction, unit)| format!("{whole}{fraction}{unit}"))
}

/// Further fields of a service; a null is left out.
fn extras() -> impl Strategy<Value = Value> {
    let volume = (name(), memory(), 0..3_u8).prop_map(|(name, size, kind)| match kind {
        0 => json!({ "name": name, "emptyDir": {} }),
        1 => json!({ "name": name, "size": size }),
        _ => json!({ "name": name, "size": size, "storageClassName": "fast" }),
    });
    let template = json!({ "metadata": { "labels": { "team": "a" } }, "spec": {
        "tolerations": [{ "operator": "Exists" }],
        "initContainers": [{ "name": "setup", "image": "b" }],
        "containers": [{ "name": "sidecar", "image": "b" }],
    }});
    let template = select(vec![Value::Null, template]);
    let spread = select(vec![Value::Null, json!("node")]);
    let args = vec(select(vec!["", "$(A)", "--b=c d"]), 0..3);
    (vec(volume, 0..3), template, spread, args).prop_map(|(mut volumes, template, spread, args)| {
        for (at, volume) in volumes.iter_mut().enumerate() {
            volume["name"] = json!(format!("{}{at}", text(&volume["name"])));
            volume["mountPath"] = json!(format!("/volume/{at}"));
        }
        json!({ "volumes": volumes, "podTemplate": template, "spread": spread, "args": args })
    })
}

fn goal_file() -> impl Strategy<Value = Value> {
    (plain_goal_file(), extras(), any::<bool>()).prop_map(|(mut file, extras, has_user)| {
        let service = file["spec"]["services"][0].as_object_mut().unwrap();
        service.extend(extras.as_object().unwrap().clone());
        service.retain(|key, value| !value.is_null() && (has_user || key != "user"));
        file
    })
}

fn plain_goal_file() -> impl Strategy<Value = Value> {
    let policy = select(vec![
        "balanced",
        "closest",
        "least_loaded",
        "greenest",
        "sticky",
    ]);
    let user = select(vec!["0", "1000", "1000:0", "2147483647:2147483647"]);
    let mode = select(vec!["0400", "0644", "0700", "0777"]);
    let probe = (1..3_u32, 0..3_u32);
    let parts = (name(), name(), ports(), memory(), policy, user, mode, probe);
    parts.prop_map(|(application, name, ports, memory, policy, user, mode, (successes, grace))| {
        json!({
            "apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication",
            "metadata": { "name": application, "namespace": "shop" },
            "spec": { "services": [{
                "name": name, "image": "front:1", "ports": ports, "policies": [policy], "user": user,
                "requests": { "cpu": "0.5", "memory": memory },
                "files": [{ "path": "/etc/own", "content": "x", "mode": mode }],
                "liveness": { "exec": { "command": ["check"] }, "successThreshold": successes },
                "terminationGracePeriodSeconds": grace,
            }]},
        })
    })
}

/// The objects of a file's only service, which calls itself by each policy. The workload comes first.
fn objects(file: &Value, profile: Profile) -> Vec<Value> {
    let application = goal::parse(&file.to_string()).unwrap().remove(0);
    let (name, service) = application.services.first_key_value().unwrap();
    let names = service.policies.iter().map(|it| format!("{it}.{name}"));
    let run = Run {
        hosts: vec![HostLine {
            address: "10.24.0.7".parse().unwrap(),
            names: names.collect(),
        }],
        requests: service.requests,
        ports: service.ports.clone(),
        runtime: service.runtime.clone(),
        spread: service.spread.map(|_| NodeSpread::default()),
        ..run()
    };
    let name = application.name.service(name);
    let manifest = Manifest::of(&name, &run, &Attach::Chained, profile).unwrap();
    let mut objects = Vec::new();
    match manifest.slot() {
        Some(slot) => {
            objects.push(manifest.slot_workload(&name, slot, 1));
            objects.extend(slot.claims.iter().map(|it| it.object(&name, slot.instance)));
        }
        None => objects.push(manifest.deployment(&name, 1)),
    }
    objects.extend(manifest.secret(&name, "uid"));
    objects
}

fn export(objects: &[Value]) {
    let Some(path) = env::var_os("WEFT_TEST_OBJECTS") else {
        return;
    };
    let lines: Vec<_> = objects.iter().map(Value::to_string).collect();
    let file = OpenOptions::new().create(true).append(true).open(path);
    writeln!(file.unwrap(), "{}", lines.join("\n")).unwrap();
}

/// An RFC 1123 label.
fn is_label(text: &str) -> bool {
    let is_allowed = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '-';
    (1..=63).contains(&text.len()) && text.chars().all(is_allowed) && text.trim_matches('-') == text
}

/// An RFC 6335 service name.
fn is_port_name(text: &str) -> bool {
    let has_letter = text.contains(|it: char| it.is_ascii_lowercase());
    is_label(text) && text.len() <= 15 && has_letter && !text.contains("--")
}

fn is_quantity(text: &str) -> bool {
    let suffix = text.trim_start_matches(|it: char| it.is_ascii_digit());
    suffix != text && ["", "m", "k", "M", "G", "T", "Ki", "Mi", "Gi", "Ti"].contains(&suffix)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn validate(deployment: &Value) {
    let pod = &deployment["spec"]["template"]["spec"];
    let container = &pod["containers"][0];
    assert!(is_label(text(&deployment["metadata"]["name"])));
    assert!(is_label(text(&container["name"])));
    for name in items(&pod["hostAliases"]).flat_map(|it| items(&it["hostnames"])) {
        assert!(text(name).split('.').all(is_label), "{name}");
    }
    let mut keys = BTreeSet::new();
    for port in items(&container["ports"]) {
        let key = (port["containerPort"].as_u64(), text(&port["protocol"]));
        assert!(keys.insert(key), "{port} is listed twice");
        assert!(port["name"].as_str().is_none_or(is_port_name), "{port}");
    }
    for kind in ["requests", "limits"] {
        for amount in container["resources"][kind].as_object().unwrap().values() {
            assert!(is_quantity(text(amount)), "{amount}");
        }
    }
    assert_eq!(container["livenessProbe"]["successThreshold"], 1);
    let sleep = container["lifecycle"]["preStop"]["sleep"]["seconds"].as_u64();
    assert!(sleep <= pod["terminationGracePeriodSeconds"].as_u64());
    let context = &container["securityContext"];
    for id in [
        &context["runAsUser"],
        &context["runAsGroup"],
        &pod["securityContext"]["fsGroup"],
    ] {
        assert!(id.as_u64() < Some(1 << 31), "{id}");
    }
    for item in items(&pod["volumes"]).flat_map(|it| items(&it["secret"]["items"])) {
        assert!(item["mode"].as_u64().unwrap() <= 0o777, "{item}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(32), ..ProptestConfig::default() })]

    #[test]
    fn every_valid_goal_file_gives_a_valid_deployment(file in goal_file()) {
        for profile in [Profile::NonRoot, Profile::Restricted] {
            let objects = objects(&file, profile);
            validate(&objects[0]);
            export(&objects);
        }
    }
}
