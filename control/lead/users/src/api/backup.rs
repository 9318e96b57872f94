//! Backup and restore, while the group runs.

use axum::{
    Json,
    extract::{State, rejection::StringRejection},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use control_api::http::{Problem, Restored};
use control_raft::{ProposeError, pieces};
use control_state::{backup, command::Command, outcome::Outcome};
use weft_lead_access::{limits::BACKUP, problem::Refusal};
use weft_lead_authority::seal;
use weft_lead_leader::ask::AskError;

use super::{Answer, FOLLOW, Shared, check_level};
use crate::idempotency::Key;

/// The Knowledge Base as it is now, as a file.
#[utoipa::path(get, path = "/v1/backup",
    responses((status = 200, body = String, content_type = "application/x-weft-backup")))]
pub(super) async fn backup(State(lead): Shared) -> Result<Response, Refusal> {
    lead.catch_up().await?;
    let text = lead.backup().await;
    let text = text.ok_or_else(|| Refusal::from(control_state::outcome::Refusal::NoMesh))?;
    let kind = [(header::CONTENT_TYPE, "application/x-weft-backup")];
    Ok((StatusCode::OK, kind, text).into_response())
}

/// Restores the mesh's state from a backup, and raises its incarnation.
#[utoipa::path(post, path = "/v1/restore",
    request_body(content = String, content_type = "application/x-weft-backup"),
    responses((status = 200, body = Restored),
        (status = 409, body = Problem)))]
pub(super) async fn restore(
    State(lead): Shared,
    key: Key,
    body: Result<String, StringRejection>,
) -> Answer<Restored> {
    let hint = "the file is too large to be a backup from weft backup";
    let body = body.map_err(|error| Refusal::text(&error, BACKUP, hint))?;
    let transfer = control_api::line::transfer_time(body.len());
    let request = key.request(body.as_bytes());
    let keys = lead.backup_keys();
    let read = lead.workers.work(move || {
        let body = backup::open(&body, |it| seal::open_with_any(&keys, it))?.into_owned();
        Ok::<_, backup::BackupError>((backup::read(&body)?, body))
    });
    let read = read.await.ok_or(AskError::Propose(ProposeError::Stopped))?;
    let ((header, base), body) = read.map_err(|error| Refusal::field("backup", "", error))?;
    lead.catch_up().await?;
    // An older lead would drop the fields that it does not know, and diverge.
    check_level(&lead, "a restore of this backup", header.level)?;
    tracing::warn!(
        index = header.index,
        "restoring a backup of the mesh's replicated state"
    );
    let (text, sealed) = backup::split_secrets(&body);
    // First, or the restored services would stop for want of them. Present values stay.
    let secrets = sealed
        .and_then(|it| lead.open_secrets(it))
        .unwrap_or_default();
    let is_missing = |namespace, name| {
        lead.replica
            .read(|base| base.access().secrets().get(namespace, name).is_none())
    };
    let commands = lead.replica.read(|present| {
        let restoring = |(namespace, name, it)| {
            super::secrets::restoring((present, &base), (namespace, name), it)
        };
        Vec::from_iter(secrets.iter().flat_map(restoring))
    });
    for commands in pieces(commands) {
        lead.propose(commands).await?;
    }
    let command = Command::RestoreText(text.to_owned());
    let done = lead.propose(request.once(&lead, vec![command])).await?;
    let refused = done.outcomes.into_iter().find_map(Outcome::err);
    if let Some(refusal) = refused {
        return Err(refusal.into());
    }
    // The answer names the incarnation, which this lead knows once the entry has come here.
    if !lead.replica.reach(done.index, FOLLOW + transfer).await {
        return Err(AskError::Lagging.into());
    }
    let incarnation = lead.replica.read(|base| base.meta().incarnation());
    let missing = base
        .access()
        .secrets()
        .iter()
        .filter(|(namespace, name, _)| is_missing(*namespace, *name));
    Ok(Json(Restored {
        missing_secrets: missing
            .map(|(namespace, name, _)| format!("{namespace}/{name}"))
            .collect(),
        incarnation,
        backup_index: header.index,
        index: done.index,
    }))
}
