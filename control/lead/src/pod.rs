//! A lead in a Kubernetes pod. Its address for other clusters comes from a file, so that setting it restarts nothing: the only
//! lead of a cluster may be the only relay too.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use control_raft::PodSite;
use netmanager_api::{beat, dial::HostPort};
use weft_lead_leader::{Lead, addresses};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct PodOptions {
    pub cluster: String,
    /// Holds the `HOST:PORT` to advertise, or nothing.
    pub advertise_file: PathBuf,
    /// False if the chart leaves the shared namespaces to other leads.
    pub sets_shares: bool,
    /// The cluster, if the shares are the chart's default, which is for that one alone.
    pub shares_only_with: Option<control_model::name::Name>,
}

impl PodOptions {
    /// The address in the file.
    #[must_use]
    pub fn advertised(&self) -> Option<HostPort> {
        let text = fs::read_to_string(&self.advertise_file).ok()?;
        text.trim().parse().ok()
    }

    /// Runs [`addresses::run`], and anew whenever the file names another address.
    pub(crate) async fn follow(
        self,
        lead: Arc<Lead>,
        mut own: SocketAddr,
        mut known_hosts: BTreeMap<String, String>,
    ) {
        let mut current = self.advertised();
        loop {
            if let Some(host) = &current {
                // A name is resolved again while it runs.
                own = host.resolve_like(own).await.unwrap_or(own);
                known_hosts.insert(lead.name.clone(), host.to_string());
            }
            lead.pod.send_replace(Some(PodSite {
                cluster: self.cluster.clone(),
                is_internal: current.is_none(),
            }));
            let changed = async {
                loop {
                    beat::sleep(POLL_INTERVAL).await;
                    if let Some(host) = self.advertised().filter(|it| Some(it) != current.as_ref())
                    {
                        return host;
                    }
                }
            };
            let host = tokio::select! {
                host = changed => host,
                () = addresses::run(lead.clone(), own, known_hosts.clone(), |_| None) => return,
            };
            tracing::info!(%host, "advertising another address");
            current = Some(host);
        }
    }
}

/// Renames the database of a member that the group has removed. The pod's next start then waits to be added.
pub(crate) fn set_aside(database: &Path) {
    let aside = database.with_extension("removed");
    match fs::rename(database, &aside) {
        Ok(()) => {
            tracing::info!(path = %aside.display(), "set the removed member's data aside: helm upgrade adds this lead again")
        }
        Err(error) => tracing::warn!(%error, "failed to set the removed member's data aside"),
    }
}
