//! The command `weft agent`: its arguments, and from them an agent that runs until it is told to end.

use std::{io, net::SocketAddr, path::PathBuf};

use netmanager_api::identity::{Credentials, IdentityError};
use tokio::{
    net::TcpListener,
    signal::{
        ctrl_c,
        unix::{SignalKind, signal},
    },
};
use tokio_util::sync::CancellationToken;

use crate::{
    Agent, AgentError,
    config::{Config, ConfigError, DriverConfig},
    driver::{
        Driver,
        local::{LocalDriver, LocalError, Own},
    },
};

#[cfg(feature = "kubernetes")]
use crate::driver::kubernetes::{KubernetesDriver, KubernetesError};

/// The agent's command line.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The configuration file (agent.yaml).
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// The directory with tls.crt, tls.key and ca.crt, role agent.
    #[arg(long, value_name = "DIR")]
    pub credentials: PathBuf,
    /// A lead's address; name several, any of them will do.
    #[arg(
        long = "lead",
        value_name = "IP:PORT",
        required = true,
        value_delimiter = ','
    )]
    pub leads: Vec<SocketAddr>,
    /// Where the NetManagers of this cluster knock.
    #[arg(long, value_name = "IP:PORT")]
    pub listen: SocketAddr,
    /// Serve Prometheus metrics there, to everybody who reaches the port; nowhere when it is left out.
    #[arg(long, value_name = "IP:PORT")]
    pub metrics: Option<SocketAddr>,
    /// What outlives a restart; without it the agent starts with nothing.
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
}

/// Why the command fails.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The configuration does not serve.
    #[error("the configuration does not serve")]
    Config(#[from] ConfigError),
    /// The credentials do not serve.
    #[error("the credentials in {path} do not serve")]
    Credentials {
        /// The directory.
        path: PathBuf,
        /// Why.
        #[source]
        source: IdentityError,
    },
    /// A port cannot be opened.
    #[error("failed to bind to {address}")]
    Bind {
        /// Where.
        address: SocketAddr,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// The driver cannot be made.
    #[error("the local driver does not start")]
    Driver(#[from] LocalError),
    /// The driver cannot be made.
    #[cfg(feature = "kubernetes")]
    #[error("the kubernetes driver does not start")]
    Kubernetes(#[from] KubernetesError),
    /// There is no such driver in this program.
    #[cfg(not(feature = "kubernetes"))]
    #[error("driver.kubernetes: this weft was built without it (cargo feature kubernetes)")]
    Kubernetes,
    /// Signals cannot be awaited.
    #[error("failed to wait for signals")]
    Signals(#[source] io::Error),
    /// The agent cannot start or go on.
    #[error(transparent)]
    Agent(#[from] AgentError),
}

/// Runs the agent until SIGTERM or SIGINT; the instances go on without it.
///
/// # Errors
/// When something that it is given does not serve.
pub async fn run(args: Args) -> Result<(), CommandError> {
    let config = Config::load(&args.config)?;
    let credentials =
        Credentials::load(&args.credentials).map_err(|source| CommandError::Credentials {
            path: args.credentials.clone(),
            source,
        })?;
    match &config.driver {
        DriverConfig::Local(local) => {
            let own = Own {
                // Also where the file was replaced meanwhile.
                weft: PathBuf::from("/proc/self/exe"),
                state: args.state.clone(),
            };
            let driver = LocalDriver::open(local, own)?;
            serve(args, config, credentials, driver).await
        }
        #[cfg(not(feature = "kubernetes"))]
        DriverConfig::Kubernetes(_) => Err(CommandError::Kubernetes),
        #[cfg(feature = "kubernetes")]
        DriverConfig::Kubernetes(kubernetes) => {
            let driver = KubernetesDriver::open(kubernetes).await?;
            let mut config = config;
            config.facts.prefixes.extend(driver.prefixes());
            serve(args, config, credentials, driver).await
        }
    }
}

async fn serve(
    args: Args,
    config: Config,
    credentials: Credentials,
    driver: impl Driver,
) -> Result<(), CommandError> {
    let listener = bind(args.listen).await?;
    let metrics = match args.metrics {
        Some(address) => Some(bind(address).await?),
        None => None,
    };
    let shutdown = CancellationToken::new();
    let mut terminate = signal(SignalKind::terminate()).map_err(CommandError::Signals)?;
    let agent = Agent {
        config,
        config_file: Some(args.config),
        credentials,
        leads: args.leads,
        listener,
        metrics,
        state: args.state,
        driver,
    };
    let serving = agent.serve(shutdown.clone());
    tokio::pin!(serving);
    tokio::select! {
        result = &mut serving => return Ok(result?),
        _ = terminate.recv() => tracing::info!("SIGTERM: ending"),
        result = ctrl_c() => {
            result.map_err(CommandError::Signals)?;
            tracing::info!("SIGINT: ending");
        }
    }
    shutdown.cancel();
    Ok(serving.await?)
}

async fn bind(address: SocketAddr) -> Result<TcpListener, CommandError> {
    let listener = TcpListener::bind(address).await;
    listener.map_err(|source| CommandError::Bind { address, source })
}
