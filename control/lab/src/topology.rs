//! Reads and checks a topology file; `docs/lab.md` lists its fields.

pub(crate) mod document;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fs::File, io::Read, path::Path};

use control_model::goal::{
    ErrorList, GoalError, GoalErrors, Latency,
    size::{MAX_ERRORS, MAX_FILE_BYTES},
    yaml,
};

use self::document::{Cluster, Document, WrittenDelay};
use crate::{
    error::LabError,
    spec::{Delay, Family, Layout, Line, MAX_DELAY, Network, Site, Spec},
};

/// A site's number is one byte of its addresses.
const MAX_SITES: usize = 250;
/// A LAN is a /24.
const MAX_NODES: u8 = 200;
/// The leads' names, in the order of their sites.
const LEADS: [&str; 9] = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
/// A node's name is part of the paths of unix sockets, which have at most 107 bytes.
const MAX_NAME_BYTES: usize = 32;

pub(crate) fn load(path: &Path) -> Result<Spec, LabError> {
    read(path, "topology", parse)
}

/// Reads and parses a YAML file of some `kind`, within the size limit of goal files.
pub(crate) fn read<T>(
    path: &Path,
    kind: &str,
    parse: impl FnOnce(&str) -> Result<T, GoalErrors>,
) -> Result<T, LabError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes))
        .map_err(LabError::file(path))?;
    let text = if bytes.len() > MAX_FILE_BYTES {
        let message = format!("has more than {MAX_FILE_BYTES} bytes: is it a {kind} file?");
        Err(GoalError::new("", 0, &message))
    } else {
        yaml::decode(&bytes)
    };
    let parsed = text.map_err(GoalErrors::from).and_then(|text| parse(&text));
    parsed.map_err(|errors| LabError::InvalidFile {
        path: path.to_owned(),
        errors,
    })
}

pub(crate) fn parse(text: &str) -> Result<Spec, GoalErrors> {
    let document: Document = yaml::document(text)?;
    let mut check = Check::new(text);
    let count = document.clusters.len();
    if !(1..=MAX_SITES).contains(&count) {
        check.refuse(
            "clusters",
            &format!("there are {count}: use 1 to {MAX_SITES}"),
        );
    }
    let numbered = (1..=u8::MAX).zip(&document.clusters).take(MAX_SITES);
    let sites = numbered.map(|(number, cluster)| check.site(number, cluster));
    let mut spec = Spec {
        sites: sites.collect(),
        delays: Vec::new(),
        default_delay_us: 0,
        layout: Layout::Internet,
        no_relay: document.relay == Some(false),
        local: document.local.clone().unwrap_or_default(),
        ..Spec::default()
    };
    if let Some(delay) = document.default_delay {
        spec.default_delay_us = check.delay_us("default_delay", delay.0);
    }
    for (index, written) in document.delays.iter().flatten().enumerate() {
        let delay = check.delay(&spec, &format!("delays[{index}]"), written);
        spec.delays.extend(delay);
    }
    check.place_leads(&mut spec.sites, &document.clusters);
    check.names(&spec);
    // These rules would only repeat an earlier error.
    if check.is_empty() {
        check.reachability(&spec);
    }
    check.finish().map(|()| spec)
}

/// Collects the errors of a file, each with its line.
pub(crate) struct Check<'text> {
    text: &'text str,
    errors: ErrorList,
    refusals: usize,
}

/// The path of a field of the site's cluster.
fn field(site: &Site, name: &str) -> String {
    format!("clusters[{}].{name}", site.number - 1)
}

impl<'text> Check<'text> {
    pub(crate) fn new(text: &'text str) -> Self {
        Self {
            text,
            errors: ErrorList::default(),
            refusals: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.refusals == 0
    }

    pub(crate) fn finish(self) -> Result<(), GoalErrors> {
        self.errors.finish()
    }

    pub(crate) fn refuse(&mut self, path: &str, message: &str) {
        // A field that is left out is reported at its parent. Each search reads the file, so only listed errors get one.
        let parent = path.rsplit_once('.').map(|(parent, _)| parent);
        let line = [Some(path), parent]
            .into_iter()
            .flatten()
            .filter(|_| self.refusals < MAX_ERRORS)
            .map(|path| yaml::line_of(self.text, path))
            .find(|line| *line > 0);
        self.errors.push(path, line.unwrap_or(0), message);
        self.refusals += 1;
    }

    fn site(&mut self, number: u8, cluster: &Cluster) -> Site {
        let families = cluster.families.as_ref();
        let mut site = Site {
            name: cluster.name.0.to_string(),
            number,
            lead: None,
            nodes: 1,
            facts: cluster.facts(),
            cpu: cluster.cpu.map(|cpu| cpu.0),
            memory: cluster.memory.map(|memory| memory.0),
            network: cluster.network.unwrap_or_default(),
            line: cluster
                .line
                .as_ref()
                .map_or_else(Line::default, |it| it.0.applied_to(Line::default())),
            families: families.map_or(vec![Family::Ipv4], |it| it.0.clone()),
            generation: 0,
            has_workers: cluster.workers == Some(true),
            hosts: cluster.hosts(),
        };
        if site.name.len() > MAX_NAME_BYTES {
            let name = &site.name;
            let message = format!("{name:?} is too long: use at most {MAX_NAME_BYTES} characters");
            self.refuse(&field(&site, "name"), &message);
        }
        if let Some(yaml::Numeral(text)) = &cluster.nodes {
            match text.parse() {
                Ok(nodes @ 1..=MAX_NODES) => site.nodes = nodes,
                _ => {
                    let message =
                        format!("{text:?} is not a number of nodes: use 1 to {MAX_NODES}");
                    self.refuse(&field(&site, "nodes"), &message);
                }
            }
        }
        for name in site.hosts.keys() {
            let (cluster, nodes) = (&site.name, site.nodes);
            if (1..=nodes).all(|it| *name != format!("{cluster}-{it}")) {
                let message =
                    format!("unknown node {name:?}: use {cluster}-1 to {cluster}-{nodes}");
                self.refuse(&field(&site, "hosts"), &message);
            }
        }
        let is_nat = site.network.translates() && site.network != Network::Tcp443;
        if site.families.is_empty() {
            let message = "the list is empty: use ipv4, ipv6 or [ipv4, ipv6]";
            self.refuse(&field(&site, "families"), message);
        } else if is_nat && site.families == [Family::Ipv6] {
            let message = format!(
                "{} translates only IPv4: add ipv4 to families, or use firewalled",
                site.network.name()
            );
            self.refuse(&field(&site, "network"), &message);
        }
        site
    }

    fn delay_us(&mut self, path: &str, delay: Latency) -> u64 {
        if delay > MAX_DELAY {
            self.refuse(
                path,
                &format!("{delay} is too long: use at most {MAX_DELAY}"),
            );
        }
        delay.as_us().into()
    }

    fn delay(&mut self, spec: &Spec, path: &str, written: &WrittenDelay) -> Option<Delay> {
        let one_way_us = self.delay_us(&format!("{path}.delay"), written.delay.0);
        let unknown = written.between.iter().find_map(|it| spec.site(it).err());
        let problem = match (unknown, &written.between[..]) {
            (Some(error), _) => error.to_string(),
            (None, [a, b]) if spec.delays.iter().any(|delay| delay.joins(a, b)) => {
                format!("{a} and {b} have a delay already: it holds both ways, so give it once")
            }
            (None, [a, b]) if a != b => {
                let between = [a.clone(), b.clone()];
                return Some(Delay {
                    between,
                    one_way_us,
                });
            }
            (None, names) => format!("{names:?} is not a pair: name two different sites"),
        };
        self.refuse(&format!("{path}.between"), &problem);
        None
    }

    fn place_leads(&mut self, sites: &mut [Site], clusters: &[Cluster]) {
        let preferences: Vec<_> = clusters.iter().map(|cluster| cluster.lead).collect();
        let (preference, most) = match preferences.contains(&Some(true)) {
            true => (Some(true), usize::MAX),
            false => (None, 1),
        };
        if !preferences.is_empty() && !preferences.contains(&preference) {
            self.refuse("clusters", "no site has a lead: give one `lead: true`");
        }
        let chosen = sites
            .iter_mut()
            .zip(preferences)
            .filter(|it| it.1 == preference);
        for (index, (site, _)) in chosen.take(most).enumerate() {
            site.lead = LEADS.get(index).map(|name| (*name).to_owned());
            if index == LEADS.len() {
                let message = format!("there are too many leads: use at most {index}");
                self.refuse(&field(site, "lead"), &message);
            }
        }
    }

    /// Machines' names are made of the sites', and may collide although those differ.
    fn names(&mut self, spec: &Spec) {
        let mut owners = BTreeMap::new();
        for site in &spec.sites {
            let machines = spec.machines_at(site).into_iter().map(|it| it.name);
            let mut names = machines.chain([site.router_name()]);
            let taken = names.find_map(|name| Some((owners.insert(name.clone(), site)?, name)));
            let name = &site.name;
            let message = match taken {
                None => continue,
                Some((other, _)) if other.name == *name => {
                    format!("{name:?} is used twice: name each cluster once")
                }
                Some((other, machine)) => format!(
                    "{name:?} and {:?} would both have a machine {machine}: rename one",
                    other.name
                ),
            };
            self.refuse(&field(site, "name"), &message);
        }
    }

    fn reachability(&mut self, spec: &Spec) {
        let lead_with_only = |family| {
            let mut sites = spec.sites.iter();
            sites.find(|site| site.lead.is_some() && site.families == [family])
        };
        if let (Some(four), Some(six)) =
            (lead_with_only(Family::Ipv4), lead_with_only(Family::Ipv6))
        {
            let message = format!(
                "the leads at {} (only ipv4) and {} (only ipv6) cannot reach each other: \
                 give one of the sites `families: [ipv4, ipv6]`, or no lead",
                four.name, six.name
            );
            self.refuse(&field(six, "families"), &message);
        }
        for site in &spec.sites {
            if spec.lead_addresses(&site.families).is_empty() {
                let message = format!(
                    "{} has only {}, which no lead has: give it or a lead's site `families: [ipv4, ipv6]`",
                    site.name,
                    site.families[0].name()
                );
                self.refuse(&field(site, "families"), &message);
            }
        }
    }
}
