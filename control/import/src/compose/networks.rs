//! A project's networks: the links between its services, and their names on each.

use std::collections::{BTreeMap, BTreeSet};

use control_model::goal::{runtime::Egress, size::MAX_LINKS};

use super::Project;
use crate::{draft::link, field::Field, names::label, writer::Calls};

/// The entries of a service's `networks`, by key.
fn memberships(service: Field<'_>) -> BTreeMap<&str, Option<Field<'_>>> {
    let entries = service.get("networks").entries().into_iter();
    let mut networks: BTreeMap<_, _> = entries.map(|(key, it)| (key, Some(it))).collect();
    if networks.is_empty() && service.get("network_mode").peek() != Some("none") {
        networks.insert("default", None);
    }
    networks
}

/// The name under which Docker knows a network or a volume, unless that is the project's own for its key.
pub(super) fn given_name<'a>(key: &'a str, declared: Field<'a>) -> Option<&'a str> {
    let external = declared.get("external");
    let name = match external.is_map() {
        true => external.get("name").word(),
        false => declared.get("name").word(),
    };
    name.or((external.is_map() || external.is_true()).then_some(key))
}

fn is_host_name(text: &str) -> bool {
    let is_allowed = |it: u8| it.is_ascii_alphanumeric() || b"_-".contains(&it);
    let is_label = |it: &str| (1..=63).contains(&it.len()) && it.bytes().all(is_allowed);
    text != "localhost" && text.len() <= 253 && text.split('.').all(is_label)
}

impl<'a> Project<'a> {
    /// Links the services that share a network. `kept` are those that run on unchanged.
    pub(super) fn networks(&mut self, kept: &[(&'a str, Field<'a>)]) {
        let (all, prefix) = (self.root.get("networks"), &self.identity.prefix);
        let name_of = |key| {
            let name = given_name(key, all.get(key))
                .map_or_else(|| format!("{prefix}_{key}"), str::to_owned);
            name.replace(
                |it: char| !it.is_ascii_alphanumeric() && !"_.-".contains(it),
                "-",
            )
        };
        let mut members = Vec::new();
        for (name, source) in kept {
            members.push((
                label(name),
                BTreeSet::from_iter(memberships(*source).into_keys().map(name_of)),
            ));
        }
        for service in self.draft.services.values_mut() {
            let modes = ["none", "bridge", "default"].map(|it| ("network_mode", it));
            service.source.accept_defaults(&modes);
            service.goal.runtime.egress = Egress::None;
            for (key, membership) in memberships(service.source) {
                let (declared, name) = (all.get(key), name_of(key));
                declared.accept_defaults(&[
                    ("driver", "bridge"),
                    ("driver", "overlay"),
                    ("attachable", "true"),
                ]);
                if !declared.get("internal").is_true() {
                    service.goal.runtime.egress = Egress::Host;
                }
                let external = declared.get("external");
                if external.is_map() || external.is_true() {
                    external.info(format!("joins the namespace's other services on {name}; containers that Docker runs are not among them"));
                }
                let aliases = service.goal.networks.entry(name).or_default();
                for field in membership
                    .into_iter()
                    .flat_map(|it| it.get("aliases").items())
                {
                    match field.word().map(str::to_ascii_lowercase) {
                        Some(alias) if !is_host_name(&alias) => field.changed(format!(
                            "{alias:?} cannot be a service's host name, so callers must use {}",
                            service.name
                        )),
                        Some(alias) if !aliases.contains(&alias) => aliases.push(alias),
                        _ => {}
                    }
                }
            }
            members.push((
                service.name.clone(),
                service.goal.networks.keys().cloned().collect(),
            ));
        }
        members.sort();
        let pairs = members
            .iter()
            .flat_map(|from| members.iter().map(move |to| (from, to)));
        let pairs =
            pairs.filter(|(from, to)| all.spend(from.1.len()) && !from.1.is_disjoint(&to.1));
        let links = pairs.map(|(from, to)| link(&from.0, self.draft.goal.name.service(&to.0)));
        // One too many is enough for the refusal.
        let links: Vec<_> = links.take(MAX_LINKS + 1).collect();
        if links.len() < members.len().pow(2) {
            (self.draft.calls, self.draft.goal.links) = (Calls::Listed, links);
        }
    }
}
