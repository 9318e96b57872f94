//! The nodes of a cluster that can run a service, by architecture, labels and container runtime.
//!
//! Nodes that no goal can tell apart form one group, so that the grounds do not grow with a cluster's size.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::inputs::{Load, Site};
use crate::{
    goal::Spread,
    host::{HostFacts, NO_RUNTIME, NodeNeeds},
};

/// Ready and undrained nodes that are alike. The fields are in the order of their names, as in [`Site`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostGroup {
    /// Empty if it is not known.
    pub arch: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_current_host: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub knows_options: bool,
    /// Only those that some node selector names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub limits_egress: bool,
    /// Left out for a cluster's only group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room: Option<GroupRoom>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_no_images: bool,
}

/// The capacity of some nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRoom {
    pub capacity: Load,
    pub free: Load,
    /// The most that one node has free, in each dimension.
    pub freest: Load,
    pub nodes: usize,
}

impl GroupRoom {
    pub fn of_node(capacity: Load, taken: Load) -> Self {
        let free = capacity.minus(taken);
        Self {
            capacity,
            free,
            freest: free,
            nodes: 1,
        }
    }

    pub fn plus(self, other: Self) -> Self {
        Self {
            capacity: self.capacity.plus(other.capacity),
            free: self.free.plus(other.free),
            freest: self.freest.or_more(other.freest),
            nodes: self.nodes + other.nodes,
        }
    }
}

/// Groups a cluster's usable nodes; none if nothing is known of any.
pub fn groups<'a>(
    nodes: impl Iterator<Item = (&'a HostFacts, GroupRoom)>,
    selected: &BTreeSet<&str>,
) -> Vec<HostGroup> {
    let mut rooms = BTreeMap::new();
    for (host, room) in nodes {
        let labels = selected
            .iter()
            .filter_map(|key| host.labels.get_key_value(*key));
        let key = (
            &host.arch,
            labels.collect::<Vec<_>>(),
            host.takes_no_images(),
            (host.knows_options, host.limits_egress),
            host.is_current_host(),
        );
        let sum: &mut GroupRoom = rooms.entry(key).or_default();
        *sum = sum.plus(room);
    }
    let is_mixed = rooms.len() > 1;
    let groups = rooms.into_iter().map(
        |(
            (arch, labels, takes_no_images, (knows_options, limits_egress), is_current_host),
            room,
        )| HostGroup {
            is_current_host,
            knows_options,
            limits_egress,
            arch: arch.clone(),
            labels: labels
                .into_iter()
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
            room: is_mixed.then_some(room),
            takes_no_images,
        },
    );
    groups.filter(|it| *it != HostGroup::default()).collect()
}

/// The part of a cluster that a service can use.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usable {
    pub capacity: Load,
    pub freest: Load,
    pub(crate) nodes: usize,
    /// The free capacity of the cluster's other nodes.
    blocked: Load,
}

impl Usable {
    /// Reservations that have no node yet count against it.
    pub fn free(&self, site: &Site, booked: Load) -> Load {
        let on_nodes = site.capacity.minus(booked).minus(self.blocked);
        on_nodes.or_less(site.total.free(booked.plus(site.booked_drained)))
    }
}

impl HostGroup {
    fn has_runtime(&self, needs: &NodeNeeds<'_>) -> bool {
        !needs.needs_runtime || !self.takes_no_images
    }

    fn meets(&self, needs: &NodeNeeds<'_>) -> bool {
        needs.has_arch(&self.arch)
            && needs.has_labels(&self.labels)
            && self.has_runtime(needs)
            && (!needs.needs_options || self.knows_options)
            && (!needs.limits_egress || self.limits_egress)
            && (needs.host_field.is_none() || self.is_current_host)
            && needs.has_platform(&self.arch)
    }
}

/// More than any cluster gets: a million vCPUs and GPUs, and four pebibytes.
pub(crate) const UNLIMITED: Load = Load {
    cpu_milli: 1 << 30,
    disk: 1 << 52,
    gpus: 1 << 20,
    memory: 1 << 52,
};

impl Site {
    /// Lifts the limits that further nodes would lift, if the cluster has a scheduler.
    pub fn take_pending_pods(&mut self) {
        if self.has_scheduler {
            self.takes_pending_pods = true;
            (self.capacity, self.freest) = (self.booked.plus(UNLIMITED), UNLIMITED);
            self.hosts.iter_mut().for_each(|group| group.room = None);
        }
    }

    /// The whole cluster unless some of its nodes meet the needs and others do not.
    pub fn usable(&self, needs: Option<&NodeNeeds<'_>>) -> Usable {
        let [mut fit, mut unfit] = [GroupRoom::default(); 2];
        for (group, room) in self.hosts.iter().filter_map(|it| Some((it, it.room?))) {
            match needs.is_none_or(|needs| group.meets(needs)) {
                true => fit = fit.plus(room),
                false => unfit = unfit.plus(room),
            }
        }
        match fit.nodes > 0 && unfit.nodes > 0 {
            true => Usable {
                capacity: fit.capacity,
                freest: fit.freest,
                nodes: fit.nodes,
                blocked: unfit.free,
            },
            false => Usable {
                capacity: self.capacity,
                freest: self.freest,
                nodes: self.nodes.map_or(0, |it| it.ready),
                blocked: Load::default(),
            },
        }
    }

    /// The first need that none of the nodes meets which meet those before it.
    pub fn unmet(&self, needs: &NodeNeeds<'_>) -> Option<String> {
        let may_get_node = self.takes_pending_pods && needs.host_field.is_none();
        let count = self.nodes.filter(|_| !may_get_node)?;
        if count.ready == 0 && count.drained > 0 {
            return Some("node: each one is drained or not ready (see weft get nodes)".to_owned());
        }
        if count.ready == 0 {
            return (needs.is_explicit() || needs.needs_runtime)
                .then(|| "node: none is ready".to_owned());
        }
        let unknown = [HostGroup::default()];
        let groups = if self.hosts.is_empty() {
            &unknown[..]
        } else {
            &self.hosts
        };
        if groups.iter().any(|it| it.meets(needs)) {
            return None;
        }
        let mut left: Vec<&HostGroup> = groups.iter().collect();
        let has = architectures(&left);
        left.retain(|it| needs.has_arch(&it.arch));
        if left.is_empty() {
            return Some(format!("arch: needs {}, has {has}", any_of(needs.arch)));
        }
        left.retain(|it| needs.has_labels(&it.labels));
        let others = if needs.arch.is_empty() {
            ""
        } else {
            " of that architecture"
        };
        if left.is_empty() {
            let labels: Vec<_> = needs
                .labels
                .iter()
                .map(|(key, value)| format!("{key}={value}"))
                .collect();
            return Some(format!(
                "nodeSelector: no usable node{others} has {}",
                labels.join(" and ")
            ));
        }
        left.retain(|it| !needs.needs_options || it.knows_options);
        if left.is_empty() {
            return Some("node: hostname, hostAliases, hostNetwork, securityContext, ulimits and devices need 0.3.0 (upgrade the agent and its workers)".to_owned());
        }
        left.retain(|it| !needs.limits_egress || it.limits_egress);
        if left.is_empty() {
            return Some(
                "node: limits.egressBandwidth needs 0.5.0 (upgrade the agent and its workers)"
                    .to_owned(),
            );
        }
        left.retain(|it| needs.host_field.is_none() || it.is_current_host);
        if let Some(field) = needs.host_field.filter(|_| left.is_empty()) {
            return Some(format!(
                "node: {field} needs a plain host of 0.3.0, not Kubernetes"
            ));
        }
        left.retain(|it| it.has_runtime(needs));
        Some(match needs.image_arch.filter(|_| !left.is_empty()) {
            Some(built) => format!(
                "image: it is built for {}, and the nodes that fit are {} (after a push, weft restart resolves its tag anew)",
                any_of(built),
                architectures(&left)
            ),
            None => {
                format!(
                    "image: no node that fits has a working {NO_RUNTIME} (weft diagnose says why)"
                )
            }
        })
    }
}

fn any_of(names: &BTreeSet<String>) -> String {
    Vec::from_iter(names.iter().map(String::as_str)).join(" or ")
}

fn architectures(groups: &[&HostGroup]) -> String {
    let names = groups.iter().map(|it| match &*it.arch {
        "" => "unknown (upgrade the agent)",
        arch => arch,
    });
    Vec::from_iter(names.collect::<BTreeSet<_>>()).join(" and ")
}

/// A slot's hold on capacity in the cluster under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reservation {
    /// The cluster needs free capacity, and a fresh report that shows it.
    New,
    /// The slot runs there, so only constraints are checked.
    Already,
}

impl Site {
    /// [`Site::most_replicas`] as a constraint. A scheduler keeps pods apart by itself, and a pending one takes no node.
    pub fn spread_limit(
        &self,
        spread: Spread,
        held: Reservation,
        usable: &Usable,
    ) -> Option<usize> {
        let is_schedulers =
            self.takes_pending_pods || self.has_scheduler && held == Reservation::Already;
        self.most_replicas(spread, held, usable)
            .filter(|_| spread == Spread::Cluster || !is_schedulers)
    }

    /// The number of a service's replicas that the cluster may hold; `None` before the feature's level. A running
    /// replica counts the nodes that are away too, since they hold the replicas that must leave.
    pub fn most_replicas(
        &self,
        spread: Spread,
        held: Reservation,
        usable: &Usable,
    ) -> Option<usize> {
        let nodes = self.nodes?;
        Some(match (spread, held) {
            (Spread::Cluster, _) => 1,
            (Spread::Node, Reservation::New) => usable.nodes,
            (Spread::Node, Reservation::Already) => nodes.all,
        })
    }
}
