//! Chooses the node for an instance within the cluster.
//!
//! Among the eligible, ready nodes with enough capacity, it prefers one with a copy of the slot's data, then follows the
//! [`NodeStrategy`], then takes the smaller name. With `spread: node` a node must have no other replica of the service. Pure.
//! The leads choose the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

use control_model::{
    assignment::NodeSpread,
    goal::{Bytes, Cpu, Requests},
    name::InstanceId,
};
use serde::{Deserialize, Serialize};

/// The operator's choice among the nodes that fit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeStrategy {
    /// The fewest other replicas of the service, then the most free CPU.
    #[default]
    Spread,
    /// The least free CPU, then the least free memory, which keeps other nodes empty.
    Pack,
}

/// The nodes that one instance may use, apart from capacity.
#[derive(Clone, Debug, Default)]
pub struct Eligibility {
    /// The nodes that it may not use, each with a reason that continues the node's name.
    pub barred: BTreeMap<String, String>,
    pub preferred: BTreeSet<String>,
}

/// Each node's capacity and reservations.
#[derive(Clone, Debug, Default)]
pub struct NodeAllocator {
    strategy: NodeStrategy,
    nodes: BTreeMap<String, NodeAllocation>,
}

#[derive(Clone, Debug)]
struct NodeAllocation {
    usable: Schedulability,
    capacity: Requests,
    /// Reserved by running instances.
    booked: Requests,
    /// Reserved by stopping instances.
    leaving: Requests,
    /// The slots with a running instance, by service.
    services: BTreeMap<String, BTreeSet<u32>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schedulability {
    /// New instances may start there.
    Ready,
    /// Not now, but it is worth waiting for.
    Soon,
    Away,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Booking {
    /// The instance keeps its reservation.
    Held,
    /// The reservation will be released soon.
    Leaving,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeChoice {
    Node(String),
    /// No node fits now, but one may soon; holds the reason.
    Wait(String),
    /// No node fits; holds the reason, with the numbers.
    Full(String),
}

impl NodeAllocator {
    #[must_use]
    pub fn new(strategy: NodeStrategy) -> Self {
        Self {
            strategy,
            nodes: BTreeMap::new(),
        }
    }

    pub fn add(&mut self, name: &str, usable: Schedulability, capacity: Requests) {
        self.nodes.insert(
            name.to_owned(),
            NodeAllocation {
                usable,
                capacity,
                booked: Requests::default(),
                leaving: Requests::default(),
                services: BTreeMap::new(),
            },
        );
    }

    pub fn book(&mut self, node: &str, id: &InstanceId, requests: Requests, booking: Booking) {
        let Some(space) = self.nodes.get_mut(node) else {
            return; // A node that is no longer configured has no room to book.
        };
        match booking {
            Booking::Held => {
                space.booked = space.booked.plus(requests);
                let slots = space.services.entry(id.service.clone()).or_default();
                slots.insert(id.instance);
            }
            Booking::Leaving => space.leaving = space.leaving.plus(requests),
        }
    }

    #[must_use]
    pub fn find(
        &self,
        id: &InstanceId,
        (requests, spread): (Requests, Option<NodeSpread>),
        eligibility: &Eligibility,
    ) -> NodeChoice {
        let candidates = || {
            self.nodes
                .iter()
                .filter(|(name, _)| !eligibility.barred.contains_key(*name))
        };
        let best = candidates()
            .filter(|(_, space)| {
                space.usable == Schedulability::Ready && space.fits(requests, Booking::Held)
            })
            .filter(|(_, space)| spread.is_none() || space.siblings(id).next().is_none())
            .min_by_key(|(name, space)| {
                let (cpu, memory) = (space.free().cpu.as_milli(), space.free().memory.get());
                let rank = match self.strategy {
                    NodeStrategy::Spread => (space.siblings(id).count() as u64, u64::MAX - cpu),
                    NodeStrategy::Pack => (cpu, memory),
                };
                (!eligibility.preferred.contains(*name), rank, *name)
            });
        if let Some((name, _)) = best {
            return NodeChoice::Node(name.clone());
        }
        // A slot that runs on two nodes is being replaced, and leaves one of them soon.
        let is_replaced = |slot: u32| {
            let nodes = self.nodes.values();
            let hosts = nodes.filter(|space| space.siblings(id).any(|it| it == slot));
            hosts.count() > 1
        };
        let later = candidates().find(|(_, space)| {
            space.usable != Schedulability::Away
                && space.fits(requests, Booking::Leaving)
                && (spread.is_none() || space.siblings(id).all(is_replaced))
        });
        if let Some((name, space)) = later {
            return NodeChoice::Wait(match space.usable {
                Schedulability::Ready => format!("waits for an instance to leave node {name}"),
                Schedulability::Soon | Schedulability::Away => format!("waits for node {name}"),
            });
        }
        NodeChoice::Full(self.refusal(id, (requests, spread), eligibility))
    }

    fn refusal(
        &self,
        id: &InstanceId,
        (wanted, spread): (Requests, Option<NodeSpread>),
        eligibility: &Eligibility,
    ) -> String {
        if self.nodes.is_empty() {
            return "the cluster has no node: add one with weft node join".to_owned();
        }
        let mut text = match eligibility.barred.len() < self.nodes.len() {
            true => format!(
                "it asks for {} and no node has that:",
                amounts(wanted, wanted)
            ),
            false => "no node takes it:".to_owned(),
        };
        for (name, space) in &self.nodes {
            let _ = if let Some(reason) = eligibility.barred.get(name) {
                write!(text, " {name} {reason};")
            } else if let Some(slot) = spread.and_then(|_| space.siblings(id).next()) {
                write!(text, " {name} runs replica {slot} (spread: node);")
            } else if space.usable == Schedulability::Ready {
                write!(
                    text,
                    " {name} has {} of {} left;",
                    amounts(space.free(), wanted),
                    amounts(space.capacity, wanted)
                )
            } else {
                write!(text, " {name} is not ready;")
            };
        }
        text.pop();
        text
    }
}

impl NodeAllocation {
    /// The other slots of the service that run here. A slot's own older copy is about to go and does not count.
    fn siblings(&self, id: &InstanceId) -> impl Iterator<Item = u32> {
        let slots = self.services.get(&id.service).into_iter().flatten();
        slots.copied().filter(|slot| *slot != id.instance)
    }

    /// Whether `wanted` fits. With `Leaving`, stopping instances count as gone; with `Held`, they still use resources.
    fn fits(&self, wanted: Requests, leaving: Booking) -> bool {
        let mut booked = self.booked.plus(wanted);
        if leaving == Booking::Held {
            booked = booked.plus(self.leaving);
        }
        booked.cpu <= self.capacity.cpu
            && booked.memory <= self.capacity.memory
            && booked.gpus <= self.capacity.gpus
            && booked.disk <= self.capacity.disk
    }

    fn free(&self) -> Requests {
        let booked = self.booked.plus(self.leaving);
        let (cpu, memory) = (self.capacity.cpu, self.capacity.memory);
        Requests {
            cpu: Cpu::milli(cpu.as_milli().saturating_sub(booked.cpu.as_milli())),
            memory: Bytes::new(memory.get().saturating_sub(booked.memory.get())),
            gpus: self.capacity.gpus.saturating_sub(booked.gpus),
            disk: Bytes::new(self.capacity.disk.get().saturating_sub(booked.disk.get())),
        }
    }
}

/// Disk is named only if it is `wanted`.
fn amounts(requests: Requests, wanted: Requests) -> String {
    let mut text = format!("{} cpu and {} memory", requests.cpu, requests.memory);
    if requests.gpus > 0 {
        let _ = write!(text, " and {} gpus", requests.gpus);
    }
    if wanted.disk > Bytes::default() {
        let _ = write!(text, " and {} ephemeralStorage", requests.disk);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs(cpu: u64) -> Requests {
        Requests {
            cpu: Cpu::milli(cpu),
            memory: Bytes::new(1 << 20),
            ..Requests::default()
        }
    }

    fn id(service: &str) -> InstanceId {
        InstanceId {
            service: service.to_owned(),
            instance: 0,
            epoch: 1,
        }
    }

    fn replica(instance: u32) -> InstanceId {
        InstanceId {
            instance,
            ..id("s")
        }
    }

    fn any() -> Eligibility {
        Eligibility::default()
    }

    fn room() -> NodeAllocator {
        let capacity = Requests {
            cpu: Cpu::milli(1000),
            memory: Bytes::new(1 << 30),
            gpus: 0,
            disk: Bytes::new(10 << 30),
        };
        let mut room = NodeAllocator::default();
        room.add("n1", Schedulability::Ready, capacity);
        room.add("n2", Schedulability::Ready, capacity);
        room.add("n3", Schedulability::Away, capacity);
        room
    }

    #[test]
    fn requests_for_disk_add_up_on_a_node() {
        let (mut room, all) = (room(), Eligibility::default());
        let wanted = Requests {
            disk: Bytes::new(6 << 30),
            ..Requests::default()
        };
        room.book("n1", &id("a"), wanted, Booking::Held);
        let find = |room: &NodeAllocator| room.find(&id("b"), (wanted, None), &all);
        assert_eq!(find(&room), NodeChoice::Node("n2".to_owned()));
        room.book("n2", &id("c"), wanted, Booking::Held);
        let NodeChoice::Full(reason) = find(&room) else {
            panic!("{:?}", find(&room));
        };
        assert!(reason.contains("and 4Gi ephemeralStorage of"), "{reason}");
    }

    #[test]
    fn instances_of_a_service_are_spread_before_room_counts() {
        let mut without_n1 = any();
        without_n1.barred.insert("n1".into(), "is drained".into());
        let mut room = room();
        assert_eq!(
            room.find(&id("s"), (needs(100), None), &any()),
            NodeChoice::Node("n1".into())
        );
        room.book("n1", &replica(1), needs(100), Booking::Held);
        room.book("n2", &id("t"), needs(500), Booking::Held);
        assert_eq!(
            room.find(&id("s"), (needs(100), None), &any()),
            NodeChoice::Node("n2".into())
        );
        assert_eq!(
            room.find(&id("u"), (needs(100), None), &any()),
            NodeChoice::Node("n1".into())
        );
        assert_eq!(
            room.find(&id("u"), (needs(100), None), &without_n1),
            NodeChoice::Node("n2".into())
        );
    }

    #[test]
    fn packing_fills_the_fullest_node_that_fits() {
        let mut room = NodeAllocator {
            strategy: NodeStrategy::Pack,
            ..room()
        };
        room.book("n2", &replica(1), needs(500), Booking::Held);
        for (cpu, node) in [(500, "n2"), (501, "n1")] {
            let found = room.find(&id("s"), (needs(cpu), None), &any());
            assert_eq!(found, NodeChoice::Node(node.into()));
        }
    }

    #[test]
    fn a_full_cluster_says_its_numbers_and_one_that_empties_is_waited_for() {
        let mut room = room();
        room.book("n1", &id("s"), needs(600), Booking::Held);
        room.book("n2", &id("t"), needs(300), Booking::Held);
        room.book("n2", &id("u"), needs(300), Booking::Leaving);
        assert_eq!(
            room.find(&id("v"), (needs(500), None), &any()),
            NodeChoice::Wait("waits for an instance to leave node n2".into())
        );
        assert_eq!(
            room.find(&id("v"), (needs(800), None), &any()),
            NodeChoice::Full(
                "it asks for 800m cpu and 1Mi memory and no node has that: n1 has 400m cpu and 1023Mi memory of \
                 1000m cpu and 1Gi memory left; n2 has 400m cpu and 1022Mi memory of 1000m cpu and 1Gi memory \
                 left; n3 is not ready"
                    .into()
            )
        );
    }

    #[test]
    fn a_replacement_goes_beside_its_own_copy_and_not_beside_a_sibling() {
        let mut room = room();
        room.book("n1", &replica(0), needs(100), Booking::Held);
        room.book("n2", &replica(1), needs(100), Booking::Held);
        for spread in [None, Some(NodeSpread::default())] {
            let found = room.find(&replica(1), (needs(100), spread), &any());
            assert_eq!(found, NodeChoice::Node("n2".into()));
        }
    }

    #[test]
    fn a_demanded_spread_refuses_the_nodes_of_siblings() {
        let mut room = room();
        room.book("n1", &replica(0), needs(100), Booking::Held);
        room.book("n2", &replica(1), needs(100), Booking::Held);
        assert_eq!(
            room.find(&replica(2), (needs(100), Some(NodeSpread::default())), &any()),
            NodeChoice::Full(
                "it asks for 100m cpu and 1Mi memory and no node has that: n1 runs replica 0 (spread: node); \
                 n2 runs replica 1 (spread: node); n3 is not ready"
                    .into()
            )
        );
    }

    #[test]
    fn a_demanded_spread_waits_for_a_sibling_that_changes_nodes() {
        let mut room = room();
        for (node, slot) in [("n1", 0), ("n1", 1), ("n2", 0)] {
            room.book(node, &replica(slot), needs(100), Booking::Held);
        }
        assert_eq!(
            room.find(
                &replica(1),
                (needs(100), Some(NodeSpread::default())),
                &any()
            ),
            NodeChoice::Wait("waits for an instance to leave node n1".into())
        );
    }

    #[test]
    fn a_node_that_has_just_gone_is_waited_for() {
        let mut room = NodeAllocator::default();
        room.add("n1", Schedulability::Soon, needs(1000));
        assert_eq!(
            room.find(&id("s"), (needs(1), None), &any()),
            NodeChoice::Wait("waits for node n1".into())
        );
        assert!(matches!(
            room.find(&id("s"), (needs(1001), None), &any()),
            NodeChoice::Full(_)
        ));
    }
}
