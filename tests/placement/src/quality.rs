//! 1,000 services on 100 clusters: Weft with and without partitions, and the baselines, judged by one formula.

use std::{rc::Rc, time::Instant};

use anyhow::{Context, Result, anyhow};
use control_model::{name::Name, placement::Measurements};
use control_planner::{
    plan::Partitions,
    whatif::{self, Scenario},
};

use crate::{
    baselines::{self, Places},
    figures::Figures,
    mesh::Mesh,
    workload::Workload,
};

const CLUSTERS: usize = 100;
const SEEDS: u64 = 3;
/// The exchange rates of docs/placement.md, in EUR: a gram of CO2, a waiting caller for an hour, a vCPU in a full cluster for an hour.
const GRAM: f64 = 0.01;
const WAITING: f64 = 0.02;
const CROWDED: f64 = 0.04;

/// A placement's totals, computed without the planner's code.
#[derive(Debug, Default)]
struct Totals {
    eur_h: f64,
    carbon_g_h: f64,
    calls_s: f64,
    /// Calls per second times their round trip in seconds.
    waiting: f64,
    /// Each vCPU times the share of its cluster that is booked.
    crowding: f64,
    /// Services without a place, and links beyond their latency limit.
    violations: u32,
}

impl Totals {
    fn objective(&self) -> f64 {
        self.eur_h + self.carbon_g_h * GRAM + self.waiting * WAITING + self.crowding * CROWDED
    }

    fn add(&mut self, workload: &Workload, places: &Places) {
        let sites = &workload.sites;
        let mut booked = vec![0.0; sites.len()];
        for application in &workload.applications {
            for (name, service) in &application.services {
                let Some(&at) = places.get(&application.name.service(name)) else {
                    self.violations += 1;
                    continue;
                };
                let (facts, requests) = (&sites[at].facts, &service.requests);
                let cpus = requests.cpu.as_milli() as f64 / 1e3;
                let gib = requests.memory.get() as f64 / f64::from(1 << 30);
                booked[at] += cpus;
                self.eur_h += (cpus * facts.cpu_price_ueur_h as f64
                    + gib * facts.memory_price_ueur_h as f64)
                    / 1e6;
                self.carbon_g_h += cpus * (facts.cpu_power_mw * facts.carbon_g_kwh) as f64 / 1e6;
                for users in &service.ingress {
                    let from = sites.iter().find(|it| it.name == users.cluster);
                    self.call(
                        f64::from(users.rate),
                        from.map_or(0, |it| it.rtt_us(&sites[at])),
                    );
                }
            }
            for link in &application.links {
                let from = places.get(&application.name.service(&link.from));
                let Some((from, to)) = from.zip(places.get(&link.to)) else {
                    continue;
                };
                let rtt_us = sites[*from].rtt_us(&sites[*to]);
                self.call(f64::from(link.rate), rtt_us);
                self.violations +=
                    u32::from(link.max_latency.is_some_and(|it| rtt_us > it.as_us()));
            }
        }
        let crowding = booked.iter().zip(sites);
        let crowding = crowding.map(|(cpus, site)| cpus * cpus * 1e3 / site.cpu_milli as f64);
        self.crowding += crowding.sum::<f64>();
    }

    fn call(&mut self, rate: f64, rtt_us: u32) {
        self.calls_s += rate;
        self.waiting += rate * f64::from(rtt_us) / 1e6;
    }
}

pub(crate) fn measure(figures: &mut Figures) -> Result<()> {
    figures.note(&format!(
        "1,000 services on {CLUSTERS} clusters, mean of {SEEDS} seeds"
    ));
    let names = ["Weft", "Weft without partitions", "best fit", "Borda"];
    let mut totals: [Totals; 4] = Default::default();
    let mut plan_s: f64 = 0.0;
    for seed in 0..SEEDS {
        let workload = Workload::new(CLUSTERS, seed)?;
        let mut mesh = placed(&workload, Partitions::Derived)?;
        let places = [
            places_in(&mesh, &workload)?,
            places_in(&placed(&workload, Partitions::Off)?, &workload)?,
            baselines::best_fit(&workload),
            baselines::borda(&workload),
        ];
        for (totals, places) in totals.iter_mut().zip(&places) {
            totals.add(&workload, places);
        }
        mesh.run_agents()?;
        let start = Instant::now();
        simulate_loss(&mesh, &workload.sites[0].name)?;
        plan_s = plan_s.max(start.elapsed().as_secs_f64());
    }
    let seeds = SEEDS as f64;
    for (name, it) in names.iter().zip(&totals) {
        figures.add(&format!("{name}: objective"), it.objective() / seeds);
        figures.add(&format!("{name}: EUR/h"), it.eur_h / seeds);
        figures.add(&format!("{name}: gCO2e/h"), it.carbon_g_h / seeds);
        figures.add(
            &format!("{name}: ms per call"),
            it.waiting / it.calls_s * 1e3,
        );
        figures.add(
            &format!("{name}: violations"),
            f64::from(it.violations) / seeds,
        );
    }
    let ratio = totals[0].objective() / totals[1].objective();
    figures.gated("objective with / without partitions", ratio, 1.02);
    figures.gated("slowest plan --lose of a cloud cluster, s", plan_s, 1.0);
    Ok(())
}

fn placed(workload: &Workload, partitions: Partitions) -> Result<Mesh> {
    let mut mesh = Mesh::new(&workload.sites)?;
    mesh.inputs.partitions = partitions;
    mesh.apply(&workload.applications)?;
    mesh.pass();
    Ok(mesh)
}

fn places_in(mesh: &Mesh, workload: &Workload) -> Result<Places> {
    let slots = mesh.kb.bindings().keys();
    let bound = slots.filter_map(|slot| Some((slot, mesh.place_of(slot)?)));
    bound
        .map(|(slot, cluster)| {
            let at = workload.sites.iter().position(|it| it.name == *cluster);
            Ok((slot.service.clone(), at.context("a cluster is unknown")?))
        })
        .collect()
}

fn simulate_loss(mesh: &Mesh, cluster: &Name) -> Result<()> {
    let scenario = Scenario {
        lost: [cluster.clone()].into(),
        ..Scenario::default()
    };
    let context = whatif::Context {
        now_ms: mesh.now_ms,
        inputs: &|_| mesh.inputs,
        measurements: &Measurements::default(),
        is_visible: &|_| true,
        stop_planning: Rc::new(|| false),
        stop_comparing: Rc::new(|| false),
    };
    let outcome = whatif::run(mesh.kb.clone(), &scenario, &context);
    outcome.map(drop).map_err(|it| anyhow!("{it:?}"))
}
