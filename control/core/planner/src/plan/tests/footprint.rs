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
        world.apply(&goal).unwrap();
        world.settle();
        let shown = &explain::explain(&world.kb, &service("default/shop/front"), world.now_ms)[0];
        assert_eq!(shown.footprints.len(), world.kb.clusters.len());
        for (cluster, footprint) in &shown.footprints {
            let facts = &world.kb.clusters[cluster].facts;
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
