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
    declared::{Export, ExportedPod, MAX_PORTS, Notice, clients_of, exports_of, last_resort},
    feature::Feature,
    goal::{Application, Grant, Grantee, PolicyName, Port, Service, Weights},
    name::{AppName, Atom, Name, ServiceName},
    table::ports::unnamed_ports,
};
use ebpf_common::addr::Policy;
use netmanager_table::ingress::Ingress;
use serde::{Deserialize, Serialize};

pub use self::multicluster::PodNumbers;
use crate::{
    base::KnowledgeBase,
    command::{Applied, Outcome, Refusal},
    index::{NodeKey, ObjectKey, Touch},
    table::{Backend, BackendState},
};

pub mod multicluster;
mod policies;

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

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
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
            Self::Notices(_) => "report findings".to_owned(),
            Self::Elected(_) => "elect an agent".to_owned(),
        }
    }
}

fn conflict(problem: String) -> Refusal {
    Refusal::Invalid {
        path: "metadata.name".to_owned(),
        problem,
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

    pub(crate) fn is_generated(&self, app: &AppName) -> bool {
        !self.exports.is_empty() && self.parts(app).next().is_some()
    }

    /// The application that the exports of a namespace add up to.
    fn generate(&self, app: &AppName) -> Application {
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
        }
    }
}

impl KnowledgeBase {
    pub fn declare(&mut self, cluster: &Name, declaration: &Declaration) -> Outcome {
        match declaration {
            Declaration::Export(service, export) => self.export(cluster, service, export.clone()),
            Declaration::Clients(namespace, nodes) => {
                let nodes = Some(nodes.clone()).filter(|it| !it.is_empty());
                put(&mut self.declared.clients, (namespace, cluster), nodes);
                self.touch_service(&clients_of(namespace), Touch::Backends);
                Ok(Applied::Changed)
            }
            Declaration::Ingress(service, ingress) => {
                put(
                    &mut self.declared.ingress,
                    (service, cluster),
                    ingress.clone().map(Arc::new),
                );
                self.touch_service(service, Touch::Backends);
                Ok(Applied::Changed)
            }
            Declaration::Notices(notices) => {
                self.declared
                    .notices
                    .insert(cluster.clone(), notices.clone());
                self.mark(ObjectKey::Cluster(cluster.clone()));
                Ok(Applied::Changed)
            }
            Declaration::Elected(at_ms) => {
                let latest = self
                    .declared
                    .elected_ms
                    .entry(cluster.clone())
                    .or_insert(*at_ms);
                *latest = (*latest).max(*at_ms);
                Ok(Applied::Changed)
            }
            Declaration::Apply(spec) => {
                self.may_keep(cluster, spec)?;
                let hide = |it| crate::publish::without_foreign_holder(it, &spec.name.namespace);
                let applied = self.apply_application(spec).map_err(hide)?;
                self.note_declaration(&spec.name, &applied);
                let owners = &mut self.declared.owners;
                Ok(match owners.insert(spec.name.clone(), cluster.clone()) {
                    None if applied == Applied::Unchanged => Applied::Changed,
                    _ => applied,
                })
            }
            Declaration::Delete(app) | Declaration::Release(app)
                if self.declared.owners.get(app) != Some(cluster) =>
            {
                Ok(Applied::Unchanged)
            }
            Declaration::Delete(app) => {
                self.declared.owners.remove(app);
                let applied = self.delete_application(app)?;
                self.note_declaration(app, &applied);
                Ok(applied)
            }
            Declaration::Release(app) => {
                self.declared.owners.remove(app);
                Ok(Applied::Changed)
            }
        }
    }

    /// Checks that a cluster may keep a goal: a new one, its own, or one that it takes over unchanged.
    ///
    /// # Errors
    /// With the application's present source.
    pub fn may_keep(&self, cluster: &Name, spec: &Application) -> Result<(), Refusal> {
        let name = &spec.name;
        if self.declared.owners.get(name) == Some(cluster) {
            return Ok(());
        }
        self.check_unowned(name)?;
        match self.applications.get(name) {
            Some(known) if *known.requested() != *self.with_secret_revisions(spec) => {
                Err(conflict(format!(
                    "{name} is in the mesh with another spec: write the same one to take it over, or choose another name"
                )))
            }
            _ => Ok(()),
        }
    }

    /// A lost cluster keeps nothing from others: its applications must stay operable.
    fn check_unowned(&self, app: &AppName) -> Result<(), Refusal> {
        if let Some((_, transfer)) = self.transfer_by(app) {
            return Err(conflict(format!(
                "{app} holds the movers of {}: weft migrate --cancel ends them",
                transfer.request.slot
            )));
        }
        if self.declared.is_generated(app) {
            return Err(conflict(format!(
                "{app} holds the exported Services of its namespace: change those, or choose another name"
            )));
        }
        match self.declared.owners.get(app) {
            Some(owner) if !self.is_lost(owner) => Err(conflict(format!(
                "{app} is a MeshApplication in cluster {owner}: change or delete it there with kubectl"
            ))),
            _ => Ok(()),
        }
    }

    /// Carries out a user's change of an application, unless a cluster would undo it.
    pub(crate) fn edit(
        &mut self,
        app: &AppName,
        change: impl FnOnce(&mut Self) -> Outcome,
    ) -> Outcome {
        self.check_unowned(app)?;
        let mut applied = change(self)?;
        if applied != Applied::Unchanged {
            self.declared.owners.remove(app);
        } else if self.is_relearning() {
            // A cluster may have yet to hand back another goal.
            applied = Applied::Changed;
        } else {
            return Ok(applied);
        }
        self.note_edit(app);
        Ok(applied)
    }

    fn export(
        &mut self,
        cluster: &Name,
        service: &ServiceName,
        mut export: Option<Export>,
    ) -> Outcome {
        if let Some(export) = &mut export
            && !self.supports(Feature::Multicluster)
        {
            export.clear_multicluster();
        }
        let known = self.declared.export(service, cluster);
        if known == export.as_ref() {
            return Ok(Applied::Unchanged);
        }
        let has_same_spec = known
            .zip(export.as_ref())
            .is_some_and(|(a, b)| a.has_spec_of(b));
        if let Some(export) = &export {
            self.check_export(service, export)?;
        }
        let key = (service, cluster);
        let earlier = self.declared.earlier_policies.remove(service);
        let imported = self.declared.import_policy(service);
        let before = put(&mut self.declared.exports, key, export.map(Arc::new));
        if self.supports(Feature::ImportAddresses) {
            self.declared
                .keep_addresses(service, earlier.iter().flatten().copied().chain(imported));
        }
        if !has_same_spec && let Err(refusal) = self.regenerate(&service.app()) {
            put(&mut self.declared.exports, key, before);
            self.declared
                .keep_addresses(service, earlier.into_iter().flatten());
            return Err(refusal);
        }
        self.number_pods(service);
        self.touch_export(service);
        Ok(Applied::Changed)
    }

    fn check_export(&self, service: &ServiceName, export: &Export) -> Result<(), Refusal> {
        let app = service.app();
        if app != exports_of(&service.namespace) {
            return Err(conflict(format!("{service} is no exported Service's name")));
        }
        if self.applications.contains_key(&app) && !self.declared.is_generated(&app) {
            return Err(conflict(format!(
                "exported Services need the name of application {app}: give that application another"
            )));
        }
        let own = export.pods.iter().filter_map(|pod| pod.ports.as_ref());
        if own.chain([&export.ports]).any(|it| it.len() > MAX_PORTS)
            || export.policies.contains(&PolicyName(Policy::Instance))
        {
            return Err(Refusal::Invalid {
                path: "spec".to_owned(),
                problem: format!(
                    "an exported Service has at most {MAX_PORTS} ports, and no policy instance"
                ),
            });
        }
        export
            .multicluster
            .as_ref()
            .map_or(Ok(()), |it| Ok(it.check()?))
    }

    fn regenerate(&mut self, app: &AppName) -> Outcome {
        let spec = self.declared.generate(app);
        let applied = match spec.services.is_empty() {
            true => self.delete_application(app)?,
            false => self.apply_application(&spec)?,
        };
        self.note_declaration(app, &applied);
        Ok(applied)
    }

    fn touch_export(&mut self, service: &ServiceName) {
        self.touch_service(service, Touch::Backends);
        self.mark(ObjectKey::Service(service.clone()));
    }

    /// Marks the services that a cluster exports, once it is lost or back.
    pub(crate) fn touch_exports(&mut self, cluster: &Name) {
        let services: Vec<_> = self.declared.exported_by(cluster).cloned().collect();
        for service in &services {
            self.touch_export(service);
        }
    }

    /// Drops the declarations of clusters that are not in the mesh. Their applications go on.
    pub(crate) fn prune_declared(&mut self) {
        let Self {
            declared, clusters, ..
        } = self;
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
        for (service, parts) in self.declared.exports.clone() {
            for cluster in parts.keys() {
                if !self.clusters.contains_key(cluster) {
                    // A withdrawal takes no number and no quota, so nothing refuses it.
                    let _ = self.export(cluster, &service, None);
                }
            }
        }
    }

    /// Takes the pods and owners of the present into a restored state: those of a backup are long gone.
    pub(crate) fn restore_declared(&mut self, present: &Declared) {
        self.declared.clients.clone_from(&present.clients);
        self.declared.ingress.clone_from(&present.ingress);
        self.declared.owners.clone_from(&present.owners);
        self.declared
            .owners
            .retain(|app, _| self.applications.contains_key(app));
        for (service, parts) in &mut self.declared.exports {
            for (cluster, export) in parts {
                let present = present
                    .export(service, cluster)
                    .cloned()
                    .unwrap_or_default();
                let export = Arc::make_mut(export);
                (export.pods, export.ingress) = (present.pods, present.ingress);
                export.selection = present.selection;
            }
        }
        self.declared.named_pods = self.declared.named_pods.max(present.named_pods);
        let services: Vec<_> = self.declared.exports.keys().cloned().collect();
        for service in &services {
            self.number_pods(service);
        }
        self.prune_declared();
    }

    /// True if an exported service has a ready pod in a cluster that is not lost.
    fn is_served(&self, service: &ServiceName) -> bool {
        let mut pods = self.declared.pods(service);
        pods.any(|(cluster, pod)| pod.is_ready && !self.is_lost(cluster))
    }

    /// The pods of an exported service as backends.
    ///
    /// Those of a lost cluster keep their flows, because only its agent may be away, and get new ones as a last resort.
    pub fn exported_backends(&self, service: &ServiceName) -> Vec<Backend> {
        let Some(parts) = self.declared.exports.get(service) else {
            return Vec::new();
        };
        let goal = self.goal(service).map(|goal| &goal.ports);
        let is_served = self.is_served(service);
        let mut taken = BTreeSet::new();
        let backend = |(cluster, pod): (&Name, &ExportedPod)| {
            let node = self.clusters.get(cluster)?.nodes.get(&pod.node)?.number;
            let ports = pod.ports.as_ref().unwrap_or(&parts[cluster].ports);
            let mut backend = pod.backend(node);
            if let Some(hostname) = &pod.hostname
                && let Some(numbers) = self.declared.numbers_of(service, cluster, hostname)
                && taken.insert(numbers.instance)
            {
                backend.instance = numbers.instance;
            }
            if is_served && self.is_lost(cluster) {
                backend.state = BackendState::Draining;
            }
            backend.ports = (Some(ports) != goal).then(|| unnamed_ports(ports));
            Some(backend)
        };
        let mut backends: Vec<_> = self.declared.pods(service).filter_map(backend).collect();
        let pods = self.declared.pods(service).map(|(_, pod)| pod);
        let serving = pods.filter(|it| it.is_terminating);
        last_resort(&mut backends, serving.map(|it| it.endpoint.addr6), &[]);
        backends
    }
}
