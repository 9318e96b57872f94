//! The `weft worker` command: its arguments and startup.

use std::{path::PathBuf, sync::Arc};

use netmanager_api::{
    dial::HostPort,
    identity::{Credentials, Identity, IdentityError, Role},
};
use tokio_util::sync::CancellationToken;
use weft_agent_host::{AgentPaths, LocalDriver, LocalError};

use super::{TlsAgentConnector, Worker, WorkerNode};
use crate::{
    certificates::node_renewal,
    config::{ConfigError, WorkerConfig},
    store::{Folder, StoreError},
};

/// The worker's command line.
#[derive(Clone, Debug, clap::Args)]
pub struct WorkerArgs {
    /// The configuration file (worker.yaml).
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// The directory with tls.crt, tls.key and ca.crt, role node; the same as the NetManager's.
    #[arg(long, value_name = "DIR")]
    pub credentials: PathBuf,
    /// An address of the cluster's agent: that of its --listen.
    #[arg(
        long = "agent",
        value_name = "HOST:PORT",
        required = true,
        value_delimiter = ','
    )]
    pub agents: Vec<HostPort>,
    /// A lead's address, for renewing the certificate; name all leads.
    #[arg(
        long = "lead",
        value_name = "HOST:PORT",
        required = true,
        value_delimiter = ','
    )]
    pub leads: Vec<HostPort>,
    /// The directory for state that survives a reboot.
    #[arg(long, value_name = "DIR")]
    pub state: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    #[error("invalid configuration of the worker")]
    Config(#[from] ConfigError),
    #[error("failed to use the credentials in {path}")]
    Credentials {
        path: PathBuf,
        #[source]
        source: IdentityError,
    },
    #[error(
        "the certificate says {found}, but driver.local.nodes[0].name is {node:?}: correct the name, or get a certificate \
         for that node with weft node join"
    )]
    Role { found: Identity, node: String },
    #[error("failed to start the local driver")]
    Driver(#[from] LocalError),
    #[error("failed to use the state directory")]
    Store(#[from] StoreError),
}

/// Runs the worker until `shutdown`; the instances go on without it.
///
/// # Errors
/// If its file, credentials or directories cannot be used.
pub async fn run(args: WorkerArgs, shutdown: CancellationToken) -> Result<(), WorkerError> {
    let WorkerConfig { local } = WorkerConfig::load(&args.config)?;
    let own = local.nodes.first().expect("the file was checked");
    let node = WorkerNode {
        name: own.name.clone(),
        capacity: local.capacity()[&own.name],
        labels: own.labels.clone(),
    };
    let unusable = |source| WorkerError::Credentials {
        path: args.credentials.clone(),
        source,
    };
    let credentials = Arc::new(Credentials::load(&args.credentials).map_err(unusable)?);
    let agent = match &credentials.identity.role {
        Role::Node {
            cluster,
            node: named,
        } if *named == node.name => Role::Agent {
            cluster: cluster.clone(),
        },
        _ => {
            return Err(WorkerError::Role {
                found: credentials.identity.clone(),
                node: node.name,
            });
        }
    };
    let tls = credentials.client(&[b"h2"], move |role| *role == agent);
    let connector = TlsAgentConnector {
        tls: tls.map_err(unusable)?,
        revoked: credentials.revoked(),
    };
    let folder = Folder {
        state: Some(args.state.clone()),
        run: local.run_dir.clone(),
    };
    let made = std::fs::create_dir_all(&args.state);
    made.map_err(|source| StoreError::Io {
        path: args.state.clone(),
        source,
    })?;
    folder.hold_run_dir()?;
    let paths = AgentPaths {
        // Valid even after the binary is replaced on disk.
        weft: PathBuf::from("/proc/self/exe"),
        state: Some(args.state),
    };
    let worker = Worker {
        node,
        owner: credentials.identity.to_string(),
        agents: args.agents,
        connector: Arc::new(connector),
        storage: Arc::new(folder),
        revoked: credentials.revoked(),
        driver: LocalDriver::open(&local, paths)?,
    };
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(credentials.follow());
    tasks.spawn(node_renewal::run(credentials, args.leads));
    Ok(worker.serve(shutdown).await?)
}
