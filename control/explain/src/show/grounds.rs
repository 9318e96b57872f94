//! Formats the inputs of a placement decision: the state of the clusters at the time.

use control_model::{
    goal::{Bytes, Cpu, Latency},
    name::Name,
    placement::{Decision, Grounds, ReportAge, Site},
};

use super::units::eur;

/// One line for each cluster that the decision names.
pub(super) fn lines(decision: &Decision, grounds: &Grounds) -> Vec<String> {
    let others = decision.others.keys();
    let named: Vec<&Name> = [&decision.cluster].into_iter().chain(others).collect();
    let known = named
        .iter()
        .filter_map(|name| Some((*name, grounds.clusters.get(*name)?)));
    known
        .map(|(name, site)| {
            let trips = named.iter().filter(|other| **other != name);
            let trips = trips.filter_map(|other| {
                if grounds.paths.is_broken(name, other) {
                    return Some(format!("{other} unreachable"));
                }
                let rtt = Latency::us(grounds.rtt_us(name, other)?);
                let relayed = grounds.paths.relayed.get(name, other);
                Some(format!(
                    "{other} {rtt}{}{}",
                    grounds
                        .estimated
                        .get(name, other)
                        .map_or("", |_| " estimated"),
                    relayed.map_or("", |_| " relayed")
                ))
            });
            let trips: Vec<_> = trips.collect();
            let trips = match trips.as_slice() {
                [] => String::new(),
                trips => format!("round trip {}, ", trips.join(" ")),
            };
            format!("{name}: {}{trips}{}", standing(site), facts(site))
        })
        .collect()
}

fn standing(site: &Site) -> String {
    let heard = match site.report {
        ReportAge::Lately => None,
        ReportAge::Never => Some("no report yet".to_owned()),
        ReportAge::Before(age_s) => Some(format!("last report {age_s} s earlier")),
    };
    let is = |is: bool, word: &str| is.then(|| word.to_owned());
    let words = [
        is(site.is_lost, "lost"),
        is(site.is_drained, "drained"),
        heard,
    ];
    let words = words.into_iter().flatten();
    words.map(|word| format!("{word}, ")).collect()
}

fn facts(site: &Site) -> String {
    let capacity = site.bookable();
    let free = capacity.minus(site.booked);
    let (watts, tenth) = (site.cpu_power_mw / 1_000, site.cpu_power_mw % 1_000 / 100);
    format!(
        "price {} EUR/h per vCPU, {} gCO2e/kWh at {watts}.{tenth} W per vCPU, free {} of {} vCPU and {} of {}",
        eur(site.cpu_price_ueur_h),
        site.carbon_g_kwh,
        Cpu::milli(free.cpu_milli),
        Cpu::milli(capacity.cpu_milli),
        Bytes::new(free.memory).rounded(),
        Bytes::new(capacity.memory).rounded(),
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use control_model::{
        goal::Tier,
        placement::{Load, Lost, Parts},
    };

    use super::*;

    fn site(carbon_g_kwh: u64) -> Site {
        let load = |cpu_milli, gib: u64| Load {
            cpu_milli,
            memory: gib << 30,
            gpus: 0,
            disk: 0,
        };
        Site {
            has_scheduler: false,
            takes_pending_pods: false,
            pending_jobs: Vec::new(),
            is_lost: false,
            is_drained: false,
            report: ReportAge::Lately,
            tier: Tier::Edge,
            region: "de".to_owned(),
            labels: BTreeMap::new(),
            cpu_price_ueur_h: 210_000,
            memory_price_ueur_h: 0,
            egress_price_ueur_gib: 0,
            cpu_power_mw: 10_500,
            carbon_g_kwh,
            capacity: load(4_000, 8),
            booked: load(500, 1),
            freest: load(3_500, 7),
            hosts: Vec::new(),
            nodes: None,
            uplink_bps: None,
            uplink_load: [None; 2],
            location: None,
            booked_bps: 0,
            booked_drained: Load::default(),
            total: control_model::placement::Total::default(),
            downtime_ppm: 0,
        }
    }

    #[test]
    fn a_decision_shows_what_the_clusters_that_it_names_were_like() {
        let name = |name: &str| -> Name { name.parse().unwrap() };
        let decision = Decision {
            cluster: name("edge"),
            parts: Parts::default(),
            others: BTreeMap::from([(name("cloud"), Lost::Refused(Vec::new()))]),
            objective: 0,
            lower_bound: 0,
            grounds: None,
            gain: None,
        };
        let lost = Site {
            is_lost: true,
            report: ReportAge::Before(45),
            ..site(20)
        };
        let clusters = [("edge", site(320)), ("cloud", lost), ("fog", site(1))];
        let grounds = Grounds {
            clusters: clusters.map(|(it, site)| (name(it), site)).into(),
            rtt_us: BTreeMap::from([(name("cloud"), BTreeMap::from([(name("edge"), 12_000)]))]),
            ..Grounds::default()
        };
        let facts = |carbon| {
            format!(
                "price 0.210000 EUR/h per vCPU, {carbon} gCO2e/kWh at 10.5 W per vCPU, free 3500m of 4000m vCPU and 7Gi of 8Gi"
            )
        };
        assert_eq!(
            lines(&decision, &grounds),
            [
                format!("edge: round trip cloud 12ms, {}", facts(320)),
                format!(
                    "cloud: lost, last report 45 s earlier, round trip edge 12ms, {}",
                    facts(20)
                ),
            ]
        );
    }
}
