//! The cluster's own address ranges, which the leads compare with the mesh's.
//!
//! A node sees collisions in its routes, but Service addresses have no route: only the API server knows them.

use std::{env, net::IpAddr};

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::{Api, Client, Error, api::ListParams};

use super::observed::{CachedNode, Mirror};

/// The ranges of Services and pods.
pub(crate) async fn discover(
    client: &Client,
    nodes: &Mirror<CachedNode>,
) -> Result<Vec<IpNet>, Error> {
    let listed = Api::<ServiceCIDR>::all(client.clone())
        .list(&ListParams::default())
        .await;
    let mut prefixes: Vec<IpNet> = match listed {
        Ok(list) => {
            let cidrs = list.into_iter().filter_map(|it| it.spec?.cidrs).flatten();
            cidrs.filter_map(|it| it.parse().ok()).collect()
        }
        // Before Kubernetes 1.33 only the range's first address is known.
        Err(Error::Api(status)) if status.code == 404 => {
            let first = env::var("KUBERNETES_SERVICE_HOST").unwrap_or_default();
            first
                .parse::<IpAddr>()
                .into_iter()
                .map(IpNet::from)
                .collect()
        }
        Err(error) => return Err(error),
    };
    prefixes.extend(nodes.known.values().flat_map(|it| &it.pod_cidrs));
    Ok(IpNet::aggregate(&prefixes))
}
