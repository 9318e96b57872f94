//! Decides whether a pod asks for the mesh, and what to tell its owner if not.

use serde_json::Value;

use super::{PodFacts, PodInventory};
use crate::manifest::{ATTACH, Attach, NETWORKS};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Asks,
    /// With the advice.
    None(String),
    /// It asks by an annotation that has no effect in this cluster; with the advice.
    Ignored(String),
}

impl PodInventory {
    pub(crate) fn request(&self, pod: &PodFacts) -> Request {
        let namespace = self.namespaces.get(&pod.object.namespace);
        let is_annotated = pod.asks.or(namespace.and_then(|it| it.attaches)) == Some(true);
        let advice = match &self.attach {
            _ if pod.service.is_some() => return Request::Asks,
            Attach::Chained if is_annotated => return Request::Asks,
            Attach::Multus(network) if names_network(&pod.networks, network) => {
                return Request::Asks;
            }
            Attach::Chained if pod.asks.is_some() => {
                format!("annotate the pod template with {ATTACH}=true")
            }
            Attach::Chained => format!(
                "annotate the pod template with {ATTACH}=true, or annotate the namespace and restart the pods"
            ),
            Attach::Multus(network) => {
                format!("add {network} to the pod template's annotation {NETWORKS}")
            }
        };
        match is_annotated {
            true => Request::Ignored(advice),
            false => Request::None(advice),
        }
    }

    /// The advice for pods of which none asks; `None` if one does, or there are none.
    pub(crate) fn advice<'a>(&self, pods: impl Iterator<Item = &'a PodFacts>) -> Option<String> {
        let mut first = None;
        for pod in pods {
            match self.request(pod) {
                Request::Asks => return None,
                Request::None(advice) | Request::Ignored(advice) => first.get_or_insert(advice),
            };
        }
        first
    }
}

/// Reads Multus' annotation: `[NAMESPACE/]NAME[@INTERFACE]` with commas, or a JSON list of objects.
pub(crate) fn names_network(annotation: &str, network: &str) -> bool {
    if let Ok(list) = serde_json::from_str::<Vec<Value>>(annotation) {
        return list.iter().any(|it| it["name"] == network);
    }
    let mut names = annotation
        .split(',')
        .filter_map(|it| it.split('@').next()?.rsplit('/').next());
    names.any(|it| it.trim() == network)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_the_annotation_that_the_cluster_reads_counts_and_is_advised() {
        let multus = || Attach::Multus("weft".to_owned());
        for (attach, annotations, wanted) in [
            (Attach::Chained, json!({ ATTACH: "true" }), "Asks"),
            (
                Attach::Chained,
                json!({ NETWORKS: "weft" }),
                "None(\"annotate",
            ),
            (multus(), json!({ ATTACH: "true" }), "Ignored(\"add weft"),
            (multus(), json!({ NETWORKS: "weft" }), "Asks"),
            (multus(), json!({ NETWORKS: "a, shop/weft@mesh0" }), "Asks"),
            (
                multus(),
                json!({ NETWORKS: r#" [{"name":"a"},{"name":"weft"}]"# }),
                "Asks",
            ),
            (
                multus(),
                json!({ NETWORKS: "weft/a,b@weft,weft2" }),
                "None(\"add weft",
            ),
        ] {
            let pod = from_value(json!({ "metadata": { "annotations": annotations } })).unwrap();
            let inventory = PodInventory {
                attach,
                ..PodInventory::default()
            };
            let request = format!("{:?}", inventory.request(&PodFacts::of(&pod)));
            assert!(request.starts_with(wanted), "{annotations}: {request}");
        }
    }
}
