//! The host names that `networks` give a caller, as under Docker.
//!
//! A name that several services have leads to all of them, but the caller's own application hides the others' names.

use std::{collections::BTreeSet, net::IpAddr};

use control_model::{
    assignment::HostLine,
    declared::Vip,
    goal::Application,
    name::{Name, ServiceName},
};

use super::{Callees, LOOPBACK};
use crate::base::KnowledgeBase;

impl Callees {
    /// Names the `linked` services of the caller's application, and then those of others on its networks.
    pub(super) fn name_on_networks(
        &mut self,
        kb: &KnowledgeBase,
        (caller, has_ipv4): (&ServiceName, bool),
        linked: &[&ServiceName],
    ) {
        let Some(own) = kb
            .applications
            .goal(caller)
            .filter(|it| !it.networks.is_empty())
        else {
            return;
        };
        let (index, app) = (kb.index(), caller.app());
        let neighbours = index.neighbours(kb, caller);
        let siblings = linked.iter().copied().filter(|it| it.is_of(&app));
        for callee in siblings.chain(&neighbours) {
            let (Some(goal), vips) = (
                kb.applications.goal(callee),
                kb.applications.vips(&kb.meta, callee),
            ) else {
                continue;
            };
            let (is_sibling, by4) = (
                callee.is_of(&app),
                has_ipv4 && !index.is_reached_by_ipv6_alone(callee),
            );
            let (mut short, mut long) = (BTreeSet::new(), BTreeSet::new());
            for (network, aliases) in goal
                .networks
                .iter()
                .filter(|it| own.networks.contains_key(it.0))
            {
                let everywhere = goal
                    .aliases
                    .iter()
                    .cloned()
                    .chain([callee.service.to_string()]);
                for name in everywhere.clone().chain(aliases.iter().cloned()) {
                    long.insert(format!("{name}.{network}"));
                }
                short.extend(aliases.iter().cloned());
                short.extend(everywhere.filter(|_| !is_sibling));
            }
            // Its containers keep their names, even if the caller's own services hide all others.
            let project = kb
                .applications
                .projects()
                .get(&callee.app())
                .filter(|_| !long.is_empty());
            short.retain(|it| !LOOPBACK.contains(&it.as_str()));
            if is_sibling {
                self.names.extend(short.iter().chain(&long).cloned());
            } else {
                short.retain(|it| !self.names.contains(it));
                long.retain(|it| !self.names.contains(it));
                // Kubernetes refuses a pod with such a name, and another application must not cause that.
                long.extend(short.extract_if(.., |it| !is_subdomain(it)));
            }
            // A service such as `my_db` has its name in the project as an alias.
            let label = callee.service.as_str();
            let keys = goal
                .aliases
                .iter()
                .map(String::as_str)
                .filter(|it| it.replace(['_', '.'], "-") == label);
            let keys = BTreeSet::from_iter(keys.chain([label]));
            for (i, vip) in vips.iter().enumerate() {
                let number = vip
                    .instance
                    .or((i == 0 && goal.most_replicas() == 1).then_some(0));
                let containers = project
                    .zip(number)
                    .into_iter()
                    .flat_map(|(project, number)| {
                        // `--name` does what Compose's `-p` does.
                        let prefixes =
                            BTreeSet::from([&*project.name, callee.application.as_str()]);
                        let keys = &keys;
                        prefixes.into_iter().flat_map(move |prefix| {
                            keys.iter()
                                .map(move |key| format!("{prefix}-{key}-{}", number + 1))
                        })
                    });
                let mut further = Vec::from_iter(containers);
                if i == 0 {
                    add(
                        &mut self.hosts,
                        (vip, by4),
                        &Vec::from_iter(short.iter().cloned()),
                    );
                    further.extend(long.iter().cloned());
                }
                add(&mut self.instance_hosts, (vip, by4), &further);
            }
        }
    }
}

fn is_subdomain(name: &str) -> bool {
    name.split('.').all(|it| it.parse::<Name>().is_ok())
}

/// Gives a VIP further names. Kubernetes takes each address once.
fn add(lines: &mut Vec<HostLine>, (vip, by4): (&Vip, bool), names: &[String]) {
    let addr4 = vip.addr4.filter(|_| by4).map(IpAddr::V4);
    for address in addr4.into_iter().chain([vip.addr6.into()]) {
        match lines.iter_mut().find(|it| it.address == address) {
            Some(line) => {
                let new = Vec::from_iter(names.iter().filter(|it| !line.names.contains(it)));
                line.names.extend(new.into_iter().cloned());
            }
            None if names.is_empty() => {}
            None => lines.push(HostLine {
                address,
                names: names.to_vec(),
            }),
        }
    }
}

/// A service's aliases on all its networks.
pub(super) fn aliases(spec: &Application, service: &Name) -> BTreeSet<String> {
    let goal = spec.services.get(service).into_iter();
    goal.flat_map(|it| it.networks.values().flatten())
        .cloned()
        .collect()
}

/// True if another service of the application has the name too.
pub(super) fn is_shared(spec: &Application, service: &Name, name: &String) -> bool {
    spec.services.iter().any(|(other, goal)| {
        let mut aliases = goal.networks.values().flatten().chain(&goal.aliases);
        other != service && (other.as_str() == name || aliases.any(|it| it == name))
    })
}
