//! Steers new pods away from the nodes that cannot attach them.
//!
//! | Mark | Is for a node | Because |
//! |---|---|---|
//! | a `PreferNoSchedule` taint | whose NetManager is not ready | no kubelet checks it, it bars nobody, and autoscalers do not copy it |
//! | a label, whose absence goals' pods require | that is not meant to get a NetManager | the same holds for the next node of its pool |
//!
//! A kubelet that starts again fails the pods whose affinity no longer matches, so a node that runs goals' pods has no label.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use weft_agent_driver::AttachedPods;

use super::{PodFacts, PodInventory};
use crate::api::{
    node_marks::NodeMarks,
    writes::{Kind, Object, Op, Write},
};

/// The time in which a NetManager is back after its own restart or the agent's.
const RESTART: Duration = Duration::from_secs(5);
/// The time for which a ready node is kept from a waiting job. The Cluster Autoscaler copies its labels after a minute.
const JOB_DELAY: Duration = Duration::from_secs(45);
/// The time after which a pod that waits on a marked node is scheduled anew.
const RESCHEDULE: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeFacts {
    object: Object,
    pub(crate) marks: NodeMarks,
    labels: BTreeMap<String, String>,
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
            marks: NodeMarks::of(node),
            labels: node.labels().clone(),
            outage: unready.map(|it| {
                it.message
                    .as_deref()
                    .unwrap_or("NotReady")
                    .trim_end_matches('.')
                    .to_owned()
            }),
        }
    }

    /// True if the chart's `weft.nodePlacement` gives it no NetManager.
    fn is_left_out(&self, selector: &BTreeMap<String, String>) -> bool {
        let label = |key: &str| self.labels.get(key).map(String::as_str);
        selector
            .iter()
            .any(|(key, it)| label(key) != Some(it.as_str()))
            || label("kubernetes.io/os").is_some_and(|it| it != "linux")
            || label("type") == Some("virtual-kubelet")
            || label("eks.amazonaws.com/compute-type") == Some("fargate")
    }

    /// True while an autoscaler may wait for it. Karpenter buys another node if this one gets an unknown taint meanwhile.
    fn is_starting(&self) -> bool {
        let has = |key: &str| self.labels.contains_key(key);
        self.outage.is_some() || has("karpenter.sh/nodepool") && !has("karpenter.sh/initialized")
    }

    fn mark(&self, marks: NodeMarks) -> Option<Write> {
        (marks != self.marks).then(|| self.object.write(Op::Mark(marks)))
    }
}

impl PodInventory {
    /// Marks the nodes, and replaces the pods that wait on a marked one.
    pub(crate) fn mark_nodes(
        &self,
        attached: &AttachedPods,
        system_namespace: &str,
        writes: &mut Vec<Write>,
    ) {
        let mut own: BTreeMap<&str, Vec<&PodFacts>> = BTreeMap::new();
        for pod in self
            .pods
            .values()
            .filter(|it| it.avoids_label && !it.lifecycle.is_finished)
        {
            own.entry(&pod.node).or_default().push(pod);
        }
        let pods = |node: &str| own.get(node).into_iter().flatten().copied();
        // Other pods are replaced if they beat the plugin to a new node. A job would run without `net1`.
        let job_waits = pods("").any(|it| it.lifecycle.controller.is_none());
        let is_stuck = |pod: &PodFacts| {
            pod.is_pending && pod.lifecycle.controller.is_some() && pod.endpoint(attached).is_none()
        };
        let netmanagers = self.netmanagers(system_namespace);
        let is_attachable = |node: &NodeFacts| {
            let name = node.object.name.as_str();
            attached.get(name).is_some_and(|it| it.is_current)
                && netmanagers.get(name) != Some(&None)
        };
        let has_alternative = self.nodes.iter().any(is_attachable);
        for node in &self.nodes {
            if is_attachable(node) {
                writes.extend(node.mark(NodeMarks::default()));
                continue;
            }
            let (name, have) = (node.object.name.as_str(), node.marks);
            if has_alternative && have != NodeMarks::default() {
                let stuck = pods(name).filter(|it| is_stuck(it));
                writes.extend(stuck.map(|it| it.object.write(Op::Delete).after(RESCHEDULE)));
            }
            let is_vacant = pods(name).all(is_stuck);
            let is_barred = is_vacant && node.is_left_out(&self.node_selector);
            let is_held = is_vacant && job_waits && !have.has_taint;
            let now = node.mark(NodeMarks {
                has_label: is_barred || is_held,
                has_taint: have.has_taint && !is_barred,
            });
            let later = node.mark(NodeMarks {
                has_label: false,
                has_taint: true,
            });
            let later = later.filter(|_| !is_barred && !node.is_starting());
            let delay = if is_held { JOB_DELAY } else { RESTART };
            writes.extend(now.or(later.map(|it| it.after(delay))));
        }
    }
}
