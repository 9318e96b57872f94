//! The metrics of applications' amounts, and of services' saturation and calls.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{name::AppName, usage::ResponseSummary};
use control_planner::ledger::{Account, Amounts};
use netmanager_api::metrics::{Family, Text};

use super::families;
use crate::usage_state::Live;

#[derive(Debug, Default)]
pub(super) struct UsageMetrics {
    pub(super) booked: BTreeMap<AppName, Account>,
    pub(super) live: Arc<Live>,
}

impl UsageMetrics {
    pub(super) fn render(&self, text: &mut Text) {
        self.amounts(text, &families::COST, |it| it.cost_ueur as f64 / 1e6);
        self.amounts(text, &families::ENERGY, |it| {
            it.energy_mwh as f64 * 3_600.0 / 1e3
        });
        self.amounts(text, &families::CARBON, |it| it.carbon_mg as f64 / 1e3);
        let services = self.live.loads.services.iter();
        let series = services
            .map(|(service, load)| ([service.to_string()], u32::from(load.saturation.is_some())));
        text.family(&families::SATURATED, series);
        self.calls(text);
    }

    fn calls(&self, text: &mut Text) {
        let calls = &self.live.calls;
        let degraded = calls.services.iter().filter_map(|(service, it)| {
            let reason = it.degraded.as_ref()?.code();
            Some(([service.to_string(), reason.to_owned()], 1_u32))
        });
        text.family(&families::DEGRADED, degraded);
        let links = calls.links.iter().flat_map(|(from, links)| {
            let links = links.iter();
            links.map(move |(to, it)| ([from.to_string(), to.to_string()], *it))
        });
        let of_links = [&families::LINK_CALLS, &families::LINK_FAILURES];
        rates(text, of_links, links.clone());
        let times = links.flat_map(|([from, to], it)| {
            percentiles(it).map(move |(name, time)| ([from.clone(), to.clone(), name], time))
        });
        text.family(&families::LINK_TIME, times);
        let instances = calls.services.iter().flat_map(|(service, calls)| {
            let instances = calls.instances.iter();
            instances.map(move |it| {
                (
                    [
                        service.to_string(),
                        it.number.to_string(),
                        it.epoch.to_string(),
                    ],
                    it,
                )
            })
        });
        let and = |[service, number, epoch]: [String; 3], last| [service, number, epoch, last];
        let called = instances
            .clone()
            .filter_map(|(labels, it)| Some((labels, it.responses?)));
        let of_instances = [&families::INSTANCE_CALLS, &families::INSTANCE_FAILURES];
        rates(text, of_instances, called.clone());
        let times = called.flat_map(|(labels, it)| {
            percentiles(it).map(move |(name, time)| (and(labels.clone(), name), time))
        });
        text.family(&families::INSTANCE_TIME, times);
        let ejections = instances.flat_map(|(labels, it)| {
            let each = it.ejections.iter();
            each.map(move |(reason, nodes)| (and(labels.clone(), reason.name().to_owned()), *nodes))
        });
        text.family(&families::EJECTIONS, ejections);
    }

    fn amounts(&self, text: &mut Text, family: &Family, value: fn(Amounts) -> f64) {
        let series = self.booked.iter().flat_map(|(app, account)| {
            let both = [
                ("actual", account.actual),
                ("staying_put", account.staying_put),
            ];
            both.map(|(placement, amounts)| {
                ([app.to_string(), placement.to_owned()], value(amounts))
            })
        });
        text.family(family, series);
    }
}

fn rates<const N: usize>(
    text: &mut Text,
    [calls, failures]: [&Family; 2],
    series: impl Iterator<Item = ([String; N], ResponseSummary)> + Clone,
) {
    let all = series
        .clone()
        .map(|(labels, it)| (labels, it.milli_calls_s as f64 / 1e3));
    text.family(calls, all);
    let failed = series.map(|(labels, it)| (labels, it.milli_failures_s as f64 / 1e3));
    text.family(failures, failed);
}

/// The label and the seconds of each known percentile.
fn percentiles(summary: ResponseSummary) -> impl Iterator<Item = (String, f64)> {
    let both = [("50", summary.median_us), ("99", summary.p99_us)].into_iter();
    both.filter_map(|(name, time_us)| Some((name.to_owned(), time_us? as f64 / 1e6)))
}
