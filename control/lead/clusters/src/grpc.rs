//! The gRPC services' shared steps: naming the caller, committing a command, and turning errors into statuses.

use std::time::Duration;

use control_model::name::Name;
use control_raft::ProposeError;
use control_state::{
    command::Command,
    outcome::{Outcome, Refusal},
};
use tonic::Status;
use weft_identity::{Identity, Role};
use weft_lead_leader::{Lead, ask::AskError};

/// Timeout for an agent's first message.
pub(crate) const HELLO: Duration = Duration::from_secs(10);

pub(crate) fn cluster_of(identity: Option<&Identity>) -> Result<Name, Status> {
    match identity.map(|identity| &identity.role) {
        Some(Role::Agent { cluster }) => {
            cluster
                .parse()
                .map_err(|error: control_model::name::NameError| {
                    Status::permission_denied(error.to_string())
                })
        }
        _ => Err(Status::permission_denied(
            "this request requires an agent's certificate",
        )),
    }
}

pub(crate) fn unavailable(error: AskError) -> Status {
    match error {
        AskError::SessionOver { .. } => Status::aborted(error.to_string()),
        AskError::Propose(ProposeError::NoRoom(_)) => Status::resource_exhausted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    }
}

pub(crate) fn refused(refusal: Refusal) -> Status {
    match refusal {
        Refusal::StaleSession { .. } | Refusal::ClusterLost(_) | Refusal::UnknownCluster(_) => {
            Status::aborted(refusal.to_string())
        }
        _ => Status::failed_precondition(refusal.to_string()),
    }
}

/// Commits one command; its index.
pub(crate) async fn commit(lead: &Lead, command: Command) -> Result<u64, Status> {
    let done = lead.propose(vec![command]).await.map_err(unavailable)?;
    let refusal = done.outcomes.into_iter().find_map(Outcome::err);
    match refusal {
        None => Ok(done.index),
        Some(refusal) => Err(refused(refusal)),
    }
}
