//! Limits and conventions of requests to the API server.

use std::{fmt, time::Duration};

use kube::{
    Api, Error,
    api::{Patch, PatchParams},
};
use serde::de::DeserializeOwned;
use serde_json::Value;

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
