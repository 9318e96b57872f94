//! The host that has joined as a cluster's agent, and goes on as a worker once another host has taken over.
//!
//! Both roles share the driver, so instances and volumes stay. The worker's state is in `STATE/worker/`.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use control_api::{
    join::{AgentLocation, LocateRequest},
    worker::StandbySettings,
};
use netmanager_api::beat;
use netmanager_api::{cni::agent_file, dial::AddressBook};
use tokio_util::sync::CancellationToken;
use weft_agent_driver::Driver;
use weft_agent_host::{LocalDriver, config::LocalConfig};
use weft_identity::{Credentials, Role};

use super::{Args, CommandError, bind, load_credentials, prepare};
use crate::{
    config::{AgentOverrides, Config, WorkerConfig},
    connector::TlsLeadConnector,
    metrics,
    store::{self, AS_WORKER, Folder, StoreError},
    worker::{self, AgentRecord, Locator, WorkerError, step_down, successor},
};

/// Interval between looks at the lease.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct FirstHost<'a> {
    args: &'a Args,
    local: &'a LocalConfig,
    state: &'a Path,
    node: Arc<Credentials>,
    leads: AddressBook,
}

impl<'a> FirstHost<'a> {
    /// `None` for a host that cannot be a worker, which needs one node, its credentials and a state directory.
    pub(super) fn of(
        args: &'a Args,
        local: &'a LocalConfig,
        node: Option<Arc<Credentials>>,
        leads: &AddressBook,
    ) -> Option<Self> {
        let node = node.filter(|it| matches!((&it.identity.role, &local.nodes[..]), (Role::Node { node, .. }, [own]) if own.name == *node))?;
        Some(Self {
            args,
            local,
            state: args.state.as_deref()?,
            node,
            leads: leads.clone(),
        })
    }

    fn folder(&self, state: PathBuf) -> Folder {
        Folder {
            state: Some(state),
            run: self.local.run_dir.clone(),
        }
    }

    pub(super) async fn run(
        self,
        driver: Arc<LocalDriver>,
        shutdown: &CancellationToken,
    ) -> Result<(), CommandError> {
        let (own, as_worker) = (
            self.folder(self.state.to_owned()),
            self.folder(self.state.join(AS_WORKER)),
        );
        while !shutdown.is_cancelled() {
            let config = Config::load(&self.args.config)?;
            if AgentRecord::load(&as_worker)?.term != 0 {
                self.forget_cluster(&own)?;
                self.serve_as_worker(config, driver.clone(), shutdown)
                    .await?;
            } else if let Some(location) = self
                .serve_as_agent(config.clone(), driver.clone(), shutdown)
                .await?
            {
                tracing::warn!(
                    agent = location.node,
                    "another host has taken over as the cluster's agent: this one goes on as a worker, and its facts and policy apply only when it is the agent again"
                );
                let dir = self.state.join(AS_WORKER);
                fs::create_dir_all(&dir).map_err(|source| StoreError::Io { path: dir, source })?;
                let statuses = driver.statuses().borrow().clone();
                step_down(
                    (&own, &as_worker),
                    (&statuses, &config.accepts, self.standby(&config)),
                    &location,
                )?;
            }
        }
        Ok(())
    }

    /// Drops the agent's state, which is out of date and holds other hosts' secrets.
    fn forget_cluster(&self, own: &Folder) -> Result<(), StoreError> {
        store::forget_orders(own)?;
        for name in ["tables", "nodes"] {
            // A later agent would only wait for these nodes.
            let _ = fs::remove_dir_all(self.state.join(name));
        }
        Ok(())
    }

    /// Returns the successor, or `None` at `shutdown`.
    async fn serve_as_agent(
        &self,
        config: Config,
        driver: Arc<LocalDriver>,
        shutdown: &CancellationToken,
    ) -> Result<Option<AgentLocation>, CommandError> {
        // The orders that it had as a worker are out of date.
        store::forget_secrets(&self.state.join(AS_WORKER))?;
        // It is there only if this host has been a worker since it booted.
        let _ = fs::remove_file(agent_file(&self.local.nodes[0].cni_socket));
        let standby = self.standby(&config);
        let mut agent = prepare(
            self.args,
            (config, load_credentials(self.args)?, self.leads.clone()),
            driver,
        )
        .await?;
        agent.standby = standby;
        let connector =
            TlsLeadConnector::of(&self.node).map_err(|source| WorkerError::Tls { source })?;
        let mut locator = Locator::new(self.leads.clone(), Arc::new(connector));
        let (own, end) = (self.folder(self.state.to_owned()), shutdown.child_token());
        let watching = end.run_until_cancelled(async {
            let location = successor_of(&own, &mut locator).await;
            end.cancel();
            location
        });
        let serving = async {
            let served = agent.serve(end.clone()).await;
            end.cancel();
            served
        };
        let (location, served) = tokio::join!(watching, serving);
        served?;
        if location.is_none() {
            shutdown.cancel();
        }
        Ok(location)
    }

    fn standby(&self, config: &Config) -> Option<StandbySettings> {
        let listen = self.args.listen;
        (config.takeover != Some(false) && !listen.ip().to_canonical().is_loopback())
            .then(|| successor::settings(config, listen.port()))
    }

    /// Returns at `shutdown`, or when the cluster has been joined anew.
    async fn serve_as_worker(
        &self,
        config: Config,
        driver: Arc<LocalDriver>,
        shutdown: &CancellationToken,
    ) -> Result<(), CommandError> {
        let as_agent = AgentOverrides {
            facts: Some(config.facts),
            sources: config.sources,
            accepts: Some(config.accepts),
            placement: Some(config.placement),
        };
        let worker = WorkerConfig {
            local: self.local.clone(),
            as_agent,
        };
        let credentials = self.args.node_credentials.clone().unwrap_or_default();
        let host = worker::Host {
            config: worker,
            credentials: (self.node.clone(), credentials),
            leads: self.leads.clone(),
            state: self.state.join(AS_WORKER),
        };
        let scrapes = async {
            if let Some(address) = self.args.metrics {
                metrics::serve_standby(bind(address).await?, &config.cluster).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            served = host.serve(Vec::new(), driver, shutdown.clone()) => Ok(served?),
            failed = scrapes => failed,
        }
    }
}

/// Returns once the leads name another host as the agent. They are asked while this one has no lease.
async fn successor_of(own: &Folder, locator: &mut Locator) -> AgentLocation {
    let mut pause = CHECK_INTERVAL;
    loop {
        if store::holds_lease(own) {
            locator.rest();
            pause = CHECK_INTERVAL;
        } else if let Some(location) = locator
            .locate(LocateRequest::default())
            .await
            .filter(|it| it.term != 0)
        {
            return location;
        } else {
            pause = (pause + CHECK_INTERVAL / 4).min(Locator::SLOW_INTERVAL);
        }
        beat::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests;
