//! An instance's money, carbon, power and round trip in words.

use std::cmp::Ordering;

use control_model::placement::{Footprint, Gain, Parts};

use super::units::{rounded, series};

/// As in `0.021 EUR/h, 2.05 gCO2e/h, 2.5 W and 31.4 ms a call`.
pub fn amounts(it: &Footprint) -> String {
    let mut parts = vec![
        format!("{} EUR/h", rounded(it.cost_ueur_h, 6)),
        format!("{} gCO2e/h", rounded(it.carbon_mg_h, 3)),
        format!("{} W", rounded(it.power_mw, 3)),
    ];
    parts.extend(it.rtt_us.map(|us| format!("{} ms a call", rounded(us, 3))));
    series(&parts)
}

/// As in `saves 0.7 gCO2e/h; adds 0.002 EUR/h`.
pub fn gain(
    Gain {
        before,
        after,
        assumes_request,
    }: &Gain,
) -> String {
    let figures = [
        (6, "EUR/h", Some((before.cost_ueur_h, after.cost_ueur_h))),
        (3, "gCO2e/h", Some((before.carbon_mg_h, after.carbon_mg_h))),
        (3, "W", Some((before.power_mw, after.power_mw))),
        (3, "ms a call", before.rtt_us.zip(after.rtt_us)),
    ];
    let side = |(verb, wanted): (&str, Ordering)| {
        let changes = figures.iter().filter_map(|(places, unit, pair)| {
            let (before, after) = pair.filter(|(before, after)| after.cmp(before) == wanted)?;
            Some(format!(
                "{} {unit}",
                rounded(before.abs_diff(after), *places)
            ))
        });
        let changes: Vec<_> = changes.collect();
        (!changes.is_empty()).then(|| format!("{verb} {}", series(&changes)))
    };
    let sides = [("saves", Ordering::Less), ("adds", Ordering::Greater)];
    let sides: Vec<_> = sides.into_iter().filter_map(side).collect();
    match sides.is_empty() {
        true => "none in its own cost, carbon or latency".to_owned(),
        false if *assumes_request && before.carbon_mg_h != after.carbon_mg_h => {
            format!(
                "{} (if it uses all the CPU that it requests)",
                sides.join("; ")
            )
        }
        false => sides.join("; "),
    }
}

/// The differences between two clusters, each as a predicate such as `cost 0.01 EUR/h less`.
#[derive(Debug, Default)]
pub struct Differences {
    pub better: Vec<String>,
    pub worse: Vec<String>,
}

impl Differences {
    /// The effect of going from `here` to `there`, in the terms whose scores differ. Power counts only through its carbon.
    pub fn between(
        (here, own): (&Footprint, &Parts),
        (there, theirs): (&Footprint, &Parts),
    ) -> Self {
        let mut found = Self::default();
        if here.carbon_mg_h == there.carbon_mg_h {
            match theirs.energy.cmp(&own.energy) {
                Ordering::Less => found.better.push("emit less under load".to_owned()),
                Ordering::Greater => found.worse.push("emit more under load".to_owned()),
                Ordering::Equal => {}
            }
        }
        for ((verb, places, unit), (less, more), figures) in [
            (
                ("cost", 6, "EUR/h"),
                ("less", "more"),
                (own.cost != theirs.cost).then_some((here.cost_ueur_h, there.cost_ueur_h)),
            ),
            (
                ("emit", 3, "gCO2e/h"),
                ("less", "more"),
                (own.energy != theirs.energy).then_some((here.carbon_mg_h, there.carbon_mg_h)),
            ),
            (
                ("wait", 3, "ms a call"),
                ("less", "longer"),
                here.rtt_us
                    .zip(there.rtt_us)
                    .filter(|_| own.latency != theirs.latency),
            ),
        ] {
            let Some((here, there)) = figures.filter(|(here, there)| here != there) else {
                continue;
            };
            let amount = rounded(here.abs_diff(there), places);
            match there < here {
                true => found.better.push(format!("{verb} {amount} {unit} {less}")),
                false => found.worse.push(format!("{verb} {amount} {unit} {more}")),
            }
        }
        found
    }
}
