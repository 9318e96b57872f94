//! The metrics of applications' amounts and services' saturation.

use std::{collections::BTreeMap, sync::Arc};

use control_model::name::AppName;
use control_planner::ledger::{Account, Amounts};
use netmanager_api::metrics::{Family, Text};

use super::families;
use crate::Live;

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
