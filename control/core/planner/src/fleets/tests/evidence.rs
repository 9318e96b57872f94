//! A wave passes on its calls only if they show that it works.

use super::*;

const PILOT_FIRST: &str = "waves: [{ clusterSelector: { matchLabels: { ring: pilot } } }]";

#[test]
fn an_outage_before_the_wave_excuses_no_bad_version_and_condemns_no_good_one() {
    for (struck, percent) in [("1", 15), ("s0", 15), ("1", 0), ("s0", 0)] {
        let mut shops = Shops::of(4).with_calls((percent, 20));
        let usual = shops.calls.clone();
        shops.calls.insert(struck, (100, 20));
        shops.run(6);
        shops.calls = usual;
        shops.run(3);
        shops.apply("2", PILOT_FIRST).unwrap();
        shops.run(40);
        let wanted = if percent > 0 {
            "worse in s0"
        } else {
            "Finished"
        };
        assert!(
            shops.fate(2).contains(wanted),
            "{struck}: {}",
            shops.fate(2)
        );
    }
}

#[test]
fn an_outage_that_has_just_ended_excuses_nothing_where_no_site_is_left_to_compare() {
    for (percent, samples) in [(15, 0), (8, 1), (15, 2), (0, 1), (0, 2)] {
        let mut shops = Shops::of(4).with_calls((percent, 20));
        let usual = shops.calls.clone();
        shops.calls.insert("1", (100, 20));
        shops.run(6);
        shops.calls = usual;
        shops.run(samples);
        shops.apply("2", "waves: []").unwrap();
        shops.run(40);
        let fate = shops.fate(2);
        assert_eq!(fate.contains("Finished"), percent == 0, "{samples}: {fate}");
    }
}

#[test]
fn a_wave_waits_for_the_end_of_an_outage_which_other_sites_may_report_later() {
    let mut shops = Shops::of(4).with_calls((60, 20));
    shops.calls.insert("1", (60, 20));
    shops.apply("2", PILOT_FIRST).unwrap();
    shops.run(30);
    assert_eq!(shops.updated(), ["s0"]);
    shops.calls.insert("2", (8, 20));
    shops.run(1);
    shops.calls.insert("1", (0, 20));
    shops.run(20);
    assert!(shops.fate(2).contains("worse in s0"), "{}", shops.fate(2));
}

#[test]
fn a_leader_that_has_seen_only_an_outage_passes_no_wave() {
    let mut shops = Shops::of(4).with_calls((100, 20));
    shops.calls.insert("1", (100, 20));
    shops.apply("2", PILOT_FIRST).unwrap();
    shops.run(1);
    shops.waves = Waves::default();
    shops.run(30);
    assert_eq!(shops.updated(), ["s0"]);
    shops.calls = [("1", (0, 20)), ("2", (0, 20))].into();
    shops.run(40);
    assert_eq!(shops.fleet().stable, 2);
}

#[test]
fn the_last_calls_of_an_aborted_revision_excuse_no_later_one() {
    let mut shops = Shops::of(4);
    shops.calls = [("1", (0, 5)), ("2", (0, 500)), ("3", (0, 20))].into();
    shops.run(4);
    shops.apply("2", PILOT_FIRST).unwrap();
    shops.run(3);
    shops.steer(FleetStep::Abort).unwrap();
    shops.calls.insert("s0", (0, 500));
    shops.run(3);
    shops.calls.remove("s0");
    shops.run(2);
    shops.apply("3", PILOT_FIRST).unwrap();
    shops.run(30);
    assert!(
        shops.fate(3).contains("(before 5.0 ms"),
        "{}",
        shops.fate(3)
    );
}

#[test]
fn refusals_in_the_only_site_with_customers_hold_the_wave() {
    let mut shops = Shops::of(4);
    shops.apply("2", "waves: [{ clusters: 100% }]").unwrap();
    shops.refusing = "s0";
    shops.run(30);
    assert!(shops.hold().contains("refused in s0"), "{}", shops.hold());
}

#[test]
fn a_site_that_has_always_failed_holds_nothing_and_proves_nothing() {
    for percent in [10, 100] {
        let mut shops = Shops::of(4);
        shops.calls = [("1", (0, 20)), ("2", (0, 20)), ("s0", (percent, 20))].into();
        shops.run(10);
        shops.apply("2", PILOT_FIRST).unwrap();
        shops.run(40);
        let revision = &shops.fleet().revisions[&2];
        assert_eq!(
            (&revision.fate, revision.verdicts[&0].basis),
            (&Fate::Finished, Basis::Readiness)
        );
    }
}

#[test]
fn calls_that_stop_hold_the_wave_until_a_user_accepts_that_once() {
    let mut shops = Shops::of(4).with_calls((0, 20));
    shops.calls.remove("2");
    shops.apply("2", "").unwrap();
    shops.run(30);
    assert!(
        shops
            .hold()
            .starts_with("the calls to till have stopped in"),
        "{}",
        shops.hold()
    );
    assert_eq!(shops.count("2"), 2);
    shops.steer(FleetStep::Promote).unwrap();
    shops.run(300);
    assert_eq!(shops.fleet().stable, 2, "{}", shops.hold());
}

#[test]
fn calls_that_stop_everywhere_hold_nothing() {
    let mut shops = Shops::of(4).with_calls((0, 20));
    shops.calls.clear();
    shops.apply("2", PILOT_FIRST).unwrap();
    shops.run(140);
    assert_eq!(shops.count("2"), 4, "{}", shops.hold());
}

#[test]
fn new_refusals_hold_the_wave_and_undo_it_if_its_calls_have_stopped() {
    for has_calls in [true, false] {
        let mut shops = Shops::of(4).with_calls((0, 20));
        shops
            .calls
            .retain(|version, _| has_calls || *version == "1");
        shops.refusing = "2";
        shops.apply("2", PILOT_FIRST).unwrap();
        shops.run(30);
        let verdict = if has_calls {
            shops.hold().to_owned()
        } else {
            shops.fate(2)
        };
        assert!(
            verdict.contains("now refused") && verdict.contains("s0"),
            "{verdict}"
        );
    }
}

#[test]
fn one_sites_trouble_brings_another_site_in_and_condemns_nothing() {
    let mut shops = Shops::of(4).with_calls((0, 20));
    shops.apply("2", "").unwrap();
    shops.run(1);
    let first = shops.updated();
    assert_eq!(first.len(), 2);
    shops.calls.insert(first[0].clone().leak(), (30, 20));
    shops.run(200);
    assert_eq!((shops.count("2"), &*shops.fate(2)), (3, "RollingOut"));
    assert!(
        shops.hold().ends_with(&format!("worse in {}", first[0])),
        "{}",
        shops.hold()
    );
}

#[test]
fn a_revision_that_replaces_one_in_its_first_wave_reaches_no_further_site() {
    let mut shops = Shops::of(4).with_calls((20, 20));
    shops.calls.insert("3", (20, 20));
    shops.apply("2", "").unwrap();
    shops.run(3);
    let first = shops.updated();
    let states = sites(&shops.world.kb, shops.fleet(), shops.world.now_ms);
    assert!(
        states
            .iter()
            .any(|it| matches!(it.state, SiteState::Waiting(_)))
    );
    shops.apply("3", "").unwrap();
    shops.run(1);
    assert_eq!(shops.updated(), first);
    shops.run(30);
    assert!(shops.fate(3).contains("got worse"), "{}", shops.fate(3));
    assert_eq!(shops.count("1"), 4);
}

#[test]
fn a_site_that_falls_silent_counts_against_max_failed() {
    for (rollout, stable) in [("", 2), (", maxFailed: 0", 1)] {
        let mut shops = Shops::of(4);
        shops
            .apply("2", &format!("waves: [{{ clusters: 100% }}]{rollout}"))
            .unwrap();
        shops.run(1);
        shops.world.lose("s3");
        shops.run(30);
        assert_eq!(shops.fleet().stable, stable);
    }
}

#[test]
fn a_service_that_was_broken_before_holds_no_update_of_another() {
    let mut shops = Shops::of(4);
    let printer = (
        "shop",
        " }, { name: printer, command: [p], secrets: [{ name: unset, env: A }]",
    );
    shops
        .apply_with("1", "waves: [{ clusters: 100% }]", printer)
        .unwrap();
    shops.run(3);
    shops.steer(FleetStep::Promote).unwrap();
    shops.apply_with("2", PILOT_FIRST, printer).unwrap();
    shops.run(30);
    assert_eq!((shops.count("2"), shops.fleet().stable), (4, 3));
}

#[test]
fn calls_that_plainly_fail_hold_a_wave_that_has_nothing_to_compare_with() {
    for (percent, is_held) in [(20, true), (3, false)] {
        let mut shops = Shops::new();
        shops.calls.insert("2", (percent, 20));
        shops.apply("2", PILOT).unwrap();
        shops.run(25);
        assert_eq!(shops.hold().contains("missing for a comparison"), is_held);
        assert_eq!(shops.fleet().revisions[&2].verdicts.is_empty(), is_held);
    }
}
