//! Compose files, by the Compose Specification.

use std::{collections::BTreeSet, path::Path};

use control_model::goal::{PolicyName, Service};
use ebpf_common::addr::Policy;

use self::{binds::Bind, identity::Identity, load::Loader, variables::Variables};
use crate::{
    draft::{Converted, Draft},
    field::{Field, Unread},
    input::{Host, Input, Options},
    names::label,
    report::Report,
    service::ServiceDraft,
};

mod binds;
mod build;
mod container;
mod disk;
mod files;
pub(crate) mod identity;
mod lifecycle;
mod load;
mod losses;
mod mounts;
mod networks;
mod options;
mod ports;
mod variables;

const UNREAD: Unread = Unread {
    inert: "annotations labels develop attach app_protocol consistency name cache_from cache_to tags logging shm_size pull_policy device_cgroup_rules",
    reasons: &[
        (
            "dns dns_opt dns_search domainname",
            "an instance resolves the application's services, and other names as its node does: set name servers on the hosts, or name single hosts in extra_hosts",
        ),
        (
            "ipc uts cgroup userns_mode",
            "a container shares no namespace with its node, and has no user namespace: delete the field; on hosts, /dev/shm has half of the memory anyway",
        ),
        (
            "driver driver_opts",
            "the mesh is the network: its services call each other by name without this field",
        ),
        (
            "ipam ipv4_address ipv6_address mac_address enable_ipv6",
            "the mesh assigns addresses: call services by name",
        ),
        (
            "placement",
            "Swarm's nodes are unknown: use constraints or nodeSelector in the goal file",
        ),
        (
            "update_config rollback_config",
            "Weft uses its own rolling update: use maxSurge and maxUnavailable in the goal file",
        ),
        (
            "nocopy",
            "a new volume starts with the image's files: mount a subpath of it to start empty",
        ),
        (
            "uid gid",
            "the file belongs to the container's user: set the service's user for another owner",
        ),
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
    identity: Identity,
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
    let (tree, variables, identity) = Loader::project(inputs, options, host, report)?;
    let root = Field::new(&tree, report);
    root.get("version").accept();
    root.get("name").accept();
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
        draft: Draft::new(identity.application.clone(), root),
        identity,
        options,
        binds: Vec::new(),
        folder: &inputs.first()?.folder,
    };
    project.draft.goal.project = Some(project.identity.project.clone());
    let all = root.require("services").entries();
    let (services, mut others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|it| project.is_enabled(it.1));
    if services.is_empty() && !others.is_empty() {
        root.get("services")
            .refuse("all have a profile, and none is active: set COMPOSE_PROFILES");
    }
    others.retain(|(name, source)| project.keep(name, *source));
    for (name, source) in services.iter().chain(&others) {
        project.note_binds(name, *source);
    }
    for (name, source) in services {
        let service = project.service(name, source);
        project.draft.add(service);
    }
    project.dependencies();
    project.keep_link_aliases(&others);
    project.container_names();
    project.networks(&others);
    for (name, source) in others.iter().filter(|_| options.deployed.lacks_project) {
        project.rename_claims(name, *source);
    }
    project.settle_kept();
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
        service.spend(active.len() * (1 + profiles.len()))
            && (profiles.is_empty() || active.split(',').map(str::trim).any(is_active))
    }

    /// Takes a service without an active profile into the goal as it is, if it runs.
    fn keep(&mut self, name: &str, source: Field<'a>) -> bool {
        let (name, profiles) = (label(name), source.get("profiles").texts().join(","));
        let running = self.options.deployed.running.get(&name);
        source.accept();
        source.info(match running {
            Some(_) => format!(
                "runs on unchanged, as under Compose: set COMPOSE_PROFILES={profiles} to update it"
            ),
            None => format!("left out, as by Compose: set COMPOSE_PROFILES={profiles} to run it"),
        });
        self.draft
            .goal
            .services
            .extend(running.map(|it| (name, it.clone())));
        running.is_some()
    }

    /// Keeps the names that the `links` of the services that run on give to the others.
    fn keep_link_aliases(&mut self, kept: &[(&'a str, Field<'a>)]) {
        for field in kept.iter().flat_map(|it| it.1.get("links").items()) {
            if let Some((callee, alias)) = field.peek().and_then(|it| it.split_once(':'))
                && let Some(target) = self.draft.services.get_mut(&label(callee))
            {
                target.aliases.push((field, alias.to_owned()));
            }
        }
    }

    /// Fits the services that run on to the others: a claim has one upload, and a dependency must exist.
    fn settle_kept(&mut self) {
        let Draft { goal, services, .. } = &mut self.draft;
        let kept = BTreeSet::from_iter(goal.services.keys().cloned());
        let volumes = || services.values().flat_map(|it| &it.goal.runtime.volumes);
        for Service {
            depends_on,
            runtime,
            ..
        } in goal.services.values_mut()
        {
            depends_on.retain(|it, _| services.contains_key(it) || kept.contains(it));
            for volume in runtime
                .volumes
                .iter_mut()
                .filter(|it| it.claim_name.is_some() && it.upload.is_some())
            {
                if let Some(other) =
                    volumes().find(|it| it.claim_name == volume.claim_name && it.upload.is_some())
                {
                    volume.upload.clone_from(&other.upload);
                }
            }
        }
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
        if service.goal.replicas > 1 {
            service.goal.policies.insert(PolicyName(Policy::Instance));
        }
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
}
