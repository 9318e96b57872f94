//! A running application and reports about it, for the tests of measurements, the autoscaler and the ledger.

use control_model::{
    feature::LEVEL,
    goal::PolicyName,
    name::{Name, ServiceName},
    usage::{InstanceUsage, LinkUsage, Rate, Usage},
};
use control_state::{
    command::Command,
    fixture::{name, service},
};
use ebpf_common::addr::Policy;

use super::{Demands, Inventory, Loads, Readings};
use crate::world::World;

pub(crate) const BALANCED: PolicyName = PolicyName(Policy::Balanced);
pub(crate) const CLOSEST: PolicyName = PolicyName(Policy::Closest);

const GOAL: &str = r"
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop, namespace: default }
spec:
  services:
    - name: client
      command: [client]
      constraints: { tier: [edge] }
    - name: front
      command: [front]
      ports: [{ name: http, port: 80 }]
      requests: { cpu: 500m }
      constraints: { tier: [cloud] }
      autoscale: AUTOSCALE
    - name: store
      command: [store]
      ports: [{ name: sql, port: 5432 }]
      requests: { cpu: 250m }
      limits: { cpu: 1000m }
      writers: one
      constraints: { tier: [cloud, fog] }
  links:
    - { from: client, to: front, rate: 200 }
  grants:
    - { service: store, toHostsOf: fog }
  weights: { cost: 1 }
";

/// `client` runs in `edge`; `front` and `store` run in `cloud`.
pub(crate) fn shop(autoscale: &str) -> World {
    let mut world = World::new();
    world.one(Command::RaiseLevel { level: LEVEL }).unwrap();
    world.apply(&GOAL.replace("AUTOSCALE", autoscale)).unwrap();
    world.run(20);
    world
}

pub(crate) fn plain_shop() -> World {
    shop("{ max: 8, callsPerInstance: 100 }")
}

pub(crate) fn of_shop(name: &str) -> ServiceName {
    service(&format!("default/shop/{name}"))
}

pub(crate) fn inventory(world: &World) -> Inventory {
    Inventory::of(&world.kb, world.now_ms)
}

/// Calls of a kilobyte each.
pub(crate) fn calls(per_second: u64) -> Rate {
    Rate {
        milli_calls_s: per_second * 1000,
        bytes_s: per_second * 1000,
    }
}

/// One report per cluster.
#[derive(Clone)]
pub(crate) struct Reports(pub(crate) Vec<(Name, Usage)>);

impl Reports {
    pub(crate) fn idle() -> Self {
        let usage = Usage {
            counts_traffic: true,
            ..Usage::default()
        };
        Self(
            ["cloud", "fog", "edge"]
                .map(|it| (name(it), usage.clone()))
                .into(),
        )
    }

    /// The client calls the front.
    pub(crate) fn calling(per_second: u64) -> Self {
        Self::idle().link("edge", ("client", "front"), BALANCED, per_second)
    }

    pub(crate) fn of(&mut self, cluster: &str) -> &mut Usage {
        let found = self.0.iter_mut().find(|(it, _)| it.as_str() == cluster);
        &mut found.unwrap().1
    }

    pub(crate) fn link(
        mut self,
        cluster: &str,
        (from, to): (&str, &str),
        policy: PolicyName,
        per_second: u64,
    ) -> Self {
        self.of(cluster).links.push(LinkUsage {
            from: of_shop(from),
            to: of_shop(to),
            policy,
            rate: calls(per_second),
        });
        self
    }

    /// `cluster` reports this use for every instance of a service, wherever it runs.
    pub(crate) fn cpu(
        mut self,
        inventory: &Inventory,
        cluster: &str,
        service: &str,
        cpu_milli: u64,
    ) -> Self {
        let service = of_shop(service);
        for instance in inventory.instances(&service) {
            let id = service.slot(instance.number).at(instance.epoch);
            self.of(cluster)
                .instances
                .push(InstanceUsage { id, cpu_milli });
        }
        self
    }

    pub(crate) fn read(&self, inventory: &Inventory) -> Readings {
        Readings::of(
            inventory,
            self.0.iter().map(|(cluster, usage)| (cluster, usage)),
        )
    }

    pub(crate) fn demands(&self, inventory: &Inventory) -> Demands {
        Demands::default().next(inventory, &self.read(inventory))
    }

    pub(crate) fn loads(&self, inventory: &Inventory) -> Loads {
        Loads::default().next(inventory, &self.read(inventory), &self.demands(inventory))
    }
}
