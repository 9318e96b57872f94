//! The names and addresses that an instance gets for its callees.

use std::collections::BTreeMap;

use control_model::{assignment::HostLine, name::Name};
use control_planner::world::World;
use control_state::{
    assignment::callees::{Callees, full},
    base::KnowledgeBase,
    fixture::{SHOP, service},
};

/// The variables and hosts of `caller`. The callees have the policies `balanced` and `instance`.
fn callees_of(caller: &str, callees: &[&str]) -> (KnowledgeBase, Callees) {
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
    let resolved = Callees::of(&world.kb, &service(caller), &Name::least(), &callees);
    (world.kb, resolved)
}

fn named(resolved: &Callees, name: &str) -> Vec<String> {
    let has = |line: &&HostLine| line.names.iter().any(|it| it == name);
    let lines = resolved.hosts.iter().filter(has);
    lines.map(|line| line.address.to_string()).collect()
}

#[test]
fn a_name_that_two_callees_would_share_is_the_nearer_ones_and_each_has_names_of_its_own() {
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
        let (kb, resolved) = callees_of("n/shop/web", &[near, far]);
        let value = |key: &str| resolved.env[&format!("WEFT_{key}_ADDR")].clone();
        let vips = |of| {
            let vips = kb.applications().vips(kb.meta(), &service(of)).into_iter();
            let addresses = vips.map(|vip| (vip.addr4.unwrap().to_string(), vip.addr6.to_string()));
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
            named(&resolved, name),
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
                named(&resolved, &format!("balanced.{host}")),
                [balanced.0, balanced.1]
            );
            assert_eq!(
                named(&resolved, &format!("0.instance.{host}")),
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
        let vip = world
            .kb
            .applications()
            .vips(world.kb.meta(), &service(store))
            .remove(0);
        let [addr4, addr6] = [vip.addr4.unwrap().to_string(), vip.addr6.to_string()];
        let callees = [service(store)].into();
        let resolved = Callees::of(
            &world.kb,
            &service("default/shop/web"),
            &Name::least(),
            &callees,
        );
        let value = |end: &str| &resolved.env[&format!("WEFT_STORE_BALANCED_ADDR{end}")];
        assert_eq!([value("4"), value("6")], [&addr4, &addr6]);
        let (any, names) = match by4 {
            true => (&addr4, vec![addr4.clone(), addr6.clone()]),
            false => (&addr6, vec![addr6.clone()]),
        };
        assert_eq!(value(""), any);
        assert_eq!(named(&resolved, "store"), names);
    }
}

#[test]
fn a_caller_in_a_cluster_without_ipv4_is_told_ipv6() {
    let mut world = World::new();
    for agent in world.agents.values_mut() {
        agent.by4.insert("default/shop/front".to_owned());
    }
    world.deploy(SHOP);
    world.agent("edge").facts.prefixes =
        vec![world.kb.meta().mesh().unwrap().prefix4.unwrap().into()];
    world.register("edge");
    let (client, front) = (
        service("default/shop/client"),
        service("default/shop/front"),
    );
    let addr6 = world.kb.applications().vips(world.kb.meta(), &front)[0]
        .addr6
        .to_string();
    let resolved = Callees::of(
        &world.kb,
        &client,
        &"edge".parse().unwrap(),
        &[front].into(),
    );
    assert_eq!(named(&resolved, "front"), [addr6]);
}

#[test]
fn a_service_called_localhost_leaves_the_loopback_its_name() {
    let (_, resolved) = callees_of("n/shop/web", &["n/shop/localhost"]);
    assert!(named(&resolved, "localhost").is_empty());
    assert_eq!(named(&resolved, "balanced.localhost").len(), 2);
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
