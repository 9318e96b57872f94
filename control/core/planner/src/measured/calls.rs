//! The outcomes of calls by link, instance and service, and the services that they show to be degraded.

use std::collections::BTreeMap;

use control_model::{
    name::{Name, ServiceName},
    usage::{BackendUsage, Ejection, Rate, RefusalCause, ResponseSummary, Responses, Spill, Usage},
};
use ebpf_common::addr::Policy;
use serde::{Deserialize, Serialize};

use super::{Health, Inventory, Readings, network::callable_from};

/// A service fails from this percentage of its calls ...
const FAILING_PERCENT: u64 = 5;
/// ... if they are at least three in ten seconds.
const MIN_MILLI_FAILURES_S: u64 = 300;
/// Calls are slow from this median or this p99. Both are fixed, since `maxLatency` limits the round trip and not the response time.
const SLOW_MEDIAN_US: u64 = 250_000;
const SLOW_P99_US: u64 = 1_000_000;
/// Fewer calls may be mere keep-alives.
const MIN_MILLI_CALLS_S: u64 = 1_000;
/// Connections count as kept if there are this many calls to each new one.
const CALLS_PER_FLOW: u64 = 20;
/// An instance is new if it became ready this much later than one that gets calls ...
const NEWER_MS: u64 = 3_000;
/// ... from when reports can show its calls, and for an hour unless the autoscaler wants it.
const NEW_MS: std::ops::Range<u64> = 20_000..3_600_000;

/// The last ten seconds or so. What is absent had no calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Calls {
    pub services: BTreeMap<ServiceName, ServiceCalls>,
    /// By caller and callee.
    pub links: BTreeMap<ServiceName, BTreeMap<ServiceName, ResponseSummary>>,
    /// By cluster: thousandths of a packet per second that its own nodes refuse, because no goal allows the call.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub forbidden: BTreeMap<Name, u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceCalls {
    /// Includes the connections that were refused because no instance was ready.
    pub responses: Option<ResponseSummary>,
    /// Those that were called or are ready, by number and epoch.
    pub instances: Vec<InstanceCalls>,
    pub degraded: Option<Degradation>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceCalls {
    pub number: u32,
    pub epoch: u64,
    /// `None` if it is gone, or is a pod that Weft does not run.
    pub cluster: Option<Name>,
    pub responses: Option<ResponseSummary>,
    pub waiting: u32,
    /// The number of calling nodes that have ejected it.
    pub ejections: BTreeMap<Ejection, u32>,
    /// The number of calling nodes that give some of its calls to other instances.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub spills: BTreeMap<Spill, u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Degradation {
    /// The percentage of calls that fail.
    FailingCalls(u64),
    /// An instance's number, and the reason.
    Ejected(u32, Ejection),
    /// The numbers of new instances that get nothing.
    KeptConnections(Vec<u32>),
}

impl Degradation {
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::FailingCalls(_) => "failing_calls",
            Self::Ejected(..) => "ejected",
            Self::KeptConnections(_) => "kept_connections",
        }
    }
}

impl std::fmt::Display for Degradation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::FailingCalls(percent) => write!(f, "{percent}% of its calls fail"),
            Self::Ejected(number, reason) => write!(f, "replica {number} is ejected: {reason}"),
            Self::KeptConnections(idle) => write!(
                f,
                "{} of its replicas get no calls, because callers keep their connections to older ones",
                idle.len()
            ),
        }
    }
}

/// The percentage of failed calls, if it is so high that a service or a link counts as failing.
#[must_use]
pub fn failing_percent(calls: ResponseSummary) -> Option<u64> {
    let percent = calls
        .milli_failures_s
        .saturating_mul(100)
        .checked_div(calls.milli_calls_s)?;
    (calls.milli_failures_s >= MIN_MILLI_FAILURES_S && percent >= FAILING_PERCENT)
        .then_some(percent)
}

#[must_use]
pub fn is_slow(calls: ResponseSummary) -> bool {
    calls.median_us >= Some(SLOW_MEDIAN_US) || calls.p99_us >= Some(SLOW_P99_US)
}

/// True if a service is in use, and its requests can be neither counted nor timed.
pub(crate) fn hides_requests(calls: ResponseSummary) -> bool {
    calls.is_untimed() && calls.milli_calls_s >= MIN_MILLI_CALLS_S
}

/// A cluster's calls under the policies that give every replica a share, by callee.
fn spread_calls(usage: &Usage) -> impl Iterator<Item = (&ServiceName, Rate)> {
    let links = usage.links.iter().map(|it| (&it.to, it.policy, it.rate));
    let entering = usage.entering.iter();
    links
        .chain(entering.map(|it| (&it.service, it.policy, it.rate)))
        .filter(|(_, policy, _)| match policy.0 {
            Policy::Balanced | Policy::LeastLoaded => true,
            Policy::Closest | Policy::Greenest | Policy::Sticky | Policy::Instance => false,
        })
        .map(|(service, _, rate)| (service, rate))
}

fn forbidden(usage: &Usage) -> u64 {
    let drops = usage.drops.iter().filter(|it| {
        matches!(
            RefusalCause::of(&it.reason),
            Some(RefusalCause::NotLinked | RefusalCause::UndeclaredPort)
        )
    });
    drops.fold(0, |sum, it| sum.saturating_add(it.milli_packets_s))
}

/// A service's rows, added up by instance number and epoch.
#[derive(Default)]
struct Sums {
    instances: BTreeMap<(u32, u64), BackendUsage>,
    total: Responses,
    /// The sum of its [`spread_calls`].
    spread: Rate,
}

impl Calls {
    /// A cluster speaks only of the services that it may call. `readings` must be those of the same reports.
    pub(super) fn of(
        inventory: &Inventory,
        readings: &Readings,
        reports: &[(&Name, &Usage)],
    ) -> Self {
        let has_rows = |it: &Usage| it.responses.len() + it.backends.len() + it.refused.len() > 0;
        let forbidden = reports
            .iter()
            .map(|(cluster, usage)| ((*cluster).clone(), forbidden(usage)));
        let mut calls = Self {
            forbidden: forbidden.filter(|it| it.1 > 0).collect(),
            ..Self::default()
        };
        if !reports.iter().any(|(_, usage)| has_rows(usage)) {
            return calls;
        }
        let callable = callable_from(readings);
        let mut links = BTreeMap::<_, Responses>::new();
        let mut services = BTreeMap::<ServiceName, Sums>::new();
        for &(cluster, usage) in reports {
            for row in &usage.responses {
                let link = readings.links.get(&row.from).and_then(|it| it.get(&row.to));
                if link.is_some_and(|it| it.clusters.contains(cluster)) {
                    *links.entry((&row.from, &row.to)).or_default() += &row.responses;
                }
            }
            let backends = usage.backends.iter();
            for row in backends.filter(|it| callable.contains(&(&it.service, cluster))) {
                let sums = services.entry(row.service.clone()).or_default();
                sums.total += &row.responses;
                let sum = sums.instances.entry((row.instance, row.epoch));
                sum.and_modify(|sum| *sum += row)
                    .or_insert_with(|| row.clone());
            }
            for (callee, rate) in
                spread_calls(usage).filter(|it| callable.contains(&(it.0, cluster)))
            {
                for service in inventory.members(callee).chain([callee.clone()]) {
                    services.entry(service).and_modify(|it| it.spread += rate);
                }
            }
            let refused = usage.refused.iter();
            let refused = refused.filter(|it| it.cause == RefusalCause::NoBackend);
            for row in refused.filter(|it| callable.contains(&(&it.service, cluster))) {
                services.entry(row.service.clone()).or_default().total += &Responses {
                    milli_calls_s: row.milli_packets_s,
                    milli_failures_s: row.milli_packets_s,
                    ..Responses::default()
                };
            }
        }
        services.values_mut().for_each(Sums::excuse_abandoned);
        for (group, _) in inventory.services().filter(|it| !it.1.backends.is_empty()) {
            for member in inventory.members(&group) {
                if let Some(total) = services.get(&member).map(|it| it.total.clone()) {
                    services.entry(group.clone()).or_default().total += &total;
                }
            }
        }
        for ((from, to), mut sum) in links {
            if services
                .get(to)
                .is_some_and(|it| it.total.milli_abandoned_s == 0)
            {
                sum.excuse(u64::MAX);
            }
            let summary = sum.summary().map(|it| (to.clone(), it));
            calls.links.entry(from.clone()).or_default().extend(summary);
        }
        for (service, sums) in services {
            let summary = sums.summary(inventory, &service);
            calls.services.insert(service, summary);
        }
        calls
    }
}

impl Sums {
    /// An instance that answers other callers does not hang, so the calls that were given up there may be long polls.
    fn excuse_abandoned(&mut self) {
        let all = self.instances.values_mut().map(|it| &mut it.responses);
        for responses in all.filter(|it| it.milli_calls_s > it.milli_failures_s) {
            self.total.excuse(responses.milli_abandoned_s);
            responses.excuse(u64::MAX);
        }
    }

    fn summary(&self, inventory: &Inventory, service: &ServiceName) -> ServiceCalls {
        let called = self.instances.iter().map(|(key, sum)| {
            let calls = InstanceCalls {
                responses: sum.responses.summary(),
                waiting: sum.waiting,
                ejections: sum.ejections.clone(),
                spills: sum.spills.clone(),
                ..InstanceCalls::default()
            };
            (*key, calls)
        });
        let mut instances: BTreeMap<_, _> = called.collect();
        for instance in inventory.instances(service) {
            let key = (instance.number, instance.epoch);
            if instance.health.serves() || instances.contains_key(&key) {
                instances.entry(key).or_default().cluster = Some(instance.cluster.clone());
            }
        }
        let instances = instances.into_iter();
        let instances = instances.map(|((number, epoch), it)| InstanceCalls {
            number,
            epoch,
            ..it
        });
        let (instances, responses): (Vec<_>, _) = (instances.collect(), self.total.summary());
        let failing = responses.and_then(failing_percent);
        let ejected = instances.iter().find_map(|it| {
            let (reason, _) = it.ejections.iter().max_by_key(|(_, nodes)| **nodes)?;
            Some(Degradation::Ejected(it.number, *reason))
        });
        let degraded = failing.map(Degradation::FailingCalls).or(ejected);
        ServiceCalls {
            degraded: degraded.or_else(|| self.kept_connections(inventory, service)),
            responses,
            instances,
        }
    }

    fn kept_connections(
        &self,
        inventory: &Inventory,
        service: &ServiceName,
    ) -> Option<Degradation> {
        let goal = inventory.goal(service)?;
        let spreads = self.spread.milli_calls_s >= MIN_MILLI_CALLS_S;
        let flows = self.instances.values().map(|it| it.milli_flows_s);
        let flows = flows
            .fold(0, u64::saturating_add)
            .saturating_mul(CALLS_PER_FLOW);
        if !spreads || self.total.milli_calls_s < flows.max(MIN_MILLI_CALLS_S) {
            return None;
        }
        let ready = inventory.instances(service).iter();
        let (busy, idle): (Vec<_>, Vec<_>) = ready
            .filter(|it| it.health == Health::Ready)
            .partition(|it| self.instances.contains_key(&(it.number, it.epoch)));
        let oldest_ms = busy.iter().map(|it| it.phase_since_ms).min()?;
        let new = idle.iter().filter(|it| {
            let age_ms = inventory.now_ms.saturating_sub(it.phase_since_ms);
            let is_wanted = goal.autoscale.is_some() && age_ms >= NEW_MS.start;
            it.phase_since_ms >= oldest_ms + NEWER_MS && (is_wanted || NEW_MS.contains(&age_ms))
        });
        let new: Vec<u32> = new.map(|it| it.number).collect();
        (!new.is_empty()).then_some(Degradation::KeptConnections(new))
    }
}

#[cfg(test)]
mod tests {
    use control_model::usage::{EnteringUsage, LinkResponses, RefusedUsage};

    use super::*;
    use crate::measured::fixture::{
        BALANCED, CLOSEST, Reports, calls, inventory, of_shop, plain_shop,
    };

    fn responses(calls_s: u64, failures_s: u64, bucket: u8) -> Responses {
        Responses {
            milli_calls_s: calls_s * 1_000,
            milli_failures_s: failures_s * 1_000,
            times: vec![(bucket, calls_s * 1_000)],
            ..Responses::default()
        }
    }

    /// A report on the first instance of `front`, on a new connection for each call.
    fn row(inventory: &Inventory, responses: Responses) -> BackendUsage {
        let service = of_shop("front");
        BackendUsage {
            epoch: inventory.instances(&service)[0].epoch,
            service,
            instance: 0,
            milli_flows_s: responses.milli_calls_s,
            responses,
            waiting: 1,
            ejections: BTreeMap::new(),
            spills: [(Spill::Slow, 1)].into(),
        }
    }

    fn front(inventory: &Inventory, reports: &Reports) -> ServiceCalls {
        let mut calls = reports.read(inventory).calls;
        calls.services.remove(&of_shop("front")).unwrap_or_default()
    }

    #[test]
    fn calls_add_up_over_the_clusters_that_may_make_them() {
        let (inventory, mut reports) = (inventory(&plain_shop()), Reports::idle());
        for (cluster, calls_s, bucket) in [("edge", 90, 20), ("edge", 10, 60), ("fog", 500, 80)] {
            let (usage, responses) = (reports.of(cluster), responses(calls_s, 0, bucket));
            usage.backends.push(row(&inventory, responses.clone()));
            let (from, to) = (of_shop("client"), of_shop("front"));
            usage.responses.push(LinkResponses {
                from,
                to,
                responses,
            });
        }
        let calls = front(&inventory, &reports);
        let summary = calls.responses.unwrap();
        assert_eq!((summary.milli_calls_s, calls.degraded), (100_000, None));
        assert!(summary.median_us < Some(2_000) && summary.p99_us > Some(1_000_000));
        assert_eq!(calls.instances[0].responses, Some(summary));
        assert_eq!(calls.instances[0].spills[&Spill::Slow], 2);
        let link = reports.read(&inventory).calls.links[&of_shop("client")][&of_shop("front")];
        assert_eq!(link, summary);
        let loads = reports.loads(&inventory);
        assert_eq!(loads.services[&of_shop("front")].responses, Some(summary));
    }

    #[test]
    fn failures_refusals_and_ejections_degrade_a_service() {
        let inventory = inventory(&plain_shop());
        let degraded = |failures_s, ejection: Option<Ejection>, milli_packets_s| {
            let (mut reports, mut row) = (
                Reports::idle(),
                row(&inventory, responses(100, failures_s, 20)),
            );
            row.ejections.extend(ejection.map(|it| (it, 1)));
            reports.of("edge").backends.push(row);
            reports.of("edge").refused.push(RefusedUsage {
                service: of_shop("front"),
                cause: RefusalCause::NoBackend,
                milli_packets_s,
            });
            front(&inventory, &reports).degraded
        };
        let silent = Ejection::Silent;
        assert_eq!(degraded(4, None, 0), None);
        assert_eq!(
            degraded(5, Some(silent), 0),
            Some(Degradation::FailingCalls(5))
        );
        assert_eq!(
            degraded(0, None, 100_000),
            Some(Degradation::FailingCalls(50))
        );
        assert_eq!(
            degraded(0, Some(silent), 0),
            Some(Degradation::Ejected(0, silent))
        );
    }

    #[test]
    fn calls_are_slow_by_their_median_or_their_p99() {
        for (median_us, p99_us, want) in [
            (None, None, false),
            (Some(249_999), Some(999_999), false),
            (Some(250_000), Some(250_000), true),
            (Some(1), Some(1_000_000), true),
        ] {
            let summary = ResponseSummary {
                median_us,
                p99_us,
                ..ResponseSummary::default()
            };
            assert_eq!(is_slow(summary), want, "{summary:?}");
        }
    }

    #[test]
    fn abandoned_calls_are_no_failures_of_an_instance_that_answers_another_node() {
        let inventory = inventory(&plain_shop());
        for (answered_s, degraded) in [(0, Some(Degradation::FailingCalls(100))), (4, None)] {
            let abandoned = Responses {
                milli_abandoned_s: 2_000,
                ..responses(2, 2, 60)
            };
            let mut reports = Reports::idle();
            let rows = [abandoned, responses(answered_s, 0, 20)].map(|it| row(&inventory, it));
            reports.of("edge").backends.extend(rows);
            let calls = front(&inventory, &reports);
            assert_eq!(calls.responses.unwrap().is_opaque(), degraded.is_none());
            assert_eq!(calls.degraded, degraded);
        }
    }

    #[test]
    fn new_replicas_without_calls_are_named_only_if_callers_keep_their_connections() {
        let mut world = plain_shop();
        world.run(20);
        let scale = control_state::command::Command::Autoscale {
            service: of_shop("front"),
            from: 1,
            replicas: 3,
            reason: Default::default(),
            generation: world.kb.applications()[&of_shop("front").app()].generation,
        };
        world.one(scale).unwrap();
        world.run(60);
        let inventory = inventory(&world);
        let degraded = |mut reports: Reports, milli_flows_s| {
            reports.of("edge").backends.push(BackendUsage {
                milli_flows_s,
                ..row(&inventory, responses(20, 0, 20))
            });
            front(&inventory, &reports).degraded
        };
        assert_eq!(degraded(Reports::calling(20), 20_000), None);
        let kept = Degradation::KeptConnections(vec![1, 2]);
        for (policy, want) in [(BALANCED, Some(kept)), (CLOSEST, None)] {
            let linked = Reports::idle().link("edge", ("client", "front"), policy, 20);
            assert_eq!(degraded(linked, 0), want);
            let mut entering = Reports::idle();
            entering.of("edge").entering.push(EnteringUsage {
                service: of_shop("front"),
                policy,
                rate: calls(20),
            });
            assert_eq!(degraded(entering, 0), want);
        }
    }
}
