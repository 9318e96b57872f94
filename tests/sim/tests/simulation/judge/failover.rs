//! Checks that a dead host's instances serve on another host of the cluster within 10 s, with or without the leads.
//!
//! The promise holds for instances with `writers: many` and no volume, in a cluster without other faults.

use std::{collections::BTreeMap, net::Ipv6Addr};

use control_model::name::InstanceId;
use netmanager_api::table::{BackendState, Table};

use crate::agent::AgentHost;

/// The deadline, milliseconds.
const FAILOVER: u64 = 10_000;
/// Time after a fault until a cluster counts as healthy, milliseconds.
const RECOVERED: u64 = 3_000;

#[derive(Debug)]
struct Outage {
    since: u64,
    /// The instances that do not serve elsewhere yet, with their old addresses.
    instances: BTreeMap<InstanceId, Ipv6Addr>,
    /// True if no lead has answered since.
    is_offline: bool,
}

#[derive(Debug, Default)]
pub(crate) struct FailoverChecker {
    /// By cluster.
    outages: BTreeMap<usize, Outage>,
    last_fault: BTreeMap<usize, u64>,
    /// The instances that failed over in time, and those of them without leads.
    pub(crate) counts: (u64, u64),
}

impl FailoverChecker {
    /// Records an event in a cluster, before it happens. `dying` is the worker that loses its power.
    pub(crate) fn event(&mut self, now: u64, agent: &AgentHost, dying: Option<usize>) {
        self.outages.remove(&agent.cluster);
        let last = self.last_fault.insert(agent.cluster, now).unwrap_or(0);
        let Some(worker) = dying.filter(|_| now >= last + RECOVERED && agent.is_whole()) else {
            return;
        };
        let attached = agent.workers[worker].machine.plant.attached().into_iter();
        let movable = attached.filter(|it| it.serves && it.is_movable);
        let outage = Outage {
            since: now,
            instances: movable.map(|it| (it.id, it.addr6)).collect(),
            is_offline: true,
        };
        self.outages.insert(agent.cluster, outage);
    }

    pub(super) fn look(&mut self, now: u64, agents: &[AgentHost]) -> Result<(), String> {
        for (cluster, outage) in &mut self.outages {
            let agent = &agents[*cluster];
            let own = &agent.machine.plant;
            // After a new contact with the leads, stops come before starts.
            if own.owes_stops(|id| agent.plants().any(|it| it.runs(id))) {
                outage.instances.clear();
            }
            outage.is_offline &= !own.has_leads();
            outage.instances.retain(|id, old| {
                let has_moved = own.is_live(id) && has_moved(agent, id, *old);
                self.counts.0 += u64::from(has_moved);
                self.counts.1 += u64::from(has_moved && outage.is_offline);
                own.is_live(id) && !has_moved
            });
            if let Some(id) = outage.instances.keys().next()
                && now > outage.since + FAILOVER
            {
                let since = outage.since;
                return Err(format!(
                    "{id:?} takes no traffic elsewhere, and its host died at {since}"
                ));
            }
        }
        Ok(())
    }
}

/// True if the instance serves at a new address, and the cluster's tables send its traffic there.
fn has_moved(agent: &AgentHost, id: &InstanceId, old: Ipv6Addr) -> bool {
    let mut attached = agent.plants().flat_map(|it| it.attached());
    let Some(new) = attached.find(|it| it.id == *id && it.serves) else {
        return false;
    };
    let is_current = |table: &Table| {
        let mut services = table.services.iter().filter(|it| it.name == id.service);
        services.all(|service| {
            let backends = || service.backends.iter();
            backends().all(|it| it.addr6 != old)
                && backends().any(|it| it.addr6 == new.addr6 && it.state == BackendState::Ready)
        })
    };
    let mut tables = agent.plants().flat_map(|it| it.connected_tables());
    tables.all(|(_, table)| is_current(&table))
}
