//! The NetworkPolicy behind `egress: none`, in namespaces for which the chart cannot make it.

use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::{Api, Client, Error};
use serde_json::json;

use crate::{
    api::{
        ownership::{delete_own, find, is_ours, put_own},
        request::has_fields,
    },
    manifest::{EGRESS, MANAGED_BY, MANAGER},
};

/// It differs from the name of the chart's policy, because Helm takes over no object of others.
const POLICY: &str = "weft-no-egress";

pub(crate) async fn apply_policy(client: &Client, namespace: &str) -> Result<(), Error> {
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": { "name": POLICY, "labels": { MANAGED_BY: MANAGER } },
        "spec": { "podSelector": { "matchLabels": { EGRESS: "none" } }, "policyTypes": ["Egress"] },
    });
    let policies = Api::<NetworkPolicy>::namespaced(client.clone(), namespace);
    match has_fields(&json!(find(&policies, POLICY).await?), &policy) {
        true => Ok(()),
        false => put_own(&policies, POLICY, &policy).await,
    }
}

pub(crate) async fn remove_policy(client: &Client, namespace: &str) -> Result<(), Error> {
    let policies = Api::<NetworkPolicy>::namespaced(client.clone(), namespace);
    delete_own(&policies, POLICY, is_ours).await
}
