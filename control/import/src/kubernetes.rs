//! Kubernetes manifests. All objects form one application, whose services also run on plain hosts.

use std::collections::{BTreeMap, BTreeSet};

use control_model::name::Name;

use self::{
    claims::{Store, StoreUse},
    settings::Setting,
};
pub(crate) use self::{
    objects::{Object, Objects},
    workload::Workload,
};
use crate::{
    draft::{Converted, Draft},
    field::{Field, Unread},
    input::{Deployed, Input, Options},
    names::{UNNAMED, label},
    report::Report,
};

mod api;
mod claims;
mod codeco;
mod container;
mod data;
mod downward;
mod environment;
mod ingress;
mod init;
mod objects;
mod peers;
mod pod;
mod qonnect;
mod security;
mod services;
mod settings;
mod sidecars;
mod volumes;
mod workload;

const UNREAD: Unread = Unread {
    inert: "labels status uid resourceVersion generation creationTimestamp managedFields ownerReferences selfLink revisionHistoryLimit terminationMessagePath terminationMessagePolicy appProtocol immutable ttlSecondsAfterFinished channelName chanelName",
    reasons: &[
        (
            "annotations",
            "no controller of Kubernetes reads them here; podTemplate sets a pod's, on Kubernetes only",
        ),
        (
            "serviceAccount serviceAccountName automountServiceAccountToken",
            "instances get no access to a Kubernetes API; podTemplate sets an account, on Kubernetes only",
        ),
        (
            "runAsNonRoot",
            "without runAsUser, the image's user applies unchecked: set runAsUser",
        ),
        (
            "affinity tolerations topologySpreadConstraints schedulerName",
            "Weft places instances: use constraints, nodeSelector and spread in the goal file",
        ),
        (
            "priorityClassName",
            "priority applies to the whole application: set spec.priority in the goal file",
        ),
        (
            "imagePullPolicy",
            "each version of a service is pinned to one digest: weft restart deploys a tag that you pushed again",
        ),
        (
            "hostIPC shareProcessNamespace",
            "a container shares neither memory nor processes with another: run programs that need that in one container",
        ),
        (
            "dnsConfig dnsPolicy",
            "an instance resolves the application's services, and other names as its node does: set name servers on the hosts, or name single hosts in hostAliases",
        ),
        (
            "subdomain",
            "the files have no such Service: pass the headless Service too",
        ),
        (
            "clusterIP clusterIPs loadBalancerIP",
            "the mesh assigns addresses: call the service by name",
        ),
        (
            "sizeLimit",
            "scratch space is on the node's disk, without a limit: an emptyDir with medium: Memory has one",
        ),
        (
            "defaultMode mode",
            "with an fsGroup, a secret's file has Weft's default mode: set secrets[].mode in the goal file for another",
        ),
        ("behavior", "Weft's autoscaler has fixed scaling rates"),
        (
            "nwlatency nwbandwidth",
            "Weft has such limits per link: use maxDelay and minBandwidth of a channel",
        ),
        (
            "serviceClass",
            "Weft accounts for bandwidth in placement, but does not prioritise traffic",
        ),
        (
            "appFailureTolerance",
            "every service fails over: set replicas and spread in the goal file for more",
        ),
    ],
};

/// One application in the making, and the objects that it draws on.
pub(crate) struct Manifests<'a> {
    pub(crate) objects: &'a Objects<'a>,
    pub(crate) draft: Draft<'a>,
    /// The namespace in the host names that callers use.
    namespace: String,
    /// The service that each Kubernetes Service became part of.
    pub(crate) hosts: BTreeMap<&'a str, Name>,
    /// The declared port for each port of a Service, by its number and by its name.
    service_ports: BTreeMap<(&'a str, &'a str), u16>,
    /// The headless Services, with each service that they select. The value is true if they list unready pods.
    headless: BTreeMap<(&'a str, Name), bool>,
    deployed: Deployed,
    written_claims: BTreeSet<&'a str>,
    stores: BTreeMap<Store<'a>, Vec<StoreUse<'a>>>,
    settings: Vec<Setting<'a>>,
}

pub(crate) fn read(inputs: &[Input], options: &Options, report: &Report) -> Option<Vec<Converted>> {
    let trees = objects::parse(inputs, report)?;
    let objects = Objects::new(&trees, report);
    let mut workloads: Vec<_> = objects.iter().filter_map(Workload::of).collect();
    let mut applications = Vec::new();
    for object in objects.of_kind(codeco::KIND) {
        applications.extend(codeco::read(
            &objects,
            object,
            std::mem::take(&mut workloads),
            options,
        ));
    }
    let qonnect = objects.iter().find(|it| qonnect::is_application(it));
    if let Some(object) = qonnect {
        applications.extend(qonnect::read(&objects, object, &workloads, options));
    } else if let Some(first) = workloads.first() {
        // Standard input has no path to name it after.
        let keys = ["app.kubernetes.io/instance", "app.kubernetes.io/part-of"];
        let labelled = keys
            .iter()
            .find_map(|key| first.object.label(key).or(first.labels.get(key).copied()));
        let name = options
            .path
            .is_none()
            .then(|| labelled.unwrap_or(first.name));
        applications.extend(Manifests::new(
            &objects,
            first.source,
            name,
            &workloads,
            options,
        ));
    }
    if qonnect.is_none() {
        applications.iter_mut().for_each(Manifests::routes);
    }
    if applications.is_empty() {
        for object in objects.of_kind("CronJob") {
            object.take().refuse(objects::NO_SCHEDULES);
        }
    }
    objects.sweep(&UNREAD);
    Some(
        applications
            .into_iter()
            .map(|it| it.draft.finish())
            .collect(),
    )
}

impl<'a> Manifests<'a> {
    /// Converts the workloads, and the objects that refer to them.
    pub(crate) fn new(
        objects: &'a Objects<'a>,
        source: Field<'a>,
        name: Option<&str>,
        workloads: &[Workload<'a>],
        options: &Options,
    ) -> Option<Self> {
        let namespace = workloads.iter().find_map(|it| it.object.namespace);
        let Some(name) = options.application(namespace, name) else {
            source.refuse(UNNAMED);
            return None;
        };
        let namespace = namespace.map_or(name.namespace.clone(), label).to_string();
        let mut draft = Draft::new(name, source);
        draft.goal.domain = Some(format!("{namespace}.svc.cluster.local"));
        let mut manifests = Self {
            objects,
            draft,
            namespace,
            hosts: BTreeMap::new(),
            service_ports: BTreeMap::new(),
            headless: BTreeMap::new(),
            deployed: options.deployed.clone(),
            written_claims: workloads.iter().flat_map(volumes::written_claims).collect(),
            stores: BTreeMap::new(),
            settings: Vec::new(),
        };
        let selections = services::select(objects, workloads);
        for workload in workloads {
            manifests.workload(workload, selections.name_of(workload));
        }
        manifests.services(&selections);
        manifests.share_stores();
        for workload in workloads {
            manifests.finish(workload, &selections.name_of(workload));
        }
        manifests.check_names();
        manifests.check_interfaces();
        manifests.check_brokers();
        manifests.check_api_settings();
        Some(manifests)
    }
}
