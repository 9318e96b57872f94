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
};

use super::HostLine;
use crate::{
    base::{KnowledgeBase, Vip},
    goal::{Application, PolicyName},
    name::{Name, ServiceName},
};

/// Names of the instance's own loopback.
const LOOPBACK: [&str; 2] = ["localhost", "ip6-localhost"];

/// Variables and /etc/hosts of one instance.
pub(super) struct Callees {
    pub(super) env: BTreeMap<String, String>,
    pub(super) hosts: Vec<HostLine>,
    names: BTreeSet<String>,
}

impl Callees {
    /// The variables and names of an instance of `caller` in `cluster` that calls `callees`.
    pub(super) fn of(
        kb: &KnowledgeBase,
        caller: &ServiceName,
        cluster: &Name,
        callees: &BTreeSet<ServiceName>,
    ) -> Self {
        let mut told = Self {
            env: BTreeMap::new(),
            hosts: Vec::new(),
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
        for callee in callees {
            let short = short(caller, callee);
            let by4 = has_ipv4 && !kb.index().is_reached_by_ipv6_alone(callee);
            let (vips, named) = (kb.vips(callee), policies.get(callee));
            let plain = vips.iter().position(|vip| Some(&vip.policy) == named);
            for (i, vip) in vips.iter().enumerate() {
                let (is_plain, first) = (i == plain.unwrap_or(0), told.hosts.len());
                told.name(callee, &short, (vip, by4), is_plain);
                if let Some(spec) = own.filter(|it| callee.is_of(&it.name)) {
                    let replica = vip.instance.filter(|_| spec.domain.is_some());
                    let replica = replica.map(|it| format!("{short}-{it}."));
                    for prefix in is_plain.then(String::new).into_iter().chain(replica) {
                        told.add_names(first, further_names(spec, &callee.service, &prefix));
                    }
                }
            }
        }
        told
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
fn full(callee: &ServiceName) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::{SHOP, World, service};

    /// The variables and hosts of `caller`. The callees have the policies `balanced` and `instance`.
    fn told(caller: &str, callees: &[&str]) -> (KnowledgeBase, Callees) {
        let mut world = World::empty();
        let mut applications: BTreeMap<_, String> = BTreeMap::new();
        for callee in callees.iter().map(|it| service(it)) {
            let services = applications.entry(callee.app()).or_default();
            *services += &format!(
                "    - {{ name: {}, command: [x], policies: [balanced, instance] }}\n",
                callee.service
            );
        }
        for (app, services) in applications {
            world
                .apply(&format!(
                    "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {}, namespace: {} }}\n\
                     spec:\n  services:\n{services}",
                    app.name, app.namespace
                ))
                .unwrap();
        }
        let callees = callees.iter().map(|it| service(it)).collect();
        let told = Callees::of(&world.kb, &service(caller), &Name::least(), &callees);
        (world.kb, told)
    }

    fn named(told: &Callees, name: &str) -> Vec<String> {
        let has = |line: &&HostLine| line.names.iter().any(|it| it == name);
        let lines = told.hosts.iter().filter(has);
        lines.map(|line| line.address.to_string()).collect()
    }

    #[test]
    fn what_two_callees_would_share_is_the_nearer_ones_and_each_has_names_of_its_own() {
        for (near, far, variable, name) in [
            (
                "n/shop/cart-api",
                "n/api/cart",
                "CART_API_BALANCED",
                "cart-api",
            ),
            (
                "n/shop/cart-api-m",
                "m/api/cart",
                "CART_API_M_INSTANCE_0",
                "cart-api-m",
            ),
            (
                "n/api-m/cart",
                "m/api/cart",
                "CART_API_M_BALANCED",
                "cart.api-m",
            ),
            ("n/shop/a--b--n", "n/b/a", "A__B__N_INSTANCE_0", "a--b--n"),
            (
                "n/shop/store",
                "n/store/balanced",
                "STORE_BALANCED",
                "balanced.store",
            ),
            (
                "n/api/cart",
                "api/cart/balanced",
                "CART_API_BALANCED",
                "balanced.cart.api",
            ),
            (
                "n/shop/store",
                "store/instance/0",
                "STORE_INSTANCE_0",
                "0.instance.store",
            ),
        ] {
            let (kb, told) = told("n/shop/web", &[near, far]);
            let value = |key: &str| told.env[&format!("WEFT_{key}_ADDR")].clone();
            let vips = |of| {
                let vips = kb.vips(&service(of)).into_iter();
                let addresses =
                    vips.map(|vip| (vip.addr4.unwrap().to_string(), vip.addr6.to_string()));
                <[_; 2]>::try_from(addresses.collect::<Vec<_>>()).unwrap()
            };
            let [balanced, instance] = vips(near);
            let is_instance = variable.ends_with('0');
            let wanted = if is_instance { &instance } else { &balanced };
            // It collides with another service's full name.
            if near != "n/shop/a--b--n" {
                assert_eq!(value(variable), wanted.0, "{variable} of {near} and {far}");
            }
            let is_instance = name.starts_with('0');
            let wanted = if is_instance { instance } else { balanced };
            assert_eq!(
                named(&told, name),
                [wanted.0, wanted.1],
                "{name} of {near} and {far}"
            );
            for callee in [near, far] {
                let [balanced, instance] = vips(callee);
                let full = full(&service(callee));
                assert_eq!(value(&format!("{full}_BALANCED")), balanced.0);
                assert_eq!(value(&format!("{full}_INSTANCE_0")), instance.0);
                let parts: Vec<_> = callee.rsplit('/').collect();
                let host = parts.join(".");
                assert_eq!(
                    named(&told, &format!("balanced.{host}")),
                    [balanced.0, balanced.1]
                );
                assert_eq!(
                    named(&told, &format!("0.instance.{host}")),
                    [instance.0, instance.1]
                );
            }
        }
    }

    #[test]
    fn who_calls_a_service_on_ipv6_alone_is_told_the_address_that_is_answered() {
        let mut world = World::new();
        let goal = "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: { name: shop }\nspec:\n  services:\n    \
            - { name: web, command: [x] }\n    - { name: store, command: [x] }\n  links:\n    - { from: web, to: store }\n";
        let store = "default/shop/store";
        for (by4, start) in [(true, true), (false, false), (true, false)] {
            for agent in world.agents.values_mut() {
                match by4 {
                    true => _ = agent.by4.insert(store.to_owned()),
                    false => _ = agent.by4.remove(store),
                }
            }
            if start {
                world.apply(goal).unwrap();
            }
            world.settle();
            let vip = world.kb.vips(&service(store)).remove(0);
            let [addr4, addr6] = [vip.addr4.unwrap().to_string(), vip.addr6.to_string()];
            let callees = [service(store)].into();
            let told = Callees::of(
                &world.kb,
                &service("default/shop/web"),
                &Name::least(),
                &callees,
            );
            let value = |end: &str| &told.env[&format!("WEFT_STORE_BALANCED_ADDR{end}")];
            assert_eq!([value("4"), value("6")], [&addr4, &addr6]);
            let (any, names) = match by4 {
                true => (&addr4, vec![addr4.clone(), addr6.clone()]),
                false => (&addr6, vec![addr6.clone()]),
            };
            assert_eq!(value(""), any);
            assert_eq!(named(&told, "store"), names);
        }
    }

    #[test]
    fn a_caller_in_a_cluster_without_ipv4_is_told_ipv6() {
        let mut world = World::new();
        for agent in world.agents.values_mut() {
            agent.by4.insert("default/shop/front".to_owned());
        }
        world.apply(SHOP).unwrap();
        world.settle();
        world.agent("edge").facts.prefixes =
            vec![world.kb.mesh.as_ref().unwrap().prefix4.unwrap().into()];
        world.register("edge");
        let (client, front) = (
            service("default/shop/client"),
            service("default/shop/front"),
        );
        let addr6 = world.kb.vips(&front)[0].addr6.to_string();
        let told = Callees::of(
            &world.kb,
            &client,
            &"edge".parse().unwrap(),
            &[front].into(),
        );
        assert_eq!(named(&told, "front"), [addr6]);
    }

    #[test]
    fn a_service_called_localhost_leaves_the_loopback_its_name() {
        let (_, told) = told("n/shop/web", &["n/shop/localhost"]);
        assert!(named(&told, "localhost").is_empty());
        assert_eq!(named(&told, "balanced.localhost").len(), 2);
    }

    #[test]
    fn a_full_name_in_a_variable_is_of_one_service_only() {
        let names = ["a", "a-b", "a--b", "a---b", "b"];
        let mut seen = BTreeMap::new();
        for (application, callee) in names.iter().flat_map(|a| names.map(|b| (a, b))) {
            for namespace in names {
                let callee = service(&format!("{namespace}/{application}/{callee}"));
                let other = seen.insert(full(&callee), callee.clone());
                assert_eq!(other, None, "{callee}");
            }
        }
        assert_eq!(full(&service("n/my-app/a--b")), "A___B__MY_APP__N");
    }
}
