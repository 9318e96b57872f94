//! The field `autoscale`.

use super::*;

const SERVER: &str = "requests: { cpu: 250m }\n      ports: [{ name: http, port: 80 }]\n      ";

#[test]
fn it_becomes_a_checked_type_and_the_service_starts_with_its_minimum() {
    let all = "autoscale: { min: 2, max: 8, cpu: 70%, callsPerInstance: 100, predict: true }";
    let parsed = service(&format!("{SERVER}{all}"));
    let expected = Autoscale {
        min: 2,
        max: 8,
        cpu_percent: Some(70),
        calls_per_instance: Some(100),
        response_time: None,
        predict: true,
    };
    assert_eq!((parsed.autoscale, parsed.replicas), (Some(expected), 2));
    let least = service(&format!("{SERVER}autoscale: {{ max: 8, cpu: 150% }}"));
    assert_eq!((least.autoscale.unwrap().min, least.replicas), (1, 1));
    let application = parse(&file(&format!("{SERVER}{all}"))).unwrap().remove(0);
    assert_eq!(application.warnings(), [""; 0]);
}

#[test]
fn replicas_beside_it_are_the_starting_count_and_a_warning_says_so() {
    let fields = format!("{SERVER}replicas: 3\n      autoscale: {{ max: 8, cpu: 70% }}");
    assert_eq!(service(&fields).replicas, 3);
    let warnings = parse(&file(&fields)).unwrap()[0].warnings();
    assert!(warnings[0].contains("use autoscale.min"), "{warnings:?}");
}

#[test]
fn a_wrong_value_is_refused_by_its_field() {
    for (fields, expected) in [
        (
            "min: 0, max: 2, cpu: 70%",
            "autoscale.min: 0 is out of range",
        ),
        ("max: 1001, cpu: 70%", "autoscale.max: 1001 is out of range"),
        (
            "min: 3, max: 2, cpu: 70%",
            "autoscale.max: 2 is out of range with min: 3",
        ),
        ("max: 2, cpu: 70", "autoscale.cpu: \"70\" is not a share"),
        ("max: 2, cpu: 0%", "autoscale.cpu: \"0%\" is not a share"),
        (
            "max: 2, callsPerInstance: 0",
            "autoscale.callsPerInstance: 0 is out of range",
        ),
        (
            "max: 2, responseTime: 200",
            "autoscale.responseTime: \"200\" is not a latency",
        ),
        (
            "max: 2, responseTime: 0ms",
            "autoscale.responseTime: 0 cannot be reached",
        ),
        (
            "max: 2, responseTime: 1s, predict: true",
            "autoscale.predict: true needs a load",
        ),
        ("max: 2, predict: true", "autoscale: has no target"),
    ] {
        let error = errors(&format!("{SERVER}autoscale: {{ {fields} }}"));
        let expected = format!("line 10: spec.services[0].{expected}");
        assert!(error.starts_with(&expected), "{error}");
        assert_eq!(error.lines().count(), 1, "{error}");
    }
}

#[test]
fn a_service_that_cannot_scale_is_refused() {
    let request = "requests: { cpu: 1 }\n      ";
    for (fields, target, expected) in [
        ("restart: never", "cpu: 70%", "a job runs to its end"),
        ("writers: one", "cpu: 70%", "only one replica"),
        (
            "replicas: 9",
            "cpu: 70%",
            "line 9: spec.services[0].replicas: 9 is outside",
        ),
        ("replicas: 1", "callsPerInstance: 5", "declare its ports"),
        ("replicas: 1", "responseTime: 1s", "declare its ports"),
    ] {
        let error = errors(&format!(
            "{request}{fields}\n      autoscale: {{ max: 2, {target} }}"
        ));
        assert!(error.contains(expected), "{error}");
    }
    let error = errors("autoscale: { max: 2, cpu: 70% }");
    assert!(error.contains("the service requests none"), "{error}");
}

#[test]
fn the_limit_on_replicas_counts_each_maximum() {
    let services = |count: usize| {
        let one = |i| {
            format!(
                "    - {{ name: s{i}, image: a, requests: {{ cpu: 1 }}, autoscale: {{ max: 1000, cpu: 70% }} }}\n"
            )
        };
        let all: String = (0..count).map(one).collect();
        parse(&format!(
            "{HEAD}metadata: {{ name: shop }}\nspec:\n  services:\n{all}"
        ))
    };
    services(10).unwrap();
    let error = services(11).unwrap_err().to_string();
    assert!(error.contains("more replicas in all"), "{error}");
}
