//! Money, carbon and time as they are shown.

use super::*;

#[test]
fn weights_change_neither_money_nor_carbon_nor_time() {
    for weights in [
        "energy: 0, cost: 0, latency: 1",
        "energy: 5, cost: 9, latency: 0",
    ] {
        let mut world = World::new();
        let goal = format!(
            "apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: {{ name: shop }}
spec:
  weights: {{ {weights} }}
  services:
    - {{ name: front, command: [a], requests: {{ cpu: 500m, memory: 1Gi }} }}
    - {{ name: stock, command: [b], constraints: {{ tier: [edge] }}, ports: [{{ name: http, port: 80 }}] }}
  links: [{{ from: front, to: stock, rate: 10 }}]
"
        );
        world.deploy(&goal);
        let shown = &explain::explain(&world.kb, &service("default/shop/front"), world.now_ms)[0];
        assert_eq!(shown.footprints.len(), world.kb.clusters().len());
        for (cluster, footprint) in &shown.footprints {
            let facts = &world.kb.clusters()[cluster].facts;
            assert_eq!(
                footprint.cost_ueur_h,
                facts.cpu_price_ueur_h / 2 + facts.memory_price_ueur_h
            );
            // Half a vCPU of 10 W.
            assert_eq!(footprint.carbon_mg_h, 5 * facts.carbon_g_kwh);
            assert_eq!(
                footprint.rtt_us.unwrap() >= 1_000,
                *cluster != name("edge"),
                "{footprint:?}"
            );
        }
    }
}

#[test]
fn the_gain_of_a_move_follows_the_cpu_in_use_or_says_that_it_does_not() {
    for (used_milli, saved_mg_h) in [(Some(1), 3), (None, 750)] {
        let mut world = running("command: [a], requests: { cpu: 250m }");
        let used = &mut measured::figures(&mut world, &service(A)).cpu_milli;
        used.extend(used_milli.map(|it| (name("a"), it)));
        let fog = &mut world.agent("fog").facts;
        (fog.cpu_price_ueur_h, fog.carbon_g_kwh) = (1_000, 100);
        world.register("fog");
        pass(&mut world, 600_000);
        let record = world
            .kb
            .applications()
            .moves_of(&service(A).app())
            .next()
            .unwrap();
        let gain = record.gain.unwrap();
        assert_eq!(gain.before.carbon_mg_h - gain.after.carbon_mg_h, saved_mg_h);
        assert_eq!(gain.assumes_request, used_milli.is_none());
    }
}

#[test]
fn the_source_of_a_move_has_a_footprint_while_it_runs() {
    let mut world = running("command: [a], requests: { cpu: 250m }");
    let cluster = name("cloud");
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.step();
    let shown = outlook(&world, A, world.now_ms);
    assert_eq!(shown.bound, Some(name("fog")));
    assert!(shown.footprints.contains_key(&name("cloud")));
}
