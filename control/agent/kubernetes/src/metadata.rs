//! Reads labels and annotations.

use control_model::name::ServiceName;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::manifest::{MANAGED_BY, MANAGER, NAME, PART_OF};

/// The service that labels name, where Weft put them.
pub(crate) fn service(metadata: &ObjectMeta) -> Option<ServiceName> {
    let labels = metadata.labels.as_ref()?;
    if labels.get(MANAGED_BY)? != MANAGER {
        return None;
    }
    Some(ServiceName {
        namespace: metadata.namespace.as_ref()?.parse().ok()?,
        application: labels.get(PART_OF)?.parse().ok()?,
        service: labels.get(NAME)?.parse().ok()?,
    })
}

pub(crate) fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
