//! The performance gates.
//!
//! A gate passes when the end of its 95 % interval that is nearer to the bound does.

use std::sync::LazyLock;

use serde::Serialize;

use crate::{
    admission,
    agents::{self, sites},
    balance::{self, Scenario},
    case, control,
    figures::{Figures, Interval, Series},
    load::{Family, Metric},
    loss, soak, statistics, table,
    tunnel::{self, published},
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Gate {
    /// `None` matches every case.
    case: Option<&'static str>,
    /// The metric; `None` is every one.
    metric: Option<&'static str>,
    against: GateBaseline,
    bound: Bound,
}

#[derive(Clone, Copy, Debug)]
enum GateBaseline {
    /// The case of this name, same metric and family.
    Case(&'static str),
    /// The metric of this name, same case and family.
    Metric(&'static str),
    /// The series of this case and metric over IPv4.
    Ipv4,
    /// The bound alone.
    Nothing,
}

#[derive(Clone, Copy, Debug)]
enum Bound {
    RatioAtLeast(f64),
    RatioAtMost(f64),
    /// Units of the metric more than the reference.
    MoreAtMost(f64),
    /// Units of the metric.
    AtMost(f64),
    /// Units of the metric, in every round.
    NeverMore(f64),
    /// The worst round, as a share of the median.
    WorstAtLeast(f64),
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Verdict {
    pub(crate) gate: String,
    pub(crate) family: Family,
    pub(crate) value: Interval,
    pub(crate) passes: bool,
}

const fn at_least(case: &'static str, metric: Metric, against: &'static str, least: f64) -> Gate {
    Gate {
        case: Some(case),
        metric: Some(metric.name()),
        against: GateBaseline::Case(against),
        bound: Bound::RatioAtLeast(least),
    }
}

pub(crate) const VIP: &[Gate] = &[
    at_least(case::VIP, Metric::Throughput, case::DIRECT, 0.95),
    at_least(case::VIP, Metric::RequestResponse, case::DIRECT, 1.00),
    at_least(case::VIP, Metric::Connections, case::DIRECT, 1.00),
    at_least(case::VIP, Metric::Connections, case::NFTABLES, 1.15),
    at_least(case::VIP, Metric::RequestResponseOneCpu, case::DIRECT, 1.00),
    at_least(case::VIP, Metric::ConnectionsOneCpu, case::DIRECT, 1.00),
    at_least(case::VIP, Metric::ConnectionsOneCpu, case::NFTABLES, 1.15),
    UDP,
    at_least(
        admission::CHECKED,
        Metric::Connections,
        admission::UNCHECKED,
        0.97,
    ),
];

/// Small datagrams through a VIP beside the direct route.
const UDP: Gate = Gate {
    ..at_least(case::VIP, Metric::Datagrams, case::DIRECT, 0.95)
};

pub(crate) static BALANCE: LazyLock<Vec<Gate>> = LazyLock::new(|| {
    let mut gates = Vec::new();
    for scenario in Scenario::ALL {
        let [failed, p99] = scenario.metrics;
        if let Some(percent) = scenario.one_call() {
            // No gate for the time: the caller's stack repeats its SYN after a second, and HAProxy after half of one.
            let haproxy = GateBaseline::Case(balance::HAPROXY);
            gates.push(weft(failed, haproxy, Bound::MoreAtMost(percent)));
            continue;
        }
        gates.push(if scenario.is_basic() {
            weft(failed, GateBaseline::Nothing, Bound::AtMost(1.0))
        } else {
            weft(
                failed,
                GateBaseline::Case(balance::HAPROXY),
                Bound::MoreAtMost(1.0),
            )
        });
        gates.push(by_haproxy(p99, 1.2));
    }
    gates.extend(balance::ADDED_CPU.map(|it| by_haproxy(it.1, 0.25)));
    gates
});

const fn by_haproxy(metric: &'static str, most: f64) -> Gate {
    weft(
        metric,
        GateBaseline::Case(balance::HAPROXY),
        Bound::RatioAtMost(most),
    )
}

pub(crate) const DATAPATH: &[Gate] = &[
    Gate {
        case: None,
        metric: None,
        against: GateBaseline::Ipv4,
        bound: Bound::RatioAtMost(1.05),
    },
    Gate {
        case: Some(statistics::PROGRAMS[0]),
        metric: Some(Metric::RequestResponse.name()),
        against: GateBaseline::Metric(Metric::Throughput.name()),
        bound: Bound::RatioAtMost(1.5),
    },
    UDP,
];

pub(crate) const TUNNEL: &[Gate] = &[
    Gate {
        ..at_least(
            tunnel::VIP_USERSPACE,
            Metric::Throughput,
            tunnel::PLAIN_USERSPACE,
            0.95,
        )
    },
    Gate {
        ..at_least(
            tunnel::VIP_KERNEL,
            Metric::Throughput,
            tunnel::PLAIN_KERNEL,
            0.95,
        )
    },
    Gate {
        case: Some(tunnel::VIP_USERSPACE),
        metric: Some(Metric::Latency.name()),
        against: GateBaseline::Case(tunnel::PLAIN_USERSPACE),
        bound: Bound::RatioAtMost(1.03),
    },
    Gate {
        case: Some(tunnel::VIP_KERNEL),
        metric: Some(Metric::Latency.name()),
        against: GateBaseline::Case(tunnel::PLAIN_KERNEL),
        bound: Bound::MoreAtMost(2.0),
    },
    at_least(
        tunnel::PLAIN_USERSPACE,
        Metric::Throughput,
        tunnel::PLAIN_OLDER,
        1.15,
    ),
    by_wireguard_go(Metric::Throughput, Bound::RatioAtLeast(1.6)),
    by_wireguard_go(Metric::Streams, Bound::RatioAtLeast(1.6)),
    by_wireguard_go(Metric::CpuPerGb, Bound::RatioAtMost(0.62)),
    by_wireguard_go(Metric::Latency, Bound::RatioAtMost(0.55)),
    by_wireguard_go(Metric::DelayBesideBulk, Bound::RatioAtMost(0.33)),
    by_wireguard_go(Metric::Datagrams, Bound::RatioAtLeast(2.0)),
    by_wireguard_go(Metric::Video, Bound::RatioAtLeast(2.0)),
    by_wireguard_go(Metric::Trains, Bound::RatioAtLeast(2.0)),
    by_wireguard_go(Metric::Connections, Bound::RatioAtLeast(2.0)),
    by_wireguard_go(Metric::Flows, Bound::RatioAtLeast(2.0)),
    Gate {
        case: Some(published::PORT),
        metric: None,
        against: GateBaseline::Case(published::HAPROXY),
        bound: Bound::RatioAtLeast(1.0),
    },
    Gate {
        case: Some(tunnel::VIP_RELAYED),
        metric: Some(Metric::Throughput.name()),
        against: GateBaseline::Nothing,
        bound: Bound::WorstAtLeast(0.5),
    },
];

const fn by_wireguard_go(metric: Metric, bound: Bound) -> Gate {
    Gate {
        case: Some(tunnel::VIP_USERSPACE),
        metric: Some(metric.name()),
        against: GateBaseline::Case(tunnel::WIREGUARD_GO),
        bound,
    }
}

pub(crate) const TABLE: &[Gate] = &[
    at_most(table::LOAD, 2_000.0),
    at_most(table::CHANGE, 20.0),
    Gate {
        case: Some(table::WHOLE),
        metric: Some(table::PACKET),
        against: GateBaseline::Case(table::ONE),
        bound: Bound::RatioAtMost(1.03),
    },
];

const fn at_most(metric: &'static str, most: f64) -> Gate {
    Gate {
        case: Some(table::WHOLE),
        metric: Some(metric),
        against: GateBaseline::Nothing,
        bound: Bound::AtMost(most),
    }
}

/// `bench control`, where the leads are near each other.
pub(crate) const CONTROL: &[Gate] = &[
    weft(
        control::WRITES,
        GateBaseline::Case(control::ETCD),
        Bound::RatioAtLeast(0.8),
    ),
    weft(
        control::P99,
        GateBaseline::Case(control::ETCD),
        Bound::RatioAtMost(1.1),
    ),
    weft(
        control::LEADER_KILLED,
        GateBaseline::Nothing,
        Bound::NeverMore(1_500.0),
    ),
    weft(control::LOST, GateBaseline::Nothing, Bound::NeverMore(0.0)),
    DRAINED,
];

/// `bench control` with distant leads.
pub(crate) const CONTROL_FAR: &[Gate] = &[
    weft(
        control::LEADER_KILLED,
        GateBaseline::Nothing,
        Bound::NeverMore(4_000.0),
    ),
    weft(control::LOST, GateBaseline::Nothing, Bound::NeverMore(0.0)),
    DRAINED,
];

const DRAINED: Gate = weft(
    control::DRAINED_LEASES,
    GateBaseline::Nothing,
    Bound::NeverMore(2.0),
);

/// `bench agents`, at its default size.
pub(crate) const AGENTS: &[Gate] = &[
    weft(
        agents::PROPAGATION_P99,
        GateBaseline::Nothing,
        Bound::AtMost(150.0),
    ),
    weft(
        agents::WIDE_P99,
        GateBaseline::Nothing,
        Bound::AtMost(500.0),
    ),
    weft(agents::FILLED, GateBaseline::Nothing, Bound::AtMost(100.0)),
    weft(
        agents::LAST_THIRD,
        GateBaseline::Nothing,
        Bound::AtMost(1.5),
    ),
    weft(
        agents::UNCONCERNED,
        GateBaseline::Nothing,
        Bound::NeverMore(0.0),
    ),
    weft(
        agents::LEADER_RSS,
        GateBaseline::Nothing,
        Bound::NeverMore(1_024.0),
    ),
    weft(
        agents::SERVES,
        GateBaseline::Nothing,
        Bound::NeverMore(10_000.0),
    ),
    sites_by(sites::PEERS, sites::FEW, 1.25),
    sites_by(sites::TABLE, sites::FEW, 1.25),
    sites_by(sites::IDLE_BYTES, sites::FEW, 1.25),
    sites_by(sites::LEADER_CPU, sites::FEW, 100.0),
    sites_by(sites::LEADER_CPU, sites::SOME, 10.0),
    sites_by(sites::LEADER_PEAK, sites::SOME, 10.0),
    sites_within(sites::LEADER_PEAK, 1_024.0),
    sites_within(sites::ANSWER, 2_000.0),
    sites_within(sites::LINES, 40.0),
    sites_within(sites::DISTURBED, 0.0),
    sites_within(sites::LOST_LEASES, 0.0),
    sites_within(sites::RESTARTS, 0.0),
    sites_within(sites::CURRENT, 60.0),
    sites_within(sites::APPLY, 2_000.0),
    sites_within(sites::ROLLOUT, 180.0),
    sites_within(sites::ROLLOUT_PEAK, 1_024.0),
    most(sites_by(sites::PEERS, sites::MANY, 1.0)),
    most(sites_by(sites::TABLE, sites::MANY, 1.1)),
    most(sites_by(sites::IDLE_BYTES, sites::MANY, 1.25)),
    most(sites_within(sites::ROLLOUT_PEAK, 4_096.0)),
    most(sites_within(sites::OUTAGE_PEAK, 4_096.0)),
    most(sites_within(sites::ANSWER, 3_000.0)),
    most(sites_within(sites::DISTURBED, 0.0)),
    most(sites_within(sites::LOST_LEASES, 0.0)),
    most(sites_within(sites::RESTARTS, 0.0)),
];

/// The gate for 10,000 sites.
const fn most(gate: Gate) -> Gate {
    Gate {
        case: Some(sites::MOST),
        ..gate
    }
}

/// A figure of 1,000 sites as a multiple of that of `fewer`.
const fn sites_by(metric: &'static str, fewer: &'static str, most: f64) -> Gate {
    Gate {
        against: GateBaseline::Case(fewer),
        bound: Bound::RatioAtMost(most),
        ..sites_within(metric, most)
    }
}

const fn sites_within(metric: &'static str, most: f64) -> Gate {
    Gate {
        case: Some(sites::MANY),
        metric: Some(metric),
        against: GateBaseline::Nothing,
        bound: Bound::NeverMore(most),
    }
}

/// `bench loss`, at the default lease.
pub(crate) const LOSS: &[Gate] = &[
    weft(
        loss::BOUND,
        GateBaseline::Nothing,
        Bound::NeverMore(12_000.0),
    ),
    weft(
        loss::WRITER_BOUND,
        GateBaseline::Nothing,
        Bound::NeverMore(20_000.0),
    ),
];

/// `bench soak`: flat, but for what the allocator and the page cache of the database do.
pub(crate) const SOAK: &[Gate] = &[
    weft(
        soak::RSS_GROWTH,
        GateBaseline::Nothing,
        Bound::NeverMore(5.0),
    ),
    weft(
        soak::DESCRIPTORS_GROWTH,
        GateBaseline::Nothing,
        Bound::NeverMore(2.0),
    ),
];

const fn weft(metric: &'static str, against: GateBaseline, bound: Bound) -> Gate {
    Gate {
        case: Some(control::WEFT),
        metric: Some(metric),
        against,
        bound,
    }
}

/// Evaluates every gate whose series were measured.
pub(crate) fn judge(gates: &[Gate], figures: &Figures) -> Vec<Verdict> {
    let judged = |gate: &Gate| -> Vec<Verdict> {
        let series = figures.series().filter(|series| gate.concerns(series));
        series
            .filter_map(|series| gate.judge(figures, series))
            .collect()
    };
    gates.iter().flat_map(judged).collect()
}

impl Gate {
    fn concerns(&self, series: &Series) -> bool {
        let case = match self.case {
            Some(case) => case == series.case,
            None => statistics::is_program(series.case),
        };
        let family = match self.against {
            GateBaseline::Case(_) | GateBaseline::Metric(_) | GateBaseline::Nothing => true,
            GateBaseline::Ipv4 => series.family == Family::Ipv6,
        };
        case && family && self.metric.is_none_or(|metric| metric == series.metric)
    }

    fn judge(&self, figures: &Figures, own: Series) -> Option<Verdict> {
        let (reference, name) = match self.against {
            GateBaseline::Case(case) => (Series { case, ..own }, format!(" by {case}")),
            GateBaseline::Metric(metric) => (Series { metric, ..own }, format!(" by {metric}")),
            GateBaseline::Ipv4 => {
                let family = Family::Ipv4;
                (Series { family, ..own }, format!(" by {}", family.name()))
            }
            GateBaseline::Nothing => (own, String::new()),
        };
        let compare = match self.bound {
            Bound::RatioAtLeast(_) | Bound::RatioAtMost(_) => |own: f64, other: f64| own / other,
            Bound::MoreAtMost(_) => |own: f64, other: f64| own - other,
            Bound::AtMost(_) | Bound::NeverMore(_) | Bound::WorstAtLeast(_) => |own: f64, _| own,
        };
        let value = match self.bound {
            Bound::NeverMore(_) | Bound::WorstAtLeast(_) => figures.range(own)?,
            _ => figures.compare(own, reference, compare)?,
        };
        let (bound, passes) = match self.bound {
            Bound::RatioAtLeast(least) => (format!(">= {least:.2}"), value.low >= least),
            Bound::RatioAtMost(most) => (format!("<= {most:.2}"), value.high <= most),
            Bound::MoreAtMost(most) => (format!("+{most:.1} at most"), value.high <= most),
            Bound::AtMost(most) => (format!("<= {most:.0}"), value.high <= most),
            Bound::NeverMore(most) => (format!("always <= {most:.0}"), value.high <= most),
            Bound::WorstAtLeast(share) => (
                format!("always >= {share:.2} of its median"),
                value.low >= share * value.median,
            ),
        };
        Some(Verdict {
            gate: format!("{} of {}{name} {bound}", own.metric, own.case),
            family: own.family,
            value,
            passes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures(own: (&'static str, f64), other: (&'static str, f64), metric: Metric) -> Figures {
        let mut figures = Figures::default();
        for (case, value) in [own, other] {
            let series = Series {
                metric: metric.name(),
                family: Family::Ipv4,
                case,
            };
            for _ in 0..15 {
                figures.push(series, metric.unit(), value);
            }
        }
        figures
    }

    #[test]
    fn a_gate_passes_at_its_bound_and_is_missed_just_below() {
        for (value, passes) in [(95.0, true), (94.9, false)] {
            let figures = figures(
                (case::VIP, value),
                (case::DIRECT, 100.0),
                Metric::Throughput,
            );
            let verdicts = judge(VIP, &figures);
            assert_eq!(verdicts.len(), 1, "{verdicts:?}");
            assert_eq!(verdicts[0].passes, passes, "{verdicts:?}");
        }
    }

    #[test]
    fn a_latency_is_judged_by_the_kind_of_its_tunnel() {
        let userspace = (tunnel::VIP_USERSPACE, tunnel::PLAIN_USERSPACE);
        let kernel = (tunnel::VIP_KERNEL, tunnel::PLAIN_KERNEL);
        for ((own, plain), value, passes) in [
            (userspace, 103.0, true),
            (userspace, 103.1, false),
            (kernel, 102.0, true),
            (kernel, 102.1, false),
        ] {
            let figures = figures((own, value), (plain, 100.0), Metric::Latency);
            let verdicts = judge(TUNNEL, &figures);
            assert_eq!(verdicts.len(), 1, "{verdicts:?}");
            assert_eq!(verdicts[0].passes, passes, "{own} {value}");
        }
    }

    #[test]
    fn a_gate_without_a_reference_is_judged_by_its_bound() {
        for (value, passes) in [(20.0, true), (20.1, false)] {
            let mut figures = Figures::default();
            let series = Series {
                metric: table::CHANGE,
                family: Family::Ipv4,
                case: table::WHOLE,
            };
            figures.push(series, "ms", value);
            let verdicts = judge(TABLE, &figures);
            assert_eq!(verdicts.len(), 1, "{verdicts:?}");
            assert_eq!(verdicts[0].passes, passes, "{verdicts:?}");
        }
    }

    #[test]
    fn a_hard_limit_is_judged_by_the_worst_round() {
        for (worst, passes) in [(1_500.0, true), (1_500.1, false)] {
            let mut figures = Figures::default();
            let series = Series {
                metric: control::LEADER_KILLED,
                family: Family::Ipv4,
                case: control::WEFT,
            };
            for value in [900.0; 15].into_iter().chain([worst]) {
                figures.push(series, "ms", value);
            }
            let verdicts = judge(CONTROL, &figures);
            assert_eq!(verdicts.len(), 1, "{verdicts:?}");
            assert_eq!(verdicts[0].passes, passes, "{verdicts:?}");
        }
    }

    #[test]
    fn writes_are_judged_only_by_their_ratio_to_etcd() {
        for (weft, etcd, passes) in [(1_500.0, 1_500.0, [true]), (3_700.0, 5_000.0, [false])] {
            let mut figures = Figures::default();
            for (case, value) in [(control::WEFT, weft), (control::ETCD, etcd)] {
                let series = Series {
                    metric: control::WRITES,
                    family: Family::Ipv4,
                    case,
                };
                figures.push(series, "1/s", value);
            }
            let verdicts = judge(CONTROL, &figures);
            let passed: Vec<_> = verdicts.iter().map(|verdict| verdict.passes).collect();
            assert_eq!(passed, passes, "{verdicts:?}");
        }
    }

    #[test]
    fn failures_may_exceed_those_of_haproxy_by_one_point() {
        for (weft, passes) in [(50.0, true), (50.1, false)] {
            let mut figures = Figures::default();
            for (case, value) in [(control::WEFT, weft), (balance::HAPROXY, 49.0)] {
                let series = Series {
                    metric: "tls_errors_failed",
                    family: Family::Ipv4,
                    case,
                };
                figures.push(series, "%", value);
            }
            let verdicts = judge(&BALANCE, &figures);
            assert_eq!(verdicts.len(), 1, "{verdicts:?}");
            assert_eq!(verdicts[0].passes, passes, "{verdicts:?}");
        }
    }

    #[test]
    fn a_gate_without_its_series_says_nothing() {
        assert_eq!(judge(VIP, &Figures::default()), []);
    }

    #[test]
    fn a_program_is_judged_over_ipv6_by_ipv4() {
        let mut figures = Figures::default();
        for (family, ns) in [(Family::Ipv4, 100.0), (Family::Ipv6, 106.0)] {
            let series = Series {
                metric: Metric::Datagrams.name(),
                family,
                case: statistics::PROGRAMS[0],
            };
            figures.push(series, "ns", ns);
        }
        let verdicts = judge(DATAPATH, &figures);
        assert_eq!(verdicts.len(), 1, "{verdicts:?}");
        assert_eq!(
            (verdicts[0].family, verdicts[0].passes),
            (Family::Ipv6, false)
        );
    }
}
