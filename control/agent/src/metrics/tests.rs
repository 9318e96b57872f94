use control_model::{name::InstanceId, report::InstanceReport};
use weft_testkit::metrics::{check_page, parse};

use super::*;

fn instance(phase: Phase) -> InstanceReport {
    InstanceReport::new(
        InstanceId {
            service: "shop/app/web".to_owned(),
            instance: 0,
            epoch: 1,
        },
        "n1",
        phase,
        "",
    )
}

#[test]
fn an_agents_metrics_read_back() {
    let now = Instant::now();
    let report = Report {
        instances: [Phase::Ready, Phase::Ready, Phase::Refused]
            .map(instance)
            .into(),
        ..Report::default()
    };
    let gauges = Gauges {
        lease_ends: Some(now + Duration::from_millis(2_500)),
        renewals: 7,
        streams: 2,
        report: Arc::new(report),
    };
    let text = render("edge", &gauges, Duration::from_secs(60), now);
    let families = parse(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
    let samples: Vec<_> = families.values().flatten().collect();
    for (series, value) in [
        ("weft_agent_lease_left_seconds{cluster=\"edge\"}", 2.5),
        ("weft_agent_renewals_total{cluster=\"edge\"}", 7.0),
        ("weft_agent_streams_total{cluster=\"edge\"}", 2.0),
        (
            "weft_agent_instances{cluster=\"edge\",state=\"ready\"}",
            2.0,
        ),
        (
            "weft_agent_instances{cluster=\"edge\",state=\"refused\"}",
            1.0,
        ),
        ("weft_agent_nodes{cluster=\"edge\",state=\"away\"}", 0.0),
        (
            "weft_agent_certificate_left_seconds{cluster=\"edge\"}",
            60.0,
        ),
    ] {
        let sample = (series.to_owned(), value);
        assert!(samples.contains(&&sample), "{sample:?}\n{text}");
    }
}

#[test]
fn the_metrics_page_names_every_family_and_no_other() {
    let text = render("edge", &Gauges::default(), Duration::ZERO, Instant::now());
    check_page("Agents", families::ALL, &text);
}
