//! Finds the workloads that depend on Weft's NetworkAttachmentDefinition.

use kube::{Client, Error};

use crate::{cluster::attach::names_network, manifest::NETWORKS, preflight::list};

/// The workloads of a namespace whose pod template names `network`, as `KIND/NAME`.
///
/// # Errors
/// When a kind cannot be listed.
pub async fn network_users(
    client: &Client,
    namespace: &str,
    network: &str,
) -> Result<Vec<String>, Error> {
    let mut users = Vec::new();
    for (group, kind) in [
        ("apps", "deployment"),
        ("apps", "statefulset"),
        ("apps", "daemonset"),
        ("batch", "cronjob"),
    ] {
        let path = format!("/apis/{group}/v1/namespaces/{namespace}/{kind}s");
        for workload in list(client, &path, "").await? {
            let owner = workload["spec"].get("jobTemplate").unwrap_or(&workload);
            let networks = owner["spec"]["template"]["metadata"]["annotations"][NETWORKS].as_str();
            if networks.is_some_and(|it| names_network(it, network)) {
                users.extend(
                    workload["name"]
                        .as_str()
                        .map(|name| format!("{kind}/{name}")),
                );
            }
        }
    }
    Ok(users)
}
