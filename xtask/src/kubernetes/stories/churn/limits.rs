//! Admission policies and limits in the namespace of the goal and its twin.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::manifests::PLAIN;
use crate::kubernetes::{
    cluster::{Cluster, wait},
    stories::pods,
    testbed::PATIENCE,
};

const NAME: &str = "churn-limit";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    /// A ValidatingAdmissionPolicy denies each creation and update.
    DeploymentPolicy,
    SecretPolicy,
    /// It denies only creations, since the garbage collector updates the pods of both twins.
    PodPolicy,
    /// A webhook for Deployments whose Service does not exist.
    DeadWebhook,
    /// No more Deployments, ReplicaSets or Secrets.
    ObjectQuota,
    PodQuota,
    /// A LimitRange whose least request is above that of the twins' pods.
    LeastRequest,
}

impl Limit {
    pub(super) const ALL: [Self; 7] = [
        Self::DeploymentPolicy,
        Self::SecretPolicy,
        Self::PodPolicy,
        Self::DeadWebhook,
        Self::ObjectQuota,
        Self::PodQuota,
        Self::LeastRequest,
    ];

    pub(super) fn denies_pods(self) -> bool {
        matches!(self, Self::PodPolicy | Self::PodQuota | Self::LeastRequest)
    }

    /// Returns once the API server enforces it.
    pub(super) fn impose(self, cluster: &Cluster) -> Result<()> {
        cluster.apply(&pods::list(&self.objects()))?;
        let denied = wait(PATIENCE, || {
            ensure!(self.probe(cluster).is_err(), "{self:?} denies nothing");
            Ok(())
        });
        denied.map(drop)
    }

    pub(super) fn lift(self, cluster: &Cluster) -> Result<()> {
        cluster.kubectl_with(
            "delete --ignore-not-found -f -",
            &pods::list(&self.objects()),
        )?;
        wait(PATIENCE, || self.probe(cluster)).map(drop)
    }

    /// A dry run of a write that it denies.
    fn probe(self, cluster: &Cluster) -> Result<String> {
        let create = "-n shop create --dry-run=server";
        match self {
            Self::SecretPolicy => cluster.kubectl(&format!("{create} secret generic {NAME}")),
            _ if self.denies_pods() => {
                let pod = pods::attached(NAME, "n1").to_string();
                cluster.kubectl_with(&format!("{create} -f -"), &pod)
            }
            _ => cluster.kubectl(&format!("{create} deployment {NAME} --image {PLAIN}")),
        }
    }

    fn objects(self) -> Vec<Value> {
        let shop = json!({ "matchLabels": { "kubernetes.io/metadata.name": "shop" } });
        let rules = |resource: &str, operations: &[&str]| json!([{ "apiGroups": ["", "apps"], "apiVersions": ["v1"], "operations": operations, "resources": [resource] }]);
        let admission = |kind: &str, key: &str, value: Value| json!({ "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": { "name": NAME }, key: value });
        let policy = |rules: Value| {
            let spec = json!({ "matchConstraints": { "namespaceSelector": shop, "resourceRules": rules }, "validations": [{ "expression": "false" }] });
            let binding = json!({ "policyName": NAME, "validationActions": ["Deny"] });
            vec![
                admission("ValidatingAdmissionPolicy", "spec", spec),
                admission("ValidatingAdmissionPolicyBinding", "spec", binding),
            ]
        };
        let own = |kind: &str, spec: Value| {
            vec![
                json!({ "apiVersion": "v1", "kind": kind, "metadata": { "name": NAME, "namespace": "shop" }, "spec": spec }),
            ]
        };
        let writes = ["CREATE", "UPDATE"];
        match self {
            Self::DeploymentPolicy => policy(rules("deployments", &writes)),
            Self::SecretPolicy => policy(rules("secrets", &writes)),
            Self::PodPolicy => policy(rules("pods", &["CREATE"])),
            Self::DeadWebhook => {
                let webhook = json!({ "name": "churn.weft.dev", "namespaceSelector": shop, "rules": rules("deployments", &writes),
                    "clientConfig": { "service": { "namespace": "shop", "name": NAME } },
                    "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 1 });
                vec![admission(
                    "ValidatingWebhookConfiguration",
                    "webhooks",
                    json!([webhook]),
                )]
            }
            Self::ObjectQuota => own(
                "ResourceQuota",
                json!({ "hard": { "count/deployments.apps": 0, "count/replicasets.apps": 0, "count/secrets": 0 } }),
            ),
            Self::PodQuota => own("ResourceQuota", json!({ "hard": { "pods": 0 } })),
            Self::LeastRequest => own(
                "LimitRange",
                json!({ "limits": [{ "type": "Pod", "min": { "cpu": 4 } }] }),
            ),
        }
    }
}
