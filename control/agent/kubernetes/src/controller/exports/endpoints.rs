//! The Endpoints object behind a DNS name, for kube-dns, which reads no EndpointSlices.
//!
//! Kubernetes deletes it with the headless Service of the same name.

use std::{collections::BTreeSet, net::IpAddr};

use k8s_openapi::api::core::v1::Endpoints;
use kube::runtime::watcher::Event;
use serde_json::json;

use super::{NAME_FROM, NamePort, label, names::manifest};
use crate::{
    api::writes::{Kind, Object, Op, Write},
    cluster::observed::Mirror,
};

/// Without this label, Kubernetes would copy the addresses into a second set of slices.
pub(super) const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";

type Subset = (BTreeSet<IpAddr>, Vec<NamePort>);

/// The content of Weft's Endpoints objects, by `NAMESPACE/NAME`.
#[derive(Debug, Default)]
pub(crate) struct NameEndpoints(Mirror<Subset>);

impl NameEndpoints {
    pub(crate) fn take(&mut self, event: Event<Endpoints>) {
        self.0.take(event, |endpoints| {
            // One of release 0.5.0 is written again.
            let is_current = label(&endpoints.metadata, NAME_FROM).is_some();
            let subsets = endpoints.subsets.iter().flatten().filter(|_| is_current);
            let ports = subsets.clone().flat_map(|it| it.ports.iter().flatten());
            let ports = ports.map(|it| (&it.name, &it.protocol, it.port, &it.app_protocol));
            let addresses = subsets.flat_map(|it| it.addresses.iter().flatten());
            let addresses = addresses.filter_map(|it| it.ip.parse().ok());
            (
                Object::of(Kind::Endpoints, &endpoints.metadata).key(),
                (addresses.collect(), NamePort::sorted(ports)),
            )
        });
    }

    /// The write that gives the Service `headless` these addresses and ports, unless it has them.
    pub(super) fn write(&self, headless: &Object, owner: &Object, subset: Subset) -> Option<Write> {
        if !self.0.is_complete || self.0.known.get(&headless.key()) == Some(&subset) {
            return None;
        }
        let object = Object {
            kind: Kind::Endpoints,
            ..headless.clone()
        };
        let addresses: Vec<_> = subset.0.iter().map(|it| json!({ "ip": it })).collect();
        let mut manifest = manifest(&object, owner);
        manifest["metadata"]["labels"][SKIP_MIRROR] = json!("true");
        manifest["subsets"] = json!([{ "addresses": addresses, "ports": subset.1 }]);
        Some(object.write(Op::Apply(manifest)).on_behalf_of(owner))
    }
}
