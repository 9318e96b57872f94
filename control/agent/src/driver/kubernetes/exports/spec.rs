//! The fields of a Service's spec that imply a policy, or that leave its VIPs without backends.

use std::time::Duration;

use control_core::goal::PolicyName;
use k8s_openapi::api::core::v1::ServiceSpec;

use super::{
    super::{
        attach::SETTLE,
        writes::{Object, Op, Write},
    },
    CachedSlice,
};

/// The policies that Kubernetes' own fields ask for.
pub(super) fn policies(spec: &ServiceSpec) -> impl Iterator<Item = PolicyName> {
    let sticky = (spec.session_affinity.as_deref() == Some("ClientIP")).then_some("sticky");
    let closest = matches!(
        spec.traffic_distribution.as_deref(),
        Some("PreferClose" | "PreferSameZone" | "PreferSameNode")
    )
    .then_some("closest");
    let names = sticky.into_iter().chain(closest);
    names.map(|it| PolicyName::try_from(it.to_owned()).expect("the constants are policies"))
}

/// The source of a Service's backends.
#[derive(Debug)]
pub(super) enum Backends {
    Selector,
    /// EndpointSlices that a user or another controller writes.
    Manual,
    ExternalName(String),
}

impl Backends {
    pub(super) fn of(spec: &ServiceSpec) -> Self {
        if spec.type_.as_deref() == Some("ExternalName") {
            Self::ExternalName(spec.external_name.clone().unwrap_or_default())
        } else if spec.selector.as_ref().is_none_or(|it| it.is_empty()) {
            Self::Manual
        } else {
            Self::Selector
        }
    }

    /// Warns of backends that no VIP can lead to. The Service stays exported: other clusters may have pods for it.
    pub(super) fn warning(&self, service: &Object, slices: &[&CachedSlice]) -> Option<Write> {
        match self {
            Self::Selector => None,
            Self::ExternalName(name) => {
                let note = format!(
                    "spec.type is ExternalName, and VIPs lead only to attached pods, not to {name:?}: export the Service that selects the pods, or call this one by its own name"
                );
                Some(service.write(Op::Warn("ExternalName", note)))
            }
            Self::Manual => {
                let delay = if slices.iter().any(|it| it.has_other_targets) {
                    Duration::ZERO
                } else if slices.iter().all(|it| it.pods.is_empty()) {
                    // Its slices may be on their way.
                    SETTLE
                } else {
                    return None;
                };
                let note = "spec.selector is empty, and VIPs lead only to attached pods, not to bare addresses: add a selector, or name each endpoint's pod in targetRef.uid";
                let warning = service.write(Op::Warn("NoSelector", note.to_owned()));
                Some(warning.after(delay))
            }
        }
    }
}
