//! Objects that a cluster declares to the mesh: exported Services, attached pods, and goals kept as custom resources.
//!
//! ```text
//!  Service shop/web in berlin --.
//!                               +--> service shop/kubernetes/web: no slots, the pods of both as its backends
//!  Service shop/web in paris  --'
//! ```
//!
//! The exports of a namespace form one generated application, so that numbers, VIPs, links and grants work as for any other.
//! An application has one source: the exports, one cluster's custom resource, or the control API. The lead that proposes a
//! declaration checks that the cluster may use the namespace.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    declared::{Export, ExportedPod, Notice, clients_of, shared_labels},
    feature::Feature,
    goal::{Application, Grant, Grantee, PolicyName, Port, Service, Weights},
    name::{AppName, Atom, Name, ServiceName},
};
use netmanager_table::ingress::{Ingress, Labels};
use serde::{Deserialize, Serialize};

use self::multicluster::PodNumbers;
use crate::{
    applications::Applications,
    clusters::Clusters,
    marks::{NodeKey, ObjectKey, Touch},
    meta::{Meta, is_zero},
    numbers::{self, Numbers},
    part::part,
};

pub mod multicluster;

part! {
    /// The objects that clusters declare.
    pub struct Declarations {
        /// Exported Services, attached pods, and the clusters that keep goals.
        declared: Declared,
    }
    deref declared: Declared;
}

/// The declarations of all clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declared {
    /// Exports by service and cluster.
    pub exports: BTreeMap<ServiceName, BTreeMap<Name, Arc<Export>>>,
    /// Nodes with attached pods that are no instances, by namespace and cluster.
    pub clients: BTreeMap<Name, BTreeMap<Name, BTreeSet<Atom>>>,
    /// The cluster that keeps an application's goal.
    pub owners: BTreeMap<AppName, Name>,
    /// The numbers of headless services' pods, by service, cluster and hostname.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pod_numbers: BTreeMap<ServiceName, BTreeMap<Name, BTreeMap<Name, PodNumbers>>>,
    /// Counts the pods that have got numbers, so that an IPv6 VIP is not reused.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub named_pods: u32,
    /// By cluster.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub notices: BTreeMap<Name, Vec<Notice>>,
    /// The time of each cluster's latest election of an agent, milliseconds by its own clocks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub elected_ms: BTreeMap<Name, i64>,
    /// The NetworkPolicies of instances, by service and cluster.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ingress: BTreeMap<ServiceName, BTreeMap<Name, Arc<Ingress>>>,
    /// The policies of each import's earlier addresses, which callers may have looked up.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub earlier_policies: BTreeMap<ServiceName, BTreeSet<PolicyName>>,
}

/// One change of a cluster's declarations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Declaration {
    /// Sets the cluster's part of a service, or withdraws it.
    Export(ServiceName, Option<Export>),
    /// Sets the nodes on which a namespace has attached pods.
    Clients(Name, BTreeSet<Atom>),
    /// Applies a goal, which the cluster keeps from now on.
    Apply(Application),
    /// Deletes an application that the cluster keeps.
    Delete(AppName),
    /// Leaves an application running, for the control API to change.
    Release(AppName),
    /// Sets the findings about the cluster. Like the next, it needs [`Feature::ClusterNotices`].
    Notices(Vec<Notice>),
    /// Raises the cluster's [`Declared::elected_ms`].
    Elected(i64),
    /// Sets or removes the NetworkPolicies of a service's instances in the cluster. It needs [`Feature::PodPolicies`].
    Ingress(ServiceName, Option<Ingress>),
    /// Steers the rollout of a fleet that the cluster keeps. It needs [`Feature::Renewals`].
    Steer(AppName, Steering),
}

/// A step that names its point in a rollout, and does nothing at any other. So it may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Steering {
    /// Ends a wave, counted from 0. Unless it is forced, the wave must have passed, and not be held.
    Promote {
        revision: u64,
        wave: u32,
        is_forced: bool,
    },
    Abort {
        revision: u64,
    },
}

impl Declaration {
    /// Its line in the audit log.
    pub(crate) fn what(&self) -> String {
        match self {
            Self::Export(service, Some(_)) => format!("export {service}"),
            Self::Export(service, None) => format!("withdraw {service}"),
            Self::Clients(namespace, _) => format!("attach pods of namespace {namespace}"),
            Self::Apply(application) => format!("apply {}", application.name),
            Self::Delete(application) => format!("delete {application}"),
            Self::Release(application) => format!("release {application}"),
            Self::Ingress(service, _) => format!("isolate {service}"),
            Self::Steer(fleet, Steering::Promote { .. }) => {
                format!("promote the rollout of {fleet}")
            }
            Self::Steer(fleet, Steering::Abort { .. }) => format!("abort the rollout of {fleet}"),
            Self::Notices(_) => "report findings".to_owned(),
            Self::Elected(_) => "elect an agent".to_owned(),
        }
    }
}

/// Sets or removes one cluster's value, and leaves no empty entry; returns the value before.
fn put<K: Ord + Clone, V>(
    map: &mut BTreeMap<K, BTreeMap<Name, V>>,
    (key, cluster): (&K, &Name),
    value: Option<V>,
) -> Option<V> {
    let parts = map.entry(key.clone()).or_default();
    let before = match value {
        Some(value) => parts.insert(cluster.clone(), value),
        None => parts.remove(cluster),
    };
    if parts.is_empty() {
        map.remove(key);
    }
    before
}

impl Declared {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// One cluster's part of a service.
    #[must_use]
    pub fn export(&self, service: &ServiceName, cluster: &Name) -> Option<&Export> {
        self.exports.get(service)?.get(cluster).map(|it| &**it)
    }

    /// The services that a cluster exports.
    pub fn exported_by(&self, cluster: &Name) -> impl Iterator<Item = &ServiceName> {
        let all = self.exports.iter();
        all.filter_map(|(service, parts)| parts.contains_key(cluster).then_some(service))
    }

    /// The pods of an exported service, each with its cluster.
    pub fn pods(&self, service: &ServiceName) -> impl Iterator<Item = (&Name, &ExportedPod)> {
        let parts = self.exports.get(service).into_iter().flatten();
        parts.flat_map(|(cluster, export)| export.pods.iter().map(move |pod| (cluster, pod)))
    }

    /// True for an exported service that has pods, and none with an IPv4 address.
    #[must_use]
    pub fn has_ipv6_alone(&self, service: &ServiceName) -> bool {
        self.pods(service)
            .map(|(_, it)| it.endpoint.addr4.is_some())
            .max()
            == Some(false)
    }

    /// The labels that the pods of an exported service have in all clusters.
    pub(crate) fn labels(&self, service: &ServiceName) -> Labels {
        let exports = self
            .exports
            .get(service)
            .into_iter()
            .flat_map(BTreeMap::values);
        shared_labels(
            exports
                .filter(|it| !it.pods.is_empty())
                .map(|it| &it.labels),
        )
    }

    /// Every name that may have [`Declared::places`].
    pub(crate) fn placed(&self) -> impl Iterator<Item = ServiceName> {
        let clients = self.clients.keys().map(clients_of);
        self.exports.keys().cloned().chain(clients)
    }

    /// The nodes on which a service has pods without a binding.
    pub(crate) fn places(&self, service: &ServiceName) -> Vec<NodeKey> {
        match self.clients.get(&service.namespace) {
            Some(clusters) if service.service == Name::reserved() => clusters
                .iter()
                .flat_map(|(cluster, nodes)| nodes.iter().map(|it| (cluster.clone(), it.clone())))
                .collect(),
            _ => self
                .pods(service)
                .map(|(cluster, pod)| (cluster.clone(), pod.node.clone()))
                .collect(),
        }
    }

    fn parts(&self, app: &AppName) -> impl Iterator<Item = (&Name, &Name, &Arc<Export>)> {
        let services = self.exports.range(app.service(&Name::least())..);
        let services = services.take_while(|(name, _)| name.is_of(app));
        services.flat_map(|(name, parts)| {
            let parts = parts.iter();
            parts.map(|(cluster, export)| (&name.service, cluster, export))
        })
    }

    /// The cluster of each export of a generated application.
    pub(crate) fn exporters(&self, app: &AppName) -> impl Iterator<Item = &Name> {
        self.parts(app).map(|(_, cluster, _)| cluster)
    }

    #[must_use]
    pub fn is_generated(&self, app: &AppName) -> bool {
        !self.exports.is_empty() && self.parts(app).next().is_some()
    }

    /// The application that the exports of a namespace add up to.
    pub(crate) fn generate(&self, app: &AppName) -> Application {
        let mut services: BTreeMap<Name, Service> = BTreeMap::new();
        let mut grants: BTreeMap<Grantee, BTreeSet<Name>> = BTreeMap::new();
        for (name, cluster, export) in self.parts(app) {
            let service = services.entry(name.clone()).or_default();
            let earlier = self.earlier_policies.get(&app.service(name));
            service
                .policies
                .extend(earlier.into_iter().flatten().chain(&export.policies));
            for port in &export.ports {
                let is_same = |it: &Port| (it.protocol, it.port) == (port.protocol, port.port);
                if !service.ports.iter().any(is_same) {
                    service.ports.push(port.clone());
                }
            }
            let namespaces = export.namespaces.iter().chain([&app.namespace]).cloned();
            let hosts = export.hosts.then(|| Grantee::HostsOf(cluster.clone()));
            for to in namespaces.map(Grantee::Namespace).chain(hosts) {
                grants.entry(to).or_default().insert(name.clone());
            }
        }
        let grants = grants.into_iter();
        Application {
            name: app.clone(),
            services,
            links: Vec::new(),
            weights: Weights::default(),
            grants: grants
                .map(|(to, services)| Grant { services, to })
                .collect(),
            priority: 0,
            partition: None,
            domain: None,
            budget: None,
            project: None,
            fleet: None,
            member: None,
        }
    }
}

/// A cluster's export and the import's earlier policies, from before a change.
type ReplacedExport = (Option<Arc<Export>>, Option<BTreeSet<PolicyName>>);

impl Declarations {
    pub(crate) fn note_election(&mut self, cluster: &Name, at_ms: i64) {
        let latest = self
            .declared
            .elected_ms
            .entry(cluster.clone())
            .or_insert(at_ms);
        *latest = (*latest).max(at_ms);
    }

    pub(crate) fn put_notices(&mut self, cluster: &Name, notices: Vec<Notice>) {
        self.declared.notices.insert(cluster.clone(), notices);
        self.marks.mark(ObjectKey::Cluster(cluster.clone()));
    }

    pub(crate) fn put_ingress(
        &mut self,
        cluster: &Name,
        service: &ServiceName,
        ingress: Option<Ingress>,
    ) {
        put(
            &mut self.declared.ingress,
            (service, cluster),
            ingress.map(Arc::new),
        );
        self.marks.touch_service(service, Touch::Backends);
    }

    pub(crate) fn put_clients(&mut self, cluster: &Name, namespace: &Name, nodes: &BTreeSet<Atom>) {
        let nodes = Some(nodes.clone()).filter(|it| !it.is_empty());
        put(&mut self.declared.clients, (namespace, cluster), nodes);
        self.marks
            .touch_service(&clients_of(namespace), Touch::Backends);
    }

    /// Replaces or removes a cluster's export.
    pub(crate) fn put_export(
        &mut self,
        meta: &Meta,
        key: (&ServiceName, &Name),
        export: Option<Export>,
    ) -> ReplacedExport {
        let service = key.0;
        let earlier = self.declared.earlier_policies.remove(service);
        let imported = self.declared.import_policy(service);
        let before = put(&mut self.declared.exports, key, export.map(Arc::new));
        if meta.supports(Feature::ImportAddresses) {
            self.declared
                .keep_addresses(service, earlier.iter().flatten().copied().chain(imported));
        }
        self.marks.reindex_service(service, Touch::Backends);
        (before, earlier)
    }

    /// Forgets all that clusters have declared which have left the mesh, except their exports.
    pub(crate) fn forget_gone_clusters(&mut self, clusters: &Clusters) {
        let declared = &mut self.declared;
        declared
            .owners
            .retain(|_, owner| clusters.contains_key(owner));
        declared.notices.retain(|it, _| clusters.contains_key(it));
        declared
            .elected_ms
            .retain(|it, _| clusters.contains_key(it));
        declared.ingress.retain(|_, parts| {
            parts.retain(|cluster, _| clusters.contains_key(cluster));
            !parts.is_empty()
        });
        declared.clients.retain(|_, parts| {
            parts.retain(|cluster, _| clusters.contains_key(cluster));
            !parts.is_empty()
        });
        self.marks.reindex();
    }

    /// Gives a backup's exports the `present` pods, and takes the present's clients, NetworkPolicies and owners.
    pub(crate) fn merge_present_declarations(
        &mut self,
        meta: &Meta,
        numbers: &mut Numbers,
        applications: &Applications,
        present: &Declared,
    ) {
        self.declared.clients.clone_from(&present.clients);
        self.declared.ingress.clone_from(&present.ingress);
        self.declared.owners.clone_from(&present.owners);
        self.declared
            .owners
            .retain(|app, _| applications.contains_key(app));
        for (service, parts) in &mut self.declared.exports {
            for (cluster, export) in parts {
                let present = present
                    .export(service, cluster)
                    .cloned()
                    .unwrap_or_default();
                let export = Arc::make_mut(export);
                (export.pods, export.ingress) = (present.pods, present.ingress);
                (export.selection, export.labels) = (present.selection, present.labels);
            }
        }
        self.declared.named_pods = self.declared.named_pods.max(present.named_pods);
        let services: Vec<_> = self.declared.exports.keys().cloned().collect();
        for service in &services {
            self.number_pods(meta, numbers, service);
        }
        self.marks.reindex();
    }

    /// Removes what a backup has declared beyond the present feature level, which a lead of an older version cannot read.
    pub(crate) fn drop_unsupported_declarations(&mut self, meta: &Meta) {
        if !meta.supports(Feature::Declarations) {
            self.declared = Declared::default();
        }
        if !meta.supports(Feature::Multicluster) {
            self.declared.clear_multicluster();
        }
        if !meta.supports(Feature::ImportAddresses) {
            self.declared.earlier_policies.clear();
        }
        self.marks.reindex();
    }

    /// Sets the cluster that keeps the application's goal, and returns the one before.
    pub(crate) fn set_owner(&mut self, app: &AppName, owner: Option<&Name>) -> Option<Name> {
        match owner {
            Some(cluster) => self.declared.owners.insert(app.clone(), cluster.clone()),
            None => self.declared.owners.remove(app),
        }
    }

    /// Undoes [`Self::put_export`].
    pub(crate) fn put_back_export(
        &mut self,
        key: (&ServiceName, &Name),
        (before, earlier): ReplacedExport,
    ) {
        put(&mut self.declared.exports, key, before);
        self.declared
            .keep_addresses(key.0, earlier.into_iter().flatten());
        self.marks.reindex_service(key.0, Touch::Backends);
    }
}

/// An IPv4 instance number for a pod; `None` if the mesh has none left.
fn take_instance4(meta: &Meta, numbers: &mut Numbers) -> Option<u32> {
    let size = 1 << meta.mesh()?.space4()?.number_bits();
    let pool = &mut numbers.instances4;
    pool.take(size, "IPv4 instance numbers").ok()
}

fn release_instance4(meta: &Meta, numbers: &mut Numbers, service: &ServiceName, number: u32) {
    let rest = numbers::rest_of(meta, service);
    numbers.instances4.release(number, rest);
}
