//! Keeps the pods of goals off the nodes that cannot attach them, by a label that their templates avoid.
//!
//! A taint would repel other people's pods too. A kubelet that starts again fails the pods whose affinity no longer matches, so
//! a node with goals' pods is labelled late, and one with a running job never.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use serde_json::json;
use weft_agent_driver::AttachedPods;

use super::{PodInventory, SETTLE};
use crate::{
    api::writes::{Kind, Object, Op, Write},
    manifest::UNATTACHABLE,
};

/// The time in which a NetManager is back after its upgrade or its node's reboot.
const RESTART: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeFacts {
    object: Object,
    pub(crate) is_labelled: bool,
    /// The message of its Ready condition, unless that is true.
    pub(crate) outage: Option<String>,
}

impl NodeFacts {
    pub(crate) fn of(node: &Node) -> Self {
        let mut conditions = node
            .status
            .iter()
            .flat_map(|it| it.conditions.iter().flatten());
        let unready = conditions.find(|it| it.type_ == "Ready" && it.status != "True");
        Self {
            object: Object::of(Kind::Node, &node.metadata),
            is_labelled: node.labels().contains_key(UNATTACHABLE),
            outage: unready.map(|it| {
                it.message
                    .as_deref()
                    .unwrap_or("NotReady")
                    .trim_end_matches('.')
                    .to_owned()
            }),
        }
    }
}

impl PodInventory {
    /// Labels the nodes, and replaces the pods that got to one before its label.
    pub(crate) fn label_nodes(
        &self,
        attached: &AttachedPods,
        system_namespace: &str,
        writes: &mut Vec<Write>,
    ) {
        let mut own: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for pod in self
            .pods
            .values()
            .filter(|it| it.avoids_label && !it.lifecycle.is_finished)
        {
            own.entry(&pod.node).or_default().push(pod);
        }
        let netmanagers = self.netmanagers(system_namespace);
        for node in &self.nodes {
            let name = node.object.name.as_str();
            let is_connected = attached.get(name).is_some_and(|it| it.is_current);
            let is_attachable = is_connected && netmanagers.get(name) != Some(&None);
            let label = |value: Option<&str>| {
                node.object
                    .write(Op::Metadata(json!({ "labels": { UNATTACHABLE: value } })))
            };
            let pods = own.get(name).into_iter().flatten();
            match (node.is_labelled, is_attachable) {
                (false, true) => {}
                (true, true) => writes.push(label(None)),
                (true, false) => {
                    let stuck = pods.filter(|it| {
                        it.is_pending
                            && it.lifecycle.controller.is_some()
                            && it.endpoint(attached).is_none()
                    });
                    writes.extend(stuck.map(|it| it.object.write(Op::Delete).after(SETTLE)));
                }
                _ if pods
                    .clone()
                    .any(|it| it.has_sandbox && it.lifecycle.controller.is_none()) => {}
                _ if !pods
                    .clone()
                    .any(|it| it.has_sandbox || it.lifecycle.controller.is_none()) =>
                {
                    writes.push(label(Some("true")))
                }
                _ if is_connected || node.outage.is_some() => {}
                _ => writes.push(label(Some("true")).after(RESTART)),
            }
        }
    }
}
