//! Compares Weft's reading of a Compose file with that of `docker-compose config`.

use std::{collections::BTreeSet, process::Command};

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_rig::command::output;

use crate::demo::mesh::{Mesh, text};

/// Checks that both have the same services, images, host names, variables and published ports.
pub(super) fn compare(mesh: &Mesh, file: &str) -> Result<String> {
    let config = output(Command::new("docker-compose").args(["-f", file, "config"]))?;
    let goal = mesh.attempt(&["convert", "-f", file])?.succeeded()?.stdout;
    let (theirs, ours) = (of_config(&parse(&config)?), of_goal(&parse(&goal)?));
    ensure!(
        !theirs.is_empty() && theirs == ours,
        "only Compose has {:?}; only Weft has {:?}",
        &theirs - &ours,
        &ours - &theirs
    );
    Ok(format!("{} values", ours.len()))
}

/// Reads YAML with Python. A crate for it would be built before every command.
fn parse(yaml: &str) -> Result<Value> {
    let script = "import json, sys, yaml; print(json.dumps(yaml.safe_load(sys.argv[1])))";
    let json = output(Command::new("/usr/bin/python3").args(["-c", script, yaml]))?;
    Ok(serde_json::from_str(&json)?)
}

fn of_config(config: &Value) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    for (name, service) in entries(&config["services"]) {
        facts.insert(format!("{name}: image {}", service["image"]));
        let aliases = entries(&service["networks"]).flat_map(|(_, it)| items(&it["aliases"]));
        for alias in aliases.chain(service.get("container_name")) {
            facts.insert(format!("{name}: alias {alias}"));
        }
        for (key, value) in entries(&service["environment"]) {
            // The output is a Compose file again, so its dollars are escaped.
            facts.insert(format!("{name}: {key}={}", word(value).replace("$$", "$")));
        }
        for port in items(&service["ports"]) {
            let (outer, inner) = (word(&port["published"]), &port["target"]);
            facts.insert(format!("{name}: port {outer}:{inner}"));
        }
    }
    facts
}

fn of_goal(goal: &Value) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    for service in items(&goal["spec"]["services"]) {
        let name = text(service, "name");
        facts.insert(format!("{name}: image {}", service["image"]));
        let on_networks = items(&service["networks"]).flat_map(|it| items(&it["aliases"]));
        for alias in items(&service["aliases"]).chain(on_networks) {
            facts.insert(format!("{name}: alias {alias}"));
        }
        for (key, value) in entries(&service["env"]) {
            facts.insert(format!("{name}: {key}={}", word(value)));
        }
        for port in items(&service["ports"]) {
            let outer = port["publish"].get("port").unwrap_or(&port["publish"]);
            let inner = port.get("targetPort").unwrap_or(&port["port"]);
            facts.insert(format!("{name}: port {outer}:{inner}"));
        }
    }
    facts
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

fn word(value: &Value) -> String {
    let text = value.as_str();
    text.map_or_else(|| value.to_string(), str::to_owned)
}
