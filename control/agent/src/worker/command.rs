//! The `weft worker` command: its arguments and startup.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use netmanager_api::{
    beat,
    cni::{agent_file, roamed_file},
    dial::{AddressBook, BookSources, HostPort},
};
use tokio_util::sync::CancellationToken;
use weft_agent_driver::Driver;
use weft_agent_host::{AgentPaths, LocalDriver, LocalError, config::LocalConfig};
use weft_identity::{Credentials, Identity, IdentityError, Role};

use super::{Failover, TlsAgentConnector, Worker, WorkerNode, successor::Successor};
use crate::{
    certificates::node_renewal,
    config::{ConfigError, WorkerConfig},
    connector::TlsLeadConnector,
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
    /// A lead's address, for renewing the certificate and finding a new agent; the worker learns the others.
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
    #[error("invalid TLS credentials for this node")]
    Tls { source: IdentityError },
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
    let config = WorkerConfig::load(&args.config)?;
    let loaded = Credentials::load(&args.credentials);
    let credentials = Arc::new(loaded.map_err(|source| WorkerError::Credentials {
        path: args.credentials.clone(),
        source,
    })?);
    let leads = lead_book(args.leads, Some(&args.state), &config.local);
    let host = Host {
        config,
        credentials: (credentials.clone(), args.credentials),
        leads: leads.clone(),
        state: args.state.clone(),
    };
    host.cluster()?;
    let made = std::fs::create_dir_all(&args.state);
    made.map_err(|source| StoreError::Io {
        path: args.state.clone(),
        source,
    })?;
    host.folder().hold_run_dir()?;
    let paths = AgentPaths {
        // Valid even after the binary is replaced on disk.
        weft: PathBuf::from("/proc/self/exe"),
        state: Some(args.state),
    };
    let driver = Arc::new(LocalDriver::open(&host.config.local, paths)?);
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(credentials.follow(beat::sleep));
    tasks.spawn(node_renewal::run(credentials, leads));
    host.serve(args.agents, driver, shutdown).await
}

/// The leads' addresses as a host keeps them.
pub(crate) fn lead_book(
    configured: Vec<HostPort>,
    state: Option<&Path>,
    local: &LocalConfig,
) -> AddressBook {
    let own = local.nodes.first().filter(|it| it.netns.is_none());
    let sources = BookSources {
        file: state.map(|it| it.join("leads.json")),
        roamed: own.map(|it| roamed_file(&it.cni_socket)),
        may_be_local: own.is_some(),
    };
    AddressBook::open(configured, sources)
}

/// A host in the role of a worker.
pub(crate) struct Host {
    pub(crate) config: WorkerConfig,
    /// The node's, with their folder.
    pub(crate) credentials: (Arc<Credentials>, PathBuf),
    pub(crate) leads: AddressBook,
    pub(crate) state: PathBuf,
}

impl Host {
    fn cluster(&self) -> Result<String, WorkerError> {
        let (identity, own) = (
            &self.credentials.0.identity,
            &self.config.local.nodes[0].name,
        );
        match &identity.role {
            Role::Node { cluster, node } if node == own => Ok(cluster.clone()),
            _ => Err(WorkerError::Role {
                found: identity.clone(),
                node: own.clone(),
            }),
        }
    }

    fn folder(&self) -> Folder {
        Folder {
            state: Some(self.state.clone()),
            run: self.config.local.run_dir.clone(),
        }
    }

    pub(crate) async fn serve(
        self,
        agents: Vec<HostPort>,
        driver: Arc<dyn Driver>,
        shutdown: CancellationToken,
    ) -> Result<(), WorkerError> {
        let (cluster, storage) = (self.cluster()?, Arc::new(self.folder()));
        let (credentials, node_credentials) = self.credentials;
        let own = &self.config.local.nodes[0];
        let agent = Role::Agent {
            cluster: cluster.clone(),
        };
        let tls = credentials
            .client(&[b"h2"], move |role| *role == agent)
            .map_err(|source| WorkerError::Tls { source })?;
        let capacity = self.config.local.capacity(Some(&self.state));
        let successor = Successor {
            cluster,
            worker: self.config.clone(),
            state: self.state,
            node_credentials,
            leads: self.leads.clone(),
        };
        let failover = Failover {
            leads: self.leads,
            connector: Arc::new(
                TlsLeadConnector::of(&credentials).map_err(|source| WorkerError::Tls { source })?,
            ),
            agent: Arc::new(successor),
            redirect: Some(agent_file(&own.cni_socket)),
            roamed: Some(roamed_file(&own.cni_socket)),
        };
        let worker = Worker {
            node: WorkerNode {
                name: own.name.clone(),
                capacity: capacity[&own.name],
                labels: own.labels.clone(),
            },
            owner: credentials.identity.to_string(),
            agents,
            failover: Some(failover),
            connector: Arc::new(TlsAgentConnector {
                tls,
                revoked: credentials.revoked(),
            }),
            storage,
            revoked: credentials.revoked(),
            driver,
        };
        Ok(worker.serve(shutdown).await?)
    }
}
