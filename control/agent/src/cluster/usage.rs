//! The cluster's [`Usage`]: its nodes' traffic by service, and its instances' CPU use.
//!
//! A node reports by endpoint and service number. Its own endpoints and table give these their names, so it cannot
//! speak for a service that it may not call. Published ports, the host's processes and unattached pods all call from
//! the node endpoint; with the attached pods that are no instances, they are the traffic that enters. Nothing is
//! smoothed here, because the autoscaler must see a rise early. Pure: calls carry `now`.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use control_model::{
    goal::Loss,
    name::InstanceId,
    usage::{
        BackendUsage, DirectionUsage, EnteringUsage, InstanceUsage, LinkResponses, LinkUsage,
        NodeDrops, PathLoss, PeerUsage, Rate, Reason, RefusalCause, RefusedUsage, Responses,
        TunnelUsage, Usage,
    },
};
use netmanager_api::{
    stream::{BackendResponses, Endpoint, InstanceRef, NodeTraffic, TunnelTraffic},
    table::{NODE_ENDPOINT, PolicyName, Table},
};

use crate::nodes::Node;

#[cfg(test)]
mod tests;

/// Samples in a CPU rate: four seconds, at one every two.
const CPU_SAMPLES: usize = 3;
/// A shorter window is mostly the scheduler's noise.
const MIN_CPU_WINDOW: Duration = Duration::from_millis(500);

/// The latest samples of each instance's CPU time, oldest first.
#[derive(Debug, Default)]
pub(crate) struct CpuMeter(BTreeMap<InstanceId, VecDeque<(Instant, Duration)>>);

impl CpuMeter {
    /// Records a sample for every running instance and forgets all others.
    pub(crate) fn record(&mut self, used: &BTreeMap<InstanceId, Duration>, now: Instant) {
        self.0.retain(|id, _| used.contains_key(id));
        for (id, time) in used {
            let samples = self.0.entry(id.clone()).or_default();
            if samples.back().is_some_and(|(_, before)| time < before) {
                samples.clear(); // Its process started again.
            } else if samples.len() == CPU_SAMPLES {
                samples.pop_front();
            }
            samples.push_back((now, *time));
        }
    }

    fn instances(&self) -> Vec<InstanceUsage> {
        let rates = self.0.iter().filter_map(|(id, samples)| {
            let ((since, before), (until, time)) = (samples.front()?, samples.back()?);
            let window = until.saturating_duration_since(*since);
            let cores = || time.saturating_sub(*before).div_duration_f64(window);
            (window >= MIN_CPU_WINDOW).then(|| InstanceUsage {
                id: id.clone(),
                cpu_milli: (cores() * 1_000.0).round() as u64,
            })
        });
        rates.collect()
    }
}

/// Rates by service name, summed over nodes and endpoints.
#[derive(Default)]
struct TrafficSums<'a> {
    links: BTreeMap<(&'a str, &'a str, PolicyName), Rate>,
    entering: BTreeMap<(&'a str, PolicyName), Rate>,
    refused: BTreeMap<(&'a str, RefusalCause), u64>,
    /// Bytes per second and their sum times the percentage of loss, by the backends' cluster.
    peers: BTreeMap<&'a str, (u64, u128)>,
    /// By the peers' cluster, each with the bytes per second of its busiest tunnel.
    tunnels: BTreeMap<&'a str, (TunnelUsage, u64)>,
    directions: BTreeMap<&'a str, [u64; 2]>,
    responses: BTreeMap<(&'a str, &'a str), Responses>,
    backends: BTreeMap<InstanceRef, BackendUsage>,
    loss: Vec<PathLoss>,
    drops: Vec<NodeDrops>,
}

impl<'a> TrafficSums<'a> {
    fn add(&mut self, traffic: &NodeTraffic, endpoints: &'a [Endpoint], table: &'a Table) {
        let services = table.services.iter();
        let services: BTreeMap<u32, &str> = services.map(|it| (it.number, &*it.name)).collect();
        let service_of = |it: &'a Endpoint| it.instance.as_ref().map(|of| of.service.as_str());
        let callers = endpoints.iter().map(|it| (it.number, service_of(it)));
        let callers: BTreeMap<u32, Option<&str>> = callers.chain([(NODE_ENDPOINT, None)]).collect();
        for row in &traffic.callers {
            // The endpoint or the service may have left within the node's window.
            let (Some(&from), Some(&to)) = (callers.get(&row.endpoint), services.get(&row.service))
            else {
                continue;
            };
            let sum = match from {
                Some(from) => self.links.entry((from, to, row.policy)).or_default(),
                None => self.entering.entry((to, row.policy)).or_default(),
            };
            *sum += Rate {
                milli_calls_s: row.milli_calls_s,
                bytes_s: row.bytes_s,
            };
        }
        for row in &traffic.responses {
            let from = callers.get(&row.endpoint).copied().flatten();
            if let Some(link) = from.zip(services.get(&row.service).copied()) {
                *self.responses.entry(link).or_default() += &row.responses;
            }
        }
        let names: BTreeSet<&str> = services.values().copied().collect();
        let backends = traffic.backends.iter();
        for row in backends.filter(|it| names.contains(&*it.instance.service)) {
            if let Some(usage) = backend_usage(row) {
                let sum = self.backends.entry(row.instance.clone());
                sum.and_modify(|sum| *sum += &usage).or_insert(usage);
            }
        }
        let (from, loss) = (table.node.number, traffic.loss.iter());
        self.loss
            .extend(loss.map(|(&to, &percent)| PathLoss { from, to, percent }));
        self.drops
            .extend(traffic.drops.iter().map(|(reason, rate)| {
                NodeDrops {
                    node: from,
                    reason: reason.clone(),
                    milli_packets_s: *rate,
                    example: (traffic.unadmitted.clone())
                        .filter(|_| reason == Reason::NotAdmitted.name())
                        .unwrap_or_default(),
                }
            }));
        for row in &traffic.refused {
            let callee = services.get(&row.service).copied();
            if let Some(key) = callee.zip(RefusalCause::of(&row.reason)) {
                let sum = self.refused.entry(key).or_default();
                *sum = sum.saturating_add(row.milli_packets_s);
            }
        }
        let by_node: BTreeMap<_, _> = traffic
            .peers
            .iter()
            .map(|it| (it.node, it.bytes_s))
            .collect();
        let tunnels = BTreeMap::from_iter(traffic.tunnels.iter().map(|it| (it.node, it)));
        for peer in &table.peers {
            let Some((cluster, _)) = peer.name.split_once('/') else {
                continue;
            };
            let loss_percent = traffic.loss.get(&peer.number).copied().unwrap_or(0);
            if let Some(&bytes_s) = by_node.get(&peer.number) {
                let (sum, lost) = self.peers.entry(cluster).or_default();
                *sum = sum.saturating_add(bytes_s);
                *lost += u128::from(bytes_s) * u128::from(loss_percent);
            }
            if let Some(tunnel) = tunnels.get(&peer.number) {
                self.add_tunnel(cluster, tunnel, loss_percent);
            }
        }
        for (service, bytes_s) in &traffic.directions {
            if let Some(service) = services.get(service) {
                let sum = self.directions.entry(service).or_default();
                *sum = added(*sum, *bytes_s);
            }
        }
    }

    fn add_tunnel(&mut self, cluster: &'a str, tunnel: &TunnelTraffic, loss_percent: u8) {
        let Ok(name) = cluster.parse() else {
            return;
        };
        let new = TunnelUsage {
            cluster: name,
            bytes_s: [0; 2],
            queue_us: None,
            loss_percent: 0,
        };
        let (sum, busiest) = self.tunnels.entry(cluster).or_insert((new, 0));
        sum.bytes_s = added(sum.bytes_s, tunnel.bytes_s);
        let bytes_s = tunnel.bytes_s[0].max(tunnel.bytes_s[1]);
        if bytes_s >= *busiest {
            (sum.queue_us, sum.loss_percent, *busiest) = (tunnel.queue_us, loss_percent, bytes_s);
        }
    }
}

fn added(a: [u64; 2], b: [u64; 2]) -> [u64; 2] {
    [0, 1].map(|it| a[it].saturating_add(b[it]))
}

fn backend_usage(row: &BackendResponses) -> Option<BackendUsage> {
    Some(BackendUsage {
        service: row.instance.service.parse().ok()?,
        instance: row.instance.instance,
        epoch: row.instance.epoch,
        responses: row.responses.clone(),
        milli_flows_s: row.milli_flows_s,
        waiting: row.waiting,
        ejections: row.ejection.map(|it| (it, 1)).into_iter().collect(),
        spills: row.spill.map(|it| (it, 1)).into_iter().collect(),
    })
}

pub(crate) fn usage<'a>(
    nodes: impl Iterator<Item = (&'a Node, Option<&'a Table>)>,
    cpu: &CpuMeter,
    now: Instant,
) -> Usage {
    let mut sums = TrafficSums::default();
    let mut counts_traffic = true;
    for (node, table) in nodes {
        match (node.traffic(now), table) {
            (Some(traffic), Some(table)) => {
                counts_traffic &= !traffic.is_partial;
                sums.add(traffic, &node.known.endpoints, table);
            }
            _ => counts_traffic &= !node.may_have_callers(now),
        }
    }
    let links = sums.links.into_iter();
    let links = links.filter_map(|((from, to, policy), rate)| {
        Some(LinkUsage {
            from: from.parse().ok()?,
            to: to.parse().ok()?,
            policy,
            rate,
        })
    });
    let entering = sums.entering.into_iter();
    let entering = entering.filter_map(|((service, policy), rate)| {
        Some(EnteringUsage {
            service: service.parse().ok()?,
            policy,
            rate,
        })
    });
    let refused = sums.refused.into_iter();
    let refused = refused.filter_map(|((service, cause), milli_packets_s)| {
        Some(RefusedUsage {
            service: service.parse().ok()?,
            cause,
            milli_packets_s,
        })
    });
    let peers = sums
        .peers
        .into_iter()
        .filter_map(|(cluster, (bytes_s, lost))| {
            Some(PeerUsage {
                cluster: cluster.parse().ok()?,
                bytes_s,
                loss: (10 * lost)
                    .checked_div(bytes_s.into())
                    .map(|it| Loss::permille(it as u64)),
            })
        });
    // The bytes that one node fails to count would seem lost.
    let tunnels = sums.tunnels.into_values().filter(|_| counts_traffic);
    let directions = sums
        .directions
        .into_iter()
        .filter_map(|(service, bytes_s)| {
            let service = service.parse().ok()?;
            Some(DirectionUsage { service, bytes_s })
        });
    let responses = sums.responses.into_iter();
    let responses = responses.filter_map(|((from, to), responses)| {
        Some(LinkResponses {
            from: from.parse().ok()?,
            to: to.parse().ok()?,
            responses,
        })
    });
    let usage = Usage {
        responses: responses.collect(),
        backends: sums.backends.into_values().collect(),
        loss: sums.loss,
        drops: sums.drops,
        links: links.collect(),
        entering: entering.collect(),
        instances: cpu.instances(),
        refused: refused.collect(),
        peers: peers.collect(),
        tunnels: tunnels.map(|it| it.0).collect(),
        directions: directions.collect(),
        counts_traffic,
        ..Usage::default()
    };
    usage.bounded()
}
