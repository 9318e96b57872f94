//! Service discovery for an instance: environment variables and /etc/hosts names of the services that it calls.
//!
//! | | variable | name |
//! |---|---|---|
//! | short | `WEFT_<SERVICE>_<POLICY>_ADDR` | `<policy>.<service>`, and `<service>` for the link's policy, else the first |
//! | full | `WEFT_<SERVICE>__<APPLICATION>__<NAMESPACE>_<POLICY>_ADDR` | `<policy>.<service>.<application>.<namespace>` |
//!
//! In the short form, a service of another application is `<service>.<application>`, and one of another namespace is
//! `<service>.<application>.<namespace>`. Variables replace `.` and `-` with `_`. So `cart-api` and `cart` of
//! application `api` share a short variable, and the nearer service wins. The full form is unique: two underscores
//! separate the names, and a run of two or more `-` gets one extra `_`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::Range,
};

use control_model::{
    assignment::HostLine,
    declared::Vip,
    goal::external::External,
    goal::{Application, PolicyName, Service},
    name::{Name, ServiceName, Slot},
};
use ebpf_common::addr::Policy;

use crate::{base::KnowledgeBase, table, template::Template};

mod networks;

/// Names of the instance's own loopback.
const LOOPBACK: [&str; 2] = ["localhost", "ip6-localhost"];
/// Linux passes a program 2 MiB of arguments and variables under the usual stack limit. The rest is for the image's
/// variables and for secrets.
const HOST_ENV_BYTES: usize = 3 << 19;
/// etcd stores objects of 1.5 MiB, and a workload's `managedFields` repeat each variable's name.
const POD_ENV_BYTES: usize = 1 << 19;

/// Variables and /etc/hosts of one instance.
pub struct Callees {
    pub env: BTreeMap<String, String>,
    pub hosts: Vec<HostLine>,
    /// The default host names of the instances of callees with `anyPort`, and the names of their ready replicas.
    pub instance_hosts: Vec<HostLine>,
    names: BTreeSet<String>,
}

impl Callees {
    /// The variables and names of an instance of `caller` in `cluster` that calls `callees`.
    pub fn of(
        kb: &KnowledgeBase,
        caller: &ServiceName,
        cluster: &Name,
        callees: &BTreeSet<ServiceName>,
    ) -> Self {
        let mut resolved = Self {
            env: BTreeMap::new(),
            hosts: Vec::new(),
            instance_hosts: Vec::new(),
            names: LOOPBACK.map(str::to_owned).into(),
        };
        let mut callees: Vec<&ServiceName> = callees.iter().collect();
        callees.sort_by_key(|callee| {
            let is_foreign = callee.namespace != caller.namespace;
            (is_foreign, callee.app() != caller.app())
        });
        let has_ipv4 = kb
            .clusters
            .get(cluster)
            .is_none_or(|it| it.without_ipv4.is_none());
        let policies = link_policies(kb, caller);
        let own = kb.applications.get(&caller.app()).map(|it| &it.spec);
        let mut plain_lines = Vec::new();
        for &callee in &callees {
            let short = short(caller, callee);
            let by4 = has_ipv4 && !kb.index().is_reached_by_ipv6_alone(callee);
            let (vips, named) = (kb.applications.vips(&kb.meta, callee), policies.get(callee));
            let plain = vips.iter().position(|vip| Some(&vip.policy) == named);
            resolved.name_replicas(kb, (callee, &short), &vips, by4);
            for (i, vip) in vips.iter().enumerate() {
                let (is_plain, first) = (i == plain.unwrap_or(0), resolved.hosts.len());
                resolved.name(callee, &short, (vip, by4), is_plain);
                plain_lines.extend(is_plain.then_some((callee, first..resolved.hosts.len())));
                if let Some(spec) = own.filter(|it| callee.is_of(&it.name)) {
                    let goal = spec.services.get(&callee.service).filter(|it| it.any_port);
                    let is_alone = goal.is_some_and(|it| it.most_replicas() == 1);
                    let number = match is_alone {
                        true => is_plain.then_some(0),
                        false => goal.and(vip.instance),
                    };
                    for line in resolved.hosts[first..].iter().filter(|_| number.is_some()) {
                        let names = Vec::from_iter(number.map(|it| format!("{short}-{it}")));
                        resolved.instance_hosts.push(HostLine {
                            address: line.address,
                            names,
                        });
                    }
                    let replica = vip.instance.filter(|_| spec.domain.is_some());
                    let replica = replica.map(|it| format!("{short}-{it}."));
                    for prefix in is_plain.then(String::new).into_iter().chain(replica) {
                        resolved.add_names(first, further_names(spec, &callee.service, &prefix));
                    }
                }
            }
        }
        resolved.name_on_networks(kb, (caller, has_ipv4), &callees);
        resolved.name_targets(kb, plain_lines);
        resolved
    }

    /// Leaves out the variables with which an instance of `template` could not start in `cluster`: first the full
    /// ones, then those of one family. The callees keep all their names.
    pub(super) fn fit(mut self, kb: &KnowledgeBase, cluster: &Name, template: &Template) -> Self {
        // A string also takes a pointer and a NUL, and a variable its `=`.
        let size = |(name, value): (&String, &String)| name.len() + value.len() + 10;
        let words = template.command.iter().chain(&template.runtime.args);
        let own = words
            .map(|it| it.len() + 9)
            .chain(template.env.iter().map(size));
        let limit = match kb.clusters.is_kubernetes(&kb.meta, cluster) {
            true => POD_ENV_BYTES,
            false => HOST_ENV_BYTES,
        };
        let mut room = limit.saturating_sub(own.sum());
        if self.env.iter().map(size).sum::<usize>() > room {
            let mut all = Vec::from_iter(std::mem::take(&mut self.env));
            all.sort_by_cached_key(|(name, _)| (name.contains("__"), !name.ends_with("_ADDR")));
            let fitting = all.into_iter().map_while(|(name, value)| {
                room = room.checked_sub(size((&name, &value)))?;
                Some((name, value))
            });
            self.env = fitting.collect();
        }
        self
    }

    /// Gives one name to the ready `instance` VIPs, or to all while none is ready.
    fn name_replicas(
        &mut self,
        kb: &KnowledgeBase,
        (callee, short): (&ServiceName, &str),
        vips: &[Vip],
        by4: bool,
    ) {
        let all = vips.iter().filter(|it| it.instance.is_some());
        let has_ready = all.clone().any(|it| table::is_ready_vip(kb, callee, it));
        let full = format!(
            "instance.{}.{}.{}",
            callee.service, callee.application, callee.namespace
        );
        let mut names = vec![format!("instance.{short}"), full];
        names.dedup();
        for vip in all.filter(|it| !has_ready || table::is_ready_vip(kb, callee, it)) {
            // With a family missing, gRPC asks the name servers for it, and waits where those are away.
            let both = vip
                .addr4
                .filter(|_| by4)
                .map(IpAddr::V4)
                .into_iter()
                .chain([vip.addr6.into()]);
            self.instance_hosts.extend(both.map(|address| HostLine {
                address,
                names: names.clone(),
            }));
        }
    }

    /// Adds each callee's `externalName` to the lines of its plain name. One that two callees have leads to neither.
    fn name_targets(&mut self, kb: &KnowledgeBase, plain_lines: Vec<(&ServiceName, Range<usize>)>) {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (callee, lines) in plain_lines {
            let goal = kb.applications.goal(callee);
            if let Some(External::Name(name)) = goal.and_then(|it| it.runtime.external.as_deref()) {
                by_name
                    .entry(name.trim_end_matches('.'))
                    .or_default()
                    .push(lines);
            }
        }
        for (name, all) in by_name {
            if let [lines] = &all[..]
                && self.names.insert(name.to_owned())
            {
                for line in &mut self.hosts[lines.clone()] {
                    line.names.push(name.to_owned());
                }
            }
        }
    }

    /// Gives the lines from `first` on those of `names` that are free.
    fn add_names(&mut self, first: usize, mut names: Vec<String>) {
        names.retain(|name| self.names.insert(name.clone()));
        for line in &mut self.hosts[first..] {
            line.names.extend_from_slice(&names);
        }
    }

    /// Names an address. `by4` is true if some backend serves its IPv4 half.
    fn name(
        &mut self,
        callee: &ServiceName,
        short: &str,
        (vip, by4): (&Vip, bool),
        is_plain: bool,
    ) {
        let policy = vip.policy.to_string();
        let (suffix, prefix) = match vip.instance {
            Some(instance) => (
                format!("{policy}_{instance}"),
                format!("{instance}.{policy}"),
            ),
            None => (policy.clone(), policy),
        };
        let suffix = suffix.to_uppercase();
        let key = short.to_uppercase().replace(['-', '.'], "_");
        let key = format!("WEFT_{key}_{suffix}_ADDR");
        if !self.env.contains_key(&key) {
            self.set(&key, vip, by4);
        }
        // A full variable overrides a short one with the same spelling.
        self.set(&format!("WEFT_{}_{suffix}_ADDR", full(callee)), vip, by4);
        let ServiceName {
            namespace,
            application,
            service,
        } = callee;
        let mut names = vec![format!("{prefix}.{short}")];
        names.extend(is_plain.then(|| short.to_owned()));
        names.push(format!("{prefix}.{service}.{application}.{namespace}"));
        names.retain(|name| self.names.insert(name.clone()));
        for address in vip
            .addr4
            .filter(|_| by4)
            .map(IpAddr::V4)
            .into_iter()
            .chain([vip.addr6.into()])
        {
            let names = names.clone();
            self.hosts.push(HostLine { address, names });
        }
    }

    /// `_ADDR` is IPv4 where that is answered, for programs that know no better; `_ADDR4` and `_ADDR6` say which.
    fn set(&mut self, key: &str, vip: &Vip, by4: bool) {
        let addr6 = vip.addr6.to_string();
        let addr4 = vip.addr4.map(|addr4| addr4.to_string());
        let any = addr4.as_ref().filter(|_| by4).unwrap_or(&addr6).clone();
        self.env.insert(key.to_owned(), any);
        self.env.insert(format!("{key}6"), addr6);
        match addr4 {
            Some(addr4) => self.env.insert(format!("{key}4"), addr4),
            None => self.env.remove(&format!("{key}4")),
        };
    }
}

/// The names by which an instance reaches nothing but itself, at the same ports.
pub(super) fn own_names(kb: &KnowledgeBase, slot: &Slot) -> Vec<String> {
    let (service, state) = (
        &slot.service.service,
        kb.applications.get(&slot.service.app()),
    );
    let is_direct =
        |goal: &&Service| goal.any_port && goal.ports.iter().all(|it| it.port == it.target_port);
    let Some((goal, state)) = kb
        .applications
        .goal(&slot.service)
        .filter(is_direct)
        .zip(state)
    else {
        return Vec::new();
    };
    let (spec, mut names) = (&state.spec, Vec::new());
    if goal.most_replicas() == 1 {
        names = further_names(spec, service, "");
        names.extend(networks::aliases(spec, service));
        names.retain(|name| !networks::is_shared(spec, service, name));
    }
    if spec.domain.is_some() && goal.policies.contains(&PolicyName(Policy::Instance)) {
        names.extend(further_names(
            spec,
            service,
            &format!("{service}-{}.", slot.instance),
        ));
    }
    names
}

/// A service's name and aliases after `prefix`: alone, and below each beginning of the application's domain.
fn further_names(spec: &Application, service: &Name, prefix: &str) -> Vec<String> {
    let aliases = spec
        .services
        .get(service)
        .into_iter()
        .flat_map(|it| &it.aliases);
    let mut names = Vec::new();
    for stem in [service.as_str()]
        .into_iter()
        .chain(aliases.map(String::as_str))
    {
        let mut name = format!("{prefix}{stem}");
        for label in spec.domain.iter().flat_map(|it| it.split('.')) {
            names.push(name.clone());
            name = format!("{name}.{label}");
        }
        names.push(name);
    }
    names
}

/// The policies that the caller's links name, by callee. They are not in the template, so a change restarts nothing.
fn link_policies<'a>(
    kb: &'a KnowledgeBase,
    caller: &ServiceName,
) -> BTreeMap<&'a ServiceName, PolicyName> {
    let state = kb.applications.get(&caller.app());
    let links = state.into_iter().flat_map(|state| &state.spec.links);
    let own = links.filter(|link| link.from == caller.service);
    own.filter_map(|link| Some((&link.to, link.policy?)))
        .collect()
}

/// The shortest name that identifies `callee` for `caller`.
fn short(caller: &ServiceName, callee: &ServiceName) -> String {
    let mut name = callee.service.to_string();
    if callee.app() != caller.app() {
        name = format!("{name}.{}", callee.application);
    }
    if callee.namespace != caller.namespace {
        name = format!("{name}.{}", callee.namespace);
    }
    name
}

/// A service's name in a full variable.
pub fn full(callee: &ServiceName) -> String {
    let part = |name: &Name| {
        let mut text = String::new();
        let mut dashes = 0;
        for letter in name.as_str().chars() {
            dashes = if letter == '-' { dashes + 1 } else { 0 };
            text.push(if letter == '-' {
                '_'
            } else {
                letter.to_ascii_uppercase()
            });
            if dashes == 2 {
                text.push('_');
            }
        }
        text
    };
    [&callee.service, &callee.application, &callee.namespace]
        .map(part)
        .join("__")
}
