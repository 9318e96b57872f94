//! Keeps Weft's writes and deletions away from objects that others made. Weft's own have its `managed-by` label.

use std::fmt;

use kube::{
    Api, Error, Resource,
    api::{DeleteParams, ObjectMeta, Patch, PatchParams, Preconditions},
    core::Status,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::request::{gone_is_done, put};
use crate::manifest::{MANAGED_BY, MANAGER};

/// The reason of the refusal, and of events about it.
pub(crate) const FOREIGN_NAME: &str = "ForeignName";
const CONFLICT: &str =
    "exists and is not managed by Weft: rename it, or keep the service out of this cluster";

pub(crate) fn is_ours(object: &ObjectMeta) -> bool {
    let manager = object.labels.as_ref().and_then(|it| it.get(MANAGED_BY));
    manager.is_some_and(|it| it == MANAGER)
}

/// The refusal to write over `found`.
pub(crate) fn conflict(kind: &str, found: &ObjectMeta) -> Error {
    let namespace = found.namespace.as_deref().unwrap_or_default();
    let name = found.name.as_deref().unwrap_or_default();
    let message = format!("{kind} {namespace}/{name} {CONFLICT}");
    Error::Api(Box::new(
        Status::failure(&message, FOREIGN_NAME).with_code(403),
    ))
}

/// The object that a write to `name` would meet. The dry run of an empty patch needs no right but that of the write.
pub(crate) async fn find<K>(api: &Api<K>, name: &str) -> Result<Option<K>, Error>
where
    K: Clone + DeserializeOwned + fmt::Debug,
{
    let params = PatchParams::default().dry_run();
    match api.patch(name, &params, &Patch::Merge(json!({}))).await {
        Err(Error::Api(status)) if status.code == 404 => Ok(None),
        result => result.map(Some),
    }
}

/// Fails if somebody else's object has the name.
pub(crate) async fn check<K>(api: &Api<K>, kind: &str, name: &str) -> Result<(), Error>
where
    K: Clone + DeserializeOwned + fmt::Debug + Resource,
{
    match find(api, name).await? {
        Some(found) if !is_ours(found.meta()) => Err(conflict(kind, found.meta())),
        _ => Ok(()),
    }
}

/// Applies `wanted`, unless somebody else's object has the name.
pub(crate) async fn put_own<K>(api: &Api<K>, name: &str, wanted: &Value) -> Result<(), Error>
where
    K: Clone + DeserializeOwned + fmt::Debug + Resource,
{
    check(api, wanted["kind"].as_str().unwrap_or_default(), name).await?;
    put(api, name, wanted).await.map(drop)
}

/// Deletes the object of this name if `is_own` holds for it.
pub(crate) async fn delete_own<K>(
    api: &Api<K>,
    name: &str,
    is_own: impl FnOnce(&ObjectMeta) -> bool,
) -> Result<(), Error>
where
    K: Clone + DeserializeOwned + fmt::Debug + Resource,
{
    let found = api.get_metadata_opt(name).await?.map(|it| it.metadata);
    let Some(found) = found.filter(is_own) else {
        return Ok(());
    };
    let params = DeleteParams::background().preconditions(Preconditions {
        uid: found.uid,
        resource_version: None,
    });
    gone_is_done(api.delete(name, &params).await.map(drop))
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            denials::Denials,
            fake_api,
            writes::{Kind, Object, Op, Writer},
        },
        *,
    };
    use crate::workloads::egress;

    /// A cluster in which all objects of one resource are a user's, and which takes no write.
    fn users(resource: String) -> kube::Client {
        fake_api::by_request(move |request| {
            let uri = request.uri().to_string();
            assert!(uri.contains("dryRun") || request.method() == "GET", "{uri}");
            let code = if uri.contains(&resource) { 200 } else { 404 };
            (code, json!({ "metadata": { "name": "web" } }).to_string())
        })
    }

    #[tokio::test]
    async fn a_users_object_is_not_applied_over_and_gets_a_warning() {
        for (kind, taken) in [
            (Kind::Service, Kind::Service),
            (Kind::Service, Kind::Endpoints),
            (Kind::Endpoints, Kind::Endpoints),
            (Kind::EndpointSlice, Kind::EndpointSlice),
            (Kind::ServiceImport, Kind::ServiceImport),
        ] {
            let object = Object {
                kind,
                namespace: "shop".to_owned(),
                name: "web".to_owned(),
                uid: String::new(),
            };
            let write = object.write(Op::Apply(json!({})));
            let writer = Writer::new(users(taken.resource().plural));
            let error = writer.write(&write).await.unwrap_err();
            let mut denials = Denials::default();
            denials.note(&[(object, Err(error.into()))]);
            let writes = denials.with_warnings(vec![write]);
            assert!(matches!(writes[1].op, Op::Warn(FOREIGN_NAME, _)));
        }
    }

    #[tokio::test]
    async fn a_users_network_policy_is_neither_applied_over_nor_removed() {
        let client = users("networkpolicies".to_owned());
        let applied = egress::apply_policy(&client, "shop").await;
        assert!(matches!(applied, Err(Error::Api(it)) if it.reason == FOREIGN_NAME));
        egress::remove_policy(&client, "shop").await.unwrap();
    }
}
