//! Compose files, by the Compose Specification.

use std::{collections::BTreeSet, path::Path};

use control_model::goal::{Condition, PolicyName, Restart, runtime::Egress, size::MAX_LINKS};

use ebpf_common::addr::Policy;

use self::{binds::Bind, load::Loader, variables::Variables};
use crate::{
    Host, Input, Options,
    draft::{Converted, Draft, link},
    field::{Field, Unread},
    names::{UNNAMED, label},
    report::Report,
    service::ServiceDraft,
    writer::Calls,
};

mod binds;
mod build;
mod container;
mod disk;
mod files;
mod load;
mod losses;
mod mounts;
mod options;
mod ports;
mod variables;

const UNREAD: Unread = Unread {
    inert: "annotations labels develop attach app_protocol consistency name cache_from cache_to tags logging shm_size pull_policy device_cgroup_rules",
    reasons: &[
        (
            "dns dns_opt dns_search domainname",
            "an instance resolves the application's services, and other names as its node does",
        ),
        (
            "ipc uts cgroup userns_mode",
            "a container shares no namespace with its node, and has no user namespace",
        ),
        ("driver driver_opts", "the mesh is the network"),
        (
            "external",
            "it is not attached: a call to another application needs a link in the goal file",
        ),
        (
            "ipam ipv4_address ipv6_address mac_address enable_ipv6",
            "the mesh assigns addresses: call services by name",
        ),
        (
            "stdin_open tty",
            "the program gets no terminal: use weft exec",
        ),
        ("init", "the program itself is PID 1"),
        (
            "placement",
            "Swarm's nodes are unknown: use constraints or nodeSelector in the goal file",
        ),
        (
            "update_config rollback_config",
            "Weft uses its own rolling update: use maxSurge and maxUnavailable in the goal file",
        ),
        ("uid gid", "the file belongs to the container's user"),
    ],
};

struct Project<'a> {
    root: Field<'a>,
    host: &'a dyn Host,
    variables: &'a Variables<'a>,
    draft: Draft<'a>,
    /// The contents of the secrets' files, which a mounted folder may hold too.
    secret_files: BTreeSet<Vec<u8>>,
    options: &'a Options,
    /// Those of all services.
    binds: Vec<Bind>,
    /// The folder of its first file.
    folder: &'a Path,
}

pub(crate) fn read(
    inputs: &[Input],
    options: &Options,
    host: &dyn Host,
    report: &Report,
) -> Option<Converted> {
    let (tree, variables) = Loader::project(inputs, options, host, report)?;
    let root = Field::new(&tree, report);
    root.get("version").accept();
    root.get("name").accept();
    let Some(name) = options.application(None, variables.get(load::PROJECT_NAME).as_deref()) else {
        root.refuse(UNNAMED);
        return None;
    };
    let files = tree
        .get("secrets")
        .into_iter()
        .flat_map(|it| it.entries())
        .filter_map(|it| it.1.get("file"));
    let secret_files = files
        .filter_map(|it| disk::bytes(&it.origin, it.text()?, host, report).ok())
        .collect();
    let mut project = Project {
        secret_files,
        root,
        host,
        variables: &variables,
        draft: Draft::new(name, root),
        options,
        binds: Vec::new(),
        folder: &inputs.first()?.folder,
    };
    let mut services = root.require("services").entries();
    services.retain(|it| project.is_enabled(it.1));
    for (name, source) in &services {
        project.note_binds(name, *source);
    }
    for (name, source) in services {
        let service = project.service(name, source);
        project.draft.add(service);
    }
    project.dependencies();
    project.peers();
    project.container_names();
    project.networks();
    project.losses();
    for section in ["configs", "networks", "secrets", "volumes"] {
        for (_, unused) in root
            .get(section)
            .entries()
            .into_iter()
            .filter(|it| it.1.is_unread())
        {
            unused.accept();
            unused.info("left out; no service uses it");
        }
    }
    root.sweep(&UNREAD);
    Some(project.draft.finish())
}

impl<'a> Project<'a> {
    fn is_enabled(&self, service: Field<'a>) -> bool {
        let profiles = service.get("profiles").texts();
        let active = self.variables.get("COMPOSE_PROFILES").unwrap_or_default();
        let is_active = |name: &str| name == "*" || profiles.iter().any(|it| it == name);
        let is_enabled = service.spend(active.len() * (1 + profiles.len()))
            && (profiles.is_empty() || active.split(',').map(str::trim).any(is_active));
        if !is_enabled {
            service.accept();
            service.info(format!(
                "left out, as by Compose: set COMPOSE_PROFILES={} to run it",
                profiles.join(",")
            ));
        }
        is_enabled
    }

    fn service(&mut self, name: &str, source: Field<'a>) -> ServiceDraft<'a> {
        let mut service = ServiceDraft::called(name, source);
        service.goal.any_port = true;
        for field in [source.get("container_name"), source.get("hostname")] {
            service
                .aliases
                .extend(field.word().map(|it| (field, it.to_owned())));
        }
        container::read(&mut service);
        self.image(&mut service);
        source.accept_defaults(&[("network_mode", "host")]);
        service.options.host_network = source.get("network_mode").peek() == Some("host");
        if service.options.host_network {
            // Docker ignores them too.
            source.get("ports").accept();
            source.get("expose").accept();
        } else {
            ports::read(&mut service);
        }
        self.environment(&mut service);
        self.mounts(&mut service);
        options::read(&mut service);
        service
    }

    /// Reads the start order, which also tells jobs from servers.
    fn dependencies(&mut self) {
        let services = &mut self.draft.services;
        let sources: Vec<_> = services
            .values()
            .map(|it| (it.name.clone(), it.source))
            .collect();
        let mut awaited = BTreeSet::new();
        for (name, source) in sources {
            let mut wanted = Vec::new();
            for (callee, field) in source.get("depends_on").entries() {
                field.accept_defaults(&[("restart", "false")]);
                let condition = field.get("condition").read("a condition: use service_started, service_healthy or service_completed_successfully", |text| match text {
                    "service_started" => Some(Condition::Started),
                    "service_healthy" => Some(Condition::Ready),
                    "service_completed_successfully" => Some(Condition::Completed),
                    _ => None,
                });
                if field.get("required").flag() != Some(false)
                    || services.contains_key(&label(callee))
                {
                    wanted.push((field, callee, None, condition.unwrap_or(Condition::Started)));
                }
            }
            for field in source.get("links").items() {
                let mut parts = field.text().unwrap_or_default().splitn(2, ':');
                wanted.push((
                    field,
                    parts.next().unwrap_or_default(),
                    parts.next(),
                    Condition::Started,
                ));
            }
            for (field, callee, alias, condition) in wanted {
                let Some(target) = services.get_mut(&label(callee)) else {
                    field.refuse(format!(
                        "there is no service {callee:?}: add it, or enable its profile"
                    ));
                    continue;
                };
                target
                    .aliases
                    .extend(alias.map(|it| (field, it.to_owned())));
                awaited.insert(target.name.clone());
                if condition == Condition::Completed {
                    target.goal.runtime.restart = Restart::Never;
                } else if condition == Condition::Ready && target.goal.runtime.readiness.is_none() {
                    target.waits_for_ports = true;
                    target.options.image_healthcheck = true;
                    field.info(format!("waits for the HEALTHCHECK of the image of {callee}; on Kubernetes, or without one, for its declared ports"));
                }
                services
                    .entry(name.clone())
                    .and_modify(|it| it.depend_on(label(callee), condition));
            }
        }
        for service in services.values_mut() {
            let is_server = awaited.contains(&service.name)
                || !service.goal.ports.is_empty()
                || service.options.host_network && !service.source.get("ports").is_empty()
                || service.goal.runtime.readiness.is_some();
            let source = service.source;
            let field = source
                .at("deploy.restart_policy.condition")
                .or(source.get("restart"));
            let restart = &mut service.goal.runtime.restart;
            match (field.word(), restart.is_always()) {
                (policy, true)
                    if !is_server && policy.is_none_or(|it| it.starts_with("on-failure")) =>
                {
                    service.options.may_complete = true
                }
                (None, true) => {}
                (Some(policy), true) if policy.starts_with("on-failure") => field
                    .info("the service is a server, and is also restarted after an exit with 0"),
                (Some("always" | "unless-stopped" | "any"), true)
                | (None | Some("no" | "none" | "false"), false) => {}
                (Some("no" | "none" | "false"), true) if !is_server => {
                    *restart = Restart::Never;
                    field.info("the service is a job: it is not moved, and --wait waits for it to complete");
                }
                (Some(_), true) => field.changed(
                    "the service is treated as a server, and is restarted after every exit",
                ),
                (Some(policy), false) => {
                    *restart = Restart::OnFailure;
                    if policy != "on-failure" {
                        field.changed("another service waits for it to complete, so it is restarted until it succeeds");
                    }
                }
            }
            service.goal.keeps_image_volumes = service.goal.runtime.restart.is_always();
        }
    }

    /// Gives the members of a cluster, such as Redis' or Kafka's, what they need to find each other.
    fn peers(&mut self) {
        let services = &mut self.draft.services;
        let images: Vec<_> = services.values().map(|it| it.goal.image.clone()).collect();
        for goal in services.values_mut().map(|it| &mut it.goal) {
            if goal.replicas > 1 {
                goal.policies.insert(PolicyName(Policy::Instance));
            } else if goal.runtime.readiness.is_some() {
                // A member is healthy only after it has reached the others, which Docker does not hide until then.
                goal.publishes_unready = images.iter().filter(|it| **it == goal.image).count() > 1;
            }
        }
    }

    /// Makes an alias of a name that Compose gives a container, such as `shop-db-1`, if a setting has it.
    fn container_names(&mut self) {
        let project = self
            .variables
            .get(load::PROJECT_NAME)
            .unwrap_or_else(|| self.draft.goal.name.name.to_string());
        let services = &mut self.draft.services;
        let mut words = BTreeSet::new();
        for (_, text) in services.values_mut().flat_map(ServiceDraft::texts_mut) {
            let all = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c));
            words.extend(all.filter(|it| it.starts_with(&project)).map(str::to_owned));
        }
        for (name, source) in self.root.get("services").entries() {
            let names = ['-', '_'].map(|it| format!("{project}{it}{name}{it}1"));
            if let Some(service) = services.get_mut(&label(name)) {
                let used = names.into_iter().filter(|it| words.contains(it));
                service.aliases.extend(used.map(|it| (source, it)));
            }
        }
    }

    /// Links the services that share a network.
    fn networks(&mut self) {
        let declared = self.root.get("networks");
        let mut members = Vec::new();
        for service in self.draft.services.values_mut() {
            let mut networks = BTreeSet::new();
            for (name, field) in service.source.get("networks").entries() {
                networks.insert(name);
                let aliases = field.get("aliases").items().into_iter();
                service
                    .aliases
                    .extend(aliases.filter_map(|it| Some((it, it.word()?.to_owned()))));
            }
            service.source.accept_defaults(&[
                ("network_mode", "none"),
                ("network_mode", "bridge"),
                ("network_mode", "default"),
            ]);
            if networks.is_empty() && service.source.get("network_mode").peek() != Some("none") {
                networks.insert("default");
            }
            service.goal.runtime.egress = Egress::None;
            for network in networks.iter().map(|it| declared.get(it)) {
                network.accept_defaults(&[
                    ("driver", "bridge"),
                    ("driver", "overlay"),
                    ("external", "false"),
                ]);
                if !network.get("internal").is_true() {
                    service.goal.runtime.egress = Egress::Host;
                }
            }
            members.push((service.name.clone(), networks));
        }
        let pairs = members
            .iter()
            .flat_map(|from| members.iter().map(move |to| (from, to)));
        let pairs =
            pairs.filter(|(from, to)| declared.spend(from.1.len()) && !from.1.is_disjoint(&to.1));
        let links = pairs.map(|(from, to)| link(&from.0, self.draft.goal.name.service(&to.0)));
        // One too many is enough for the refusal.
        let links: Vec<_> = links.take(MAX_LINKS + 1).collect();
        if links.len() < members.len().pow(2) {
            (self.draft.calls, self.draft.goal.links) = (Calls::Listed, links);
        }
    }
}
