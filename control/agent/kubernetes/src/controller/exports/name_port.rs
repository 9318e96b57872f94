//! The ports of a DNS name's objects, by which an Ingress finds its backend.

use control_model::{declared::ServicePort, goal::Port};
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

    pub(super) fn of_import(ports: &[ServicePort]) -> Vec<Self> {
        Self::carried(ports.iter().cloned().map(|it| Self {
            name: it.name,
            protocol: it.protocol,
            port: it.port.into(),
            app_protocol: it.app_protocol,
        }))
    }

    pub(super) fn of_goal(ports: &[Port]) -> Vec<Self> {
        Self::carried(ports.iter().map(|it| Self {
            name: it.name.to_string(),
            protocol: format!("{:?}", it.protocol).to_uppercase(),
            port: it.port.into(),
            app_protocol: None,
        }))
    }

    /// Takes name, protocol, number and application protocol.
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
        Self::carried(ports)
    }

    /// VIPs carry no SCTP.
    fn carried(ports: impl Iterator<Item = Self>) -> Vec<Self> {
        let mut ports: Vec<_> = ports.filter(|it| it.protocol != "SCTP").collect();
        ports.sort();
        ports
    }
}
