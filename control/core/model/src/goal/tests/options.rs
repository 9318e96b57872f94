//! A container's names, privileges, limits and devices.

use crate::goal::{Application, GoalErrors, options::ContainerOptions, parse};

fn attempt(fields: &str) -> Result<Application, GoalErrors> {
    let head = "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: { name: a }";
    parse(&format!(
        "{head}\nspec: {{ services: [{{ name: a, {fields} }}] }}"
    ))
    .map(|mut it| it.remove(0))
}

fn options(fields: &str) -> ContainerOptions {
    let mut goal = attempt(&format!("image: a, {fields}")).unwrap();
    goal.services
        .pop_first()
        .unwrap()
        .1
        .runtime
        .options()
        .clone()
}

#[test]
fn a_wrong_option_is_refused_by_field_and_value() {
    let many = format!(
        "hostAliases: [{}]",
        ["{ ip: '::1', hostnames: [a] }"; 3_000].join(",")
    );
    for (fields, cause) in [
        ("hostname: 'a b'", "hostname: \"a b\" is not a valid name"),
        (
            "hostAliases: [{ ip: 1.2.3, hostnames: [a] }]",
            "hostAliases[0].ip: \"1.2.3\"",
        ),
        (
            "hostAliases: [{ ip: '::1', hostnames: [\"a\\nb\"] }]",
            "is not a valid name",
        ),
        ("hostAliases: [{ ip: '::1', hostnames: [] }]", "has no name"),
        (&many, "the limit is 65536"),
        (
            "securityContext: { capabilities: { add: [NET] } }",
            "add: \"NET\" is not a capability",
        ),
        (
            "securityContext: { sysctls: [{ name: vm.max_map_count, value: 1 }] }",
            "set it on the host",
        ),
        (
            "securityContext: { sysctls: [{ name: net./../vm, value: 1 }] }",
            "is not a sysctl",
        ),
        (
            "ulimits: [{ name: files, soft: 1 }]",
            "\"files\" is not a limit",
        ),
        (
            "ulimits: [{ name: nofile, soft: -1, hard: 5 }]",
            "soft at most hard",
        ),
        (
            "hostNetwork: true, egress: none",
            "hostNetwork: excludes egress",
        ),
        (
            "hostNetwork: true, ports: [{ name: p, port: 80 }]",
            "hostNetwork: excludes ports",
        ),
        ("devices: [{ hostPath: ttyUSB0 }]", "devices[0].hostPath"),
        ("devices: [{ hostPath: /dev }]", "is reserved"),
        (
            "devices: [{ hostPath: /dev/a }, { hostPath: /dev/b, path: /dev/a }]",
            "is taken",
        ),
    ] {
        let error = attempt(&format!("image: a, {fields}"))
            .unwrap_err()
            .to_string();
        assert!(error.contains(cause), "{error}");
    }
    let error = attempt("command: [a], hostname: b")
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("hostname: is only for containers"),
        "{error}"
    );
}

#[test]
fn only_power_over_the_host_is_a_privilege() {
    for (fields, privilege) in [
        ("hostname: a, ulimits: [{ name: memlock, soft: -1 }]", ""),
        (
            "securityContext: { capabilities: { add: [cap_chown], drop: [ALL] }, supplementalGroups: [20] }",
            "",
        ),
        (
            "securityContext: { sysctls: [{ name: net.core.somaxconn, value: 1024 }] }",
            "",
        ),
        (
            "securityContext: { privileged: true }",
            "securityContext.privileged",
        ),
        (
            "securityContext: { capabilities: { add: [all] } }",
            "securityContext.capabilities.add (ALL)",
        ),
        (
            "securityContext: { capabilities: { add: [MKNOD] } }",
            "securityContext.capabilities.add (MKNOD)",
        ),
        (
            "securityContext: { sysctls: [{ name: net.ipv4.ip_forward, value: 1 }] }",
            "securityContext.sysctls (net.ipv4.ip_forward)",
        ),
        ("hostNetwork: true", "hostNetwork"),
        ("ulimits: [{ name: rtprio, soft: 9 }]", "ulimits (rtprio)"),
        ("devices: [{ hostPath: /dev/dri }]", "devices (/dev/dri)"),
    ] {
        assert_eq!(options(fields).privilege().unwrap_or_default(), privilege);
    }
}

#[test]
fn capabilities_are_added_and_dropped_as_by_docker() {
    for (changes, mask) in [
        ("", 0xa004_25fb_u64),
        ("add: [NET_ADMIN], drop: [NET_RAW]", 0xa004_15fb),
        ("add: [CHOWN], drop: [ALL]", 1),
        ("add: [ALL], drop: [CHOWN]", 0x1ff_ffff_fffe),
    ] {
        let options = options(&format!(
            "securityContext: {{ capabilities: {{ {changes} }} }}"
        ));
        assert_eq!(
            options.capabilities().map(|it| 1 << it.0).sum::<u64>(),
            mask,
            "{changes}"
        );
    }
}
