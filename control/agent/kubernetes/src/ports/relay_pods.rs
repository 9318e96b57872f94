//! The pods of the DaemonSet `weft-ports`, which relay a port of their node to a VIP. A ConfigMap lists those ports.

use std::{collections::BTreeMap, net::IpAddr, ops::RangeInclusive};

use control_model::publish::Publication;
use futures::{StreamExt, stream::BoxStream};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{
    Api, Client,
    runtime::{WatchStreamExt, watcher},
};
use serde_json::{Value, json};

use crate::{
    api::request::put,
    cluster::observed::{Mirror, follow_by},
};

pub(super) const SELECTOR: &str = "app.kubernetes.io/name=weft-ports";
const CONFIG_MAP: &str = "weft-ports";
const KEY: &str = "ports";
/// Above Linux's ephemeral ports.
const PORTS: RangeInclusive<u16> = 61_000..=u16::MAX;
/// Kubernetes' own size of a slice.
const MAX_ENDPOINTS: usize = 100;

/// By the relay pods' port.
type ForwardedPorts = BTreeMap<u16, Publication>;

#[derive(Debug, Default)]
pub(super) struct RelayPods {
    /// The endpoints of each pod; none unless it is ready.
    pub(super) pods: Mirror<Vec<(IpAddr, Value)>>,
    /// The ConfigMap's content, once it is read.
    ports: Option<ForwardedPorts>,
}

/// Each version of the ports to relay, for ever.
pub fn forwarded_ports(
    client: Client,
) -> BoxStream<'static, Result<ForwardedPorts, watcher::Error>> {
    let own = watcher::Config::default().fields(&format!("metadata.name={CONFIG_MAP}"));
    let maps = follow_by(Api::<ConfigMap>::default_namespaced(client), own, |it| it);
    maps.applied_objects().map(|it| it.map(read)).boxed()
}

fn read(map: ConfigMap) -> ForwardedPorts {
    map.data
        .and_then(|it| serde_json::from_str(it.get(KEY)?).ok())
        .unwrap_or_default()
}

pub(super) fn pod(pod: &Pod) -> (String, Vec<(IpAddr, Value)>) {
    let (metadata, status) = (&pod.metadata, pod.status.clone().unwrap_or_default());
    let is_ready = metadata.deletion_timestamp.is_none()
        && status
            .conditions
            .iter()
            .flatten()
            .any(|it| it.type_ == "Ready" && it.status == "True");
    let addresses = status
        .pod_ips
        .iter()
        .flatten()
        .filter(|_| is_ready)
        .filter_map(|it| it.ip.parse().ok());
    let endpoint = |ip: IpAddr| {
        let target = json!({ "kind": "Pod", "namespace": metadata.namespace, "name": metadata.name, "uid": metadata.uid });
        let node = pod.spec.as_ref().map(|it| &it.node_name);
        (
            ip,
            json!({ "addresses": [ip], "conditions": { "ready": true }, "nodeName": node, "targetRef": target }),
        )
    };
    (
        metadata.name.clone().unwrap_or_default(),
        addresses.map(endpoint).collect(),
    )
}

fn number(ports: &ForwardedPorts, port: &Publication) -> Option<u16> {
    let is_same = |it: &Publication| {
        (it.port, it.protocol, &it.service) == (port.port, port.protocol, &port.service)
    };
    ports
        .iter()
        .find(|(_, it)| is_same(it))
        .map(|(number, _)| *number)
}

impl RelayPods {
    pub(super) fn is_active(&self) -> bool {
        self.pods.known.values().any(|it| !it.is_empty())
    }

    /// Gives each published port one of the relay pods', and tells them.
    pub(super) async fn assign(
        &mut self,
        client: &Client,
        wanted: &[Publication],
    ) -> Result<(), kube::Error> {
        if self.pods.known.is_empty() {
            return Ok(());
        }
        let maps = Api::<ConfigMap>::default_namespaced(client.clone());
        let known = match self.ports.take() {
            Some(known) => known,
            None => maps
                .get_opt(CONFIG_MAP)
                .await?
                .map(read)
                .unwrap_or_default(),
        };
        let mut free = PORTS.filter(|it| !known.contains_key(it));
        let ports = wanted
            .iter()
            .filter_map(|it| Some((number(&known, it).or_else(|| free.next())?, it.clone())));
        let ports: ForwardedPorts = ports.collect();
        if ports != known {
            let map = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": CONFIG_MAP }, "data": { KEY: json!(ports).to_string() } });
            put(&maps, CONFIG_MAP, &map).await?;
        }
        self.ports = Some(ports);
        Ok(())
    }

    /// The endpoints of a published port: the relay pods if there are any, else its VIPs.
    pub(super) fn endpoints(&self, port: &Publication) -> Vec<(IpAddr, Value)> {
        let of_vip = |vip: &IpAddr| {
            (
                *vip,
                json!({ "addresses": [vip], "conditions": { "ready": true } }),
            )
        };
        match self.is_active() {
            true => self
                .pods
                .known
                .values()
                .flatten()
                .take(MAX_ENDPOINTS)
                .cloned()
                .collect(),
            false => port.vips.iter().map(of_vip).collect(),
        }
    }

    /// The port of those endpoints.
    pub(super) fn target(&self, port: &Publication) -> Option<i32> {
        match self.is_active() {
            true => number(self.ports.as_ref()?, port).map(i32::from),
            false => Some(port.vip_port.into()),
        }
    }
}
