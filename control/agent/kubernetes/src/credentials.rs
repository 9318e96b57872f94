//! Keeps the agent's renewed credentials in their Secret.

use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use serde_json::json;

/// Writes a renewed certificate into the agent's Secret; the kubelet brings it to the mounted files.
pub async fn keep_credentials(secret: &str, chain: &str, key: &str) -> Result<(), kube::Error> {
    let secrets: Api<Secret> = Api::default_namespaced(Client::try_default().await?);
    let patch = Patch::Merge(json!({ "stringData": { "tls.crt": chain, "tls.key": key } }));
    secrets
        .patch(secret, &PatchParams::default(), &patch)
        .await
        .map(drop)
}
