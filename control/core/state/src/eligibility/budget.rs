//! An application's budget of power and carbon, counted by the CPU that its slots request.
//!
//! Measured use would let a busy hour block a failover. Only the planner checks it: applying a command does not.

use control_model::{
    goal::Budget,
    name::{Name, Slot},
    placement::Site,
};

use super::{filter::Unfit, view::View};

/// Microwatt, and micrograms of CO2e per hour.
type Draw = [u128; 2];

const MICRO: u128 = 1_000_000;

/// Nothing runs in a lost cluster.
pub fn draw(cpu_milli: u128, site: Option<&Site>) -> Draw {
    site.filter(|it| !it.is_lost).map_or([0; 2], |site| {
        let power_uw = cpu_milli.saturating_mul(site.cpu_power_mw.into());
        [
            power_uw,
            power_uw.saturating_mul(site.carbon_g_kwh.into()) / 1_000,
        ]
    })
}

pub fn sum(draws: impl Iterator<Item = Draw>) -> Draw {
    draws.fold([0; 2], |a, b| [0, 1].map(|i| a[i].saturating_add(b[i])))
}

/// The limit that a slot's draw `own` exceeds, with its index. A move that lowers the draw it has `now` always passes, so
/// that an application can return to its budget slot by slot.
pub fn exceeded(budget: Budget, others: Draw, own: Draw, now: Draw) -> Option<(usize, u32)> {
    let limits = [budget.watts, budget.carbon_g_h].into_iter().enumerate();
    let mut limits = limits.filter_map(|(i, limit)| Some((i, limit?)));
    limits.find(|&(i, limit)| {
        own[i] >= now[i].max(1) && others[i].saturating_add(own[i]) > u128::from(limit) * MICRO
    })
}

impl View<'_> {
    pub fn over_budget(&self, slot: &Slot, cluster: &Name) -> Option<Unfit> {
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

    pub fn present_draw(&self, slot: &Slot, cpu_milli: u128) -> Draw {
        let live = self.kb.bindings.live(slot);
        draw(cpu_milli, live.and_then(|(_, it)| self.site(&it.cluster)))
    }
}
