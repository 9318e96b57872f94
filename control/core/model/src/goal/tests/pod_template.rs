//! The fields that only Kubernetes reads.

use super::*;

#[test]
fn a_template_is_kept_with_its_types_and_runs_the_image() {
    let written = r#"command: [sh]
      podTemplate:
        spec:
          volumes: [{ secret: { defaultMode: 0440, items: [{ mode: 256 }] }, name: tls }]
          hostPID: false
        metadata: { annotations: { port: "80" } }"#;
    let runtime = service(written).runtime;
    assert!(runtime.in_image);
    assert_eq!(
        runtime.pod_template.unwrap().0,
        r#"{"metadata":{"annotations":{"port":"80"}},"spec":{"hostPID":false,"volumes":[{"name":"tls","secret":{"defaultMode":288,"items":[{"mode":256}]}}]}}"#
    );
}

#[test]
fn a_template_cannot_touch_the_parts_that_weft_depends_on() {
    let large = format!("{{ spec: {{ hostname: {} }} }}", "a".repeat(16 << 10));
    for (template, wanted) in [
        ("[a]", ": fields are expected"),
        (large.as_str(), ": has 16408 bytes"),
        ("{ tolerations: [] }", ".tolerations: is not known here"),
        ("{ metadata: { name: a } }", ".metadata.name: is not known"),
        (
            "{ metadata: { labels: { app.kubernetes.io/name: a } } }",
            ".metadata.labels.app.kubernetes.io/name: is set by Weft",
        ),
        (
            "{ metadata: { annotations: { weft.dev/attach: a } } }",
            ".metadata.annotations.weft.dev/attach: is set by Weft",
        ),
        (
            "{ spec: { hostNetwork: true } }",
            ".spec.hostNetwork: is set by Weft",
        ),
        (
            "{ spec: { hostAliases: null } }",
            ".spec.hostAliases: has no value",
        ),
        ("{ spec: { $patch: replace } }", ".spec.$patch: patch"),
        ("{ spec: { containers: {} } }", ".spec.containers: a list"),
        (
            "{ spec: { containers: [{ name: s, image: b }] } }",
            ".spec.containers[0].image: is set by Weft",
        ),
        (
            "{ spec: { containers: [{ name: s, resources: { limits: { cpu: 1 } } }] } }",
            ".spec.containers[0].resources.limits.cpu: is set by Weft",
        ),
        (
            "{ spec: { containers: [{ name: s, env: [{ name: WEFT_A }] }] } }",
            ".spec.containers[0].env[0].name: is set by Weft",
        ),
        (
            "{ spec: { containers: [{ name: typo }] } }",
            ".spec.containers[0]: has no image",
        ),
        (
            "{ spec: { volumes: [{ name: claim-0 }] } }",
            ".spec.volumes[0].name: \"claim-0\" names",
        ),
    ] {
        let message = errors(&format!("podTemplate: {template}"));
        let wanted = format!("spec.services[0].podTemplate{wanted}");
        assert!(message.contains(&wanted), "{wanted}: {message}");
    }
}

#[test]
fn only_a_slots_own_volume_describes_a_claim() {
    let volume = |fields: &str| format!("volumes: [{{ name: a, mountPath: /a, {fields} }}]");
    let described = volume("size: 2Gi, storageClassName: fast");
    let own = service(&described).runtime.volumes.remove(0);
    assert_eq!(
        (own.size, own.storage_class.as_deref()),
        (Some(Bytes::new(2 << 30)), Some("fast"))
    );
    for (fields, wanted) in [
        ("size: 0Gi", "size: \"0Gi\" is not valid"),
        ("storageClassName: A", "storageClassName: \"A\" is not"),
        ("size: 1Gi, emptyDir: {}", "size: is only for a slot's own"),
    ] {
        let message = errors(&volume(fields));
        assert!(message.contains(wanted), "{wanted}: {message}");
    }
}
