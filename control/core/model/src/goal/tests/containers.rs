//! The fields about containers and nodes.

use super::*;
use crate::goal::runtime::Egress;

fn source(service: &Service) -> ProgramSource {
    ProgramSource::of(service.image.as_deref(), &service.command, &service.runtime)
}

#[test]
fn a_command_runs_in_the_image_and_a_stored_goal_is_told_of_the_change() {
    for (fields, want) in [
        ("", ProgramSource::Image),
        ("entrypoint: [sh, -c]", ProgramSource::Image),
        ("command: [sh]\n      args: [-x]", ProgramSource::Image),
        (
            "command: [sh]\n      readOnlyRoot: true",
            ProgramSource::Image,
        ),
        (
            "command: [sh]\n      imagePullSecrets: [a]",
            ProgramSource::Image,
        ),
        (
            "command: [sh]\n      egress: none",
            ProgramSource::HostOrImage,
        ),
        (
            "command: [sh]\n      readOnlyRoot: false",
            ProgramSource::HostOrImage,
        ),
    ] {
        assert_eq!(source(&service(fields)), want, "{fields}");
        let stored = parse(&file(fields)).unwrap().remove(0);
        let applied = stored.clone().with_safe_defaults();
        assert!((applied.services.values()).all(|it| source(it) == ProgramSource::Image));
        let changes = applied.changed_defaults(&stored).len();
        assert_eq!(changes, usize::from(want == ProgramSource::HostOrImage));
    }
    let both = service("entrypoint: [sh, -c]\n      args: [id, 7]");
    assert_eq!(
        [both.command, both.runtime.args],
        [["sh", "-c"], ["id", "7"]]
    );
    assert_eq!(service("egress: None").runtime.egress, Egress::None);
}

#[test]
fn both_spellings_mean_the_same_and_need_the_new_level() {
    for (one, other) in [
        (
            "imagePullSecrets: [a, b]",
            "imagePullSecrets: [{ name: a }, b, a]",
        ),
        (
            "constraints: { arch: arm64 }",
            "constraints: { arch: [aarch64, ARM64] }",
        ),
        (
            "constraints: { arch: [amd64, 386] }",
            "constraints: { arch: [\"386\", x86_64] }",
        ),
        (
            "constraints: { cluster: edge }",
            "constraints: { cluster: [edge] }",
        ),
        (
            "constraints: { cluster: 7 }",
            "constraints: { cluster: [\"7\"] }",
        ),
        (
            "nodeSelector: { gpu: true }",
            "nodeSelector: { gpu: \"true\" }",
        ),
        ("egress: none", "egress: NONE"),
        ("args: [1]", "args: [\"1\"]"),
    ] {
        assert_eq!(service(one), service(other));
    }
    let defaults = "egress: host\n      args: []\n      constraints: { arch: [] }";
    assert_eq!(service(defaults), service(""));
}

#[test]
fn a_container_s_field_without_an_image_is_refused_with_the_way_out() {
    for (fields, way_out) in [
        (
            "entrypoint: [a]",
            "entrypoint: is only for containers: add image, or write command",
        ),
        (
            "command: [a]\n      args: [b]",
            "args: is only for containers: add image, or append the arguments to command",
        ),
        (
            "command: [a]\n      readOnlyRoot: true",
            "readOnlyRoot: is only for containers: add image",
        ),
        (
            "command: [a]\n      imagePullSecrets: [b]",
            "imagePullSecrets: is only for containers: add image",
        ),
    ] {
        let errors = parse(&file(fields).replace("      image: a\n", ""))
            .unwrap_err()
            .to_string();
        assert!(
            errors.contains(way_out) && errors.lines().count() == 1,
            "{errors}"
        );
    }
}

#[test]
fn mistakes_name_their_field_and_the_way_out() {
    let many = |count: usize, end: &str| {
        Vec::from_iter((0..count).map(|it| format!("a{it}{end}"))).join(", ")
    };
    let long = "x".repeat(120_000);
    for (fields, want) in [
        ("entrypoint: []", "entrypoint: is empty"),
        ("entrypoint: [\"\"]", "entrypoint[0]: \"\" is not a program"),
        (
            "entrypoint: [a]\n      command: [b]",
            "line 9: spec.services[0].command: command and entrypoint exclude each other",
        ),
        ("args: [\"\", \"a\\0\"]", "args[1]: \"a\\0\" has a NUL"),
        (
            &format!("args: [&x {long}{}]", ", *x".repeat(16)),
            "args: has 2040153 bytes together with env",
        ),
        (
            "egress: any",
            "egress: \"any\" is not known: use host, none, all",
        ),
        (
            "constraints: { arch: x64 }",
            "line 8: spec.services[0].constraints.arch: \"x64\" is not known: use amd64, arm64",
        ),
        (
            "constraints: { cluster: [a, B] }",
            "constraints.cluster: \"B\"",
        ),
        (
            "constraints: { cluster: { name: a } }",
            "a name, or a list of names",
        ),
        (
            &format!("constraints: {{ cluster: [{}] }}", many(65, "")),
            "constraints.cluster: has 65 entries",
        ),
        (
            &format!("nodeSelector: {{ {} }}", many(65, ": b")),
            "nodeSelector: has 65 entries",
        ),
        (
            &format!("nodeSelector: {{ a: {long} }}"),
            "nodeSelector: has 120001 bytes",
        ),
        ("imagePullSecrets: [a_b]", "imagePullSecrets[0]: \"a_b\""),
        (
            "imagePullSecrets: [{ secret: a }]",
            "unknown field `secret`",
        ),
        (
            &format!("imagePullSecrets: [{}]", many(17, "")),
            "imagePullSecrets: has 17 entries",
        ),
    ] {
        let errors = errors(fields);
        assert!(errors.contains(want), "{want}: {errors}");
    }
    assert_eq!(split_arguments(&file("args: [-v, --peers=a,b]")).len(), 1);
}
