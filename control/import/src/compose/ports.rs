//! A Compose service's `ports` and `expose`.

use std::{net::IpAddr, ops::RangeInclusive};

use control_model::goal::publish::{Locality, MAX_PORTS, Reach};

use crate::{
    field::Field,
    number,
    service::{ServiceDraft, protocol},
};

/// `[[address:]published:]target[/protocol]`; a part that is left out is empty.
struct Mapping<'a> {
    name: Option<&'a str>,
    address: &'a str,
    published: &'a str,
    target: &'a str,
    protocol: Option<&'a str>,
}

impl<'a> Mapping<'a> {
    fn of(field: Field<'a>) -> Self {
        if field.is_map() {
            field.accept_defaults(&[("mode", "ingress"), ("mode", "host")]);
            let [address, published, target] = ["host_ip", "published", "target"]
                .map(|key| field.get(key).text().unwrap_or_default());
            return Self {
                name: field.get("name").word(),
                address,
                published,
                target,
                protocol: field.get("protocol").word(),
            };
        }
        let mut halves = field.text().unwrap_or_default().trim().splitn(2, '/');
        let mut parts = halves.next().unwrap_or_default().rsplitn(3, ':');
        let [target, published, address] = [(); 3].map(|()| parts.next().unwrap_or_default());
        Self {
            name: None,
            address,
            published,
            target,
            protocol: halves.next(),
        }
    }
}

fn range(field: Field<'_>, text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = number::port(first)
        .zip(number::port(last))
        .map(|(first, last)| first..=last);
    let range = range.filter(|it| !it.is_empty());
    if range.is_none() {
        field.refuse(format!(
            "{text:?} is not a port: use 1 to 65535 without a leading zero, as in \"8080:80\""
        ));
    }
    range
}

pub(super) fn read(service: &mut ServiceDraft<'_>) {
    for field in service.source.get("ports").items() {
        publish(service, field);
    }
    for field in service.source.get("expose").items() {
        let mapping = Mapping::of(field);
        // Every port can be called, so a range needs no entries.
        if let (Some(ports), Some(protocol)) = (
            range(field, mapping.target),
            protocol(field, mapping.protocol),
        ) && ports.len() == 1
        {
            service.declare(None, protocol, *ports.start(), *ports.start());
        }
    }
}

fn publish<'a>(service: &mut ServiceDraft<'a>, field: Field<'a>) -> Option<()> {
    let mapping = Mapping::of(field);
    let (targets, protocol) = (
        range(field, mapping.target)?,
        protocol(field, mapping.protocol)?,
    );
    let mut published = match mapping.published {
        "" | "0" => None,
        text => Some(range(field, text)?),
    };
    if targets.len() > MAX_PORTS {
        field.breaks(format!(
            "an application publishes at most {MAX_PORTS} ports: narrow the range"
        ));
        return None;
    }
    match published.as_ref().filter(|it| it.len() != targets.len()) {
        Some(ports) if targets.len() == 1 => field.changed(format!(
            "only port {} is published, and it balances over all replicas",
            ports.start()
        )),
        Some(_) => field.refuse("the two ranges differ in length: make them equal"),
        None => {}
    }
    let reach = reach(service, field, mapping.address)?;
    for port in targets {
        service.declare(mapping.name, protocol, port, port);
        let node_port = published.as_mut().and_then(Iterator::next);
        service.publish_to(reach.clone(), field, protocol, (port, node_port));
    }
    Some(())
}

fn reach(service: &ServiceDraft<'_>, field: Field<'_>, address: &str) -> Option<Reach> {
    let host_ip = match address.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => Some(address).filter(|it| !it.is_unspecified()),
        Err(_) if address.is_empty() => None,
        Err(_) => {
            field.refuse(format!(
                "{address:?} is not an address: write it as in \"127.0.0.1:8080:80\""
            ));
            return None;
        }
    };
    let local = match service.goal.replicas {
        _ if field.is_map() && field.get("mode").peek() == Some("host") => Locality::Only,
        // As under Docker, it sees its visitors' addresses. Several replicas share the load instead.
        1 => Locality::Preferred,
        _ => Locality::Any,
    };
    Some(Reach {
        host_ip,
        local,
        ..Reach::default()
    })
}
