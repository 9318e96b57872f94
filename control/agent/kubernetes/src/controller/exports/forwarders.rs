//! The forwarders of an annotated Service that is an `ExternalName`, or has bare addresses in its EndpointSlices.
//!
//! ```text
//!  the user's Service <--owned by-- Service NAME-weft-forwarder <--owned by-- Deployment NAME-weft-forwarder
//! ```
//!
//! Kubernetes writes the slices of the second Service, whose pods become the backends of the first.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    assignment::Run,
    declared::Export,
    goal::external::{ALLOW, External, Forwarding, MAX_ADDRESSES, Sharing, Targets},
    goal::{Port, fleet::stable_hash},
    name::ServiceName,
};
use ipnet::IpNet;
use k8s_openapi::api::apps::v1::Deployment;
use serde_json::{Value, json};
use weft_agent_driver::kubernetes_config::KubernetesConfig;

use super::{CachedService, CachedSlice, Services, spec::Backends};
use crate::{
    api::writes::{Kind, Object, Op, Write},
    cluster::{
        attach::{PodInventory, SETTLE},
        observed::Mirror,
    },
    manifest::{
        Additions, Attach, MANAGED_BY, MANAGER, Manifest, OwnImage, Profile,
        forwarder::{self, TARGETS},
        login_name,
    },
    metadata::annotation,
};

/// The label of these objects; its value is the user's Service.
pub(crate) const FORWARDER_OF: &str = "weft.dev/forwarder-of";
/// The annotation with the hash of an object's spec as it was applied.
pub(super) const SPEC_HASH: &str = "weft.dev/spec-hash";
const REPLICAS: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Forwarders {
    pub(crate) deployments: Mirror<String>,
    /// `None` under an old chart.
    image: Option<OwnImage>,
    attach: Attach,
    additions: Additions,
    /// `accepts.external`.
    allowed: Option<Vec<IpNet>>,
    /// `None` until a lead has sent them.
    pub(crate) mesh: Option<Vec<IpNet>>,
}

/// The hash of a Deployment's spec, by `NAMESPACE/NAME`.
pub(crate) fn deployment(it: &Deployment) -> (String, String) {
    let hash = annotation(&it.metadata, SPEC_HASH).unwrap_or_default();
    (
        Object::of(Kind::Deployment, &it.metadata).key(),
        hash.to_owned(),
    )
}

pub(super) fn name(service: &str) -> String {
    match service.get(..40) {
        Some(start) => format!("{start}{:08x}-weft-forwarder", stable_hash(service) as u32),
        None => format!("{service}-weft-forwarder"),
    }
}

impl CachedService {
    /// Its target outside the mesh, and its ports as that has them.
    fn target(&self, slices: &[&CachedSlice]) -> Option<(External, Vec<Port>)> {
        self.annotated_export.as_ref()?;
        let (target, ports) = match &self.backends {
            Backends::ExternalName(name) => {
                // As in Kubernetes, `targetPort` has no meaning here.
                let direct = |it: &(_, Port)| Port {
                    target_port: it.1.port,
                    ..it.1.clone()
                };
                (
                    External::Name(name.clone()),
                    self.ports.iter().map(direct).collect(),
                )
            }
            Backends::Manual if slices.iter().all(|it| it.pods.is_empty()) => {
                let ports = self.ports_of(slices.iter().find(|it| !it.bare_addresses.is_empty())?);
                let alike = slices.iter().filter(|it| self.ports_of(it) == ports);
                let addresses =
                    BTreeSet::from_iter(alike.flat_map(|it| it.bare_addresses.iter().copied()));
                (
                    External::Addresses(addresses.into_iter().take(MAX_ADDRESSES).collect()),
                    ports,
                )
            }
            _ => return None,
        };
        Some((target, ports)).filter(|it| !it.1.is_empty())
    }
}

impl Services {
    /// A Service's target and ports. Forwarders stay while its slices have no ready address, and so do their connections.
    pub(super) fn target(
        &self,
        service: &CachedService,
        slices: &[&CachedSlice],
    ) -> Option<(External, Vec<Port>)> {
        service.target(slices).or_else(|| {
            let is_manual =
                service.annotated_export.is_some() && matches!(service.backends, Backends::Manual);
            if !is_manual || slices.iter().any(|it| !it.pods.is_empty()) {
                return None;
            }
            let Object {
                namespace,
                name: owner,
                ..
            } = &service.object;
            let own = self
                .services
                .known
                .get(&format!("{namespace}/{}", name(owner)));
            let ports = &own
                .filter(|it| it.forwarder_of.as_ref() == Some(owner))?
                .ports;
            Some((
                External::Addresses(Vec::new()),
                ports.iter().map(|it| it.1.clone()).collect(),
            ))
        })
    }

    /// Keeps the forwarders of a Service as its target wants them, and warns while none is ready.
    pub(super) fn forward(
        &self,
        service: &CachedService,
        (target, ports): (External, Vec<Port>),
        own_slices: &[&CachedSlice],
        residents: &PodInventory,
    ) -> Vec<Write> {
        let (settings, owner) = (&self.forwarders, &service.object);
        let warn = |note: &str| owner.write(Op::Warn("NoForwarder", note.to_owned()));
        if settings.allowed.as_ref().is_some_and(Vec::is_empty) {
            return vec![warn(
                "the cluster's operator allows no target outside the mesh: add a range to the chart's accepts.external",
            )];
        }
        let object = |kind| Object {
            kind,
            namespace: owner.namespace.clone(),
            name: name(&owner.name),
            uid: String::new(),
        };
        let mut writes = Vec::new();
        let pods = || own_slices.iter().flat_map(|it| &it.pods);
        let ready = BTreeSet::from_iter(pods().filter(|it| it.1).map(|it| &it.0)).len();
        if ready == 0 {
            let note = match settings.mesh.as_ref().and(settings.image.as_ref()) {
                Some(_) => format!(
                    "no forwarder reaches its target: see kubectl logs deployment/{}",
                    name(&owner.name)
                ),
                None => {
                    "its forwarders need a lead and a chart of 0.5.0 or later: see weft diagnose"
                        .to_owned()
                }
            };
            writes.push(warn(&note).after(3 * SETTLE));
        }
        // A new pod needs its targets while no lead answers too.
        let sharing = service
            .annotated_export
            .as_ref()
            .map(|it| Sharing::of(&it.policies))
            .unwrap_or_default();
        let targets = Targets {
            target: target.clone(),
            sharing,
        }
        .text();
        let own = pods().filter_map(|it| residents.pods.get(&it.0));
        let outdated = own.filter(|it| {
            it.object.namespace == owner.namespace && it.targets.as_ref() != Some(&targets)
        });
        let patch = Op::Metadata(json!({ "annotations": { TARGETS: targets } }));
        let outdated = BTreeSet::from_iter(outdated.map(|it| &it.object));
        writes.extend(outdated.into_iter().map(|it| it.write(patch.clone())));
        let (Some(mesh), Some(image)) = (&settings.mesh, &settings.image) else {
            return writes;
        };
        let selector = json!({ FORWARDER_OF: owner.name });
        let named = ports.iter().filter_map(|port| {
            let (name, _) = service.ports.iter().find(|it| it.1.name == port.name)?;
            let protocol = format!("{:?}", port.protocol).to_uppercase();
            Some(json!({ "name": name, "protocol": protocol, "port": port.port, "targetPort": port.target_port }))
        });
        let spec =
            json!({ "clusterIP": "None", "selector": selector, "ports": Vec::from_iter(named) });
        let known = self.services.known.get(&object(Kind::Service).key());
        let known = known.filter(|it| it.forwarder_of.as_ref() == Some(&owner.name));
        let hash = known.map(|it| &it.spec_hash);
        writes.extend(apply(
            (&object(Kind::Service), owner),
            (&selector, spec),
            "",
            hash,
        ));
        let Some(known) = known.filter(|_| settings.deployments.is_complete) else {
            return writes;
        };
        let order = Forwarding::new(target, &ports, &BTreeSet::new(), mesh.clone());
        let deployment = object(Kind::Deployment);
        let login = Object {
            name: login_name(&deployment.name),
            ..object(Kind::Secret)
        };
        let (template, data) =
            match settings.template(&order, (ports, image), (&selector, &login.name)) {
                Ok(made) => made,
                Err(problem) => return vec![warn(&problem)],
            };
        // No Secret is watched, so it is written for as long as a pod may need it.
        if let Some(data) = data.filter(|_| ready < REPLICAS || pods().any(|it| !it.1)) {
            let mut secret = owned((&login, &known.object), &selector);
            secret["type"] = json!("kubernetes.io/dockerconfigjson");
            secret["data"] = json!({ ".dockerconfigjson": data });
            writes.push(login.write(Op::Apply(secret)));
        }
        let spec = json!({ "replicas": REPLICAS, "selector": { "matchLabels": selector }, "template": template });
        let ranges = format!("{:016x}:", stable_hash(&format!("{:?}", settings.allowed)));
        let hash = settings.deployments.known.get(&deployment.key());
        writes.extend(apply(
            (&deployment, &known.object),
            (&selector, spec),
            &ranges,
            hash,
        ));
        writes
    }

    /// Deletes the forwarders of the Services that are not among `exports`, or have no target any more.
    pub(super) fn remove_forwarders(&self, exports: &BTreeMap<ServiceName, Export>) -> Vec<Write> {
        let is_forbidden = self.forwarders.allowed.as_ref().is_some_and(Vec::is_empty);
        let unwanted = self.services.known.values().filter(|it| {
            let Some(owner) = &it.forwarder_of else {
                return false;
            };
            let namespace = &it.object.namespace;
            let slices = self.slices.known.values();
            let slices = Vec::from_iter(
                slices.filter(|it| it.service == *owner && it.object.namespace == *namespace),
            );
            let owner = self.services.known.get(&format!("{namespace}/{owner}"));
            let owner = owner.filter(|it| it.name().is_some_and(|it| exports.contains_key(&it)));
            is_forbidden || owner.and_then(|it| self.target(it, &slices)).is_none()
        });
        // A controller may be replacing the slices.
        unwanted
            .map(|it| it.object.write(Op::Delete).after(SETTLE))
            .collect()
    }
}

/// An object without content that ends with the Service `owner`.
fn owned((object, owner): (&Object, &Object), labels: &Value) -> Value {
    let resource = object.kind.resource();
    let mut manifest = json!({ "apiVersion": resource.api_version, "kind": resource.kind, "metadata": {
        "name": object.name, "labels": labels,
        "ownerReferences": [{ "apiVersion": "v1", "kind": "Service", "name": owner.name, "uid": owner.uid }],
    }});
    manifest["metadata"]["labels"][MANAGED_BY] = json!(MANAGER);
    manifest
}

/// The write that gives an object its spec, unless `known` is the hash of that. A Deployment's hash begins with that of
/// the operator's `ranges` and a colon, except if 0.5.0 wrote it.
fn apply(
    (object, owner): (&Object, &Object),
    (labels, mut spec): (&Value, Value),
    ranges: &str,
    known: Option<&String>,
) -> Option<Write> {
    let hash = format!(
        "{ranges}{:016x}",
        stable_hash(&format!("{spec}{}", owner.uid))
    );
    if object.kind == Kind::Deployment {
        // Pods with wider ranges must end even if their successors never get ready.
        let has_other_ranges = known.is_some_and(|it| it.contains(':') && !it.starts_with(ranges));
        spec["strategy"] = json!({ "rollingUpdate": { "maxUnavailable": if has_other_ranges { REPLICAS } else { 0 } } });
    }
    let mut manifest = owned((object, owner), labels);
    manifest["metadata"]["annotations"] = json!({ SPEC_HASH: hash });
    manifest["spec"] = spec;
    (known != Some(&hash)).then(|| object.write(Op::Apply(manifest)))
}

impl Forwarders {
    pub(crate) fn new(config: &KubernetesConfig) -> Self {
        Self {
            image: OwnImage::of_agent().ok(),
            attach: config
                .network
                .clone()
                .map_or(Attach::Chained, Attach::Multus),
            additions: Additions(Arc::new(config.node_selector.clone())),
            allowed: config.external.clone(),
            ..Self::default()
        }
    }

    /// The pods of a goal's forwarders under other labels, and the content of the Secret `login` if they need one.
    fn template(
        &self,
        order: &Forwarding,
        (ports, image): (Vec<Port>, &OwnImage),
        (labels, login): (&Value, &str),
    ) -> Result<(Value, Option<String>), String> {
        let mut run = Run {
            command: order.command(),
            ports,
            ..Run::default()
        };
        let ranges = self.allowed.iter().flatten();
        run.command
            .extend(ranges.flat_map(|it| [ALLOW.to_owned(), it.to_string()]));
        run.runtime.readiness = Some(Forwarding::probe());
        // Of this name, only the container's remains.
        let service: ServiceName = "weft/weft/forwarder".parse().expect("it has three labels");
        let run = forwarder::adapt(&run, &service, image)?;
        let mut manifest = Manifest::of(&service, &run, &self.attach, Profile::Restricted)?;
        manifest.set_additions(Some(self.additions.clone()));
        let (mut template, data) = manifest.into_template(&service, labels, login);
        let spec = &mut template["spec"];
        spec["containers"][0]["resources"] =
            json!({ "requests": { "cpu": "10m", "memory": "32Mi" } });
        spec["topologySpreadConstraints"] = json!([{ "maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": { "matchLabels": labels } }]);
        Ok((template, data))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::{
        super::{service, slice},
        *,
    };
    use crate::cluster::attach::PodFacts;

    /// The writes for Service shop/db, one of whose forwarders runs.
    fn writes(image: OwnImage, target: External, hash: Option<&str>) -> BTreeMap<Kind, Value> {
        let mut all = Services::default();
        (all.forwarders.image, all.forwarders.mesh) = (Some(image), Some(Vec::new()));
        all.forwarders.deployments.is_complete = true;
        let key = "shop/db-weft-forwarder".to_owned();
        (all.forwarders.deployments.known).extend(hash.map(|it| (key, it.to_owned())));
        let own = json!({ "metadata": { "namespace": "shop", "name": name("db"), "labels": { FORWARDER_OF: "db", MANAGED_BY: MANAGER } },
            "spec": { "ports": [{ "port": 80 }] } });
        all.services
            .known
            .extend([service(&from_value(own).unwrap())]);
        let user = json!({ "metadata": { "namespace": "shop", "name": "db", "annotations": { "weft.dev/policies": "balanced" } },
            "spec": { "ports": [{ "port": 80 }] } });
        let (_, user) = service(&from_value(user).unwrap());
        let pods = json!({ "metadata": {}, "addressType": "IPv4", "endpoints": [{ "addresses": [], "targetRef": { "uid": "u" } }] });
        let (_, pods) = slice(&from_value(pods).unwrap());
        let pod = json!({ "metadata": { "namespace": "shop", "name": "p", "uid": "u" } });
        let mut residents = PodInventory::default();
        residents.pods.insert(
            "u".to_owned(),
            Arc::new(PodFacts::of(&from_value(pod).unwrap())),
        );
        let (none, ports) = all.target(&user, &[]).unwrap();
        assert_eq!(none, addresses(0), "the forwarders outlast its slices");
        let writes = all.forward(&user, (target.clone(), ports.clone()), &[&pods], &residents);
        all.forwarders.mesh = None;
        let without_leads = all.forward(&user, (target, ports), &[&pods], &residents);
        assert!(without_leads.iter().any(|it| it.object.kind == Kind::Pod));
        let contents = writes.into_iter().filter_map(|it| match it.op {
            Op::Apply(content) | Op::Metadata(content) => Some((it.object.kind, content)),
            _ => None,
        });
        contents.collect()
    }

    fn image(logins: &std::path::Path) -> OwnImage {
        OwnImage {
            name: "registry.example/weft:1".to_owned(),
            logins: logins.to_owned(),
        }
    }

    fn addresses(count: u8) -> External {
        External::Addresses((1..=count).map(|it| [192, 0, 2, it].into()).collect())
    }

    #[test]
    fn another_address_reaches_the_running_pods_and_replaces_none() {
        let none = tempfile::tempdir().unwrap();
        let first = writes(
            image(none.path()),
            addresses(1),
            Some("of-the-last-release"),
        );
        let deployment = &first[&Kind::Deployment];
        assert_eq!(
            deployment["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"],
            0
        );
        let hash = deployment["metadata"]["annotations"][SPEC_HASH].as_str();
        let second = writes(image(none.path()), addresses(2), hash);
        assert!(!second.contains_key(&Kind::Deployment) && !second.contains_key(&Kind::Secret));
        assert_eq!(
            second[&Kind::Pod]["annotations"][TARGETS],
            r#"{"target":{"addresses":["192.0.2.1","192.0.2.2"]},"sharing":"in_turn"}"#
        );
    }

    #[test]
    fn its_pods_are_placed_like_a_goals_and_get_only_the_login_for_their_image() {
        let logins = tempfile::tempdir().unwrap();
        let auths = json!({ "auths": { "https://registry.example/v1/": { "auth": "own" }, "other.example": { "auth": "other" } } });
        // The chart's first Secret is missing.
        std::fs::write(logins.path().join("1.json"), auths.to_string()).unwrap();
        let all = writes(image(logins.path()), addresses(1), None);
        let (template, secret) = (
            &all[&Kind::Deployment]["spec"]["template"],
            &all[&Kind::Secret],
        );
        assert_eq!(
            template["metadata"]["labels"],
            json!({ FORWARDER_OF: "db" })
        );
        assert!(
            template["spec"]["affinity"]
                .to_string()
                .contains("kubernetes.io/os")
        );
        assert_eq!(
            template["spec"]["imagePullSecrets"][0]["name"],
            secret["metadata"]["name"]
        );
        let secret: k8s_openapi::api::core::v1::Secret = from_value(secret.clone()).unwrap();
        let config: Value =
            serde_json::from_slice(&secret.data.unwrap()[".dockerconfigjson"].0).unwrap();
        assert_eq!(
            config,
            json!({ "auths": { "https://registry.example/v1/": { "auth": "own" } } })
        );
    }

    #[test]
    fn an_external_name_is_absolute() {
        let spec = from_value(json!({ "type": "ExternalName", "externalName": "db" })).unwrap();
        assert!(matches!(Backends::of(&spec), Backends::ExternalName(it) if it == "db."));
    }
}
