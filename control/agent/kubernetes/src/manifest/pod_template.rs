//! Merges a service's `podTemplate` into Weft's template, as a strategic merge patch does.
//!
//! The leads have refused the fields that Weft depends on. Rules of scheduling add up instead of replacing each other,
//! so that `spread`, `nodeSelector` and `constraints.arch` still hold.

use std::collections::BTreeMap;

use control_model::goal::runtime::PodTemplate;
use serde_json::Value;

/// A probe has exactly one of these.
const HANDLERS: [&str; 4] = ["exec", "grpc", "httpGet", "tcpSocket"];

/// `volumes` has the pod's name for each volume of the goal file.
pub(super) fn apply(
    template: &mut Value,
    patch: &PodTemplate,
    volumes: &BTreeMap<&str, String>,
) -> Result<(), String> {
    let patch = serde_json::from_str(&patch.0);
    let mut patch: Value = patch.map_err(|error| format!("podTemplate: {error}"))?;
    for list in ["/spec/containers", "/spec/initContainers"] {
        let mounts = items(&mut patch, list).flat_map(|it| items(it, "/volumeMounts"));
        for mount in mounts {
            if let Some(name) = mount["name"].as_str().and_then(|it| volumes.get(it)) {
                mount["name"] = name.as_str().into();
            }
        }
    }
    merge("podTemplate", template, patch)
}

fn items<'a>(value: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    let list = value.pointer_mut(pointer).and_then(Value::as_array_mut);
    list.into_iter().flatten()
}

pub(super) fn merge(path: &str, ours: &mut Value, theirs: Value) -> Result<(), String> {
    match (ours, theirs) {
        (Value::Object(ours), Value::Object(theirs)) => {
            let is_handler = |key: &str| HANDLERS.contains(&key);
            if path.ends_with("Probe") && theirs.keys().any(|key| is_handler(key)) {
                ours.retain(|key, _| !is_handler(key));
            }
            for (key, value) in theirs {
                let path = format!("{path}.{key}");
                merge(&path, ours.entry(key).or_insert(Value::Null), value)?;
            }
        }
        (Value::Array(ours), Value::Array(theirs)) => merge_lists(path, ours, theirs)?,
        (Value::Object(_), _) => return Err(format!("{path}: write fields, as key: value")),
        (Value::Array(_), _) => return Err(format!("{path}: write a list")),
        (ours, theirs) => *ours = theirs,
    }
    Ok(())
}

/// Knows the lists that Weft's template can have.
fn merge_lists(path: &str, ours: &mut Vec<Value>, theirs: Vec<Value>) -> Result<(), String> {
    let list = path.rsplit('.').next().unwrap_or_default();
    let key = match list {
        "containers" | "env" | "imagePullSecrets" | "volumes" => "name",
        "hostAliases" => "ip",
        "ports" => "containerPort",
        "volumeMounts" => "mountPath",
        "hostnames"
        | "matchExpressions"
        | "preferredDuringSchedulingIgnoredDuringExecution"
        | "requiredDuringSchedulingIgnoredDuringExecution" => {
            ours.extend(theirs);
            return Ok(());
        }
        // A node must meet any one term, so each of theirs includes our only one.
        "nodeSelectorTerms" if !theirs.is_empty() => {
            let own = ours.pop().unwrap_or_default();
            for term in theirs {
                let mut both = own.clone();
                merge(path, &mut both, term)?;
                ours.push(both);
            }
            return Ok(());
        }
        _ => {
            *ours = theirs;
            return Ok(());
        }
    };
    let is_udp = |item: &Value| item["protocol"] == "UDP";
    let mut added = Vec::new();
    for (at, item) in theirs.into_iter().enumerate() {
        let mut own = ours.iter_mut();
        match own.find(|it| it[key] == item[key] && is_udp(it) == is_udp(&item)) {
            // Two sources of a value, or of a mount, would be invalid together.
            Some(own) if matches!(list, "env" | "volumeMounts") => *own = item,
            Some(own) => merge(&format!("{path}[{at}]"), own, item)?,
            None => added.push(item),
        }
    }
    ours.extend(added);
    Ok(())
}
