//! A service while it is converted, with the rules that all formats share.

use std::collections::BTreeMap;

pub(crate) use control_model::goal::{DEFAULT_POLICIES, runtime::DEFAULT_MODE};
use control_model::{
    goal::{
        Bytes, Condition, Port, Protocol, Runtime, Service,
        options::ContainerOptions,
        publish::Reach,
        runtime::{ConfigFile, SecretUse, StopSignal, Tmpfs, Volume},
    },
    name::Name,
};

use crate::{
    field::Field,
    names::{label, unique},
    tree::NODE_BYTES,
};

/// The default of `startupSeconds` for an instance that runs.
const DEFAULT_STARTUP_S: u32 = 600;

/// The value of a variable or file.
#[derive(Clone)]
pub(crate) enum Content {
    Text(String),
    Secret(Name),
}

/// A declared port that the source opens on nodes.
pub(crate) struct Publication<'a> {
    pub(crate) source: Field<'a>,
    pub(crate) protocol: Protocol,
    pub(crate) port: u16,
    /// `None` leaves the choice to Weft.
    pub(crate) node_port: Option<u16>,
    pub(crate) reach: Reach,
}

pub(crate) struct ServiceDraft<'a> {
    pub(crate) name: Name,
    pub(crate) source: Field<'a>,
    pub(crate) goal: Service,
    pub(crate) options: ContainerOptions,
    pub(crate) env: BTreeMap<String, (Field<'a>, Content)>,
    pub(crate) aliases: Vec<(Field<'a>, String)>,
    pub(crate) publications: Vec<Publication<'a>>,
    /// False if an instance without a probe is ready once it runs, as in all the formats.
    pub(crate) waits_for_ports: bool,
    /// By path.
    pub(crate) secret_modes: BTreeMap<String, u32>,
    files: BTreeMap<String, (Content, u32)>,
}

impl<'a> ServiceDraft<'a> {
    pub(crate) fn new(name: Name, source: Field<'a>) -> Self {
        let goal = Service {
            replicas: 1,
            policies: DEFAULT_POLICIES.into(),
            runtime: Runtime {
                in_image: true,
                ..Runtime::default()
            },
            ..Service::default()
        };
        Self {
            name,
            source,
            goal,
            options: ContainerOptions::default(),
            env: BTreeMap::new(),
            aliases: Vec::new(),
            publications: Vec::new(),

            waits_for_ports: false,
            files: BTreeMap::new(),
            secret_modes: BTreeMap::new(),
        }
    }

    /// A service that callers know as `host`, which need not be a label.
    pub(crate) fn called(host: &str, source: Field<'a>) -> Self {
        let mut service = Self::new(label(host), source);
        if service.name.as_str() != host {
            source.info(format!(
                "is called {}; callers can still use {host}",
                service.name
            ));
            service.aliases.push((source, host.to_owned()));
        }
        service
    }

    /// A later value replaces an earlier one.
    pub(crate) fn set_variable(&mut self, source: Field<'a>, name: &str, value: Content) {
        if !is_variable(name) {
            source.dropped(format!("a goal file does not allow a variable called {name:?}: pass the setting as an argument or in a file"));
        } else if source.spend(NODE_BYTES + name.len()) {
            self.env.insert(name.to_owned(), (source, value));
        }
    }

    pub(crate) fn set_file(&mut self, path: &str, content: Content, mode: u32) {
        if self.source.spend(NODE_BYTES + path.len()) {
            self.files.insert(normal_path(path), (content, mode));
        }
    }

    /// Its arguments, variables and files, each with its source.
    pub(crate) fn texts_mut(&mut self) -> impl Iterator<Item = (Field<'a>, &mut String)> {
        let source = self.source;
        let variables = self.env.values_mut().map(|(source, it)| (*source, it));
        let contents = variables.chain(self.files.values_mut().map(move |it| (source, &mut it.0)));
        let texts = contents.filter_map(|(source, content)| match content {
            Content::Text(text) => Some((source, text)),
            Content::Secret(_) => None,
        });
        let words = self
            .goal
            .command
            .iter_mut()
            .chain(&mut self.goal.runtime.args);
        texts.chain(words.map(move |it| (source, it)))
    }

    pub(crate) fn target_of(&self, protocol: Protocol, port: u16) -> Option<u16> {
        let mut ports = self.goal.ports.iter();
        ports
            .find(|it| (it.protocol, it.port) == (protocol, port))
            .map(|it| it.target_port)
    }

    /// Declares a port, unless its number is declared already.
    pub(crate) fn declare(
        &mut self,
        name: Option<&str>,
        protocol: Protocol,
        port: u16,
        target_port: u16,
    ) {
        if !self.source.spend(NODE_BYTES * self.goal.ports.len())
            || self.target_of(protocol, port).is_some()
        {
            return;
        }
        let is_taken = |name: &Name| self.goal.ports.iter().any(|it| it.name == *name);
        let numbered = format!("{protocol:?}-{port}");
        let name = name.map(label).filter(|it| !is_taken(it));
        let name = name.unwrap_or_else(|| unique(&numbered, &numbered, is_taken));
        self.goal.ports.push(Port {
            name,
            protocol,
            port,
            target_port,
            follow: false,
        });
    }

    pub(crate) fn publish(
        &mut self,
        source: Field<'a>,
        protocol: Protocol,
        port: u16,
        node_port: Option<u16>,
    ) {
        self.publish_to(Reach::default(), source, protocol, (port, node_port));
    }

    pub(crate) fn publish_to(
        &mut self,
        reach: Reach,
        source: Field<'a>,
        protocol: Protocol,
        (port, node_port): (u16, Option<u16>),
    ) {
        self.declare(None, protocol, port, port);
        if source.spend(NODE_BYTES * self.publications.len()) {
            self.publications.push(Publication {
                source,
                protocol,
                port,
                node_port,
                reach,
            });
        }
    }

    /// Adds a lasting volume of the slot's own.
    pub(crate) fn mount(&mut self, name: &str, path: &str) -> &mut Volume {
        let volumes = &mut self.goal.runtime.volumes;
        let is_within = self.source.spend(NODE_BYTES * volumes.len());
        let name = unique(name, path, |name| {
            is_within && volumes.iter().any(|it| it.name == *name)
        });
        volumes.push_mut(Volume::new(name, normal_path(path)))
    }

    pub(crate) fn mount_empty(&mut self, path: &str) {
        self.mount(path, path).empty_dir = true;
    }

    pub(crate) fn mount_memory(&mut self, path: &str, tmpfs: Tmpfs) {
        let volume = self.mount(path, path);
        (volume.empty_dir, volume.memory) = (true, Some(tmpfs));
    }

    pub(crate) fn set_memory(&mut self, request: Option<u64>, limit: Option<u64>) {
        let (request, limit) = (request.unwrap_or(0), limit.unwrap_or(0));
        self.goal.requests.memory = Bytes::new(request);
        self.goal.runtime.limits.memory = Bytes::new(limit);
        self.goal.runtime.uncapped_memory = request > 0 && limit == 0;
    }

    /// Gives an instance at least this long to get ready.
    pub(crate) fn allow_startup(&mut self, seconds: u32) {
        let startup_s = &mut self.goal.runtime.startup_s;
        *startup_s =
            (*startup_s).max(Some(seconds.min(86_400)).filter(|it| *it > DEFAULT_STARTUP_S));
    }

    pub(crate) fn set_grace(&mut self, source: Field<'a>, seconds: Option<u32>) {
        self.goal.runtime.grace_s = seconds.map(|it| it.min(3_600));
        if self.goal.runtime.grace_s != seconds {
            source.changed("is one hour, the longest grace period");
        }
    }

    pub(crate) fn set_stop_signal(&mut self, source: Field<'a>) {
        let Some(word) = source.word() else { return };
        let name = format!("SIG{}", word.to_ascii_uppercase().trim_start_matches("SIG"));
        self.goal.runtime.stop_signal = StopSignal::ALL
            .iter()
            .find(|it| it.0 == name)
            .map(|it| it.1);
        if self.goal.runtime.stop_signal.is_none() {
            source.dropped(format!(
                "the stop signal must be one of {}",
                StopSignal::ALL.map(|it| it.0).join(", ")
            ));
        }
    }

    /// The first condition for a service counts.
    pub(crate) fn depend_on(&mut self, service: Name, condition: Condition) {
        self.goal.depends_on.entry(service).or_insert(condition);
    }

    pub(crate) fn finish(self) -> Service {
        let mut goal = self.goal;
        let runtime = &mut goal.runtime;
        runtime.options = self.options.boxed();
        for (key, (_, content)) in self.env {
            match content {
                Content::Text(text) => drop(goal.env.insert(key, text)),
                Content::Secret(name) => runtime.secrets.push(SecretUse {
                    name,
                    env: Some(key),
                    path: None,
                    mode: None,
                    revision: None,
                }),
            }
        }
        for (path, (content, mode)) in self.files {
            match content {
                Content::Text(content) => runtime.files.push(ConfigFile {
                    path,
                    content,
                    mode,
                }),
                Content::Secret(name) => runtime.secrets.push(SecretUse {
                    name,
                    env: None,
                    mode: self.secret_modes.get(&path).copied(),
                    path: Some(path),
                    revision: None,
                }),
            }
        }
        if !self.waits_for_ports && runtime.readiness.is_none() && goal.backends.is_empty() {
            let tcp = goal.ports.iter().filter(|it| it.protocol == Protocol::Tcp);
            runtime.unprobed_ports = tcp.map(|it| it.target_port).collect();
        }
        goal
    }
}

pub(crate) fn is_variable(name: &str) -> bool {
    name.bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
        && name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && !name.starts_with("WEFT_")
}

/// `None` drops the port.
pub(crate) fn protocol(port: Field<'_>, name: Option<&str>) -> Option<Protocol> {
    match &*name.unwrap_or("tcp").to_ascii_lowercase() {
        "tcp" => return Some(Protocol::Tcp),
        "udp" => return Some(Protocol::Udp),
        other => port.dropped(format!("Weft carries TCP and UDP, not {other:?}")),
    }
    None
}

pub(crate) fn refuse_writable_file(mount: Field<'_>, source: &str) {
    mount.refuse(format!(
        "{source} is taken for a single file, and what the service writes to one would be lost: mount the folder that holds it, or make the mount read-only"
    ));
}

pub(crate) fn looks_like_file(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    let has_extension = name.rsplit_once('.').is_some_and(|(stem, extension)| {
        !stem.is_empty() && extension != "d" && extension.bytes().all(|b| b.is_ascii_alphabetic())
    });
    has_extension
        || matches!(
            path,
            "/etc/localtime"
                | "/etc/timezone"
                | "/etc/passwd"
                | "/etc/group"
                | "/etc/hosts"
                | "/etc/machine-id"
        )
}

/// An absolute path without `.`, `..` and empty parts.
pub(crate) fn normal_path(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/').filter(|it| !matches!(*it, "" | ".")) {
        match part {
            ".." => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}
