//! The CPU time and memory of instances, from `metrics.k8s.io` where a cluster serves it.
//!
//! That API reports a rate, and the agent expects a counter: the counter advances at the last known rate.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use control_model::{
    name::InstanceId,
    usage::{InstanceStats, Stats},
};
use kube::{
    Api, Client, Error,
    api::{ApiResource, DynamicObject, GroupVersionKind, ListParams},
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{instance_pods::InstancePods, observed::bytes};
use crate::manifest::{MANAGED_BY, MANAGER};

#[cfg(test)]
mod tests;

/// A third of the resolution of metrics-server as its manifests install it, so that a new reading waits little.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval in a cluster that does not serve the API.
const ABSENT_INTERVAL: Duration = Duration::from_secs(300);
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// A larger reading is a fault of the server.
const MAX_CORES: f64 = 10_000.0;

/// The CPUs that each instance keeps busy, and its working set in bytes.
type Rates = BTreeMap<InstanceId, (f64, Option<u64>)>;

#[derive(Debug, Default)]
pub(crate) struct PodMetrics(BTreeMap<InstanceId, Counter>);

#[derive(Debug)]
struct Counter {
    used: Duration,
    at: Instant,
    cores: f64,
    memory_bytes: Option<u64>,
}

impl Counter {
    fn read(&self, now: Instant) -> Duration {
        self.used + now.saturating_duration_since(self.at).mul_f64(self.cores)
    }
}

impl PodMetrics {
    pub(crate) fn read(&self, now: Instant) -> BTreeMap<InstanceId, Duration> {
        let counters = self.0.iter();
        counters
            .map(|(id, it)| (id.clone(), it.read(now)))
            .collect()
    }

    pub(crate) fn stats(&self, pods: &InstancePods) -> Stats {
        let stats = pods.iter().map(|(id, pod)| {
            let (exits, last_exit) = pod.exits.clone().unzip();
            InstanceStats {
                epoch: id.epoch,
                memory_bytes: self.0.get(id).and_then(|it| it.memory_bytes),
                restarts: exits.unwrap_or(pod.restarts),
                last_exit,
            }
        });
        Stats(stats.collect())
    }

    /// Takes new rates, and forgets the instances without one.
    fn set(&mut self, rates: Rates, at: Instant) {
        let counters = rates.into_iter().map(|(id, (cores, memory_bytes))| {
            let used = self.0.get(&id).map_or(Duration::ZERO, |it| it.read(at));
            (
                id,
                Counter {
                    used,
                    at,
                    cores,
                    memory_bytes,
                },
            )
        });
        self.0 = counters.collect();
    }
}

/// Keeps the counters current until it is dropped.
pub(crate) async fn poll(
    client: Client,
    pods: watch::Receiver<InstancePods>,
    counters: watch::Sender<PodMetrics>,
) {
    loop {
        let current = pods.borrow().clone();
        let (rates, pause) = measure(&client, &current).await;
        counters.send_modify(|it| it.set(rates, weft_agent_driver::lease::now()));
        sleep(pause).await;
    }
}

/// Asks once for each namespace with instances; also returns the pause before the next round.
async fn measure(client: &Client, pods: &InstancePods) -> (Rates, Duration) {
    let kind = GroupVersionKind::gvk("metrics.k8s.io", "v1beta1", "PodMetrics");
    let resource = ApiResource::from_gvk_with_plural(&kind, "pods");
    let own = ListParams::default().labels(&format!("{MANAGED_BY}={MANAGER}"));
    let namespaces: BTreeSet<&str> = pods.values().map(|it| it.namespace.as_str()).collect();
    let mut readings = BTreeMap::new();
    for namespace in namespaces {
        let api: Api<DynamicObject> = Api::namespaced_with(client.clone(), namespace, &resource);
        match timeout(LIST_TIMEOUT, api.list(&own)).await {
            Ok(Ok(list)) => {
                for item in list.items {
                    let name = item.metadata.name.unwrap_or_default();
                    readings.insert((namespace.to_owned(), name), item.data);
                }
            }
            Ok(Err(Error::Api(status))) if status.code == 404 => {
                return (Rates::new(), ABSENT_INTERVAL);
            }
            Ok(Err(error)) => tracing::debug!(namespace, %error, "failed to list pod metrics"),
            Err(error) => tracing::debug!(namespace, %error, "failed to list pod metrics"),
        }
    }
    let rates = pods.iter().filter_map(|(id, pod)| {
        let reading = readings.get(&(pod.namespace.clone(), pod.name.clone()))?;
        // Load is relative to the request of the service's container, so sidecars do not count.
        let mut containers = reading["containers"].as_array()?.iter();
        let container = containers.find(|it| it["name"] == pod.container.as_str())?;
        let usage = &container["usage"];
        let memory = usage["memory"].as_str().map(|it| bytes(it).get());
        Some((id.clone(), (cores(usage["cpu"].as_str()?)?, memory)))
    });
    (rates.collect(), POLL_INTERVAL)
}

/// Parses a CPU quantity such as `1234567n`.
fn cores(text: &str) -> Option<f64> {
    let (number, per_core) = [('n', 1e9), ('u', 1e6), ('m', 1e3)]
        .into_iter()
        .find_map(|(suffix, per_core)| Some((text.strip_suffix(suffix)?, per_core)))
        .unwrap_or((text, 1.0));
    let cores = number.parse::<f64>().ok()? / per_core;
    (0.0..=MAX_CORES).contains(&cores).then_some(cores.abs())
}
