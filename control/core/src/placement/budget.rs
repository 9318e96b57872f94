//! An application's budget of power and carbon, counted by the CPU that its slots request.
//!
//! Measured use would let a busy hour block a failover. Only the planner checks it: applying a command does not.

use super::{Site, Unfit, View, layout::Layout, problem::SlotNumber};
use crate::{
    goal::Budget,
    name::{Name, Slot},
};

/// Microwatt, and micrograms of CO2e per hour.
type Draw = [u128; 2];

const MICRO: u128 = 1_000_000;

/// Nothing runs in a lost cluster.
fn draw(cpu_milli: u128, site: Option<&Site>) -> Draw {
    site.filter(|it| !it.is_lost).map_or([0; 2], |site| {
        let power_uw = cpu_milli.saturating_mul(site.cpu_power_mw.into());
        [
            power_uw,
            power_uw.saturating_mul(site.carbon_g_kwh.into()) / 1_000,
        ]
    })
}

fn sum(draws: impl Iterator<Item = Draw>) -> Draw {
    draws.fold([0; 2], |a, b| [0, 1].map(|i| a[i].saturating_add(b[i])))
}

/// The limit that a slot's draw `own` exceeds, with its index. A move that lowers the draw it has `now` always passes, so
/// that an application can return to its budget slot by slot.
fn exceeded(budget: Budget, others: Draw, own: Draw, now: Draw) -> Option<(usize, u32)> {
    let limits = [budget.watts, budget.carbon_g_h].into_iter().enumerate();
    let mut limits = limits.filter_map(|(i, limit)| Some((i, limit?)));
    limits.find(|&(i, limit)| {
        own[i] >= now[i].max(1) && others[i].saturating_add(own[i]) > u128::from(limit) * MICRO
    })
}

impl View<'_> {
    pub(super) fn over_budget(&self, slot: &Slot, cluster: &Name) -> Option<Unfit> {
        let app = slot.service.app();
        let spec = &self.kb.applications.get(&app)?.spec;
        let budget = spec.budget?;
        let others = sum(spec.services.iter().map(|(name, goal)| {
            let service = app.service(name);
            let slots = self
                .slots_of(&service)
                .filter(|(it, _)| service.slot(*it) != *slot);
            sum(slots.map(|(_, at)| draw(goal.requests.cpu.as_milli().into(), self.site(at))))
        }));
        let cpu_milli = self.goal(slot)?.requests.cpu.as_milli().into();
        let own = draw(cpu_milli, self.site(cluster));
        let (i, of) = exceeded(budget, others, own, self.present_draw(slot, cpu_milli))?;
        let unit = ["W", "gCO2e/h"][i];
        let shown = |micro: u128| format!("{}.{:02}", micro / MICRO, micro % MICRO / 10_000);
        Some(Unfit::Budget {
            needs: format!("{} {unit}", shown(own[i])),
            free: shown((u128::from(of) * MICRO).saturating_sub(others[i])),
            of,
        })
    }

    fn present_draw(&self, slot: &Slot, cpu_milli: u128) -> Draw {
        let live = self.kb.live(slot);
        draw(cpu_milli, live.and_then(|(_, it)| self.site(&it.cluster)))
    }
}

impl Layout<'_> {
    /// [`View::over_budget`] for an unplaced slot, without the reason.
    pub(super) fn is_within_budget(&self, slot: SlotNumber, cluster: usize) -> bool {
        let problem = self.problem;
        let Some(budget) = problem.budget else {
            return true;
        };
        let site = |cluster: usize| problem.sites.get(cluster).copied();
        let cpu_milli = |service: usize| {
            let goal = problem.services[service].goal;
            goal.map_or(0, |it| u128::from(it.requests.cpu.as_milli()))
        };
        let others = sum((0..problem.services.len()).map(|service| {
            let spread = self.spread(service).iter();
            sum(spread.map(|(at, count)| {
                draw(cpu_milli(service), site(*at)).map(|it| it.saturating_mul((*count).into()))
            }))
        }));
        let own = cpu_milli(slot.service);
        let now = problem.view.present_draw(&problem.slot(slot), own);
        exceeded(budget, others, draw(own, site(cluster)), now).is_none()
    }
}
