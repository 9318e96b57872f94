//! The DNS names of VIPs. Each is a headless Service whose EndpointSlice holds the VIP, so the cluster's DNS answers it,
//! and an Ingress can name it.
//!
//! A name stays with its holder for as long as that wants it. The objects' labels say who that is, also to the next agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use control_api::declared::{Addresses, GoalPhase, Names};
use control_model::{
    declared::{Export, Vip},
    name::{Name, ServiceName},
};
use serde_json::{Value, json};
use weft_agent_driver::declared::Answers;

use super::{NAME_FROM, NAME_OF, NamePort, SERVICE_NAME, Services};
use crate::{
    api::writes::{Kind, Object, Op, Write},
    cluster::namespaces::OpenNamespaces,
    manifest::{MANAGED_BY, MANAGER},
};

const IMPORT: &str = "import.";
const GOAL: &str = "goal.";
/// The address types of slices, and the ends of their names.
const FAMILIES: [(&str, &str); 2] = [("IPv4", "-weft-ipv4"), ("IPv6", "-weft-ipv6")];
/// The objects of a holder that is gone are deleted within this time.
const HAND_OVER: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct DnsName {
    /// Without a UID if it is a goal that has no object here.
    owner: Object,
    /// The owner's, or that of a goal's callers.
    namespace: String,
    name: String,
    /// One, or those of the ready replicas.
    vips: Vec<Vip>,
    ports: Vec<NamePort>,
    has_ipv6: bool,
}

impl DnsName {
    fn object(&self, kind: Kind, suffix: &str) -> Object {
        Object {
            kind,
            name: self.name.replace('_', "-") + suffix,
            namespace: self.namespace.clone(),
            uid: String::new(),
        }
    }

    /// The lowest gets a name that nobody holds.
    fn rank(&self) -> (bool, bool) {
        let is_goal = self.owner.kind == Kind::MeshApplication;
        (self.owner.namespace != self.namespace, is_goal)
    }
}

/// The names of imports and of MeshApplications' services.
#[derive(Debug, Default)]
pub(crate) struct OtherNames {
    wanted: Vec<DnsName>,
    /// The applications that no lead has answered.
    unanswered: Vec<Object>,
    awaits_imports: bool,
    /// While no lead has listed the names of all goals: those whose objects are here.
    only_of: Option<Vec<Object>>,
}

impl OtherNames {
    pub(crate) fn of<'a>(
        applications: impl Iterator<Item = &'a Object>,
        answers: &Answers,
        open: &OpenNamespaces,
    ) -> Self {
        let mut names = Self {
            awaits_imports: answers.imports.is_none(),
            ..Self::default()
        };
        let applications = Vec::from_iter(
            applications
                .filter(|it| open.contains(&it.namespace))
                .cloned(),
        );
        for owner in &applications {
            let state = owner
                .key()
                .parse()
                .ok()
                .and_then(|it| answers.goals.get(&it));
            // Leads that have not taken the application know nothing of its names, and its instances may still run.
            let state = state.filter(|it| {
                let is_open = matches!(it.phase, GoalPhase::Progressing | GoalPhase::Refused);
                !is_open || it.wanted > 0 || !it.granted.is_empty()
            });
            names
                .unanswered
                .extend(state.is_none().then(|| owner.clone()));
            let state = state.filter(|_| answers.names.is_none());
            for (service, (ports, vips)) in state.iter().flat_map(|it| &it.granted) {
                names.wanted.extend(vips.iter().map(|vip| DnsName {
                    owner: owner.clone(),
                    namespace: owner.namespace.clone(),
                    name: format!("{}-{service}-{}", owner.name, vip.policy),
                    vips: vec![vip.clone()],
                    ports: NamePort::of_goal(ports),
                    has_ipv6: false,
                }));
            }
        }
        match &answers.names {
            Some(all) => names.wanted.extend(of_goals(all, &applications, open)),
            None => names.only_of = Some(applications),
        }
        for (service, import) in answers.imports.iter().flatten() {
            let (namespace, name) = (service.namespace.to_string(), service.service.to_string());
            if open.contains(&namespace) && !import.spec.is_headless {
                names.wanted.push(DnsName {
                    name: format!("{name}-clusterset"),
                    namespace: namespace.clone(),
                    owner: Object {
                        kind: Kind::ServiceImport,
                        namespace,
                        name,
                        uid: String::new(),
                    },
                    vips: vec![import.vip.clone()],
                    ports: NamePort::of_import(&import.spec.ports),
                    has_ipv6: import.spec.has_ipv6,
                });
            }
        }
        names
    }

    /// True for the name of a goal without an object here, while no lead has said whether it is still wanted.
    fn awaits_name(&self, namespace: &str, of: &str) -> bool {
        let is_own = |it: &Object| it.namespace == namespace && name_of(it) == of;
        of.starts_with(GOAL)
            && self
                .only_of
                .as_ref()
                .is_some_and(|it| !it.iter().any(is_own))
    }

    /// Keeps the names of all goals, because the MeshApplications are not listed yet.
    pub(crate) fn keep_goals(&mut self) {
        self.only_of = Some(Vec::new());
    }

    /// Lets the names of imports go in a cluster that has none.
    pub(crate) fn forget_imports(&mut self) {
        self.awaits_imports = false;
    }
}

/// The names of granted services: in their own namespace if the cluster has opened that, and otherwise in their callers'.
fn of_goals(all: &Names, applications: &[Object], open: &OpenNamespaces) -> Vec<DnsName> {
    let objects = BTreeMap::from_iter(applications.iter().map(|it| (it.key(), it)));
    let mut names = Vec::new();
    for (service, granted) in &all.services {
        let is_open = |it: &&Name| open.contains(it.as_str());
        let own = Some(&service.namespace).filter(is_open);
        let callers = granted
            .namespaces
            .iter()
            .filter(|it| own.is_none() && is_open(it));
        for namespace in own.into_iter().chain(callers) {
            let object = objects.get(&service.app().to_string());
            let owner = object.map(|it| (*it).clone()).unwrap_or_else(|| Object {
                kind: Kind::MeshApplication,
                namespace: service.namespace.to_string(),
                name: service.application.to_string(),
                uid: String::new(),
            });
            for vips in granted.vips.chunk_by(|a, b| a.policy == b.policy) {
                let name = format!(
                    "{}-{}-{}",
                    service.application, service.service, vips[0].policy
                );
                names.push(DnsName {
                    owner: owner.clone(),
                    namespace: namespace.to_string(),
                    name,
                    vips: vips.to_vec(),
                    ports: NamePort::of_goal(&granted.ports),
                    has_ipv6: false,
                });
            }
        }
    }
    names
}

/// The value of [`NAME_OF`].
fn name_of(owner: &Object) -> String {
    match owner.kind {
        Kind::ServiceImport => format!("{IMPORT}{}", owner.name),
        Kind::MeshApplication => format!("{GOAL}{}", owner.name),
        _ => owner.name.clone(),
    }
}

impl Services {
    /// Writes the VIPs back, and removes those of Services that are not among `exports`.
    pub(crate) fn publish(
        &self,
        exports: &BTreeMap<ServiceName, Export>,
        addresses: &Addresses,
        writes: &mut Vec<Write>,
    ) {
        writes.extend(self.remove_forwarders(exports));
        // Services without an answer keep what they have.
        let (others, mut own) = (&self.other_names, Vec::new());
        let mut unanswered: BTreeSet<_> = others
            .unanswered
            .iter()
            .map(|it| (&it.namespace, name_of(it)))
            .collect();
        for service in self.services.known.values() {
            let object = &service.object;
            // A ServiceExport alone gives neither annotations nor names.
            let name = service
                .annotated_export
                .as_ref()
                .and_then(|_| service.name());
            let name = name.filter(|it| exports.contains_key(it));
            let vips = match name.map(|it| addresses.get(&it)) {
                None => &[][..],
                Some(Some(Ok(vips))) => vips,
                Some(answer) => {
                    if answer.is_none() && service.vips.is_empty() {
                        let why = "this cluster's agent cannot reach a lead, so the Service has no VIP yet: see weft diagnose";
                        writes.push(
                            object
                                .write(Op::Warn("NoLead", why.to_owned()))
                                .after(super::super::goals::SILENCE),
                        );
                    }
                    let refusal = answer.and_then(|it| it.clone().err());
                    writes.extend(refusal.map(|why| object.write(Op::Warn("NotExported", why))));
                    unanswered.insert((&object.namespace, name_of(object)));
                    continue;
                }
            };
            writes.extend(service.annotate(vips));
            own.extend(vips.iter().map(|vip| DnsName {
                owner: object.clone(),
                namespace: object.namespace.clone(),
                name: format!("{}-{}", object.name, vip.policy),
                vips: vec![vip.clone()],
                ports: service.name_ports.clone(),
                has_ipv6: service.has_ipv6,
            }));
        }
        let mut claims: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for claim in own.iter().chain(&others.wanted) {
            let name = claim.object(Kind::Service, "");
            claims.entry(name).or_default().push(claim);
        }
        let mut wanted = BTreeSet::new();
        for (name, claims) in &claims {
            let holder = self.holder(name, claims);
            for &claim in claims {
                let why = match holder {
                    Ok(holder) if std::ptr::eq(holder, claim) => {
                        let objects = self.name(claim, writes);
                        wanted.extend(objects.iter().map(|it| (it.kind, it.key())));
                        continue;
                    }
                    Ok(DnsName { owner, .. }) => {
                        &format!("belongs to {:?} {}", owner.kind, owner.key())
                    }
                    Err(why) => why,
                };
                let note = format!(
                    "the name {} {why}: choose another name, or use the VIP",
                    name.key()
                );
                writes.push(claim.owner.write(Op::Warn("NoName", note)).after(HAND_OVER));
            }
        }
        let services = self
            .services
            .known
            .values()
            .map(|it| (&it.object, &it.name_of));
        for (object, of) in services.chain(
            self.slices
                .known
                .values()
                .map(|it| (&it.object, &it.name_of)),
        ) {
            if of.as_ref().is_some_and(|of| {
                !(unanswered.contains(&(&object.namespace, of.clone()))
                    || others.awaits_imports && of.starts_with(IMPORT)
                    || others.awaits_name(&object.namespace, of))
            }) && !wanted.contains(&(object.kind, object.key()))
            {
                writes.push(object.write(Op::Delete));
            }
        }
    }

    /// The claim that gets the headless Service `name`, or the reason why none does.
    fn holder<'a>(
        &self,
        name: &Object,
        claims: &[&'a DnsName],
    ) -> Result<&'a DnsName, &'static str> {
        if name.name.parse::<Name>().is_err() {
            return Err("is longer than 63 characters");
        }
        let service = self.services.known.get(&name.key());
        // They remember the holder of a Service that was deleted by hand.
        let mut slices = FAMILIES.iter().filter_map(|(_, suffix)| {
            let slice = self.slices.known.get(&format!("{}{suffix}", name.key()))?;
            slice
                .name_of
                .as_ref()
                .and(Some((&slice.name_of, &slice.name_from)))
        });
        let labels = service
            .map(|it| (&it.name_of, &it.name_from))
            .or_else(|| slices.next());
        let mut entitled = claims.to_vec();
        entitled.retain(|DnsName { owner, .. }| {
            labels.is_none_or(|(of, from)| {
                *of == Some(name_of(owner)) && from.as_ref().is_none_or(|it| *it == owner.namespace)
            })
        });
        entitled.sort_by_key(|it| it.rank());
        match entitled[..] {
            [] => Err("is another Service's"),
            // Either choice could differ from another cluster's, and lead callers to the wrong application.
            [first, second, ..] if first.rank() == second.rank() => {
                Err("is claimed by several goals")
            }
            [first, ..] => Ok(first),
        }
    }

    /// Gives a VIP its DNS name; returns the objects behind it.
    fn name(&self, wanted: &DnsName, writes: &mut Vec<Write>) -> Vec<Object> {
        let DnsName {
            owner, vips, ports, ..
        } = wanted;
        let headless = wanted.object(Kind::Service, "");
        let name = headless.name.clone();
        let known = self.services.known.get(&headless.key());
        if known.is_none_or(|it| it.name_ports != *ports || it.name_from.is_none()) {
            let mut manifest = manifest(&headless, owner);
            manifest["spec"] = json!({ "clusterIP": "None", "ports": ports });
            writes.push(headless.write(Op::Apply(manifest)).on_behalf_of(owner));
        }
        // The pods of an IPv4 Service may listen on nothing else.
        let addresses = BTreeSet::from_iter(vips.iter().flat_map(|vip| {
            let addr6 = (wanted.has_ipv6 || vip.addr4.is_none()).then_some(vip.addr6);
            vip.addr4
                .map(IpAddr::V4)
                .into_iter()
                .chain(addr6.map(IpAddr::V6))
        }));
        if known.is_some() {
            writes.extend(self.endpoints.write(
                &headless,
                owner,
                (addresses.clone(), ports.clone()),
            ));
        }
        let mut objects = vec![headless];
        for (family, suffix) in FAMILIES {
            let own = addresses
                .iter()
                .filter(|it| it.is_ipv4() == (family == "IPv4"));
            let own = Vec::from_iter(own.map(ToString::to_string));
            if own.is_empty() {
                continue;
            }
            let slice = wanted.object(Kind::EndpointSlice, suffix);
            let known = self.slices.known.get(&slice.key());
            if known.is_none_or(|it| {
                it.addresses != own || it.name_ports != *ports || it.name_from.is_none()
            }) {
                let mut manifest = manifest(&slice, owner);
                manifest["metadata"]["labels"][SERVICE_NAME] = json!(name);
                manifest["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"] =
                    json!("weft.dev");
                manifest["addressType"] = json!(family);
                manifest["ports"] = json!(ports);
                manifest["endpoints"] = (own.iter())
                    .map(|it| json!({ "addresses": [it], "conditions": { "ready": true } }))
                    .collect();
                writes.push(slice.write(Op::Apply(manifest)).on_behalf_of(owner));
            }
            objects.push(slice);
        }
        objects
    }
}

/// The type and metadata of an object behind a name.
pub(super) fn manifest(object: &Object, owner: &Object) -> Value {
    let (resource, of_owner) = (object.kind.resource(), owner.kind.resource());
    let reference = json!({ "apiVersion": of_owner.api_version, "kind": of_owner.kind, "name": owner.name, "uid": owner.uid });
    // A goal may outlive its object, and so must its names.
    let is_owned = owner.kind == Kind::Service;
    json!({ "apiVersion": resource.api_version, "kind": resource.kind, "metadata": {
        "name": object.name,
        "labels": { MANAGED_BY: MANAGER, NAME_OF: name_of(owner), NAME_FROM: owner.namespace },
        "ownerReferences": Vec::from_iter(is_owned.then_some(reference)),
    }})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goal_without_an_object_here_has_its_names_and_keeps_them_without_a_lead() {
        let vip = |policy, instance: Option<u32>| json!({ "policy": policy, "instance": instance, "addr6": "fd00::1" });
        let vips = [
            vip("balanced", None),
            vip("instance", Some(0)),
            vip("instance", Some(2)),
        ];
        let service = json!({ "namespaces": ["shop", "closed"], "ports": [], "vips": vips });
        let all =
            json!({ "mesh": [], "services": { "shop/a/web": service, "bank/b/web": service } });
        let (mut answers, open) = (Answers::default(), ["shop".to_owned()].into());
        assert!(OtherNames::of([].into_iter(), &answers, &open).awaits_name("shop", "goal.a"));
        answers.names = serde_json::from_value(all).unwrap();
        let names = OtherNames::of([].into_iter(), &answers, &open);
        let wanted = names
            .wanted
            .iter()
            .map(|it| format!("{}/{} {}", it.namespace, it.name, it.vips.len()));
        assert_eq!(
            Vec::from_iter(wanted),
            [
                "shop/b-web-balanced 1",
                "shop/b-web-instance 2",
                "shop/a-web-balanced 1",
                "shop/a-web-instance 2"
            ]
        );
        assert!(!names.awaits_name("shop", "goal.gone"));
    }

    #[test]
    fn an_application_keeps_its_names_while_the_leads_have_not_taken_it() {
        let application = Object {
            kind: Kind::MeshApplication,
            namespace: "shop".to_owned(),
            name: "web".to_owned(),
            uid: "1".to_owned(),
        };
        for (phase, wanted, is_kept) in [
            ("refused", 0, true),
            ("progressing", 0, true),
            ("progressing", 1, false),
        ] {
            let state = json!({ "version": "", "phase": phase, "message": "", "ready": 0, "wanted": wanted, "clusters": [] });
            let answers = Answers {
                goals: serde_json::from_value(json!({ "shop/web": state })).unwrap(),
                ..Answers::default()
            };
            let open = ["shop".to_owned()].into();
            let names = OtherNames::of([&application].into_iter(), &answers, &open);
            assert_eq!(names.unanswered.len(), usize::from(is_kept), "{phase}");
        }
    }
}
