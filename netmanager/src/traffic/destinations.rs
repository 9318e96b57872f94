//! Rates of refused packets by VIP, and of bytes by peer and by direction. Each counter costs a system call, so they are read once per window.

use std::{collections::BTreeMap, time::Duration};

use ebpf_common::{layout::RefusedKey, reason::Reason};
use netmanager_api::stream::{PeerTraffic, RefusedTraffic};

/// Just under five ticks, the interval of the agent's reports.
pub(super) const WINDOW: Duration = Duration::from_millis(4_500);

/// Reasons for which a healthy node drops a few packets, and the rate from which they are reported.
const ROUTINE: [Reason; 12] = [
    Reason::NotAdmitted,
    Reason::NotMesh,
    Reason::BackendGone,
    Reason::NoFlow,
    Reason::NoEndpoint,
    Reason::TunnelSource,
    Reason::TunnelDestination,
    Reason::HopLimit,
    Reason::TooBig,
    Reason::Held,
    Reason::BackendStarting,
    Reason::Ipv4Only,
];
const ROUTINE_MILLI_PACKETS_S: u64 = 20_000;

#[derive(Debug, Default)]
pub(crate) struct DestinationTotals {
    /// Packets, with those that belong to no VIP.
    pub(crate) drops: BTreeMap<Reason, u64>,
    /// True if a peer's call keeps being refused, which counts at any rate.
    pub(crate) has_unadmitted: bool,
    /// Packets. An entry starts from zero, and may outlive its VIP and count on for the next one with that counter.
    pub(crate) refused: BTreeMap<RefusedKey, u64>,
    /// Service numbers by VIP counter.
    pub(crate) services: BTreeMap<u32, u32>,
    /// Bytes of the remote backends of services in use, by node number and backend index. An entry starts from any total.
    pub(crate) backends: BTreeMap<(u32, u32), u64>,
    /// Bytes to the VIPs in use and back, by service number and VIP counter. An entry starts from any total.
    pub(crate) vips: BTreeMap<(u32, u32), [u64; 2]>,
}

#[derive(Debug, Default)]
pub(crate) struct DestinationMeter {
    last: Option<(Duration, DestinationTotals)>,
    pub(crate) refused: Vec<RefusedTraffic>,
    pub(crate) drops: BTreeMap<String, u64>,
    pub(crate) peers: Vec<PeerTraffic>,
    pub(crate) directions: BTreeMap<u32, [u64; 2]>,
}

impl DestinationMeter {
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.last.as_ref().is_none_or(|(at, _)| now >= *at + WINDOW)
    }

    pub(crate) fn record(&mut self, totals: DestinationTotals, now: Duration) {
        if let Some((since, before)) = &self.last {
            let seconds = now.saturating_sub(*since).as_secs_f64();
            let per_second = |amount: u64| (amount as f64 / seconds).round() as u64;
            let refused = totals.refused.iter().filter_map(|(key, total)| {
                let packets = total.saturating_sub(before.refused.get(key).copied().unwrap_or(0));
                let reason = Reason::ALL.get(key.reason as usize)?;
                let service = *totals.services.get(&key.counter)?;
                (packets > 0).then(|| RefusedTraffic {
                    service,
                    reason: reason.name().to_owned(),
                    milli_packets_s: per_second(packets.saturating_mul(1_000)),
                })
            });
            self.refused = refused.collect();
            let drops = totals.drops.iter().filter_map(|(reason, total)| {
                let packets = total.saturating_sub(*before.drops.get(reason)?);
                let rate = per_second(packets.saturating_mul(1_000));
                let lasts = *reason == Reason::NotAdmitted && totals.has_unadmitted;
                let usual = u64::from(ROUTINE.contains(reason) && !lasts) * ROUTINE_MILLI_PACKETS_S;
                (rate > usual).then(|| (reason.name().to_owned(), rate))
            });
            self.drops = drops.collect();
            let mut by_node = BTreeMap::<u32, u64>::new();
            for (key, total) in &totals.backends {
                if let Some(earlier) = before.backends.get(key).filter(|it| *it < total) {
                    *by_node.entry(key.0).or_default() += total - earlier;
                }
            }
            let peers = by_node.into_iter().map(|(node, bytes)| PeerTraffic {
                node,
                bytes_s: per_second(bytes),
            });
            self.peers = peers.collect();
            self.directions.clear();
            for (key, total) in &totals.vips {
                if let Some(earlier) = before.vips.get(key).filter(|it| *it != total) {
                    let sum = self.directions.entry(key.0).or_default();
                    *sum = [0, 1]
                        .map(|it| sum[it] + per_second(total[it].saturating_sub(earlier[it])));
                }
            }
        }
        self.last = Some((now, totals));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a total of refused packets, and of bytes for backends on node 7.
    fn record(meter: &mut DestinationMeter, second: u64, packets: u64, bytes: &[u64]) {
        let key = RefusedKey {
            counter: 3,
            reason: Reason::NotLinked as u32,
        };
        let totals = DestinationTotals {
            drops: [(Reason::FlowQuota, packets), (Reason::NotMesh, packets)].into(),
            has_unadmitted: false,
            refused: [(key, packets)].into(),
            services: [(3, 5)].into(),
            backends: (0..)
                .zip(bytes)
                .map(|(index, it)| ((7, index), *it))
                .collect(),
            vips: [((5, 3), [packets * 10, packets * 100])].into(),
        };
        meter.record(totals, Duration::from_secs(second));
    }

    #[test]
    fn routine_drops_are_reported_only_if_they_are_many() {
        let mut meter = DestinationMeter::default();
        record(&mut meter, 10, 900, &[]);
        record(&mut meter, 15, 901, &[]);
        assert_eq!(meter.drops, [("flow_quota".to_owned(), 200)].into());
        record(&mut meter, 20, 1_901, &[]);
        assert_eq!(meter.drops["not_mesh"], 200_000);
    }

    #[test]
    fn a_vip_does_not_inherit_the_refusals_of_its_counter() {
        let mut meter = DestinationMeter::default();
        record(&mut meter, 10, 900, &[]);
        meter.last.as_mut().unwrap().1.services.clear();
        record(&mut meter, 15, 900, &[]);
        assert_eq!(meter.refused, []);
    }

    #[test]
    fn only_the_rise_of_a_counter_is_traffic() {
        let mut meter = DestinationMeter::default();
        record(&mut meter, 10, 900, &[1_000, 2_000]);
        assert!(meter.refused.is_empty() && meter.peers.is_empty());
        assert_eq!(
            [14, 15].map(|it| meter.is_due(Duration::from_secs(it))),
            [false, true]
        );

        record(&mut meter, 15, 902, &[1_100, 2_400, 1_000_000]);
        let want = RefusedTraffic {
            service: 5,
            reason: "not_linked".to_owned(),
            milli_packets_s: 400,
        };
        assert_eq!(meter.refused, [want]);
        assert_eq!(meter.directions, [(5, [4, 40])].into());
        assert_eq!(
            meter.peers,
            [PeerTraffic {
                node: 7,
                bytes_s: 100
            }]
        );

        record(&mut meter, 20, 902, &[0, 2_400]);
        assert!(meter.refused.is_empty() && meter.peers.is_empty());
    }
}
