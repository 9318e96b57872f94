//! The rates and queues of the tunnels to other clusters, from which the leader learns the capacity of uplinks.
//!
//! A queue on one path may be at either end. So a few peers in third clusters are probed meanwhile: if their round trips
//! rise too, it is at this end. Pure: one call per reading.

use std::{collections::BTreeMap, time::Duration};

use netmanager_api::{stream::TunnelTraffic, table::queue::SHORT_QUEUE_US};

use super::destinations::WINDOW;

/// The least traffic of a busy tunnel, in both directions together; quick probes take two thirds of it.
const BUSY_BYTES_S: u64 = 4_000;
/// The number of other peers that are probed for comparison.
const COMPARED: usize = 2;
/// A compared peer may be an idle site on a metered line. Beyond a burst of five minutes, comparisons take a thirtieth
/// of the time, or under 1 MB a day.
const COMPARISON_COST: Duration = Duration::from_secs(150);
const COMPARISON_BURST: Duration = Duration::from_secs(60 * 150);
/// The replies that show the round trip of a path without traffic.
const IDLE_REPLIES: usize = 3;

/// One peer's tunnel.
#[derive(Debug)]
pub(crate) struct TunnelCounters {
    pub(crate) cluster: String,
    /// Sent and received.
    pub(crate) bytes: [u64; 2],
}

#[derive(Debug, Default)]
pub(crate) struct TunnelMeter {
    last: Option<(Duration, BTreeMap<u32, TunnelCounters>)>,
    /// Each peer's round trip without a queue.
    base_us: BTreeMap<u32, u32>,
    paid_until: Duration,
    /// The peers that are probed for comparison.
    compared: Vec<u32>,
    pub(crate) rows: Vec<TunnelTraffic>,
}

const fn is_busy(bytes_s: [u64; 2]) -> bool {
    bytes_s[0] + bytes_s[1] >= BUSY_BYTES_S
}

impl TunnelMeter {
    /// The peers whose round trips the next reading needs.
    pub(crate) fn probed(&self) -> impl Iterator<Item = u32> {
        let busy = self.rows.iter().filter(|it| is_busy(it.bytes_s));
        busy.map(|it| it.node).chain(self.compared.iter().copied())
    }

    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.last.as_ref().is_none_or(|(at, _)| now >= *at + WINDOW)
    }

    /// Takes the counters of the peers in other clusters, and the round trips since the last reading.
    pub(crate) fn record(
        &mut self,
        counters: BTreeMap<u32, TunnelCounters>,
        replies_us: BTreeMap<u32, Vec<u32>>,
        now: Duration,
    ) {
        let rate = |node: &u32| {
            let (since, before) = self.last.as_ref()?;
            let (before, after) = (before.get(node)?.bytes, counters[node].bytes);
            let ms = now.saturating_sub(*since).as_millis().max(1) as u64;
            Some([0, 1].map(|it| after[it].saturating_sub(before[it]) * 1_000 / ms))
        };
        let rates = counters
            .keys()
            .filter_map(|node| Some((*node, rate(node)?)));
        let rates =
            Vec::from_iter(rates.filter(|(node, it)| is_busy(*it) || self.compared.contains(node)));
        let is_quiet = self.last.as_ref().is_some_and(|it| !it.1.is_empty())
            && !rates.iter().any(|it| is_busy(it.1));

        // A queue that lasts longer than a window leaves it without a reply.
        let mut queues_us = BTreeMap::from_iter(
            self.rows
                .iter()
                .filter_map(|it| Some((it.node, it.queue_us?))),
        );
        for (node, mut replies) in replies_us.into_iter().filter(|it| !it.1.is_empty()) {
            replies.sort_unstable();
            let base_us = self.base_us.entry(node).or_insert(u32::MAX);
            if replies[0] < *base_us || is_quiet && replies.len() >= IDLE_REPLIES {
                *base_us = replies[0];
            }
            // A busy CPU delays some replies, and a standing queue nearly all.
            queues_us.insert(node, replies[replies.len() / 4] - *base_us);
        }
        let rows = rates.into_iter().map(|(node, bytes_s)| TunnelTraffic {
            node,
            bytes_s,
            queue_us: queues_us.get(&node).copied(),
        });
        self.rows = rows.collect();

        let queued = self
            .rows
            .iter()
            .filter(|it| is_busy(it.bytes_s) && it.queue_us >= Some(SHORT_QUEUE_US));
        self.compared.clear();
        if let Some(busiest) = queued.max_by_key(|it| it.bytes_s[0] + it.bytes_s[1])
            && self.paid_until < now + COMPARISON_BURST
        {
            self.paid_until = self.paid_until.max(now) + COMPARISON_COST;
            let third = counters
                .iter()
                .filter(|(_, it)| it.cluster != counters[&busiest.node].cluster);
            let mut third = Vec::from_iter(
                third.filter_map(|(node, _)| Some((*self.base_us.get(node)?, *node))),
            );
            third.sort_unstable();
            self.compared
                .extend(third.iter().take(COMPARED).map(|it| it.1));
        }
        if !counters.is_empty() {
            self.base_us.retain(|node, _| counters.contains_key(node));
        }
        self.last = Some((now, counters));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Peer 1 gets `bytes_s` and replies after `replies_ms`. Peer 2 is in its cluster, and peer 3 in another.
    fn window(meter: &mut TunnelMeter, bytes_s: u64, replies_ms: &[u32]) {
        let last = meter.last.as_ref().map(|(at, it)| (*at, it[&1].bytes[0]));
        let (at, sent) = last.unwrap_or_default();
        let peers = [(1, "a", sent + 5 * bytes_s), (2, "a", 0), (3, "b", 0)];
        let counters = peers.map(|(node, cluster, sent)| {
            let (cluster, bytes) = (cluster.to_owned(), [sent, 0]);
            (node, TunnelCounters { cluster, bytes })
        });
        let replies = [
            (1, replies_ms.iter().map(|it| it * 1_000).collect()),
            (2, vec![1_000]),
            (3, vec![30_000]),
        ];
        meter.record(counters.into(), replies.into(), at + Duration::from_secs(5));
    }

    #[test]
    fn a_queue_is_the_delay_of_most_replies_beyond_that_of_the_quiet_path() {
        let mut meter = TunnelMeter::default();
        for (bytes_s, replies_ms, queue_ms, compared) in [
            (0, &[2, 2, 2][..], None, &[][..]),
            (1_000, &[40, 41, 40], None, &[]),
            (250_000, &[40, 90, 41, 300, 70], Some(1), &[]),
            (250_000, &[140, 150, 160, 170, 180], Some(110), &[3]),
            (250_000, &[], Some(110), &[3]),
            (0, &[40], None, &[]),
        ] {
            window(&mut meter, bytes_s, replies_ms);
            let row = meter.rows.iter().find(|it| it.node == 1);
            let want = queue_ms.map(|it| ([bytes_s, 0], Some(it * 1_000)));
            assert_eq!(
                row.map(|it| (it.bytes_s, it.queue_us)),
                want,
                "{replies_ms:?}"
            );
            assert_eq!(meter.compared, compared, "{replies_ms:?}");
        }
    }

    #[test]
    fn a_day_of_congestion_has_other_peers_probed_for_under_an_hour() {
        let mut meter = TunnelMeter::default();
        window(&mut meter, 0, &[2]);
        let probed = (0..17_280).filter(|_| {
            window(&mut meter, 250_000, &[500]);
            !meter.compared.is_empty()
        });
        assert!((60..720).contains(&probed.count()));
    }
}
