//! Step a: a goal file becomes running services.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_rig::wait::wait;

use super::{
    TIMEOUT,
    footprint::{self, Footprint},
    goal_file,
    mesh::{Mesh, text},
    report::{Report, seconds},
};

/// The `maxLatency` of the shop's links, with a margin.
const MAX_RTT_US: u64 = 80_000;
const HEADER: &str = "INSTANCE       RUNS IN   EUR/h  gCO2e/h  ms a call  NEXT BEST";

/// Waits until the shop can be placed by true round trips.
pub(crate) fn await_round_trips(mesh: &Mesh) -> Result<()> {
    // Without round trips the latency limits would keep everything beside the visitor.
    mesh.round_trips_measured(TIMEOUT)?;
    wait(
        "the round trips of the busy start are corrected",
        TIMEOUT,
        || {
            for node in mesh.get("nodes")? {
                for (peer, rtt_us) in node["rtt_us"].as_object().into_iter().flatten() {
                    ensure!(rtt_us.as_u64() < Some(MAX_RTT_US), "{rtt_us} us to {peer}");
                }
            }
            Ok(())
        },
    )
    .map(drop)
}

/// Applies the shop, says for each service where it runs and why, and waits until all of it is ready.
pub(super) fn show(mesh: &Mesh, report: &Report) -> Result<()> {
    report.step("a. weft apply -f examples/bookinfo/bookinfo.yaml");
    await_round_trips(mesh)?;
    let file = goal_file();
    let file = file.to_str().context("the goal file's path is not UTF-8")?;
    let answer = mesh.cli(&["apply", "-f", file])?;
    let slots = answer["applications"][0]["slots"].as_array();
    let slots = slots.map_or(&[][..], Vec::as_slice);
    report.say("a web shop whose visitors are at the edge; its goal file puts cost first");
    report.say(HEADER);
    let explanations = footprint::slots(mesh)?;
    for slot in &explanations {
        report.say(&describe(slot));
    }
    report.say(&format!(
        "the shop takes {}",
        footprint::total(&explanations)
    ));
    let pending: Vec<&str> = slots
        .iter()
        .filter(|slot| slot["cluster"].is_null())
        .map(|slot| text(slot, "slot"))
        .collect();
    report.claim(
        "every instance has a cluster, and every other cluster a reason why not",
        if pending.is_empty() && !slots.is_empty() && slots.iter().all(explained) {
            Ok(format!("{} instances", slots.len()))
        } else {
            Err(format!(
                "pending: {pending:?}, of {} instances",
                slots.len()
            ))
        },
    );
    let again = mesh.cli(&["apply", "-f", file])?;
    let result = text(&again["applications"][0], "result").to_owned();
    report.claim(
        "the same goal file again changes nothing",
        if result == "unchanged" {
            Ok(result)
        } else {
            Err(result)
        },
    );
    let ready = mesh.settled(TIMEOUT);
    report.claim(
        "every instance is ready",
        ready.map(seconds).map_err(|error| format!("{error:#}")),
    );
    Ok(())
}

/// Whether both clusters that were not chosen have a reason.
fn explained(slot: &Value) -> bool {
    slot["decision"]["others"]
        .as_object()
        .is_some_and(|others| others.len() == 2)
}

/// A row below [`HEADER`].
fn describe(slot: &Value) -> String {
    let name = text(slot, "slot").trim_start_matches("shop/bookinfo/");
    let cluster = text(slot, "bound");
    let here = Footprint::of(slot, cluster);
    let next = match slot["rationale"]["runner_up"].as_str() {
        Some(other) => {
            let there = Footprint::of(slot, other);
            let (eur_h, ms) = (there.eur_h - here.eur_h, there.rtt_ms - here.rtt_ms);
            format!("{other}: {eur_h:+.3} EUR/h, {ms:+.1} ms")
        }
        None => "no other meets its constraints".to_owned(),
    };
    format!(
        "{name:<14} {cluster:<7} {:>7.3} {:>8.2} {:>10.1}  {next}",
        here.eur_h, here.carbon_g_h, here.rtt_ms
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_place_is_described_in_money_carbon_and_time_beside_the_next_best() {
        let slot = json!({ "slot": "shop/bookinfo/details#0", "bound": "fog",
            "rationale": { "runner_up": "edge" }, "footprints": {
            "fog": { "cost_ueur_h": 12_000, "carbon_mg_h": 260, "rtt_us": 10_900 },
            "edge": { "cost_ueur_h": 23_000, "carbon_mg_h": 110, "rtt_us": 900 } } });
        assert_eq!(
            describe(&slot),
            "details#0      fog       0.012     0.26       10.9  edge: +0.011 EUR/h, -10.0 ms"
        );
        assert_eq!(
            footprint::total(&[slot.clone(), slot]),
            "0.024 EUR/h, 0.5 gCO2e/h and 10.9 ms a call"
        );
    }
}
