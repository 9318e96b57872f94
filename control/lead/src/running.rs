//! A lead without its sockets: Raft, the control loop and the routes.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use axum::{Extension, Router};
use control_raft::{Cause, FailureSignal, Replica, StartError, World};
use control_state::base::KnowledgeBase;
use netmanager_api::metrics;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tower::Layer;
use weft_console::{Assets, Site};
use weft_identity::{Credentials, Identity, RevokedList};
use weft_lead_access::{oidc::Provider, shares, tokens};
use weft_lead_authority::issuer::Issuer;
use weft_lead_clusters::{Clusters, revoked};
use weft_lead_leader::{
    Lead, addresses, backups, contact, founders,
    lifecycle::{self, Settings, stopped, until},
    metrics::Exporter,
    peers,
};
use weft_lead_users::{api::Users, watches::Watches};
use weft_relay::RelayThread;

use crate::{
    error::LeadError,
    health,
    listener::{self, LeadRelay},
    options::Options,
    own_address::OwnAddress,
    pod::PodOptions,
};

/// Timeout for the tasks to stop.
const END: Duration = Duration::from_secs(5);
/// Timeout for the leadership transfer of a lead that stops. The other leads may be stopping too.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct Running {
    pub(crate) lead: Arc<Lead>,
    pub(crate) clusters: Clusters,
    users: Users,
    trouble: FailureSignal,
    shutdown: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

impl Running {
    /// Starts a lead; it ends with `shutdown`.
    ///
    /// # Errors
    /// If the disk fails, or the settings contradict its data.
    pub async fn start(
        settings: Settings,
        world: World,
        shutdown: CancellationToken,
    ) -> Result<Self, StartError> {
        let tasks = TaskTracker::new();
        let watches = Arc::new(Watches::default());
        let observer = watches.clone();
        let replica = Replica::new(move |base| observer.record_changes(base));
        let (lead, trouble) = lifecycle::start(settings, world, replica, &tasks, &shutdown).await?;
        let clusters = Clusters::new(lead.clone(), tasks.clone(), shutdown.clone());
        let users = Users::new(lead.clone(), clusters.clone(), watches);
        Ok(Self {
            lead,
            clusters,
            users,
            trouble,
            shutdown,
            tasks,
        })
    }

    /// The routes of the main listener. Requests must carry an [`Identity`] extension.
    pub fn routes(&self) -> Router {
        let services = self.users.routes().merge(self.clusters.routes());
        listener::guard(&self.lead, services.merge(peers::routes(self.lead.clone())))
    }

    /// Serves a connection that is already authenticated as `identity`.
    pub fn serve(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        identity: Identity,
    ) -> impl Future<Output = ()> + Send + 'static {
        let peer = SocketAddr::from(([0; 4], 0));
        listener::speak(stream, peer, Extension(identity).layer(self.routes()))
    }

    pub(crate) fn token_routes(
        &self,
        issuer: Option<Provider>,
        site: Site,
        assets: Assets,
    ) -> Router {
        let issuer = issuer.map(Arc::new);
        if let Some(issuer) = issuer.clone() {
            let following = async move { issuer.follow().await };
            self.tasks.spawn(until(self.shutdown.clone(), following));
        }
        tokens::guard(self.lead.clone(), issuer, self.users.routes(), site, assets)
    }

    /// Signs certificates with the intermediate CA in `dir`.
    pub(crate) fn sign_with(&self, dir: PathBuf, verifier: RevokedList) {
        let issuer = Issuer {
            dir,
            name: self.lead.name.clone(),
            verifier,
        };
        self.lead.issuer.get_or_init(|| issuer);
    }

    /// Serves the metrics. `database` is the file whose size they report.
    pub(crate) fn export(
        &self,
        listener: TcpListener,
        credentials: Arc<Credentials>,
        database: PathBuf,
        relay: Option<Arc<RelayThread>>,
    ) {
        let exporter = Arc::new(Exporter {
            lead: self.lead.clone(),
            credentials,
            database,
        });
        let scrape = move || {
            let (exporter, relay) = (exporter.clone(), relay.clone());
            async move {
                let relayed = match relay {
                    Some(relay) => relay.metrics(exporter.lead.name.clone()).await,
                    None => String::new(),
                };
                relayed + &exporter.scrape().await
            }
        };
        let serving = metrics::serve(listener, scrape);
        self.tasks.spawn(until(self.shutdown.clone(), serving));
    }

    pub(crate) fn serve_health(&self, listener: TcpListener) {
        let serving = health::serve(listener, self.lead.clone());
        self.tasks.spawn(until(self.shutdown.clone(), serving));
    }

    /// Waits for `signal`, transfers the leadership if this lead has it, and shuts down.
    pub(crate) fn step_down_at(&self, signal: CancellationToken) {
        let (lead, shutdown) = (self.lead.clone(), self.shutdown.clone());
        self.tasks.spawn(until(self.shutdown.clone(), async move {
            signal.cancelled().await;
            if lead.leads() && lead.has_majority() && lead.members().len() > 1 {
                match tokio::time::timeout(STEP_DOWN_TIMEOUT, lead.hand_over(None)).await {
                    Ok(Ok(successor)) => tracing::info!(successor, "transferred leadership to another lead before shutdown"),
                    Ok(Err(error)) => tracing::warn!(
                        %error,
                        help = "the others elect a leader; before you restart the next lead, wait until weft lead list shows all caught up",
                        "failed to transfer leadership to another lead before shutdown"
                    ),
                    Err(_) => tracing::warn!(
                        help = "the others elect a leader; before you restart the next lead, wait until weft lead list shows all caught up",
                        "timed out transferring leadership to another lead before shutdown"
                    ),
                }
            }
            shutdown.cancel();
        }));
    }

    /// Tells agents of the relay, and returns the listener's way to it.
    pub(crate) fn offer_relay(&self, thread: Arc<RelayThread>) -> LeadRelay {
        self.clusters.offer_relay();
        let lead = self.lead.clone();
        LeadRelay { thread, lead }
    }

    /// Keeps `list` in sync with the replica.
    pub(crate) fn follow_revocations(&self, list: RevokedList) {
        revoked::show(&self.lead.replica, &list);

        let following = revoked::follow(self.lead.clone(), list);
        self.tasks.spawn(until(self.shutdown.clone(), following));
    }

    /// Announces this lead's address `own`, and looks for silent peers at `known_hosts`.
    pub(crate) fn follow_moves(
        &self,
        own: OwnAddress,
        known_hosts: BTreeMap<String, String>,
        pod: Option<PodOptions>,
    ) {
        if let Some(pod) = pod {
            let following = pod.follow(self.lead.clone(), own.advertised, known_hosts);
            self.tasks.spawn(until(self.shutdown.clone(), following));
            return;
        }
        let finding = addresses::run(
            self.lead.clone(),
            own.advertised,
            known_hosts,
            move |current| own.replacement(current),
        );
        self.tasks.spawn(until(self.shutdown.clone(), finding));
    }

    pub(crate) fn publish_shares(&self, options: &Options) {
        let is_explicit = options.pod.as_ref().map(|it| it.sets_shares);
        let only = options
            .pod
            .as_ref()
            .and_then(|it| it.shares_only_with.clone());
        let publishing =
            shares::publish(self.lead.clone(), options.shares.clone(), is_explicit, only);
        self.tasks.spawn(until(self.shutdown.clone(), publishing));
    }

    pub(crate) fn announce_founder(&self) {
        let announcing = founders::announce(self.lead.clone());
        self.tasks.spawn(until(self.shutdown.clone(), announcing));
    }

    pub(crate) fn keep_backups(&self, folder: PathBuf) {
        self.tasks.spawn(until(
            self.shutdown.clone(),
            backups::keep(self.lead.clone(), folder),
        ));
    }

    /// Reads its Knowledge Base as far as it has applied the log.
    pub fn read<R>(&self, read: impl FnOnce(&KnowledgeBase) -> R) -> R {
        self.lead.replica.read(read)
    }

    /// Proposes a command as the lead's own tasks do. The simulation reports for its movers by it.
    pub async fn propose(&self, command: control_state::command::Command) -> bool {
        self.lead.propose(vec![command]).await.is_ok()
    }

    /// Every lead of the group, as far as it knows.
    pub(crate) fn members(&self) -> BTreeMap<String, SocketAddr> {
        let members = self.lead.members().into_iter();
        members.map(|it| (it.name, it.address)).collect()
    }

    /// Waits until it is shut down, or cannot go on.
    ///
    /// # Errors
    /// When Raft stopped by itself, mostly because the disk failed, or the group removed this lead.
    pub async fn run(&self) -> Result<(), LeadError> {
        let fatal = tokio::select! {
            () = self.shutdown.cancelled() => None,
            cause = self.trouble.comes() => Some(cause.into()),
            fatal = stopped(&self.lead) => Some(match self.trouble.cause() {
                Some(cause) => cause.into(),
                None => LeadError::Stopped(fatal),
            }),
            () = contact::removed(&self.lead) => Some(LeadError::Removed {
                name: self.lead.name.clone(),
                id: self.lead.id,
            }),
        };
        self.shutdown.cancel();
        end(&self.lead, &self.tasks).await;
        fatal.map_or(Ok(()), Err)
    }
}

impl From<Cause> for LeadError {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::Full(full) => Self::Full(full),
            cause @ Cause::Damaged(_) => Self::Start(cause.into()),
        }
    }
}

async fn end(lead: &Lead, tasks: &TaskTracker) {
    tasks.close();
    if tokio::time::timeout(END, tasks.wait()).await.is_err() {
        tracing::warn!("some of the lead's background tasks did not stop in time during shutdown");
    }
    if let Err(error) = lead.group.end().await {
        tracing::warn!(%error, "failed to shut down raft cleanly");
    }
    tracing::info!(name = lead.name, "lead stopped");
}

#[cfg(test)]
mod tests;
