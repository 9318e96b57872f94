//! The fields of updates, jobs, spreading, shared volumes and link policies.

use ebpf_common::addr::Policy;

use super::*;

const HOST_VOLUME: &str = "volumes: [{ name: a, mountPath: /a, hostPath: /b";
const LINK: &str = "\n  links: [{ from: s, to: s";

#[test]
fn they_become_checked_types() {
    assert_eq!(
        service("minReadySeconds: 0\n      maxUnavailable: 25%\n      maxSurge: 0").update,
        UpdatePolicy {
            min_ready_s: Some(0),
            max_unavailable: Some(Portion::Percent(25)),
            max_surge: Some(Portion::Count(0)),
        }
    );
    for (fields, spread) in [
        ("", None),
        ("spread: cluster", Some(Spread::Cluster)),
        ("spread: node", Some(Spread::Node)),
    ] {
        assert_eq!(service(fields).spread, spread);
    }
    for (fields, restart) in [
        ("", Restart::Always),
        ("restart: onFailure", Restart::OnFailure),
        ("restart: on-failure", Restart::OnFailure),
        ("restartPolicy: OnFailure", Restart::OnFailure),
        ("restart: never", Restart::Never),
        ("restart: no", Restart::Never),
    ] {
        assert_eq!(service(fields).runtime.restart, restart, "{fields}");
    }
    for (field, is_local) in [
        ("", false),
        ("shared: true", false),
        ("shared: false", true),
    ] {
        let runtime = service(&format!("{HOST_VOLUME}, {field} }}]")).runtime;
        assert_eq!(runtime.volumes[0].is_local(), is_local, "{field}");
    }
    let linked = parse(&file(&format!("{LINK}, policy: closest }}]"))).unwrap();
    assert_eq!(linked[0].links[0].policy, Some(PolicyName(Policy::Closest)));
}

#[test]
fn their_mistakes_name_field_and_way_out() {
    let volume = "volumes: [{ name: a, mountPath: /a";
    let zero = "\n      maxUnavailable: 0";
    for (fields, field, way_out) in [
        (
            "minReadySeconds: 86401",
            "minReadySeconds",
            "use 0 to 86400",
        ),
        ("maxSurge: 101%", "maxSurge", "0% to 100%"),
        ("maxSurge: -1", "maxSurge", "use 0 to 1000"),
        ("maxUnavailable: 0.5", "maxUnavailable", "0% to 100%"),
        (
            &format!("maxSurge: 0%{zero}"),
            "maxUnavailable",
            "maxSurge is 0 too",
        ),
        (
            &format!("writers: one{zero}"),
            "maxUnavailable",
            "use 1 or more",
        ),
        (
            &format!("{volume} }}]{zero}"),
            "maxUnavailable",
            "volume of its own",
        ),
        ("spread: zone", "spread", "use cluster, node"),
        (
            "restart: sometimes",
            "restart",
            "use always, onFailure, never",
        ),
        (
            &format!("{volume}, shared: true }}]"),
            "volumes[0].shared",
            "in hostPath",
        ),
        (
            &format!("{LINK}, policy: near }}]"),
            "links[0].policy",
            "use balanced",
        ),
    ] {
        let error = errors(fields);
        assert!(error.contains(&format!(".{field}: ")), "{error}");
        assert!(error.contains(way_out), "{error}");
    }
}
