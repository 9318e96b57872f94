//! A mesh, an application and names for tests.
#![expect(clippy::unwrap_used, reason = "only tests call it")]

use control_model::{
    facts::ClusterFacts,
    goal::Tier,
    name::{Name, ServiceName, Slot},
};

use crate::{
    base::KnowledgeBase,
    command::{Batch, Command},
    meta::Mesh,
    outcome::Outcome,
};

/// One application with three services in a row; `CLIENT` pins its caller to the edge.
pub const SHOP: &str = r#"
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec:
  services:
    - name: client
      command: [client]
      constraints: { tier: [edge] }
    - name: front
      command: [front]
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      requests: { cpu: 500m, memory: 64Mi }
      policies: [balanced, closest, instance]
    - name: stock
      command: [stock]
      ports: [{ name: http, port: 80 }]
      requests: { cpu: 500m, memory: 64Mi }
    - name: store
      command: [store]
      ports: [{ name: sql, port: 5432 }]
      requests: { cpu: 250m, memory: 64Mi }
      writers: one
  links:
    - { from: client, to: front, rate: 200 }
    - { from: front, to: stock, rate: 200 }
    - { from: stock, to: store, rate: 10 }
  weights: { cost: 1 }
"#;

pub fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub fn service(text: &str) -> ServiceName {
    text.parse().unwrap()
}

pub fn slot(text: &str) -> Slot {
    text.parse().unwrap()
}

pub fn mesh() -> Mesh {
    Mesh {
        name: "test".to_owned(),
        prefix6: "fd12:3456:789a::/48".parse().unwrap(),
        prefix4: Some("10.16.0.0/12".parse().unwrap()),
        seed: 7,
        incarnation: 0,
        lease_ms: 10_000,
    }
}

/// A mesh and nothing in it, a second after the epoch.
pub fn founded() -> KnowledgeBase {
    let mut kb = KnowledgeBase::default();
    apply(&mut kb, 1_000, Command::InitMesh(mesh())).unwrap();
    kb
}

/// Applies one command at the given log time.
pub fn apply(kb: &mut KnowledgeBase, log_time_ms: u64, command: Command) -> Outcome {
    let batch = Batch {
        log_time_ms,
        commands: vec![command],
    };
    kb.apply(kb.meta.index() + 1, &batch).remove(0)
}

pub fn facts(tier: Tier, cpu_price_ueur_h: u64) -> ClusterFacts {
    ClusterFacts {
        cpu_price_ueur_h,
        memory_price_ueur_h: 1000,
        egress_price_ueur_gib: 50_000,
        cpu_power_mw: 10_000,
        carbon_g_kwh: 400,
        ..ClusterFacts::new(tier, "de")
    }
}
