//! The schedulers of two other systems, as their papers describe them. Both also get a check of capacity and residency.

use std::collections::BTreeMap;

use control_model::{goal, name::ServiceName};

use crate::workload::{Site, Workload};

/// The site of each service, as an index into the workload's.
pub(crate) type Places = BTreeMap<ServiceName, usize>;

/// Oakestra's best fit: the site with the most resources left.
pub(crate) fn best_fit(workload: &Workload) -> Places {
    in_turn(workload, |_, free_milli| free_milli)
}

/// QONNECT's Borda count at equal weights: a site's ranks by power, price, processors and memory.
pub(crate) fn borda(workload: &Workload) -> Places {
    let sites = &workload.sites;
    let points = |site: &Site| {
        let beaten = |other: &Site| {
            u64::from(other.facts.cpu_power_mw > site.facts.cpu_power_mw)
                + u64::from(other.facts.cpu_price_ueur_h > site.facts.cpu_price_ueur_h)
                + u64::from(other.cpu_milli < site.cpu_milli)
                + u64::from(other.memory_bytes() < site.memory_bytes())
        };
        sites.iter().map(beaten).sum()
    };
    let points: Vec<u64> = sites.iter().map(points).collect();
    in_turn(workload, |site, _| points[site])
}

/// Gives each service the eligible site with the highest `score` of its index and free processors.
fn in_turn(workload: &Workload, score: impl Fn(usize, u64) -> u64) -> Places {
    let mut free: Vec<u64> = workload.sites.iter().map(|it| it.cpu_milli).collect();
    let mut places = Places::new();
    for application in &workload.applications {
        for (name, service) in &application.services {
            let needs = service.requests.cpu.as_milli();
            let eligible = (0..free.len())
                .filter(|at| free[*at] >= needs && may_reside(service, &workload.sites[*at]));
            if let Some(at) = eligible.max_by_key(|at| score(*at, free[*at])) {
                free[at] -= needs;
                places.insert(application.name.service(name), at);
            }
        }
    }
    places
}

fn may_reside(service: &goal::Service, site: &Site) -> bool {
    let regions = &service.constraints.residency;
    regions.is_empty() || regions.contains(&site.facts.region)
}
