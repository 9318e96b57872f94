//! The fields of a Service's spec that imply a policy, that an import repeats, or that leave its VIPs without backends.

use std::time::Duration;

use control_model::{
    declared::{ServiceExport, ServicePort},
    goal::PolicyName,
    name::Name,
};
use k8s_openapi::api::{core::v1::ServiceSpec, discovery::v1::Endpoint};

use super::CachedSlice;
use crate::{
    api::writes::{Object, Op, Write},
    cluster::attach::SETTLE,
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

/// The Service's part of a ServiceExport; `None` for a type that cannot be exported.
pub(super) fn importable(spec: &ServiceSpec) -> Option<ServiceExport> {
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    let ports = spec.ports.iter().flatten().filter_map(|it| {
        Some(ServicePort {
            name: it.name.clone().unwrap_or_default(),
            protocol: it.protocol.as_deref().unwrap_or("TCP").to_owned(),
            port: it.port.try_into().ok()?,
            app_protocol: it.app_protocol.clone(),
        })
    });
    let affinity = spec.session_affinity_config.as_ref();
    Some(ServiceExport {
        is_headless: spec.cluster_ip.as_deref() == Some("None"),
        has_ipv6: spec.ip_families.iter().flatten().any(|it| it == "IPv6"),
        ports: ports.collect(),
        has_affinity: spec.session_affinity.as_deref() == Some("ClientIP"),
        affinity_timeout_s: affinity.and_then(|it| it.client_ip.as_ref()?.timeout_seconds),
        internal_traffic_policy: spec.internal_traffic_policy.clone(),
        traffic_distribution: spec.traffic_distribution.clone(),
        ..ServiceExport::default()
    })
}

/// A pod's labels in the cluster's own DNS, the better first: its hostname, and its address with dashes.
pub(super) fn hostnames(endpoint: &Endpoint) -> Vec<Name> {
    let dashed = endpoint.addresses.first().map(|address| {
        let dashed = address.replace(['.', ':'], "-");
        match dashed.ends_with('-') {
            true => format!("{dashed}0"),
            false => dashed,
        }
    });
    let names = endpoint.hostname.iter().chain(&dashed);
    names.filter_map(|it| it.parse().ok()).collect()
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
            // It is a CNAME, to which no search list applies.
            let name = spec.external_name.as_deref().unwrap_or_default();
            Self::ExternalName(format!("{}.", name.trim_end_matches('.')))
        } else if spec.selector.as_ref().is_none_or(|it| it.is_empty()) {
            Self::Manual
        } else {
            Self::Selector
        }
    }

    /// Warns of backends that no VIP can lead to. The Service stays exported: other clusters may have pods for it.
    pub(super) fn warning(&self, service: &Object, slices: &[&CachedSlice]) -> Option<Write> {
        match self {
            Self::Selector | Self::ExternalName(_) => None,
            Self::Manual => {
                let delay = if slices.iter().any(|it| it.has_other_targets) {
                    Duration::ZERO
                } else if slices.iter().all(|it| it.pods.is_empty()) {
                    // Its slices may be on their way.
                    SETTLE
                } else {
                    return None;
                };
                let note = "spec.selector is empty, and its EndpointSlices have neither pods alone nor ready addresses with its ports alone: add a selector, or correct them";
                let warning = service.write(Op::Warn("NoSelector", note.to_owned()));
                Some(warning.after(delay))
            }
        }
    }
}
