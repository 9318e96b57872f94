//! One node that calls many: by a VIP with a backend on each, and over wireguard-go.

use std::{fmt::Debug, net::IpAddr, path::Path, slice, time::Duration};

use anyhow::Result;
use weft_tests::{Netns, topology, wait_for};

use super::{PATIENCE, WIREGUARD_GO, join_by_wireguard_go, route};
use crate::{
    case::{pod, pod_addresses},
    figures::Figures,
    load::{Family, Metric, flows},
    mesh::{self, Machine},
    rounds::Rounds,
};

/// The nodes that are called.
pub(crate) const PEERS: u8 = 20;

struct Star {
    name: &'static str,
    // Drop order: processes end before their namespace.
    _fixtures: Box<dyn Debug>,
    /// The client comes first.
    pods: Vec<Netns>,
    addresses: Vec<IpAddr>,
}

/// Adds [`Metric::Flows`] of both. `name` is that of the case with a VIP.
pub(crate) fn measure(
    (binaries, wireguard_go): (&Path, Option<&Path>),
    (name, peers): (&'static str, u8),
    rounds: Rounds,
    figures: &mut Figures,
) -> Result<()> {
    let mut stars = vec![Star::vip(binaries, (name, peers))?];
    if let Some(program) = wireguard_go {
        stars.push(Star::wireguard_go(program, peers)?);
    }
    for star in &stars {
        let reach = || star.load(Family::Ipv4, Duration::ZERO).ok();
        wait_for(star.name, 3 * PATIENCE, reach);
    }
    let names = Vec::from_iter(stars.iter().map(|it| it.name));
    rounds.interleave(
        &names,
        &[Metric::Flows],
        figures,
        |index, _, family, time| stars[index].load(family, time).map(Some),
    )
}

impl Star {
    fn vip(binaries: &Path, (name, peers): (&'static str, u8)) -> Result<Self> {
        let (hub, nodes, pods) = bridged("star-vip", peers)?;
        let start = |(netns, number)| Machine::start(netns, number, binaries, &[]);
        let machines = nodes.into_iter().zip(1..).map(start);
        let mut machines = machines.collect::<Result<Vec<_>>>()?;
        let (caller, callees) = machines.split_first_mut().expect("there is a client");
        caller.node.add(&pods[0], &mesh::caller());
        let (mut backends, mut known) = (Vec::new(), Vec::new());
        for (machine, pod) in callees.iter_mut().zip(&pods[1..]) {
            let backend = machine.node.add(pod, &mesh::identity());
            machine.follow(slice::from_ref(&backend), &[caller.peer()]);
            backends.push(backend);
            known.push(machine.peer());
        }
        caller.follow(&backends, &known);
        Ok(Self {
            name,
            _fixtures: Box::new((machines, hub)),
            pods,
            addresses: mesh::vips(),
        })
    }

    fn wireguard_go(program: &Path, peers: u8) -> Result<Self> {
        let (hub, nodes, pods) = bridged("star-go", peers)?;
        route(&nodes, &pods)?;
        Ok(Self {
            name: WIREGUARD_GO,
            _fixtures: Box::new((join_by_wireguard_go(&nodes, program)?, nodes, hub)),
            pods,
            addresses: (2..=peers + 1).flat_map(pod_addresses).collect(),
        })
    }

    fn load(&self, family: Family, time: Duration) -> Result<f64> {
        let mut targets = self.addresses.clone();
        targets.retain(|it| it.is_ipv4() == (family == Family::Ipv4));
        flows::measure((&self.pods[0], &self.pods[1..]), (family, &targets), time)
    }
}

/// A bridge's namespace, the nodes on it, and a pod for each.
fn bridged(label: &str, peers: u8) -> Result<(Netns, Vec<Netns>, Vec<Netns>)> {
    let (hub, mut nodes, mut pods) = (Netns::new(label)?, Vec::new(), Vec::new());
    hub.ip("link add br0 up type bridge")?;
    for number in 0..=peers {
        let node = topology::router(label)?;
        topology::veth(&node, "up0", &hub, &format!("node{number}"))?;
        hub.ip(&format!("link set node{number} master br0"))?;
        nodes.push(node);
        pods.push(pod(label)?);
    }
    Ok((hub, nodes, pods))
}
