use control_model::goal::{Tier, yaml};

use super::*;

/// 2027-01-15 08:00:00 UTC.
const NOW: u64 = 1_800_000_000_000;
const MINUTE: u64 = 60_000;
const BRITAIN: &str = "carbon_g_kwh: { great_britain: {} }";

fn declared() -> ClusterFacts {
    ClusterFacts {
        cpu_price_ueur_h: 40_000,
        cpu_power_mw: 9000,
        carbon_g_kwh: 300,
        ..ClusterFacts::new(Tier::Edge, "GB")
    }
}

fn figures(sources: &str) -> Figures {
    Figures::new(declared(), &yaml::document(sources).unwrap())
}

fn read(figures: &mut Figures, figure: Figure, value: f64, at_ms: u64) -> u64 {
    figures.take(figure, Ok(Some(Reading { value, at_ms })), at_ms);
    figures.facts().figure(figure)
}

fn problem(figures: &Figures, figure: Figure) -> &str {
    figures.facts().sources[&figure]
        .problem
        .as_deref()
        .unwrap_or_default()
}

#[test]
fn without_sources_the_facts_are_the_declared_ones() {
    let mut figures = Figures::new(declared(), &SourcesConfig::default());
    assert_eq!(*figures.facts(), declared());
    let edited = ClusterFacts {
        uplink_bps: Some(5),
        ..declared()
    };
    figures.declare(edited.clone(), 0);
    assert_eq!(*figures.facts(), edited);
}

#[test]
fn a_source_is_pending_until_its_first_result() {
    let mut figures = figures(BRITAIN);
    assert!(figures.facts().sources[&Figure::Carbon].is_pending());
    figures.take(Figure::Carbon, Ok(None), NOW);
    assert!(figures.facts().sources[&Figure::Carbon].is_pending());
    figures.take(Figure::Carbon, Err("é\n".repeat(500)), NOW);
    assert!(problem(&figures, Figure::Carbon).starts_with("no reading: é\\n"));
    assert_eq!(figures.facts().details_problem(), None);
    assert_eq!(figures.facts().carbon_g_kwh, 300);
}

#[test]
fn a_day_of_noise_costs_one_entry_an_hour_and_the_age_stays_within_that() {
    let (mut figures, mut entries) = (figures(BRITAIN), 0);
    for poll in 0..288_u32 {
        let (before, now_ms) = (figures.facts().clone(), NOW + u64::from(poll) * 5 * MINUTE);
        assert_eq!(
            read(
                &mut figures,
                Figure::Carbon,
                f64::from(200 + poll % 11),
                now_ms
            ),
            200
        );
        entries += u32::from(*figures.facts() != before);
        let read_ms = figures.facts().sources[&Figure::Carbon].read_ms.unwrap();
        assert!(now_ms - read_ms < 60 * MINUTE);
    }
    assert_eq!(entries, 24);
}

#[test]
fn a_drift_is_published_once_it_leaves_the_dead_band() {
    let mut figures = figures(BRITAIN);
    let values =
        [200.0, 206.0, 210.0, 211.0, 205.0].map(|it| read(&mut figures, Figure::Carbon, it, NOW));
    assert_eq!(values, [200, 200, 200, 211, 211]);
}

#[test]
fn a_reading_outlasts_failed_polls_until_it_is_stale() {
    let mut figures = figures(BRITAIN);
    read(&mut figures, Figure::Carbon, 40.0, NOW);
    let good = figures.facts().clone();
    figures.take(Figure::Carbon, Err("refused".into()), NOW + 180 * MINUTE);
    assert_eq!(*figures.facts(), good);
    figures.take(Figure::Carbon, Err("refused".into()), NOW + 181 * MINUTE);
    assert_eq!(figures.facts().carbon_g_kwh, 300);
    assert_eq!(
        problem(&figures, Figure::Carbon),
        "stale: the last reading is of 2027-01-15T08:00:00Z, more than 180 min ago; refused"
    );
    // The value is near the declared one, and is followed all the same.
    assert_eq!(
        read(&mut figures, Figure::Carbon, 299.0, NOW + 182 * MINUTE),
        299
    );
    assert!(figures.facts().sources[&Figure::Carbon].is_followed());
}

#[test]
fn an_absurd_reading_is_named_and_not_followed() {
    let maps = "{ electricity_maps: { zone: DE, token_file: /t } }";
    let file = "{ file: { path: /f } }";
    for (figure, source, value, ahead_ms, needle) in [
        (
            Figure::Carbon,
            file,
            99_999.0,
            0,
            "99999 g/kWh is not between 0 and 2000",
        ),
        (Figure::Carbon, file, -1.0, 0, "-1 g/kWh"),
        (Figure::Carbon, file, f64::NAN, 0, "NaN g/kWh"),
        (Figure::Carbon, file, 50.0, 11 * MINUTE, "in the future"),
        (Figure::Carbon, maps, 0.0, 0, "between 1 and 2000"),
        (Figure::Power, file, 9.0, 0, "9 mW"),
        (Figure::CpuPrice, file, 0.04, 0, "a price in EUR"),
        (Figure::CpuPrice, maps, 50_000.0, 0, "50000 EUR/MWh"),
    ] {
        let mut figures = figures(&format!("{figure}: {source}"));
        assert_ne!(
            read(&mut figures, figure, 100.0, NOW),
            declared().figure(figure)
        );
        let at_ms = NOW + ahead_ms;
        figures.take(figure, Ok(Some(Reading { value, at_ms })), NOW);
        assert_eq!(figures.facts().figure(figure), declared().figure(figure));
        let problem = problem(&figures, figure);
        assert!(
            problem.starts_with("implausible reading: ") && problem.contains(needle),
            "{problem}"
        );
    }
}

#[test]
fn a_source_that_stays_absurd_costs_no_entry_per_poll() {
    let mut figures = figures(BRITAIN);
    read(&mut figures, Figure::Carbon, 5000.0, NOW);
    let first = figures.facts().clone();
    read(&mut figures, Figure::Carbon, 6000.0, NOW + 5 * MINUTE);
    assert_eq!(*figures.facts(), first);
}

#[test]
fn the_price_of_a_vcpu_follows_electricity_at_the_power_in_force() {
    let mut figures = figures(
        "cpu_price_ueur_h: { electricity_maps: { zone: DE, token_file: /t, included_eur_mwh: 100 } }\n\
         cpu_power_mw: { file: { path: /f } }",
    );
    // 9 W at 200 EUR/MWh more cost 0.0018 EUR an hour.
    assert_eq!(read(&mut figures, Figure::CpuPrice, 300.0, NOW), 41_800);
    read(&mut figures, Figure::Power, 20_000.0, NOW);
    assert_eq!(figures.facts().cpu_price_ueur_h, 44_000);
    assert_eq!(read(&mut figures, Figure::CpuPrice, -50.0, NOW), 37_000);
    for (cpu_price_ueur_h, expected) in [(40_001, 37_001), (10, 0)] {
        let edited = ClusterFacts {
            cpu_price_ueur_h,
            ..declared()
        };
        figures.declare(edited, NOW);
        assert_eq!(figures.facts().cpu_price_ueur_h, expected);
    }
}
