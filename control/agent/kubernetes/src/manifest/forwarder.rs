//! Forwarders as pods of Weft's own image, which meet the Pod Security Standard `restricted`.
//!
//! A pod's template names no target. The agent annotates each pod, and the kubelet shows it the annotation as a file
//! within seconds, where a changed Secret would take a minute.

use std::sync::Arc;

use control_model::{
    assignment::Run,
    goal::{
        external::{External, Forwarding, TARGETS_FILE, Targets},
        runtime::PodTemplate,
    },
    name::ServiceName,
};
use serde_json::{Value, json};

use super::{Manifest, OwnImage, VERSION};

/// The annotation with a pod's [`Targets`].
pub(crate) const TARGETS: &str = "weft.dev/targets";
const TARGETS_DIR: &str = "/run/weft-targets";
/// `nobody`.
const USER: u32 = 65_534;
/// Lets that user open any port. Kubernetes counts it as safe.
const LOW_PORTS: (&str, &str) = ("net.ipv4.ip_unprivileged_port_start", "0");

/// The order for a forwarder's pod, which is the same for all targets.
pub(crate) fn adapt(run: &Run, service: &ServiceName, image: &OwnImage) -> Result<Run, String> {
    let (mut run, mut options) = (run.clone(), run.runtime.options().clone());
    if let Some(word) = run.command.get_mut(2) {
        let order = serde_json::from_str(word)
            .map_err(|error| format!("its order is malformed: {error}"))?;
        let target = External::Addresses(Vec::new());
        *word = json!(Forwarding { target, ..order }).to_string();
    }
    run.env
        .insert(TARGETS_FILE.to_owned(), format!("{TARGETS_DIR}/targets"));
    options
        .sysctls
        .insert(LOW_PORTS.0.to_owned(), LOW_PORTS.1.to_owned());
    let item = json!({ "path": "targets", "fieldRef": { "fieldPath": format!("metadata.annotations['{TARGETS}']") } });
    let patch = json!({ "spec": {
        "automountServiceAccountToken": false,
        "containers": [{ "name": service.service, "volumeMounts": [{ "name": "targets", "mountPath": TARGETS_DIR, "readOnly": true }] }],
        "volumes": [{ "name": "targets", "downwardAPI": { "items": [item] } }],
    }});
    let runtime = &mut run.runtime;
    (runtime.user, runtime.options) = (Some(USER.to_string()), Some(options.into()));
    (runtime.external, runtime.pod_template) = (None, Some(PodTemplate(patch.to_string())));
    runtime.read_only_root = true;
    image.give_to(&mut run);
    Ok(run)
}

impl Manifest {
    pub(crate) fn set_targets(&mut self, targets: Option<&Targets>) {
        self.targets = targets.map(Targets::text);
        if let Some(other) = self.counterpart.as_mut().filter(|_| targets.is_some()) {
            Arc::make_mut(other).set_targets(targets);
        }
    }

    /// Its template for pods that belong to no goal, and the content of their Secret `login` if they need one.
    pub(crate) fn into_template(
        self,
        service: &ServiceName,
        labels: &Value,
        login: &str,
    ) -> (Value, Option<String>) {
        let mut template = self.pod_template(service);
        template["metadata"]["labels"] = labels.clone();
        if let Some(annotations) = template["metadata"]["annotations"].as_object_mut() {
            annotations.remove(VERSION);
        }
        if self.has_login() {
            template["spec"]["imagePullSecrets"] = json!([{ "name": login }]);
        }
        (template, self.login)
    }
}

#[cfg(test)]
mod tests {
    use control_model::assignment::NodeSpread;

    use super::*;
    use crate::{
        manifest::{Attach, Profile, tests::run},
        pod_plan::{self, Order, Pod, Step},
    };

    #[test]
    fn a_goals_forwarder_keeps_its_pod_when_its_target_changes() {
        let service: ServiceName = "shop/web/front".parse().unwrap();
        let image = OwnImage {
            name: "weft:1".to_owned(),
            logins: "/nonexistent".into(),
        };
        let [old, new] = ["a.example", "b.example"].map(|name| {
            let (mut run, target) = (run(), External::Name(name.to_owned()));
            run.command =
                Forwarding::new(target.clone(), &run.ports, &[].into(), Vec::new()).command();
            (run.runtime.external, run.spread) = (Some(target.into()), Some(NodeSpread::default()));
            let adapted = adapt(&run, &service, &image).unwrap();
            let mut manifest =
                Manifest::of(&service, &adapted, &Attach::Chained, Profile::Restricted).unwrap();
            manifest.set_targets(run.targets().as_ref());
            manifest
        });
        assert_eq!(old.version, new.version);
        let pod = Pod {
            version: old.version,
            instance: Some((0, 1)),
            replica_set: Some("front".to_owned()),
            targets: old.targets,
            ..pod_plan::tests::pod(0)
        };
        let spare = Pod {
            version: new.version.clone(),
            ..pod_plan::tests::pod(1)
        };
        let pods = [pod, spare];
        let wanted = pods.clone().map(|it| Step::Retarget {
            pod: it.name,
            targets: new.targets.clone().unwrap(),
        });
        let plan = pod_plan::plan(&service, &[((0, 1), Order::Run(new))].into(), &pods, None);
        assert!(wanted.iter().all(|it| plan.steps.contains(it)), "{plan:?}");
    }
}
