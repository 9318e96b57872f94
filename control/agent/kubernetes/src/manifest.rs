//! Renders a service as conventional Kubernetes objects: a Deployment, and a Secret for its files and secrets.
//!
//! All instances of a service share one pod template, so that nothing in it names a single one. An instance with claims
//! has a StatefulSet and a template of its own instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use control_model::{
    assignment::{NodeSpread, Run},
    goal::{
        Bytes, Cpu, Protocol, Writers,
        runtime::{ConfigFile, Egress, Probe, ProbeCheck, Restart, StopSignal},
    },
    name::ServiceName,
};
use netmanager_api::cni;
use serde_json::{Map, Value, json};
use weft_identity::fingerprint;

pub(super) use self::{
    additions::{ADDITIONS, Additions},
    check::MISSING_PROGRAM,
    image::login_name,
    older::{OLDER_VERSION_OF, TEMPLATE_HASH, older_name},
    own_image::OwnImage,
    security::{ImageUser, Profile},
    slot::{
        Claim, REQUEST, SLOT, Slot, VOLUME, check_name, claim_name, set_name, slot_secret_name,
    },
};
use self::{security::Security, slot::slot_labels};

mod additions;
mod check;
pub(crate) mod forwarder;
pub(crate) mod host_aliases;
mod image;
pub(crate) mod mover;
mod older;
mod options;
mod own_image;
mod pod_template;
mod security;
mod slot;

/// On a pod or a namespace: its pods get an interface in the mesh.
pub(crate) const ATTACH: &str = "weft.dev/attach";
/// Multus' annotation for the same.
pub(crate) const NETWORKS: &str = "k8s.v1.cni.cncf.io/networks";
/// Names the version of the pod template, on the Deployment and on its pods.
pub(crate) const VERSION: &str = cni::TEMPLATE_VERSION;
/// The annotation that assigns a pod to an instance: `NUMBER@EPOCH`.
pub(crate) const INSTANCE: &str = "weft.dev/instance";
/// Lists the instances on their Deployment: `NUMBER@EPOCH=VERSION`, with commas.
pub(crate) const INSTANCES: &str = "weft.dev/instances";
/// Labels the pods that must not share a node.
const SPREAD_GROUP: &str = "weft.dev/spread-group";
/// Labels the pods that a NetworkPolicy keeps from the cluster's own network.
pub(crate) const EGRESS: &str = "weft.dev/egress";
/// Labels the nodes that the pods of goals must not be scheduled to.
pub const UNATTACHABLE: &str = "weft.dev/unattachable";
/// The `app.kubernetes.io/managed-by` value of Weft's objects.
pub const MANAGER: &str = "weft";
/// The labels that select a service's pods.
pub(crate) const NAME: &str = "app.kubernetes.io/name";
pub(crate) const PART_OF: &str = "app.kubernetes.io/part-of";
pub(crate) const MANAGED_BY: &str = "app.kubernetes.io/managed-by";

/// Time that a terminating pod keeps serving, as during a node drain, so that traffic moves away first. It covers
/// the hand-over of an agent that the same drain evicts.
const WITHDRAWAL_S: u64 = 5;

/// The mechanism that gives a pod its mesh interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Attach {
    /// `weft-cni` is part of the cluster's plugin chain.
    #[default]
    Chained,
    /// Multus attaches this network.
    Multus(String),
}

/// A service's objects, all but the number of replicas.
#[derive(Clone, PartialEq)]
pub(crate) struct Manifest {
    /// Changes with `template`, and with nothing else.
    pub(crate) version: String,
    template: Arc<Value>,
    /// `None` for a version that Weft 0.4 has started.
    additions: Option<Additions>,
    /// For each of [`additions::PROBES`]: true unless a `podTemplate` has replaced its command.
    own_probes: [bool; 3],
    /// Contents of the Secret, base64; none is made for an empty one.
    secret: BTreeMap<String, String>,
    /// The `.dockerconfigjson` of its pull secrets, base64.
    login: Option<String>,
    /// A forwarder's annotation [`forwarder::TARGETS`], which its pods get while they run.
    pub(crate) targets: Option<String>,
    slot: Option<Slot>,
    /// The manifests for root and for a named user, if this one supposes that the image has another.
    alternatives: Option<Arc<[Manifest; 2]>>,
    /// True if it meets the Pod Security Standard `restricted`.
    pub(crate) is_restricted: bool,
    /// The manifest for the other level of Pod Security.
    pub(crate) counterpart: Option<Arc<Manifest>>,
    /// For a check: the manifest of the instance that follows it.
    pub(crate) successor: Option<Arc<Manifest>>,
}

impl fmt::Debug for Manifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Manifest")
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

/// The name of a service's objects. Two applications of one namespace may have services of one name.
pub(crate) fn object_name(service: &ServiceName) -> String {
    /// Pod names add 17 characters and are limited to 63.
    const LONGEST: usize = 46;
    let name = format!("{}-{}", service.application, service.service);
    if name.len() <= LONGEST {
        return name;
    }
    let hash = fingerprint(name.as_bytes());
    let kept = name[..LONGEST - 9].trim_end_matches('-');
    format!("{kept}-{}", &hash[..8])
}

impl Manifest {
    /// As [`Manifest::of`], with the image named by its digest; `None` without a digest that a registry knows.
    pub(crate) fn pinned(
        service: &ServiceName,
        run: &Run,
        attach: &Attach,
        profile: Profile,
    ) -> Result<Option<Self>, String> {
        let pinned = image::pinned(run);
        pinned
            .map(|run| Self::of(service, &run, attach, profile))
            .transpose()
    }

    /// Builds the objects for `run`, or explains why it cannot run as a pod.
    pub(crate) fn of(
        service: &ServiceName,
        run: &Run,
        attach: &Attach,
        profile: Profile,
    ) -> Result<Self, String> {
        let image = run.image.as_ref().ok_or(
            "image: none is set, and a Kubernetes cluster runs images only: name one, or keep \
             the service out by its constraints",
        )?;
        if run.writers == Writers::One {
            return Err(
                "writers: one is not guaranteed by a Kubernetes cluster, where nothing ends a \
                 pod whose node is cut off: keep the service out by its constraints"
                    .to_owned(),
            );
        }
        let runtime = &run.runtime;
        if let Some(signal) = runtime.stop_signal.filter(|it| *it != StopSignal::Term) {
            return Err(format!(
                "stopSignal: {} is not supported on Kubernetes, which uses the image's STOPSIGNAL",
                signal.name()
            ));
        }
        let slot = Slot::of(service, run)?;
        let name = secret_name(service, slot.as_ref());
        let security = Security::of(runtime, profile)?;
        let (mut volumes, mut mounts, mut names) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (number, volume) in runtime.volumes.iter().enumerate() {
            let mut claims = slot.iter().flat_map(|it| &it.claims);
            let (name, kind, source) = match claims.find(|it| it.volume == volume.name) {
                Some(claim) => (
                    format!("claim-{number}"),
                    "persistentVolumeClaim",
                    json!({ "claimName": claim.name }),
                ),
                None => (
                    format!("empty-{number}"),
                    "emptyDir",
                    options::empty_dir(volume),
                ),
            };
            volumes.push(json!({ "name": name, kind: source }));
            mounts.push(json!({ "name": name, "mountPath": volume.mount_path, "readOnly": volume.read_only }));
            names.insert(volume.name.as_str(), name);
        }
        let mut secret = Contents::default();
        for file in &runtime.files {
            mounts.push(secret.file(file));
        }
        let mut env: Vec<Value> = run
            .env
            .iter()
            // These variables differ per instance.
            .filter(|(key, _)| {
                slot.is_some() || !matches!(key.as_str(), "WEFT_INSTANCE" | "WEFT_EPOCH")
            })
            .map(|(key, value)| json!({ "name": key, "value": literal(value) }))
            .collect();
        for used in &runtime.secrets {
            let Some(value) = run.secrets.get(&used.name) else {
                return Err(format!(
                    "secrets: {} has no value: weft secret set, unless an admin has ruled this cluster out",
                    used.name
                ));
            };
            // The pods of all versions read one Secret.
            let revision = used
                .revision
                .map_or_else(String::new, |it| format!(".{it}"));
            let key = secret.value(&format!("{}{revision}", used.name), value.reveal());
            if let Some(variable) = &used.env {
                env.push(json!({
                    "name": variable, "valueFrom": { "secretKeyRef": { "name": name, "key": key } }
                }));
            }
            if let Some(path) = &used.path {
                mounts.push(secret.mount(&key, path, used.mode.unwrap_or(0o400)));
            }
        }
        let group = security.share(&mut secret.items);
        if !runtime.restart.is_always() && security.supposes_user() && group.is_some() {
            return Err("user: none is set, and a Job cannot learn which user is to read its private files: set it to a number".to_owned());
        }
        // A pod with claims has a group whoever its user is.
        let supposes_user = security.supposes_user() && group.is_some() && slot.is_none();
        let mut context = security.container(runtime);
        if supposes_user {
            context["runAsNonRoot"] = json!(true);
        }
        if !secret.items.is_empty() {
            volumes.push(json!({
                "name": "files", "secret": { "secretName": name, "items": secret.items }
            }));
        }
        let mut container = json!({ "name": service.service, "image": image, "env": env });
        let mut put = |key: &str, value: Value| {
            if !is_empty(&value) {
                container[key] = value;
            }
        };
        let command: Vec<_> = run.command.iter().map(|word| literal(word)).collect();
        put("command", json!(command));
        put("args", runtime.args.iter().map(|it| literal(it)).collect());
        put("ports", ports(run));
        put("resources", resources(run));
        put("workingDir", json!(runtime.working_dir));
        put("volumeMounts", json!(mounts));
        put("securityContext", context);
        put("readinessProbe", readiness(run));
        put("livenessProbe", liveness(run));
        put("startupProbe", startup(run));
        let mut grace_s = runtime.stop_grace_ms() / 1_000;
        if !run.ports.is_empty() && run.mover.is_none() {
            put(
                "lifecycle",
                json!({ "preStop": { "sleep": { "seconds": WITHDRAWAL_S } } }),
            );
            grace_s += WITHDRAWAL_S;
        }
        let mut spec = json!({
            "containers": [container],
            "enableServiceLinks": false,
            "hostAliases": host_aliases::of(&run.hosts)?,
            "terminationGracePeriodSeconds": grace_s,
        });
        match runtime.restart {
            Restart::Always => {}
            Restart::OnFailure => spec["restartPolicy"] = json!("OnFailure"),
            Restart::Never => spec["restartPolicy"] = json!("Never"),
        }
        if !volumes.is_empty() {
            spec["volumes"] = json!(volumes);
        }
        if let Some(group) = security
            .file_group()
            .filter(|_| slot.as_ref().is_some_and(|it| !it.claims.is_empty()))
        {
            // By default, each start walks through all files.
            spec["securityContext"] =
                json!({ "fsGroup": group, "fsGroupChangePolicy": "OnRootMismatch" });
        } else if let Some(group) = group {
            spec["securityContext"] = json!({ "fsGroup": group });
        }
        if let Some(field) = run.host_field() {
            return Err(format!(
                "{field} needs a plain host: keep the service out of this cluster by its constraints"
            ));
        }
        options::apply(&mut spec, runtime.options())?;
        let login = image::login(run)?;
        if login.is_some() {
            spec["imagePullSecrets"] = json!([{ "name": login_name(&name) }]);
        }
        let (key, value) = match attach {
            Attach::Chained => (ATTACH, "true"),
            Attach::Multus(network) => (NETWORKS, network.as_str()),
        };
        let mut template = json!({
            "metadata": { "labels": labels(service), "annotations": { key: value } }, "spec": spec
        });
        if runtime.egress == Egress::None {
            template["metadata"]["labels"][EGRESS] = json!("none");
        }
        if let Some(rate) = runtime.limits.egress_bandwidth {
            let key = cni::EGRESS_BANDWIDTH;
            template["metadata"]["annotations"][key] = json!(rate.as_bps().to_string());
        }
        if runtime.reaches_metadata {
            template["metadata"]["annotations"][cni::REACHES_METADATA] = json!("true");
        }
        if let Some(spread) = run.spread {
            keep_apart(&mut template, run, spread);
        }
        if let Some(affinity) = image::node_affinity(run) {
            template["spec"]["affinity"]["nodeAffinity"] = affinity;
        }
        let mut own_probes = [true; 3];
        if let Some(patch) = &runtime.pod_template {
            let own = template["spec"]["containers"][0].clone();
            pod_template::apply(&mut template, patch, &names)?;
            own_probes = additions::PROBES
                .map(|it| template["spec"]["containers"][0][it]["exec"] == own[it]["exec"]);
        }
        if !runtime.restart.is_always() && !template["spec"]["containers"][1].is_null() {
            return Err("podTemplate: a second container would keep the Job from ending: list it under initContainers, with restartPolicy: Always".to_owned());
        }
        let alternatives = match supposes_user {
            true => Some(Arc::new([
                Self::of(service, run, attach, Profile::Standard)?,
                Self::of(service, run, attach, Profile::NamedUser)?,
            ])),
            false => None,
        };
        let version = fingerprint(template.to_string().as_bytes())[..10].to_owned();
        template["metadata"]["annotations"][VERSION] = json!(version);
        Ok(Self {
            version,
            template: Arc::new(template),
            additions: None,
            own_probes,
            secret: secret.data,
            login,
            targets: None,
            slot,
            alternatives,
            is_restricted: profile == Profile::Restricted,
            counterpart: None,
            successor: None,
        })
    }

    /// The manifest for an image that the kubelet refused to run by this one.
    pub(crate) fn for_user(&self, user: ImageUser) -> Option<Self> {
        let [root, named] = self.alternatives.as_deref()?;
        let fitting = match user {
            ImageUser::Root => root,
            ImageUser::Named => named,
        };
        Some(Self {
            counterpart: self.counterpart.clone(),
            ..fitting.clone()
        })
    }

    /// Set if it is for a StatefulSet or a Job, not for a Deployment.
    pub(crate) fn slot(&self) -> Option<&Slot> {
        self.slot.as_ref()
    }

    /// The StatefulSet or Job of its `slot`, with no pod or one.
    pub(crate) fn slot_workload(&self, service: &ServiceName, slot: &Slot, replicas: u8) -> Value {
        let labels = slot_labels(service, slot.instance);
        let instance = format!("{}@{}", slot.instance, slot.epoch);
        let mut template = self.pod_template(service);
        template["metadata"]["labels"][SLOT] = labels[SLOT].clone();
        template["metadata"]["annotations"][INSTANCE] = json!(instance);
        let mut annotations = self.annotations();
        annotations[INSTANCE] = json!(instance);
        let spec = match slot.restart {
            Restart::Always => json!({
                "replicas": replicas,
                "selector": { "matchLabels": labels },
                "serviceName": "",
                // The default never replaces a pod that is not ready.
                "podManagementPolicy": "Parallel",
                "template": template,
            }),
            Restart::Never => {
                json!({ "suspend": replicas == 0, "backoffLimit": 0, "template": template })
            }
            Restart::OnFailure => json!({
                "suspend": replicas == 0,
                "backoffLimit": i32::MAX,
                // The first repeats a deleted pod whatever its exit code, but starts the successor beside it.
                "podReplacementPolicy": if slot.claims.is_empty() { "TerminatingOrFailed" } else { "Failed" },
                "template": template,
            }),
        };
        json!({
            "apiVersion": slot.kind().0,
            "kind": slot.kind().1,
            "metadata": {
                "name": slot.workload_name(service),
                "namespace": service.namespace,
                "labels": labels,
                "annotations": annotations,
            },
            "spec": spec,
        })
    }

    /// The Deployment with so many replicas.
    pub(crate) fn deployment(&self, service: &ServiceName, replicas: usize) -> Value {
        let mut selector = labels(service);
        selector.remove(MANAGED_BY);
        json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {
                "name": object_name(service),
                "namespace": service.namespace,
                "labels": labels(service),
                "annotations": self.annotations(),
            },
            "spec": {
                "paused": false,
                "replicas": replicas,
                "selector": { "matchLabels": selector },
                // New pods first: an old one takes traffic until one is ready.
                "strategy": { "rollingUpdate": { "maxSurge": "100%", "maxUnavailable": 0 } },
                "template": self.pod_template(service),
            },
        })
    }

    pub(crate) fn secret_name(&self, service: &ServiceName) -> String {
        secret_name(service, self.slot.as_ref())
    }

    /// The Secret, owned by the Deployment or StatefulSet with UID `owner`; `None` if it would be empty.
    pub(crate) fn secret(&self, service: &ServiceName, owner: &str) -> Option<Value> {
        let name = self.secret_name(service);
        let secret = || self.owned_secret(service, (&name, owner), json!(self.secret));
        (!self.secret.is_empty()).then(secret)
    }

    /// True for `egress: none`.
    pub(crate) fn is_isolated(&self) -> bool {
        self.template["metadata"]["labels"].get(EGRESS).is_some()
    }

    pub(crate) fn has_login(&self) -> bool {
        self.login.is_some()
    }

    /// The name and manifest of the Secret with its logins, owned like [`Manifest::secret`].
    pub(crate) fn login(&self, service: &ServiceName, owner: &str) -> (String, Value) {
        let name = login_name(&self.secret_name(service));
        let data = json!({ ".dockerconfigjson": self.login });
        let mut secret = self.owned_secret(service, (&name, owner), data);
        secret["type"] = json!("kubernetes.io/dockerconfigjson");
        (name, secret)
    }

    /// All its Secrets, the login first.
    pub(crate) fn secrets(&self, service: &ServiceName, owner: &str) -> Vec<Value> {
        let login = self.has_login().then(|| self.login(service, owner).1);
        login
            .into_iter()
            .chain(self.secret(service, owner))
            .collect()
    }

    fn owned_secret(&self, service: &ServiceName, (name, uid): (&str, &str), data: Value) -> Value {
        let ((version, kind), owner) = match &self.slot {
            Some(slot) => (slot.kind(), slot.workload_name(service)),
            None => (("apps/v1", "Deployment"), object_name(service)),
        };
        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {
                "name": name,
                "namespace": service.namespace,
                "labels": labels(service),
                "ownerReferences": [{ "apiVersion": version, "kind": kind, "name": owner, "uid": uid }],
            },
            "data": data,
        })
    }
}

fn secret_name(service: &ServiceName, slot: Option<&Slot>) -> String {
    slot.map_or_else(
        || object_name(service),
        |it| slot_secret_name(service, (it.instance, it.epoch)),
    )
}

/// The Secret's data, and the mapping of its keys to files.
#[derive(Default)]
struct Contents {
    data: BTreeMap<String, String>,
    items: Vec<Value>,
}

impl Contents {
    fn file(&mut self, file: &ConfigFile) -> Value {
        // New content changes the template, and the new pods wait for their key.
        let key = format!("file-{}", &fingerprint(file.content.as_bytes())[..10]);
        let text = BASE64_STANDARD.encode(&file.content);
        self.data.insert(key.clone(), text);
        self.mount(&key, &file.path, file.mode)
    }

    fn value(&mut self, name: &str, value: &[u8]) -> String {
        let key = format!("secret-{name}");
        self.data.insert(key.clone(), BASE64_STANDARD.encode(value));
        key
    }

    /// Mounts one key at `path` without hiding the rest of the directory.
    fn mount(&mut self, key: &str, path: &str, mode: u32) -> Value {
        let own = format!("{key}-{}", self.items.len());
        self.items
            .push(json!({ "key": key, "path": own, "mode": mode }));
        json!({ "name": "files", "mountPath": path, "subPath": own, "readOnly": true })
    }
}

/// Gives each pod of the template a node of its own. Pods that replace them must be able to start beside them, so the
/// group also depends on the settings that replace instances and that no pod shows.
fn keep_apart(template: &mut Value, run: &Run, spread: NodeSpread) {
    let settings = match run.runtime.has_exclusive_volume() {
        // Each slot has a template of its own, and stops before it is replaced.
        true => String::new(),
        false => json!([template, run.ports, run.runtime, spread]).to_string(),
    };
    template["metadata"]["labels"][SPREAD_GROUP] = json!(fingerprint(settings.as_bytes())[..10]);
    let rule = json!({
        "labelSelector": { "matchLabels": template["metadata"]["labels"] },
        "topologyKey": "kubernetes.io/hostname",
    });
    template["spec"]["affinity"] =
        json!({ "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [rule] } });
}

pub(crate) fn labels(service: &ServiceName) -> Map<String, Value> {
    let label = |key: &str, value: &str| (key.to_owned(), json!(value));
    Map::from_iter([
        label(NAME, service.service.as_str()),
        label(PART_OF, service.application.as_str()),
        label(MANAGED_BY, MANAGER),
    ])
}

/// Escapes text against Kubernetes' expansion of `$(NAME)` and `$$`.
fn literal(text: &str) -> String {
    if text.contains("$(") || text.contains("$$") {
        text.replace('$', "$$")
    } else {
        text.to_owned()
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}

fn ports(run: &Run) -> Value {
    /// The longest name of a container's port.
    const LONGEST: usize = 15;
    // Server-side apply refuses two entries with one number and protocol.
    let mut listed = BTreeSet::new();
    let ports = run.ports.iter();
    let ports = ports.filter(|port| listed.insert((port.target_port, port.protocol)));
    let ports = ports.map(|port| {
        let protocol = match port.protocol {
            Protocol::Tcp => "TCP",
            Protocol::Udp => "UDP",
        };
        let mut shown = json!({ "containerPort": port.target_port, "protocol": protocol });
        if port.name.as_str().len() <= LONGEST
            && !port.name.as_str().contains("--")
            && port.name.as_str().bytes().any(|it| it.is_ascii_lowercase())
        {
            shown["name"] = json!(port.name);
        }
        shown
    });
    ports.collect()
}

/// A quantity has no suffix for bytes.
fn quantity(bytes: Bytes) -> String {
    bytes.to_string().trim_end_matches('B').to_owned()
}

fn resources(run: &Run) -> Value {
    let (requests, limits) = (&run.requests, &run.runtime.limits);
    let amounts = |cpu: Cpu, memory: Bytes| {
        let mut amounts = Map::new();
        if cpu > Cpu::default() {
            amounts.insert("cpu".to_owned(), json!(cpu.to_string()));
        }
        if memory > Bytes::default() {
            amounts.insert("memory".to_owned(), json!(quantity(memory)));
        }
        amounts
    };
    let mut asked = amounts(requests.cpu, requests.memory);
    if requests.disk > Bytes::default() {
        asked.insert(
            "ephemeral-storage".to_owned(),
            json!(quantity(requests.disk)),
        );
    }
    // The memory limit defaults to the request.
    let memory = Some(limits.memory).filter(|it| *it > Bytes::default());
    let mut most = amounts(limits.cpu, memory.unwrap_or(requests.memory));
    if run.runtime.uncapped_memory {
        most.remove("memory");
    }
    if requests.gpus > 0 {
        most.insert(
            "nvidia.com/gpu".to_owned(),
            json!(requests.gpus.to_string()),
        );
    }
    let mut resources = Map::new();
    for (key, amounts) in [("requests", asked), ("limits", most)] {
        if !amounts.is_empty() {
            resources.insert(key.to_owned(), amounts.into());
        }
    }
    resources.into()
}

/// Without a probe of its own an instance is ready when it listens.
fn readiness(run: &Run) -> Value {
    if run.runtime.readiness.is_some() {
        return probe(run.runtime.readiness.as_ref());
    }
    let mut tcp = run.ports.iter().filter(|it| it.protocol == Protocol::Tcp);
    let tcp = tcp.find(|it| !run.runtime.unprobed_ports.contains(&it.target_port));
    tcp.map_or(
        Value::Null,
        |port| json!({ "tcpSocket": { "port": port.target_port }, "periodSeconds": 1 }),
    )
}

/// Kubernetes allows a liveness probe no `successThreshold` but 1.
fn liveness(run: &Run) -> Value {
    let mut shown = probe(run.runtime.liveness.as_ref());
    if let Some(threshold) = shown.get_mut("successThreshold") {
        *threshold = json!(1);
    }
    shown
}

/// The startup probe, which suspends liveness checks until the instance first answers.
fn startup(run: &Run) -> Value {
    const PERIOD_S: u32 = 2;
    let runtime = &run.runtime;
    let (Some(liveness), Some(seconds)) = (&runtime.liveness, runtime.startup_s) else {
        return Value::Null;
    };
    let mut startup = check(&liveness.check);
    startup["periodSeconds"] = json!(PERIOD_S);
    startup["timeoutSeconds"] = json!(liveness.timeout_s);
    startup["failureThreshold"] = json!(seconds.div_ceil(PERIOD_S).max(1));
    startup
}

fn probe(probe: Option<&Probe>) -> Value {
    let Some(probe) = probe else {
        return Value::Null;
    };
    let mut shown = check(&probe.check);
    for (key, value) in [
        ("initialDelaySeconds", probe.initial_delay_s),
        ("periodSeconds", probe.period_s),
        ("timeoutSeconds", probe.timeout_s),
        ("failureThreshold", probe.failure_threshold),
        ("successThreshold", probe.success_threshold),
    ] {
        shown[key] = json!(value);
    }
    shown
}

fn check(check: &ProbeCheck) -> Value {
    match check {
        ProbeCheck::Http {
            path,
            port,
            headers,
        } => {
            let mut get = json!({ "path": path, "port": port });
            if !headers.is_empty() {
                let header = |(name, value): &(_, _)| json!({ "name": name, "value": value });
                get["httpHeaders"] = headers.iter().map(header).collect();
            }
            json!({ "httpGet": get })
        }
        ProbeCheck::Grpc { port, service } => {
            json!({ "grpc": { "port": port, "service": service } })
        }
        ProbeCheck::Tcp { port } => json!({ "tcpSocket": { "port": port } }),
        ProbeCheck::Exec { command } => json!({ "exec": { "command": command } }),
    }
}

#[cfg(test)]
pub(crate) mod tests;
