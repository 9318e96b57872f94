//! The `weft agent` command: its arguments and startup.

#[cfg(feature = "kubernetes")]
mod kubernetes;

use std::{io, net::SocketAddr, path::PathBuf};

use netmanager_api::{
    dial::HostPort,
    identity::{Credentials, IdentityError},
};
use tokio::{
    net::TcpListener,
    signal::{
        ctrl_c,
        unix::{SignalKind, signal},
    },
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;
use weft_agent_driver::Driver;
use weft_agent_host::{AgentPaths, LocalDriver, LocalError};
#[cfg(feature = "kubernetes")]
use weft_agent_kubernetes::{ElectionError, KubernetesError};

use crate::{
    agent::{Agent, AgentError},
    config::{Config, ConfigError, DriverConfig},
};

/// The agent's command line.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The configuration file (agent.yaml).
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// The directory with tls.crt, tls.key and ca.crt, role agent.
    #[arg(long, value_name = "DIR")]
    pub credentials: PathBuf,
    /// The credentials of this host's NetManager, which the agent then renews if they are from a join.
    #[arg(long, value_name = "DIR")]
    pub node_credentials: Option<PathBuf>,
    /// A lead's address; name all leads, by addresses that the nodes reach too: they use them as relays.
    #[arg(
        long = "lead",
        value_name = "HOST:PORT",
        required = true,
        value_delimiter = ','
    )]
    pub leads: Vec<HostPort>,
    /// The address to listen on for this cluster's NetManagers and workers.
    #[arg(long, value_name = "IP:PORT")]
    pub listen: SocketAddr,
    /// Serve Prometheus metrics on this address, without authentication; off by default.
    #[arg(long, value_name = "IP:PORT")]
    pub metrics: Option<SocketAddr>,
    /// The directory for state that survives a restart; without it the agent starts empty.
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("invalid configuration of the agent")]
    Config(#[from] ConfigError),
    #[error("failed to use the credentials in {path}")]
    Credentials {
        path: PathBuf,
        #[source]
        source: IdentityError,
    },
    #[error("failed to bind to {address}")]
    Bind {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("the local driver failed to start")]
    Driver(#[from] LocalError),
    #[cfg(feature = "kubernetes")]
    #[error("the kubernetes driver failed to start")]
    Kubernetes(#[from] KubernetesError),
    #[cfg(feature = "kubernetes")]
    #[error(transparent)]
    Election(#[from] ElectionError),
    /// This build has no Kubernetes driver.
    #[cfg(not(feature = "kubernetes"))]
    #[error("driver.kubernetes: this weft was built without it (cargo feature kubernetes)")]
    Kubernetes,
    #[error("failed to install the SIGTERM or SIGINT handler")]
    Signals(#[source] io::Error),
    #[error(transparent)]
    Agent(#[from] AgentError),
}

/// Runs the agent until SIGTERM or SIGINT; the instances go on without it.
pub async fn run(args: Args) -> Result<(), CommandError> {
    let config = Config::load(&args.config)?;
    let credentials = load_credentials(&args)?;
    match &config.driver {
        DriverConfig::Local(local) => {
            let own = AgentPaths {
                // Valid even after the binary is replaced on disk.
                weft: PathBuf::from("/proc/self/exe"),
                state: args.state.clone(),
            };
            let driver = LocalDriver::open(local, own)?;
            let (agent, _node_renewal) = prepare(args, config, credentials, driver).await?;
            let shutdown = CancellationToken::new();
            let serving = async { Ok(agent.serve(shutdown.clone()).await?) };
            until_signal(&shutdown, serving).await
        }
        #[cfg(not(feature = "kubernetes"))]
        DriverConfig::Kubernetes(_) => Err(CommandError::Kubernetes),
        #[cfg(feature = "kubernetes")]
        DriverConfig::Kubernetes(settings) => {
            Box::pin(kubernetes::run(args, &config, settings)).await
        }
    }
}

fn load_credentials(args: &Args) -> Result<Credentials, CommandError> {
    Credentials::load(&args.credentials).map_err(|source| CommandError::Credentials {
        path: args.credentials.clone(),
        source,
    })
}

/// Binds the agent's ports. The node's certificate is renewed until the returned set is dropped.
async fn prepare<D: Driver>(
    args: Args,
    config: Config,
    credentials: Credentials,
    driver: D,
) -> Result<(Agent<D>, JoinSet<()>), CommandError> {
    let listener = bind(args.listen).await?;
    let mut node_renewal = JoinSet::new();
    if let Some(path) = args.node_credentials.clone() {
        let renewal = crate::certificates::node_renewal::for_directory(&path, args.leads.clone());
        node_renewal.spawn(renewal.map_err(|source| CommandError::Credentials { path, source })?);
    }
    let metrics = match args.metrics {
        Some(address) => Some(bind(address).await?),
        None => None,
    };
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
    Ok((agent, node_renewal))
}

/// Runs `work` to its end, and cancels `shutdown` on SIGTERM or SIGINT.
async fn until_signal(
    shutdown: &CancellationToken,
    work: impl Future<Output = Result<(), CommandError>>,
) -> Result<(), CommandError> {
    let mut terminate = signal(SignalKind::terminate()).map_err(CommandError::Signals)?;
    let mut work = Box::pin(work);
    tokio::select! {
        result = &mut work => return result,
        _ = terminate.recv() => tracing::info!("received SIGTERM: shutting down"),
        result = ctrl_c() => {
            result.map_err(CommandError::Signals)?;
            tracing::info!("received SIGINT: shutting down");
        }
    }
    shutdown.cancel();
    work.await
}

async fn bind(address: SocketAddr) -> Result<TcpListener, CommandError> {
    let listener = TcpListener::bind(address).await;
    listener.map_err(|source| CommandError::Bind { address, source })
}
