//! A server that listens on its pod's primary address only.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::pods;
use crate::kubernetes::testbed::Testbed;

/// A pod that runs `script`, and its annotated Service.
fn server(name: &str, script: &str) -> (Value, Value) {
    let mut pod = pods::idle(name, "n1");
    pod["metadata"]["annotations"] = json!({ "weft.dev/attach": "true" });
    let container = &mut pod["spec"]["containers"][0];
    container["command"] = json!(["sh", "-c", script]);
    container["env"] =
        json!([{ "name": "POD", "valueFrom": { "fieldRef": { "fieldPath": "status.podIP" } } }]);
    let service = json!({ "apiVersion": "v1", "kind": "Service",
        "metadata": { "name": name, "namespace": "shop", "annotations": { "weft.dev/policies": "balanced" } },
        "spec": { "selector": { "run": name }, "ports": [{ "port": 80, "targetPort": 8080 }] } });
    (pod, service)
}

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("a server on the pod's primary address");
    let berlin = &bed.berlin;
    let (servers, services): (Vec<_>, Vec<_>) = [
        server("binds-all", "exec httpd -f -p 8080"),
        server("binds-later", "exec httpd -f -p $POD:9090"),
        server("binds-primary", "exec httpd -f -p $POD:8080"),
    ]
    .into_iter()
    .unzip();
    let list =
        |items: &[Value]| json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string();
    berlin.apply(&list(&services))?;
    pods::start(berlin, &servers)?;
    bed.soon("its Service says so in an event", || {
        pods::event(berlin, "binds-primary", "port 8080 at its primary address")
    })?;
    bed.check(
        "a server on all addresses, and one that does not listen yet, get none",
        || {
            let events = berlin.list("events --field-selector reason=NotListening")?;
            let is_right = |it: &Value| it["involvedObject"]["name"] == "binds-primary";
            ensure!(events.iter().all(is_right), "{events:?}");
            Ok("")
        },
    );
    berlin.kubectl_with("delete -f -", &list(&[servers, services].concat()))?;
    Ok(())
}
