//! Commits an agent's list of volumes whenever the Knowledge Base differs from it.

use std::{sync::Arc, time::Duration};

use control_model::{name::Name, volume::VolumeReport};
use control_state::{apply, base::KnowledgeBase, command::Command};
use tokio::{sync::watch, time::sleep};
use tonic::{Code, Status};
use weft_lead_access::limits::Limits;
use weft_lead_leader::Lead;

use super::{commit, orders_change};

/// The most volumes of one cluster, each of which becomes a record on every lead.
const MAX_VOLUMES: usize = 50_000;
/// Back-off while there is no leader or no disk space, and the longest wait for the local replica.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps the newest list in the log, for as long as the agent is connected.
pub(super) async fn keep(
    lead: &Lead,
    limits: Option<&Limits>,
    (cluster, session): (&Name, u64),
    mut newest: watch::Receiver<Option<Arc<[VolumeReport]>>>,
) -> Result<(), Status> {
    // The state that the list was last compared with; `None` while there is no list to compare.
    let mut seen = None;
    loop {
        tokio::select! {
            changed = newest.changed() => if changed.is_err() { return Ok(()) },
            () = orders_change(lead, cluster, seen.unwrap_or_default()), if seen.is_some() => {}
        }
        let Some(volumes) = newest.borrow_and_update().clone() else {
            continue;
        };
        if volumes.len() > MAX_VOLUMES {
            tracing::warn!(%cluster, volumes = volumes.len(), limit = MAX_VOLUMES, "ignoring the cluster's volume list: too many volumes");
            seen = None;
            continue;
        }
        let is_new = lead.replica.read(|base: &KnowledgeBase| {
            seen = Some((base.meta().level(), base.meta().index()));
            apply::volumes::would_change_volumes(base, cluster, &volumes)
        });
        if !is_new {
            continue;
        }
        if let Some(limits) = limits {
            limits.log(cluster).await;
        }
        let command = Command::ReportVolumes {
            cluster: cluster.clone(),
            session,
            volumes: volumes.to_vec(),
        };
        match commit(lead, command).await {
            // The next comparison reads the local replica.
            Ok(index) => _ = lead.replica.reach(index, RETRY_DELAY).await,
            Err(status) if matches!(status.code(), Code::Unavailable | Code::ResourceExhausted) => {
                tracing::debug!(%cluster, reason = status.message(), "failed to commit the cluster's volume list; retrying");
                sleep(RETRY_DELAY).await;
                newest.mark_changed();
            }
            Err(status) => return Err(status),
        }
    }
}
