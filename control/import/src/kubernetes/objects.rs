//! The objects of all files, and the report on those that nothing used.

use std::{cell::Cell, collections::BTreeMap, rc::Rc};

use control_model::goal::{self, Tier};

use crate::{
    Input,
    field::{Field, Unread},
    report::Report,
    tree::{self, NODE_BYTES, Node, Value},
};

pub(super) const NO_SCHEDULES: &str =
    "Weft has no schedules: make it a Job, and run weft restart from a timer";

pub(crate) struct Object<'a> {
    pub(crate) root: Field<'a>,
    pub(crate) kind: &'a str,
    pub(crate) name: &'a str,
    pub(crate) namespace: Option<&'a str>,
    pub(crate) tier: Option<Tier>,
    node: &'a Node,
    is_used: Cell<bool>,
}

impl<'a> Object<'a> {
    /// Counts it as used, so that its unread fields are reported one by one.
    pub(crate) fn take(&self) -> Field<'a> {
        self.is_used.set(true);
        self.root
    }

    pub(super) fn label(&self, key: &str) -> Option<&'a str> {
        self.node.get("metadata")?.get("labels")?.get(key)?.text()
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&'a str> {
        self.node
            .get("metadata")?
            .get("annotations")?
            .get(key)?
            .text()
    }

    /// An object without a namespace goes wherever it is applied.
    pub(super) fn shares_namespace(&self, other: &Self) -> bool {
        self.namespace
            .zip(other.namespace)
            .is_none_or(|(own, other)| own == other)
    }
}

/// One tree for each object; lists are unpacked.
pub(super) fn parse(inputs: &[Input], report: &Report) -> Option<Vec<(Node, Option<Tier>)>> {
    let mut trees = Vec::new();
    for input in inputs {
        let mut pending = tree::parse(input, report)?;
        pending.reverse();
        while let Some(mut node) = pending.pop() {
            let kind = node
                .get("kind")
                .and_then(Node::text)
                .unwrap_or_default()
                .to_owned();
            if kind.ends_with("List")
                && let Some(Value::List(items)) = node.remove("items").map(|it| it.value)
            {
                pending.extend(items.into_iter().rev());
                continue;
            }
            let name = node.get("metadata").and_then(|it| it.get("name")?.text());
            node.label(&name.map_or(kind.clone(), |name| format!("{kind}/{name}")));
            trees.push((node, input.tier));
        }
    }
    Some(trees)
}

/// By kind, then by name, so that the order of files and documents does not matter.
pub(crate) struct Objects<'a>(BTreeMap<&'a str, Vec<Object<'a>>>);

impl<'a> Objects<'a> {
    pub(super) fn new(trees: &'a [(Node, Option<Tier>)], report: &'a Report) -> Self {
        let mut kinds: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (node, tier) in trees {
            let root = Field::new(node, report);
            root.get("apiVersion").accept();
            let Some(kind) = root.require("kind").word() else {
                continue;
            };
            match kind {
                "Kustomization" => root.refuse("Weft does not run kustomize: pipe the output of kubectl kustomize FOLDER into -f -"),
                goal::KIND => root.refuse("a goal cannot share a file with manifests: move it to a file of its own"),
                _ => {
                    let metadata = root.get("metadata");
                    let name = metadata.get("generateName").word().filter(|_| !metadata.get("name").is_set());
                    let name = name.or_else(|| metadata.require("name").word()).unwrap_or_default();
                    let namespace = metadata.get("namespace").word();
                    kinds.entry(kind).or_default().push(Object { root, kind, name, namespace, tier: *tier, node, is_used: Cell::new(false) });
                }
            }
        }
        kinds
            .values_mut()
            .for_each(|objects| objects.sort_by_key(|it| it.name));
        Self(kinds)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Object<'a>> {
        self.0.values().flatten()
    }

    pub(crate) fn of_kind(&self, kind: &str) -> impl Iterator<Item = &Object<'a>> + use<'_, 'a> {
        self.0
            .get(kind)
            .into_iter()
            .flatten()
            .take_while(|it| it.root.spend(NODE_BYTES / 8))
    }

    /// The object that `user` refers to. QONNECT's tiers repeat names, so one of the same file or tier wins.
    pub(crate) fn find(&self, kind: &str, name: &str, user: &Object<'a>) -> Option<&Object<'a>> {
        let named = self
            .of_kind(kind)
            .filter(|it| it.name == name && it.shares_namespace(user));
        named.max_by_key(|it| {
            (
                Rc::ptr_eq(&it.root.origin.file, &user.root.origin.file),
                it.tier == user.tier,
            )
        })
    }

    pub(super) fn sweep(&self, unread: &Unread) {
        for object in self.iter() {
            if object.is_used.get() || object.kind == "Namespace" {
                if matches!(object.kind, "ConfigMap" | "Secret") {
                    super::data::report_unused(object);
                }
                object.root.sweep(unread);
                continue;
            }
            object.root.dropped(match object.kind {
                "ConfigMap" | "Secret" | "PersistentVolumeClaim" => "no converted container uses it",
                "Service" => "it selects no workload of these files",
                "HorizontalPodAutoscaler" => "its workload is not in these files, or has another autoscaler",
                "Ingress" | "Gateway" | "HTTPRoute" | "Route" | "VirtualService" => "Weft does no HTTP routing: give the Service the type LoadBalancer to publish its ports",
                "NetworkPolicy" => "all services of the application may call each other: replace links: all in the goal file",
                "ServiceAccount" | "Role" | "RoleBinding" | "ClusterRole" | "ClusterRoleBinding" => "instances get no access to a Kubernetes API",
                "CronJob" => NO_SCHEDULES,
                "PodDisruptionBudget" => "maxUnavailable in the goal file bounds updates and moves",
                "PersistentVolume" | "StorageClass" => "each cluster provides its own storage",
                _ => "Weft has no objects of this kind",
            });
        }
    }
}
