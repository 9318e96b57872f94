//! Startup with the Kubernetes driver, after a wait on standby where agents elect the active one.

use std::future::pending;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Args, CommandError, bind, load_credentials, prepare, until_signal};
use crate::{
    config::{Config, KubernetesConfig},
    driver::kubernetes::{Acquired, Election, KubernetesDriver, TermFiles},
    lease, metrics,
};

/// The folder, in the state directory, that is emptied whenever another agent has been active.
const TERM_STATE: &str = "active";

pub(super) async fn run(
    mut args: Args,
    config: &Config,
    kubernetes: &KubernetesConfig,
) -> Result<(), CommandError> {
    let shutdown = CancellationToken::new();
    let serving = watch::Sender::new(false);
    let Some(settings) = &kubernetes.election else {
        let work = serve(args, kubernetes, None, &serving, &shutdown);
        return until_signal(&shutdown, work).await;
    };
    args.state = args.state.map(|it| it.join(TERM_STATE));
    let files = TermFiles {
        state: args.state.clone(),
        lease: kubernetes.run_dir.join(lease::FILE),
    };
    let listener = bind(settings.listen).await?;
    let election = Election::open(listener, settings.listen.ip(), files).await?;
    let work = async {
        let waiting = stand_by(&election, &args, &config.cluster);
        let Some(acquired) = shutdown.run_until_cancelled(waiting).await.transpose()? else {
            // A request that was under way may have taken the Lease.
            election.release().await;
            return Ok(());
        };
        let silent_node = acquired.silent_node.clone();
        let result = tokio::select! {
            error = election.hold(&acquired) => return Err(error.into()),
            never = election.publish(serving.subscribe()) => match never {},
            result = serve(args.clone(), kubernetes, silent_node, &serving, &shutdown) => result,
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

/// Reads the facts and the credentials anew: the kubelet may have replaced them during the wait.
async fn serve(
    args: Args,
    kubernetes: &KubernetesConfig,
    silent_node: Option<String>,
    serving: &watch::Sender<bool>,
    shutdown: &CancellationToken,
) -> Result<(), CommandError> {
    let mut config = Config::load(&args.config)?;
    let credentials = load_credentials(&args)?;
    let opening = shutdown.run_until_cancelled(KubernetesDriver::open(kubernetes));
    let Some(driver) = opening.await.transpose()? else {
        return Ok(());
    };
    config.facts.prefixes.extend(driver.prefixes());
    let (agent, _node_renewal) = prepare(args, config, credentials, driver).await?;
    serving.send_replace(true);
    Ok(agent.take_over(silent_node, shutdown.clone()).await?)
}
