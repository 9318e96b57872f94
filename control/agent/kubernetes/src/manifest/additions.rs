//! The parts of a pod template that its version leaves out: the rules for the scheduler and for node autoscalers, and
//! the escapes in probes.
//!
//! Any change of a template replaces its pods. So a version keeps the additions that it was started with, also none.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{mover::is_reserved, name::ServiceName};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::{Manifest, UNATTACHABLE, VERSION, literal, pod_template};

/// Records the [`Additions`] on a workload and on its pods.
pub(crate) const ADDITIONS: &str = "weft.dev/node-selector";
pub(super) const PROBES: [&str; 3] = ["readinessProbe", "livenessProbe", "startupProbe"];

/// The chart's `node.nodeSelector`, which is all that they depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Additions(pub(crate) Arc<BTreeMap<String, String>>);

impl Additions {
    pub(crate) fn of(object: &ObjectMeta) -> Option<Self> {
        let selector = serde_json::from_str(object.annotations.as_ref()?.get(ADDITIONS)?);
        Some(Self(Arc::new(selector.ok()?)))
    }

    fn text(&self) -> Value {
        json!(json!(*self.0).to_string())
    }

    fn node_affinity(&self) -> Value {
        let among =
            |key: &str, value: &str| json!({ "key": key, "operator": "In", "values": [value] });
        let required = [
            among("kubernetes.io/os", "linux"),
            json!({ "key": UNATTACHABLE, "operator": "DoesNotExist" }),
        ];
        let mut affinity = json!({
            "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [{ "matchExpressions": required }] },
        });
        // Not required, because the template outlasts a change of the value. The label excludes the other nodes.
        if !self.0.is_empty() {
            let selected = Vec::from_iter(self.0.iter().map(|(key, value)| among(key, value)));
            affinity["preferredDuringSchedulingIgnoredDuringExecution"] =
                json!([{ "weight": 100, "preference": { "matchExpressions": selected } }]);
        }
        affinity
    }
}

impl Manifest {
    pub(crate) fn set_additions(&mut self, additions: Option<Additions>) {
        if let Some(next) = self
            .successor
            .as_mut()
            .filter(|it| it.additions != additions)
        {
            Arc::make_mut(next).set_additions(additions.clone());
        }
        self.additions = additions;
    }

    /// The annotations of its workload.
    pub(super) fn annotations(&self) -> Value {
        match &self.additions {
            Some(additions) => json!({ VERSION: self.version, ADDITIONS: additions.text() }),
            None => json!({ VERSION: self.version }),
        }
    }

    pub(super) fn pod_template(&self, service: &ServiceName) -> Value {
        let mut own = Value::clone(&self.template);
        let Some(additions) = &self.additions else {
            return own;
        };
        for (probe, _) in PROBES.iter().zip(self.own_probes).filter(|it| it.1) {
            let words = own.pointer_mut(&format!("/spec/containers/0/{probe}/exec/command"));
            for word in words.and_then(Value::as_array_mut).into_iter().flatten() {
                *word = json!(word.as_str().map(literal));
            }
        }
        let mut template =
            json!({ "metadata": { "annotations": { ADDITIONS: additions.text() } } });
        // A kubelet would fail a pod that names its node, where the scheduler lets one wait.
        if own["spec"]["nodeName"].is_null() {
            template["spec"]["affinity"]["nodeAffinity"] = additions.node_affinity();
        }
        // An eviction would lose the work of a job or a mover.
        if is_reserved(service) || self.slot.as_ref().is_some_and(|it| !it.restart.is_always()) {
            let annotations = &mut template["metadata"]["annotations"];
            annotations["cluster-autoscaler.kubernetes.io/safe-to-evict"] = json!("false");
            annotations["karpenter.sh/do-not-disrupt"] = json!("true");
        }
        // The API server names the mistake in a `podTemplate` that cannot be merged.
        match pod_template::merge("", &mut template, own.clone()) {
            Ok(()) => template,
            Err(_) => own,
        }
    }
}

#[cfg(test)]
mod tests {
    use control_model::{
        assignment::Run,
        goal::runtime::{PodTemplate, Restart},
    };
    use serde_json::from_value;

    use super::*;
    use crate::manifest::{
        Attach, Profile,
        tests::{run, with_claim},
    };

    fn template(run: &Run) -> Value {
        let service = "shop/web/front".parse().unwrap();
        let mut manifest =
            Manifest::of(&service, run, &Attach::Chained, Profile::Standard).unwrap();
        let additions = Additions(Arc::new([("weft".to_owned(), "on".to_owned())].into()));
        manifest.set_additions(Some(additions.clone()));
        let template = manifest.pod_template(&service);
        assert_eq!(
            Additions::of(&from_value(template["metadata"].clone()).unwrap()),
            Some(additions)
        );
        template
    }

    #[test]
    fn each_of_a_users_terms_avoids_the_nodes_that_cannot_attach() {
        let term = |zone| json!({ "matchExpressions": [{ "key": "zone", "operator": "In", "values": [zone] }] });
        let affinity = json!({ "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [term("a"), term("b")] },
            "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": 1, "preference": term("a") }],
        }});
        let mut run = run();
        run.runtime.pod_template = Some(PodTemplate(
            json!({ "spec": { "affinity": affinity } }).to_string(),
        ));
        let affinity = &template(&run)["spec"]["affinity"]["nodeAffinity"];
        for at in 0..2 {
            let term = &affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
                [at];
            let keys = [0, 1, 2].map(|it| &term["matchExpressions"][it]["key"]);
            assert_eq!(keys, ["kubernetes.io/os", UNATTACHABLE, "zone"]);
        }
        let weights = [0, 1]
            .map(|it| &affinity["preferredDuringSchedulingIgnoredDuringExecution"][it]["weight"]);
        assert_eq!(weights, [100, 1]);
    }

    #[test]
    fn only_a_job_keeps_its_node_from_an_autoscaler() {
        let mut job = with_claim();
        job.runtime.restart = Restart::Never;
        let is_kept = |run| {
            template(&run)["metadata"]["annotations"]["cluster-autoscaler.kubernetes.io/safe-to-evict"]
                == "false"
        };
        assert_eq!(
            [run(), with_claim(), job].map(is_kept),
            [false, false, true]
        );
    }

    #[test]
    fn the_kubelet_expands_only_the_probe_of_a_pod_template() {
        let mut run = run();
        let probe = json!({
            "check": { "exec": { "command": ["kill -0 $$"] } },
            "initial_delay_s": 0, "period_s": 1, "timeout_s": 1, "failure_threshold": 1, "success_threshold": 1,
        });
        run.runtime.readiness = Some(from_value(probe).unwrap());
        let patch = json!({ "spec": { "containers": [{ "name": "front", "livenessProbe": { "exec": { "command": ["$(A)"] } } }] } });
        run.runtime.pod_template = Some(PodTemplate(patch.to_string()));
        let container = &template(&run)["spec"]["containers"][0];
        let words =
            ["readinessProbe", "livenessProbe"].map(|it| &container[it]["exec"]["command"][0]);
        assert_eq!(words, ["kill -0 $$$$", "$(A)"]);
    }
}
