//! A Compose service's host names, privileges, limits and devices.

use control_model::goal::options::HostAlias;

use crate::{field::Field, node::OWN_PROFILE, service::ServiceDraft};

/// Docker Desktop defines it unasked.
const HOST: &str = "host.docker.internal";

pub(super) fn read(service: &mut ServiceDraft<'_>) {
    let source = service.source;
    service.set_capabilities(source.get("cap_add"), source.get("cap_drop"));
    for (field, name, value) in pairs(source.get("sysctls"), &['=']) {
        service.set_sysctl(field, name, value);
    }
    let options = &mut service.options;
    options.hostname = source.get("hostname").word().map(str::to_owned);
    options.privileged = source.get("privileged").is_true();
    options.groups = source.get("group_add").texts();
    for (name, field) in source.get("ulimits").entries() {
        let number = |it: Field<'_>| {
            it.read("a limit: write a whole number, or -1", |text| {
                text.parse().ok()
            })
        };
        let limits = match field.is_map() {
            true => number(field.require("soft")).zip(number(field.require("hard"))),
            false => number(field).map(|it| (it, it)),
        };
        options
            .ulimits
            .extend(limits.map(|it| (name.to_owned(), it)));
    }
    for field in source.get("security_opt").items() {
        let text = field.text().unwrap_or_default();
        match text.split_once([':', '=']).unwrap_or((text, "true")) {
            ("no-new-privileges", value) => options.no_new_privileges = value == "true",
            ("apparmor", "unconfined") | ("label", "disable") => {}
            (_, "unconfined") if options.privileged => {}
            _ => field.dropped(OWN_PROFILE),
        }
    }
    extra_hosts(service);
    for field in source.get("devices").items() {
        device(service, field);
    }
}

/// The entries of a mapping, or of a list of names and values with the first of `separators` that they have.
pub(super) fn pairs<'a>(
    field: Field<'a>,
    separators: &[char],
) -> Vec<(Field<'a>, &'a str, &'a str)> {
    if field.is_map() {
        let mut pairs = Vec::new();
        for (name, value) in field.entries() {
            let values = value.peek().map_or_else(|| value.items(), |_| vec![value]);
            pairs.extend(
                values
                    .into_iter()
                    .filter_map(|it| Some((it, name, it.text()?))),
            );
        }
        return pairs;
    }
    let pair = |item: Field<'a>| {
        let text = item.text()?;
        let parts = separators.iter().find_map(|it| text.split_once(*it));
        if parts.is_none() {
            item.refuse(format!("{text:?} has no value: write NAME=VALUE"));
        }
        parts.map(|(name, value)| (item, name.trim(), value.trim()))
    };
    field.items().into_iter().filter_map(pair).collect()
}

fn extra_hosts(service: &mut ServiceDraft<'_>) {
    for (field, name, address) in pairs(service.source.get("extra_hosts"), &['=', ':']) {
        service.add_host_alias(field, address, vec![name.to_owned()]);
    }
    let mut aliases = service.options.host_aliases.iter();
    if !aliases.any(|it| it.hostnames == [HOST])
        && service.texts_mut().any(|(_, text)| text.contains(HOST))
    {
        let hostnames = vec![HOST.to_owned()];
        service.options.host_aliases.push(HostAlias {
            ip: None,
            hostnames,
        });
    }
}

fn device(service: &mut ServiceDraft<'_>, field: Field<'_>) {
    let parts: Vec<_> = match field.is_map() {
        true => ["source", "target", "permissions"]
            .map(|it| field.get(it).text().unwrap_or_default())
            .into(),
        false => field.text().unwrap_or_default().split(':').collect(),
    };
    let Some(source) = parts.first().filter(|it| it.starts_with('/')) else {
        return field.breaks(
            "only a device's path is known: for a GPU, write deploy.resources.reservations.devices",
        );
    };
    let target = parts
        .get(1)
        .filter(|it| it.starts_with('/'))
        .unwrap_or(source);
    if parts[1..]
        .iter()
        .any(|it| !it.is_empty() && !it.starts_with('/') && !it.contains('w'))
    {
        field.changed("the container can also write to the device");
    }
    service.add_device(source, target);
}
