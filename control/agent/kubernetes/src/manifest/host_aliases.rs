//! The names of the services that a pod calls, as `hostAliases`, which allow only RFC 1123 subdomains.

use control_model::assignment::{HostLine, Run};
use serde_json::{Value, json};

const MAX_NAME_BYTES: usize = 253;

pub(super) fn of(lines: &[HostLine]) -> Result<Value, String> {
    let entry = |line: &HostLine| {
        let names: Result<Vec<_>, _> = line.names.iter().map(|it| host_name(it)).collect();
        Ok(json!({ "ip": line.address, "hostnames": names? }))
    };
    lines.iter().map(entry).collect()
}

/// The order for an instance that runs already: a callee's new alias must not end it.
pub(crate) fn without_refused(run: &Run) -> Run {
    let mut run = run.clone();
    for line in &mut run.hosts {
        line.names.retain(|name| {
            host_name(name)
                .inspect_err(
                    |reason| tracing::warn!(%reason, "skipping an invalid host name in a running pod's hostAliases"),
                )
                .is_ok()
        });
    }
    run
}

/// Refuses an alias that would need another spelling, because its callers have it built in.
pub(super) fn host_name(name: &str) -> Result<String, String> {
    let spelled = name
        .to_ascii_lowercase()
        .replace("least_loaded.", "least-loaded.");
    let is_label = |label: &str| {
        let is_allowed = |it: u8| it.is_ascii_alphanumeric() || it == b'-';
        !label.is_empty() && label.trim_matches('-') == label && label.bytes().all(is_allowed)
    };
    if spelled.len() <= MAX_NAME_BYTES && spelled.split('.').all(is_label) {
        return Ok(spelled);
    }
    Err(format!(
        "aliases: it may call {name}, and Kubernetes allows a host name only {MAX_NAME_BYTES} letters, digits, dots and inner \
         hyphens: rename or remove the alias, or keep the service out by its constraints"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_written_in_lower_case_or_refused() {
        assert_eq!(host_name("MyDB.local").unwrap(), "mydb.local");
        assert_eq!(host_name("least_loaded.db").unwrap(), "least-loaded.db");
        for name in ["my_db", "db-.local", "db..local", &"a".repeat(254)] {
            assert!(host_name(name).unwrap_err().contains(name));
        }
    }
}
