//! The leads' imports as ServiceImports and EndpointSlices: pure functions.
//!
//! Slices hold VIPs, because pods' own addresses take no calls. They lack the label `kubernetes.io/service-name`, so
//! kube-proxy and the zone `cluster.local` ignore them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use control_api::declared::Imports;
use control_model::{
    declared::{Import, ImportEndpoint, ImportSource, ServicePort, Vip},
    name::Name,
};
use serde_json::{Value, json};

use super::{CachedObject, labels};
use crate::{
    api::writes::{Kind, Object, Op, Write},
    cluster::attach::PodInventory,
    manifest::{MANAGED_BY, MANAGER},
};

/// The label of imported slices; its value is the ServiceImport.
pub(crate) const IMPORT_OF: &str = "weft.dev/import-of";
/// Lists the exported labels and annotations of a ServiceImport, so that the removal of one is noticed.
const EXPORTED_KEYS: &str = "weft.dev/exported-keys";

type Cache = BTreeMap<String, CachedObject>;

/// Makes the objects match `wanted`. Without an answer of the leads, only those of closed namespaces go.
pub(super) fn publish(
    (imports, slices): (&Cache, &Cache),
    residents: &PodInventory,
    wanted: Option<&Imports>,
    writes: &mut Vec<Write>,
) {
    let mut kept = BTreeSet::new();
    for (name, import) in wanted.into_iter().flatten() {
        let object = Object {
            kind: Kind::ServiceImport,
            namespace: name.namespace.to_string(),
            name: name.service.to_string(),
            uid: String::new(),
        };
        let known = imports.get(&object.key());
        if !residents.namespaces.contains_key(&object.namespace)
            || !residents.open.contains(&object.namespace)
            || known.is_some_and(|it| !it.is_ours())
        {
            continue;
        }
        kept.insert((object.kind, object.key()));
        writes.extend(apply(&object, import, known));
        let Some(known) = known else { continue };
        writes.extend(status(known, import));
        for (cluster, source) in &import.sources {
            for family in families(import) {
                let Some((slice, manifest)) = slice(&known.object, cluster, source, family) else {
                    continue;
                };
                kept.insert((slice.kind, slice.key()));
                if !slices
                    .get(&slice.key())
                    .is_some_and(|it| has_endpoints_of(it, &manifest))
                {
                    writes.push(slice.write(Op::Apply(manifest)).on_behalf_of(&known.object));
                }
            }
        }
    }
    for cached in imports.values().chain(slices.values()) {
        let object = &cached.object;
        let is_stale = match residents.open.contains(&object.namespace) {
            true => wanted.is_some() && !kept.contains(&(object.kind, object.key())),
            // The agent may have no rights there; slices go with their owner.
            false => object.kind == Kind::ServiceImport,
        };
        if is_stale && cached.is_ours() && residents.namespaces.contains_key(&object.namespace) {
            writes.push(object.write(Op::Delete));
        }
    }
}

#[derive(Clone, Copy)]
enum Family {
    V4,
    V6,
}

impl Family {
    fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    fn address(self, vip: &Vip) -> Option<IpAddr> {
        match self {
            Self::V4 => vip.addr4.map(IpAddr::V4),
            Self::V6 => Some(IpAddr::V6(vip.addr6)),
        }
    }
}

/// The pods of an IPv4 Service may listen on nothing else, so it has IPv6 only as a last resort.
fn families(import: &Import) -> Vec<Family> {
    match (import.vip.addr4, import.spec.has_ipv6) {
        (Some(_), false) => vec![Family::V4],
        (Some(_), true) => vec![Family::V4, Family::V6],
        (None, _) => vec![Family::V6],
    }
}

fn spec(import: &Import) -> Value {
    let (imported, families) = (&import.spec, families(import));
    let names: Vec<_> = families.iter().map(|it| it.name()).collect();
    let affinity = if imported.has_affinity {
        "ClientIP"
    } else {
        "None"
    };
    let mut spec = json!({ "type": "Headless", "ports": imported.ports, "ipFamilies": names, "sessionAffinity": affinity });
    if !imported.is_headless {
        let ips: Vec<_> = families
            .iter()
            .filter_map(|it| it.address(&import.vip))
            .collect();
        spec["type"] = json!("ClusterSetIP");
        spec["ips"] = json!(ips);
    }
    if let Some(seconds) = imported.affinity_timeout_s {
        spec["sessionAffinityConfig"] = json!({ "clientIP": { "timeoutSeconds": seconds } });
    }
    if let Some(policy) = &imported.internal_traffic_policy {
        spec["internalTrafficPolicy"] = json!(policy);
    }
    if let Some(distribution) = &imported.traffic_distribution {
        spec["trafficDistribution"] = json!(distribution);
    }
    spec
}

/// The write that gives a ServiceImport its spec, labels and annotations, unless it has them.
fn apply(object: &Object, import: &Import, known: Option<&CachedObject>) -> Option<Write> {
    let mut labels = labels::labels(&import.spec.labels);
    let mut annotations = labels::annotations(&import.spec.annotations);
    let keys = json!([
        Vec::from_iter(labels.keys()),
        Vec::from_iter(annotations.keys())
    ]);
    annotations.insert(EXPORTED_KEYS.to_owned(), keys.to_string());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    let spec = spec(import);
    let has_all = |known: &BTreeMap<String, String>, wanted: &BTreeMap<String, String>| {
        wanted
            .iter()
            .all(|(key, value)| known.get(key) == Some(value))
    };
    if known.is_some_and(|it| {
        it.data["spec"] == spec
            && has_all(&it.labels, &labels)
            && has_all(&it.annotations, &annotations)
    }) {
        return None;
    }
    let resource = object.kind.resource();
    let manifest = json!({
        "apiVersion": resource.api_version, "kind": resource.kind, "spec": spec,
        "metadata": { "name": object.name, "labels": labels, "annotations": annotations },
    });
    Some(object.write(Op::Apply(manifest)))
}

fn status(known: &CachedObject, import: &Import) -> Option<Write> {
    let clusters = import.sources.keys().map(|it| json!({ "cluster": it }));
    let wanted = json!({ "clusters": Vec::from_iter(clusters), "endpointSliceObjects": "Present" });
    let is_current = ["clusters", "endpointSliceObjects"]
        .into_iter()
        .all(|field| known.data["status"][field] == wanted[field]);
    (!is_current).then(|| known.object.write(Op::StatusFields(wanted)))
}

/// One cluster's endpoints of one family; `None` if it has none.
fn slice(
    owner: &Object,
    cluster: &Name,
    source: &ImportSource,
    family: Family,
) -> Option<(Object, Value)> {
    let endpoint = |it: &ImportEndpoint| {
        let address = family.address(&it.vip)?;
        let mut endpoint =
            json!({ "addresses": [address], "conditions": { "ready": it.is_ready } });
        if let Some(hostname) = &it.hostname {
            endpoint["hostname"] = json!(hostname);
        }
        Some(endpoint)
    };
    let endpoints: Vec<_> = source.endpoints.iter().filter_map(endpoint).collect();
    if endpoints.is_empty() {
        return None;
    }
    let port = |it: &ServicePort| {
        let mut port = json!(it);
        // The API server returns an empty name too.
        port["name"] = json!(it.name);
        port
    };
    let ports: Vec<_> = source.ports.iter().map(port).collect();
    // Neither name has a dot, so no two slices collide.
    let name = format!(
        "{}.{cluster}.weft-{}",
        owner.name,
        family.name().to_lowercase()
    );
    let (resource, of) = (Kind::EndpointSlice.resource(), owner.kind.resource());
    let manifest = json!({
        "apiVersion": resource.api_version, "kind": resource.kind,
        "addressType": family.name(), "endpoints": endpoints, "ports": ports,
        "metadata": {
            "name": name,
            "labels": {
                MANAGED_BY: MANAGER,
                IMPORT_OF: owner.name,
                "endpointslice.kubernetes.io/managed-by": "weft.dev",
                "multicluster.kubernetes.io/service-name": owner.name,
                "multicluster.kubernetes.io/source-cluster": cluster,
            },
            "ownerReferences": [{ "apiVersion": of.api_version, "kind": of.kind, "name": owner.name, "uid": owner.uid }],
        },
    });
    let object = Object {
        kind: Kind::EndpointSlice,
        namespace: owner.namespace.clone(),
        name,
        uid: String::new(),
    };
    Some((object, manifest))
}

/// An empty list comes back as null.
fn has_endpoints_of(known: &CachedObject, manifest: &Value) -> bool {
    ["endpoints", "ports"].into_iter().all(|field| {
        let known = known.data[field].as_array().into_iter().flatten();
        known.eq(manifest[field].as_array().into_iter().flatten())
    })
}
