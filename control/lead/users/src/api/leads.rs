//! Routes for the group's membership: list, add, remove, and transfer leadership.

use axum::{
    Json,
    extract::{Path, State},
};
use control_api::http::{
    Changed, Drained, Lead as Shown, LeadAdded, LeadDisk, LeadRequest, LeadState, LeadTimers, List,
    Problem,
};
use control_raft::{About, Checkpoints, DiskReserve, MemberError, PaceReport, Seat};
use weft_identity::is_label;
use weft_lead_access::{caller::Authorisation, problem::Refusal};
use weft_lead_leader::{
    Lead,
    ask::{self, Ask, AskError},
};

use super::{Answer, Freshness, JsonBody, Read, Shared, bad_query, json_body, scope::Scope};
use crate::idempotency::note;

pub(super) fn show(seat: &Seat, all: &[Seat]) -> Shown {
    let role = match (seat.leads, seat.is_voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "learner",
    };
    let advertised = seat.about.as_ref().and_then(|it| it.advertised.clone());
    let pod = seat.about.as_ref().and_then(|it| it.pod.as_ref());
    Shown {
        cluster: pod.map(|it| it.cluster.clone()),
        is_internal: pod.is_some_and(|it| it.is_internal),
        name: seat.member.name.clone(),
        id: seat.id,
        address: seat.member.address,
        advertised: advertised.filter(|it| *it != seat.member.address.to_string()),
        role: role.to_owned(),
        answers: seat.about.is_some(),
        log_index: seat.matched,
        applied_index: seat.about.as_ref().map(|about| about.applied),
        version: seat.about.as_ref().map(|about| about.version.clone()),
        disk: seat.about.as_ref().and_then(|about| about.room).map(disk),
        timers: seat.about.as_ref().and_then(|about| about.pace).map(timers),
        issuer_ends_ms: seat.about.as_ref().and_then(|about| about.issuer_ends_ms),
        certificate_ends_ms: seat.about.as_ref().and_then(|it| it.certificate_ends_ms),
        time_ms: seat.about.as_ref().and_then(|about| about.time_ms),
        state: seat.about.as_ref().and_then(|about| state(about, all)),
        authorities: seat
            .about
            .as_ref()
            .map(|about| about.authorities.clone())
            .unwrap_or_default(),
        replaces: seat.member.replaces,
    }
}

/// A lead's last checkpoint, compared with those of its peers.
fn state(about: &About, all: &[Seat]) -> Option<LeadState> {
    let own = about.checkpoints.as_ref()?;
    let last = own.last.last()?;
    let others = all.iter().filter_map(|seat| seat.about.as_ref());
    let mut others = others.filter_map(|it| it.checkpoints.as_ref());
    let differs = |it: &Checkpoints| {
        it.shape == own.shape && it.at(last.index).is_some_and(|hash| hash != last.hash)
    };
    Some(LeadState {
        index: last.index,
        hash: last.hash.clone(),
        differs: others.any(differs),
    })
}

fn timers(pace: PaceReport) -> LeadTimers {
    LeadTimers {
        rtt_us: pace.rtt_us,
        heartbeat_ms: pace.heartbeat_ms,
        election_ms: pace.lease_ms,
    }
}

fn disk(room: DiskReserve) -> LeadDisk {
    LeadDisk {
        free_bytes: room.free,
        reserve_bytes: room.reserve,
        is_short: room.is_short,
    }
}

fn unexpected(_: ask::Answer) -> Refusal {
    AskError::Lagging.into()
}

/// The leads of the group. An operator gets their IDs as names.
#[utoipa::path(get, path = "/v1/leads", params(control_api::http::ReadQuery),
    responses((status = 200, body = List<Shown>)))]
pub(super) async fn list(State(lead): Shared, scope: Scope, query: Read) -> Answer<List<Shown>> {
    let query = query.map_err(|error| bad_query(&error))?;
    let seats = if query.consistent {
        match lead.ask(Ask::Seats).await? {
            ask::Answer::Seats(seats) => seats,
            other => return Err(unexpected(other)),
        }
    } else {
        lead.seats().await
    };
    let fresh = match query.consistent {
        true => Freshness {
            stale: false,
            age_ms: Some(0),
        },
        false => Freshness::stale(&lead).await,
    };
    Ok(scope.narrow(Json(List {
        items: seats.iter().map(|seat| show(seat, &seats)).collect(),
        total: None,
        index: lead.replica.applied(),
        revision: None,
        stale: fresh.stale,
        age_ms: fresh.age_ms,
        warnings: Vec::new(),
    })))
}

/// Adds a lead, which catches up and becomes a voter then; with `replaces`, that one leaves afterwards.
#[utoipa::path(post, path = "/v1/leads", request_body = LeadRequest,
    responses((status = 200, body = LeadAdded),
        (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn add(
    State(lead): Shared,
    asking: Authorisation,
    request: JsonBody<LeadRequest>,
) -> Answer<LeadAdded> {
    let request = json_body(request)?;
    if !is_label(&request.name) {
        let rule = "a name is 1 to 63 of a-z, 0-9 and '-', first and last a letter or digit";
        return Err(Refusal::field("name", &request.name, rule));
    }
    let address = lead.resolve(&request.address).await.map_err(|error| {
        let rule = format!("{error}; name a host that the leads resolve, or IP:PORT");
        Refusal::field("address", &request.address.to_string(), rule)
    })?;
    if address.port() == 0 || address.ip().is_unspecified() {
        let rule =
            "the other leads cannot connect to this address: give a specific IP address and port";
        return Err(Refusal::field("address", &address.to_string(), rule));
    }
    let what = match &request.replaces {
        None => format!("ask to add lead {} at {address}", request.name),
        Some(old) => format!(
            "ask to replace lead {old} with {} at {address}",
            request.name
        ),
    };
    note(&lead, &asking.caller.name, what).await?;
    let ask = Ask::Admit {
        name: request.name,
        address,
        replaces: request.replaces,
    };
    let (id, member) = match lead.ask(ask).await? {
        ask::Answer::Seat(Some(seat)) => seat,
        other => return Err(unexpected(other)),
    };
    Ok(Json(LeadAdded {
        name: member.name,
        id,
        address: member.address,
        join: join(&lead, member.replaces.unwrap_or(id), id),
    }))
}

/// The `--join` list for a new lead: all members except itself and the one that it replaces.
fn join(lead: &Lead, leaving: u64, own: u64) -> Vec<String> {
    let members = lead.members_by_id().into_iter();
    members
        .filter(|(id, _)| *id != leaving && *id != own)
        .map(|(_, member)| format!("{}={}", member.name, lead.host_of(&member)))
        .collect()
}

/// Removes a lead; a leader transfers leadership first.
#[utoipa::path(delete, path = "/v1/leads/{name}", params(("name" = String, Path)),
    operation_id = "remove_lead",
    responses((status = 200, body = Changed), (status = 404, body = Problem),
        (status = 409, body = Problem)))]
pub(super) async fn remove(
    State(lead): Shared,
    asking: Authorisation,
    Path(name): Path<String>,
) -> Answer<Changed> {
    let what = format!("ask to remove lead {name}");
    // Catch up first: this lead may not know any member yet.
    lead.catch_up().await?;
    let was_member = lead.members().iter().any(|member| member.name == name);
    note(&lead, &asking.caller.name, what).await?;
    match lead.ask(Ask::Dismiss { name }).await {
        // A leader removed it and failed before answering; the retry finds it gone.
        Err(AskError::Member(MemberError::Unknown(_))) if was_member => {}
        answer => drop(answer?),
    }
    Ok(Json(Changed {
        changed: true,
        index: lead.replica.applied(),
    }))
}

/// Transfers leadership away from the named lead, if it is the leader.
#[utoipa::path(post, path = "/v1/leads/{name}/drain", params(("name" = String, Path)),
    operation_id = "drain_lead",
    responses((status = 200, body = Drained), (status = 404, body = Problem),
        (status = 409, body = Problem)))]
pub(super) async fn drain(
    State(lead): Shared,
    asking: Authorisation,
    Path(name): Path<String>,
) -> Answer<Drained> {
    hand_over(&lead, &asking, Some(name)).await
}

/// Transfers leadership from the current leader to another lead.
#[utoipa::path(post, path = "/v1/leads/drain",
    responses((status = 200, body = Drained), (status = 409, body = Problem)))]
pub(super) async fn drain_any(State(lead): Shared, asking: Authorisation) -> Answer<Drained> {
    hand_over(&lead, &asking, None).await
}

async fn hand_over(lead: &Lead, asking: &Authorisation, name: Option<String>) -> Answer<Drained> {
    let what = match &name {
        Some(name) => format!("ask lead {name} to transfer leadership"),
        None => "ask the leader to transfer leadership".to_owned(),
    };
    // Resolve the target first: the leader may change while the audit record is committed.
    let transfer = lead.transfer_request(name);
    note(lead, &asking.caller.name, what).await?;
    match lead.transfer(transfer).await? {
        ask::Answer::Leader(leader) => Ok(Json(Drained { leader })),
        other => Err(unexpected(other)),
    }
}
