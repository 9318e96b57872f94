use std::sync::Mutex;

use axum::http::StatusCode;
use control_planner::ledger::{Account, Amounts};
use control_raft::{Log, ProposeError};
use control_state::{
    command::{Batch, Command},
    outcome::{Applied, Outcome, Refusal},
};
use weft_testkit::metrics::{Families, check_page, parse};

use super::*;
use crate::{counters::CountedLog, fixture::base};

fn known() -> Gauges {
    let account = Account {
        actual: Amounts {
            cost_ueur: 1_500_000,
            energy_mwh: 1_000,
            carbon_mg: 250,
        },
        staying_put: Amounts {
            cost_ueur: 2_000_000,
            ..Amounts::default()
        },
    };
    Gauges {
        leads: true,
        term: 3,
        log: vec![("written", 9), ("applied", 8)],
        lag: BTreeMap::from([("b".to_owned(), 2)]),
        database_bytes: Some(4_096),
        room: Some(DiskReserve {
            free: 1_000,
            reserve: 100,
            is_short: false,
        }),
        census: Census::of(&base()),
        conditions: [(["healthy", "ok"], 1)].into(),
        usage: UsageMetrics {
            booked: [("a/shop".parse().unwrap(), account)].into(),
            live: Arc::default(),
        },
        certificate_left: Some(Duration::from_millis(90_500)),
    }
}

fn exported(counters: &Counters) -> Families {
    let text = render("a", &known(), counters);
    parse(&text).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

fn value(families: &Families, series: &str) -> Option<f64> {
    let all = families.values().flatten();
    let mut found = all.filter(|(name, _)| name == series);
    found.next().map(|(_, value)| *value)
}

/// Takes one entry, and no other.
struct Once(Mutex<Option<Vec<Outcome>>>);

impl Log for Once {
    async fn commit(&self, _: Batch) -> Result<(u64, Vec<Outcome>), ProposeError> {
        let outcomes = self.0.lock().unwrap().take();
        match outcomes {
            Some(outcomes) => Ok((1, outcomes)),
            None => std::future::pending().await,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn proposals_are_counted_by_their_outcome_even_if_it_is_unknown() {
    let counters = Arc::new(Counters::default());
    let outcomes = vec![Ok(Applied::Changed), Err(Refusal::NoMesh)];
    let log = CountedLog {
        log: Once(Mutex::new(Some(outcomes))),
        counters: counters.clone(),
    };
    let batch = Batch {
        log_time_ms: 0,
        commands: vec![Command::Tick, Command::Tick],
    };
    log.commit(batch.clone()).await.unwrap();
    let late = timeout(Duration::from_secs(5), log.commit(batch)).await;
    assert!(late.is_err());
    let families = exported(&counters);
    for (series, want) in [
        (
            "weft_lead_commands_total{lead=\"a\",outcome=\"applied\"}",
            1.0,
        ),
        (
            "weft_lead_commands_total{lead=\"a\",outcome=\"refused\"}",
            1.0,
        ),
        (
            "weft_lead_commands_total{lead=\"a\",outcome=\"failed\"}",
            2.0,
        ),
        ("weft_lead_entry_commands_bucket{lead=\"a\",le=\"1\"}", 0.0),
        ("weft_lead_entry_commands_bucket{lead=\"a\",le=\"2\"}", 2.0),
        ("weft_lead_commit_seconds_count{lead=\"a\"}", 1.0),
    ] {
        assert_eq!(value(&families, series), Some(want), "{series}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leads_metrics_read_back() {
    let counters = Arc::new(Counters::default());
    counters.see(4);
    assert_eq!(exported(&counters)["weft_lead_snapshot_age_seconds"], []);
    counters.see(8);
    tokio::time::advance(Duration::from_secs(60)).await;
    counters.see(8);
    for (path, status) in [
        ("/v1/status", 200),
        ("/v1/quotas/x", 403),
        ("/weft.agent.v1.LeadDoor/Follow", 200),
        ("/raft/v1/append", 200),
        ("/", 404),
    ] {
        counters.answered(Area::of(path), StatusCode::from_u16(status).unwrap());
    }
    let (one, two) = (counters.stream(), counters.stream());
    drop(one);
    let families = exported(&counters);
    drop(two);
    for (series, want) in [
        ("weft_lead_is_leader{lead=\"a\"}", 1.0),
        ("weft_lead_log_index{lead=\"a\",state=\"applied\"}", 8.0),
        (
            "weft_lead_follower_lag_entries{lead=\"a\",follower=\"b\"}",
            2.0,
        ),
        ("weft_lead_database_bytes{lead=\"a\"}", 4_096.0),
        ("weft_lead_disk_bytes{lead=\"a\",part=\"free\"}", 1_000.0),
        ("weft_lead_snapshot_age_seconds{lead=\"a\"}", 60.0),
        (
            "weft_lead_requests_total{lead=\"a\",from=\"users\",status=\"4xx\"}",
            1.0,
        ),
        (
            "weft_lead_requests_total{lead=\"a\",from=\"agents\",status=\"2xx\"}",
            1.0,
        ),
        (
            "weft_lead_requests_total{lead=\"a\",from=\"leads\",status=\"2xx\"}",
            1.0,
        ),
        (
            "weft_lead_requests_total{lead=\"a\",from=\"others\",status=\"4xx\"}",
            1.0,
        ),
        ("weft_lead_agent_streams{lead=\"a\"}", 1.0),
        ("weft_lead_clusters{lead=\"a\",state=\"ready\"}", 1.0),
        ("weft_lead_instances{lead=\"a\",state=\"ready\"}", 0.0),
        ("weft_lead_certificate_left_seconds{lead=\"a\"}", 90.0),
    ] {
        assert_eq!(value(&families, series), Some(want), "{series}");
    }
}

#[test]
fn an_applications_amounts_are_in_base_units() {
    let families = exported(&Counters::default());
    for (amount, placement, want) in [
        ("cost_euros", "actual", 1.5),
        ("cost_euros", "staying_put", 2.0),
        ("energy_joules", "actual", 3_600.0),
        ("carbon_grams", "actual", 0.25),
    ] {
        let labels = format!("lead=\"a\",application=\"a/shop\",placement=\"{placement}\"");
        let series = format!("weft_lead_application_{amount}_total{{{labels}}}");
        assert_eq!(value(&families, &series), Some(want), "{series}");
    }
}

#[test]
fn the_metrics_page_names_every_family_and_no_other() {
    let text = render("a", &known(), &Counters::default());
    check_page("Leads", families::ALL, &text);
}
