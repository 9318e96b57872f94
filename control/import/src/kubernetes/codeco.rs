//! CODECO's `CodecoApp`: pods, the channels between them, and classes of the whole application.

use control_model::{
    goal::{Bandwidth, Budget, Latency},
    label::Class,
    name::{AppName, Name},
};

use super::{Manifests, Object, Objects, Workload};
use crate::{draft::Draft, field::Field, input::Options, names::label, number};

pub(crate) const KIND: &str = "CodecoApp";
const PRIORITIES: [(&str, i32); 4] = [
    ("Gold", 300),
    ("Silver", 200),
    ("Bronze", 100),
    ("BestEffort", 0),
];
/// The weight of a `performanceProfile`'s goal in thousandths: more than the three others together.
const PROFILE_WEIGHT: u32 = 4_000;
/// CODECO's operator caps `sendInterval` at this.
const MAX_SEND_INTERVAL_S: f64 = 0.01;
/// The longest `maxLatency` of a goal file.
const MAX_LATENCY_S: f64 = 3_600.0;

/// `workloads` are those of plain manifests beside it.
pub(crate) fn read<'a>(
    objects: &'a Objects<'a>,
    object: &'a Object<'a>,
    mut workloads: Vec<Workload<'a>>,
    options: &Options,
) -> Option<Manifests<'a>> {
    let spec = object.take().get("spec");
    let mut sources = Vec::new();
    for source in spec.require("codecoapp-msspec").items() {
        if source.get("podspecname").is_set() {
            source.get("podspecname").refuse("CODECO's first schema names no image: write serviceName and a podspec with the container");
        } else if let Some(name) = source.require("serviceName").word() {
            workloads.extend(Workload::new(object, name, source, source.get("podspec")));
            sources.push((name, source));
        }
    }
    let name = spec.get("appName").word().unwrap_or(object.name);
    let mut manifests = Manifests::new(objects, object.root, Some(name), &workloads, options)?;
    let draft = &mut manifests.draft;
    for (host, source) in sources {
        let Some(service) = draft.services.get_mut(&label(host)) else {
            continue;
        };
        service.aliases.push((source, host.to_owned()));
        for field in source.get("serviceChannels").items() {
            channel(draft, name, &label(host), field);
        }
    }
    classes(draft, spec, options);
    // An earlier schema has keys in lower case.
    for (key, class) in [
        ("securityClass", Class::SECURITY),
        ("complianceClass", Class::COMPLIANCE),
    ] {
        for key in [key, &key.to_ascii_lowercase()] {
            require_class(draft, spec.get(key), class);
        }
    }
    Some(manifests)
}

/// Keeps every instance in clusters of at least the class that `field` names.
fn require_class(draft: &mut Draft<'_>, field: Field<'_>, class: Class) {
    let wanted = format!("a known class: use {}", class.values.join(", "));
    let Some(need) = field.read(&wanted, |it| class.at_least(it)) else {
        return;
    };
    if need.values.contains("none") {
        return field.info("every cluster has at least this class");
    }
    field.info(format!(
        "becomes the constraint {need}: only clusters whose class an admin has stated with weft cluster set --labels meet it"
    ));
    let services = draft.services.values_mut();
    for service in services.filter(|it| it.goal.backends.is_empty()) {
        service.goal.constraints.expressions.push(need.clone());
    }
}

fn seconds(field: Field<'_>) -> Option<f64> {
    let units = [("ns", 1e-9), ("us", 1e-6), ("ms", 1e-3), ("s", 1.0)];
    field
        .read("a time: write seconds, or a unit as in 10ms", |it| {
            number::scaled(it, &units)
        })
        .filter(|it| *it > 0.0)
}

fn channel(draft: &mut Draft<'_>, application: &str, from: &Name, channel: Field<'_>) {
    let other = channel.get("otherService");
    // Every port of a service can be called.
    other.get("port").accept();
    let Some(callee) = other.require("serviceName").word().map(label) else {
        return;
    };
    let to = match other.get("appName").word().filter(|it| *it != application) {
        Some(name) => AppName {
            name: label(name),
            ..draft.goal.name.clone()
        }
        .service(&callee),
        None if draft.services.contains_key(&callee) => draft.goal.name.service(&callee),
        None => return channel.dropped(format!("the application has no service {callee}")),
    };
    channel.accept_defaults(&[("serviceClass", "BESTEFFORT")]);
    let (link, settings) = (draft.link(from, to), channel.get("advancedChannelSettings"));
    let delay = settings.get("maxDelay");
    match seconds(delay).map(|one_way| 2.0 * one_way) {
        Some(round_trip) if round_trip > MAX_LATENCY_S => {
            delay.info("left out; read as seconds, the delay is too long to limit placement")
        }
        round_trip => {
            let limit = round_trip.map(|it| Latency::us(number::ceil(it * 1e6) as u32));
            link.max_latency = link.max_latency.into_iter().chain(limit).min();
        }
    }
    let amount =
        |field: Field<'_>| field.read("a quantity: write it as in 100 or 5M", number::quantity);
    let mut bps = amount(settings.get("minBandwidth").or(settings.get("bandwidth"))).unwrap_or(0.0);
    if let Some(bytes) = amount(settings.get("frameSize").or(settings.get("framesize"))) {
        let interval = seconds(settings.get("sendInterval")).unwrap_or(MAX_SEND_INTERVAL_S);
        bps = bps.max(8.0 * bytes / interval.min(MAX_SEND_INTERVAL_S));
    }
    if bps > 0.0 {
        let total = Bandwidth::bps(
            number::ceil(bps).saturating_add(link.bandwidth.unwrap_or_default().as_bps()),
        );
        link.bandwidth = Some(total);
        settings.changed(format!(
            "placement accounts for {total} on the link, but the network reserves no bandwidth"
        ));
    }
}

fn classes(draft: &mut Draft<'_>, spec: Field<'_>, options: &Options) {
    let (goal, class) = (&mut draft.goal, spec.get("qosClass"));
    match class
        .word()
        .map(|word| PRIORITIES.iter().find(|it| it.0.eq_ignore_ascii_case(word)))
    {
        None | Some(Some((_, 0))) => {}
        Some(Some(&(_, priority))) => {
            goal.priority = priority;
            class.changed(format!(
                "becomes priority {priority}: when capacity is short, applications with a lower priority are preempted"
            ));
        }
        Some(None) => class.dropped("only Gold, Silver, Bronze and BestEffort have a priority"),
    }
    let profile = spec.get("performanceProfile");
    match profile.word().map(str::to_ascii_lowercase).as_deref() {
        None => {}
        Some("greenness") => goal.weights.energy = PROFILE_WEIGHT,
        Some("resilience") => goal.weights.performance = PROFILE_WEIGHT,
        Some(_) => profile.dropped(
            "only Greenness and Resilience have weights: set spec.weights in the goal file",
        ),
    }
    let limit = spec.get("appEnergyLimit");
    let percent = limit.read("a percentage: write it as in 20", |it| {
        number::scaled(it, &[("%", 1.0)])
    });
    match (percent.filter(|it| *it > 0.0), options.total_watts) {
        (None, _) => {}
        (Some(_), None) => limit.dropped("it is a share of the infrastructure's power, which is not known here: pass --total-watts to make it a budget"),
        (Some(percent), Some(total)) => {
            let watts = (percent * f64::from(total) / 100.0).ceil() as u32;
            goal.budget = Some(Budget { watts: Some(watts), carbon_g_h: None });
        }
    }
}
