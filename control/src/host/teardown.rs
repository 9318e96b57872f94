//! `weft teardown`: ends what a stopped agent or worker has left on its host. Removing the package runs it.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, bail};
use clap::Args;
use tokio::time::timeout;
use weft_agent::config::{Config, DriverConfig, WorkerConfig};
use weft_agent_driver::{Driver, State, Statuses};
use weft_agent_host::{AgentPaths, LocalDriver};

use crate::client::runtime;

/// Time between an instance's stop signal and SIGKILL; Kubernetes' default.
const GRACE: Duration = Duration::from_secs(30);
/// Further time for detaching the instances.
const DETACH_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub(crate) struct Teardown {
    /// The daemon that has stopped.
    #[arg(value_parser = ["agent", "worker"])]
    daemon: String,
    /// The configuration file (--config) of the agent or worker.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The state directory (--state) of the agent or worker.
    #[arg(long, value_name = "DIR")]
    state: PathBuf,
}

impl Teardown {
    /// Stops the instances, closes the published ports and deletes the secrets. Volumes stay.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let local = if self.daemon == "worker" {
            WorkerConfig::load(&self.config)?.local
        } else if let DriverConfig::Local(local) = Config::load(&self.config)?.driver {
            local
        } else {
            bail!(
                "the agent's configuration {} has no local driver",
                self.config.display()
            );
        };
        let paths = AgentPaths {
            weft: "/proc/self/exe".into(),
            state: Some(self.state.clone()),
        };
        let driver = LocalDriver::open(&local, paths)?;
        driver.publish(&[]);
        let mut statuses = driver.statuses();
        let adopted: Vec<_> = statuses.borrow().keys().cloned().collect();
        for id in &adopted {
            driver.stop(id, GRACE);
        }
        let are_gone = |all: &Statuses| all.values().all(|it| it.state == State::Gone);
        let limit = GRACE + DETACH_TIMEOUT;
        let ended = runtime()?.block_on(async {
            let waited = timeout(limit, statuses.wait_for(are_gone)).await;
            waited.map(drop)
        });
        ended.with_context(|| {
            format!(
                "some instances in {} have not stopped",
                local.run_dir.display()
            )
        })?;
        Ok(weft_agent::store::forget_secrets(&self.state)?)
    }
}
