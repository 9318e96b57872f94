//! The nodes that may take an instance apart from capacity, and the nodes that it must wait for.

use std::time::Duration;

use control_model::{
    assignment::{Assignment, Run, Want},
    goal::{Bytes, Writers, runtime::Restart},
    host::{HostFacts, NO_RUNTIME, NodeNeeds},
    name::InstanceId,
};

use super::View;
use crate::{
    node_allocator::Eligibility,
    nodes::{EXPECTATION, NodeAvailability, WorkerRecord},
    remote_hosts::fenced_at,
};

/// The host with a slot's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DataHost<'a> {
    Agent,
    Worker(&'a str),
    /// A node that has left the cluster.
    Removed(&'a str),
}

impl<'a> View<'a> {
    /// `partner` is the node of an instance that shares its volumes.
    pub(super) fn eligibility(
        &self,
        id: &'a InstanceId,
        run: &'a Run,
        partner: Option<&str>,
    ) -> Eligibility {
        let adapted = self.policy.adapt(run);
        let status = self.statuses.get(id);
        let resolved = status.and_then(|it| it.image.resolved.as_ref());
        let resolved = run.pinned_image.as_ref().or(resolved);
        let mut needs = NodeNeeds::of(
            run.image.as_deref(),
            &run.command,
            &adapted.runtime,
            resolved,
        );
        if let Some(group) = run.group.as_ref().filter(|it| !it.node_selector.is_empty()) {
            needs.labels = &group.node_selector;
        }
        if let Some(group) = run.group.as_ref().filter(|it| !it.arch.is_empty()) {
            needs.arch = &group.arch;
        }
        let host_of = |node| {
            self.roster
                .worker_of(node)
                .map_or(DataHost::Agent, DataHost::Worker)
        };
        let data = self.data_host(id, run).or(partner.map(host_of));
        // The agent's own nodes share their data, so one that is not drained can take it.
        let is_own_and_open =
            |name: &String| self.roster.worker_of(name).is_none() && !self.is_drained(name);
        let is_tied =
            data.is_some_and(|it| it != DataHost::Agent || !self.nodes.keys().any(is_own_and_open));
        let mut eligibility = Eligibility::default();
        for (name, node) in self.nodes {
            let worker = self.roster.worker_of(name);
            let mut refusals = self.ledger.refusals.get(id).into_iter().flatten();
            let refusal = refusals.find(|(by, _)| self.roster.worker_of(by) == worker);
            let objection = match (refusal, data) {
                (Some((_, reason)), _) => Some(format!("refused it: {reason}")),
                (_, Some(data)) if data != worker.map_or(DataHost::Agent, DataHost::Worker) => {
                    Some("does not have its volumes".to_owned())
                }
                _ if self.is_drained(name) && !is_tied => Some("is drained".to_owned()),
                // An instance that has run here, or whose data is here, is not new.
                _ => mismatch(&needs, &node.host)
                    .or_else(|| {
                        lacks_disk(run, &node.host)
                            .filter(|_| data.is_none() && run.existing_volumes.is_empty())
                    })
                    .or_else(|| {
                        let short_of = node
                            .host
                            .pressure
                            .filter(|_| data.is_none() && !self.ledger.booked.contains_key(id))?;
                        Some(format!("is short of {short_of}"))
                    }),
            };
            if let Some(objection) = objection {
                eligibility.barred.insert(name.clone(), objection);
            }
            let mut homes = self.roster.homes.of(id, run);
            if homes.any(|(_, home)| home.is_used && home.worker.as_deref() == worker) {
                eligibility.preferred.insert(name.clone());
            }
        }
        if eligibility.preferred.is_empty() {
            eligibility.preferred.extend(run.preferred_node.clone());
        }
        eligibility
    }

    /// The node of another instance of the run's group.
    pub(super) fn partner_node(&self, id: &InstanceId, run: &Run) -> Option<&'a str> {
        let name = &run.group.as_ref()?.name;
        self.statuses.iter().find_map(|(other, status)| {
            let Want::Run(its) = &self.orders?.get(other)?.want else {
                return None;
            };
            let is_placed = other != id && !status.is_over() && !self.is_drained(&status.node);
            (is_placed && its.group.as_ref()?.name == *name).then_some(status.node.as_str())
        })
    }

    fn is_drained(&self, node: &str) -> bool {
        self.node_orders.is_some_and(|it| it.contains_key(node))
    }

    fn data_host(&self, id: &'a InstanceId, run: &'a Run) -> Option<DataHost<'a>> {
        let mut homes = self.roster.homes.of(id, run);
        if let Some(node) = run.volume_node.as_deref() {
            return Some(match self.roster.worker_of(node) {
                Some(worker) => DataHost::Worker(worker),
                // The agent's own node may have been renamed.
                None if self.nodes.contains_key(node)
                    || homes.any(|(_, it)| it.is_used && it.worker.is_none()) =>
                {
                    DataHost::Agent
                }
                None => DataHost::Removed(node),
            });
        }
        let (_, home) = homes.find(|(volume, home)| {
            let has_data = home.is_used || run.existing_volumes.contains(&volume.name);
            let is_drained = home.worker.as_deref().is_some_and(|it| self.is_drained(it));
            has_data && !home.is_confirmed && !is_drained
        })?;
        let worker = home.worker.as_deref();
        Some(worker.map_or(DataHost::Agent, DataHost::Worker))
    }

    /// The reason why an instance that runs nowhere must wait for a particular node.
    #[must_use]
    pub fn awaited_node(&self, order: &'a Assignment) -> Option<String> {
        if self.has_scheduler {
            return None;
        }
        let data = match &order.want {
            Want::Run(run) => self.data_host(&order.id, run),
            Want::Stop => None,
        };
        let cluster = match &order.want {
            Want::Run(run) => run.env.get("WEFT_CLUSTER"),
            Want::Stop => None,
        };
        let cluster = cluster.map_or("CLUSTER", String::as_str);
        let way_out =
            |node| format!("weft node drain {cluster}/{node} --abandon-data starts it without");
        match data {
            Some(DataHost::Removed(node)) => Some(format!(
                "it waits for its volumes on node {node}, which has left the cluster; {}",
                way_out(node)
            )),
            Some(DataHost::Worker(node)) if self.standing(node) != NodeAvailability::Ready => {
                Some(format!(
                    "it waits for its volumes on node {node}, which is not ready; {}",
                    way_out(node)
                ))
            }
            Some(_) => None,
            None => match self.roster.unheard().filter(|_| self.is_doubted(order)) {
                Some(node) => Some(format!(
                    "it waits for node {node}, which may have it: the agent is new and has not heard from it; weft node remove gives the node up"
                )),
                None => self.unverified_worker.filter(|_| self.may_write_unseen(order)).map(|node| {
                    format!("it waits until node {node} has reported to the restarted agent, or its lease has ended")
                }),
            },
        }
    }

    /// True if the agent has no record of a single writer, and a lease from before its start may still cover that.
    fn may_write_unseen(&self, order: &Assignment) -> bool {
        let grace = Duration::from_millis(match &order.want {
            Want::Run(run) if run.writers == Writers::Many => return false,
            Want::Run(run) => run.runtime.fence_grace_ms(),
            Want::Stop => order.grace_ms,
        });
        let fenced = |lease| fenced_at(self.started + lease, lease, grace);
        !self.statuses.contains_key(&order.id)
            && self.lease.is_none_or(|lease| self.now < fenced(lease))
    }

    /// True if an unheard worker may run the instance, or have its data.
    fn is_doubted(&self, order: &Assignment) -> bool {
        let is_old =
            order.id.epoch <= self.roster.doubted_epoch && !self.statuses.contains_key(&order.id);
        let Want::Run(run) = &order.want else {
            return is_old && self.may_write_unseen(order);
        };
        let runtime = &run.runtime;
        let is_expected = |(name, it): (&String, &WorkerRecord)| {
            it.id.is_empty() && self.silent_node != Some(name)
        };
        !run.existing_volumes.is_empty()
            || is_old
                && (runtime.local_volumes().next().is_some()
                    && self
                        .roster
                        .workers
                        .iter()
                        .any(|(name, it)| it.id.is_empty() && !self.is_drained(name))
                    || runtime.restart == Restart::Never
                    || self.may_write_unseen(order)
                    || self.now < self.started + EXPECTATION
                        && self.roster.workers.iter().any(is_expected))
    }
}

/// The reason why new volumes of their stated `size` do not fit.
fn lacks_disk(run: &Run, host: &HostFacts) -> Option<String> {
    let size = run
        .runtime
        .volumes
        .iter()
        .filter_map(|it| it.size)
        .fold(0, |sum: u64, it| sum.saturating_add(it.get()));
    let free = host.free_disk.filter(|free| *free < size)?;
    Some(format!(
        "has {} of disk free, and volumes[].size asks for {}",
        Bytes::new(free).rounded(),
        Bytes::new(size)
    ))
}

/// The reason why a host does not meet an instance's needs.
fn mismatch(needs: &NodeNeeds<'_>, host: &HostFacts) -> Option<String> {
    let arch = match host.arch.as_str() {
        "" => "of unknown architecture",
        known => known,
    };
    let list = |names: &std::collections::BTreeSet<String>| {
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        names.join(" or ")
    };
    // An unknown architecture may run any image.
    let platforms = needs.image_arch.filter(|_| !host.arch.is_empty());
    let mut labels = needs.labels.iter();
    let lacking = labels.find(|(key, value)| host.labels.get(*key) != Some(*value));
    Some(if let Some((key, value)) = lacking {
        format!("lacks the label {key}={value} (nodeSelector)")
    } else if !needs.arch.is_empty() && !needs.arch.contains(&host.arch) {
        format!("is {arch}, not {} (constraints.arch)", list(needs.arch))
    } else if let Some(platforms) = platforms.filter(|it| !it.contains(&host.arch)) {
        format!("is {arch}, and the image is for {}", list(platforms))
    } else if !needs.needs_runtime || !host.takes_no_images() {
        return None;
    } else if !host.runtime_failure.is_empty() {
        format!("has no working {NO_RUNTIME}: {}", host.runtime_failure)
    } else {
        format!("has no {NO_RUNTIME}: install runc or crun")
    })
}
