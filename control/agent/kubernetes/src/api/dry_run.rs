//! Asks the API server whether it would admit an object, before Weft ends the one that it is to replace.

use kube::{
    Api, Client, Error,
    api::{ApiResource, DynamicObject, GroupVersionKind, PostParams},
};
use serde_json::{Value, json};

use super::request::milli;

/// The UID of an owner that a dry run has not made.
pub(crate) const NO_UID: &str = "00000000-0000-0000-0000-000000000000";
const EXCEEDED: &str = "exceeded quota: ";

/// The untyped API of a kind, since a `podTemplate` may have fields of a newer Kubernetes.
pub(crate) fn api(
    client: &Client,
    namespace: &str,
    (version, kind): (&str, &str),
) -> Api<DynamicObject> {
    let (group, version) = version.split_once('/').unwrap_or(("", version));
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
    Api::namespaced_with(client.clone(), namespace, &resource)
}

/// The API version and kind of an object.
pub(crate) fn kind_of(object: &Value) -> (&str, &str) {
    let text = |key: &str| object[key].as_str().unwrap_or_default();
    (text("apiVersion"), text("kind"))
}

/// Fails if `object` could not be created. Admission comes before the test of the name, so that may be taken.
pub(crate) async fn create(client: &Client, namespace: &str, object: &Value) -> Result<(), Error> {
    let params = PostParams {
        dry_run: true,
        field_manager: None,
    };
    let api = api(client, namespace, kind_of(object));
    let object = serde_json::from_value(object.clone()).map_err(Error::SerdeError)?;
    match api.create(&params, &object).await {
        Err(Error::Api(status)) if status.code == 409 => Ok(()),
        result => result.map(drop),
    }
}

/// The pod that a controller would make of `template`, which may be another pod. Some policies refuse one without an owner.
pub(crate) fn pod(template: &Value, (version, kind): (&str, &str), owner: &str) -> Value {
    let metadata = &template["metadata"];
    json!({ "apiVersion": "v1", "kind": "Pod", "spec": template["spec"], "metadata": {
        "generateName": format!("{owner}-"), "labels": metadata["labels"], "annotations": metadata["annotations"],
        "ownerReferences": [{ "apiVersion": version, "kind": kind, "name": owner, "uid": NO_UID, "controller": true }],
    }})
}

pub(crate) fn exceeds_quota(error: &Error) -> bool {
    matches!(error, Error::Api(status) if status.message.contains(EXCEEDED))
}

/// Passes over a quota that has room once the pod `old` and its objects are gone. Quotas are the last step of admission, so
/// the others have passed.
pub(crate) fn after(old: Option<&Value>, result: Result<(), Error>) -> Result<(), Error> {
    match (result, old) {
        (Err(Error::Api(status)), Some(old)) if fits(&status.message, old) == Some(true) => Ok(()),
        (result, _) => result,
    }
}

/// Reads `exceeded quota: NAME, requested: KEY=AMOUNT,.., used: .., limited: ..`.
fn fits(message: &str, old: &Value) -> Option<bool> {
    let message = message.split_once(EXCEEDED)?.1;
    let list = |name: &str| {
        let list = message.split_once(name)?.1.split(", ").next()?;
        Some(list.split(',').filter_map(|it| it.split_once('=')))
    };
    let amount = |name, key| {
        list(name)?
            .find(|it| it.0 == key)
            .and_then(|it| milli(it.1))
    };
    for (key, requested) in list("requested: ")? {
        let needed = amount("used: ", key)? + milli(requested)?;
        if needed > amount("limited: ", key)? + share(old, key) {
            return Some(false);
        }
    }
    Some(true)
}

/// A pod's share of a quota, in thousandths. It stands for one of each kind of object.
fn share(pod: &Value, key: &str) -> u128 {
    if key.starts_with("count/") || matches!(key, "pods" | "secrets") {
        return 1_000;
    }
    let (side, resource) = key.split_once('.').unwrap_or(("requests", key));
    let of = |it: &Value| it["resources"][side][resource].as_str().and_then(milli);
    let all = |list: &str| pod["spec"][list].as_array().into_iter().flatten();
    let (sidecars, first): (Vec<_>, Vec<_>) =
        all("initContainers").partition(|it| it["restartPolicy"] == "Always");
    let running = all("containers").chain(sidecars).filter_map(of).sum();
    first.into_iter().filter_map(of).fold(running, u128::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_counts_without_the_pod_that_is_replaced() {
        let resources = json!({ "requests": { "cpu": "600m" }, "limits": { "memory": "1Gi" } });
        let old = json!({ "spec": { "containers": [{ "resources": resources }] } });
        for (requested, used, limited, wanted) in [
            ("pods=1", "pods=3", "pods=3", true),
            ("pods=1", "pods=3", "pods=2", false),
            ("cpu=1", "cpu=600m", "cpu=1", true),
            (
                "requests.cpu=1100m",
                "requests.cpu=600m",
                "requests.cpu=1",
                false,
            ),
            (
                "limits.memory=1Gi,pods=1",
                "limits.memory=1Gi,pods=1",
                "limits.memory=1536Mi,pods=1",
                true,
            ),
            (
                "limits.memory=2Gi,pods=1",
                "limits.memory=1Gi,pods=1",
                "limits.memory=1536Mi,pods=1",
                false,
            ),
        ] {
            let message = format!(
                "pods \"a\" is forbidden: exceeded quota: team, requested: {requested}, used: {used}, limited: {limited}"
            );
            assert_eq!(fits(&message, &old), Some(wanted), "{message}");
        }
        assert_eq!(fits("failed quota: team: must specify cpu", &old), None);
    }
}
