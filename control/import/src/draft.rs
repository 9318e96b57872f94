//! An application while it is converted. Finishing it settles what its services compete for: names and ports of nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use control_model::{
    goal::{
        self, Application, Link, Protocol, Weights,
        publish::{Locality, PublishedPort},
        size::{MAX_FILE_BYTES, MAX_SERVICES},
    },
    name::{AppName, Name, ServiceName},
    secret::{LONGEST, Value},
};

use crate::{
    field::Field,
    input::{Input, Origin},
    names::{hash, unique},
    report::{Report, Severity},
    service::{Content, Publication, ServiceDraft},
    writer::{Calls, write_with},
};

/// Kubernetes' default range of node ports.
const NODE_PORTS: Range<u16> = 30_000..32_768;

pub(crate) struct Draft<'a> {
    pub(crate) source: Field<'a>,
    /// With only the services that need no conversion, and the links that are spelled out.
    pub(crate) goal: Application,
    pub(crate) calls: Calls,
    pub(crate) services: BTreeMap<Name, ServiceDraft<'a>>,
    pub(crate) builds: Vec<Build>,
    /// Each with its name in the source.
    secrets: BTreeMap<Name, (String, Value)>,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(name: AppName, source: Field<'a>) -> Self {
        let goal = Application {
            name,
            services: BTreeMap::new(),
            links: Vec::new(),
            weights: Weights::default(),
            grants: Vec::new(),
            priority: 0,
            partition: None,
            domain: None,
            budget: None,
            project: None,
            fleet: None,
            member: None,
        };
        Self {
            source,
            goal,
            calls: Calls::All,
            services: BTreeMap::new(),
            builds: Vec::new(),
            secrets: BTreeMap::new(),
        }
    }

    pub(crate) fn add(&mut self, service: ServiceDraft<'a>) {
        if let Some(first) = self.services.get(&service.name) {
            let Origin { file, line, .. } = first.source.origin;
            service.source.refuse(format!(
                "is called {}, like the one at {}:{line}: rename one, or convert them one by one",
                service.name, file.name
            ));
        } else if self.services.len() == MAX_SERVICES {
            self.source.refuse(format!(
                "there are more services than the limit of {MAX_SERVICES}: split the application"
            ));
        } else {
            self.services.insert(service.name.clone(), service);
        }
    }

    /// The link between two services, which is added if it is new.
    pub(crate) fn link(&mut self, from: &Name, to: ServiceName) -> &mut Link {
        let links = &mut self.goal.links;
        let is_within = self.source.spend(links.len());
        match links
            .iter()
            .position(|it| !is_within || it.from == *from && it.to == to)
        {
            Some(index) => &mut links[index],
            None => links.push_mut(link(from, to)),
        }
    }

    /// Makes a secret whose name begins with the application's, since a namespace's applications share their secrets.
    pub(crate) fn secret(&mut self, source: Field<'a>, name: &str, bytes: &[u8]) -> Content {
        if bytes.len() > LONGEST {
            source.refuse(format!(
                "the secret is larger than {} KiB: put it on a volume",
                LONGEST >> 10
            ));
        }
        // Weft has no empty secrets.
        if bytes.is_empty() || !source.spend(bytes.len() + name.len()) {
            return Content::Text(String::new());
        }
        let entry = (name.to_owned(), Value::new(bytes));
        let is_taken = |it: &Name| self.secrets.get(it).is_some_and(|known| *known != entry);
        let name = unique(&format!("{}-{name}", self.goal.name.name), name, is_taken);
        self.secrets.insert(name.clone(), entry);
        Content::Secret(name)
    }

    pub(crate) fn secret_value(&self, name: &Name) -> Option<&[u8]> {
        self.secrets.get(name).map(|it| it.1.reveal())
    }

    /// Names a secret whose value the source does not hold.
    pub(crate) fn external_secret(&self, source: Field<'a>, name: &str) -> Content {
        let (namespace, name) = (&self.goal.name.namespace, crate::names::label(name));
        source.info(format!(
            "its value is not in the files: instances wait for weft secret set {namespace}/{name}"
        ));
        Content::Secret(name)
    }

    pub(crate) fn finish(mut self) -> Converted {
        self.settle_aliases();
        let publications = self.services.values().flat_map(|it| &it.publications);
        let mut ports = NodePorts {
            wanted: publications.filter_map(|it| it.node_port).collect(),
            taken: BTreeSet::new(),
        };
        let (mut goal, mut origins) = (self.goal, BTreeMap::new());
        for (name, mut service) in self.services {
            for publication in std::mem::take(&mut service.publications) {
                ports.open(&goal.name, &mut service, &publication);
            }
            origins.insert(name.clone(), service.source.origin.clone());
            goal.services.insert(name, service.finish());
        }
        let used: BTreeSet<_> = goal
            .services
            .values()
            .flat_map(|it| it.runtime.secret_names())
            .collect();
        let secrets = self.secrets.into_iter().filter(|it| used.contains(&it.0));
        let secrets = secrets
            .map(|(name, (_, value))| Secret {
                application: goal.name.clone(),
                name,
                value,
            })
            .collect();
        Converted {
            goal,
            calls: self.calls,
            builds: self.builds,
            secrets,
            origin: self.source.origin.clone(),
            origins,
        }
    }

    fn settle_aliases(&mut self) {
        let mut owners: BTreeMap<_, _> = self
            .services
            .keys()
            .map(|it| (it.to_string(), it.clone()))
            .collect();
        for service in self.services.values_mut() {
            for (source, alias) in &service.aliases {
                let alias = alias.to_ascii_lowercase();
                let is_new = !owners.contains_key(&alias);
                let owner = owners
                    .entry(alias.clone())
                    .or_insert_with(|| service.name.clone());
                if alias == "localhost"
                    || !alias
                        .bytes()
                        .all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
                {
                    source.changed(format!(
                        "{alias:?} cannot be a service's host name, so callers must use {}",
                        service.name
                    ));
                } else if *owner != service.name && source.origin.path.contains(".links[") {
                    source.breaks(format!(
                        "the name {alias} would lead to the service {owner}, because a name is the same for all services: call {} by its own name",
                        service.name
                    ));
                } else if *owner != service.name {
                    source.changed(format!(
                        "the name {alias} resolves only to {owner}: give each service its own name"
                    ));
                } else if is_new {
                    service.goal.aliases.push(alias);
                }
            }
        }
    }
}

pub(crate) fn link(from: &Name, to: ServiceName) -> Link {
    Link {
        from: from.clone(),
        to,
        max_latency: None,
        max_loss: None,
        bandwidth: None,
        rate: 1,
        policy: None,
        implied: None,
    }
}

struct NodePorts {
    /// The numbers that the source names, which are never chosen for another port.
    wanted: BTreeSet<u16>,
    taken: BTreeSet<(Protocol, u16)>,
}

impl NodePorts {
    fn open(
        &mut self,
        application: &AppName,
        service: &mut ServiceDraft<'_>,
        publication: &Publication<'_>,
    ) {
        let Publication {
            source,
            protocol,
            port: mut vip_port,
            node_port,
            ref reach,
        } = *publication;
        if !source.spend(NODE_PORTS.len()) {
            return;
        }
        let mut published = service.goal.published.iter_mut();
        let earlier = published.find(|it| (it.protocol, it.vip_port) == (protocol, vip_port));
        let is_second = earlier.is_some();
        if let Some(same) = earlier.filter(|it| node_port.is_none_or(|port| port == it.port)) {
            match (same.reach.host_ip, reach.host_ip) {
                (Some(first), Some(second)) if first != second => {
                    let reason = format!(
                        "a port is published at one address, here {first}, or at all: keep one, or leave the addresses out"
                    );
                    match second.is_loopback() && second.is_ipv6() {
                        true => source.dropped(reason),
                        false => source.breaks(reason),
                    }
                }
                (Some(_), None) if node_port.is_some() => same.reach.host_ip = None,
                _ => {}
            }
            return;
        }
        let is_free = |port: &u16| !self.taken.contains(&(protocol, *port));
        let start =
            hash(&format!("{application}/{}/{vip_port}", service.name)) as usize % NODE_PORTS.len();
        let mut choices = NODE_PORTS
            .skip(start)
            .chain(NODE_PORTS)
            .filter(|it| !self.wanted.contains(it));
        let Some(port) = node_port.filter(is_free).or_else(|| choices.find(is_free)) else {
            return source.refuse("no free node port is left: publish fewer ports");
        };
        // A declared port is published once, so a second number needs a declared port of its own.
        if is_second {
            let (Some(target), None) = (
                service.target_of(protocol, vip_port),
                service.target_of(protocol, port),
            ) else {
                return source.dropped("this port is published under another number already: keep one number, or choose another");
            };
            service.declare(None, protocol, port, target);
            vip_port = port;
        }
        match node_port {
            None => source.info(format!("is published at port {port} of the nodes")),
            Some(wanted) if wanted != port && reach.host_ip.is_some() => source.breaks(format!("another service has port {wanted}, and a port leads to one service at all addresses: choose another")),
            Some(wanted) if wanted != port => source.changed(format!(
                "is published at port {port} of the nodes, because {wanted} is already in use"
            )),
            Some(_) => {}
        }
        self.taken.insert((protocol, port));
        let mut reach = reach.clone();
        if !service.goal.runtime.egress.is_host() {
            reach.local = Locality::Any;
        }
        service.goal.published.push(PublishedPort {
            reach,
            protocol,
            vip_port,
            port,
            clusters: BTreeSet::new(),
        });
    }
}

/// An image that the caller must build and push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Build {
    pub application: AppName,
    pub service: Name,
    /// Its name in the goal.
    pub image: String,
    /// True if the file has that name, so a registry or the nodes may have the image.
    pub is_named: bool,
    /// The arguments of `docker build`; the context comes last.
    pub arguments: Vec<String>,
    /// The text that replaces the context's Dockerfile.
    pub dockerfile: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secret {
    pub application: AppName,
    pub name: Name,
    pub value: Value,
}

/// An application that is not validated yet.
pub(crate) struct Converted {
    pub(crate) goal: Application,
    calls: Calls,
    pub(crate) secrets: Vec<Secret>,
    pub(crate) builds: Vec<Build>,
    pub(crate) origin: Origin,
    origins: BTreeMap<Name, Origin>,
}

impl Converted {
    /// Its goal file. Each error in that is refused at the source of its service.
    pub(crate) fn validated(&self, report: &Report) -> String {
        let text = write_with(&self.goal, self.calls);
        if text.len() > MAX_FILE_BYTES {
            return text;
        }
        for error in goal::parse(&text).err().into_iter().flat_map(|it| it.0) {
            let service = error.path.strip_prefix("spec.services[").and_then(|rest| {
                let (index, field) = rest.split_once(']')?;
                Some((
                    self.origins
                        .get(self.goal.services.keys().nth(index.parse().ok()?)?)?,
                    field.trim_start_matches('.'),
                ))
            });
            let (origin, field) = service.unwrap_or((&self.origin, &error.path));
            report.add(
                Severity::Refused,
                origin,
                &format!("in the converted goal file, {field}: {}", error.message),
            );
        }
        text
    }
}

/// Refuses applications that together are past the limits of one goal file.
pub(crate) fn check_size(text: &str, inputs: &[Input], report: &Report) {
    if text.len() > MAX_FILE_BYTES {
        report.refuse_all(
            inputs,
            &format!(
                "the goal file would be larger than {} MiB: put large files into the images",
                MAX_FILE_BYTES >> 20
            ),
        );
    } else if !report.has_refusal()
        && text.contains("\n---\n")
        && let Err(errors) = goal::parse(text)
    {
        report.refuse_all(
            inputs,
            &format!("the converted goal file is invalid: {errors}"),
        );
    }
}
