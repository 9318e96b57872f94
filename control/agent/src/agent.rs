//! Starts the agent's tasks, and ends them together.

use std::{path::PathBuf, sync::Arc};

use control_api::line::AGENT_ALPN;
use control_api::worker::StandbySettings;
use netmanager_api::{beat, conditions::Conditions, dial::AddressBook};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;
use weft_agent_driver::{Driver, lease::now};
use weft_identity::{Credentials, Identity, IdentityError, Role};

use crate::{
    calls::CallHandler,
    certificates::renewal::Renewal,
    cluster::{Cluster, OwnHost},
    config::Config,
    connector::{LeadConnector, TlsLeadConnector},
    engine::Engine,
    facts::{self, FactsFile},
    lead::{LeadClient, Outbox},
    metrics::{Exporter, Gauges},
    node_server::{CallRouter, NodeServer},
    relays,
    store::{Folder, StateStorage, Store, StoreError},
};
#[cfg(feature = "kubernetes")]
use crate::{
    certificates::enrol::Enrolment, config::DriverConfig, store::config_map::ConfigMapStorage,
};

/// Capacity of the engine's event queue.
const EVENTS: usize = 256;

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("invalid TLS credentials for the agent")]
    Credentials(#[source] IdentityError),
    /// The certificate is not for this cluster's agent.
    #[error(
        "the certificate says {found}, but the configuration is for the agent of cluster {cluster:?}: correct `cluster` in the \
         configuration, or issue a certificate with weft cert issue --role agent --name {cluster}"
    )]
    Role { found: Identity, cluster: String },
    #[error("failed to use the state directory")]
    Store(#[from] StoreError),
    /// Reading the stored session from the API server failed.
    #[cfg(feature = "kubernetes")]
    #[error(
        "failed to read ConfigMap weft-agent-session (check the API server, and restore missing rights with helm upgrade)"
    )]
    Session(#[source] kube::Error),
    /// The enrolment server failed to start.
    #[cfg(feature = "kubernetes")]
    #[error("failed to start the node enrolment server")]
    Enrolment(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the agent's server for nodes failed")]
    NodeServer(#[source] tonic::transport::Error),
}

#[derive(Debug)]
pub struct Agent {
    pub config: Config,
    /// The file to reload the cluster's facts from; `None` disables reloading.
    pub config_file: Option<PathBuf>,
    pub credentials: Credentials,
    pub leads: AddressBook,
    /// Set if a worker may take over from it.
    pub standby: Option<StandbySettings>,
    /// The listener for NetManagers.
    pub listener: TcpListener,
    /// The listener for Prometheus scrapes.
    pub metrics: Option<TcpListener>,
    /// The state directory.
    pub state: Option<PathBuf>,
    pub driver: Arc<dyn Driver>,
}

/// The circumstances in which an agent follows another.
#[derive(Debug, Default)]
pub(crate) struct Succession {
    /// Set on a worker that the leads have appointed.
    pub(crate) term: Option<u64>,
    /// The node that may have fallen silent together with the other agent.
    pub(crate) silent_node: Option<String>,
}

impl Agent {
    /// Works until `shutdown`.
    ///
    /// # Errors
    /// If the credentials are not this cluster's, the state cannot be read, or the node server fails.
    pub async fn serve(self, shutdown: CancellationToken) -> Result<(), AgentError> {
        self.take_over(Succession::default(), shutdown).await
    }

    /// Serves after another agent.
    pub(crate) async fn take_over(
        self,
        succession: Succession,
        shutdown: CancellationToken,
    ) -> Result<(), AgentError> {
        let identity = self.credentials.identity.clone();
        let namespaces = self.config.accepts.namespaces.as_ref();
        let namespaces = namespaces.map(|it| it.iter().filter_map(|it| it.parse().ok()).collect());
        let (cluster, settings) = (self.config.cluster.clone(), self.config.restrictions());
        if !matches!(&identity.role, Role::Agent { cluster: named } if *named == cluster) {
            return Err(AgentError::Role {
                found: identity,
                cluster,
            });
        }
        let server = self.credentials.server(&[b"h2"]);
        let server = server.map_err(AgentError::Credentials)?;
        let client = self
            .credentials
            .client(&[b"h2", AGENT_ALPN], |role| {
                matches!(role, Role::Lead { .. })
            })
            .map_err(AgentError::Credentials)?;
        let now = now();
        let owner = identity.to_string();
        let folder = Folder {
            state: self.state,
            run: self.config.driver.run_dir().to_owned(),
        };
        let storage: Arc<dyn StateStorage> = match &self.config.driver {
            #[cfg(feature = "kubernetes")]
            DriverConfig::Kubernetes(_) => {
                let storage = ConfigMapStorage::open(folder.clone()).await;
                Arc::new(storage.map_err(AgentError::Session)?)
            }
            _ => Arc::new(folder.clone()),
        };
        let (store, writer, kept) = Store::open(Some(storage), &owner, now)?;
        folder.hold_run_dir()?;
        let scheduler = self.driver.subscribe().scheduler;
        let declared = scheduler.as_ref().map(|it| it.declared.clone());
        let members = watch::Sender::new(self.config.capacity(folder.state.as_deref()));
        let node_pods = watch::Sender::default();
        let (nodes, pods) = match scheduler {
            Some(scheduler) => (scheduler.nodes, Some(node_pods.subscribe())),
            None => (members.subscribe(), None),
        };
        let capacity = nodes.borrow().clone();
        let (event, events) = mpsc::channel(EVENTS);
        let (outbox, outgoing) = watch::channel(Outbox {
            // The first hello may precede the engine's first turn.
            revision: kept.lead_session.orders.as_ref().map(|it| it.revision),
            session: kept.lead_session.session,
            records: kept.lead_session.records.clone(),
            ..Outbox::default()
        });
        let (conditions, conditions_receiver) = watch::channel(Conditions::default());
        let revoked = self.credentials.revoked();
        if let Some(orders) = &kept.lead_session.orders {
            revoked.set(orders.revoked.clone());
        }
        let mut node_server = NodeServer::new(identity, nodes, event.clone(), revoked.clone());
        node_server.pods = pods;
        let routes = watch::Sender::default();
        let router = CallRouter {
            own: self.driver.inside(),
            routes: routes.subscribe(),
            pending: node_server.calls.clone(),
        };
        let access = match declared {
            Some(_) => self.driver.inside(),
            None => Some(Arc::new(router) as _),
        };
        let credentials = Arc::new(self.credentials);
        let lines: Arc<dyn LeadConnector> = Arc::new(TlsLeadConnector {
            tls: client,
            revoked: revoked.clone(),
        });
        let (gauges, known) = watch::channel(Gauges::default());
        let exporter = Exporter {
            cluster: cluster.clone(),
            gauges: known,
            credentials: credentials.clone(),
        };
        let renewal = Renewal {
            #[cfg(feature = "kubernetes")]
            secret: self.config.driver.credentials_secret(),
            credentials: credentials.clone(),
            leads: self.leads.clone(),
        };
        #[cfg(feature = "kubernetes")]
        let enrolment = match self.config.driver.enrolment() {
            None => None,
            Some(config) => {
                let listener = TcpListener::bind(config.listen).await;
                let listener = listener.map_err(|error| AgentError::Enrolment(error.into()))?;
                let client = kube::Client::try_default().await;
                let enrolment = Enrolment {
                    client: client.map_err(|error| AgentError::Enrolment(error.into()))?,
                    account: config.service_account.clone(),
                    leads: self.leads.clone(),
                    lines: lines.clone(),
                };
                let tls = credentials.server_for_all(&[b"h2"]);
                Some((enrolment, listener, tls.map_err(AgentError::Credentials)?))
            }
        };
        let (facts, declared_facts) = watch::channel(self.config.facts);
        let (known_facts, polling) =
            facts::follow_sources(declared_facts, self.config.sources).await;
        let resolving = relays::follow_leads(self.leads.clone(), event.clone());
        let leads = LeadClient {
            leads: self.leads,
            term: succession.term,
            last_lease: kept.lead_session.lease,
            lines,
            cluster: cluster.clone(),
            facts: known_facts,
            namespaces,
            total: self.config.accepts.total,
            outbox: outgoing,
            conditions: conditions_receiver,
            events: event,
            calls: access.map(CallHandler::new),
            declared,
        };
        let mut state = Cluster::new(capacity, kept, now);
        state.silent_node = succession.silent_node;
        state.await_leads();
        state.is_successor = succession.term.is_some();
        state.policy = self.config.accepts;
        state.strategy = self.config.placement;
        let own = self.config.driver.nodes().iter();
        let listens = self.listener.local_addr().ok();
        let listens = listens.filter(|it| !it.ip().to_canonical().is_loopback());
        state.own_host = OwnHost {
            labels: own.map(|it| (it.name.clone(), it.labels.clone())).collect(),
            agent_port: listens.map(|it| it.port()),
            standby: self.standby,
            settings,
        };
        // Workers' NetManagers may connect before the engine's first turn.
        members.send_replace(state.capacity());
        let engine = Engine {
            cluster: state,
            driver: self.driver,
            store,
            events,
            outbox,
            conditions,
            revoked,
            gauges,
            members,
            pods: node_pods,
            routes,
        };
        let end = shutdown.child_token();
        let mut tasks = JoinSet::new();
        let ends = end.clone();
        tasks.spawn(finish(async move {
            ends.run_until_cancelled(renewal.run()).await;
        }));
        let ends = end.clone();
        tasks.spawn(finish(async move {
            ends.run_until_cancelled(resolving).await;
        }));
        let ends = end.clone();
        tasks.spawn(finish(async move {
            ends.run_until_cancelled(polling).await;
        }));
        #[cfg(feature = "kubernetes")]
        if let Some((enrolment, listener, tls)) = enrolment {
            let ends = end.clone();
            tasks.spawn(finish(async move {
                ends.run_until_cancelled(enrolment.serve(listener, tls))
                    .await;
            }));
        }
        if let Some(path) = self.config_file {
            let (file, ends) = (
                FactsFile {
                    path,
                    cluster,
                    facts,
                },
                end.clone(),
            );
            tasks.spawn(finish(async move {
                ends.run_until_cancelled(file.follow()).await;
            }));
        }
        let (following, ends) = (credentials.follow(beat::sleep), end.clone());
        tasks.spawn(finish(async move {
            ends.run_until_cancelled(following).await;
        }));
        if let Some(listener) = self.metrics {
            let ends = end.clone();
            tasks.spawn(finish(async move {
                ends.run_until_cancelled(exporter.serve(listener)).await;
            }));
        }
        tasks.spawn(finish(leads.run(end.clone())));
        tasks.spawn(finish(engine.run(end.clone())));
        let serving = node_server.serve(self.listener, server, end.clone());
        tasks.spawn(async { serving.await.map_err(AgentError::NodeServer) });
        // The writer runs until the engine drops the store, so no queued write is lost.
        let writing = tokio::spawn(writer.run());
        let mut outcome = Ok(());
        while let Some(ended) = tasks.join_next().await {
            end.cancel(); // One part without the others is no agent.
            match ended {
                Ok(result) => outcome = outcome.and(result),
                Err(error) => tracing::error!(
                    %error,
                    help = "this is a bug: restart the daemon, and report it (diagnose.md)",
                    "a task of the agent panicked"
                ),
            }
        }
        if let Err(error) = writing.await {
            tracing::error!(
                %error,
                help = "this is a bug: restart the daemon, and report it (diagnose.md)",
                "the task that saves the agent's state panicked"
            );
        }
        outcome
    }
}

async fn finish(task: impl Future<Output = ()>) -> Result<(), AgentError> {
    task.await;
    Ok(())
}
