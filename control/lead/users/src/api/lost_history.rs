//! Shows a loss of history, and lets an admin acknowledge it.

use axum::extract::State;
use control_api::http::{Changed, LostHistory};
use control_model::feature::Feature;
use control_state::{base::KnowledgeBase, command::Command};

use super::{Answer, Shared, change, check_level, show};
use crate::idempotency::Key;

/// The part that every caller may see.
pub(super) fn summary(base: &KnowledgeBase) -> Option<LostHistory> {
    let loss = base.recovery().loss()?;
    Some(LostHistory {
        at_ms: loss.at_ms,
        cause: show::word(loss.cause),
        credentials: Vec::new(),
        applications: Vec::new(),
    })
}

/// The loss with all that it may have brought back, and that is still there.
pub(super) fn details(base: &KnowledgeBase, now_ms: u64) -> Option<LostHistory> {
    let loss = base.recovery().loss()?;
    let applications = (loss.applications.iter()).filter(|it| base.applications().contains_key(it));
    Some(LostHistory {
        credentials: loss.credentials(base.access().security(), now_ms),
        applications: applications.map(ToString::to_string).collect(),
        ..summary(base)?
    })
}

/// Acknowledges the loss of history that the status shows.
#[utoipa::path(delete, path = "/v1/lost-history", responses((status = 200, body = Changed)))]
pub(super) async fn acknowledge_loss(State(lead): Shared, key: Key) -> Answer<Changed> {
    check_level(
        &lead,
        "reports of lost history",
        Feature::HistoryLosses.level(),
    )?;
    change(&lead, &key.request(b""), Command::AcknowledgeLoss).await
}
