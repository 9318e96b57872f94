//! Reads the calls' outcomes, steps each called service's [`Feedback`], and hands its verdicts to kernel and agent.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ebpf_common::{
    addr::Policy,
    layout::{Addr, Vip},
};
use netmanager_api::{
    causes::chain,
    stream::{BackendResponses, CallerResponses},
    table::{Backend, BackendState, Service, Table},
};

use super::{monotonic, node::Node, report::instance_of};
use crate::{
    datapath::{Calls, DatapathError},
    feedback::{Feedback, Observed, Sample, Verdict},
    policy::Advice,
    traffic::{ResponseMeter, Samples, milli_rate, responses},
};

/// The busiest callers and backends that are reported; with full histograms, 3 MB.
const MAX_ROWS: usize = 1_024;

pub(super) struct Balancer {
    calls: Calls,
    meter: ResponseMeter,
    /// By service number.
    services: BTreeMap<u32, Feedback>,
    /// The verdicts that are not the default, by service number and backend address.
    verdicts: BTreeMap<u32, BTreeMap<u128, Verdict>>,
    /// The backend indexes that have a limit in the kernel.
    limited: BTreeSet<u32>,
    /// The endpoints that have had a response from a service, by their numbers. The others may expect none.
    answered: BTreeSet<(u32, u32)>,
    pub(super) callers: Vec<CallerResponses>,
    pub(super) backends: Vec<BackendResponses>,
}

impl Balancer {
    pub(super) fn new(calls: Calls) -> Self {
        Self {
            calls,
            meter: ResponseMeter::default(),
            services: BTreeMap::new(),
            verdicts: BTreeMap::new(),
            limited: BTreeSet::new(),
            answered: BTreeSet::new(),
            callers: Vec::new(),
            backends: Vec::new(),
        }
    }

    fn read(&mut self, vips: &Vips, now: Duration) -> Result<Samples, DatapathError> {
        let timeout = |counter| {
            let service = vips
                .get(&counter)
                .and_then(|it| self.services.get(&it.service));
            service.map_or_else(|| Feedback::default().timeout(), Feedback::timeout)
        };
        let overdue = self.calls.expire(now, timeout);
        let samples = self.meter.record(self.calls.outcomes()?, &overdue, now);
        for key in self.meter.take_idle(now) {
            self.calls.forget(key)?;
        }
        Ok(samples)
    }
}

/// By counter.
type Vips = BTreeMap<u32, Vip>;

impl Node {
    /// Takes one step; true if the policies' inputs changed.
    pub(super) fn follow_responses(&mut self) -> bool {
        let Some(table) = self.table.clone() else {
            return false;
        };
        let (now, vips) = (monotonic(), self.planner.have().vips.values());
        let vips: Vips = vips.map(|it| (it.counter, *it)).collect();
        let samples = self.balancer.read(&vips, now).unwrap_or_else(|error| {
            let error = chain(&error);
            tracing::warn!(error, "failed to read the response times of service calls");
            Samples::new()
        });
        self.judge(&table, by_service(samples, &vips), now);
        self.write_limits(now);
        if let Some((window, length)) = self.balancer.meter.take_window(now) {
            self.report_responses(&table, &vips, window, length);
        }
        let advice = self.balancer.verdicts.iter().map(|(service, verdicts)| {
            let each = verdicts.iter().map(|(at, it)| (*at, Advice::from(*it)));
            (*service, each.collect())
        });
        let before = std::mem::replace(&mut self.sight.advice, advice.collect());
        before != self.sight.advice
    }

    fn index_of(&self, backend: &Backend) -> Option<u32> {
        self.planner
            .index_of(Addr::from_v6(backend.addr6.to_bits()))
    }

    /// Steps the services that were called or have a verdict, and forgets those that left the table.
    fn judge(&mut self, table: &Table, mut samples: ServiceSamples, now: Duration) {
        let mut states = std::mem::take(&mut self.balancer.services);
        let mut before = std::mem::take(&mut self.balancer.verdicts);
        for service in &table.services {
            let number = service.number;
            let (samples, before) = (samples.remove(&number), before.remove(&number));
            let mut state = states.remove(&number);
            if samples.is_some() || before.is_some() {
                let observed = self.observe(table, service, samples.unwrap_or_default());
                let state = state.get_or_insert_default();
                let verdicts = match service.keeps_outliers {
                    true => state.step_queues(&observed, now),
                    false => state.step(&observed, now),
                };
                let verdicts = observed.iter().map(|it| it.identity).zip(verdicts);
                let verdicts = verdicts.filter(|(_, it)| *it != Verdict::default());
                let verdicts: BTreeMap<_, _> = verdicts.collect();
                log_ejections(service, &before.unwrap_or_default(), &verdicts);
                if !verdicts.is_empty() {
                    self.balancer.verdicts.insert(number, verdicts);
                }
            }
            self.balancer.services.extend(state.map(|it| (number, it)));
        }
    }

    fn observe(
        &self,
        table: &Table,
        service: &Service,
        mut samples: BTreeMap<u32, Sample>,
    ) -> Vec<Observed> {
        let backends = service.backends.iter().filter(|it| {
            it.state == BackendState::Ready && !self.sight.unreachable.contains(&it.node)
        });
        let observed = backends.filter_map(|backend| {
            let index = self.index_of(backend)?;
            let distance_us = self.sight.distance_us(table.node.number, backend.node);
            Some(Observed {
                identity: backend.addr6.to_bits(),
                distance: Duration::from_micros(distance_us.unwrap_or(0).into()),
                waiting: self.balancer.calls.waiting(index),
                sample: samples.remove(&index).unwrap_or_default(),
            })
        });
        observed.collect()
    }

    /// A backend of several services gets the highest of their limits.
    fn write_limits(&mut self, now: Duration) {
        let mut limits = BTreeMap::<u32, (u32, u32)>::new();
        for (identity, verdict) in self.balancer.verdicts.values().flatten() {
            if let Some(index) = self.planner.index_of(Addr::from_v6(*identity)) {
                let (limit, trial) = limits.entry(index).or_default();
                *limit = verdict.limit.max(*limit);
                *trial |= u32::from(verdict.is_on_trial);
            }
        }
        let limited = limits.keys().copied().collect();
        for index in std::mem::replace(&mut self.balancer.limited, limited) {
            limits.entry(index).or_default();
        }
        for (index, limit) in limits {
            self.balancer.calls.limit(index, limit, now);
        }
    }

    fn report_responses(&mut self, table: &Table, vips: &Vips, window: Samples, length: Duration) {
        let (mut callers, mut backends) =
            (BTreeMap::<_, Sample>::new(), BTreeMap::<_, Sample>::new());
        let endpoints = self.planner.have().endpoints.values();
        let endpoints: BTreeSet<u32> = endpoints.map(|it| it.number).collect();
        let Balancer {
            answered, services, ..
        } = &mut self.balancer;
        answered.retain(|(from, to)| endpoints.contains(from) && services.contains_key(to));
        let link = |endpoint, counter| Some((endpoint, vips.get(&counter)?.service));
        let served = window.iter().filter(|(_, it)| it.served > 0);
        answered.extend(served.filter_map(|(key, _)| link(key.endpoint, key.counter)));
        for (key, mut sample) in window {
            let Some(link) = link(key.endpoint, key.counter) else {
                continue;
            };
            if !answered.contains(&link) && sample.abandoned > 0 {
                (sample.abandoned, sample.times) = (0, BTreeMap::new());
            }
            *callers.entry(link).or_default() += &sample;
            *backends.entry(key.backend).or_default() += &sample;
        }
        let callers = callers
            .iter()
            .map(|(&(endpoint, service), it)| CallerResponses {
                endpoint,
                service,
                responses: responses(it, length),
            });
        self.balancer.callers = callers
            .filter(|it| it.responses.milli_calls_s > 0)
            .collect();
        let verdicts = self.balancer.verdicts.values().flatten();
        let ejections = verdicts.filter_map(|(identity, it)| Some((*identity, it.ejection?)));
        let ejections: BTreeMap<_, _> = ejections.collect();
        // A group's backends are its members' instances.
        let has_rows = !backends.is_empty() || !ejections.is_empty();
        let services = table.services.iter();
        let services = services.filter(|it| has_rows && it.members.is_empty());
        let all = services.flat_map(|service| service.backends.iter().map(move |it| (service, it)));
        let rows = all.filter_map(|(service, backend)| {
            let index = self.index_of(backend)?;
            let ejection = ejections.get(&backend.addr6.to_bits()).copied();
            let sample = backends
                .remove(&index)
                .or(ejection.map(|_| Sample::default()))?;
            Some(BackendResponses {
                instance: instance_of(service, backend),
                responses: responses(&sample, length),
                milli_flows_s: milli_rate(sample.served, length),
                waiting: self.balancer.calls.waiting(index),
                ejection,
                spill: None,
            })
        });
        self.balancer.backends = rows.collect();
        let Balancer {
            callers, backends, ..
        } = &mut self.balancer;
        callers.sort_by_key(|it| Reverse(it.responses.milli_calls_s));
        callers.truncate(MAX_ROWS);
        backends.sort_by_key(|it| Reverse((it.ejection, it.responses.milli_calls_s)));
        backends.truncate(MAX_ROWS);
    }
}

/// By service number and backend index.
type ServiceSamples = BTreeMap<u32, BTreeMap<u32, Sample>>;

fn by_service(samples: Samples, vips: &Vips) -> ServiceSamples {
    let mut sums = ServiceSamples::new();
    for (key, mut sample) in samples {
        let Some(vip) = vips.get(&key.counter) else {
            continue;
        };
        // These callers choose their backend, so one that waits by design or sends bad requests would make it look broken.
        if [Policy::Sticky, Policy::Instance]
            .map(Policy::code)
            .contains(&vip.policy)
        {
            sample.overdue.clear();
            (sample.repeated, sample.dropped) = (0, 0);
        }
        let backends = sums.entry(vip.service).or_default();
        *backends.entry(key.backend).or_default() += &sample;
    }
    sums
}

fn log_ejections(
    service: &Service,
    before: &BTreeMap<u128, Verdict>,
    now: &BTreeMap<u128, Verdict>,
) {
    for backend in &service.backends {
        let (service, instance) = (&service.name, backend.instance);
        let ejection = |of: &BTreeMap<u128, Verdict>| of.get(&backend.addr6.to_bits())?.ejection;
        match (ejection(before), ejection(now)) {
            (None, Some(reason)) => tracing::warn!(service, instance, %reason, "ejected a backend"),
            (Some(_), None) => {
                tracing::info!(service, instance, "an ejected backend is tried again")
            }
            _ => {}
        }
    }
}
