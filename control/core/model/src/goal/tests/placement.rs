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

#[test]
fn a_wrong_location_toleration_or_distance_is_refused_by_its_field() {
    let near = |fields| format!("constraints: {{ location: {{ {fields} }} }}");
    for (fields, expected) in [
        (
            near("latitude: 91, longitude: 0, maxDistance: 1km"),
            "location.latitude: \"91\" is not a latitude: write decimal degrees from -90 to 90",
        ),
        (
            near("latitude: 0, longitude: 11E, maxDistance: 1km"),
            "location.longitude: \"11E\" is not a longitude",
        ),
        (
            near("latitude: .nan, longitude: 0, maxDistance: 1km"),
            "location.latitude",
        ),
        (
            near("latitude: 0, longitude: 0, maxDistance: 50"),
            "location.maxDistance: \"50\" is not a distance: write 50km",
        ),
        (near("latitude: 0, longitude: 0"), "maxDistance"),
        (
            "tolerationSeconds: -1".to_owned(),
            "tolerationSeconds: -1 is out of range: use 0 to",
        ),
    ] {
        let error = errors(&fields);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_fields_of_level_13_need_leads_that_know_them() {
    for fields in [
        "outlierDetection: false",
        "tolerationSeconds: 5m",
        "constraints: { location: { latitude: -33.9, longitude: 18, maxDistance: 1.5km } }",
        "ports: [{ name: p, port: 80 }]\n      autoscale: { max: 2, responseTime: 200ms }",
    ] {
        assert_eq!(parse(&file(fields)).unwrap()[0].level(), 13, "{fields}");
    }
}

#[test]
fn closing_connections_needs_leads_of_level_15() {
    let goals = parse(&file("closeConnectionsOnUnready: true")).unwrap();
    assert_eq!(goals[0].level(), 15);
}
