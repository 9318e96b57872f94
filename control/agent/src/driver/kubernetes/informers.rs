//! The driver's watches and their caches before it starts. They only read, so a standby may fill them.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
};

use futures::{StreamExt, stream::BoxStream};
use kube::{Client, runtime::watcher};
use tokio::sync::{Notify, watch};

use super::{
    controller::{self, Controller},
    manifest::Attach,
    namespace_rules::NamespaceRules,
    shared::Shared,
    worker::{self, Worker},
};
use crate::config::KubernetesConfig;

type Changes<C> = BoxStream<'static, Result<C, watcher::Error>>;

pub(crate) struct Informers {
    pub(super) client: Client,
    pub(super) shared: Arc<Shared>,
    pub(super) worker: Worker,
    pub(super) worker_changes: Changes<worker::Change>,
    pub(super) controller: Controller,
    pub(super) controller_changes: Changes<controller::Change>,
}

impl Informers {
    /// Sends no request yet.
    pub(crate) fn new(client: Client, config: &KubernetesConfig) -> Self {
        let shared = Arc::new(Shared {
            attach: match &config.network {
                Some(network) => Attach::Multus(network.clone()),
                None => Attach::Chained,
            },
            orders: Mutex::default(),
            ordered: Notify::new(),
            open: watch::Sender::default(),
            restricted: watch::Sender::default(),
            statuses: watch::Sender::default(),
            volumes: watch::Sender::default(),
            unwanted_volumes: watch::Sender::default(),
            pod_template_namespaces: config.pod_template_namespaces.clone(),
        });
        let rules = NamespaceRules::new(config, client.default_namespace());
        let worker = Worker::new(shared.clone(), client.clone(), rules);
        Self {
            controller: Controller::new(client.clone(), worker.residents.subscribe(), config),
            controller_changes: controller::changes(&client),
            worker_changes: worker::changes(&client).boxed(),
            worker,
            shared,
            client,
        }
    }

    /// Keeps the caches current until a watch fails. Cancel safe.
    pub(crate) async fn follow(&mut self) -> Result<Infallible, watcher::Error> {
        loop {
            self.take_next().await?;
        }
    }

    /// Waits for the lists that the worker needs.
    pub(super) async fn sync(&mut self) {
        while !self.worker.seen.is_complete() {
            if let Err(error) = self.take_next().await {
                tracing::warn!(%error, "failed to list Kubernetes objects: waiting for the API server");
            }
        }
    }

    async fn take_next(&mut self) -> Result<(), watcher::Error> {
        tokio::select! {
            Some(change) = self.worker_changes.next() => self.worker.take(change),
            Some(change) = self.controller_changes.next() => change.map(|it| self.controller.take(it)),
        }
    }
}
