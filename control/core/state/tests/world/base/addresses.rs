use std::net::Ipv6Addr;

use control_model::feature::Feature;

use super::*;

fn addresses(world: &World, of: &str) -> Vec<(Ipv6Addr, Option<Ipv4Addr>)> {
    let vips = world.kb.applications().vips(world.kb.meta(), &service(of));
    vips.iter().map(|vip| (vip.addr6, vip.addr4)).collect()
}

fn delete(world: &mut World, application: &str) {
    let application = application.parse().unwrap();
    world.one(Command::Delete { application }).unwrap();
}

#[test]
fn a_service_that_is_back_while_its_numbers_rest_has_the_addresses_that_its_callers_know() {
    let level = Feature::KeptAddresses.level();
    for level in [level - 1, level] {
        let mut world = World::at_level(level);
        let shop = SHOP.replace("command: [front]", "command: [front]\n      replicas: 3");
        world.apply(&shop).unwrap();
        let of = |world: &World| {
            ["front", "stock"].map(|it| addresses(world, &format!("default/shop/{it}")))
        };
        let before = of(&world);
        assert_eq!(before[0].len(), 5);
        delete(&mut world, "default/shop");
        // Others are given other numbers meanwhile, and all of it is back in another order.
        world
            .apply(&SHOP.replace("name: shop", "name: other"))
            .unwrap();
        world.now_ms += REST_MS - 1;
        world.apply(SHOP).unwrap();
        world.apply(&shop).unwrap();
        let is_same = of(&world) == before;
        assert_eq!(
            is_same,
            level == Feature::KeptAddresses.level(),
            "level {level}"
        );
    }
}

#[test]
fn a_slot_that_is_back_has_its_address_again_and_so_has_a_service_that_asks_for_it() {
    let mut world = World::new();
    world
        .one(Command::RaiseLevel {
            level: Feature::KeptAddresses.level(),
        })
        .unwrap();
    let replicas = |count: u32| {
        let front = format!("command: [front]\n      replicas: {count}");
        SHOP.replace("command: [front]", &front)
    };
    world.apply(&replicas(3)).unwrap();
    let before = addresses(&world, "default/shop/front");
    world.apply(&replicas(1)).unwrap();
    world.apply(&replicas(2)).unwrap();
    world.apply(&replicas(3)).unwrap();
    assert_eq!(addresses(&world, "default/shop/front"), before);

    let stock = addresses(&world, "default/shop/stock")[0].1.unwrap();
    delete(&mut world, "default/shop");
    let asking =
        format!("command: [stock]\n      vips: [{{ policy: balanced, address: {stock} }}]");
    let other = SHOP.replace("command: [stock]", &asking);
    let application = goal::parse(&other.replace("name: shop", "name: other")).unwrap();
    let refusal = world.refusal(Command::Apply(application[0].clone().into()));
    assert!(
        refusal.to_string().contains("rests for 10 minutes"),
        "{refusal}"
    );
    world.apply(&other).unwrap();
    assert_eq!(addresses(&world, "default/shop/stock")[0].1, Some(stock));
}
