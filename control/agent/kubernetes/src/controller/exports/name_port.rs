//! The ports of a DNS name's objects, by which an Ingress finds its backend.

use k8s_openapi::api::{core::v1::ServiceSpec, discovery::v1::EndpointPort};
use serde::Serialize;

/// A port of a VIP, in a form that Services, EndpointSlices and Endpoints all take.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NamePort {
    name: String,
    protocol: String,
    port: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    app_protocol: Option<String>,
}

impl NamePort {
    pub(super) fn of_service(spec: &ServiceSpec) -> Vec<Self> {
        let ports = spec.ports.iter().flatten();
        Self::sorted(ports.map(|it| (&it.name, &it.protocol, it.port, &it.app_protocol)))
    }

    pub(super) fn of_slice<'a>(ports: impl Iterator<Item = &'a EndpointPort>) -> Vec<Self> {
        Self::sorted(
            ports.filter_map(|it| Some((&it.name, &it.protocol, it.port?, &it.app_protocol))),
        )
    }

    /// Takes name, protocol, number and application protocol. VIPs carry no SCTP.
    pub(super) fn sorted<'a>(
        ports: impl Iterator<
            Item = (
                &'a Option<String>,
                &'a Option<String>,
                i32,
                &'a Option<String>,
            ),
        >,
    ) -> Vec<Self> {
        let ports = ports.map(|(name, protocol, port, app_protocol)| Self {
            name: name.clone().unwrap_or_default(),
            protocol: protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            port,
            app_protocol: app_protocol.clone(),
        });
        let mut ports: Vec<_> = ports.filter(|it| it.protocol != "SCTP").collect();
        ports.sort();
        ports
    }
}
