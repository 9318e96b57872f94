//! Weft's label and taint on a node.

use k8s_openapi::api::core::v1::{Node, Taint};
use kube::{
    Api, Client, Error, ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use serde_json::{Value, json};

use crate::manifest::UNATTACHABLE;

/// The Cluster Autoscaler leaves taints with this prefix out of its model of a new node.
pub(crate) const TAINT: &str = "status-taint.cluster-autoscaler.kubernetes.io/weft-unattachable";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeMarks {
    pub(crate) has_label: bool,
    pub(crate) has_taint: bool,
}

impl NodeMarks {
    pub(crate) fn of(node: &Node) -> Self {
        Self {
            has_label: node.labels().contains_key(UNATTACHABLE),
            has_taint: taints(node).any(|it| it.key == TAINT),
        }
    }

    /// A merge patch replaces all taints, so it holds only for this version of the node.
    fn patch(self, node: &Node) -> Value {
        let others = taints(node).filter(|it| it.key != TAINT);
        let own = json!({ "key": TAINT, "effect": "PreferNoSchedule" });
        let own = self.has_taint.then_some(own);
        let labels = json!({ UNATTACHABLE: self.has_label.then_some("true") });
        json!({
            "metadata": { "resourceVersion": node.metadata.resource_version, "labels": labels },
            "spec": { "taints": Vec::from_iter(others.map(|it| json!(it)).chain(own)) },
        })
    }

    /// Writes them to the node of this name. The agent may list nodes, but not get one.
    pub(crate) async fn write(self, client: &Client, name: &str) -> Result<(), Error> {
        let api: Api<Node> = Api::all(client.clone());
        let named = ListParams::default().fields(&format!("metadata.name={name}"));
        for node in api.list(&named).await? {
            let patch = Patch::Merge(self.patch(&node));
            api.patch(name, &PatchParams::default(), &patch).await?;
        }
        Ok(())
    }
}

fn taints(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|it| it.taints.iter().flatten())
}

/// Removes Weft's label and taint from a node that has either.
///
/// # Errors
/// The API server's.
pub async fn unmark_node(client: &Client, node: &Node) -> Result<(), Error> {
    let none = NodeMarks::default();
    if NodeMarks::of(node) == none {
        return Ok(());
    }
    none.write(client, &node.name_any()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_keeps_other_taints_and_fails_if_they_have_changed() {
        let other = json!({ "key": "gpu", "effect": "NoSchedule" });
        let own = json!({ "key": TAINT, "effect": "PreferNoSchedule" });
        let node =
            json!({ "metadata": { "resourceVersion": "7" }, "spec": { "taints": [own, other] } });
        let node = serde_json::from_value(node).unwrap();
        for (has_taint, taints) in [(true, json!([other, own])), (false, json!([other]))] {
            let marks = NodeMarks {
                has_label: false,
                has_taint,
            };
            let metadata = json!({ "resourceVersion": "7", "labels": { UNATTACHABLE: null } });
            assert_eq!(
                marks.patch(&node),
                json!({ "metadata": metadata, "spec": { "taints": taints } })
            );
        }
    }
}
