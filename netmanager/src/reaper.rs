//! Removes the flows of clients that have vanished without a packet, before they fill a quota or the table.
//!
//! A connection is dead if its client's network namespace lists neither a socket nor a NAT entry for it, and the client
//! then leaves [challenges](crate::tickle::challenge) unanswered: for minutes, or twice if the room is needed. Neither is proof
//! alone: a sandbox with its own kernel has sockets that no list shows, and a firewall may drop the answer. A client that
//! answers with a reset ends the flow itself.
//!
//! Datagrams have no end to prove. Above half of a quota, the oldest flows that were a single exchange give way.

use std::{
    collections::BTreeMap,
    thread::{self, JoinHandle},
    time::Duration,
};

use ebpf_common::{
    addr::NODE_ENDPOINT,
    layout::{ACCOUNT_TCP, Endpoint, FLOW_HAIRPIN, FLOW_REVERSE, Flow, FlowKey},
};
use netmanager_api::causes::chain;

use self::{round::Round, silence::Silence};
use crate::{clock::monotonic, datapath::FlowTable, janitor::account_of, quota::Counts};

mod nat;
mod round;
mod silence;
mod sockets;

/// The growth in flows that starts a round at once, if room is short.
const GROWTH: u64 = 512;

/// The node's connections, or its other flows, and their limits.
#[derive(Clone, Debug)]
pub(crate) struct Usage {
    pub(crate) flows: Counts,
    /// Connections per pod; 0 is unlimited.
    pub(crate) quota: u32,
    /// Connections per node.
    pub(crate) connections: u32,
}

impl Usage {
    fn total(&self) -> u64 {
        self.flows.values().sum()
    }

    /// An account's limit; 0 is unlimited.
    fn limit(&self, (number, kind): (u32, usize)) -> u64 {
        let endpoint = Endpoint {
            quota: if number == NODE_ENDPOINT {
                0
            } else {
                self.quota
            },
            ..Endpoint::default()
        };
        endpoint.quota_of(kind).into()
    }

    fn table_percent(&self) -> u64 {
        let tcp = self.flows.iter().filter(|(it, _)| it.1 == ACCOUNT_TCP);
        tcp.map(|(_, used)| used * 100).sum::<u64>() / u64::from(self.connections.max(1))
    }

    fn quota_percent(&self, account: (u32, usize)) -> u64 {
        let used = self.flows.get(&account).copied().unwrap_or(0);
        (used * 100).checked_div(self.limit(account)).unwrap_or(0)
    }

    /// The use of the fullest quota or table.
    fn percent(&self) -> u64 {
        let each = self.flows.keys().map(|it| self.quota_percent(*it));
        each.fold(self.table_percent(), u64::max)
    }

    fn is_short(&self) -> bool {
        self.percent() >= 10
    }
}

/// The node's endpoints, by number.
#[derive(Debug)]
pub(crate) struct Clients {
    pub(crate) endpoints: BTreeMap<u32, Endpoint>,
    /// Paths of the pods' network namespaces.
    pub(crate) namespaces: BTreeMap<u32, String>,
}

impl Clients {
    fn reverse_key(&self, key: &FlowKey, flow: &Flow) -> FlowKey {
        let node = self.endpoints.get(&NODE_ENDPOINT);
        let (dst, endpoint) = match node.filter(|_| flow.flags & FLOW_HAIRPIN != 0) {
            Some(node) if key.src.is_v4() => (node.addr4, NODE_ENDPOINT),
            Some(node) => (node.addr6, NODE_ENDPOINT),
            None => (key.src, key.endpoint),
        };
        FlowKey {
            src: flow.addr,
            dst,
            sport_be: flow.port_be,
            dport_be: flow.client_port_be,
            endpoint,
            direction: FLOW_REVERSE,
            ..*key
        }
    }
}

/// Runs one round at a time over one table, on a thread of its own.
#[derive(Default)]
pub(crate) struct Reaper {
    running: Option<JoinHandle<Round>>,
    /// The unanswered FINs and challenges.
    silences: [Silence; 2],
    /// The start of the last round, on the kernel's monotonic clock.
    started: Duration,
    /// The fewest flows since then.
    fewest: u64,
    /// True if the last round found flows without a client.
    has_found: bool,
}

impl Reaper {
    /// Rounds follow each other while flows pile up, and are rare while there is room.
    pub(crate) fn is_due(&mut self, usage: &Usage, now: Duration) -> bool {
        self.fewest = self.fewest.min(usage.total());
        let is_piling = self.has_found || usage.total() >= self.fewest + GROWTH;
        let pause_s = match usage.percent() {
            _ if is_piling && usage.is_short() => 0,
            75.. => 3,
            _ if usage.is_short() => 30,
            _ => 600,
        };
        self.running.is_none()
            && usage.total() > 0
            && now >= self.started + Duration::from_secs(pause_s)
    }

    pub(crate) fn start(&mut self, table: FlowTable, clients: Clients, usage: Usage) {
        (self.started, self.fewest) = (monotonic(), usage.total());
        let mut round = Round {
            table,
            clients,
            usage,
            silences: std::mem::take(&mut self.silences),
            dead: Vec::new(),
            has_found: false,
        };
        let spawned = thread::Builder::new().spawn(move || {
            if let Err(error) = round.run() {
                tracing::warn!(error = chain(&error), "failed to look for dead connections");
            }
            round
        });
        self.running = spawned
            .inspect_err(|error| tracing::warn!(%error, "failed to start a thread"))
            .ok();
    }

    /// Removes the dead flows of a finished round, and counts them. The caller's thread does so, because the
    /// [ledger](crate::quota) would write off a second time what vanishes during a walk.
    pub(crate) fn remove_dead(&mut self) -> Counts {
        let mut removed = Counts::new();
        let finished = self.running.take_if(|it| it.is_finished());
        let Some(mut round) = finished.and_then(|it| it.join().ok()) else {
            return removed;
        };
        for (key, flow) in &round.dead {
            let reverse_key = round.clients.reverse_key(key, flow);
            match (
                round.table.forget([key, &reverse_key], flow),
                account_of(key, flow),
            ) {
                (Ok(true), Some(account)) => *removed.entry(account).or_default() += 1,
                (Ok(_), _) => {}
                (Err(error), _) => {
                    tracing::warn!(error = chain(&error), "failed to remove a dead flow");
                    break;
                }
            }
        }
        (self.silences, self.has_found) = (round.silences, round.has_found);
        removed
    }
}

#[cfg(test)]
mod tests {
    use ebpf_common::layout::ACCOUNT_INBOUND;

    use super::*;

    #[test]
    fn a_round_is_due_the_sooner_the_less_room_is_left() {
        let (pod, node) = ((2, ACCOUNT_TCP), (NODE_ENDPOINT, ACCOUNT_TCP));
        for (account, before, used, pause_s) in [
            (pod, 0, 1_000, 600),
            (pod, 1_000, 2_000, 0),
            (pod, 2_000, 2_000, 30),
            (pod, 16_384, 16_384, 3),
            ((2, ACCOUNT_INBOUND), 0, 1_000, 0),
            (node, 1_000, 2_000, 600),
            (node, 6_000, 7_000, 0),
        ] {
            let usage = Usage {
                flows: [(account, used)].into(),
                quota: 16_384,
                connections: 65_536,
            };
            let mut reaper = Reaper {
                fewest: before,
                ..Reaper::default()
            };
            let due = (0..1_000).find(|it| reaper.is_due(&usage, Duration::from_secs(*it)));
            assert_eq!(due, Some(pause_s), "{usage:?}");
        }
    }
}
