//! The objects of all files, and the report on those that nothing used.

use std::{cell::Cell, collections::BTreeMap, rc::Rc};

use control_model::goal::{self, Tier};

use super::ingress::ROUTES;
use crate::{
    field::{Field, Unread},
    input::Input,
    report::Report,
    tree::{self, NODE_BYTES, Node, Value},
};

pub(super) const NO_SCHEDULES: &str =
    "Weft has no schedules: make it a Job, and run weft restart from a timer";

/// The ends of the API groups whose objects watch, guard, scale or route to workloads, and run none.
const PASSIVE_GROUPS: &str = "autoscaling.k8s.io cert-manager.io cilium.io cloud.google.com containo.us external-secrets.io flowcontrol.apiserver.k8s.io gateway.networking.k8s.io image.openshift.io istio.io keda.sh konghq.com linkerd.io networking.gke.io projectcalico.org security.openshift.io traefik.io";
/// Such kinds of other groups.
const PASSIVE_KINDS: &str = "AlertmanagerConfig EndpointSlice Endpoints GrafanaDashboard IngressClass LimitRange PodMonitor PodMonitoring PodSecurityPolicy PriorityClass Probe PrometheusRule ResourceQuota SealedSecret ServiceMonitor VolumeSnapshotClass";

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

    /// A value that does not count as read, and whose form is not checked.
    pub(super) fn node(&self, keys: &[&str]) -> Option<&'a Node> {
        keys.iter().try_fold(self.node, |node, key| node.get(key))
    }

    pub(super) fn text(&self, keys: &[&str]) -> Option<&'a str> {
        self.node(keys)?.text()
    }

    pub(super) fn items(&self, keys: &[&str]) -> &'a [Node] {
        let items = self.node(keys).map_or(&[][..], Node::items);
        if self.root.spend(items.len() * NODE_BYTES / 8) {
            items
        } else {
            &[]
        }
    }

    pub(super) fn label(&self, key: &str) -> Option<&'a str> {
        self.text(&["metadata", "labels", key])
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&'a str> {
        self.text(&["metadata", "annotations", key])
    }

    /// Reports an object that nothing has used.
    fn report(&self, objects: &Objects<'a>) {
        let (root, kind) = (self.root, self.kind);
        let version = self.text(&["apiVersion"]).unwrap_or_default();
        let group = version.split_once('/').map_or("", |it| it.0);
        let is_passive = PASSIVE_KINDS.split(' ').any(|it| it == kind)
            || kind != "ScaledJob" && PASSIVE_GROUPS.split(' ').any(|it| group.ends_with(it));
        let is_hook = self
            .annotation("helm.sh/hook")
            .is_some_and(|it| !it.contains("install"));
        let has_endpoints = objects.find("Endpoints", self.name, self).is_some()
            || objects
                .of_kind("EndpointSlice")
                .any(|it| it.label("kubernetes.io/service-name") == Some(self.name));
        let is_external = self.node(&["spec", "externalName"]).is_some()
            || has_endpoints && self.node(&["spec", "selector"]).is_none();
        match kind {
            "ConfigMap" | "Secret" | "PersistentVolumeClaim" => root.dropped("no converted container uses it"),
            "Service" if is_external => root.breaks("only a Service with a selector gets a name: write the host that it stands for into its callers' settings, or into their hostAliases"),
            "Service" if self.node(&["spec", "selector", super::downward::POD_NAME_LABEL]).is_some() => root.breaks("a Service cannot select one replica: call it as NAME-0.SERVICE below the headless Service"),
            "Service" if group.is_empty() => root.dropped("it selects no workload of these files: pass all manifests together, and check its selector and namespace"),
            "HorizontalPodAutoscaler" => root.dropped("its workload is not in these files, or has another autoscaler"),
            _ if ["Ingress", "Gateway"].contains(&kind) || ROUTES.contains(&kind) => root.dropped("Weft does no HTTP routing: visitors use the published ports"),
            "NetworkPolicy" => root.dropped("all services of the application may call each other: replace links: all in the goal file"),
            "ServiceAccount" | "Role" | "RoleBinding" | "ClusterRole" | "ClusterRoleBinding" => root.dropped("instances get no access to a Kubernetes API"),
            "CronJob" if self.text(&["spec", "suspend"]) == Some("true") => root.dropped(NO_SCHEDULES),
            "CronJob" => root.breaks(NO_SCHEDULES),
            "PodDisruptionBudget" => root.dropped("maxUnavailable in the goal file bounds updates and moves"),
            "PersistentVolume" | "StorageClass" => root.dropped("each cluster provides its own storage"),
            _ if is_passive || is_hook => root.dropped("Weft has no objects of this kind"),
            _ => root.breaks(format!("only Kubernetes or an operator acts on a {kind}: write what it stands for as a Deployment, StatefulSet or Job, or remove it")),
        }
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
            object.report(self);
        }
    }
}
