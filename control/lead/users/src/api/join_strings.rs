//! Join strings with which many hosts join, each as a new cluster.

use axum::extract::{Path, State};
use control_api::http::{Changed, JoinStringRequest, List, ReadQuery, ReusableJoinString};
use control_model::{facts::stated::StatedFacts, feature::Feature, name::Name};
use control_state::{
    access::{InviteMany, ReusableInvitation},
    command::Command,
};
use weft_lead_access::problem::Refusal;

use super::{Answer, JsonBody, Read, Shared, change, check_level, json_body, list, parse_name};
use crate::idempotency::Key;

/// The longest life of a string, as of an API token: a disk image may wait in a warehouse.
const MAX_DAYS: u64 = 365;

/// The reusable join strings, without their secrets.
#[utoipa::path(get, path = "/v1/join-strings", params(ReadQuery),
    operation_id = "join_strings",
    responses((status = 200, body = List<ReusableJoinString>)))]
pub(super) async fn list_all(State(lead): Shared, query: Read) -> Answer<List<ReusableJoinString>> {
    let now_ms = lead.log_now_ms();
    let show = |(name, it): (&Name, &ReusableInvitation)| ReusableJoinString {
        name: name.to_string(),
        state: match (it.clusters.len() < it.uses as usize, now_ms < it.expires_ms) {
            (false, _) => "used-up",
            (true, false) => "expired",
            (true, true) => "open",
        }
        .to_owned(),
        uses: it.uses,
        clusters: it.clusters.iter().map(Name::to_string).collect(),
        stated: it.facts.clone().into(),
        created_ms: it.created_ms,
        expires_ms: it.expires_ms,
    };
    list(&lead, query, |base| {
        base.access().security().reusable.iter().map(show).collect()
    })
    .await
}

/// Creates a reusable join string. The client keeps the secret and sends only its hash. Facts that it leaves out get safe values:
/// the namespace `default`, the region `unknown`, the tier `edge`, no labels and no share.
#[utoipa::path(post, path = "/v1/join-strings/{name}", params(("name" = String, Path)),
    operation_id = "create_join_string",
    request_body = JoinStringRequest,
    responses((status = 200, body = Changed)))]
pub(super) async fn create(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
    body: JsonBody<JoinStringRequest>,
) -> Answer<Changed> {
    let payload = json_body(body)?;
    let minutes = payload.minutes;
    if !(1..=MAX_DAYS * 24 * 60).contains(&minutes) {
        let rule = format!(
            "a lifetime of {minutes} minutes is out of range: use 1 minute to {MAX_DAYS} days"
        );
        return Err(Refusal::field("minutes", &minutes.to_string(), rule));
    }
    let request = key.request(format!("{payload:?}").as_bytes());
    if payload.stated.share.is_some() {
        check_level(&lead, "a cluster's share", Feature::Sites.level())?;
    }
    let mut facts = StatedFacts::from(payload.stated).with_safe_defaults();
    facts.share.take_if(|_| {
        !lead
            .replica
            .read(|base| base.meta().supports(Feature::Sites))
    });
    let invite = InviteMany {
        name: parse_name("name", &name)?,
        hash: payload.hash,
        lasts_ms: minutes * 60_000,
        uses: payload.uses,
        facts,
    };
    change(&lead, &request, Command::InviteMany(Box::new(invite))).await
}

/// Revokes a reusable join string. The clusters that have joined by it stay.
#[utoipa::path(delete, path = "/v1/join-strings/{name}", params(("name" = String, Path)),
    operation_id = "revoke_join_string",
    responses((status = 200, body = Changed)))]
pub(super) async fn revoke(
    State(lead): Shared,
    key: Key,
    Path(name): Path<String>,
) -> Answer<Changed> {
    let name = parse_name("name", &name)?;
    change(&lead, &key.request(b""), Command::RevokeJoinString { name }).await
}
