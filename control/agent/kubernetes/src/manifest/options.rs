//! A container's names and security context. Whatever hands over a node is left to `podTemplate`, which the cluster's admin opens.

use control_model::{
    goal::{
        options::{ContainerOptions, Hook},
        runtime::Volume,
    },
    name::Name,
};
use serde_json::{Value, json};

use super::host_aliases::host_name;

fn refusal(what: &str, way_out: &str) -> String {
    format!(
        "{what} is not offered by a Kubernetes cluster: {way_out}, or keep the service out by its constraints"
    )
}

/// Adds the options to a pod's `spec`.
pub(super) fn apply(spec: &mut Value, options: &ContainerOptions) -> Result<(), String> {
    if let Some(field) = options.privilege() {
        return Err(refusal(&field, "use podTemplate"));
    }
    if !options.ulimits.is_empty() {
        return Err(refusal("ulimits", "leave it out"));
    }
    if let Some(hostname) = &options.hostname {
        let label = hostname.parse::<Name>();
        let label = label.map_err(|_| {
            refusal(
                &format!("hostname ({hostname})"),
                "use lower-case letters, digits and hyphens",
            )
        })?;
        spec["hostname"] = json!(label);
    }
    for alias in &options.host_aliases {
        let ip = alias
            .ip
            .ok_or_else(|| refusal("hostAliases (host-gateway)", "write an address"))?;
        let names: Result<Vec<_>, _> = alias.hostnames.iter().map(|it| host_name(it)).collect();
        push(
            &mut spec["hostAliases"],
            json!({ "ip": ip, "hostnames": names? }),
        );
    }
    for group in &options.groups {
        let number = group.parse::<i32>().ok().filter(|it| *it >= 0);
        let number = number.ok_or_else(|| {
            refusal(
                &format!("securityContext.supplementalGroups ({group})"),
                "write its number",
            )
        })?;
        push(
            &mut spec["securityContext"]["supplementalGroups"],
            json!(number),
        );
    }
    for (name, value) in &options.sysctls {
        // The kubelet would refuse the pod, again and again.
        if name == "net.core.somaxconn" {
            return Err(refusal(
                "securityContext.sysctls (net.core.somaxconn)",
                "use podTemplate",
            ));
        }
        push(
            &mut spec["securityContext"]["sysctls"],
            json!({ "name": name, "value": value }),
        );
    }
    if options.init {
        // The pod's pause process is then PID 1.
        spec["shareProcessNamespace"] = json!(true);
    }
    let container = &mut spec["containers"][0];
    // Without an open input, a terminal's shell ends at once.
    for (key, is_set) in [
        ("tty", options.tty),
        ("stdin", options.stdin || options.tty),
    ] {
        if is_set {
            container[key] = json!(true);
        }
    }
    for (key, hooks) in [
        ("postStart", &options.post_start),
        ("preStop", &options.pre_stop),
    ] {
        let is_plain =
            |it: &Hook| it.user.is_none() && it.working_dir.is_none() && it.env.is_empty();
        match &hooks[..] {
            [] => {}
            [hook] if is_plain(hook) => {
                container["lifecycle"][key] = json!({ "exec": { "command": hook.command } });
            }
            _ => {
                let what = format!("{key} with several commands, or with user, workingDir or env,");
                return Err(refusal(&what, "write one plain command"));
            }
        }
    }
    for (key, names) in [
        ("add", &options.added_capabilities),
        ("drop", &options.dropped_capabilities),
    ] {
        for name in names {
            push(
                &mut container["securityContext"]["capabilities"][key],
                json!(name),
            );
        }
    }
    if options.no_new_privileges {
        container["securityContext"]["allowPrivilegeEscalation"] = json!(false);
    }
    Ok(())
}

pub(super) fn empty_dir(volume: &Volume) -> Value {
    match volume.memory.map(|it| it.size) {
        None => json!({}),
        Some(None) => json!({ "medium": "Memory" }),
        Some(Some(size)) => json!({ "medium": "Memory", "sizeLimit": size.to_string() }),
    }
}

fn push(list: &mut Value, item: Value) {
    match list.as_array_mut() {
        Some(items) if items.contains(&item) => {}
        Some(items) => items.push(item),
        None => *list = json!([item]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(options: Value) -> Result<Value, String> {
        let mut spec = json!({ "containers": [{}] });
        apply(&mut spec, &serde_json::from_value(options).unwrap()).map(|()| spec)
    }

    #[test]
    fn options_reach_the_pod_or_keep_the_service_out() {
        assert_eq!(
            applied(json!({ "may_complete": true })),
            Ok(json!({ "containers": [{}] }))
        );
        let aliases = json!([{ "ip": "192.0.2.7", "hostnames": ["printer"] }]);
        let options = json!({ "hostname": "a", "host_aliases": aliases, "groups": ["20"], "dropped_capabilities": ["ALL"] });
        let pod = json!({
            "hostname": "a", "hostAliases": aliases, "securityContext": { "supplementalGroups": [20] },
            "containers": [{ "securityContext": { "capabilities": { "drop": ["ALL"] } } }],
        });
        assert_eq!(applied(options), Ok(pod));
        let options = json!({ "init": true, "tty": true, "pre_stop": [{ "command": ["drain"] }] });
        let lifecycle = json!({ "preStop": { "exec": { "command": ["drain"] } } });
        let pod = json!({
            "shareProcessNamespace": true, "containers": [{ "tty": true, "stdin": true, "lifecycle": lifecycle }],
        });
        assert_eq!(applied(options), Ok(pod));
        for (options, field) in [
            (json!({ "privileged": true }), "securityContext.privileged"),
            (
                json!({ "post_start": [{ "command": ["a"], "user": "root" }] }),
                "postStart",
            ),
            (
                json!({ "devices": { "/dev/a": "/dev/b" } }),
                "devices (/dev/b)",
            ),
            (json!({ "ulimits": { "nofile": [1, 1] } }), "ulimits"),
            (json!({ "hostname": "a.b" }), "hostname (a.b)"),
            (
                json!({ "groups": ["video"] }),
                "securityContext.supplementalGroups (video)",
            ),
            (
                json!({ "host_aliases": [{ "hostnames": ["a"] }] }),
                "hostAliases",
            ),
        ] {
            assert!(applied(options).unwrap_err().starts_with(field), "{field}");
        }
    }
}
