//! Tokens, revocations and the audit log.

use axum::{
    Json,
    extract::{Path, Query, State, rejection::QueryRejection},
};
use control_api::http::{
    AuditEntry, AuditQuery, Changed, List, ReadQuery, Revocation, RevocationRequest,
    RevocationResult, Token, TokenRequest,
};
use control_model::name::Name;
use control_state::{access::check_hash, base::KnowledgeBase, command::Command};
use weft_identity::{Access, Identity, Role};
use weft_lead_access::problem::Refusal;

use super::{Answer, JsonBody, Read, Shared, bad_query, change, json_body, list, parse_name};
use crate::idempotency::Key;

mod aftermath;

/// The longest life of a token, days.
const DAYS: u64 = 365;
const DAY_MS: u64 = 86_400_000;

fn name(text: &str) -> Result<Name, Refusal> {
    parse_name("name", text)
}

/// The valid API tokens.
#[utoipa::path(get, path = "/v1/tokens", params(ReadQuery),
    responses((status = 200, body = List<Token>)))]
pub(super) async fn tokens(State(lead): Shared, query: Read) -> Answer<List<Token>> {
    let now_ms = lead.log_now_ms();
    let show = |base: &KnowledgeBase| {
        let tokens = base.access().security().tokens.iter();
        tokens
            .filter(|(_, token)| token.expires_ms > now_ms)
            .map(|(name, token)| Token {
                name: name.to_string(),
                access: token.access.clone(),
                created_ms: token.created_ms,
                expires_ms: token.expires_ms,
            })
            .collect()
    };
    list(&lead, query, show).await
}

/// Creates an API token. The client keeps the secret and sends only its hash.
#[utoipa::path(post, path = "/v1/tokens", request_body = TokenRequest,
    responses((status = 200, body = Changed)))]
pub(super) async fn create_token(
    State(lead): Shared,
    key: Key,
    payload: JsonBody<TokenRequest>,
) -> Answer<Changed> {
    let payload = json_body(payload)?;
    let access: Access = payload
        .access
        .parse()
        .map_err(|error| Refusal::field("access", &payload.access, error))?;
    if !(1..=DAYS).contains(&payload.days) {
        let rule = format!("a token's lifetime must be 1 to {DAYS} days");
        return Err(Refusal::field("days", &payload.days.to_string(), rule));
    }
    check_hash("hash", &payload.hash)?;
    let command = Command::CreateToken {
        name: name(&payload.name)?,
        hash: payload.hash.clone(),
        access: access.to_string(),
        lasts_ms: payload.days * DAY_MS,
    };
    let request = key.request(format!("{payload:?}").as_bytes());
    change(&lead, &request, command).await
}

/// Revokes an API token.
#[utoipa::path(delete, path = "/v1/tokens/{name}", params(("name" = String, Path)),
    responses((status = 200, body = Changed)))]
pub(super) async fn revoke_token(
    State(lead): Shared,
    key: Key,
    Path(token): Path<String>,
) -> Answer<Changed> {
    let command = Command::RevokeToken {
        name: name(&token)?,
    };
    let request = key.request(b"");
    change(&lead, &request, command).await
}

/// The certificate revocations.
#[utoipa::path(get, path = "/v1/revocations", params(ReadQuery),
    responses((status = 200, body = List<Revocation>)))]
pub(super) async fn revocations(State(lead): Shared, query: Read) -> Answer<List<Revocation>> {
    let show = |base: &KnowledgeBase| {
        let holders = base
            .access()
            .security()
            .holders
            .iter()
            .map(|(holder, until)| Revocation {
                holder: holder.clone(),
                issued_until_ms: Some(*until),
                certificate: None,
            });
        let certificates = base.access().security().certificates.iter();
        let certificates = certificates.map(|(certificate, holder)| Revocation {
            holder: holder.clone(),
            issued_until_ms: None,
            certificate: Some(certificate.clone()),
        });
        holders.chain(certificates).collect()
    };
    list(&lead, query, show).await
}

/// Revokes one certificate, or all that were issued to a holder until now together with the identities that its host
/// obtained.
#[utoipa::path(post, path = "/v1/revocations", request_body = RevocationRequest,
    responses((status = 200, body = RevocationResult)))]
pub(super) async fn revoke(
    State(lead): Shared,
    key: Key,
    payload: JsonBody<RevocationRequest>,
) -> Answer<RevocationResult> {
    let payload = json_body(payload)?;
    let holder: Identity = payload
        .holder
        .parse()
        .map_err(|error| Refusal::field("holder", &payload.holder, error))?;
    if let Some(certificate) = &payload.certificate {
        check_hash("certificate", certificate)?;
    }
    let mesh = lead
        .replica
        .read(|base| base.meta().mesh().map(|mesh| mesh.name.clone()));
    if mesh.is_some_and(|mesh| mesh != holder.mesh) {
        let rule = "belongs to another mesh";
        return Err(Refusal::field("holder", &payload.holder, rule));
    }
    let is_member = |name: &str| lead.members().iter().any(|member| member.name == name);
    if let Role::Lead { name } = &holder.role
        && payload.certificate.is_none()
        && is_member(name)
    {
        let rule = format!(
            "{name} is a member of the Raft group, and would be locked out: remove it first (weft lead remove), or give it a new certificate and revoke the old one by its file"
        );
        return Err(Refusal::field("holder", &payload.holder, rule));
    }
    let command = Command::RevokeCertificate {
        holder: holder.holder(),
        certificate: payload.certificate.clone(),
    };
    let request = key.request(format!("{payload:?}").as_bytes());
    // The revocation ends the records that this reads.
    let aftermath = match payload.certificate {
        Some(_) => RevocationResult::default(),
        None => lead.replica.read(|base| aftermath::of(base, &holder)),
    };
    let Json(Changed { changed, index }) = change(&lead, &request, command).await?;
    Ok(Json(RevocationResult {
        changed,
        index,
        ..aftermath
    }))
}

/// The audit log of recent changes, newest first.
#[utoipa::path(get, path = "/v1/audit", params(AuditQuery),
    responses((status = 200, body = List<AuditEntry>)))]
pub(super) async fn audit(
    State(lead): Shared,
    query: Result<Query<AuditQuery>, QueryRejection>,
) -> Answer<List<AuditEntry>> {
    let Query(AuditQuery { limit, consistent }) = query.map_err(|error| bad_query(&error))?;
    let show = |base: &KnowledgeBase| {
        let incarnation = base.meta().incarnation();
        let newest = base.access().security().audit.iter().rev().take(limit);
        newest
            .map(|it| AuditEntry {
                revision: [incarnation, it.index],
                at_ms: it.at_ms,
                by: it.by.clone(),
                what: it.what.clone(),
            })
            .collect()
    };
    list(&lead, Ok(Query(ReadQuery { consistent })), show).await
}
