//! Commits changes to a cluster's facts while its agent is connected.

use std::time::Duration;

use control_core::{command::Command, name::Name, report::ClusterFacts};
use tokio::{sync::watch, time::sleep};
use tonic::{Code, Status};
use weft_lead_access::limits::Limits;
use weft_lead_leader::Lead;

use super::commit;

/// Back-off while there is no leader or no disk space.
const PAUSE: Duration = Duration::from_secs(1);

/// Logs the newest facts, for as long as there are any; the session goes on.
pub(super) async fn keep(
    lead: &Lead,
    limits: Option<&Limits>,
    (cluster, session): (&Name, u64),
    mut newest: watch::Receiver<Option<ClusterFacts>>,
) -> Result<(), Status> {
    while newest.changed().await.is_ok() {
        if let Some(limits) = limits {
            limits.log(cluster).await;
        }
        let Some(facts) = newest.borrow_and_update().clone() else {
            continue;
        };
        let command = Command::RegisterCluster {
            cluster: cluster.clone(),
            session,
            facts: Box::new(facts),
        };
        match commit(lead, command).await {
            Ok(_) => {}
            Err(status) if matches!(status.code(), Code::Unavailable | Code::ResourceExhausted) => {
                tracing::debug!(%cluster, reason = status.message(), "the facts of a cluster wait");
                sleep(PAUSE).await;
                newest.mark_changed();
            }
            Err(status) => return Err(status),
        }
    }
    Ok(())
}
