//! Converts the Knowledge Base to the control API's types.

pub(crate) mod paths;
mod publish;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use control_api::{
    http::{
        Application, Binding, Cause, Cluster, ClusterFigure, Migration, Node, Port, Service,
        UnguardedSecrets, Vip,
    },
    watch::{Item, Kind},
};
use control_model::{
    facts::{
        ClusterFacts, Figure,
        stated::{Fact, StatedFacts},
    },
    goal::{Protocol, runtime::ProgramSource},
    label::Class,
    name::{AppName, Atom, Name, ServiceName, Slot},
    placement::{DIRECTIONS, Measurements},
    report::Phase,
    table::BindingState,
};
use control_planner::health::Readiness;
use control_state::{
    applications::{self, AppState},
    base::KnowledgeBase,
    bindings::{
        self,
        migration::{self, Reason, State},
    },
    clusters::{self, ClusterState},
    marks::ObjectKey,
    query::{backups, data, exposure, offline, versions},
    recovery,
    template::Template,
};
use serde::Serialize;
use weft_explain::show::units::moment;

/// A plain variant's name as JSON writes it.
pub(crate) fn word<T: Serialize>(value: T) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(word)) => word,
        Ok(other) => other.to_string(),
        Err(error) => error.to_string(),
    }
}

/// A plain variant by its name and its phrase.
pub(crate) fn cause<T: Display + Serialize>(value: T) -> Cause {
    Cause {
        text: value.to_string(),
        code: word(value),
    }
}

/// `None` for the empty text, which stands for an unknown value.
pub(crate) fn known(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// The keys of all objects of a kind.
pub(crate) fn things(base: &KnowledgeBase, kind: Kind) -> Vec<ObjectKey> {
    let nodes = |(cluster, it): (&Name, &clusters::Cluster)| {
        let node = |node: &Atom| ObjectKey::Node(cluster.clone(), node.clone());
        it.nodes.keys().map(node).collect::<Vec<_>>()
    };
    let bindings = |(slot, lives): (&Slot, &bindings::SlotBindings)| {
        let binding = |epoch: &u64| ObjectKey::Binding(slot.clone(), *epoch);
        lives.keys().map(binding).collect::<Vec<_>>()
    };
    match kind {
        Kind::Applications => base
            .applications()
            .keys()
            .cloned()
            .map(ObjectKey::Application)
            .collect(),
        Kind::Services => base
            .applications()
            .services()
            .keys()
            .cloned()
            .map(ObjectKey::Service)
            .collect(),
        Kind::Bindings => base.bindings().iter().flat_map(bindings).collect(),
        Kind::Clusters => base
            .clusters()
            .keys()
            .cloned()
            .map(ObjectKey::Cluster)
            .collect(),
        Kind::Nodes => base.clusters().iter().flat_map(nodes).collect(),
        Kind::Migrations => base
            .bindings()
            .migrations()
            .keys()
            .cloned()
            .map(ObjectKey::Migration)
            .collect(),
    }
}

pub(crate) fn item(base: &KnowledgeBase, thing: &ObjectKey) -> Option<Item> {
    Some(match thing {
        ObjectKey::Application(name) => {
            Item::Application(application(base, name, base.applications().get(name)?))
        }
        ObjectKey::Service(name) => {
            Item::Service(service(base, name, base.applications().service(name)?))
        }
        ObjectKey::Binding(slot, epoch) => Item::Binding(binding(
            base,
            slot,
            *epoch,
            base.bindings().get(slot)?.get(epoch)?,
        )),
        ObjectKey::Migration(slot) => {
            Item::Migration(migration(slot, base.bindings().migration(slot)?))
        }
        ObjectKey::Cluster(name) => Item::Cluster(cluster(base, name, base.clusters().get(name)?)),
        ObjectKey::Node(cluster, name) => {
            let known = base.clusters().get(cluster)?;
            Item::Node(node(base, cluster, name, known.nodes.get(name)?))
        }
    })
}

pub(crate) fn applications(base: &KnowledgeBase) -> Vec<Application> {
    let applications = base.applications().iter();
    applications
        .map(|(name, state)| application(base, name, state))
        .collect()
}

pub(crate) fn application(base: &KnowledgeBase, name: &AppName, app: &AppState) -> Application {
    let services = app.spec.services.keys();
    let services: Vec<ServiceName> = services.map(|it| app.spec.name.service(it)).collect();
    let counts = Readiness::sum(services.iter().map(|it| Readiness::of(base, it)));
    Application {
        name: name.to_string(),
        offline_since_ms: offline_since_ms(base, app),
        project: app.spec.project.clone(),
        folder: base.applications().folders().get(name).cloned(),
        generation: app.generation,
        wanted: counts.wanted,
        ready: counts.ready,
        services: services.iter().map(ToString::to_string).collect(),
        changed_ms: app.changed_ms,
        completed: counts.completed,
        updates: services
            .iter()
            .flat_map(|it| [notes(base, it), updates(base, it)].concat())
            .collect(),
    }
}

pub(crate) fn offline_since_ms(base: &KnowledgeBase, app: &AppState) -> Option<u64> {
    let mut services = app.spec.services.keys().map(|it| app.spec.name.service(it));
    services.find_map(|it| offline::service_since_ms(base, &it))
}

/// A service's undone update, failed jobs, slots that wait for their data or image or were preempted, and broken links.
fn notes(base: &KnowledgeBase, name: &ServiceName) -> Vec<String> {
    let failed = base
        .applications()
        .get(&name.app())
        .and_then(|it| it.failed.as_ref());
    let undone = failed.and_then(|it| it.reasons.get(&name.service));
    let replicas = base
        .applications()
        .goal(name)
        .map_or(0, |goal| goal.replicas);
    let slots = (0..replicas).filter_map(|instance| {
        let slot = name.slot(instance);
        match base.applications().completion(&slot) {
            Some(it) => (it.exit_code != Some(0)).then(|| format!("{slot}: it {it}")),
            None => {
                let preempted = || {
                    base.applications()
                        .preemption(&slot)
                        .map(ToString::to_string)
                };
                let wait = data::data_wait(base, &slot).or_else(preempted);
                wait.map(|wait| format!("{slot}: {wait}"))
            }
        }
    });
    undone
        .map(|reason| format!("{name}: {reason}"))
        .into_iter()
        .chain(slots)
        .chain(pull(base, name))
        .chain(paths::broken_links(base, name))
        .collect()
}

/// The progress or failure of the first live instance that waits for its image.
fn pull(base: &KnowledgeBase, name: &ServiceName) -> Option<String> {
    base.applications().service(name)?.template.image.as_ref()?;
    let mut slots = base.bindings().range(name.slots());
    slots.find_map(|(slot, _)| {
        let (_, it) = base
            .bindings()
            .live(slot)
            .filter(|(_, it)| !base.clusters().is_lost(&it.cluster))?;
        let Template {
            image,
            command,
            runtime,
            ..
        } = &*it.template;
        let is_image =
            ProgramSource::of(image.as_deref(), command, runtime) == ProgramSource::Image;
        let is_unstarted = is_image && it.phase == Phase::Starting && it.endpoint.is_none();
        ((it.is_pulling() || is_unstarted) && !it.reason.is_empty())
            .then(|| format!("{slot}: {}", it.reason))
    })
}

/// The reasons that slots of a service still run an old version.
fn updates(base: &KnowledgeBase, name: &ServiceName) -> Vec<String> {
    let replicas = base
        .applications()
        .goal(name)
        .map_or(0, |goal| goal.replicas);
    let Some(service) = base.applications().service(name) else {
        return Vec::new();
    };
    let update = |instance: u32| {
        let slot = name.slot(instance);
        let (_, live) = base.bindings().live(&slot)?;
        if live.template == service.template {
            return None;
        }
        let migration = base.bindings().migration(&slot);
        let migration = migration.filter(|it| it.reason == Reason::Update);
        let what = match migration {
            Some(it) if it.state.is_running() => {
                let lives = base.bindings().get(&slot);
                let target = lives.and_then(|lives| lives.get(&it.target));
                let reason = target.map_or("", |target| &*target.reason);
                let seconds = base.meta().log_time_ms().saturating_sub(it.since_ms) / 1_000;
                let text = format!(
                    "its new version has been starting in {} for {seconds} s",
                    it.to
                );
                match reason {
                    "" => text,
                    reason => format!("{text}: {reason}"),
                }
            }
            Some(it) if it.holds_back() => {
                format!("its update was abandoned: {}", it.failure)
            }
            _ => "its update is waiting: weft explain shows why".to_owned(),
        };
        Some(format!("{slot}: {what}"))
    };
    (0..replicas).filter_map(update).collect()
}

pub(crate) fn services(base: &KnowledgeBase) -> Vec<Service> {
    let services = base.applications().services().iter();
    services.map(|(name, it)| service(base, name, it)).collect()
}

pub(crate) fn service(
    base: &KnowledgeBase,
    name: &ServiceName,
    service: &applications::Service,
) -> Service {
    let goal = base.applications().goal(name);
    let Readiness {
        wanted,
        ready,
        completed,
        ..
    } = Readiness::of(base, name);
    let clusters: BTreeSet<String> = (0..wanted)
        .filter_map(|instance| base.bindings().live(&name.slot(instance)))
        .map(|(_, binding)| binding.cluster.to_string())
        .chain(
            base.declared()
                .pods(name)
                .map(|(cluster, _)| cluster.to_string()),
        )
        .collect();
    let ports = goal.map(|goal| goal.ports.as_slice()).unwrap_or_default();
    Service {
        name: name.to_string(),
        offline_since_ms: offline::service_since_ms(base, name),
        number: service.number6,
        wanted,
        ready,
        completed,
        notes: notes(base, name),
        clusters: clusters.into_iter().collect(),
        nodes: (0..wanted)
            .filter_map(|instance| base.bindings().live(&name.slot(instance)))
            .filter(|(_, it)| base.clusters().is_ready(it))
            .map(|(_, it)| format!("{}/{}", it.cluster, it.node))
            .collect(),
        ports: ports
            .iter()
            .map(|port| Port {
                name: port.name.to_string(),
                protocol: match port.protocol {
                    Protocol::Tcp => "TCP".to_owned(),
                    Protocol::Udp => "UDP".to_owned(),
                },
                port: port.port,
                target_port: port.target_port,
            })
            .collect(),
        vips: base
            .applications()
            .vips(base.meta(), name)
            .into_iter()
            .map(|vip| Vip {
                policy: vip.policy.to_string(),
                instance: vip.instance,
                addr6: vip.addr6,
                addr4: vip.addr4,
            })
            .collect(),
        published: publish::ports(base, name),
    }
}

pub(crate) fn bindings(base: &KnowledgeBase) -> Vec<Binding> {
    base.bindings()
        .iter()
        .flat_map(|(slot, lives)| lives.iter().map(move |(epoch, life)| (slot, epoch, life)))
        .map(|(slot, epoch, life)| binding(base, slot, *epoch, life))
        .chain(
            base.recovery()
                .orphans()
                .map(|(slot, it)| orphan(base, slot, it)),
        )
        .collect()
}

fn orphan(base: &KnowledgeBase, slot: &Slot, orphan: &recovery::Orphan) -> Binding {
    let (report, endpoint) = (&orphan.report, orphan.report.endpoint.as_ref());
    Binding {
        slot: slot.to_string(),
        epoch: report.id.epoch,
        cluster: orphan.cluster.to_string(),
        node: report.node.clone(),
        state: "orphan".to_owned(),
        phase: match base.clusters().is_lost(&orphan.cluster) {
            true => "unknown".to_owned(),
            false => word(report.phase),
        },
        reason: report.reason.clone(),
        exit_code: report.exit_code,
        generation: 0,
        addr6: endpoint.map(|it| it.addr6),
        addr4: endpoint.and_then(|it| it.addr4),
        since_ms: orphan.since_ms,
        image: None,
        digest: None,
        is_pulling: false,
        runs_unready: false,
    }
}

/// All bindings of a service's slots, of every epoch.
pub(crate) fn instances(base: &KnowledgeBase, service: &ServiceName) -> Vec<Binding> {
    let slots = base.bindings().range(service.slots());
    slots
        .flat_map(|(slot, lives)| lives.iter().map(move |(epoch, life)| (slot, epoch, life)))
        .map(|(slot, epoch, life)| binding(base, slot, *epoch, life))
        .collect()
}

pub(crate) fn binding(
    base: &KnowledgeBase,
    slot: &Slot,
    epoch: u64,
    life: &bindings::Binding,
) -> Binding {
    let is_unknown = base.clusters().is_lost(&life.cluster) && !life.has_ended();
    let offline_ms = is_unknown.then(|| offline::service_since_ms(base, &slot.service));
    let (phase, reason) = if let Some(since_ms) = offline_ms.flatten() {
        let (since, state) = (moment(since_ms), offline::last_state(base, slot));
        ("offline".to_owned(), format!("since {since} UTC; {state}"))
    } else if is_unknown {
        let lost = || format!("cluster {} is lost", life.cluster);
        (
            "unknown".to_owned(),
            data::data_wait(base, slot).unwrap_or_else(lost),
        )
    } else {
        (word(life.phase), life.reason.to_string())
    };
    let completion = base
        .applications()
        .completion(slot)
        .filter(|_| life.phase == Phase::Completed);
    Binding {
        slot: slot.to_string(),
        epoch,
        cluster: life.cluster.to_string(),
        node: life.node.to_string(),
        state: match life.state {
            BindingState::Active => "active",
            BindingState::Probing => "probing",
            BindingState::Draining { .. } => "draining",
            BindingState::Stopping => "stopping",
        }
        .to_owned(),
        phase,
        reason,
        exit_code: completion.and_then(|it| it.exit_code),
        generation: life.generation,
        addr6: life.endpoint.as_ref().map(|endpoint| endpoint.addr6),
        addr4: life.endpoint.as_ref().and_then(|endpoint| endpoint.addr4),
        since_ms: life.since_ms,
        image: life.template.image.clone(),
        digest: known(&life.digest),
        is_pulling: life.is_pulling() && !is_unknown,
        runs_unready: matches!(life.phase, Phase::Starting | Phase::NotReady)
            && versions::runs_unready(base, &slot.service, life),
    }
}

/// The clusters, with the fields that time alone changes. A watch would not learn of such a change.
pub(crate) fn clusters(base: &KnowledgeBase, measured: &Measurements, now_ms: u64) -> Vec<Cluster> {
    let mut secret_users = base.applications().secret_users();
    // A member's secrets can go only to its own site.
    let is_unsited = |it: &(&ServiceName, _)| base.applications().site_of(it.0).is_none();
    let sited = secret_users.extract_if(.., |it| !is_unsited(it));
    let mut by_site = BTreeMap::<_, Vec<_>>::new();
    for it in sited {
        by_site
            .entry(base.applications().site_of(it.0))
            .or_default()
            .push(it);
    }
    let mut orphans = BTreeMap::<_, Vec<_>>::new();
    for (slot, it) in base.recovery().orphans() {
        orphans.entry(&it.cluster).or_default().push(slot);
    }
    let at_now = |(name, it): (&Name, &clusters::Cluster)| {
        let mut shown = cluster(base, name, it);
        for slot in orphans.get(name).into_iter().flatten() {
            shown.bindings += 1;
            (shown.orphans).extend(
                (!base.applications().is_wanted(slot)).then(|| slot.service.app().to_string()),
            );
        }
        shown.orphans.dedup();
        shown.reported_ms = it.heard_ms(base.meta(), now_ms);
        let own = by_site.get(&Some(name)).map_or(&[][..], |it| it);
        let secret_users = [&secret_users, own].concat();
        shown.unguarded = unguarded(
            &it.facts,
            exposure::unguarded_secrets(base, name, &secret_users),
        );
        for (slot, status) in backups::overdue_backups(base, name, now_ms) {
            let age = status.taken_s.map(|it| {
                weft_explain::show::units::span(now_ms.saturating_sub(it.saturating_mul(1_000)))
            });
            let age = age.map_or("it has no backup".to_owned(), |it| {
                format!("its last backup is {it} old")
            });
            shown.overdue_backups.insert(
                slot.to_string(),
                status
                    .failure
                    .map_or(age.clone(), |it| format!("{age}: {it}")),
            );
        }
        let uplink = measured
            .uplinks
            .get(name)
            .into_iter()
            .flatten()
            .zip(DIRECTIONS);
        let uplink = uplink.filter(|(it, _)| it.is_full || it.capacity_bps.is_some());
        shown.measured_uplink =
            Vec::from_iter(
                uplink.map(|(it, direction)| control_api::http::MeasuredUplink {
                    direction: direction.to_owned(),
                    capacity_bps: it.capacity_bps,
                    is_full: it.is_full,
                }),
            );
        shown.downtime_ppm = Some(it.downtime_ppm(now_ms));
        for figure in &mut shown.figures {
            figure.age_ms = figure.read_ms.map(|ms| now_ms.saturating_sub(ms));
        }
        shown
    };
    base.clusters().iter().map(at_now).collect()
}

fn figure(facts: &ClusterFacts, figure: Figure) -> ClusterFigure {
    let status = facts.sources.get(&figure);
    ClusterFigure {
        name: figure.to_string(),
        value: facts.figure(figure),
        source: status
            .map_or("declared", |it| it.source.as_str())
            .to_owned(),
        read_ms: status.and_then(|it| it.read_ms),
        age_ms: None,
        problem: status.and_then(|it| it.problem.clone()),
    }
}

fn unguarded(
    facts: &ClusterFacts,
    (secrets, unstated): (BTreeSet<String>, BTreeSet<Fact>),
) -> Option<UnguardedSecrets> {
    const LISTED: usize = 100;
    (!secrets.is_empty()).then(|| UnguardedSecrets {
        secrets: secrets.into_iter().take(LISTED).collect(),
        flags: flags(facts, unstated),
    })
}

/// The flags of `weft cluster set` that state these of an agent's facts.
fn flags(facts: &ClusterFacts, unstated: BTreeSet<Fact>) -> String {
    let mut own = StatedFacts::of(facts);
    // Following this advice must not confirm a class that the agent claims.
    if let Some(labels) = &mut own.labels {
        labels.retain(|key, _| Class::of(key).is_none());
    }
    // An admin may paste them into a shell, and the agent has chosen the values.
    let is_plain = |it: &String| {
        it == "''"
            || !it.is_empty()
                && it
                    .chars()
                    .all(|it| it.is_ascii_alphanumeric() || "-_.,=/".contains(it))
    };
    let flag = |fact: Fact| {
        let value = own.text(fact).filter(is_plain);
        format!(
            "--{} {}",
            fact.as_str(),
            value.unwrap_or_else(|| fact.as_str().to_uppercase())
        )
    };
    Vec::from_iter(unstated.into_iter().map(flag)).join(" ")
}

fn cluster(base: &KnowledgeBase, name: &Name, cluster: &clusters::Cluster) -> Cluster {
    let count = |nodes: usize| u32::try_from(nodes).unwrap_or(u32::MAX);
    let (state, lost_since_ms) = match cluster.state {
        ClusterState::Ready => ("ready", None),
        ClusterState::Lost { since_ms } => ("lost", Some(since_ms)),
    };
    let ready = cluster.nodes.values().filter(|node| is_ready(node));
    Cluster {
        name: name.to_string(),
        state: state.to_owned(),
        lost_since_ms,
        is_offline: offline::site_since_ms(base, name).is_some(),
        drained_since_ms: cluster.drained_since_ms,
        leaving_since_ms: cluster.leaving_since_ms,
        certificate_ends_ms: cluster.certificate_ends_ms,
        tier: cluster.facts.tier,
        region: cluster.facts.region.clone(),
        labels: cluster.facts.labels.clone(),
        session: cluster.session,
        nodes: count(cluster.nodes.len()),
        ready: count(ready.count()),
        bindings: base.bound_to(name),
        reported_ms: cluster.reported_ms,
        without_ipv4: cluster.without_ipv4.clone(),
        prefixes: Vec::from_iter(cluster.facts.prefixes.iter().map(ToString::to_string)),
        uplink_bps: cluster.facts.uplink_bps,
        measured_uplink: Vec::new(),
        location: cluster
            .facts
            .location
            .map(|it| control_api::http::Location {
                latitude_udeg: it.latitude_udeg,
                longitude_udeg: it.longitude_udeg,
            }),
        downtime_ppm: None,
        orphans: Vec::new(),
        overdue_backups: Default::default(),
        stated: base.clusters().stated().get(name).cloned().map(Into::into),
        unguarded: None,
        pending_facts: Some(base.clusters().pending_facts(name))
            .filter(|it| !it.is_empty())
            .map(|it| flags(&cluster.reported_facts(), it)),
        notices: base
            .declared()
            .notices
            .get(name)
            .cloned()
            .unwrap_or_default(),
        figures: Figure::ALL.map(|it| figure(&cluster.facts, it)).into(),
    }
}

pub(crate) fn is_ready(node: &clusters::Node) -> bool {
    node.report.ready && node.absent_since_ms.is_none()
}

/// If `is_brief`, the nodes of a cluster whose paths are all plain have only their slowest.
pub(crate) fn nodes(base: &KnowledgeBase, is_brief: bool) -> Vec<Node> {
    let mut all = Vec::new();
    for (cluster, it) in base.clusters().iter() {
        let is_brief = is_brief && it.nodes.values().all(paths::are_plain);
        all.extend(it.nodes.iter().map(|(name, it)| match is_brief {
            true => node_with(base, (cluster, name, it), paths::slowest(it)),
            false => node(base, cluster, name, it),
        }));
    }
    all
}

pub(crate) fn node(
    base: &KnowledgeBase,
    cluster: &Name,
    name: &str,
    node: &clusters::Node,
) -> Node {
    node_with(base, (cluster, name, node), node.report.peers())
}

/// A node with its paths to these peers.
fn node_with(
    base: &KnowledgeBase,
    (cluster, name, node): (&Name, &str, &clusters::Node),
    peers: impl IntoIterator<Item = u32>,
) -> Node {
    let peers = Vec::from_iter(peers);
    let (host, drain) = (&node.report.host, base.clusters().node_drain(cluster, name));
    let table_failure = known(&host.table_failure).filter(|_| is_ready(node));
    Node {
        cluster: cluster.to_string(),
        name: name.to_owned(),
        number: node.number,
        ready: is_ready(node) && table_failure.is_none(),
        is_offline: offline::site_since_ms(base, cluster).is_some(),
        table_failure,
        checks_callers: host.checks_callers,
        lacks_ipv4: node.blocks4.is_empty()
            && base.meta().mesh().is_some_and(|it| it.prefix4.is_some())
            && !base.recovery().is_relearning()
            && (base.clusters().get(cluster)).is_some_and(|it| it.without_ipv4.is_none()),
        cpu_milli: node.report.cpu_milli,
        memory_bytes: node.report.memory_bytes,
        gpus: node.report.gpus,
        ephemeral_storage_bytes: node.report.disk_bytes,
        tunnel: node.report.tunnel,
        underlay: node.report.underlay.clone(),
        applied: [node.report.applied.0, node.report.applied.1],
        rtt_us: peers
            .iter()
            .filter_map(|it| Some((*it, *node.report.rtt_us.get(it)?)))
            .collect(),
        paths: paths::of_node(base, cluster, node, &peers),
        version: Some(node.report.version.clone()).filter(|it| !it.is_empty()),
        tunnel_mtu: Some(node.report.tunnel_mtu).filter(|mtu| *mtu > 0),
        arch: known(&host.arch),
        runtime: known(&host.runtime),
        runtime_failure: known(&host.runtime_failure),
        labels: host.labels.clone(),
        managed_by: host.managed_by,
        drained_since_ms: drain.map(|it| it.since_ms),
        is_leaving: drain.is_some_and(|it| it.removal.is_some()),
        is_successor: base
            .clusters()
            .get(cluster)
            .and_then(|it| it.successor.as_ref())
            .is_some_and(|it| *it.node == *name),
        is_standby: host.is_standby,
        free_disk_bytes: host.free_disk,
        pressure: host.pressure.map(|it| it.to_string()),
    }
}

pub(crate) fn migrations(base: &KnowledgeBase) -> Vec<Migration> {
    let migrations = base.bindings().migrations().iter();
    migrations.map(|(slot, it)| migration(slot, it)).collect()
}

pub(crate) fn migration(slot: &Slot, migration: &migration::Migration) -> Migration {
    Migration {
        slot: slot.to_string(),
        from: migration.from.to_string(),
        to: migration.to.to_string(),
        source: migration.source,
        target: migration.target,
        state: match migration.state {
            State::Copying => "copying",
            State::Checking | State::Starting => "starting",
            State::Repointing { .. } => "repointing",
            State::Draining { .. } => "draining",
            State::Stopping => "stopping",
            State::Done => "done",
            State::RolledBack => "rolled_back",
        }
        .to_owned(),
        reason: word(migration.reason),
        since_ms: migration.since_ms,
        state_since_ms: migration.state_since_ms,
        progress: known(&migration.progress),
        failure: Some(migration.failure.clone()).filter(|it| !it.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use control_model::goal::Tier;
    use control_state::fixture;

    use super::*;

    #[test]
    fn the_advice_to_state_labels_leaves_out_a_claimed_class() {
        let mut facts = fixture::facts(Tier::Cloud, 1);
        let labels = [("site", "graz"), (Class::SECURITY.key, "high")];
        facts.labels = labels.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        let found = (["shop/key".to_owned()].into(), [Fact::Labels].into());
        assert_eq!(
            unguarded(&facts, found).unwrap().flags,
            "--labels site=graz"
        );
    }
}
