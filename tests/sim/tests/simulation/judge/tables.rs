//! Checks that a cluster's tables list its own live instances, with or without the leads.
//!
//! The check compares the tables that the nodes have applied with the processes and their interfaces. A table takes a
//! moment to follow, so only a mismatch that lasts is a violation.

use std::collections::{BTreeMap, BTreeSet};

use control_model::name::InstanceId;
use control_state::base::KnowledgeBase;
use netmanager_api::table::{Backend, BackendState, Service, Table};

use crate::{agent::AgentHost, plant::Attached};

/// Interval between checks, milliseconds.
const INTERVAL: u64 = 200;
/// Time for a table to follow a change: two failed probes, a stalled agent and the node's delay. Milliseconds.
const FOLLOWS: u64 = 2_000;
/// Time for a table to admit a new instance, which waits up to 7 s for the leads to confirm its links. Milliseconds.
const ADMITS: u64 = 7_000 + FOLLOWS;

#[derive(Debug, Default)]
pub(super) struct TableChecker {
    next: u64,
    /// The current mismatches, each with the time at which it was first seen.
    mismatches: BTreeMap<String, u64>,
    /// The instances that have ever been their slot's live one.
    were_live: BTreeSet<InstanceId>,
}

impl TableChecker {
    /// Records a new state of the Knowledge Base.
    pub(super) fn note(&mut self, base: &KnowledgeBase) {
        let slots = base.bindings().keys();
        let live = slots.filter_map(|slot| Some(slot.at(base.bindings().live(slot)?.0)));
        self.were_live.extend(live);
    }

    pub(super) fn look(&mut self, now: u64, agents: &[AgentHost]) -> Result<(), String> {
        if now < self.next {
            return Ok(());
        }
        self.next = now + INTERVAL;
        let before = std::mem::take(&mut self.mismatches);
        for agent in agents.iter().filter(|it| !it.machine.plant.is_blank()) {
            for (what, limit) in self.mismatches_of(agent) {
                let since = before.get(&what).copied().unwrap_or(now);
                if now > since + limit {
                    return Err(format!("{what}, since {since}"));
                }
                self.mismatches.insert(what, since);
            }
        }
        Ok(())
    }

    /// The mismatches of the nodes that are connected to their agent, each with the time that it may last.
    fn mismatches_of(&self, agent: &AgentHost) -> Vec<(String, u64)> {
        let plant = &agent.machine.plant;
        let (tables, attached) = (plant.connected_tables(), plant.attached());
        let own: BTreeSet<u32> = tables.values().map(|it| it.node.number).collect();
        let services = || tables.values().flat_map(|it| &it.services);
        let mut found = Vec::new();
        for (node, table) in &tables {
            let mut note = |what: String, limit| found.push((format!("{node} {what}"), limit));
            for service in &table.services {
                let backends = service.backends.iter().filter(|it| own.contains(&it.node));
                for backend in backends.filter(|it| it.state == BackendState::Ready) {
                    let id = instance_of(service, backend);
                    let is_it = |it: &Attached| it.serves && it.addr6 == backend.addr6;
                    if !attached.iter().any(is_it) {
                        note(format!("sends to {id:?}, which is not there"), FOLLOWS);
                    } else if !self.were_live.contains(&id) {
                        note(format!("sends to {id:?}, which was never live"), FOLLOWS);
                    }
                }
                let instances = attached.iter().filter(|it| it.id.service == service.name);
                for it in instances.filter(|it| it.is_live && is_missing(service, it)) {
                    note(format!("does not list {:?}", it.id), ADMITS);
                }
            }
            for Attached { id, .. } in attached.iter().filter(|it| it.is_live && it.node == *node) {
                let callees = services().filter(|it| admits(it, id));
                for callee in callees.filter(|it| !may_call(table, id, &it.name)) {
                    note(format!("does not let {id:?} call {}", callee.name), FOLLOWS);
                }
            }
        }
        found
    }
}

fn instance_of(service: &Service, backend: &Backend) -> InstanceId {
    InstanceId {
        service: service.name.clone(),
        instance: backend.instance,
        epoch: backend.epoch,
    }
}

/// Whether a service lacks an instance that serves, or one that its peers call before it serves.
fn is_missing(service: &Service, instance: &Attached) -> bool {
    let is_due = instance.serves || service.is_called_by_replicas();
    let copies = service.backends.iter();
    let mut copies = copies.filter(|it| it.instance == instance.id.instance);
    is_due
        && !copies.any(|it| {
            let is_live = it.state == BackendState::Ready || it.unready;
            // A table may be ahead of the orders, and say that the slot has moved on.
            match it.epoch == instance.id.epoch {
                true if is_live => it.addr6 == instance.addr6 && !(it.unready && instance.serves),
                true => true,
                false => is_live,
            }
        })
}

fn admits(service: &Service, caller: &InstanceId) -> bool {
    let mut callers = service.callers.iter();
    callers.any(|it| it.services.contains(&caller.service))
}

fn may_call(table: &Table, caller: &InstanceId, callee: &str) -> bool {
    let mut services = table.services.iter();
    services.any(|it| it.name == callee && admits(it, caller))
}
