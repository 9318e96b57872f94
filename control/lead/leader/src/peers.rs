//! Routes for the other leads: Raft messages and requests to the leader.

use std::sync::{Arc, atomic::Ordering};

use axum::{
    Extension, RequestExt, Router,
    body::Bytes,
    extract::{DefaultBodyLimit, FromRequest, Request, State},
    http::{StatusCode, request::Parts},
    response::{IntoResponse, Response},
    routing::post,
};
use control_model::{
    name::{AppName, Name},
    usage::Usage,
};
use control_raft::{PULSE, Server, decode, encode};
use serde::{Serialize, de::DeserializeOwned};
use weft_identity::{Identity, Role};

use crate::{
    Lead, addresses,
    ask::{Answer, Ask, AskError, MemberKey},
    decision_inputs::Entry,
    founders, input_sync,
    join::SEAT,
    members, rendezvous_sync, usage,
};

/// The largest message of a lead, bytes.
const LIMIT: usize = 64 << 20;

type Reply = Result<Vec<u8>, (StatusCode, String)>;

pub fn routes(lead: Arc<Lead>) -> Router {
    Server::PATHS
        .into_iter()
        .fold(Router::new(), |router, path| router.route(path, post(raft)))
        .route("/raft/v1/ask", post(ask))
        .route(SEAT, post(seat))
        .route(founders::HAS_RUN, post(has_run))
        .route(members::ABOUT, post(about))
        .route(PULSE, post(pulse))
        .route(addresses::HERE, post(here))
        .route(input_sync::PUSH_ROUTE, post(hear_grounds))
        .route(input_sync::FIND, post(find_grounds))
        .route(rendezvous_sync::POLL, post(poll_rendezvous))
        .route(rendezvous_sync::ANNOUNCE, post(announce))
        .route(usage::FORWARD, post(hear_usage))
        .route(usage::LIVE, post(live))
        .route(usage::NOTABLE, post(notable))
        .route(usage::REPORT, post(report))
        .route(usage::SERIES, post(series))
        .route(usage::TRAFFIC, post(traffic))
        .route(usage::FETCH, post(records))
        .layer(DefaultBodyLimit::max(LIMIT))
        .with_state(lead)
}

fn read<T: DeserializeOwned>(body: &Bytes) -> Result<T, (StatusCode, String)> {
    decode(body).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))
}

fn write<T: Serialize>(answer: &T) -> Reply {
    encode(answer).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

async fn raft(State(lead): State<Arc<Lead>>, head: Parts, body: Bytes) -> Reply {
    lead.server.answer(&Request::from_parts(head, body)).await
}

/// Asks can change the Knowledge Base, so a non-member may only ask whether it is a member.
async fn ask(
    State(lead): State<Arc<Lead>>,
    Extension(identity): Extension<Identity>,
    body: Bytes,
) -> Reply {
    let ask = read(&body);
    if !is_member(&lead, &identity) && !matches!(ask, Ok(Ask::Seat(MemberKey::Id(_)))) {
        return Err(stranger(&identity));
    }
    write(&lead.answer(ask?).await)
}

fn is_member(lead: &Lead, identity: &Identity) -> bool {
    let members = lead.members();
    let mut members = members.iter();
    members.any(|member| is_named(identity, &member.name))
}

/// The body of a request that only a member of the Raft group may send.
struct FromMember(Arc<Lead>, Bytes);

impl FromRequest<Arc<Lead>> for FromMember {
    type Rejection = Response;

    async fn from_request(mut request: Request, lead: &Arc<Lead>) -> Result<Self, Response> {
        let Extension(identity) = request
            .extract_parts::<Extension<Identity>>()
            .await
            .map_err(IntoResponse::into_response)?;
        let body = Bytes::from_request(request, lead)
            .await
            .map_err(IntoResponse::into_response)?;
        match is_member(lead, &identity) {
            true => Ok(Self(lead.clone(), body)),
            false => Err(stranger(&identity).into_response()),
        }
    }
}

fn is_named(identity: &Identity, lead: &str) -> bool {
    matches!(&identity.role, Role::Lead { name } if name == lead)
}

fn stranger(identity: &Identity) -> (StatusCode, String) {
    tracing::warn!(
        %identity,
        help = "that lead was removed or never added: stop it, or add it anew with an empty data directory",
        "request refused: the peer is not a member of the Raft group"
    );
    let error = format!(
        "{identity} is not a member of this Raft group; stop that lead, or add it anew with an empty data directory and weft lead add"
    );
    (StatusCode::FORBIDDEN, error)
}

/// A joining lead may ask only about itself: the request implies that it has no data.
async fn seat(
    State(lead): State<Arc<Lead>>,
    Extension(identity): Extension<Identity>,
    body: Bytes,
) -> Reply {
    let name: String = read(&body)?;
    if !is_named(&identity, &name) {
        return Err(stranger(&identity));
    }
    let answer = match lead.ask(Ask::Seat(MemberKey::Name(name))).await {
        Ok(Answer::Seat(seat)) => Ok(seat),
        Ok(_) => Err(AskError::Lagging),
        Err(error) => Err(error),
    };
    write(&answer)
}

async fn has_run(State(lead): State<Arc<Lead>>, body: Bytes) -> Reply {
    write(&lead.has_run(&read::<String>(&body)?))
}

async fn pulse(State(lead): State<Arc<Lead>>) -> Reply {
    lead.is_probed.store(true, Ordering::Relaxed);
    write(&lead.pace.pulse(lead.id, lead.time_of_day.now_ms()))
}

/// A lead may announce only its own address.
async fn here(
    State(lead): State<Arc<Lead>>,
    Extension(identity): Extension<Identity>,
    body: Bytes,
) -> Reply {
    let Role::Lead { name } = &identity.role else {
        return Err(stranger(&identity));
    };
    write(&lead.hear_of(name, read(&body)?).await)
}

async fn about(State(lead): State<Arc<Lead>>) -> Reply {
    write(&lead.about())
}

async fn hear_grounds(FromMember(lead, body): FromMember) -> Reply {
    let entry: Entry = read(&body)?;
    write(&lead.grounds.hear(entry, lead.clock.now_ms()).await)
}

async fn find_grounds(State(lead): State<Arc<Lead>>, body: Bytes) -> Reply {
    write(&lead.grounds.find(read(&body)?).await)
}

async fn poll_rendezvous(FromMember(lead, body): FromMember) -> Reply {
    write(&lead.poll_rendezvous(read(&body)?).await)
}

async fn announce(FromMember(lead, body): FromMember) -> Reply {
    let (name, addresses) = read(&body)?;
    lead.note_relay(name, addresses);
    write(&())
}

async fn hear_usage(FromMember(lead, body): FromMember) -> Reply {
    let reports: Vec<(Name, Usage)> = read(&body)?;
    // A deposed leader would pass them on, perhaps in a circle.
    if lead.leads() {
        for (cluster, usage) in reports {
            lead.note_usage(cluster, usage);
        }
    }
    write(&())
}

async fn live(FromMember(lead, body): FromMember) -> Reply {
    let app: Option<AppName> = read(&body)?;
    write(&lead.usage.live(app.as_ref()))
}

async fn notable(FromMember(lead, _): FromMember) -> Reply {
    write(&lead.usage.live(None).notable())
}

async fn report(FromMember(lead, body): FromMember) -> Reply {
    write(&lead.own_report(read(&body)?).await)
}

async fn series(FromMember(lead, body): FromMember) -> Reply {
    write(&lead.own_series(read(&body)?).await)
}

async fn traffic(FromMember(lead, body): FromMember) -> Reply {
    write(&lead.usage.traffic(&read(&body)?))
}

async fn records(FromMember(lead, body): FromMember) -> Reply {
    let have: usage::Have = read(&body)?;
    write(&lead.usage.missing(&have))
}
