//! Oakestra's service level agreements, version 2. In them, `0`, `""` and `[]` mean that a field is absent.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use control_model::{
    goal::{
        Bandwidth, Bytes, Distance, Grant, Grantee, Ingress, Latency, PolicyName, Restart,
        location::{Area, Location},
    },
    name::{Name, ServiceName},
};
use ebpf_common::addr::Policy;

use crate::{
    draft::{Converted, Draft},
    field::{Field, Unread},
    input::{Input, Options},
    names::{UNNAMED, label},
    node::HostMount,
    number,
    report::Report,
    service::{Content, ServiceDraft, protocol},
    tree,
};

/// More than any board has.
const MAX_TPUS: u32 = 64;

const UNREAD: Unread = Unread {
    inert: "customerID applicationID application_desc description",
    reasons: &[
        (
            "vcpus",
            "Oakestra reserves no cores, so none are requested: set requests.cpu in the goal file to reserve some",
        ),
        (
            "rigidness",
            "Weft checks a limit against the measured round-trip time, with no tolerance of its own",
        ),
        (
            "state added_files",
            "Weft downloads no files: put them into the image",
        ),
        (
            "rr_ip_v6 closest_ip closest_ip_v6 instances",
            "only rr_ip is carried over: call the service by its name, or as closest.NAME",
        ),
        (
            "privileged",
            "containers run with Weft's fixed capabilities",
        ),
    ],
};

pub(crate) fn read(inputs: &[Input], options: &Options, report: &Report) -> Option<Vec<Converted>> {
    let files: Vec<_> = inputs
        .iter()
        .map(|it| tree::parse(it, report))
        .collect::<Option<_>>()?;
    let roots: Vec<_> = files
        .iter()
        .flatten()
        .map(|it| Field::new(it, report))
        .collect();
    let sources = roots.iter().flat_map(|root| applications(*root));
    let mut drafts: Vec<_> = sources.filter_map(|it| application(it, options)).collect();
    addresses(&mut drafts);
    roots.iter().for_each(|it| it.sweep(&UNREAD));
    Some(drafts.into_iter().map(Draft::finish).collect())
}

fn applications(root: Field<'_>) -> Vec<Field<'_>> {
    let version = root.get("sla_version").or(root.get("api_version"));
    if let Some(text) = version
        .word()
        .filter(|it| it.trim_start_matches('v').split('.').next() != Some("2"))
    {
        version.refuse(format!("{text:?} is not version 2 of Oakestra's SLA: rewrite the file for \"sla_version\": \"v2.0\""));
        return Vec::new();
    }
    match root.get("microservices").exists() {
        true => vec![root],
        false => root.require("applications").items(),
    }
}

fn name(field: Field<'_>) -> Option<&str> {
    field.read(
        "a name: use letters and digits, as Oakestra requires",
        |text| {
            text.bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
                .then_some(text)
        },
    )
}

fn amount(field: Field<'_>) -> Option<f64> {
    field
        .read("a number: write it as in 100", number::decimal)
        .filter(|it| *it > 0.0)
}

fn latency(constraint: Field<'_>) -> Option<Latency> {
    amount(constraint.get("threshold")).map(|ms| Latency::us((ms * 1e3).round() as u32))
}

/// Oakestra writes the longitude first, and the threshold in kilometres.
fn area(constraint: Field<'_>) -> Option<Area> {
    let location = constraint.get("location");
    let text = location.word().unwrap_or_default();
    let pair = text.trim_matches(['(', ')', '[', ']', ' ']).split_once(',');
    let centre = pair.and_then(|(longitude, latitude)| Location::parse(latitude, longitude).ok());
    let (Some(centre), Some(km)) = (centre, amount(constraint.get("threshold"))) else {
        constraint.dropped(format!(
            "location {text:?} and threshold are no point and distance: write longitude,latitude as in 11.575,48.137, and kilometres above 0"
        ));
        return None;
    };
    let [latitude, longitude] = centre.degrees();
    location.info(format!(
        "read as latitude {latitude} and longitude {longitude}; only clusters that state facts.location can match"
    ));
    let radius = Distance::metres(u32::try_from(number::ceil(km * 1e3)).unwrap_or(u32::MAX));
    Some(Area { centre, radius })
}

fn application<'a>(source: Field<'a>, options: &Options) -> Option<Draft<'a>> {
    let Some(own) = options.application(
        name(source.get("application_namespace")),
        name(source.get("application_name")),
    ) else {
        source.refuse(UNNAMED);
        return None;
    };
    let mut draft = Draft::new(own, source);
    let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for field in source.require("microservices").items() {
        if let Some(name) = name(field.require("microservice_name")) {
            by_name.entry(name).or_default().push(field);
        }
    }
    for (own, fields) in by_name {
        for field in &fields {
            let mut service = match name(field.get("microservice_namespace"))
                .filter(|_| fields.len() > 1)
            {
                Some(namespace) => {
                    field.info("another microservice has its name, so its namespace is appended");
                    ServiceDraft::new(label(&format!("{own}-{namespace}")), *field)
                }
                None => ServiceDraft::called(own, *field),
            };
            program(&mut service);
            ports(&mut service);
            uplink(&mut service);
            convergence(&mut service);
            placement(&mut service);
            draft.add(service);
        }
    }
    connectivity(&mut draft);
    Some(draft)
}

fn program(service: &mut ServiceDraft<'_>) {
    let source = service.source;
    let (runtime, code) = (source.get("virtualization"), source.require("code"));
    match (runtime.word(), code.word()) {
        (Some(other), _) if !matches!(other, "container" | "docker") => runtime.refuse(format!(
            "Weft runs containers, not {other}: build a container image, and name it in code"
        )),
        (_, Some(url)) if url.contains("://") => {
            code.refuse("Weft runs no code from a URL: build a container image, and name it here")
        }
        (_, image) => service.goal.image = image.map(str::to_owned),
    }
    service.goal.command = source.get("cmd").texts();
    for field in source.get("environment").items() {
        match field.word().map(|it| it.split_once('=')) {
            Some(Some((name, value))) => {
                service.set_variable(field, name, Content::Text(value.to_owned()))
            }
            Some(None) => field.dropped("has no value: write NAME=value"),
            None => {}
        }
    }
    source.accept_defaults(&[("privileged", "false")]);
    if source.get("one_shot").is_true() {
        service.goal.runtime.restart = Restart::OnFailure;
    }
    for volume in source.get("volumes").items() {
        let (Some(id), Some(path)) = (
            volume.require("volume_id").word(),
            volume.require("mount_path").word(),
        ) else {
            continue;
        };
        if volume
            .get("csi_driver")
            .word()
            .is_some_and(|it| it.contains("hostpath"))
            && id.starts_with('/')
        {
            service.mount_host(HostMount {
                field: volume,
                path: id,
                target: path,
                read_only: false,
                create: false,
                shared_root: None,
            });
        } else {
            volume.changed(
                "Weft has no CSI drivers, so the service gets a new persistent volume on its node",
            );
            service.mount(id, path);
        }
    }
}

/// `host[:container][/protocol]`, joined by semicolons.
fn ports(service: &mut ServiceDraft<'_>) {
    service.goal.any_port = true;
    let field = service.source.get("port");
    for forward in field
        .text()
        .unwrap_or_default()
        .split(';')
        .map(str::trim)
        .filter(|it| !matches!(*it, "" | "0"))
    {
        let (ports, name) = forward.split_once('/').unwrap_or((forward, "tcp"));
        let (outer, inner) = ports.split_once(':').unwrap_or((ports, ports));
        let (Some(outer), Some(inner)) = (number::port(outer), number::port(inner)) else {
            return field.refuse(format!(
                "{forward:?} is not a port: write it as in 8080:80/tcp, and join several by ;"
            ));
        };
        if let Some(protocol) = protocol(field, Some(name)) {
            service.publish(field, protocol, inner, Some(outer));
        }
    }
}

/// The bandwidths are the least that a service needs, in kbit/s. An uplink counts both directions together.
fn uplink(service: &mut ServiceDraft<'_>) {
    for field in ["bandwidth_in", "bandwidth_out"].map(|key| service.source.get(key)) {
        if let Some(kbps) = amount(field) {
            field.changed("is added to constraints.minUplink, which rules out only clusters that state less as facts.uplink");
            let least = &mut service.goal.constraints.min_uplink;
            let bps = least
                .unwrap_or_default()
                .as_bps()
                .saturating_add(number::ceil(kbps * 1e3));
            *least = Some(Bandwidth::bps(bps));
        }
    }
}

/// The seconds in which a service must meet a constraint. The longest holds, and at least the default, so that none is given up early.
fn convergence(service: &mut ServiceDraft<'_>) {
    let connections = service.source.get("connectivity").items().into_iter();
    let constraints = connections.flat_map(|it| it.get("con_constraints").items());
    for constraint in constraints.chain(service.source.get("constraints").items()) {
        let field = constraint.get("convergence_time");
        if let Some(seconds) = amount(field) {
            field.changed("becomes startupSeconds, of at least 60: an instance that is not ready by then is tried in another cluster");
            let startup_s = &mut service.goal.runtime.startup_s;
            *startup_s = (*startup_s).max(Some(number::ceil(seconds).clamp(60, 86_400) as u32));
        }
    }
}

fn placement(service: &mut ServiceDraft<'_>) {
    let source = service.source;
    let cpus = source.get("vcpus");
    if cpus.peek().and_then(number::whole) == Some(0) {
        cpus.accept();
    }
    // The first persistent volume stands for all. Without one, the service writes to its node's disk.
    let storage = amount(source.get("storage")).map(|mb| number::ceil(mb * number::MI));
    let storage = storage.filter(|it| *it > 0).map(Bytes::new);
    let mut volumes = service.goal.runtime.volumes.iter_mut();
    match volumes.find(|it| it.host_path.is_none()) {
        Some(volume) => volume.size = storage,
        None => service.goal.requests.disk = storage.unwrap_or_default(),
    }
    service.set_memory(
        amount(source.get("memory")).map(|mb| number::ceil(mb * number::MI)),
        None,
    );
    let tpus = source.get("vtpus");
    for number in 0..tpus.count().unwrap_or(0).min(MAX_TPUS) {
        tpus.changed("is taken for Coral accelerators on PCIe, /dev/apex_N: name others under devices in the goal file");
        let path = format!("/dev/apex_{number}");
        service.options.devices.insert(path.clone(), path);
    }
    let goal = &mut service.goal;
    goal.requests.gpus = source.get("vgpus").count().unwrap_or(0);
    goal.runtime.arch.extend(source.get("arch").texts());
    for constraint in source.get("constraints").items() {
        let names = |key| {
            constraint
                .get(key)
                .text()
                .unwrap_or_default()
                .split(';')
                .map(str::trim)
                .filter(|it| !it.is_empty())
        };
        match constraint.get("type").word() {
            Some("direct") => {
                goal.constraints.clusters.extend(names("cluster").map(label));
                match names("node").collect::<Vec<_>>()[..] {
                    [] => {}
                    [node] => drop(goal.runtime.node_selector.insert("kubernetes.io/hostname".to_owned(), node.to_ascii_lowercase())),
                    _ => constraint.get("node").dropped("a goal names one node at most: give these a label, and set nodeSelector in the goal file"),
                }
            }
            Some("clusters") => goal.constraints.clusters.extend(constraint.get("allowed").texts().iter().map(|it| label(it))),
            Some("latency") => {
                let area = constraint.require("area");
                let Some(cluster) = area.word().map(label) else { continue };
                area.changed(format!("Weft has no areas, so the limit counts from a cluster called {cluster}"));
                goal.ingress.push(Ingress { cluster, rate: 1, max_latency: latency(constraint) });
            }
            Some("geo") if goal.constraints.location.is_some() => constraint.dropped("a service has one location constraint at most: the first is kept"),
            Some("geo") => goal.constraints.location = area(constraint),
            _ => constraint.dropped("Weft has no constraint of this type: use constraints.residency or labels in the goal file"),
        }
    }
}

/// A limit holds in both directions, and the tighter one wins.
fn connectivity(draft: &mut Draft<'_>) {
    let sources: Vec<_> = draft
        .services
        .values()
        .map(|it| (it.name.clone(), it.source))
        .collect();
    let ids: BTreeMap<_, _> = sources
        .iter()
        .filter_map(|(name, it)| Some((it.get("microserviceID").word()?, name)))
        .collect();
    for (own, source) in &sources {
        for connection in source.get("connectivity").items() {
            let Some(peer) = connection
                .get("target_microservice_id")
                .word()
                .and_then(|it| ids.get(it).copied())
            else {
                connection.dropped("no microservice of the application has this microserviceID");
                continue;
            };
            for constraint in connection.get("con_constraints").items() {
                match constraint.get("type").word() {
                    Some("latency") => {
                        for (from, to) in [(own, peer), (peer, own)] {
                            let link = draft.link(from, draft.goal.name.service(to));
                            link.max_latency = link
                                .max_latency
                                .into_iter()
                                .chain(latency(constraint))
                                .min();
                        }
                    }
                    // One link's bandwidth counts both directions.
                    Some("bandwidth") => {
                        let link =
                            draft.link(own.min(peer), draft.goal.name.service(own.max(peer)));
                        let kbps = amount(constraint.get("threshold"));
                        link.bandwidth = link
                            .bandwidth
                            .max(kbps.map(|it| Bandwidth::bps(number::ceil(it * 1e3))));
                    }
                    _ => constraint.dropped("a link has limits only on latency and bandwidth"),
                }
            }
        }
    }
}

/// The balanced VIP of the default prefix that stands for an address of Oakestra's 10.30.0.0/16.
fn vip(text: &str) -> Option<Ipv4Addr> {
    let [10, 30, high, low] = text.parse::<Ipv4Addr>().ok()?.octets() else {
        return None;
    };
    Some(Ipv4Addr::new(10, 24, high, low))
}

/// Replaces each of Oakestra's addresses in `text`; returns their VIPs.
fn rewrite(text: &mut String) -> BTreeSet<Ipv4Addr> {
    let is_separator = |c: char| !c.is_ascii_digit() && c != '.';
    let (mut rewritten, mut found) = (String::new(), BTreeSet::new());
    for piece in text.split_inclusive(is_separator) {
        let address = vip(piece.trim_end_matches(|c: char| !c.is_ascii_digit()));
        rewritten += &piece.replacen("10.30.", "10.24.", usize::from(address.is_some()));
        found.extend(address);
    }
    *text = rewritten;
    found
}

/// Gives each `rr_ip` a VIP, rewrites its uses, and permits the calls between applications that those reveal.
fn addresses(drafts: &mut [Draft<'_>]) {
    let mut owners = BTreeMap::new();
    for (index, draft) in drafts.iter_mut().enumerate() {
        for service in draft.services.values_mut() {
            let field = service.source.at("addresses.rr_ip");
            let Some(text) = field.word() else { continue };
            let Some(address) = vip(text) else {
                field.dropped(format!(
                    "{text} is outside Oakestra's 10.30.0.0/16: call the service as {}",
                    service.name
                ));
                continue;
            };
            if let Some((_, other)) =
                owners.insert(address, (index, draft.goal.name.service(&service.name)))
            {
                field.refuse(format!(
                    "{text} is also the address of {other}: choose another"
                ));
            }
            field.changed(format!(
                "{text} becomes {address}, also in cmd and environment, but not inside images"
            ));
            service
                .goal
                .vips
                .insert(PolicyName(Policy::Balanced), vec![address.into()]);
        }
    }
    let mut calls: BTreeSet<(usize, Name, &(usize, ServiceName))> = BTreeSet::new();
    for (index, draft) in drafts.iter_mut().enumerate() {
        for (name, service) in &mut draft.services {
            for (field, text) in service.texts_mut() {
                let field = if field.is_map() {
                    field.get("cmd")
                } else {
                    field
                };
                for address in rewrite(text) {
                    let owner = owners.get(&address);
                    field.changed(match owner {
                        Some((_, callee)) => format!("the address of {} is rewritten to {address}", callee.service),
                        None => format!("an address is rewritten to {address}, but no microservice here has it: pass its SLA too, or the call is refused"),
                    });
                    calls.extend(
                        owner
                            .filter(|it| it.0 != index)
                            .map(|it| (index, name.clone(), it)),
                    );
                }
            }
        }
    }
    for (index, caller, (other, callee)) in calls {
        drafts[index].link(&caller, callee.clone());
        let namespace = drafts[index].goal.name.namespace.clone();
        let grant = Grant {
            services: [callee.service.clone()].into(),
            to: Grantee::Namespace(namespace.clone()),
        };
        let grants = &mut drafts[*other].goal.grants;
        if namespace != callee.namespace && !grants.contains(&grant) {
            grants.push(grant);
        }
    }
}
