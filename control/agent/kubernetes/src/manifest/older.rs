//! The objects that keep an older version running beside the Deployment's.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use control_model::name::ServiceName;
use serde_json::{Map, Value, json};

use super::{MANAGED_BY, MANAGER, Manifest, VERSION, object_name};

/// Labels the ReplicaSet of an older version with its Deployment's name. With the service's labels, the Deployment would adopt it.
pub(crate) const OLDER_VERSION_OF: &str = "weft.dev/older-version-of";
pub(crate) const TEMPLATE_HASH: &str = "pod-template-hash";
/// The API server's limit for the values of a Secret.
const MAX_SECRET_BYTES: usize = 1 << 20;

/// The name of an older version's ReplicaSet. The hashes in the names of a Deployment's own have no vowels.
pub(crate) fn older_name(service: &ServiceName, version: &str) -> String {
    format!("{}-o{version}", object_name(service))
}

impl Manifest {
    /// The ReplicaSet of an older version. It ends with the Deployment whose UID is `owner`.
    pub(crate) fn replica_set(
        &self,
        service: &ServiceName,
        template_hash: &str,
        replicas: usize,
        owner: &str,
    ) -> Value {
        let (mut template, mut selector, name) = (
            self.pod_template(service),
            super::labels(service),
            object_name(service),
        );
        template["metadata"]["labels"][TEMPLATE_HASH] = json!(template_hash);
        selector.insert(TEMPLATE_HASH.to_owned(), json!(template_hash));
        json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "metadata": {
                "name": older_name(service, &self.version),
                "labels": { MANAGED_BY: MANAGER, OLDER_VERSION_OF: name },
                "annotations": { VERSION: self.version },
                "ownerReferences": [{ "apiVersion": "apps/v1", "kind": "Deployment", "name": name, "uid": owner }],
            },
            "spec": { "replicas": replicas, "selector": { "matchLabels": selector }, "template": template },
        })
    }

    /// A copy whose Secrets also serve the `older` versions and have the `kept` keys; `None` if they would be too large.
    pub(crate) fn beside(
        &self,
        older: &[Self],
        mut kept: BTreeMap<String, String>,
    ) -> Option<Self> {
        kept.retain(|key, _| key.starts_with("file-") || key.starts_with("secret-"));
        let mut auths = None::<Map<String, Value>>;
        for version in older.iter().chain([self]) {
            kept.extend(version.secret.clone());
            if let Some(own) = version.auths() {
                auths.get_or_insert_default().extend(own);
            }
        }
        let bytes: usize = kept
            .values()
            .map(|it| it.trim_end_matches('=').len() * 3 / 4)
            .sum();
        (bytes <= MAX_SECRET_BYTES).then(|| Self {
            secret: kept,
            login: auths.map(|it| BASE64_STANDARD.encode(json!({ "auths": it }).to_string())),
            ..self.clone()
        })
    }

    fn auths(&self) -> Option<Map<String, Value>> {
        let config = BASE64_STANDARD.decode(self.login.as_ref()?).ok()?;
        serde_json::from_slice::<Value>(&config).ok()?["auths"]
            .as_object()
            .cloned()
    }
}
