//! One search for dead flows. It blocks.

use std::{collections::BTreeMap, path::Path, thread::sleep, time::Duration};

use ebpf_common::{
    addr::NODE_ENDPOINT,
    layout::{ACCOUNT_TCP, FLOW_ESTABLISHED, FLOW_FIN_BACKEND, Flow, FlowKey},
};

use super::{
    Clients, Usage, nat,
    silence::Silence,
    sockets::{self, Connections, ends},
};
use crate::{
    clock::monotonic,
    datapath::{DatapathError, FlowSource, FlowTable},
    janitor::{account_of, idle},
    listeners::{HOST_PROC, find_pods},
    tickle::{self, TickleError},
};

/// An entry notes a packet only if its time is a second old, so the answer of a younger flow would not show.
const MIN_IDLE: Duration = Duration::from_millis(1_200);
/// The waits after the challenges. The first is beyond Linux's `tcp_invalid_ratelimit`.
const ANSWER_TIMEOUTS: [Duration; 2] = [Duration::from_millis(550), Duration::from_millis(100)];
/// Frequent rounds over more pods than this pass over those with fewer idle connections: each list walks the kernel's table of all sockets.
const FEW: usize = 16;
/// The time for which a client that no list shows may be silent while there is room, as a paused sandbox is.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(300);
/// The use of a quota or of the table from which silent clients give way at once. So do visitors that leave a FIN
/// unanswered, if such connections alone take that much or the table is nearly full.
const CROWDED_PERCENT: u64 = 25;
const FULL_PERCENT: u64 = 75;

type Flows = Vec<(FlowKey, Flow)>;

pub(super) struct Round {
    pub(super) table: FlowTable,
    pub(super) clients: Clients,
    pub(super) usage: Usage,
    pub(super) silences: [Silence; 2],
    /// Forward and inbound entries. A flow whose entry has changed since is alive.
    pub(super) dead: Flows,
    pub(super) has_found: bool,
}

impl Round {
    pub(super) fn run(&mut self) -> Result<(), TickleError> {
        let (mut unlisted, mut unknown) = (Flows::new(), Flows::new());
        let (mut accounts, mut closed) = (self.idle_flows()?, Connections::new());
        let [fins, challenges] = &mut self.silences;
        fins.begin_round(monotonic());
        challenges.begin_round(monotonic());
        for (account, mut flows) in accounts.extract_if(.., |it, _| it.1 != ACCOUNT_TCP) {
            // Replies show only in the reverse entry.
            flows.retain(|(key, flow)| {
                let reverse = self.table.get(&self.clients.reverse_key(key, flow));
                reverse.is_ok_and(|it| it.is_none_or(|it| is_exchange(flow.born_s, &it)))
            });
            let excess = excess(&self.usage, account);
            self.dead.extend(oldest_exchanges(flows, excess));
        }
        let is_hurried = self.usage.is_short() && accounts.len() > FEW;
        accounts.retain(|_, flows| !is_hurried || flows.len() >= FEW);
        let address = |number| Some(self.clients.endpoints.get(&number)?.addr6.to_bits().into());
        let pods = accounts.keys().filter(|it| it.0 != NODE_ENDPOINT);
        let folders = find_pods(
            Path::new(HOST_PROC),
            pods.filter_map(|it| address(it.0)).collect(),
        );
        for ((number, _), flows) in accounts {
            let listed = if number == NODE_ENDPOINT {
                let closing = flows.iter().filter(|it| it.1.flags & FLOW_FIN_BACKEND != 0);
                let room = u64::from(self.usage.connections);
                if closing.clone().count() as u64 * 100 >= room * CROWDED_PERCENT
                    || self.usage.table_percent() >= FULL_PERCENT
                {
                    closed.extend(closing.map(|it| ends(&it.0)));
                }
                let translated = nat::list(&closed, fins);
                translated.and_then(|it| Ok(&it | &sockets::own()?))
            } else if !self.clients.endpoints.contains_key(&number) {
                Ok(Connections::new())
            } else if let Some(folder) = address(number).and_then(|it| folders.get(&it)) {
                sockets::read(folder)
            } else {
                sockets::enter(
                    self.clients
                        .namespaces
                        .get(&number)
                        .map_or("", String::as_str),
                )
            };
            match listed {
                Ok(all) => {
                    unlisted.extend(flows.into_iter().filter(|it| !all.contains(&ends(&it.0))))
                }
                Err(error) => {
                    tracing::debug!(%error, endpoint = number, "failed to list the connections");
                    unknown.extend(flows);
                }
            }
        }
        // Without a list, only a reset is proof.
        tickle::provoke(&unknown, self.clients.endpoints.values(), tickle::challenge)?;
        for timeout in ANSWER_TIMEOUTS {
            if unlisted.iter().any(|it| it.1.flags & FLOW_ESTABLISHED != 0) {
                tickle::provoke(
                    &unlisted,
                    self.clients.endpoints.values(),
                    tickle::challenge,
                )?;
                sleep(timeout);
            }
            unlisted
                .retain(|(key, flow)| self.table.forward(key).is_ok_and(|it| it == Some(*flow)));
        }
        let is_crowded = self.usage.table_percent() >= CROWDED_PERCENT;
        self.dead.extend(unlisted.into_iter().filter(|(key, flow)| {
            is_crowded
                || self.usage.quota_percent((key.endpoint, ACCOUNT_TCP)) >= CROWDED_PERCENT
                || flow.flags & FLOW_ESTABLISHED == 0
                || has_timed_out(flow, challenges.note(ends(key)), monotonic())
        }));
        self.has_found = self.dead.len() >= FEW || !closed.is_empty();
        Ok(())
    }

    /// The idle flows by account: all connections, and the datagrams of accounts with an excess.
    fn idle_flows(&mut self) -> Result<BTreeMap<(u32, usize), Flows>, DatapathError> {
        let (mut found, now) = (BTreeMap::<_, Flows>::new(), monotonic());
        let is_wanted = |it: &(u32, usize)| it.1 == ACCOUNT_TCP || excess(&self.usage, *it) > 0;
        let mut is_last = !self.usage.flows.keys().any(is_wanted);
        while !is_last {
            let page = self.table.next_page()?;
            is_last = page.is_last;
            for (key, flow) in page.flows {
                if let Some(account) = account_of(&key, &flow).filter(is_wanted)
                    && let Some(flow) = self.table.forward(&key)?
                    && idle(&flow, now) >= MIN_IDLE
                {
                    found.entry(account).or_default().push((key, flow));
                }
            }
        }
        Ok(found)
    }
}

/// True if a client has left the challenges of all rounds unanswered for long, and has sent nothing between them either.
fn has_timed_out(flow: &Flow, unanswered: Duration, now: Duration) -> bool {
    unanswered.min(idle(flow, now)) >= SILENCE_TIMEOUT
}

/// An account's flows above half of its limit.
fn excess(usage: &Usage, account: (u32, usize)) -> usize {
    let used = usage.flows.get(&account).copied().unwrap_or(0);
    match usage.limit(account) {
        0 => 0,
        limit => used.saturating_sub(limit / 2) as usize,
    }
}

/// True if an entry had no packet after its flow's first seconds, as that of a DNS query.
fn is_exchange(born_s: u32, entry: &Flow) -> bool {
    Duration::from_nanos(entry.last_seen_ns).as_secs() <= u64::from(born_s) + 1
}

fn oldest_exchanges(mut flows: Flows, count: usize) -> Flows {
    flows.retain(|(_, it)| is_exchange(it.born_s, it));
    flows.sort_by_key(|(_, it)| it.last_seen_ns);
    flows.truncate(count);
    flows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_between_two_unanswered_rounds_keeps_a_connection() {
        let seconds = Duration::from_secs;
        for (last_s, unanswered_s, want) in [(0, 600, true), (900, 600, false), (0, 30, false)] {
            let flow = Flow {
                last_seen_ns: last_s * 1_000_000_000,
                ..Flow::default()
            };
            let found = has_timed_out(&flow, seconds(unanswered_s), seconds(1_000));
            assert_eq!(found, want, "{last_s} {unanswered_s}");
        }
    }

    #[test]
    fn the_oldest_single_exchanges_give_way_and_no_session_does() {
        let flow = |(born_s, last_s): (u32, u64)| {
            let flow = Flow {
                born_s,
                last_seen_ns: last_s * 1_000_000_000,
                ..Flow::default()
            };
            (FlowKey::default(), flow)
        };
        let flows = [(9, 9), (1, 4), (7, 7), (5, 6)].map(flow);
        assert_eq!(
            oldest_exchanges(flows.into(), 2),
            [(5, 6), (7, 7)].map(flow)
        );
    }
}
