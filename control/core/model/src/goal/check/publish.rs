//! Checks the ports that a service publishes. The Knowledge Base checks that they are free.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use serde_saphyr::Spanned;

use super::Check;
use crate::{
    goal::{
        PolicyName, Port, Service,
        document::{PortDoc, SpecDoc, publish::PublishDoc},
        publish::{Locality, MAX_PORTS, MAX_SOURCE_RANGES, PublishedPort, Reach},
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
            let reach = self.reach(&path, wanted, field.referenced.line());
            published.extend(port.map(|port| PublishedPort {
                reach,
                protocol: declared.protocol,
                vip_port: declared.port,
                port,
                clusters,
            }));
        }
        published.sort_by_key(PublishedPort::key);
        published
    }

    fn reach(&mut self, path: &str, document: &PublishDoc, line: u64) -> Reach {
        let mut reach = Reach::default();
        let mut refuse =
            |field: &str, message| self.error(&format!("{path}.{field}"), line, message);
        if let Some(text) = &document.host_ip {
            match text.parse::<IpAddr>().map(|it| it.to_canonical()) {
                Ok(address) if !address.is_multicast() => {
                    reach.host_ip = Some(address).filter(|it| !it.is_unspecified());
                }
                _ => refuse(
                    "hostIP",
                    format!("{text:?} is not an address of a node: write one such as 127.0.0.1"),
                ),
            }
        }
        if document.source_ranges.len() > MAX_SOURCE_RANGES {
            let count = document.source_ranges.len();
            refuse(
                "sourceRanges",
                format!(
                    "has {count} entries, and the limit is {MAX_SOURCE_RANGES}: use shorter prefixes"
                ),
            );
        }
        for text in document.source_ranges.iter().take(MAX_SOURCE_RANGES) {
            match text
                .parse::<IpNet>()
                .or_else(|_| text.parse::<IpAddr>().map(IpNet::from))
            {
                Ok(range) => _ = reach.source_ranges.insert(range.trunc()),
                Err(_) => refuse(
                    "sourceRanges",
                    format!(
                        "{text:?} is not a range of addresses: write one such as 192.168.1.0/24"
                    ),
                ),
            }
        }
        match &document.local {
            None => {}
            Some(value) if *value == false => {}
            Some(value) if *value == true => reach.local = Locality::Only,
            Some(value) if *value == "preferred" => reach.local = Locality::Preferred,
            Some(value) => refuse(
                "local",
                format!("{value} is not valid: write true, false or preferred"),
            ),
        }
        reach
    }

    pub(super) fn count_published(&mut self, spec: &SpecDoc, services: &BTreeMap<Name, Service>) {
        for (i, document) in spec.services.iter().enumerate() {
            let service = document
                .name
                .value
                .parse::<Name>()
                .ok()
                .and_then(|it| services.get(&it));
            if service.is_some_and(|service| {
                service
                    .published
                    .iter()
                    .any(|it| it.reach.local == Locality::Only)
                    && (!service.runtime.egress.is_host() || !document.backends.is_empty())
            }) {
                let message = "needs instances with an interface to their host: leave it out beside egress: none and backends";
                let path = format!("spec.services[{i}].ports.publish.local");
                self.error(&path, document.name.referenced.line(), message);
            }
        }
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
