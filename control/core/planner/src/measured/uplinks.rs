//! Learns the capacity of each cluster's uplink, in each direction, from the traffic that fills it.
//!
//! A rate is only a lower bound, unless it stays level for most of a minute while packets queue or are dropped. Healthy paths
//! give similar signs, which these rules tell apart:
//!
//! | Cause | Differs from a full uplink in that |
//! |---|---|
//! | random loss | there is no queue, and small probes are lost as often as data |
//! | a longer route | the delay does not vary, and the rate is the one from before |
//! | a busy CPU | some probes are quick, and the rate is the one from before |
//! | the peer's uplink | the round trips to other clusters do not rise |

use std::{collections::BTreeMap, ops::Range};

use control_model::{goal::Tier, name::Name, placement::MeasuredUplink, usage::TunnelUsage};
use netmanager_table::queue::{ENDLESS_QUEUE_US, LONG_QUEUE_US, SHORT_QUEUE_US, STANDING_QUEUE_US};

use super::{Inventory, Readings, gauge::rounded};

#[cfg(test)]
mod tests;

/// A minute of samples, of which this many must agree. A service may leave for a longer round trip after 45 s, and
/// the capacity must be known by then.
const WINDOW: usize = 12;
const MOST: usize = 8;
/// The samples in a row that show a state to have ended.
const RUN: usize = 3;
/// Below the thinnest lines, and above Weft's own probes.
const MIN_BPS: u64 = 100_000;
/// A queue holds half a full packet at least.
const MIN_QUEUE_BITS: u64 = 6_000;
/// BBR holds a short queue, and both it and the rate are constant. A slightly longer route would look the same to a new
/// stream of constant rate, until the node has measured it without traffic. Such a capacity moves nothing.
const PACED_QUEUE_US: Range<u64> = 8_000..60_000;
/// A capacity outlasts the night, so that a service does not return for the next day's peak.
const MEMORY_MS: u64 = 25 * 3_600_000;

#[derive(Debug, Default)]
pub(super) struct UplinkGauges(BTreeMap<Name, [UplinkGauge; 2]>);

/// One interval in one direction; rates in bits per second.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    /// As the senders count it, and as the receivers do.
    offered: u64,
    delivered: u64,
    /// Delivered in the other direction.
    reverse: u64,
    /// The least on the paths to all peers.
    queue_us: u64,
    /// The lost probes on the busiest path.
    loss_percent: u64,
    /// True if this end of that path is more likely its bottleneck than the other.
    is_suspect: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fill {
    /// It runs at its capacity, as it does for one polite download.
    Saturated,
    Overfilled,
}

#[derive(Debug, Default)]
struct UplinkGauge {
    /// Newest last.
    samples: [Sample; WINDOW],
    /// The last rate that passed without a queue.
    clear_bps: u64,
    figure: MeasuredUplink,
    /// Log time at which it was last saturated; that of the first step for an earlier leader's figure.
    filled_ms: Option<u64>,
    /// The steps for which it still counts as full.
    full_for: usize,
}

fn sorted(values: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut values = Vec::from_iter(values);
    values.sort_unstable();
    values
}

impl UplinkGauge {
    fn push(&mut self, sample: Sample, direction: usize, stated_bps: Option<u64>, now_ms: u64) {
        self.samples.rotate_left(1);
        self.samples[WINDOW - 1] = sample;
        let latest = self.samples.iter().rev().take(RUN);
        let rates = sorted(latest.clone().map(|it| it.delivered));
        let (least, most) = (rates[0], rates[RUN - 1]);
        if latest
            .clone()
            .all(|it| it.queue_us < u64::from(SHORT_QUEUE_US))
        {
            self.clear_bps = least;
        }
        let age_ms = now_ms.saturating_sub(*self.filled_ms.get_or_insert(now_ms));
        let capacity_bps = &mut self.figure.capacity_bps;
        capacity_bps.take_if(|it| age_ms >= MEMORY_MS || least > *it + *it / 5);

        // The window still shows an uplink as it was before its traffic fell or its capacity rose.
        let is_current = |bps: u64| most >= bps - bps / 4 && least <= bps + bps / 5;
        let fill = self.fill(direction).filter(|(_, bps)| is_current(*bps));
        if let Some((_, bps)) = fill {
            let kept = self
                .figure
                .capacity_bps
                .filter(|it| it.abs_diff(bps) <= it / 10);
            self.figure.capacity_bps = kept.or(Some(rounded(bps)));
            self.filled_ms = Some(now_ms);
        }
        let exceeds_stated = stated_bps.is_some_and(|stated| {
            most > stated
                && self
                    .samples
                    .iter()
                    .filter(|it| it.delivered > stated)
                    .count()
                    >= MOST
        });
        let is_overfilled = exceeds_stated || matches!(fill, Some((Fill::Overfilled, _)));
        self.full_for = match is_overfilled {
            true => RUN,
            false => self.full_for.saturating_sub(1),
        };
        self.figure.is_full = self.full_for > 0;
    }

    /// The state of the last minute and its rate, if the uplink was the bottleneck.
    fn fill(&self, direction: usize) -> Option<(Fill, u64)> {
        let suspect = self.samples.iter().filter(|it| it.is_suspect);
        if suspect.count() < MOST {
            return None;
        }
        let all = |of: fn(&Sample) -> u64| sorted(self.samples.iter().map(of));
        let (delivered, offered) = (all(|it| it.delivered), all(|it| it.offered));
        let (bps, reverse) = (delivered[WINDOW / 2], all(|it| it.reverse)[WINDOW / 2]);
        let is_level = delivered[WINDOW - MOST] >= delivered[WINDOW - 2] / 10 * 7;
        // Acknowledgements share the fate of their data, but fill nothing.
        if bps < MIN_BPS || !is_level || bps < reverse / 8 {
            return None;
        }
        let queues = all(|it| it.queue_us);
        let queue_us = queues[WINDOW - MOST];
        let has_queue = |least_us: u32| {
            queue_us >= u64::from(least_us)
                && bps.saturating_mul(queue_us) >= MIN_QUEUE_BITS * 1_000_000
        };

        // The two ends count at different moments. A step misleads the sums, and noise the medians.
        let lost = |offered: u64, delivered: u64| {
            offered.saturating_sub(delivered) / (offered / 100).max(1)
        };
        let dropped =
            lost(offered[WINDOW / 2], bps).min(lost(offered.iter().sum(), delivered.iter().sum()));
        let probes = all(|it| it.loss_percent)[WINDOW - MOST..]
            .iter()
            .sum::<u64>()
            / MOST as u64;
        if dropped >= 4 && has_queue(SHORT_QUEUE_US) || dropped >= 10 && dropped > 2 * probes {
            return Some((Fill::Overfilled, bps));
        }

        // A round trip does not tell in which direction it waited. Few lines are thinner inbound than outbound.
        let is_heavier = [bps >= reverse / 2, bps / 4 >= reverse][direction];
        let raised = &queues[queues.partition_point(|it| *it < queue_us / 2)..];
        let spread_us = raised[raised.len() - 2] - raised[1];
        let varies = spread_us >= 4_000.max(queue_us / 32);
        let is_new = bps.abs_diff(self.clear_bps) > self.clear_bps / 5;
        if is_heavier
            && (has_queue(ENDLESS_QUEUE_US) || has_queue(LONG_QUEUE_US) && varies && is_new)
        {
            return Some((Fill::Overfilled, bps));
        }
        let is_paced = PACED_QUEUE_US.contains(&queue_us)
            && has_queue(0)
            && spread_us <= queue_us / 3
            && delivered[WINDOW - MOST] >= delivered[WINDOW - 2] / 20 * 19;
        let has_risen = is_new && bps > self.clear_bps;
        let is_saturated =
            is_heavier && has_risen && (is_paced || has_queue(STANDING_QUEUE_US) && varies);
        is_saturated.then_some((Fill::Saturated, bps))
    }
}

/// One cluster's tunnels in one interval.
struct End<'a> {
    rows: &'a BTreeMap<Name, TunnelUsage>,
    /// By direction, without [`Sample::is_suspect`].
    samples: [Sample; 2],
    /// The number of peers with a known queue.
    probed: usize,
    /// By direction: the peer with the most traffic, and the capacity that is stated or learnt.
    busiest: [Option<&'a TunnelUsage>; 2],
    known_bps: [Option<u64>; 2],
    tier: Tier,
}

/// An end's part in the queue of a path, by its round trips to other peers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    AllRise,
    Unknown,
    OthersClear,
}

impl End<'_> {
    fn evidence(&self, peer: &Name) -> Evidence {
        match self.rows.get(peer).and_then(|it| it.queue_us) {
            Some(us @ SHORT_QUEUE_US..) if self.samples[0].queue_us < u64::from(us / 4) => {
                Evidence::OthersClear
            }
            Some(SHORT_QUEUE_US..) if self.probed > 1 => Evidence::AllRise,
            _ => Evidence::Unknown,
        }
    }

    /// The end with the smaller rank is taken for the bottleneck. Without evidence, that is the one near a known
    /// capacity, then the one further from the cloud, then the sender.
    fn rank(&self, peer: &Name, direction: usize) -> impl Ord + use<> {
        let known = self.known_bps[direction];
        let headroom = known.map_or(1, |it| {
            if it / 2 <= self.samples[direction].delivered {
                0
            } else {
                2
            }
        });
        (
            self.evidence(peer),
            headroom,
            std::cmp::Reverse(self.tier),
            direction,
        )
    }
}

impl UplinkGauges {
    pub(super) fn resume(figures: &BTreeMap<Name, [MeasuredUplink; 2]>) -> Self {
        // A new leader keeps its predecessor's verdict until it has its own.
        let gauge = |figure: MeasuredUplink| UplinkGauge {
            full_for: WINDOW * usize::from(figure.is_full),
            figure,
            ..UplinkGauge::default()
        };
        Self(
            figures
                .iter()
                .map(|(name, it)| (name.clone(), it.map(gauge)))
                .collect(),
        )
    }

    /// Only the traffic that both ends report counts.
    fn end<'a>(
        &self,
        name: &Name,
        inventory: &Inventory,
        readings: &'a Readings,
    ) -> Option<End<'a>> {
        let (rows, (tier, stated)) = (readings.tunnels.get(name)?, inventory.uplinks.get(name)?);
        let (mut sent, mut received) = ([0; 2], [0; 2]);
        for (peer, own) in rows {
            if let Some(far) = readings.tunnels.get(peer).and_then(|it| it.get(name)) {
                sent = [sent[0] + 8 * own.bytes_s[0], sent[1] + 8 * far.bytes_s[0]];
                received = [
                    received[0] + 8 * far.bytes_s[1],
                    received[1] + 8 * own.bytes_s[1],
                ];
            }
        }
        let queues = rows.values().filter_map(|it| it.queue_us);
        let busiest = [0, 1].map(|direction| rows.values().max_by_key(|it| it.bytes_s[direction]));
        let learnt = |direction: usize| self.0.get(name)?[direction].figure.capacity_bps;
        Some(End {
            samples: [0, 1].map(|direction| Sample {
                offered: sent[direction],
                delivered: received[direction],
                reverse: received[1 - direction],
                queue_us: queues.clone().min().unwrap_or(0).into(),
                loss_percent: busiest[direction].map_or(0, |it| it.loss_percent.into()),
                is_suspect: false,
            }),
            probed: queues.count(),
            known_bps: [0, 1].map(|direction| learnt(direction).or(*stated)),
            tier: *tier,
            busiest,
            rows,
        })
    }

    /// Takes time linear in the busy pairs of clusters.
    pub(super) fn step(
        &mut self,
        inventory: &Inventory,
        readings: &Readings,
    ) -> BTreeMap<Name, [MeasuredUplink; 2]> {
        let names = readings.tunnels.keys();
        let ends = BTreeMap::from_iter(
            names.filter_map(|it| Some((it, self.end(it, inventory, readings)?))),
        );
        for name in ends.keys() {
            self.0.entry((*name).clone()).or_default();
        }
        let sample = |name: &Name, direction: usize| {
            let own = ends.get(name)?;
            let peer = &own.busiest[direction]?.cluster;
            let is_suspect = own.evidence(peer) != Evidence::OthersClear
                && ends
                    .get(peer)
                    .is_some_and(|far| own.rank(peer, direction) < far.rank(name, 1 - direction));
            Some(Sample {
                is_suspect,
                ..own.samples[direction]
            })
        };
        let mut figures = BTreeMap::new();
        self.0.retain(|name, gauges| {
            let Some((_, stated)) = inventory.uplinks.get(name) else {
                return false;
            };
            for (direction, gauge) in gauges.iter_mut().enumerate() {
                gauge.push(
                    sample(name, direction).unwrap_or_default(),
                    direction,
                    *stated,
                    inventory.now_ms,
                );
            }
            let both = gauges.each_ref().map(|it| it.figure);
            if both != [MeasuredUplink::default(); 2] {
                figures.insert(name.clone(), both);
            }
            figures.contains_key(name)
                || gauges
                    .iter()
                    .flat_map(|it| &it.samples)
                    .any(|it| it.offered > 0)
        });
        figures
    }
}
