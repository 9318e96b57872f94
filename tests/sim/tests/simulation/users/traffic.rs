//! The oracle `traffic`: a planned change refuses no connection.
//!
//! Every host calls every service by its own table. A service is *guarded* once it has answered all of them for a while,
//! and until a fault strikes or its user takes it down. A backend on another host must be admitted by that host's table too.

use std::collections::{BTreeMap, BTreeSet};

use netmanager_api::table::{BackendState, Callers, Port, Protocol, Service, Table};

use super::{Checked, mesh::View};
use crate::{
    host::{LEADS, agent_host, cluster_name},
    network::HostId,
    plant::ProcessView,
    worker::first_host,
};

/// The time for which a service must answer before it is guarded, milliseconds.
const STEADY: u64 = 2_000;
/// The time for which nodes let a connection wait, milliseconds.
const HOLD: u64 = 30_000;
/// The time between one cluster's closing a port and the next one's opening it, milliseconds.
const HANDOVER: u64 = 500;

/// The time from sending a command until a node has the table of the entry before it, milliseconds.
const TABLE_DELAY: u64 = 240;

/// The fate of a new connection, the best first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Call {
    Answered,
    Held,
    Refused(String),
}

#[derive(Debug, Default)]
pub(super) struct TrafficOracle {
    services: BTreeMap<String, Watched>,
    /// The prefixes of the services that may fail until the mesh has settled.
    exempt: BTreeSet<String>,
    /// The published ports that may fail until the mesh has settled.
    exempt_ports: BTreeSet<String>,
    /// The services that were scaled since the mesh has settled.
    scaled: BTreeSet<String>,
    /// The time at which each service last got other constraints.
    constrained: BTreeMap<String, u64>,
    /// The broken versions that have passed for ready. A rollback takes them for working.
    trusted: BTreeSet<(String, String)>,
    /// The slots whose last process had a probe.
    probed: BTreeSet<(String, u32)>,
    /// The time since which each link is in its caller's table.
    links: BTreeMap<Link, u64>,
}

/// A calling host, and a port of a service's VIPs.
type Link = (HostId, String, Protocol, u16);

#[derive(Debug)]
struct Watched {
    /// The worst of all hosts' calls.
    call: Call,
    since: u64,
    is_guarded: bool,
    is_open: bool,
    /// The time at which its published port was last open anywhere, while it is guarded.
    open_at: Option<u64>,
    /// The oldest link that a backend's host does not admit: the time since which it exists, and the finding.
    unadmitted: Option<(u64, String)>,
}

/// The processes to which a table sends new connections, with `None` for an address at which none runs.
pub(super) fn backends<'a>(
    service: &'a Service,
    view: &'a View,
) -> impl Iterator<Item = Option<&'a ProcessView>> {
    let ready = service
        .backends
        .iter()
        .filter(|it| it.state == BackendState::Ready);
    ready.map(|backend| {
        view.processes
            .iter()
            .find(|it| it.addr6 == Some(backend.addr6))
    })
}

fn call(service: Option<&Service>, view: &View) -> Call {
    let Some(service) = service else {
        return Call::Refused("its table lacks the service".to_owned());
    };
    let calls = backends(service, view).map(|process| match process {
        Some(it) if it.accepts => Call::Answered,
        Some(it) => Call::Refused(format!("{} does not listen", super::mesh::name(it))),
        None => Call::Refused("a backend has no process".to_owned()),
    });
    calls.max().unwrap_or_else(|| match service.holds {
        true => Call::Held,
        false => Call::Refused("it has no backend".to_owned()),
    })
}

/// True if some process of the table's host may call the port.
fn has_caller(service: &Service, port: &Port) -> bool {
    service.callers.as_ref().is_none_or(|it| {
        let mut published = it.host_ports.iter();
        let is_open = it.host_ports.is_empty()
            || published.any(|it| (it.protocol, it.port) == (port.protocol, port.port));
        let Callers {
            services,
            namespaces,
            hosts,
            ..
        } = it;
        !services.is_empty() || !namespaces.is_empty() || *hosts && is_open
    })
}

fn admits(table: &Table, service: &str, cluster: &str, port: &Port) -> bool {
    table.served.as_ref().is_none_or(|served| {
        let own = served.iter().filter(|it| it.name == service);
        own.flat_map(|it| &it.admits).any(|it| {
            let target = (port.protocol, port.target_port);
            it.clusters.contains(cluster) && it.ports.as_ref().is_none_or(|it| it.contains(&target))
        })
    })
}

/// The first backend on another host that does not admit a call from `host` to the port.
fn find_unadmitted(host: HostId, service: &Service, port: &Port, view: &View) -> Option<String> {
    let cluster = cluster_name(first_host(host) - agent_host(LEADS, 0));
    let ready = service
        .backends
        .iter()
        .filter(|it| it.state == BackendState::Ready);
    ready
        .zip(backends(service, view))
        .find_map(|(backend, process)| {
            let process = process.filter(|it| it.host != host)?;
            let mut ports = backend.ports.as_ref().unwrap_or(&service.ports).iter();
            let port = ports.find(|it| (it.protocol, it.port) == (port.protocol, port.port))?;
            let is_admitted = admits(
                view.tables.get(&process.host)?,
                &process.id.service,
                &cluster,
                port,
            );
            (!is_admitted).then(|| {
                format!(
                    "{} does not admit {cluster} to port {} of {}",
                    process.host,
                    port.target_port,
                    super::mesh::name(process)
                )
            })
        })
}

impl TrafficOracle {
    pub(super) fn exempt(&mut self, prefix: &str) {
        self.exempt.insert(prefix.to_owned());
    }

    pub(super) fn exempt_ports(&mut self, prefix: &str) {
        self.exempt_ports.insert(prefix.to_owned());
    }

    /// Exempts a service, and the one that may have it among its `backends`.
    pub(super) fn exempt_service(&mut self, service: &str) {
        let (application, _) = service.rsplit_once('/').expect("it has three parts");
        self.exempt
            .extend([service.to_owned(), format!("{application}/all")]);
    }

    pub(super) fn note_scaling(&mut self, service: &str) {
        self.scaled.insert(service.to_owned());
    }

    /// Constraints or a drain that arrive after an instance has stopped may leave no place for the next.
    pub(super) fn note_constraints(&mut self, prefix: &str, now: u64) {
        let names = self.services.keys().filter(|it| it.starts_with(prefix));
        self.constrained.extend(names.map(|it| (it.clone(), now)));
    }

    pub(super) fn settle(&mut self) {
        self.scaled.clear();
        self.exempt.clear();
        self.exempt_ports.clear();
    }

    pub(super) fn is_guarded(&self, service: &str) -> bool {
        self.services.get(service).is_some_and(|it| it.is_guarded)
    }

    pub(super) fn call(&self, service: &str) -> Option<&Call> {
        self.services.get(service).map(|it| &it.call)
    }

    /// A broken program excuses failed calls if it passes for ready, or if no good one is left beside it.
    pub(super) fn note_start(&mut self, new: &ProcessView, all: &[ProcessView]) {
        let is_beside = |it: &ProcessView| {
            it.id.service == new.id.service
                && it.accepts
                && !it.is_ending
                && it.program.is_good_server()
        };
        let is_broken = !new.program.is_good_server() && !new.run.ports.is_empty();
        let is_first = !all
            .iter()
            .any(|it| is_beside(it) && it.id.instance == new.id.instance);
        let is_unchecked = !new.run.runtime.unprobed_ports.is_empty()
            && is_first
            && (is_broken || all.iter().any(is_beside) || self.scaled.contains(&new.id.service));
        let slot = (new.id.service.clone(), new.id.instance);
        let is_probed = !new.run.runtime.lacks_probes(&new.run.ports);
        let drops_probe = self.probed.remove(&slot) && !is_probed;
        self.probed.extend(is_probed.then_some(slot));
        let version = (new.id.service.clone(), super::mesh::version(new));
        self.trusted
            .extend((is_unchecked && is_broken).then(|| version.clone()));
        if is_unchecked
            || self.trusted.contains(&version)
            || drops_probe
            || new.run.publishes_unready
            || is_broken && (new.program.listens.is_some() || !all.iter().any(is_beside))
        {
            self.exempt_service(&new.id.service);
        }
    }

    pub(super) fn observe(&mut self, now: u64, view: &View) {
        let listed = view.tables.values().flat_map(|it| &it.services);
        for service in listed.filter(|it| !it.ports.is_empty() && !it.name.contains("/weft-move-"))
        {
            self.services
                .entry(service.name.clone())
                .or_insert(Watched {
                    call: Call::Held,
                    since: now,
                    is_guarded: false,
                    is_open: false,
                    open_at: None,
                    unadmitted: None,
                });
        }
        for (name, watched) in &mut self.services {
            let calls = view
                .tables
                .values()
                .map(|table| call(table.services.iter().find(|it| it.name == *name), view));
            let worst = calls.max().unwrap_or(Call::Held);
            if worst != watched.call {
                (watched.call, watched.since) = (worst, now);
            }
            watched.is_open = view.published.contains(name);
            watched.unadmitted = None;
        }
        self.observe_links(now, view);
        for it in view
            .processes
            .iter()
            .filter(|it| !it.program.is_good_server())
        {
            // One that listens may fail at any time, and scaling may take the good ones away.
            if it.program.listens.is_some() || self.scaled.contains(&it.id.service) {
                self.exempt_service(&it.id.service);
            }
        }
    }

    fn observe_links(&mut self, now: u64, view: &View) {
        let known = std::mem::take(&mut self.links);
        let tables = view.tables.iter();
        for (host, service) in
            tables.flat_map(|(host, it)| it.services.iter().map(move |it| (*host, it)))
        {
            for port in service.ports.iter().filter(|it| has_caller(service, it)) {
                let link = (host, service.name.clone(), port.protocol, port.port);
                let since = known.get(&link).copied().unwrap_or(now);
                self.links.insert(link, since);
                if let Some(watched) = self.services.get_mut(&service.name) {
                    let found = find_unadmitted(host, service, port, view).map(|it| (since, it));
                    watched.unadmitted = watched.unadmitted.take().into_iter().chain(found).min();
                }
            }
        }
    }

    pub(super) fn check(&mut self, now: u64, is_calm: bool) -> Checked {
        for (name, it) in &mut self.services {
            let is_among =
                |prefixes: &BTreeSet<String>| prefixes.iter().any(|it| name.starts_with(it));
            let is_steady = it.call == Call::Answered && now >= it.since + STEADY;
            it.is_guarded = is_calm && !is_among(&self.exempt) && (it.is_guarded || is_steady);
            let has_port = it.is_guarded && !is_among(&self.exempt_ports);
            it.open_at = it
                .is_open
                .then_some(now)
                .or(it.open_at)
                .filter(|_| has_port);
            // The callee's table may arrive later than the caller's.
            if let Some((since, why)) = it.unadmitted.as_ref().filter(|_| it.is_guarded)
                && now > since + TABLE_DELAY
            {
                return Err(format!("traffic: a call to {name} is dropped: {why}"));
            }
            match &it.call {
                Call::Refused(why) if it.is_guarded => {
                    return Err(format!("traffic: a call to {name} is refused: {why}"));
                }
                Call::Held
                    if self
                        .constrained
                        .get(name)
                        .is_some_and(|at| it.since <= at + TABLE_DELAY) => {}
                Call::Held if it.is_guarded && now > it.since + HOLD => {
                    return Err(format!("hold: calls to {name} have waited for {HOLD} ms"));
                }
                _ if it.open_at.is_some_and(|at| now > at + HANDOVER) => {
                    return Err(format!(
                        "port: the published port of {name} is closed everywhere"
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
