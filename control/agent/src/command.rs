//! The `weft agent` command: its arguments and startup.

mod first_host;
#[cfg(feature = "kubernetes")]
mod kubernetes;

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc};

use netmanager_api::dial::{AddressBook, HostPort};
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
use weft_identity::{Credentials, IdentityError};

use self::first_host::FirstHost;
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
    /// A lead's address; the nodes use it as a relay. The agent learns the other leads if this is the address that the lead advertises.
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
    #[error(transparent)]
    Worker(#[from] crate::worker::WorkerError),
    #[error("failed to use the state directory")]
    Store(#[from] crate::store::StoreError),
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
            let driver = Arc::new(LocalDriver::open(local, own)?);
            let (leads, shutdown) = (lead_book(&args, &config), CancellationToken::new());
            let (node, _node_renewal) = renew_node(&args, &leads)?;
            if let Some(host) = FirstHost::of(&args, local, node, &leads) {
                return until_signal(&shutdown, host.run(driver, &shutdown)).await;
            }
            let agent = prepare(&args, (config, credentials, leads), driver).await?;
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

fn lead_book(args: &Args, config: &Config) -> AddressBook {
    let DriverConfig::Local(local) = &config.driver else {
        return args.leads.clone().into();
    };
    crate::worker::lead_book(args.leads.clone(), args.state.as_deref(), local)
}

/// Loads the credentials of this host's node, if the agent has them. They are renewed until the returned set is dropped.
fn renew_node(
    args: &Args,
    leads: &AddressBook,
) -> Result<(Option<Arc<Credentials>>, JoinSet<()>), CommandError> {
    let mut tasks = JoinSet::new();
    let Some(path) = args.node_credentials.clone() else {
        return Ok((None, tasks));
    };
    let loaded = crate::certificates::node_renewal::for_directory(&path, leads.clone());
    let (credentials, renewal) =
        loaded.map_err(|source| CommandError::Credentials { path, source })?;
    tasks.spawn(renewal);
    Ok((Some(credentials), tasks))
}

/// Binds the agent's ports.
async fn prepare(
    args: &Args,
    (config, credentials, leads): (Config, Credentials, AddressBook),
    driver: Arc<dyn Driver>,
) -> Result<Agent, CommandError> {
    let listener = bind(args.listen).await?;
    let metrics = match args.metrics {
        Some(address) => Some(bind(address).await?),
        None => None,
    };
    Ok(Agent {
        config,
        standby: None,
        config_file: Some(args.config.clone()),
        credentials,
        leads,
        listener,
        metrics,
        state: args.state.clone(),
        driver,
    })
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
