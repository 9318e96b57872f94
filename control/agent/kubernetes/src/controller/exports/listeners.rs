//! Warnings about servers that listen on their pod's primary address only, as their nodes report them.

use std::collections::BTreeSet;

use control_model::{declared::Export, goal::Protocol};
use weft_agent_driver::AttachedPods;

use crate::{
    api::writes::{Object, Op, Write},
    cluster::attach::SETTLE,
};

/// One warning for each target port at which a ready pod of the Service refuses connections to a VIP.
pub(super) fn warnings(service: &Object, export: &Export, attached: &AttachedPods) -> Vec<Write> {
    let mut ports = BTreeSet::new();
    for pod in export.pods.iter().filter(|it| it.is_ready) {
        let node = attached.get(&*pod.node).filter(|it| it.is_current);
        let Some(misbound) = node.and_then(|it| it.misbound_ports.get(&pod.endpoint.addr6)) else {
            continue;
        };
        for port in pod.ports.as_ref().unwrap_or(&export.ports) {
            if port.protocol == Protocol::Tcp && misbound.contains(&port.target_port) {
                ports.insert(port.target_port);
            }
        }
    }
    let warning = |port: u16| {
        let note = format!(
            "a pod listens on port {port} at its primary address only, and refuses connections to the VIPs, which arrive at net1: \
             make the server listen on all addresses (0.0.0.0 or ::)"
        );
        service.write(Op::Warn("NotListening", note)).after(SETTLE)
    };
    ports.into_iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use serde_json::{from_value, json};
    use weft_agent_driver::NodePods;

    use super::*;
    use crate::api::writes::Kind;

    fn warned(protocol: Protocol, pod: serde_json::Value, misbound: u16) -> Vec<Op> {
        let export = Export {
            ports: vec![control_model::goal::Port {
                name: "http".parse().unwrap(),
                protocol,
                port: 80,
                target_port: 8080,
                follow: false,
            }],
            pods: vec![from_value(pod).unwrap()],
            ..Export::default()
        };
        let node = NodePods {
            is_current: true,
            misbound_ports: [("fd00::2".parse().unwrap(), [misbound].into())].into(),
            ..NodePods::default()
        };
        let service = Object::of(Kind::Service, &ObjectMeta::default());
        let writes = warnings(&service, &export, &[("n1".to_owned(), node)].into());
        writes.into_iter().map(|it| it.op).collect()
    }

    #[test]
    fn only_the_tcp_target_port_of_a_ready_pod_is_warned_of() {
        let pod = |addr6: &str, is_ready: bool| json!({ "node": "n1", "endpoint": { "addr6": addr6, "addr4": null }, "is_ready": is_ready });
        let ops = warned(Protocol::Tcp, pod("fd00::2", true), 8080);
        assert!(
            matches!(&ops[..], [Op::Warn("NotListening", note)] if note.contains("port 8080")),
            "{ops:?}"
        );
        assert!(warned(Protocol::Tcp, pod("fd00::2", true), 80).is_empty());
        assert!(warned(Protocol::Udp, pod("fd00::2", true), 8080).is_empty());
        assert!(warned(Protocol::Tcp, pod("fd00::2", false), 8080).is_empty());
        assert!(warned(Protocol::Tcp, pod("fd00::3", true), 8080).is_empty());
    }
}
