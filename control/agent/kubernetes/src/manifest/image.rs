//! The parts of a pod that concern its image: the digest, the login, and the nodes that can run it.

use base64::{Engine, prelude::BASE64_STANDARD};
use control_model::assignment::Run;
use serde_json::{Value, json};

/// The Secret with a service's logins. No name of a service has a dot.
pub(crate) fn login_name(object_name: &str) -> String {
    format!("{object_name}.pull")
}

/// The order with the image named by its digest; `None` if there is no digest that a registry knows.
pub(super) fn pinned(run: &Run) -> Option<Run> {
    let pin = run.pinned_image.as_ref().filter(|it| !it.is_loaded)?;
    let image = run.image.as_ref().filter(|it| !it.contains('@'))?;
    let mut pinned = run.clone();
    pinned.image = Some(format!("{image}@{}", pin.digest));
    let arch = &mut pinned.runtime.arch;
    let mut common = pin.architectures.clone();
    common.retain(|it| arch.is_empty() || arch.contains(it));
    if !common.is_empty() {
        *arch = common;
    }
    Some(pinned)
}

/// The `.dockerconfigjson` of the pull secrets, base64.
pub(super) fn login(run: &Run) -> Result<Option<String>, String> {
    let names = &run.runtime.image_pull_secrets;
    if let Some(name) = names.iter().find(|it| !run.secrets.contains_key(*it)) {
        return Err(format!(
            "imagePullSecrets: {name} has no value: weft secret set, unless an admin has ruled this cluster out"
        ));
    }
    let Some(request) = weft_image::Request::of(run).filter(|_| !names.is_empty()) else {
        return Ok(None);
    };
    let config = request.docker_config();
    let config = config.map_err(|error| format!("imagePullSecrets: {error}"))?;
    Ok(Some(BASE64_STANDARD.encode(config)))
}

/// `constraints.arch` and `nodeSelector` as one required term.
pub(super) fn node_affinity(run: &Run) -> Option<Value> {
    let among =
        |key: &str, values: Value| json!({ "key": key, "operator": "In", "values": values });
    let (arch, selector) = (&run.runtime.arch, run.runtime.node_selector.iter());
    let arch = (!arch.is_empty()).then(|| among("kubernetes.io/arch", json!(arch)));
    let labels = selector.map(|(key, value)| among(key, json!([value])));
    let all: Vec<_> = arch.into_iter().chain(labels).collect();
    (!all.is_empty()).then(|| {
        json!({ "requiredDuringSchedulingIgnoredDuringExecution": {
            "nodeSelectorTerms": [{ "matchExpressions": all }],
        }})
    })
}
