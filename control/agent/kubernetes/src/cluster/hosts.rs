//! The machine behind a Node: architecture, runtime, labels, and the addresses of its node ports.

use std::{collections::BTreeMap, net::IpAddr};

use control_model::host::HostFacts;
use k8s_openapi::api::core::v1::Node;

use super::attach::NodeFacts;
use crate::manifest::UNATTACHABLE;

/// The limits that the leads put on a node's labels.
const MAX_LABELS: usize = 256;
const MAX_LABEL_BYTES: usize = 16 << 10;
/// Node Feature Discovery's labels are many, so they are the first to be left out.
const FEATURE_PREFIX: &str = "feature.node.kubernetes.io/";
/// A node's addresses that are shown for one port.
const MAX_ADDRESSES: usize = 4;

/// By node name.
pub(crate) type Machines = BTreeMap<String, Machine>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Machine {
    /// Without ports.
    pub(crate) facts: HostFacts,
    /// External ones first.
    pub(crate) addresses: Vec<IpAddr>,
}

impl Machine {
    pub(crate) fn of(node: &Node) -> Self {
        let status = node.status.as_ref();
        let info = status
            .and_then(|it| it.node_info.clone())
            .unwrap_or_default();
        let listed = |kind: &'static str| {
            let all = status
                .into_iter()
                .flat_map(|it| it.addresses.iter().flatten());
            all.filter(move |it| it.type_ == kind)
        };
        let addresses = listed("ExternalIP").chain(listed("InternalIP"));
        let addresses = addresses.filter_map(|it| it.address.parse().ok());
        Self {
            facts: HostFacts {
                arch: info.architecture,
                runtime: info.container_runtime_version,
                labels: labels(node),
                knows_options: true,
                limits_egress: true,
                is_detached: NodeFacts::of(node).outage.is_none(),
                ..HostFacts::default()
            },
            addresses: addresses.take(MAX_ADDRESSES).collect(),
        }
    }
}

fn labels(node: &Node) -> BTreeMap<String, String> {
    let mut all: Vec<_> = node.metadata.labels.iter().flatten().collect();
    all.retain(|(key, _)| *key != UNATTACHABLE);
    all.sort_by_key(|(key, _)| key.starts_with(FEATURE_PREFIX));
    let mut bytes = 0;
    let fitting = all.into_iter().take_while(|(key, value)| {
        bytes += key.len() + value.len();
        bytes <= MAX_LABEL_BYTES
    });
    let fitting = fitting.take(MAX_LABELS);
    fitting
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_keeps_its_operators_labels_among_too_many() {
        let features = (0..1_000).map(|it| (format!("{FEATURE_PREFIX}{it}"), "true"));
        let mut labels: BTreeMap<_, _> = features.collect();
        labels.insert("zone".to_owned(), "a");
        let node = json!({ "metadata": { "labels": labels }, "status": {
            "nodeInfo": { "architecture": "arm64", "containerRuntimeVersion": "containerd://1.7.2" },
            "addresses": [
                { "type": "InternalIP", "address": "10.0.0.1" },
                { "type": "Hostname", "address": "n1" },
                { "type": "ExternalIP", "address": "192.0.2.1" },
            ],
        }});
        let Machine { facts, addresses } = Machine::of(&serde_json::from_value(node).unwrap());
        assert_eq!(
            (&*facts.arch, &*facts.runtime),
            ("arm64", "containerd://1.7.2")
        );
        assert_eq!(
            (facts.labels.len(), &*facts.labels["zone"]),
            (MAX_LABELS, "a")
        );
        assert_eq!(format!("{addresses:?}"), "[192.0.2.1, 10.0.0.1]");
    }
}
