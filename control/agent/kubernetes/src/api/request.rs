//! Limits and conventions of requests to the API server.

use std::{fmt, time::Duration};

use control_model::goal::Bytes;
use kube::{
    Api, Error,
    api::{Patch, PatchParams},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::manifest::MANAGER;

/// Limit of services updated concurrently.
pub(crate) const AT_ONCE: usize = 16;
/// Timeout for one API request.
pub(crate) const ANSWER: Duration = Duration::from_secs(10);

/// Server-side apply: fields that others own beside ours stay theirs.
pub(crate) async fn put<K>(api: &Api<K>, name: &str, wanted: &Value) -> Result<K, Error>
where
    K: Clone + DeserializeOwned + fmt::Debug,
{
    let params = PatchParams::apply(MANAGER).force();
    api.patch(name, &params, &Patch::Apply(wanted)).await
}

/// As [`put`], unless the object has these fields already: admission judges even a write that changes nothing. A field that
/// `wanted` has lost must show in another, as in a version.
pub(crate) async fn put_changed<K>(api: &Api<K>, name: &str, wanted: &Value) -> Result<K, Error>
where
    K: Clone + DeserializeOwned + Serialize + fmt::Debug,
{
    match api.get_opt(name).await? {
        Some(found) if has_fields(&json!(found), wanted) => Ok(found),
        _ => put(api, name, wanted).await,
    }
}

/// True if `found` has all fields of `wanted`. The API server adds defaults, drops empty values and rewrites quantities.
pub(crate) fn has_fields(found: &Value, wanted: &Value) -> bool {
    match wanted {
        Value::Object(fields) => fields.iter().all(|(key, wanted)| {
            let amounts = [&found[key], wanted].map(|it| it.as_str().and_then(milli));
            matches!(key.as_str(), "cpu" | "memory")
                && amounts[0].is_some()
                && amounts[0] == amounts[1]
                || has_fields(&found[key], wanted)
        }),
        Value::Array(items) => {
            let found = found.as_array().map_or(&[][..], Vec::as_slice);
            found.len() == items.len() && found.iter().zip(items).all(|(a, b)| has_fields(a, b))
        }
        _ => {
            found == wanted
                || found.is_null() && [json!(false), json!(0), json!("")].contains(wanted)
        }
    }
}

/// A quantity in thousandths.
pub(crate) fn milli(text: &str) -> Option<u128> {
    if let Some(milli) = text.strip_suffix('m') {
        return milli.parse().ok();
    }
    let whole = text.parse().or_else(|_| text.parse().map(Bytes::get));
    whole.ok().map(|it: u64| u128::from(it) * 1_000)
}

/// Recognises the authorizer's wording. Quotas and webhooks answer with 403 too, and the chart cannot mend those.
pub(crate) fn is_rbac_denial(message: &str) -> bool {
    message.contains(" in API group ")
}

pub(crate) fn rbac_remedy(namespace: &str) -> String {
    format!(
        "if namespace {namespace} was deleted and made again, run helm upgrade --reuse-values; else open it to Weft by the chart's value namespaces"
    )
}

/// Treats "not found" as success.
pub(crate) fn gone_is_done(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(Error::Api(status)) if status.code == 404 => Ok(()),
        other => other,
    }
}
