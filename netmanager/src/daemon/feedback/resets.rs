//! Chooses the kept connections that the janitor ends, so that their callers connect to a backend that answers.

use std::{collections::BTreeMap, time::Duration};

use ebpf_common::{addr::Policy, layout::Addr};
use netmanager_api::table::{BackendState, Table};

use super::{ServiceSamples, Vips};
use crate::{daemon::node::Node, feedback::Resets, janitor::KeptConnection};

/// By service number and backend index.
pub(super) type Silent = BTreeMap<(u32, u32), Duration>;

impl Node {
    /// Notes since when each backend that fails its readiness probe has left calls stuck. Feedback sees only ready ones.
    pub(super) fn follow_unready(
        &mut self,
        table: &Table,
        samples: &ServiceSamples,
        now: Duration,
    ) {
        let before = std::mem::take(&mut self.balancer.silent);
        for service in table.services.iter().filter(|it| !it.keeps_outliers) {
            let has_ready = || {
                service
                    .backends
                    .iter()
                    .any(|it| it.state == BackendState::Ready)
            };
            let Some(samples) = samples.get(&service.number).filter(|_| has_ready()) else {
                continue;
            };
            for backend in service.backends.iter().filter(|it| it.unready) {
                if let Some(index) = self.index_of(backend)
                    && samples
                        .get(&index)
                        .is_some_and(|it| it.stuck > 1 && !it.has_response())
                {
                    let key = (service.number, index);
                    self.balancer
                        .silent
                        .insert(key, *before.get(&key).unwrap_or(&now));
                }
            }
        }
    }

    pub(super) fn choose_resets(&mut self, vips: &Vips, now: Duration) {
        let silent = self.balancer.silent.iter().filter(|((service, _), since)| {
            self.balancer
                .services
                .get(service)
                .is_some_and(|it| now >= **since + it.silence_limit())
        });
        let mut wanted: BTreeMap<_, _> = silent.map(|(key, _)| (*key, Resets::Stuck)).collect();
        for (service, verdicts) in &self.balancer.verdicts {
            wanted.extend(verdicts.iter().filter_map(|(identity, verdict)| {
                let resets = verdict.resets?;
                Some((
                    (*service, self.planner.index_of(Addr::from_v6(*identity))?),
                    resets,
                ))
            }));
        }
        if wanted.is_empty() {
            return;
        }
        let chosen = self.balancer.calls.scan(|call| {
            let vip = vips
                .get(&call.counter)
                .filter(|it| it.policy != Policy::Instance.code())?;
            let resets = wanted.get(&(vip.service, call.state.backend()))?;
            resets
                .includes(call)
                .then(|| (call.state, KeptConnection::of_call(call)))
        });
        self.balancer.resets.extend(chosen);
    }
}
