//! An application's priority and partition, and the bandwidth of its links.

use super::*;
use crate::{
    command::{Applied, Command},
    world,
};

/// The application with `fields` in its `spec`.
fn application(fields: &str) -> Application {
    parse(&file(&format!("\n  {fields}"))).unwrap().remove(0)
}

#[test]
fn priority_and_partition_need_leads_that_know_them() {
    let plain = application("partition: {}");
    assert_eq!((plain.priority, plain.level()), (0, 0));
    let stored = serde_json::to_string(&plain).unwrap();
    assert!(!stored.contains("priority") && !stored.contains("partition"));

    let low = application("priority: -5");
    assert_eq!(
        (low.priority, low.level()),
        (-5, Feature::Priorities.level())
    );
    let north = application("partition: { zone: north }");
    assert_eq!(north.level(), Feature::Partitions.level());
    assert_eq!(north.partition.unwrap()["zone"], "north");
}

#[test]
fn a_priority_or_partition_beyond_its_limit_is_refused() {
    let error = errors("\n  priority: 1000000001");
    assert!(
        error.starts_with("line 9: spec.priority: 1000000001 is out of range"),
        "{error}"
    );
    let labels: Vec<String> = (0..65).map(|i| format!("k{i}: v")).collect();
    let error = errors(&format!("\n  partition: {{ {} }}", labels.join(", ")));
    assert!(error.contains("spec.partition: has 65 entries"), "{error}");
}

#[test]
fn an_absurd_bandwidth_is_refused_unless_the_link_has_it_already() {
    let linked = |bandwidth: &str, rate: u32| {
        application(&format!(
            "links: [{{ from: s, to: s, bandwidth: {bandwidth}, rate: {rate} }}]"
        ))
    };
    let mut kb = world::founded();
    let mut apply = |level, application| {
        kb.level = level;
        world::apply(&mut kb, 1, Command::Apply(Box::new(application)))
    };
    let level = Feature::Uplinks.level();
    let refusal = apply(level, linked("1000Gbps", 1)).unwrap_err().to_string();
    assert!(
        refusal.starts_with("spec.links[0].bandwidth: 1000Gbps is more"),
        "{refusal}"
    );
    assert_eq!(linked("1000Gbps", 1).warnings(), [refusal]);

    apply(level - 1, linked("1000Gbps", 1)).unwrap();
    assert_eq!(
        apply(level, linked("1000Gbps", 2)),
        Ok(Applied::Generation(2))
    );
    apply(level, linked("2000Gbps", 2)).unwrap_err();
    apply(level, linked("800Gbps", 2)).unwrap();
}
