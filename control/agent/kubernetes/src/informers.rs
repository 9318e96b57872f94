//! The driver's watches and their caches before it starts. They only read, so a standby may fill them.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
};

use futures::{StreamExt, stream::BoxStream};
use kube::{Client, runtime::watcher};
use tokio::sync::{Notify, watch};
use weft_agent_driver::{declared::Answers, kubernetes_config::KubernetesConfig};

use super::{
    controller::{self, Controller},
    manifest::{Additions, Attach},
};
use crate::{
    cluster::namespace_rules::NamespaceRules,
    election::Acquired,
    workloads::{
        reconciler::{self, Worker},
        shared::Shared,
    },
};

pub struct Informers {
    pub(crate) client: Client,
    pub(crate) shared: Arc<Shared>,
    pub(crate) worker: Worker,
    pub(crate) worker_changes: BoxStream<'static, Result<reconciler::Change, watcher::Error>>,
    pub(crate) controller: Controller,
    pub(crate) controller_changes: BoxStream<'static, controller::Change>,
}

impl Informers {
    /// Sends no request yet.
    pub fn new(client: Client, config: &KubernetesConfig) -> Self {
        let shared = Arc::new(Shared {
            attach: match &config.network {
                Some(network) => Attach::Multus(network.clone()),
                None => Attach::Chained,
            },
            additions: Additions(Arc::new(config.node_selector.clone())),
            orders: Mutex::default(),
            ordered: Notify::new(),
            open: watch::Sender::default(),
            restricted: watch::Sender::default(),
            statuses: watch::Sender::default(),
            volumes: watch::Sender::default(),
            unwanted_volumes: watch::Sender::default(),
            retirements: watch::Sender::default(),
            pod_template_namespaces: config.pod_template_namespaces.clone(),
        });
        let rules = NamespaceRules::new(config, client.default_namespace());
        let worker = Worker::new(shared.clone(), client.clone(), rules);
        Self {
            controller: Controller::new(client.clone(), worker.residents.subscribe(), config),
            controller_changes: controller::changes(&client),
            worker_changes: reconciler::changes(&client).boxed(),
            worker,
            shared,
            client,
        }
    }

    /// Tells the leads of this agent's election. Their answers name any later one.
    pub fn elected(&mut self, acquired: &Acquired) -> watch::Receiver<Answers> {
        self.controller.elected_ms = Some(acquired.at_ms);
        self.controller.answers.subscribe()
    }

    /// Keeps the caches current until a watch fails. Cancel safe.
    pub async fn follow(&mut self) -> Result<Infallible, watcher::Error> {
        loop {
            self.take_next().await?;
        }
    }

    /// Waits for the lists that the worker needs.
    pub(crate) async fn sync(&mut self) {
        while !self.worker.seen.is_complete() {
            if let Err(error) = self.take_next().await {
                tracing::warn!(
                    %error,
                    help = "harmless if rare; else check the Kubernetes API, and restore missing rights with helm upgrade",
                    "failed to list Kubernetes objects: waiting for the API server"
                );
            }
        }
    }

    async fn take_next(&mut self) -> Result<(), watcher::Error> {
        tokio::select! {
            Some(change) = self.worker_changes.next() => self.worker.take(change),
            Some(change) = self.controller_changes.next() => {
                self.controller.take(change);
                Ok(())
            }
        }
    }
}
