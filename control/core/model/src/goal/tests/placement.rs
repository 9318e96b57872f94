//! An application's priority and partition, and the bandwidth of its links.

use super::*;

/// The application with `fields` in its `spec`.
fn application(fields: &str) -> Application {
    parse(&file(&format!("\n  {fields}"))).unwrap().remove(0)
}

#[test]
fn priority_and_partition_are_stored_only_if_given() {
    let plain = application("partition: {}");
    let stored = serde_json::to_string(&plain).unwrap();
    assert!(!stored.contains("priority") && !stored.contains("partition"));

    let low = application("priority: -5");
    assert_eq!(low.priority, -5);
    let north = application("partition: { zone: north }");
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
fn only_a_goal_with_expressions_stores_them() {
    let plain = parse(&file("constraints: { matchExpressions: [] }")).unwrap();
    assert!(
        !serde_json::to_string(&plain)
            .unwrap()
            .contains("expressions")
    );
    let fields = "constraints: { matchExpressions: [{ key: a.io/b, operator: In, values: [7] }] }";
    assert_eq!(
        serde_json::to_string(&service(fields).constraints.expressions).unwrap(),
        r#"[{"key":"a.io/b","operator":"In","values":["7"]}]"#
    );
}

#[test]
fn a_wrong_expression_is_refused_by_its_field() {
    for (fields, expected) in [
        (
            "key: a, operator: Gt, values: [1]",
            "[0].operator: \"Gt\" is not known: use In, NotIn, Exists, DoesNotExist",
        ),
        (
            "key: a, operator: NotIn",
            "[0].values: NotIn needs values: list",
        ),
        (
            "key: a, operator: In, values: []",
            "[0].values: In needs values",
        ),
        (
            "key: a, operator: Exists, values: [b]",
            "[0].values: Exists takes no values, and has \"b\": remove",
        ),
        (
            "key: '', operator: Exists",
            "[0].key: \"\" is not a label's key",
        ),
        (
            "key: a/b/c, operator: Exists",
            "[0].key: \"a/b/c\" is not a label's key",
        ),
        (
            "key: a, operator: In, values: [b, c d]",
            "[0].values[1]: \"c d\" is not a label's value: write",
        ),
        (
            "key: weft.dev/security-class, operator: NotIn, values: [Low]",
            "[0].values[0]: \"Low\" is not a value of weft.dev/security-class: use none, low,",
        ),
        ("key: a", "operator"),
    ] {
        let error = errors(&format!(
            "constraints: {{ matchExpressions: [{{ {fields} }}] }}"
        ));
        assert!(error.contains(expected), "{error}");
    }
}
