//! Egress NetworkPolicies for calls to VIPs.
//!
//! As in Kubernetes, a rule is about the pod that takes the call, and that pod's port. A pod of this cluster is known in full.
//! Of one elsewhere only the labels are known that all pods of its service share, and a term about another label never holds.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
    sync::Arc,
};

use ipnet::IpNet;
use netmanager_table::{
    LabelSelector, Mesh, Port, Protocol, Service, Table,
    egress::{Egress, Verdicts},
    ingress::{self, IngressRule, Labels, Ports, instance_labels},
};

use super::groups;
use crate::{declared::exports_of, name::ServiceName};

pub const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// A cluster's egress policies, and the objects that they can select. It is empty if there is no policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressPolicies {
    /// True until a Kubernetes cluster's agent has read them.
    pub is_unknown: bool,
    /// By namespace.
    pub policies: BTreeMap<String, Vec<EgressPolicy>>,
    /// The labels of each namespace.
    pub namespaces: BTreeMap<String, Arc<Labels>>,
    /// The attached pods.
    pub pods: BTreeMap<Ipv6Addr, LocalPod>,
    /// The UIDs of the pods that move volumes. No policy binds them.
    pub movers: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressPolicy {
    pub pods: LabelSelector,
    pub rules: Vec<EgressRule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressRule {
    /// `None` is every destination.
    pub to: Option<Vec<Destination>>,
    /// `None` is every port.
    pub ports: Option<Vec<(Protocol, PolicyPort)>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    Pods {
        /// `None` is the policy's own.
        namespaces: Option<LabelSelector>,
        pods: LabelSelector,
    },
    /// An `ipBlock`. It covers all VIPs or none.
    Block { cidr: IpNet, except: Vec<IpNet> },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyPort {
    /// The first and the last.
    Range(u16, u16),
    Name(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalPod {
    pub labels: Arc<Labels>,
    pub named_ports: BTreeMap<(Protocol, String), u16>,
}

/// A backend as a rule sees it.
struct Callee<'a> {
    namespace: &'a str,
    /// `Err` holds the known labels of a pod elsewhere.
    pod: Result<&'a LocalPod, Labels>,
    ports: &'a [Port],
}

/// True if a selector holds by labels that may be incomplete.
fn surely_matches(selector: &LabelSelector, known: &Labels) -> bool {
    selector.keys().all(|it| known.contains_key(it)) && selector.matches(known)
}

impl EgressPolicies {
    /// The verdicts for a node's pods, which are listed by namespace and UID; `None` if there is no policy.
    #[must_use]
    pub fn verdicts(
        &self,
        table: &Table,
        residents: Option<&BTreeMap<String, BTreeMap<String, Arc<Labels>>>>,
    ) -> Option<Egress> {
        let mut egress = Egress {
            is_unknown: self.is_unknown,
            ..Egress::default()
        };
        for (namespace, policies) in &self.policies {
            let mut classes: BTreeMap<Vec<usize>, usize> = BTreeMap::new();
            let pods = egress.namespaces.entry(namespace.clone()).or_default();
            let residents = residents.and_then(|it| it.get(namespace));
            for (uid, labels) in residents.into_iter().flatten() {
                let selecting = (0..policies.len()).filter(|it| policies[*it].pods.matches(labels));
                let selecting = Vec::from_iter(selecting);
                let is_isolated = !selecting.is_empty() && !self.movers.contains(uid);
                let class = is_isolated.then(|| {
                    *classes.entry(selecting).or_insert_with_key(|selecting| {
                        let rules = selecting.iter().flat_map(|it| &policies[*it].rules);
                        let rules = Vec::from_iter(rules);
                        egress.classes.push(self.class(table, namespace, &rules));
                        egress.classes.len() - 1
                    })
                });
                pods.insert(uid.clone(), class);
            }
        }
        (egress != Egress::default()).then_some(egress)
    }

    /// The verdicts of `rules` on the services that a namespace may call.
    fn class(&self, table: &Table, own: &str, rules: &[&EgressRule]) -> BTreeMap<String, Verdicts> {
        let by_name: BTreeMap<&str, &Service> =
            table.services.iter().map(|it| (&*it.name, it)).collect();
        let is_callable = |service: &&Service| {
            service.callers.iter().map(|it| it.linked()).any(|it| {
                let linked = it.services.iter().map(|it| namespace_of(it));
                linked
                    .chain(it.namespaces.iter().map(|it| &**it))
                    .any(|it| it == own)
            })
        };
        let verdicts = |service: &Service| {
            let ports = |callee: &Callee<'_>| {
                let rules = rules
                    .iter()
                    .filter(|it| self.reaches(it, own, callee, &table.mesh));
                let each = Vec::from_iter(rules.map(|it| it.vip_ports(callee, service)));
                ingress::union(&each)
            };
            let common = ports(&Callee {
                namespace: namespace_of(&service.name),
                pod: Err(known_labels(service)),
                ports: &service.ports,
            });
            let standby = service.fallback.iter().filter_map(|it| by_name.get(&**it));
            let backends = standby.copied().chain([service]).flat_map(|listing| {
                let (ports, by_name) = (&ports, &by_name);
                listing.backends.iter().map(move |backend| {
                    let owner = by_name.get(&**groups::owner(listing, backend));
                    let local = self.pods.get(&backend.addr6);
                    let callee = Callee {
                        namespace: namespace_of(&listing.name),
                        pod: local.ok_or_else(|| known_labels(owner.unwrap_or(&listing))),
                        ports: backend.ports.as_ref().unwrap_or(&listing.ports),
                    };
                    (backend.addr6, ports(&callee))
                })
            });
            Verdicts {
                backends: backends.filter(|it| it.1 != common).collect(),
                ports: common,
            }
        };
        let callable = table.services.iter().filter(is_callable);
        callable.map(|it| (it.name.clone(), verdicts(it))).collect()
    }

    /// True if a rule of namespace `own` names the callee.
    fn reaches(&self, rule: &EgressRule, own: &str, callee: &Callee<'_>, mesh: &Mesh) -> bool {
        let names_it = |to: &Destination| match to {
            Destination::Block { cidr, except } => {
                let mut ranges =
                    (mesh.prefix4.map(IpNet::from).into_iter()).chain([mesh.prefix6.into()]);
                ranges.any(|range| {
                    cidr.contains(&range)
                        && !except
                            .iter()
                            .any(|it| it.contains(&range) || range.contains(it))
                })
            }
            Destination::Pods { namespaces, pods } => {
                let has_namespace = match (namespaces, self.namespaces.get(callee.namespace)) {
                    (None, _) => callee.namespace == own,
                    (Some(selector), Some(labels)) => selector.matches(labels),
                    (Some(selector), None) => {
                        let name = (NAMESPACE_NAME.to_owned(), callee.namespace.to_owned());
                        surely_matches(selector, &[name].into())
                    }
                };
                has_namespace
                    && match &callee.pod {
                        Ok(pod) => pods.matches(&pod.labels),
                        Err(known) => surely_matches(pods, known),
                    }
            }
        };
        rule.to.as_ref().is_none_or(|it| it.iter().any(names_it))
    }
}

impl EgressRule {
    /// The ports of a service's VIPs that lead to the rule's ports of the callee.
    fn vip_ports(&self, callee: &Callee<'_>, service: &Service) -> Ports {
        let ranges = self.ports.as_ref()?.iter().filter_map(|(protocol, port)| {
            let (first, last) = match port {
                PolicyPort::Range(first, last) => (*first, *last),
                PolicyPort::Name(name) => {
                    let named = &callee.pod.as_ref().ok()?.named_ports;
                    named.get(&(*protocol, name.clone())).map(|it| (*it, *it))?
                }
            };
            Some((*protocol, first, last))
        });
        let rule = IngressRule {
            ports: Some(BTreeSet::new()),
            pod_ports: ranges.collect(),
            ..IngressRule::default()
        };
        let declared = service.any_port.then_some(&service.ports[..]);
        rule.on_vips(callee.ports, declared).ports
    }
}

fn namespace_of(service: &str) -> &str {
    service.split('/').next().unwrap_or_default()
}

/// The labels that all pods of a service have.
fn known_labels(service: &Service) -> Labels {
    let name = service.name.parse::<ServiceName>();
    let mut labels = service.labels.clone();
    if name.is_ok_and(|it| !it.is_of(&exports_of(&it.namespace))) {
        labels.extend(instance_labels(&service.name));
    }
    labels
}
