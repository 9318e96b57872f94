//! Writes a goal as a goal file that parses to the same goal. Defaults and implied links are left out.
//!
//! The larger types are taken apart without `..`, so a new field does not compile until it is written.

use std::collections::BTreeMap;

use control_model::{
    goal::{API_VERSION, Application, Grant, Grantee, KIND, Latency, Link, Weights},
    name::AppName,
};

use self::yaml::{Yaml, bare, list, map, maybe, text, unless};

mod service;
mod yaml;

/// The calls that are permitted within an application.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Calls {
    All,
    Listed,
}

/// One document, which ends with a line break.
#[must_use]
pub fn write(application: &Application) -> String {
    write_with(
        application,
        if application.links_all() {
            Calls::All
        } else {
            Calls::Listed
        },
    )
}

pub(crate) fn write_with(application: &Application, calls: Calls) -> String {
    let Application {
        name,
        services,
        links,
        weights,
        grants,
        priority,
        partition,
        domain,
        budget,
        project,
    } = application;
    let written: Vec<_> = links
        .iter()
        .filter(|it| it.implied.is_none())
        .map(|it| link(name, it))
        .collect();
    let links = match (calls == Calls::All).then(|| bare("all")) {
        Some(all) if written.is_empty() => all,
        all => list(all.into_iter().chain(written), |it| it),
    };
    let spec = map([
        ("project", maybe(project.as_ref(), text)),
        ("domain", maybe(domain.as_ref(), text)),
        ("priority", unless(*priority, 0)),
        ("weights", self::weights(*weights)),
        (
            "budget",
            maybe(*budget, |it| {
                map([
                    ("watts", maybe(it.watts, bare)),
                    ("carbon", maybe(it.carbon_g_h, bare)),
                ])
            }),
        ),
        ("partition", maybe(partition.as_ref(), pairs)),
        (
            "services",
            list(services, |(name, it)| service::write(name, it)),
        ),
        ("links", links),
        ("grants", list(grants, grant)),
    ]);
    let metadata = map([
        ("name", text(&name.name)),
        (
            "namespace",
            text(&name.namespace).when(name.namespace.as_str() != "default"),
        ),
    ]);
    let mut out = String::new();
    map([
        ("apiVersion", text(API_VERSION)),
        ("kind", text(KIND)),
        ("metadata", metadata),
        ("spec", spec),
    ])
    .block(0, &mut out);
    out
}

fn pairs(pairs: &BTreeMap<String, String>) -> Yaml {
    map(pairs.iter().map(|(key, value)| (&**key, text(value))))
}

/// `Display` rounds a latency.
fn latency(latency: Latency) -> Yaml {
    bare(format!("{}ms", f64::from(latency.as_us()) / 1e3))
}

fn weights(weights: Weights) -> Yaml {
    let Weights {
        energy,
        cost,
        latency,
        performance,
    } = weights;
    let terms = [
        ("energy", energy),
        ("cost", cost),
        ("latency", latency),
        ("performance", performance),
    ];
    map(terms.map(|(key, milli)| (key, unless(f64::from(milli) / 1e3, 0.0))))
        .when(weights != Weights::default())
}

fn link(application: &AppName, link: &Link) -> Yaml {
    let Link {
        from,
        to,
        max_latency,
        bandwidth,
        rate,
        policy,
        implied: _,
    } = link;
    map([
        ("from", text(from)),
        (
            "to",
            if to.app() == *application {
                text(&to.service)
            } else {
                text(to)
            },
        ),
        ("maxLatency", maybe(*max_latency, latency)),
        ("bandwidth", maybe(*bandwidth, bare)),
        ("rate", unless(*rate, 1)),
        ("policy", maybe(*policy, bare)),
    ])
}

fn grant(Grant { services, to }: &Grant) -> Yaml {
    let grantee = match to {
        Grantee::Namespace(name) => ("toNamespace", text(name)),
        Grantee::HostsOf(name) => ("toHostsOf", text(name)),
    };
    map([("services", list(services, text)), grantee])
}
