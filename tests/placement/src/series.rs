//! Recorded series: a service that follows the carbon intensity of four grids, and the forecast of a load balancer's requests.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use control_model::{facts::ClusterFacts, goal::Tier, name::Slot};
use control_planner::autoscale::Predictor;

use crate::{
    figures::Figures,
    mesh::Mesh,
    workload::{self, Site},
};

const ZONES: [&str; 4] = ["AT", "BE", "ES", "GB"];
const SERVICE: &str =
    "  services: [{ name: web, command: [serve], requests: { cpu: 250m, memory: 64Mi } }]\n";
const HOUR_MS: u64 = 3_600_000;
/// The simulated time between two passes, while nothing moves and during a move.
const IDLE_STEP_MS: u64 = 20_000;
const BUSY_STEP_MS: u64 = 1_000;

pub(crate) fn measure(folder: &Path, figures: &mut Figures) -> Result<()> {
    figures.note("carbon intensity of AT, BE, ES and GB in 2022 (Electricity Maps, ODbL)");
    carbon(
        &columns(&folder.join("carbon-2022-hourly.csv"), &ZONES)?,
        figures,
    )?;
    figures.note("requests at a load balancer (Numenta Anomaly Benchmark, MIT)");
    let requests = columns(&folder.join("requests-elb-5min.csv"), &["requests"])?;
    forecast(&requests.concat(), figures);
    Ok(())
}

/// The rows of a CSV file of numbers, with only the named columns.
fn columns(path: &Path, names: &[&str]) -> Result<Vec<Vec<u64>>> {
    let file = path.display();
    let text = fs::read_to_string(path).with_context(|| format!("failed to read {file}"))?;
    let mut lines = text.lines();
    let header: Vec<_> = lines.next().unwrap_or_default().split(',').collect();
    let place = |name: &&str| {
        let place = header.iter().position(|it| it == name);
        place.with_context(|| format!("{file} has no column {name}"))
    };
    let places = names.iter().map(place).collect::<Result<Vec<_>>>()?;
    let row = |line: &str| {
        let cells: Vec<_> = line.split(',').collect();
        let row = places.iter().map(|at| cells.get(*at)?.parse().ok());
        let row: Option<Vec<u64>> = row.collect();
        row.with_context(|| format!("{file}: {line:?} lacks a whole number"))
    };
    let rows = lines.map(row).collect::<Result<Vec<_>>>()?;
    ensure!(!rows.is_empty(), "{file} has no rows");
    Ok(rows)
}

/// Four equal clusters, one in each zone. The planner learns an hour's intensity when that hour begins.
fn carbon(hours: &[Vec<u64>], figures: &mut Figures) -> Result<()> {
    let site = |(zone, carbon_g_kwh): (&&str, &u64)| {
        Ok(Site {
            name: zone.to_lowercase().parse()?,
            facts: ClusterFacts {
                cpu_price_ueur_h: 40_000,
                cpu_power_mw: 10_000,
                carbon_g_kwh: *carbon_g_kwh,
                ..ClusterFacts::new(Tier::Cloud, zone)
            },
            cpu_milli: 8_000,
            at_km: (0.0, 0.0),
        })
    };
    let sites = |hour: &[u64]| ZONES.iter().zip(hour).map(site).collect::<Result<Vec<_>>>();
    let mut mesh = Mesh::new(&sites(&hours[0])?)?;
    mesh.apply(&[workload::parse("shop", SERVICE)?])?;
    let slot: Slot = "default/shop/web#0".parse()?;
    let (mut emitted, mut moves, mut last) = (0, 0, None);
    for hour in hours {
        let sites = sites(hour)?;
        for site in &sites {
            mesh.set_facts(&site.name, site.facts.clone())?;
        }
        let end_ms = mesh.now_ms + HOUR_MS;
        while mesh.now_ms < end_ms {
            mesh.run_agents()?;
            let is_busy = mesh.pass() > 0 || mesh.kb.bindings().migrating(&slot).is_some();
            let step_ms = if is_busy { BUSY_STEP_MS } else { IDLE_STEP_MS };
            let step_ms = step_ms.min(end_ms - mesh.now_ms);
            let at = sites
                .iter()
                .position(|it| Some(&it.name) == mesh.place_of(&slot));
            emitted += step_ms * hour[at.context("the service has no place")?];
            moves += u32::from(last.is_some() && last != at);
            last = at;
            mesh.now_ms += step_ms;
        }
    }
    let count = hours.len() as f64;
    let best: u64 = hours.iter().filter_map(|it| it.iter().min()).sum();
    let staying = (0..ZONES.len()).map(|zone| hours.iter().map(|it| it[zone]).sum::<u64>());
    let weft = emitted as f64 / HOUR_MS as f64;
    figures.add("a 250m service with equal weights, g/kWh", weft / count);
    figures.add("perfect foresight, g/kWh", best as f64 / count);
    figures.add(
        "staying in the best zone, g/kWh",
        staying.min().unwrap_or(0) as f64 / count,
    );
    figures.add("moves", f64::from(moves));
    figures.gated("Weft / perfect foresight", weft / best as f64, 1.05);
    Ok(())
}

/// Mean absolute errors of the periods that have a forecast, relative to their mean load.
fn forecast(requests: &[u64], figures: &mut Figures) {
    let mut predictor = Predictor::default();
    let (mut load, mut periods, mut used) = (0, 0_u32, 0_u32);
    let (mut by_forecast, mut by_reaction, mut by_choice) = (0, 0, 0);
    let mut last = 0;
    for (period, actual) in (0..).zip(requests.iter().map(|it| it * 1000)) {
        if let Some(forecast) = predictor.forecast(period) {
            let wins = predictor.score().wins;
            by_forecast += actual.abs_diff(forecast);
            by_reaction += actual.abs_diff(last);
            by_choice += actual.abs_diff(if wins { forecast } else { last });
            (load, periods, used) = (load + actual, periods + 1, used + u32::from(wins));
        }
        predictor.record(period, actual);
        last = actual;
    }
    for (name, error) in [
        ("error of reaction", by_reaction),
        ("error of the forecast", by_forecast),
        ("error of the one that led by score", by_choice),
    ] {
        figures.add(name, error as f64 / load as f64);
    }
    figures.add(
        "share of periods in which the forecast led",
        f64::from(used) / f64::from(periods),
    );
}
