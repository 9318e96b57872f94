//! QONNECT's `Application`, with the manifests of its tiers.
//!
//! There, a call to another tier goes to `[FOG_CLUSTER_IP]:80/PATH`, and that tier's Ingress passes it to a Service.
//! Here it goes to the Service itself. A rule that no tier calls is for visitors, so its port is published.

use std::cell::Cell;

use control_model::goal::{Protocol, Tier, Weights};

use super::{Manifests, Object, Objects, Workload};
use crate::{
    field::Field,
    input::Options,
    number,
    service::{Content, ServiceDraft},
    tree::NODE_BYTES,
};

const PLACEHOLDERS: [(&str, Tier); 3] = [
    ("[CLOUD_CLUSTER_IP]", Tier::Cloud),
    ("[FOG_CLUSTER_IP]", Tier::Fog),
    ("[EDGE_CLUSTER_IP]", Tier::Edge),
];
const REWRITE_TARGET: &str = "nginx.ingress.kubernetes.io/rewrite-target";

pub(crate) fn is_application(object: &Object<'_>) -> bool {
    let group = object.root.get("apiVersion").peek().unwrap_or_default();
    object.kind == "Application"
        && (group.contains("swarmchestrate")
            || group.contains("qonnect")
            || object.root.at("metadata.qos").exists())
}

pub(crate) fn read<'a>(
    objects: &'a Objects<'a>,
    object: &'a Object<'a>,
    workloads: &[Workload<'a>],
    options: &Options,
) -> Option<Manifests<'a>> {
    let root = object.take();
    if workloads.is_empty() {
        root.refuse("its workloads are in other files: pass them with --tier cloud=FILE, --tier fog=FILE or --tier edge=FILE");
    }
    let mut manifests = Manifests::new(objects, root, Some(object.name), workloads, options)?;
    manifests.draft.goal.weights = weights(root.at("metadata.qos"));
    let routes: Vec<_> = objects
        .of_kind("Ingress")
        .flat_map(|it| routes(it, objects))
        .collect();
    for service in manifests.draft.services.values_mut() {
        if service.goal.constraints.tiers.is_empty() && service.goal.backends.is_empty() {
            service
                .source
                .changed("may run in any tier: pass its file with --tier TIER=FILE");
        }
        rewrite_pairs(service, &routes);
        for (field, text) in service.texts_mut() {
            rewrite_urls(field, text, &routes);
        }
    }
    for route in &routes {
        match manifests
            .hosts
            .get(route.host)
            .and_then(|it| manifests.draft.services.get_mut(it))
        {
            None => route
                .field
                .dropped("its Service selects no workload of these files"),
            Some(_) if route.is_called.get() => route.field.changed(format!(
                "the other tiers call {} directly, and it is not published",
                route.host
            )),
            Some(service) => {
                route.field.changed("Weft does no HTTP routing: the Service's port is published on the nodes, and paths pass unchanged");
                if service.publications.iter().all(|it| it.port != route.port) {
                    service.publish(route.field, Protocol::Tcp, route.port, Some(route.port));
                }
            }
        }
    }
    Some(manifests)
}

fn weights(qos: Field<'_>) -> Weights {
    let weight = |key| {
        qos.get(key)
            .read("a weight: use 0 to 1", number::decimal)
            .map_or(0, |it| (it * 1e3).round() as u32)
    };
    let [energy, cost, performance] = ["energy", "pricing", "performance"].map(weight);
    if energy > 0 {
        qos.get("energy")
            .changed("favours less carbon, not fewer kWh");
    }
    if performance > 0 {
        qos.get("performance")
            .changed("favours spare capacity, not larger nodes");
    }
    match [energy, cost, performance] {
        [0, 0, 0] => Weights::default(),
        _ => Weights {
            energy,
            cost,
            latency: 0,
            performance,
        },
    }
}

/// A path of an Ingress.
struct Route<'a> {
    field: Field<'a>,
    tier: Option<Tier>,
    prefix: &'a str,
    /// The prefix as the Service sees it.
    replacement: &'a str,
    host: &'a str,
    port: u16,
    is_called: Cell<bool>,
}

fn routes<'a>(ingress: &'a Object<'a>, objects: &'a Objects<'a>) -> Vec<Route<'a>> {
    let literal = |pattern: &'a str| {
        pattern
            .split(['(', '$', '?'])
            .next()
            .unwrap_or_default()
            .trim_end_matches('/')
    };
    let annotations = ingress.take().at("metadata.annotations");
    annotations
        .get("nginx.ingress.kubernetes.io/use-regex")
        .accept();
    let route = |field: Field<'a>| {
        field.get("pathType").accept();
        let backend = field.at("backend.service");
        let host = backend.require("name").word()?;
        let named = || {
            let (name, service) = (
                backend.at("port.name").word()?,
                objects.find("Service", host, ingress)?,
            );
            let mut ports = service.root.at("spec.ports").items().into_iter();
            ports
                .find(|it| it.get("name").peek() == Some(name))?
                .get("port")
                .port()
        };
        let Some(port) = backend.at("port.number").port().or_else(named) else {
            field.dropped("its Service has no such port");
            return None;
        };
        let prefix = literal(field.get("path").text().unwrap_or_default());
        let replacement = annotations
            .get(REWRITE_TARGET)
            .word()
            .map_or(prefix, literal);
        Some(Route {
            field,
            tier: ingress.tier,
            prefix,
            replacement,
            host,
            port,
            is_called: Cell::new(false),
        })
    };
    let rules = ingress.root.at("spec.rules").items().into_iter();
    rules
        .flat_map(|it| it.at("http.paths").items())
        .filter_map(route)
        .collect()
}

/// The route of a tier with the longest prefix of `path`, and the rest of the path.
fn follow<'r, 'a, 'p>(
    routes: &'r [Route<'a>],
    tier: Tier,
    path: &'p str,
) -> Option<(&'r Route<'a>, &'p str)> {
    let routes = routes.iter().take_while(|it| {
        it.field
            .spend(NODE_BYTES + it.prefix.len() + it.replacement.len() + it.host.len())
    });
    let matches = routes
        .filter(|it| it.tier.is_none_or(|own| own == tier))
        .filter_map(|it| Some((it, path.strip_prefix(it.prefix)?)));
    let whole = matches
        .filter(|(_, rest)| !rest.starts_with(|c: char| c.is_alphanumeric() || "-_.:".contains(c)));
    whole.min_by_key(|(_, rest)| rest.len())
}

/// Rewrites variables such as `A_HOST=[FOG_CLUSTER_IP]`, each with the `A_PORT=80/PATH` whose name is most like its own.
fn rewrite_pairs(service: &mut ServiceDraft<'_>, routes: &[Route<'_>]) {
    let texts = service
        .env
        .iter()
        .filter_map(|(name, (field, content))| match content {
            Content::Text(text) => Some((name, *field, text)),
            Content::Secret(_) => None,
        });
    let mut rewritten = Vec::new();
    for (name, field, text) in texts.clone() {
        let Some((scheme, tier)) = PLACEHOLDERS
            .iter()
            .find_map(|(it, tier)| Some((text.strip_suffix(it)?, *tier)))
        else {
            continue;
        };
        let ports = texts
            .clone()
            .take_while(|it| field.spend(NODE_BYTES + it.2.len()));
        let ports =
            ports.filter_map(|(name, field, text)| Some((name, field, text.strip_prefix("80")?)));
        let ports = ports.filter(|it| it.2.is_empty() || it.2.starts_with('/'));
        let likeness = |other: &str| {
            name.bytes()
                .zip(other.bytes())
                .take_while(|(a, b)| a == b)
                .count()
        };
        if let Some((port_name, port_field, path)) =
            ports.max_by_key(|it| (likeness(it.0), !it.2.is_empty()))
            && let Some((route, rest)) = follow(routes, tier, path)
        {
            route.is_called.set(true);
            rewritten.push((name.clone(), field, format!("{scheme}{}", route.host)));
            rewritten.push((
                port_name.clone(),
                port_field,
                format!("{}{}{rest}", route.port, route.replacement),
            ));
        }
    }
    for (name, field, text) in rewritten {
        field.changed(format!(
            "is {text}: the call goes to the Service, not through an Ingress"
        ));
        service.set_variable(field, &name, Content::Text(text));
    }
}

/// Rewrites each `[FOG_CLUSTER_IP]:80/PATH` within a text.
fn rewrite_urls(field: Field<'_>, text: &mut String, routes: &[Route<'_>]) {
    for (placeholder, tier) in PLACEHOLDERS {
        let mut pieces = text.split(placeholder);
        let mut rewritten = pieces.next().unwrap_or_default().to_owned();
        for piece in pieces {
            let Some((route, rest)) =
                follow(routes, tier, piece.strip_prefix(":80").unwrap_or(piece))
            else {
                return field.refuse(format!("no Ingress of that tier has the path of the call to {placeholder}: check --tier, or write the Service's name and port"));
            };
            route.is_called.set(true);
            field.changed(format!(
                "{placeholder} is {}:{}: the call goes to the Service, not through an Ingress",
                route.host, route.port
            ));
            rewritten += &format!("{}:{}{}{rest}", route.host, route.port, route.replacement);
        }
        *text = rewritten;
    }
}
