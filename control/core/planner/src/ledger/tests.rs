use control_state::{
    base::KnowledgeBase, bindings::migration::Reason, command::Command, fixture::name,
};
use proptest::{collection::vec, prelude::*};

use super::*;
use crate::measured::{
    Inventory, Loads,
    fixture::{Reports, inventory, of_shop, plain_shop},
};

const MINUTE_MS: u64 = 60_000;
/// One micro-EUR per millisecond.
const HOURLY: Amounts = Amounts {
    cost_ueur: HOUR_MS,
    energy_mwh: 7,
    carbon_mg: 0,
};

fn app() -> AppName {
    of_shop("front").app()
}

fn steady() -> Rates {
    let account = Account {
        actual: HOURLY,
        staying_put: HOURLY,
    };
    Rates([((app(), name("edge")), account)].into())
}

/// Books every 5 s from one minute to another.
fn run(ledger: &mut Ledger, from: u64, to: u64) {
    for now_ms in (from * MINUTE_MS..=to * MINUTE_MS).step_by(5_000) {
        ledger.book(&steady(), now_ms);
    }
}

fn span(from_ms: u64, to_ms: u64) -> Span {
    Span { from_ms, to_ms }
}

fn rates(inventory: &Inventory, loads: &Loads, origins: &mut Origins) -> Account {
    origins.update(inventory);
    Rates::of(inventory, loads, origins).0.into_values().sum()
}

#[test]
fn an_hour_of_small_entries_adds_up_to_the_hourly_amounts() {
    let mut ledger = Ledger::default();
    run(&mut ledger, 50, 130);
    let report = ledger.report(span(HOUR_MS, 2 * HOUR_MS), 130 * MINUTE_MS);
    assert_eq!((report.from_ms, report.to_ms), (HOUR_MS, 2 * HOUR_MS));
    assert_eq!(report.applications[&app()].actual, HOURLY);
    assert_eq!(report.gaps, []);
}

#[test]
fn a_period_counts_only_its_share_of_the_hours_at_its_ends() {
    let mut ledger = Ledger::default();
    run(&mut ledger, 70, 80);
    run(&mut ledger, 100, 175);
    let period = span(110 * MINUTE_MS, 170 * MINUTE_MS);
    let report = ledger.report(period, 175 * MINUTE_MS);
    assert_eq!(span(report.from_ms, report.to_ms), period);
    assert_eq!(report.applications[&app()].actual.cost_ueur, HOUR_MS);
    assert_eq!(report.gaps, []);
    let steps = ledger.series(&SeriesQuery {
        period,
        step_hours: NonZeroU64::MIN,
        applications: [app()].into(),
    });
    let costs: Vec<_> = steps.iter().map(|it| it.account.actual.cost_ueur).collect();
    assert_eq!(costs, [10 * MINUTE_MS, 50 * MINUTE_MS]);
}

#[test]
fn an_election_is_bridged_and_an_outage_is_a_gap() {
    let mut ledger = Ledger::default();
    for (from, to) in [(70, 80), (81, 90), (200, 210)] {
        run(&mut ledger, from, to);
    }
    let before = span(HOUR_MS, 70 * MINUTE_MS - 1);
    let outage = span(90 * MINUTE_MS, 200 * MINUTE_MS - 1);
    let report = |now_ms| ledger.report(span(HOUR_MS, u64::MAX), now_ms);
    let current = report(210 * MINUTE_MS + 3_000);
    assert_eq!(
        (current.to_ms, current.gaps),
        (210 * MINUTE_MS, vec![before, outage])
    );
    let since = span(210 * MINUTE_MS, 300 * MINUTE_MS);
    assert_eq!(report(300 * MINUTE_MS).gaps, [before, outage, since]);
}

#[test]
fn a_clock_in_the_future_neither_empties_nor_blocks_the_ledger() {
    let mut ledger = Ledger::default();
    run(&mut ledger, 60, 90);
    ledger.book(&steady(), 1_000_000 * HOUR_MS + 5);
    run(&mut ledger, 90, 120);
    let report = ledger.report(span(HOUR_MS, 2 * HOUR_MS), 2 * HOUR_MS);
    assert_eq!(report.applications[&app()].actual, HOURLY);
}

#[test]
fn the_oldest_hours_go() {
    let mut ledger = Ledger::default();
    for hour in 0..MAX_HOURS as u64 + 2 {
        ledger.book(&steady(), hour * HOUR_MS + 5);
    }
    assert_eq!(ledger.hours.len(), MAX_HOURS);
    assert_eq!(ledger.hours.keys().next(), Some(&2));

    let app = |number| (format!("a/a{number}").parse().unwrap(), Account::default());
    let large = Arc::new(Hour {
        covered: vec![span(0, 1)],
        accounts: (0..MAX_ACCOUNTS / 100).map(app).collect(),
        clusters: BTreeMap::new(),
    });
    let mut ledger = Ledger::default();
    assert!(ledger.merge((0..150).map(|hour| (hour, large.clone())).collect()));
    assert_eq!(ledger.hours.keys().next(), Some(&50));
    assert!(!ledger.merge([(49, large)].into()));
}

#[test]
fn a_copy_catches_up_in_pages_and_a_poorer_hour_never_replaces_its_own() {
    let (mut leader, mut copy) = (Ledger::default(), Ledger::default());
    run(&mut leader, 10, 150);
    let stale = leader.clone();
    run(&mut leader, 150, 200);
    let mut pages = 0;
    while copy.merge(leader.better_than(&copy.coverage(), 1)) {
        pages += 1;
    }
    assert!(!copy.merge(stale.hours));
    assert_eq!((pages, copy), (4, leader));
}

#[test]
fn rent_follows_the_request_and_energy_and_egress_follow_the_use() {
    let inventory = inventory(&plain_shop());
    let amounts = |loads: &Loads| rates(&inventory, loads, &mut Origins::default());
    let declared = amounts(&Loads::default());
    // 750m at 0.02 EUR/h, 10 W and 400 g/kWh.
    let want = Amounts {
        cost_ueur: 15_000,
        energy_mwh: 7_500,
        carbon_mg: 3_000,
    };
    assert_eq!((declared.actual, declared.staying_put), (want, want));
    let reports = Reports::calling(1_000).cpu(&inventory, "cloud", "front", 50);
    // 3.6 GB from edge to cloud at 0.05 EUR/GiB.
    let want = Amounts {
        cost_ueur: 15_000 + 167_638,
        energy_mwh: 3_000,
        carbon_mg: 1_200,
    };
    assert_eq!(amounts(&reports.loads(&inventory)).actual, want);
}

#[test]
fn only_an_optimising_move_sets_the_two_accounts_apart() {
    let mut world = plain_shop();
    let (slot, cluster) = (of_shop("store").slot(0), name("cloud"));
    world.one(Command::DrainCluster { cluster }).unwrap();
    world.run(40);
    assert_eq!(world.live(&slot).1.cluster, name("fog"));
    let mut origins = Origins::default();
    let mut surcharge = |kb: &KnowledgeBase| {
        let account = rates(&Inventory::of(kb, 0), &Loads::default(), &mut origins);
        account.actual.cost_ueur - account.staying_put.cost_ueur
    };
    let mut kb = world.kb.clone();
    assert_eq!(surcharge(&kb), 0);
    kb.raw().migrations.get_mut(&slot).unwrap().reason = Reason::Goal;
    // 250m at 0.04 instead of 0.02 EUR/h.
    assert_eq!(surcharge(&kb), 5_000);
    // An update in place replaces the record of the move.
    kb.raw().migrations.get_mut(&slot).unwrap().reason = Reason::Update;
    assert_eq!(surcharge(&kb), 5_000);
    // A failover starts anew.
    let (epoch, _) = kb.bindings().live(&slot).unwrap();
    let binding = kb
        .raw()
        .slots
        .get_mut(&slot)
        .unwrap()
        .get_mut(&epoch)
        .unwrap();
    Arc::make_mut(binding).cluster = name("edge");
    assert_eq!(surcharge(&kb), 0);
}

#[test]
fn an_hour_of_an_earlier_release_opens_and_its_amounts_have_no_cluster() {
    let amounts = r#"{"cost_ueur":600,"energy_mwh":0,"carbon_mg":0}"#;
    let old = format!(
        r#"{{"covered":[{{"from_ms":0,"to_ms":60000}}],"accounts":{{"a/b":{{"actual":{amounts},"staying_put":{amounts}}}}}}}"#
    );
    let hour: Hour = serde_json::from_str(&old).unwrap();
    assert_eq!(serde_json::to_string(&hour).unwrap(), old);
    let mut ledger = Ledger::default();
    ledger.merge([(0, Arc::new(hour))].into());
    run(&mut ledger, 1, 2);
    let report = ledger.report(span(0, HOUR_MS), 2 * MINUTE_MS);
    assert_eq!(report.without_cluster().actual.cost_ueur, 600);
    assert_eq!(report.clusters[&name("edge")].actual.cost_ueur, MINUTE_MS);
}

proptest! {
    #[test]
    fn clusters_and_applications_have_the_same_sum_in_any_period(
        entries in vec((1..120_000_u64, vec((0..4, 0..4, 0..10_000_000_u64), 0..8)), 1..90),
        (from_ms, length_ms) in (0..HOUR_MS, 1..2 * HOUR_MS),
    ) {
        let (mut ledger, mut now_ms) = (Ledger::default(), 1);
        for (pause_ms, rows) in entries {
            let rates = rows.into_iter().map(|(app, cluster, amount)| {
                let actual = Amounts { cost_ueur: amount, energy_mwh: amount / 999, carbon_mg: 0 };
                let key = (format!("a/a{app}").parse().unwrap(), name(&format!("c{cluster}")));
                (key, Account { actual, staying_put: HOURLY })
            });
            now_ms += pause_ms;
            ledger.book(&Rates(rates.collect()), now_ms);
        }
        let report = ledger.report(span(from_ms, from_ms + length_ms), now_ms);
        let by_cluster: Account = report.clusters.into_values().sum();
        prop_assert_eq!(by_cluster, report.applications.into_values().sum::<Account>());
    }

    #[test]
    fn every_millisecond_is_booked_once_or_is_in_a_gap_whatever_the_clock_does(
        steps in vec(prop_oneof![4 => 0..130_000_i64, 1 => -5_000_000..5_000_000_i64], 1..80),
    ) {
        let (mut ledger, mut now_ms, mut booked) = (Ledger::default(), 200 * HOUR_MS, 0);
        for step in steps {
            now_ms = now_ms.saturating_add_signed(step);
            let entry = ledger.book(&steady(), now_ms);
            booked += entry.values().map(|it| it.actual.cost_ueur).sum::<u64>();
        }
        let report = ledger.report(span(0, u64::MAX), 1_000 * HOUR_MS);
        let missing: u64 = report.gaps.iter().map(|it| it.to_ms - it.from_ms).sum();
        prop_assert_eq!(report.applications[&app()].actual.cost_ueur, booked);
        prop_assert_eq!(booked + missing, report.to_ms - report.from_ms);
    }
}

#[test]
fn a_series_sums_the_chosen_applications_step_by_step() {
    let mut ledger = Ledger::default();
    run(&mut ledger, 150, 270);
    let mut query = SeriesQuery {
        period: span(0, 270 * MINUTE_MS),
        step_hours: NonZeroU64::new(2).unwrap(),
        applications: [app()].into(),
    };
    let figures = |query: &SeriesQuery| -> Vec<_> {
        let steps = ledger.series(query).into_iter();
        steps
            .map(|it| {
                [it.span.to_ms, it.covered_ms, it.account.actual.cost_ueur].map(|ms| ms / MINUTE_MS)
            })
            .collect()
    };
    assert_eq!(figures(&query), [[120, 0, 0], [240, 90, 90], [270, 30, 30]]);
    query.applications.clear();
    assert_eq!(figures(&query)[1], [240, 90, 0]);
    query.period.to_ms = u64::MAX;
    assert_eq!(figures(&query).len() as u64, MAX_STEPS);
}
