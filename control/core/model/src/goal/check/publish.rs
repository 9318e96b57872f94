//! Checks the ports that a service publishes. The Knowledge Base checks that they are free.

use std::collections::{BTreeMap, BTreeSet};

use serde_saphyr::Spanned;

use super::Check;
use crate::{
    goal::{
        PolicyName, Port, Service,
        document::{PortDoc, SpecDoc},
        publish::{MAX_PORTS, PublishedPort},
    },
    name::Name,
};

impl Check {
    /// By protocol and port.
    pub(super) fn published(
        &mut self,
        path: &str,
        (documents, ports): (&[PortDoc], &[Port]),
        policies: &BTreeSet<PolicyName>,
    ) -> Vec<PublishedPort> {
        let ports: BTreeMap<&str, &Port> = ports.iter().map(|it| (it.name.as_str(), it)).collect();
        let mut published = Vec::new();
        for (i, document) in documents.iter().enumerate() {
            let Some(field) = &document.publish else {
                continue;
            };
            let declared = ports.get(document.name.value.as_str());
            let (Some(wanted), Some(declared)) = (&field.value.0, declared) else {
                continue;
            };
            let path = format!("{path}.ports[{i}].publish");
            if crate::goal::publish::policy(policies).is_none() {
                let message =
                    "needs a VIP of the whole service: add closest or balanced to policies";
                self.error(&path, field.referenced.line(), message);
            }
            let number = wanted.port.unwrap_or(declared.port.into());
            let number = Spanned::new(number, field.referenced, field.defined);
            let port = self.whole(&format!("{path}.port"), &number, 1..=65535);
            let mut clusters = BTreeSet::new();
            for (i, name) in wanted.clusters.iter().enumerate() {
                let name = Spanned::new(name.clone(), field.referenced, field.defined);
                clusters.extend(self.parse::<Name>(&format!("{path}.clusters[{i}]"), &name));
            }
            published.extend(port.map(|port| PublishedPort {
                protocol: declared.protocol,
                vip_port: declared.port,
                port,
                clusters,
            }));
        }
        published.sort_by_key(PublishedPort::key);
        published
    }

    pub(super) fn count_published(&mut self, spec: &SpecDoc, services: &BTreeMap<Name, Service>) {
        let count: usize = services.values().map(|it| it.published.len()).sum();
        if count > MAX_PORTS {
            let ports = spec.services.iter().flat_map(|it| &it.ports);
            let last = ports.filter_map(|it| it.publish.as_ref()).next_back();
            let message = format!(
                "publishes {count} ports, and the limit is {MAX_PORTS}: split it into several applications"
            );
            let line = last.map_or(0, |it| it.referenced.line());
            self.error("spec.services", line, message);
        }
    }
}
