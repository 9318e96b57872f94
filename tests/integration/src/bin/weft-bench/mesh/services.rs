//! The services of a bench, of which the first has a port for each load.

use std::net::IpAddr;

use ebpf_common::addr::Policy;
use netmanager_api::table::{BackendState, Callers, Port, Protocol, Service};
use weft_tests::mesh::{self, Attachment};

use crate::load::Metric;

pub(crate) const SERVICE: &str = "bench/bench/server";
/// The client's service, which alone may call it.
const CALLER: &str = "bench/bench/client";

/// The VIP's addresses, IPv4 first.
pub(crate) fn vips() -> Vec<IpAddr> {
    mesh::service::balanced(1).to_vec()
}

/// The CNI arguments of the service's instance.
pub(crate) fn identity() -> String {
    instance_of(SERVICE)
}

/// The CNI arguments of an instance of a service that calls it.
pub(crate) fn caller() -> String {
    instance_of(CALLER)
}

fn instance_of(service: &str) -> String {
    format!("WEFT_SERVICE={service};WEFT_INSTANCE_NUMBER=0;WEFT_EPOCH=1")
}

/// The service that `Metric`s load.
pub(super) fn loaded(backends: &[Attachment]) -> Service {
    let mut service = service(
        1,
        Policy::Balanced,
        &Metric::ALL.map(Metric::port),
        backends,
    );
    for port in &mut service.ports {
        if (Metric::ALL.iter()).any(|it| it.is_udp() && it.port() == port.port) {
            port.protocol = Protocol::Udp;
        }
    }
    service
}

/// A service with TCP ports.
pub(crate) fn service(
    number: u32,
    policy: Policy,
    ports: &[u16],
    backends: &[Attachment],
) -> Service {
    let backend = |(it, instance): (&Attachment, u32)| it.backend(instance, BackendState::Ready);
    let port = |&port: &u16| Port {
        protocol: Protocol::Tcp,
        port,
        target_port: port,
        follow: false,
    };
    Service {
        name: SERVICE.to_owned(),
        ports: ports.iter().map(port).collect(),
        vips: vec![mesh::service::vip(policy, number, None)],
        backends: backends.iter().zip(0..).map(backend).collect(),
        callers: Some(Callers {
            services: vec![CALLER.to_owned()],
            ..Callers::default()
        }),
        ..mesh::service::service(number, Vec::new())
    }
}
