//! The Kubernetes driver: a service is a Deployment in the namespace of its name, an instance one of its pods.
//!
//! ```text
//!  run, stop, forget --> orders --.
//!  API server --watches--> observed.rs --+--> pod_plan.rs (what next, without I/O) --> actions.rs --> API server
//!                                        '--> statuses, nodes, which pod is which instance
//! ```
//!
//! Kubernetes chooses nodes and restarts processes; the leads choose the cluster. Pods keep running without the agent,
//! and a new agent finds them by their labels. `manifest.rs` builds the objects, and `ports.rs` those of published ports.
//!
//! An instance with volumes is a StatefulSet of its own instead (`slots.rs`), beside its slot's claims (`volume_claims.rs`).
//! That of a job is a Job (`jobs.rs`).
//!
//! `controller.rs` goes the other way: it declares annotated Services (`exports.rs`) and MeshApplications (`goals.rs`) to
//! the leads, and writes their answers back.
#![forbid(unsafe_code)]

use std::{collections::BTreeMap, fs, io, path::PathBuf, sync::Arc, time::Duration};

use control_model::{
    assignment::Run, copy_order::Retirement, name::InstanceId, publish::Publication, usage::Stats,
    volume::VolumeId,
};
pub use controller::withdraw;
pub use election::ElectionError;
pub use election::{Acquired, Election, TermFiles};
pub use informers::Informers;
use ipnet::IpNet;
use tokio::{sync::watch, task::AbortHandle};
use weft_agent_driver::{
    Driver, InstanceAccess, Scheduler, State, Status, Statuses, Subscription,
    kubernetes_config::KubernetesConfig,
};

use self::{
    access::{PodAccess, logs::PodLogs},
    cluster::{
        instance_pods::InstancePods,
        prefixes,
        usage::{self, PodMetrics},
    },
    pod_plan::Order,
    ports::PortPublisher,
    workloads::{
        autoscalers,
        shared::{Shared, is_over},
    },
};
pub use self::{
    api::node_marks::unmark_node, credentials::keep_credentials, ports::forwarded_ports,
};

mod access;
mod api;
mod cluster;
mod controller;
mod credentials;
mod election;
mod informers;
pub mod lead_addresses;
pub mod manifest;
mod metadata;
pub mod multus;
mod pod_plan;
mod ports;
pub mod preflight;
mod workloads;

/// Timeout for the initial lists.
const FIRST_LISTS: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// No API server is configured.
    #[error("found no Kubernetes API server: run in a pod, or set KUBECONFIG")]
    Client(#[source] kube::Error),
    /// The run directory cannot be used.
    #[error("failed to use the run directory {path}")]
    RunDir {
        /// `driver.kubernetes.run_dir`.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The API server does not answer, or refuses.
    #[error("the API server did not list pods, Deployments, StatefulSets, PVCs, namespaces and nodes within {} s; let this pod reach the API server, and restore missing rights with helm upgrade", FIRST_LISTS.as_secs())]
    Lists,
    /// The cluster's own address ranges are not known.
    #[error(
        "failed to list the cluster's ServiceCIDRs (check the API server, and restore missing rights with helm upgrade)"
    )]
    Prefixes(#[source] kube::Error),
}

/// Runs instances as pods.
#[derive(Debug)]
pub struct KubernetesDriver {
    shared: Arc<Shared>,
    subscription: Subscription,
    prefixes: Vec<IpNet>,
    access: Arc<PodAccess>,
    published: watch::Sender<Option<Vec<Publication>>>,
    metrics: watch::Receiver<PodMetrics>,
    pods: watch::Receiver<InstancePods>,
    tasks: [AbortHandle; 6],
}

impl KubernetesDriver {
    /// Takes over what runs in the cluster; fails if the API server does not answer.
    pub async fn open(
        config: &KubernetesConfig,
        mut informers: Informers,
    ) -> Result<Self, KubernetesError> {
        fs::create_dir_all(&config.run_dir).map_err(|source| KubernetesError::RunDir {
            path: config.run_dir.clone(),
            source,
        })?;
        tokio::time::timeout(FIRST_LISTS, informers.sync())
            .await
            .map_err(|_| KubernetesError::Lists)?;
        let Informers {
            client,
            shared,
            mut worker,
            worker_changes,
            controller,
            controller_changes,
        } = informers;
        worker.adopt_instances();
        worker.work().await;
        let prefixes = prefixes::discover(&client, &worker.seen.nodes).await;
        let prefixes = prefixes.map_err(KubernetesError::Prefixes)?;
        let published = watch::Sender::default();
        let machines = worker.machines.borrow().clone();
        let facts = machines.into_iter().map(|(name, it)| (name, it.facts));
        let publisher = PortPublisher {
            client: client.clone(),
            open: shared.open.subscribe(),
            wanted: published.subscribe(),
            machines: worker.machines.subscribe(),
            hosts: watch::Sender::new(facts.collect()),
        };
        let access = Arc::new(PodAccess(PodLogs {
            client: client.clone(),
            pods: worker.instance_pods.subscribe(),
            statuses: shared.statuses.subscribe(),
        }));
        let autoscalers = autoscalers::refuse(client.clone());
        let checks = preflight::repeat(client.clone(), controller.checks.clone());
        let pods = worker.instance_pods.subscribe();
        let (counters, metrics) = watch::channel(PodMetrics::default());
        let usage = usage::poll(client, pods.clone(), counters);
        let scheduler = Scheduler {
            nodes: worker.nodes.subscribe(),
            pods: worker.pods.subscribe(),
            labels: worker.labels.subscribe(),
            attached: controller.attached.clone(),
            declared: controller.declarations(),
            terminating_pods: worker.terminating.subscribe(),
        };
        let subscription = Subscription {
            statuses: shared.statuses.subscribe(),
            volumes: shared.volumes.subscribe(),
            hosts: publisher.hosts.subscribe(),
            external_ips: worker.external_ips.subscribe(),
            scheduler: Some(scheduler),
        };
        let tasks = [
            tokio::spawn(worker.run(worker_changes)),
            tokio::spawn(controller.run(controller_changes)),
            tokio::spawn(publisher.run()),
            tokio::spawn(usage),
            tokio::spawn(checks),
            tokio::spawn(autoscalers),
        ];
        Ok(Self {
            shared,
            subscription,
            prefixes,
            access,
            published,
            metrics,
            pods,
            tasks: tasks.map(|it| it.abort_handle()),
        })
    }

    /// The address ranges of the cluster's Services and pods, as they were at the start.
    #[must_use]
    pub fn prefixes(&self) -> &[IpNet] {
        &self.prefixes
    }
}

impl Drop for KubernetesDriver {
    fn drop(&mut self) {
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

impl Driver for KubernetesDriver {
    fn run(&self, id: &InstanceId, _node: &str, run: &Run) {
        let state = self.shared.statuses.borrow().get(id).map(|it| it.state);
        let running = state.filter(|it| !is_over(*it));
        let kept = running.map(|_| manifest::host_aliases::without_refused(run));
        let run = kept.as_ref().unwrap_or(run);
        match self.shared.manifest(id, run) {
            Ok(manifest) => {
                self.shared
                    .orders()
                    .insert(id.clone(), Order::Run(manifest));
                self.shared.publish_if(id, State::Starting, is_over);
                self.shared.ordered.notify_one();
            }
            Err(reason) if running.is_some() => {
                tracing::warn!(
                    service = id.service,
                    reason,
                    help = "remove what the Kubernetes API objects to, such as a quota, Pod Security or a webhook; restore missing rights with helm upgrade",
                    "failed to reconcile a service's Kubernetes objects"
                );
            }
            Err(reason) => self
                .shared
                .publish(id, Status::new("", State::Refused, &reason)),
        }
    }

    fn stop(&self, id: &InstanceId, _grace: Duration) {
        let known = self.shared.orders().get_mut(id).map(|order| {
            // The pod's own grace period applies.
            *order = Order::Stop;
        });
        match known {
            None => self.shared.publish(id, Status::new("", State::Gone, "")),
            Some(()) => {
                self.shared
                    .publish_if(id, State::Gone, |it| it == State::Refused);
                self.shared
                    .publish_if(id, State::Stopping, |it| !is_over(it));
                self.shared.ordered.notify_one();
            }
        }
    }

    fn forget(&self, id: &InstanceId) {
        let statuses = &self.shared.statuses;
        if statuses
            .borrow()
            .get(id)
            .is_some_and(|it| is_over(it.state))
        {
            self.shared.orders().remove(id);
            statuses.send_if_modified(|statuses| statuses.remove(id).is_some());
        }
    }

    fn stats(&self) -> Stats {
        self.metrics.borrow().stats(&self.pods.borrow())
    }

    fn used(&self) -> BTreeMap<InstanceId, Duration> {
        self.metrics.borrow().read(weft_agent_driver::lease::now())
    }

    fn statuses(&self) -> watch::Receiver<Statuses> {
        self.shared.statuses.subscribe()
    }

    fn subscribe(&self) -> Subscription {
        self.subscription.clone()
    }

    fn delete_volumes(&self, volumes: &[VolumeId], copies: &[Retirement]) {
        let unwanted = volumes.iter().cloned().collect();
        self.shared.unwanted_volumes.send_replace(unwanted);
        let previous = self.shared.retirements.send_replace(copies.to_vec());
        if !volumes.is_empty() || previous != copies {
            self.shared.ordered.notify_one();
        }
    }

    fn inside(&self) -> Option<Arc<dyn InstanceAccess>> {
        Some(self.access.clone())
    }

    fn publish(&self, ports: &[Publication]) {
        // A restricted port stays closed; the leads say why.
        let open = ports.iter().filter(|it| it.reach.restriction().is_none());
        weft_agent_driver::update(&self.published, Some(open.cloned().collect()));
    }
}
