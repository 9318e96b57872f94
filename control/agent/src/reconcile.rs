//! Computes the actions that bring the cluster to its ordered state: a pure function.
//!
//! ```text
//!  orders (leads) + statuses (driver) + nodes + ledger --reconcile--> [Stop.., Forget.., GiveUp.., Run..]
//! ```
//!
//! Stops come first. In a cluster that was lost nothing starts until they are done, so that an instance has one live binding.
//! An instance whose node is away moves to another node under the same epoch only after the driver reports it gone. A
//! single-writer instance stops when the lease expires, or when its node has been away for a whole lease. Instances
//! that no order names are left alone. A job stays on its node, because a move would run it again. An instance with a
//! volume of its own starts only after its slot's previous instance is gone, and only on the host with its data. A single
//! writer leaves a worker only in a new epoch. An instance that one host refuses is tried on the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use control_model::{
    assignment::{Assignment, Run, Want},
    goal::{Requests, Writers, runtime::Restart},
    host::NodeOrder,
    mover::Role,
    name::InstanceId,
};
use serde::{Deserialize, Serialize};
use weft_agent_driver::{Orders, State, Status, Statuses};

use self::total::{Admission, Shares};
use crate::{
    node_allocator::{Booking, NodeAllocator, NodeChoice, NodeStrategy, Schedulability},
    nodes::{DETACHED_GRACE, EXPECTATION, NodeAvailability, Nodes},
    policy::Policy,
    remote_hosts::Roster,
};

mod eligibility;
mod total;

/// Time that an instance with a dead process stays on an unavailable node.
pub const NODE_GRACE: Duration = Duration::from_secs(2);
/// Time that an unplaced instance waits for an unavailable node to return.
pub const START_PATIENCE: Duration = Duration::from_secs(10);
/// A copy that was cut off must be gone within two seconds of contact; this leaves time to observe that.
pub const CUT_OFF_GRACE: Duration = Duration::from_millis(1500);

/// Time that a process waits for new orders at its start, before it starts instances by the stored ones.
pub const RESTORE_DELAY: Duration = Duration::from_secs(3);

/// The agent's final decisions; persisted across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// Instances that do not run any more in this epoch, whatever the orders say.
    #[serde(with = "crate::pairs")]
    pub verdicts: BTreeMap<InstanceId, Verdict>,
    /// The resources reserved for each instance on its node.
    #[serde(with = "crate::pairs")]
    pub booked: BTreeMap<InstanceId, Requests>,
    /// The nodes that have refused each instance, with their reasons.
    #[serde(
        default,
        with = "crate::pairs",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub refusals: BTreeMap<InstanceId, BTreeMap<String, String>>,
    /// The hash of the template that each instance was started from.
    #[serde(
        default,
        with = "crate::pairs",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub templates: BTreeMap<InstanceId, u32>,
}

impl Ledger {
    /// True if the order describes another server than the one that runs under its ID. That one keeps its old order until
    /// the leads replace it.
    #[must_use]
    pub fn has_other_template(&self, order: &Assignment) -> bool {
        matches!(&order.want, Want::Run(run) if run.runtime.restart.is_always())
            && self.differs(order)
    }

    /// True if leads that have lost their history give a check the ID of an instance that runs. That one must stop.
    fn blocks_check(&self, order: &Assignment) -> bool {
        let is_check = |run: &Run| run.mover.as_ref().is_some_and(|it| it.role == Role::Check);
        matches!(&order.want, Want::Run(run) if is_check(run)) && self.differs(order)
    }

    fn differs(&self, order: &Assignment) -> bool {
        let hashes = self.templates.get(&order.id).zip(order.template_hash);
        hashes.is_some_and(|(started, ordered)| *started != ordered)
    }
}

/// The reason an instance no longer runs in its epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The cluster cannot run it, for this reason.
    Refused(String),
    /// It has one writer and the lease ended.
    Fenced,
}

/// Whether the cluster may start things now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Contact {
    /// Nothing stands in the way.
    #[default]
    Settled,
    /// A stream has just come up: the orders are not here yet.
    AwaitsOrders,
    /// The first orders after a contact: if the cluster was lost, their stops are carried out first.
    StopsFirst,
}

/// The inputs of reconciliation.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The orders; `None` before the first.
    pub orders: Option<&'a Orders>,
    pub statuses: &'a Statuses,
    pub nodes: &'a Nodes,
    pub policy: &'a Policy,
    pub strategy: NodeStrategy,
    pub roster: &'a Roster,
    /// See [`Workers::unverified`](crate::remote_hosts::Workers::unverified).
    pub unverified_worker: Option<&'a str>,
    /// The nodes that are drained or being removed.
    pub node_orders: Option<&'a BTreeMap<String, NodeOrder>>,
    /// An external scheduler chooses nodes and evicts instances from unavailable ones.
    pub has_scheduler: bool,
    /// The node on which the previous agent fell silent.
    pub silent_node: Option<&'a str>,
    pub ledger: &'a Ledger,
    /// The process generation in which each instance last served on a ready node.
    pub seen: &'a BTreeMap<InstanceId, u64>,
    pub started: Instant,
    /// The time at which stored orders are followed without a lead.
    pub restore_at: Option<Instant>,
    /// Lease expiry; `None` without a lease.
    pub lease_ends: Option<Instant>,
    /// Lease duration; `None` before the first lease.
    pub lease: Option<Duration>,
    pub contact: Contact,
    /// The leads declared the cluster lost before this contact, so the instances to stop are stale copies.
    pub cut_off: bool,
    /// Instances that have been given the short grace since that contact.
    pub hurried: &'a BTreeSet<InstanceId>,
    pub now: Instant,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Stop {
        id: InstanceId,
        /// Time from the stop signal to SIGKILL.
        grace: Duration,
    },
    /// No order names it any more.
    Forget {
        id: InstanceId,
    },
    /// It does not run in this epoch any more.
    GiveUp {
        id: InstanceId,
        verdict: Verdict,
    },
    Run {
        id: InstanceId,
        node: String,
    },
}

impl View<'_> {
    /// True if an instance takes calls. The kernel forwards without a NetManager, so the word of the instance's driver
    /// counts for as long as that is heard. A pod keeps its interface through the restarts of its containers.
    #[must_use]
    pub fn serves(&self, id: &InstanceId, status: &Status) -> bool {
        let node = self.nodes.get(&status.node);
        status.state == State::Serving
            && node.is_some_and(|node| match node.standing(self.now) {
                NodeAvailability::Ready => true,
                // Peers cannot reach a node whose key was withdrawn.
                NodeAvailability::Away(_) => {
                    node.known.hello.is_some()
                        && !node.is_timed_out(self.now)
                        && (self.has_scheduler || self.is_undisturbed(id, status))
                }
            })
    }

    /// Whether one-writer instances may run.
    #[must_use]
    pub fn holds_lease(&self) -> bool {
        self.lease_ends.is_some_and(|end| self.now < end)
    }

    /// The time at which single-writer instances on `node` are fenced: at lease expiry, or once the node has been away
    /// for a whole lease. The leads rely on both.
    fn fence_at(&self, node: &str) -> Option<Instant> {
        let node = self.nodes.get(node);
        let away = node.map_or(Some(self.started), |node| node.away_since(self.now));
        let cut_off = match away {
            None => self.lease_ends,
            Some(since) => Some(since + self.lease?),
        };
        self.lease_ends.min(cut_off)
    }

    fn standing(&self, node: &str) -> NodeAvailability {
        self.nodes
            .get(node)
            .map_or(NodeAvailability::Away(self.started), |node| {
                node.standing(self.now)
            })
    }

    fn is_undisturbed(&self, id: &InstanceId, status: &Status) -> bool {
        status.state == State::Serving && self.seen.get(id) == Some(&status.life)
    }

    /// The time at which the instance is evicted; `None` if its node is ready, or only its NetManager is away.
    #[must_use]
    pub fn patience_ends(&self, id: &InstanceId, status: &Status) -> Option<Instant> {
        if self.has_scheduler {
            return None;
        }
        let node = self.nodes.get(&status.node);
        if let Some(timeout) = node.and_then(|node| node.worker_timeout(self.now)) {
            return Some(timeout);
        }
        match self.standing(&status.node) {
            NodeAvailability::Ready => None,
            NodeAvailability::Away(_) if self.serves(id, status) => None,
            NodeAvailability::Away(since) if self.is_undisturbed(id, status) => {
                Some(since + DETACHED_GRACE)
            }
            NodeAvailability::Away(since) => Some(since + NODE_GRACE),
        }
    }

    /// Another instance of the slot that must be gone before this one may open the slot's volumes, or be its single writer.
    ///
    /// One that is ordered to run does not count: leads that start the successor first would never stop it.
    #[must_use]
    pub fn volume_holder(&self, id: &InstanceId, run: &Run) -> Option<&InstanceId> {
        // A service that was renamed is still stopping on the claim.
        let leaves = |(other, status): &(&InstanceId, &Status)| {
            let orders = self.orders.into_iter().flatten();
            let mut own = orders.filter(|(it, _)| it.service == other.service);
            let application =
                |id: &InstanceId| id.service.rfind('/').map(|at| id.service[..at].to_owned());
            !status.is_over()
                && !matches!(status.state, State::Completed(_))
                && (!run.borrowed.is_empty() || run.volume_node.as_ref() == Some(&status.node))
                && application(other) == application(id)
                && own.clone().next().is_some()
                && own.all(|(_, it)| it.want == Want::Stop)
        };
        let mut others = self
            .statuses
            .iter()
            .take_while(|_| !run.borrowed.is_empty() || !run.existing_volumes.is_empty());
        if let Some((other, _)) = others.find(leaves) {
            return Some(other);
        }
        if !run.has_exclusive_volume() && run.writers == Writers::Many {
            return None;
        }
        let at = |epoch| InstanceId {
            epoch,
            ..id.clone()
        };
        let stays = |other: &InstanceId| {
            let order = self.orders.and_then(|orders| orders.get(other));
            order.is_some_and(|order| order.want != Want::Stop && !self.ledger.blocks_check(order))
                && !self.ledger.verdicts.contains_key(other)
        };
        let mut epochs = self.statuses.range(at(0)..=at(u64::MAX));
        let holder = epochs.find(|(other, status)| match status.state {
            _ if *other == id => false,
            // The leads wait for the fence of a single writer that is out of reach.
            _ if !run.has_exclusive_volume()
                && self.standing(&status.node) != NodeAvailability::Ready =>
            {
                false
            }
            State::Gone | State::Refused | State::Completed(_) => false,
            State::Stopping => true,
            State::Starting | State::Serving | State::Silent | State::Restarting => !stays(other),
        });
        holder.map(|(other, _)| other)
    }

    /// The next time at which the actions or the report can change without new input.
    #[must_use]
    pub fn wakes(&self) -> Option<Instant> {
        let nodes = self.nodes.values().flat_map(|node| {
            let back = match node.standing(self.now) {
                NodeAvailability::Ready => None,
                NodeAvailability::Away(since) => Some(since + START_PATIENCE),
            };
            let away = node.away_since(self.now).zip(self.lease);
            let fence = away.map(|(since, lease)| since + lease);
            let detached = node.away_since(self.now).filter(|_| self.has_scheduler);
            let lost = detached.map(|since| since + DETACHED_GRACE);
            let times = [node.deadline(), back, fence, lost].into_iter();
            times.chain(node.host_deadlines(self.now))
        });
        let instances = self
            .statuses
            .iter()
            .map(|(id, status)| self.patience_ends(id, status));
        nodes
            .chain(instances)
            .chain([
                self.lease_ends,
                self.restore_at,
                Some(self.started + EXPECTATION),
            ])
            .flatten()
            .filter(|at| *at > self.now)
            .min()
    }

    /// True if the instance is, or may be, on a worker without a stream. That worker stops it before it starts any other.
    fn is_out_of_reach(&self, order: &Assignment) -> bool {
        match self.statuses.get(&order.id) {
            None => self.awaited_node(order).is_some(),
            Some(status) => {
                let link = self.nodes.get(&status.node).and_then(|node| node.worker);
                link.is_some_and(|link| !link.is_up())
            }
        }
    }

    fn room(&self) -> NodeAllocator {
        let mut room = NodeAllocator::new(self.strategy);
        for (name, node) in self.nodes {
            let usable = match node.standing(self.now) {
                NodeAvailability::Ready if node.worker.is_some_and(|it| !it.is_up()) => {
                    Schedulability::Soon
                }
                NodeAvailability::Ready => Schedulability::Ready,
                NodeAvailability::Away(since) if self.now < since + START_PATIENCE => {
                    Schedulability::Soon
                }
                NodeAvailability::Away(_) => Schedulability::Away,
            };
            room.add(name, usable, node.capacity);
        }
        for (id, status) in self.statuses {
            let booking = match status.state {
                State::Gone | State::Refused | State::Completed(_) => continue,
                State::Stopping => Booking::Leaving,
                State::Starting | State::Serving | State::Silent | State::Restarting => {
                    Booking::Held
                }
            };
            let requests = self.ledger.booked.get(id).copied().unwrap_or_default();
            room.book(&status.node, id, requests, booking);
        }
        room
    }
}

/// The actions to run now, in order. Call again after every change.
#[must_use]
pub fn reconcile(view: &View<'_>) -> Vec<Action> {
    let Some(orders) = view.orders else {
        return Vec::new(); // Without orders nothing is known to be wrong.
    };
    let mut actions = Vec::new();
    let mut starts = Vec::new();
    for (id, order) in orders {
        let status = view.statuses.get(id);
        match &order.want {
            // The agent's own driver would answer that it is gone.
            Want::Stop if status.is_none() && view.awaited_node(order).is_some() => {}
            Want::Stop => actions.extend(stop_ordered(view, id, status, order)),
            Want::Run(run) => match keep(view, id, order, run) {
                Keep::Start => starts.push((id, order, run.as_ref())),
                Keep::Do(action) => actions.push(action),
                Keep::Nothing => {}
            },
        }
    }
    let unasked = view.statuses.iter().filter(|(id, status)| {
        !orders.contains_key(*id) && matches!(status.state, State::Gone | State::Refused)
    });
    actions.extend(unasked.map(|(id, _)| Action::Forget { id: id.clone() }));
    if may_start(view, orders) {
        place(view, starts, &mut actions);
    }
    actions
}

/// Whether every stop that comes before a start is done.
#[must_use]
pub fn may_start(view: &View<'_>, orders: &Orders) -> bool {
    match view.contact {
        Contact::Settled => true,
        Contact::AwaitsOrders => false,
        // Only a cluster that was lost has replaced instances.
        Contact::StopsFirst if !view.cut_off => true,
        Contact::StopsFirst => orders
            .iter()
            .filter(|(_, order)| order.want == Want::Stop && !view.is_out_of_reach(order))
            .all(|(id, _)| {
                view.statuses
                    .get(id)
                    .is_some_and(|status| matches!(status.state, State::Gone | State::Refused))
            }),
    }
}

fn stop_ordered(
    view: &View<'_>,
    id: &InstanceId,
    status: Option<&Status>,
    order: &Assignment,
) -> Option<Action> {
    let grace = Duration::from_millis(order.grace_ms);
    if !view.cut_off {
        return stop(id, status, grace);
    }
    let grace = grace.min(CUT_OFF_GRACE);
    let stops = status.is_some_and(|status| status.state == State::Stopping);
    if stops && !view.hurried.contains(id) {
        // It is already stopping, with a longer grace.
        let id = id.clone();
        return Some(Action::Stop { id, grace });
    }
    stop(id, status, grace)
}

fn stop(id: &InstanceId, status: Option<&Status>, grace: Duration) -> Option<Action> {
    let done = status.is_some_and(|status| {
        matches!(status.state, State::Stopping | State::Gone | State::Refused)
    });
    (!done).then(|| Action::Stop {
        id: id.clone(),
        grace,
    })
}

/// The decision for an instance that is ordered to run.
enum Keep {
    Nothing,
    /// It needs a node, another one if it has one.
    Start,
    Do(Action),
}

fn keep(view: &View<'_>, id: &InstanceId, order: &Assignment, run: &Run) -> Keep {
    let status = view.statuses.get(id);
    let grace = Duration::from_millis(order.grace_ms);
    if view.ledger.verdicts.contains_key(id) {
        let stop = status.and_then(|status| stop(id, Some(status), grace));
        return stop.map_or(Keep::Nothing, Keep::Do);
    }
    let one = run.writers == Writers::One;
    let fenced = one && !view.holds_lease();
    let Some(status) = status else {
        return if fenced { Keep::Nothing } else { Keep::Start };
    };
    if view.ledger.blocks_check(order)
        && let Some(stop) = stop(id, Some(status), grace)
    {
        return Keep::Do(stop);
    }
    let is_on_worker = view.roster.placements.contains_key(id);
    // A worker may have started it and not said so yet.
    let has_begun_once = run.runtime.restart == Restart::Never && (status.life > 0 || is_on_worker);
    match status.state {
        State::Stopping | State::Completed(_) => Keep::Nothing,
        State::Refused if !view.roster.workers.is_empty() => match fenced {
            true => Keep::Nothing,
            false => Keep::Start,
        },
        State::Refused => Keep::Do(Action::GiveUp {
            id: id.clone(),
            verdict: Verdict::Refused(status.reason.clone()),
        }),
        // Its fence was faster, or it ended while no agent was there.
        State::Gone if fenced || one && is_on_worker => Keep::Do(Action::GiveUp {
            id: id.clone(),
            verdict: Verdict::Fenced,
        }),
        // The driver reports its end. Placed anew, it might be refused and then run again elsewhere.
        State::Gone if has_begun_once && !run.has_completed => Keep::Do(Action::Run {
            id: id.clone(),
            node: status.node.clone(),
        }),
        State::Gone => Keep::Start,
        // Its fence ends it with the lease, which completes it. Given up, it would run again elsewhere.
        _ if has_begun_once => Keep::Nothing,
        _ if one
            && view
                .fence_at(&status.node)
                .is_none_or(|end| view.now >= end) =>
        {
            Keep::Do(Action::GiveUp {
                id: id.clone(),
                verdict: Verdict::Fenced,
            })
        }
        _ if !run.runtime.restart.is_always() || one && is_on_worker => Keep::Nothing,
        _ => match view.patience_ends(id, status) {
            Some(end) if view.now >= end => Keep::Start,
            _ => Keep::Nothing,
        },
    }
}

fn place(
    view: &View<'_>,
    starts: Vec<(&InstanceId, &Assignment, &Run)>,
    actions: &mut Vec<Action>,
) {
    let (mut room, mut shares) = (view.room(), Shares::of(view));
    // The nodes that this pass has given to groups.
    let mut groups = BTreeMap::new();
    for (id, order, run) in starts {
        let status = view.statuses.get(id);
        let live = status.filter(|status| !status.is_over());
        let refusal = view.policy.refusal(id, run.requests);
        if live.is_none()
            && let Some(reason) = refusal.or_else(|| view.policy.host_refusal(run))
        {
            actions.push(Action::GiveUp {
                id: id.clone(),
                verdict: Verdict::Refused(reason),
            });
            continue;
        }
        let waits = || view.volume_holder(id, run).is_some() || view.awaited_node(order).is_some();
        if run.has_completed || live.is_none() && waits() {
            continue;
        }
        match shares.admission(id, run) {
            Admission::Later if live.is_none() => continue,
            Admission::Refused(reason) if live.is_none() => {
                let (id, verdict) = (id.clone(), Verdict::Refused(reason));
                actions.push(Action::GiveUp { id, verdict });
                continue;
            }
            _ => {}
        }
        if view.has_scheduler {
            shares.take(id, run);
            let (id, node) = (id.clone(), String::new());
            actions.push(Action::Run { id, node });
            continue;
        }
        let group = run.group.as_deref();
        let chosen = group
            .and_then(|it| groups.get(&it.name))
            .map(String::as_str);
        let partner = chosen.or_else(|| view.partner_node(id, run));
        let mut eligibility = view.eligibility(id, run, partner);
        let left = live.map(|status| (status.node.clone(), "is away".to_owned()));
        eligibility.barred.extend(left);
        // The first of a group takes a node with room for all.
        let all = group.filter(|it| partner.is_none() && it.requests != Requests::default());
        let requests = all.map_or(run.requests, |it| it.requests);
        let found = room.find(id, (requests, run.spread), &eligibility);
        if let (Some(group), NodeChoice::Node(node)) = (group, &found) {
            groups.insert(&group.name, node.clone());
        }
        let id = id.clone();
        match (live, found) {
            // It leaves its node first; only when nothing of it is left does it start on the other one.
            (Some(status), NodeChoice::Node(node)) => {
                room.book(&node, &id, run.requests, Booking::Held);
                let grace = if view.is_undisturbed(&id, status) {
                    Duration::from_millis(order.grace_ms)
                } else {
                    Duration::ZERO
                };
                actions.push(Action::Stop { id, grace });
            }
            // Reported as not ready: the leads may bind it elsewhere, or its node comes back.
            (Some(_), NodeChoice::Wait(_) | NodeChoice::Full(_)) => {}
            (None, NodeChoice::Node(node)) => {
                room.book(&node, &id, run.requests, Booking::Held);
                shares.take(&id, run);
                actions.push(Action::Run { id, node });
            }
            (None, NodeChoice::Wait(_)) => {}
            (None, NodeChoice::Full(reason)) => actions.push(Action::GiveUp {
                id,
                verdict: Verdict::Refused(reason),
            }),
        }
    }
}

#[cfg(test)]
pub mod tests;
