//! The Endpoints object behind a DNS name, for kube-dns, which reads no EndpointSlices.
//!
//! Kubernetes deletes it with the headless Service of the same name.

use std::{collections::BTreeSet, net::IpAddr};

use futures::{StreamExt, stream::BoxStream};
use k8s_openapi::api::core::v1::Endpoints;
use kube::{Api, Client, runtime::watcher::Event};
use serde_json::json;

use super::{NAME_OF, manifest};
use crate::{
    api::writes::{Kind, Object, Op, Write},
    cluster::observed::{Mirror, follow},
};

/// Without this label, Kubernetes would copy the addresses into a second set of slices.
pub(super) const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";

/// The addresses of Weft's Endpoints objects, by `NAMESPACE/NAME`.
#[derive(Debug, Default)]
pub(crate) struct NameEndpoints(Mirror<BTreeSet<IpAddr>>);

impl NameEndpoints {
    /// The changes, for ever. The API is deprecated, so a cluster that does not serve it is no fault.
    pub(crate) fn changes(client: Client) -> BoxStream<'static, Event<Endpoints>> {
        let events = follow(Api::<Endpoints>::all(client), NAME_OF, |it| it);
        let events = events.filter_map(|event| {
            let event =
                event.inspect_err(|error| tracing::debug!(%error, "failed to watch Endpoints"));
            std::future::ready(event.ok())
        });
        events.boxed()
    }

    pub(crate) fn take(&mut self, event: Event<Endpoints>) {
        self.0.take(event, |endpoints| {
            let subsets = endpoints.subsets.iter().flatten();
            let addresses = subsets.flat_map(|it| it.addresses.iter().flatten());
            (
                Object::of(Kind::Endpoints, &endpoints.metadata).key(),
                addresses.filter_map(|it| it.ip.parse().ok()).collect(),
            )
        });
    }

    /// The write that gives the Service `headless` these addresses, unless it has them.
    pub(super) fn write(
        &self,
        headless: &Object,
        owner: &Object,
        addresses: &BTreeSet<IpAddr>,
    ) -> Option<Write> {
        if !self.0.is_complete || self.0.known.get(&headless.key()) == Some(addresses) {
            return None;
        }
        let object = Object {
            kind: Kind::Endpoints,
            ..headless.clone()
        };
        let addresses: Vec<_> = addresses.iter().map(|it| json!({ "ip": it })).collect();
        let mut manifest = manifest(&object, owner);
        manifest["metadata"]["labels"][SKIP_MIRROR] = json!("true");
        manifest["subsets"] = json!([{ "addresses": addresses }]);
        Some(object.write(Op::Apply(manifest)))
    }
}
