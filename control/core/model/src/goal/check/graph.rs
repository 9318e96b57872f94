//! Validates the fields by which services refer to each other: `aliases`, `networks`, `backends`, `dependsOn` and `domain`.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_common::addr::Policy;
use serde_saphyr::Spanned;

use super::{Check, options::MAX_NAME_BYTES};
use crate::{
    goal::{
        Application, Condition, PolicyName, Service,
        document::{ServiceDoc, SpecDoc, Text},
        size::{MAX_ALIASES, MAX_ALL_LINKED, MAX_BACKENDS, MAX_NETWORKS},
    },
    name::Name,
    text::listed,
};

const CONDITIONS: [(&str, Condition); 3] = [
    ("started", Condition::Started),
    ("ready", Condition::Ready),
    ("completed", Condition::Completed),
];
/// The labels of a `domain`; each adds one form of every name.
const MAX_DOMAIN_LABELS: usize = 8;

impl Check {
    /// Adds those fields and the implied links to an application whose services are checked.
    pub(super) fn graph(
        &mut self,
        spec: &SpecDoc,
        app: &mut Application,
        declared: &BTreeSet<&str>,
    ) {
        let is_group = |it: &&ServiceDoc| !it.backends.is_empty();
        let groups = spec.services.iter().filter(is_group);
        let groups: BTreeSet<&str> = groups.map(|it| it.name.value.as_str()).collect();
        let mut taken = BTreeSet::new();
        for (i, document) in spec.services.iter().enumerate() {
            let path = format!("spec.services[{i}]");
            let aliases = self.aliases(&path, document, declared, &mut taken);
            let backends = self.backends(&path, document, declared, &groups);
            let depends_on = self.dependencies(&path, document, declared, app);
            let name = document.name.value.parse::<Name>().ok();
            if let Some(service) = name.and_then(|name| app.services.get_mut(&name)) {
                (service.aliases, service.backends) = (aliases, backends);
                service.depends_on = depends_on;
                self.group(&path, document, service);
                self.external(&path, (spec, document), service);
            }
        }
        for (i, link) in spec.links.written() {
            if groups.contains(link.from.value.as_str()) {
                let message = format!(
                    "{} has no instances that could call: link its backends",
                    link.from.value
                );
                self.error(
                    &format!("spec.links[{i}].from"),
                    link.from.referenced.line(),
                    message,
                );
            }
        }
        self.cycles(spec, app);
        app.domain = spec.domain.as_ref().and_then(|text| self.domain(text));
        let project = spec.project.as_ref();
        app.project = project.map(|it| self.short_name(("spec", "project"), it, MAX_NAME_BYTES));
        match spec.services.get(MAX_ALL_LINKED) {
            _ if !spec.links.has_all() => {}
            None => app.link_all(),
            Some(beyond) => {
                let message = format!(
                    "links: all supports at most {MAX_ALL_LINKED} services: list the links, or split the application"
                );
                self.error("spec.links", beyond.name.referenced.line(), message);
            }
        }
        app.link_backends();
    }

    /// Docker's names may have underscores and capitals.
    pub(super) fn host_name(&mut self, path: &str, text: &Text) -> Option<String> {
        let is_name = crate::goal::external::is_host_name(&text.value);
        if !is_name {
            let message = format!(
                "{:?} is not a valid host name: use letters, digits, - and _, at most 63 between dots",
                text.value
            );
            self.error(path, text.referenced.line(), message);
        }
        is_name.then(|| text.value.clone())
    }

    fn domain(&mut self, text: &Text) -> Option<String> {
        let domain = self.host_name("spec.domain", text)?;
        if domain.split('.').count() > MAX_DOMAIN_LABELS {
            let message = format!("{domain:?} has more than {MAX_DOMAIN_LABELS} parts: shorten it");
            self.error("spec.domain", text.referenced.line(), message);
        }
        Some(domain)
    }

    /// The first `most` entries of a list; more are an error.
    pub(super) fn at_most<'t>(&mut self, path: &str, texts: &'t [Text], most: usize) -> &'t [Text] {
        if let Some(beyond) = texts.get(most) {
            let message = format!("has {} entries: keep at most {most}", texts.len());
            self.error(path, beyond.referenced.line(), message);
        }
        &texts[..texts.len().min(most)]
    }

    fn aliases(
        &mut self,
        path: &str,
        document: &ServiceDoc,
        declared: &BTreeSet<&str>,
        taken: &mut BTreeSet<String>,
    ) -> Vec<String> {
        let (path, mut aliases) = (format!("{path}.aliases"), Vec::new());
        for text in self.at_most(&path, &document.aliases, MAX_ALIASES) {
            let folded = text.value.to_ascii_lowercase();
            // Resolvers ignore case, so this is the service's own name.
            let is_own = folded == document.name.value;
            if folded == "localhost"
                || !is_own && (declared.contains(&*folded) || !taken.insert(folded))
            {
                let message = format!(
                    "{:?} is taken: choose another, or put one name over several services with backends",
                    text.value
                );
                self.error(&path, text.referenced.line(), message);
            }
            aliases.extend(self.host_name(&path, text));
        }
        aliases
    }

    pub(super) fn networks(
        &mut self,
        path: &str,
        document: &ServiceDoc,
    ) -> BTreeMap<String, Vec<String>> {
        let (path, mut networks) = (format!("{path}.networks"), BTreeMap::new());
        for (i, network) in document.networks.iter().enumerate() {
            let (path, line) = (format!("{path}[{i}]"), network.name.referenced.line());
            if i == MAX_NETWORKS {
                self.error(
                    &path,
                    line,
                    format!("is one too many: keep at most {MAX_NETWORKS}"),
                );
                break;
            }
            let name = self.short_name((&path, "name"), &network.name, MAX_NAME_BYTES);
            let field = format!("{path}.aliases");
            let aliases = self.at_most(&field, &network.aliases, MAX_ALIASES).iter();
            let aliases = aliases
                .filter_map(|it| self.host_name(&field, it))
                .collect();
            if networks.insert(name, aliases).is_some() {
                let message = format!("{:?} is named twice: keep one", network.name.value);
                self.error(&path, line, message);
            }
        }
        networks
    }

    fn backends(
        &mut self,
        path: &str,
        document: &ServiceDoc,
        declared: &BTreeSet<&str>,
        groups: &BTreeSet<&str>,
    ) -> BTreeSet<Name> {
        let (path, mut backends) = (format!("{path}.backends"), BTreeSet::new());
        for text in self.at_most(&path, &document.backends, MAX_BACKENDS) {
            if groups.contains(text.value.as_str()) {
                let message = format!(
                    "{} has backends itself: list those services instead",
                    text.value
                );
                self.error(&path, text.referenced.line(), message);
            }
            backends.extend(self.declared(&path, text, declared));
        }
        backends
    }

    /// Refuses the fields of instances on a service that has none.
    fn group(&mut self, path: &str, document: &ServiceDoc, service: &Service) {
        if service.backends.is_empty() {
            return;
        }
        let mut allowed = Service {
            ports: service.ports.clone(),
            published: service.published.clone(),
            any_port: service.any_port,
            keeps_outliers: service.keeps_outliers,
            policies: service.policies.clone(),
            vips: service.vips.clone(),
            aliases: service.aliases.clone(),
            backends: service.backends.clone(),
            ..Service::default()
        };
        allowed.policies.remove(&PolicyName(Policy::Instance));
        allowed
            .runtime
            .unprobed_ports
            .clone_from(&service.runtime.unprobed_ports);
        if allowed != *service {
            let message = "a service with backends has no instances: keep only ports, anyPort, outlierDetection, aliases, vips, and policies other than instance";
            self.error(path, document.name.referenced.line(), message);
        }
    }

    fn dependencies(
        &mut self,
        path: &str,
        document: &ServiceDoc,
        declared: &BTreeSet<&str>,
        app: &Application,
    ) -> BTreeMap<Name, Condition> {
        let mut dependencies = BTreeMap::new();
        for (i, entry) in document.depends_on.iter().enumerate() {
            let (path, line) = (format!("{path}.dependsOn[{i}]"), entry.referenced.line());
            let text = Spanned::new(
                entry.value.0.service.clone(),
                entry.referenced,
                entry.defined,
            );
            let condition = match &entry.value.0.condition {
                Some(text) => self.word(&format!("{path}.condition"), text, &CONDITIONS),
                None => Some(Condition::Started),
            };
            let (Some(name), Some(condition)) = (self.declared(&path, &text, declared), condition)
            else {
                continue;
            };
            let is_server = app
                .services
                .get(&name)
                .is_some_and(|it| it.runtime.restart.is_always());
            if condition == Condition::Completed && is_server {
                let message = format!(
                    "{name} never completes: give it restart: onFailure, or wait until it is ready"
                );
                self.error(&path, line, message);
            }
            if dependencies.insert(name, condition).is_some() {
                self.error(
                    &path,
                    line,
                    format!("{} is named twice: keep one", text.value),
                );
            }
        }
        dependencies
    }

    fn cycles(&mut self, spec: &SpecDoc, app: &Application) {
        let stuck: BTreeSet<&str> = app.deadlocked().into_iter().map(Name::as_str).collect();
        let mut documents = spec.services.iter().enumerate();
        if let Some((i, first)) = documents.find(|(_, it)| stuck.contains(&*it.name.value)) {
            let names = listed(stuck.iter().copied());
            let message = format!(
                "forms a dependency cycle, so {names} would never start: remove one dependency"
            );
            self.error(
                &format!("spec.services[{i}].dependsOn"),
                first.name.referenced.line(),
                message,
            );
        }
    }
}
