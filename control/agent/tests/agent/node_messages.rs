//! The messages of a model node to its agent. The simulation uses them too.

use control_model::{fake_cluster::Node, name::InstanceId};
use netmanager_api::stream::{Endpoint, FromNode, Hello, InstanceRef};

pub(crate) fn hello(node: &str) -> Hello {
    Hello {
        node: node.to_owned(),
        public_key: "a2V5".to_owned(),
        tunnel_port: 51_900,
        underlay: vec![[192, 0, 2, 1].into()],
        applied: None,
        version: "0.5.0".to_owned(),
    }
}

pub(crate) fn endpoints(node: &Node) -> FromNode {
    let endpoints = node.endpoints.iter().map(|(id, number)| Endpoint {
        pod: String::new(),
        number: *number,
        addr6: node.address(id).expect("the node has a table"),
        addr4: None,
        instance: Some(instance_ref(id)),
    });
    let endpoints = endpoints.collect();
    FromNode::Endpoints { endpoints }
}

pub(crate) fn instance_ref(id: &InstanceId) -> InstanceRef {
    InstanceRef {
        service: id.service.clone(),
        instance: id.instance,
        epoch: id.epoch,
    }
}
