//! Commits changes to a cluster's facts while its agent is connected.

use std::time::Duration;

use control_model::{facts::ClusterFacts, name::Name};
use control_state::command::Command;
use tokio::{sync::watch, time::sleep};
use tonic::{Code, Status};
use weft_lead_access::limits::Limits;
use weft_lead_leader::Lead;

use super::commit;

/// Back-off while there is no leader or no disk space.
const PAUSE: Duration = Duration::from_secs(1);

pub(super) fn check(facts: &ClusterFacts) -> Result<(), Status> {
    match facts.details_problem() {
        Some(problem) => Err(Status::invalid_argument(problem)),
        None => Ok(()),
    }
}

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
            term: 0,
        };
        match commit(lead, command).await {
            Ok(_) => {}
            Err(status) if matches!(status.code(), Code::Unavailable | Code::ResourceExhausted) => {
                tracing::debug!(%cluster, reason = status.message(), "failed to commit the cluster's updated properties; retrying");
                sleep(PAUSE).await;
                newest.mark_changed();
            }
            Err(status) => return Err(status),
        }
    }
    Ok(())
}
