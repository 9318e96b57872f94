//! A check as a Job whose pod pulls the images of a manifest, and runs none of them.

use std::sync::Arc;

use control_model::{
    goal::runtime::Restart,
    name::{InstanceId, ServiceName},
};
use serde_json::{Value, json};

use super::{
    Manifest, login_name,
    slot::{Slot, slot_secret_name},
};

/// No image has this program. The kubelet pulls first, and then fails to start the container.
pub(crate) const MISSING_PROGRAM: &str = "/weft-check-pulls-the-image-only";

impl Manifest {
    /// `node` is the one that the instance is likely to run on.
    pub(crate) fn into_check(
        mut self,
        service: &ServiceName,
        id: &InstanceId,
        node: Option<&String>,
    ) -> Self {
        let (old_login, spec) = (
            login_name(&self.secret_name(service)),
            &mut Arc::make_mut(&mut self.template)["spec"],
        );
        let mut take = |key| {
            spec.as_object_mut()
                .and_then(|it| it.remove(key))
                .unwrap_or_default()
        };
        let [first, main, _] = ["initContainers", "containers", "volumes"].map(&mut take);
        // The kubelet pulls in this order, and the service's own container decides when the check is over.
        let all = first
            .as_array()
            .into_iter()
            .flatten()
            .chain(main.as_array().into_iter().flatten().rev());
        spec["containers"] = all.map(puller).collect();
        (spec["restartPolicy"], spec["terminationGracePeriodSeconds"]) = (json!("Never"), json!(1));
        if let Some(node) = node {
            spec["nodeName"] = json!(node);
        }
        let logins = spec
            .get_mut("imagePullSecrets")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        for login in logins.filter(|it| it["name"] == old_login) {
            login["name"] = json!(login_name(&slot_secret_name(
                service,
                (id.instance, id.epoch)
            )));
        }
        Self {
            slot: Some(Slot {
                instance: id.instance,
                epoch: id.epoch,
                claims: [].into(),
                holder: (service.clone(), id.instance),
                copies: [].into(),
                restart: Restart::Never,
                startup_s: None,
                is_check: true,
                has_begun: false,
            }),
            secret: [].into(),
            alternatives: None,
            counterpart: None,
            ..self
        }
    }

    /// A copy with other resources for all its containers.
    pub(crate) fn with_resources(&self, resources: &Value) -> Self {
        let mut other = self.clone();
        let containers = Arc::make_mut(&mut other.template)["spec"]["containers"].as_array_mut();
        for container in containers.into_iter().flatten() {
            container["resources"] = resources.clone();
        }
        other
    }
}

fn puller(container: &Value) -> Value {
    // A quota may demand both.
    let amounts = json!({ "cpu": "100m", "memory": "32Mi" });
    let mut puller = json!({
        "command": [MISSING_PROGRAM],
        "resources": { "requests": { "cpu": "1m", "memory": "1Mi" }, "limits": amounts },
    });
    for key in ["name", "image", "imagePullPolicy", "securityContext"] {
        if let Some(value) = container.get(key) {
            puller[key] = value.clone();
        }
    }
    puller
}
