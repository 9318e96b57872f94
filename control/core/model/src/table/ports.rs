//! The ports of a service while its instances run different templates.
//!
//! A goal that changes ports takes effect with the instances that run it: until they are ready, the VIPs answer what the
//! earlier ones serve, and each backend is reached on the ports of its own template. A VIP's port names the target of most
//! backends, so that a NetManager which knows no ports per backend is right about as many as it can be.

use std::collections::BTreeMap;

use netmanager_table::{Backend, BackendState, Port};

use crate::goal;

/// Declared ports without their names, which nodes do not need.
pub fn unnamed_ports(ports: &[goal::Port]) -> Vec<Port> {
    let unnamed = |port: &goal::Port| Port {
        protocol: port.protocol.into(),
        port: port.port,
        target_port: port.target_port,
        follow: port.follow,
    };
    ports.iter().map(unnamed).collect()
}

/// The VIPs' ports: those of the goal, plus those that only a ready backend of another template serves. On entry a
/// backend lists its ports if they differ from the goal's; on return, if they differ from the result.
pub fn settle(goal: Vec<Port>, backends: &mut [Backend]) -> Vec<Port> {
    if backends.iter().all(|backend| backend.ports.is_none()) {
        return goal;
    }
    let mut ports = goal.clone();
    let served = || {
        let ready = backends
            .iter()
            .filter(|backend| backend.state == BackendState::Ready);
        ready.flat_map(|backend| backend.ports.as_deref().unwrap_or(&goal))
    };
    for port in served() {
        if !ports.iter().any(|known| is_same(known, port)) {
            ports.push(port.clone());
        }
    }
    for port in &mut ports {
        let mut targets: BTreeMap<u16, u32> = BTreeMap::new();
        for own in served().filter(|own| is_same(own, port)) {
            *targets.entry(own.target_port).or_default() += 1;
        }
        let most = |(target, count): &(u16, u32)| (*count, *target == port.target_port);
        if let Some((target, _)) = targets.into_iter().max_by_key(most) {
            port.target_port = target;
        }
    }
    for backend in backends {
        let own = backend.ports.take().unwrap_or_else(|| goal.clone());
        backend.ports = if_other(own, &ports);
    }
    ports
}

/// A backend's ports, if they differ from those of its service.
pub(crate) fn if_other(own: Vec<Port>, ports: &[Port]) -> Option<Vec<Port>> {
    let stands = |own: &Port| {
        let is_identical = |port: &Port| is_same(own, port) && own.target_port == port.target_port;
        ports.iter().any(is_identical)
    };
    let is_other = own.len() != ports.len() || !own.iter().all(stands);
    is_other.then_some(own)
}

/// Whether both are the same port of a VIP.
fn is_same(a: &Port, b: &Port) -> bool {
    (a.protocol, a.port) == (b.protocol, b.port)
}
