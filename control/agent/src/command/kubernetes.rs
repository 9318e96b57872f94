//! Startup with the Kubernetes driver, after a wait on standby where agents elect the active one.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use kube::{Api, Client};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use weft_agent_driver::{kubernetes_config::KubernetesConfig, lease};
use weft_agent_kubernetes::{
    Acquired, Election, Informers, KubernetesDriver, KubernetesError, TermFiles, lead_addresses,
};

use super::{
    AgentError, Args, CommandError, bind, lead_book, load_credentials, prepare, renew_node,
    until_signal,
};
use crate::{agent::Succession, config::Config, metrics};

/// The folder, in the state directory, that is emptied whenever another agent has been active.
const TERM_STATE: &str = "active";
/// A standby's lists are dropped after this long. That covers the holder's grace period, and ends before a silent holder's
/// Lease does.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) async fn run(
    mut args: Args,
    config: &Config,
    kubernetes: &KubernetesConfig,
) -> Result<(), CommandError> {
    let shutdown = CancellationToken::new();
    let serving = watch::Sender::new(false);
    let client = Client::try_default().await;
    let client = client.map_err(KubernetesError::Client)?;
    let mut with_ranges = kubernetes.clone();
    with_ranges.external.clone_from(&config.accepts.external);
    let empty = || Informers::new(client.clone(), &with_ranges);
    let mut informers = empty();
    let Some(settings) = &kubernetes.election else {
        let work = serve(args, (kubernetes, informers), None, &serving, &shutdown);
        return until_signal(&shutdown, work).await;
    };
    args.state = args.state.map(|it| it.join(TERM_STATE));
    let files = TermFiles {
        state: args.state.clone(),
        lease: kubernetes.run_dir.join(lease::FILE),
    };
    let listener = bind(settings.listen).await?;
    let election = Election::open(client.clone(), listener, settings.listen.ip(), files)?;
    let work = async {
        let waiting = async {
            tokio::select! {
                acquired = stand_by(&election, &args, &config.cluster) => acquired,
                never = prefetch(&election, &mut informers, empty) => match never {},
            }
        };
        let Some(acquired) = shutdown.run_until_cancelled(waiting).await.transpose()? else {
            // A request that was under way may have taken the Lease.
            election.release().await;
            return Ok(());
        };
        let silent_node = acquired.silent_node.clone();
        let answers = informers.elected(&acquired);
        let result = tokio::select! {
            error = election.hold(&acquired, &answers) => return Err(error.into()),
            never = election.publish(serving.subscribe()) => match never {},
            result = serve(args.clone(), (kubernetes, informers), silent_node, &serving, &shutdown) => result,
        };
        election.release().await;
        result
    };
    until_signal(&shutdown, work).await
}

async fn stand_by(
    election: &Election,
    args: &Args,
    cluster: &str,
) -> Result<Acquired, CommandError> {
    let scrapes = async {
        if let Some(address) = args.metrics {
            metrics::serve_standby(bind(address).await?, cluster).await;
        }
        pending().await
    };
    tokio::select! {
        acquired = election.acquire() => Ok(acquired),
        failed = scrapes => failed,
    }
}

/// Lists the cluster's objects ahead of a hand-over. A standby keeps no cache for longer: one that had silently gone stale
/// would withdraw the Services and goals that it has missed.
async fn prefetch(
    election: &Election,
    informers: &mut Informers,
    empty: impl Fn() -> Informers,
) -> Infallible {
    loop {
        election.expect_hand_over().await;
        tracing::info!(
            "another agent pod is terminating: this standby preloads Kubernetes objects to take over faster"
        );
        let followed = timeout(PREFETCH_TIMEOUT, informers.follow()).await;
        *informers = empty();
        if let Ok(Err(error)) = followed {
            tracing::warn!(
                %error,
                help = "harmless if rare; else check the Kubernetes API, and restore missing rights with helm upgrade",
                "this standby agent failed to preload Kubernetes objects before taking over"
            );
            sleep(PREFETCH_TIMEOUT).await;
        }
    }
}

/// Reads the facts and the credentials anew: the kubelet may have replaced them during the wait.
async fn serve(
    args: Args,
    (kubernetes, informers): (&KubernetesConfig, Informers),
    silent_node: Option<String>,
    serving: &watch::Sender<bool>,
    shutdown: &CancellationToken,
) -> Result<(), CommandError> {
    let mut config = Config::load(&args.config)?;
    let credentials = load_credentials(&args)?;
    let opening = shutdown.run_until_cancelled(KubernetesDriver::open(kubernetes, informers));
    let Some(driver) = opening.await.transpose()? else {
        return Ok(());
    };
    config.facts.prefixes.extend(driver.prefixes());
    let leads = lead_book(&args, &config);
    let maps = Api::default_namespaced(
        Client::try_default()
            .await
            .map_err(KubernetesError::Client)?,
    );
    leads.replace(
        lead_addresses::read(&maps)
            .await
            .map_err(AgentError::Session)?,
    );
    let (_, _node_renewal) = renew_node(&args, &leads)?;
    let driver = Arc::new(driver);
    let agent = prepare(&args, (config, credentials, leads.clone()), driver).await?;
    serving.send_replace(true);
    let succession = Succession {
        term: None,
        silent_node,
    };
    tokio::select! {
        result = agent.take_over(succession, shutdown.clone()) => Ok(result?),
        never = lead_addresses::keep(&maps, &leads) => match never {},
    }
}
