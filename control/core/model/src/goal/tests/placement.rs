//! An application's priority and partition, and the bandwidth of its links.

use super::*;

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
