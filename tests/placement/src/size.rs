//! 10,000 services on 1,000 clusters: a pass that places all of them, and a cluster that is lost in the middle of another.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use control_model::name::Slot;

use crate::{figures::Figures, mesh::Mesh, workload::Workload};

const CLUSTERS: usize = 1_000;
/// Longer than an instance rests after its start, so that the next pass searches for better places.
const LATER_MS: u64 = 3 * 3_600_000;

pub(crate) fn measure(figures: &mut Figures) -> Result<()> {
    figures.note("10,000 services on 1,000 clusters");
    let workload = Workload::new(CLUSTERS, 0)?;
    let mut mesh = Mesh::new(&workload.sites)?;
    mesh.apply(&workload.applications)?;
    let start = Instant::now();
    mesh.pass();
    figures.gated("first pass, s", start.elapsed().as_secs_f64(), 30.0);
    let services: usize = workload
        .applications
        .iter()
        .map(|it| it.services.len())
        .sum();
    figures.gated(
        "services left pending",
        (services - mesh.kb.bindings().len()) as f64,
        0.0,
    );

    mesh.run_agents()?;
    mesh.now_ms += LATER_MS;
    mesh.run_agents()?;
    let start = Instant::now();
    mesh.part();
    let fullest = workload
        .sites
        .iter()
        .max_by_key(|it| mesh.kb.bound_to(&it.name));
    let lost = &fullest.context("there is no cluster")?.name;
    let is_stranded = |mesh: &Mesh, slot: &Slot| mesh.place_of(slot).is_none_or(|it| it == lost);
    let mut stranded: Vec<Slot> = mesh.kb.bindings().keys().cloned().collect();
    stranded.retain(|slot| is_stranded(&mesh, slot));
    figures.add("instances of the lost cluster", stranded.len() as f64);
    mesh.lose(lost)?;
    let loss = Instant::now();
    while stranded.iter().any(|slot| is_stranded(&mesh, slot)) {
        ensure!(
            loss.elapsed().as_secs() < 60,
            "instances of {lost} stay unbound"
        );
        mesh.part();
    }
    figures.gated(
        "its last instance is bound after, s",
        loss.elapsed().as_secs_f64(),
        2.0,
    );
    mesh.pass();
    figures.gated(
        "pass that searches for moves, s",
        start.elapsed().as_secs_f64(),
        30.0,
    );
    figures.gated(
        "longest lock, ms",
        mesh.longest_lock.as_secs_f64() * 1e3,
        50.0,
    );
    Ok(())
}
