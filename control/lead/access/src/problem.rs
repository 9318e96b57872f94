//! Error responses of the control API: a status and a [`Problem`].

use std::{fmt::Display, time::Duration};

use axum::{
    Json,
    extract::rejection::{BytesRejection, StringRejection},
    http::{
        StatusCode,
        header::{CONTENT_TYPE, RETRY_AFTER},
    },
    response::{IntoResponse, Response},
};
use control_api::{http::Problem, watch::Revision};
use control_model::{
    catalogue::MessageCode,
    goal::{GoalError, GoalErrors},
    name::NameError,
};
use control_raft::{MemberError, ProposeError};
use control_state::outcome;
use weft_identity::Identity;
use weft_lead_leader::ask::AskError;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    status: StatusCode,
    problem: Box<Problem>,
    /// The value of `Retry-After`.
    wait: Option<Duration>,
}

impl Refusal {
    fn new(status: StatusCode, error: impl ToString) -> Self {
        Self {
            status,
            problem: Box::new(Problem {
                error: error.to_string(),
                ..Problem::default()
            }),
            wait: None,
        }
    }

    fn hint(mut self, hint: &str) -> Self {
        self.problem.hint = Some(hint.to_owned());
        self
    }

    fn code(mut self, code: MessageCode) -> Self {
        self.problem.code = Some(code.name().to_owned());
        self
    }

    /// A field of the request is wrong.
    pub fn field(field: &str, value: &str, error: impl ToString) -> Self {
        let mut refusal = Self::new(StatusCode::BAD_REQUEST, error);
        refusal.problem.field = Some(field.to_owned());
        refusal.problem.value = Some(value.to_owned());
        refusal
    }

    /// A change of a cluster's facts would stop these members of fleets.
    pub fn stops_members(members: &str) -> Self {
        let error = format!(
            "this would take {members} out of its fleet: it stops, at once or at the next prune"
        );
        Self::new(StatusCode::CONFLICT, error).code(MessageCode::StopsMembers)
    }

    pub fn missing(kind: &str, name: &str, hint: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("no {kind} {name}"))
            .hint(hint)
            .code(MessageCode::NotFound)
    }

    /// The text of a request cannot be read; it may have `most` bytes.
    pub fn text(error: &StringRejection, most: usize, hint: &str) -> Self {
        match error.status() {
            StatusCode::PAYLOAD_TOO_LARGE => Self::too_large(most, hint),
            status => Self::new(status, error.body_text()).hint("send text in UTF-8"),
        }
    }

    /// The bytes of a request cannot be read; it may have `most`.
    pub fn bytes(error: &BytesRejection, most: usize, hint: &str) -> Self {
        match error.status() {
            StatusCode::PAYLOAD_TOO_LARGE => Self::too_large(most, hint),
            status => Self::new(status, error.body_text()),
        }
    }

    fn too_large(most: usize, hint: &str) -> Self {
        let error = format!("the request body is larger than {} MiB", most >> 20);
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, error).hint(hint)
    }

    pub fn no_path(path: &str) -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            format!("{}{path}", Problem::NO_ROUTE),
        )
        .hint("GET /openapi.json lists all routes")
    }

    pub fn method(method: &str, path: &str) -> Self {
        let error = format!("{path} does not support the method {method}");
        Self::new(StatusCode::METHOD_NOT_ALLOWED, error)
            .hint("GET /openapi.json lists the methods of each route")
    }

    pub fn role(identity: &Identity, expected: &str) -> Self {
        let error = format!("{identity} may not do this: it requires the role {expected}");
        Self::new(StatusCode::FORBIDDEN, error)
            .hint("weft cert issue --role ROLE issues a certificate for another role")
            .code(MessageCode::AccessDenied)
    }

    pub fn access(caller: &impl Display, namespace: Option<&str>, takes: &str) -> Self {
        let place = namespace.map(|it| format!(" in namespace {it}"));
        let place = place.unwrap_or_default();
        let error = format!("{caller} may not do this{place}: it requires access {takes}");
        Self::new(StatusCode::FORBIDDEN, error)
            .hint("ask an admin for a certificate (weft cert issue --role user --access ...) or a token (weft token create)").code(MessageCode::AccessDenied)
    }

    pub fn no_replicas(service: &str) -> Self {
        let error = format!("service {service} has 0 replicas, so nothing is placed");
        Self::new(StatusCode::NOT_FOUND, error).hint("start some with weft scale")
    }

    /// A deployer of a restricted namespace asks about others.
    pub fn confined(caller: &impl Display) -> Self {
        let error = format!("{caller} has a restricted namespace, and may read only its own");
        Self::new(StatusCode::FORBIDDEN, error)
            .hint("name an application of your namespace, or ask an admin for access viewer")
            .code(MessageCode::AccessDenied)
    }

    /// An operator asks for an option that only an admin has.
    pub fn beyond_operator(
        caller: &impl Display,
        (field, value): (&str, &str),
        hint: &str,
    ) -> Self {
        let error = format!("{caller} may not use {field}={value}");
        Self {
            status: StatusCode::FORBIDDEN,
            ..Self::field(field, value, error).hint(hint)
        }
    }

    pub fn nobody() -> Self {
        Self::new(
            StatusCode::FORBIDDEN,
            "access denied: no caller is authorised for this request",
        )
    }

    pub fn token(why: &str) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, why)
            .hint("send the header Authorization: Bearer with NAME.SECRET (weft token create), or with an identity token if the leads have OIDC configured").code(MessageCode::BadToken)
    }

    pub(crate) fn no_keys() -> Self {
        let error = "this lead cannot reach the OIDC issuer";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error).hint("retry, or use another lead; this lead's log has the cause, and certificates and API tokens still work")
    }

    pub(crate) fn no_access(name: &str) -> Self {
        Self::new(StatusCode::FORBIDDEN, format!("{name} has no access"))
            .hint("ask an admin to add a rule to the file given to weft lead --oidc")
            .code(MessageCode::AccessDenied)
    }

    pub fn level(what: &str, wanted: u32, level: u32) -> Self {
        let error =
            format!("feature level {wanted} is required for {what}: the mesh is at level {level}");
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
            .hint("every lead must be reachable and upgraded: see weft lead list")
            .code(MessageCode::TooOld)
    }

    /// Several refusals of one request, as the first with the others behind it.
    pub fn all(refusals: Vec<Self>) -> Option<Self> {
        let mut refusals = refusals.into_iter();
        let mut first = refusals.next()?;
        let rest = refusals.map(|next| *next.problem);
        first.problem.more.extend(rest);
        Some(first)
    }

    pub(crate) fn too_many(caller: &str, wait: Duration) -> Self {
        let error = format!("{caller} exceeded the rate limit: retry in {wait:.1?}");
        let hint = "send fewer requests, or spread them over several leads; the operator sets the rate with weft lead --requests-per-second";
        Self {
            wait: Some(wait),
            ..Self::new(StatusCode::TOO_MANY_REQUESTS, error).hint(hint)
        }
    }

    pub(crate) fn late(limit: Duration) -> Self {
        let error = format!("the request took longer than {limit:?}");
        Self::new(StatusCode::REQUEST_TIMEOUT, error)
            .hint("send the request without pauses; the change may have been applied, so check before retrying")
    }

    pub fn no_agent(cluster: &str) -> Self {
        let error = format!("the agent of cluster {cluster} is not connected to any lead");
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
            .hint("retry when the agent has reconnected: see weft get clusters")
            .code(MessageCode::AgentAway)
    }

    pub fn silent_agent(cluster: &str) -> Self {
        let error = format!("the agent of cluster {cluster} did not answer");
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
            .hint("retry the request")
            .code(MessageCode::AgentAway)
    }

    pub fn of_instance(problem: Problem) -> Self {
        Self {
            status: StatusCode::CONFLICT,
            problem: Box::new(problem),
            wait: None,
        }
    }

    pub fn no_instance(error: String, hint: &str) -> Self {
        Self::new(StatusCode::CONFLICT, error).hint(hint)
    }

    pub fn too_many_calls(who: &str, most: u32) -> Self {
        let error =
            format!("{who} has reached the limit of {most} concurrent sessions with instances");
        Self::new(StatusCode::TOO_MANY_REQUESTS, error)
            .hint("close a session: each followed log and each running command counts as one")
    }

    pub(crate) fn too_many_watches(caller: &str, most: u32) -> Self {
        let error = format!("{caller} has reached the limit of {most} watches on this lead");
        Self::new(StatusCode::TOO_MANY_REQUESTS, error)
            .hint("close a watch, or use another lead; one watch can serve many readers")
    }

    pub fn compacted(from: Revision) -> Self {
        let error =
            format!("revision {from} is too old: this lead no longer has the changes since then");
        Self::new(StatusCode::GONE, error).hint(ANEW)
    }

    pub fn other_incarnation(from: Revision, now: Revision) -> Self {
        let error = format!(
            "revision {from} belongs to another incarnation: the mesh was restored or recovered, and is now at revision {now}"
        );
        Self::new(StatusCode::GONE, error).hint(ANEW)
    }

    pub fn behind(from: Revision, now: Revision) -> Self {
        let error = format!("this lead is at revision {now}, and has not reached {from} yet");
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error).hint("retry, or use another lead")
    }

    pub fn out_of_touch() -> Self {
        let error = "this lead has lost contact with the other leads and cannot report changes";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
            .hint("resume the watch on another lead")
            .code(MessageCode::LeadBehind)
    }

    pub fn too_slow(at: Revision, now: Revision) -> Self {
        let error = format!(
            "the watch was read too slowly: the lead is at revision {now} and no longer buffers the changes after {at}"
        );
        Self::new(StatusCode::TOO_MANY_REQUESTS, error)
            .hint("resume the watch from its last revision: each changed object is then sent once, in its current state")
    }

    pub fn answer(self) -> Response {
        let mut answer = (self.status, Json(self.problem)).into_response();
        if let Some(wait) = self.wait {
            // In whole seconds (RFC 9110, 10.2.3).
            let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
            answer.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        answer
    }
}

/// Turns the plain-text rejections of axum's extractors into a [`Problem`].
pub async fn as_problem(response: Response) -> Response {
    let (status, kind) = (response.status(), response.headers().get(CONTENT_TYPE));
    if !status.is_client_error() || kind.is_some_and(|it| it == "application/json") {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), MAX_REJECTION_BYTES).await;
    let text = text.unwrap_or_else(|_| "the request is invalid".into());
    Refusal::new(status, String::from_utf8_lossy(&text))
        .hint("GET /openapi.json describes the route")
        .answer()
}

/// A rejection may echo its input; a longer one is replaced.
const MAX_REJECTION_BYTES: usize = 1_024;

/// The hint for a watch that cannot resume.
const ANEW: &str =
    "restart the watch without the from parameter: it first sends all current objects";

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        *refusal.problem
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        self.answer()
    }
}

/// Drops the hint, which addresses clients of the API.
impl From<Refusal> for weft_console::Denied {
    fn from(refusal: Refusal) -> Self {
        Self::new(refusal.status, refusal.problem.error)
    }
}

impl From<AskError> for Refusal {
    fn from(error: AskError) -> Self {
        if let AskError::Member(error) = error {
            return error.into();
        }
        let code = match &error {
            AskError::NoLeader(_) | AskError::Propose(ProposeError::NoMajority) => {
                MessageCode::NoQuorum
            }
            AskError::Propose(ProposeError::Unknown) => MessageCode::OutcomeUnknown,
            AskError::Propose(ProposeError::NoRoom(_)) => MessageCode::LeadsDiskFull,
            AskError::BelowFloor => MessageCode::TooOld,
            _ => MessageCode::LeadBehind,
        };
        let refusal = Self::new(StatusCode::SERVICE_UNAVAILABLE, &error).code(code);
        match error {
            AskError::NoLeader(_) => refusal.hint(
                "writes and consistent reads need a majority of the leads; ?consistent=false reads this lead's local state",
            ),
            AskError::Propose(ProposeError::Unknown) => {
                refusal.hint("retry the request: repeating a change that was already applied has no effect")
            }
            AskError::Propose(ProposeError::NoRoom(_)) => refusal.hint(
                "free disk space on those leads, or replace one (weft lead list, weft lead replace); reads still work, and instances keep running",
            ),
            _ => refusal.hint("retry, or use another lead"),
        }
    }
}

impl From<MemberError> for Refusal {
    fn from(error: MemberError) -> Self {
        let status = match error {
            MemberError::Unknown(_) => StatusCode::NOT_FOUND,
            _ => StatusCode::CONFLICT,
        };
        Self::new(status, &error).hint(match error {
            MemberError::Unknown(_) => "see weft lead list",
            MemberError::Taken { .. } => {
                "a lead that lost its disk must rejoin as a new member: weft lead replace"
            }
            MemberError::AddressTaken { .. } => "give every lead its own address",
            MemberError::Busy(_) => "wait until weft lead list shows voters only, then retry",
            MemberError::Last(_) => "add another lead first",
            MemberError::NoMajorityLeft { .. } => {
                "first restore the unreachable leads, or replace them: weft lead replace"
            }
            MemberError::NoHeir(_) => {
                "see weft lead list: another voter must be reachable and caught up"
            }
            MemberError::Raft(_) => "retry the request",
        })
    }
}

impl From<outcome::Refusal> for Refusal {
    fn from(refusal: outcome::Refusal) -> Self {
        use outcome::Refusal as Why;
        let status = match &refusal {
            Why::UnknownCluster(_)
            | Why::UnknownNode(_)
            | Why::UnknownApplication(_)
            | Why::UnknownFleet(_)
            | Why::UnknownService(_)
            | Why::UnknownSlot { .. } => StatusCode::NOT_FOUND,
            Why::NoMesh => StatusCode::SERVICE_UNAVAILABLE,
            Why::OverQuota { .. }
            | Why::MayNotPublish { .. }
            | Why::MayNotBePrivileged { .. }
            | Why::Ungranted(_)
            | Why::Restricted { .. } => StatusCode::FORBIDDEN,
            Why::Invalid { .. } | Why::Vip { .. } | Why::OtherBackup(_) => StatusCode::BAD_REQUEST,
            _ => StatusCode::CONFLICT,
        };
        let mut answer = Self::new(status, &refusal);
        answer.problem.code = refusal.code().map(|it| it.name().to_owned());
        match refusal {
            Why::Vip { path, address, .. } => {
                answer.problem.field = Some(path);
                answer.problem.value = Some(address);
            }
            Why::Invalid { path, .. } => answer.problem.field = Some(path),
            _ => {}
        }
        answer
    }
}

impl From<GoalError> for Refusal {
    fn from(error: GoalError) -> Self {
        let mut refusal = Self::new(StatusCode::BAD_REQUEST, &error.message);
        refusal.problem.field = Some(error.path).filter(|path| !path.is_empty());
        refusal.problem.line = Some(error.line).filter(|line| *line > 0);
        refusal
    }
}

impl From<GoalErrors> for Refusal {
    fn from(errors: GoalErrors) -> Self {
        let refusals = errors.0.into_iter().map(Self::from).collect();
        let empty = || Self::new(StatusCode::BAD_REQUEST, "the goal file is not valid");
        Self::all(refusals)
            .unwrap_or_else(empty)
            .code(MessageCode::InvalidGoal)
    }
}

impl Refusal {
    pub fn name(field: &str, value: &str, error: &NameError) -> Self {
        Self::field(field, value, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::caller::Caller;

    #[test]
    fn every_refusal_is_the_golden_one() {
        let identity: Identity = "weft://demo/agent/edge".parse().unwrap();
        let caller = Caller {
            name: "ann".to_owned(),
            access: weft_identity::Access::Viewer,
        };
        let goals = GoalErrors(vec![
            GoalError {
                path: "spec.services[1].requests.cpu".to_owned(),
                line: 12,
                message: "\"100x\" has no unit that cpu knows: write 100m or 0.1".to_owned(),
            },
            GoalError {
                path: String::new(),
                line: 0,
                message: "the file is empty".to_owned(),
            },
        ]);
        let no_application = || outcome::Refusal::UnknownApplication("a/b".parse().unwrap());
        let bad_name = "A".parse::<control_model::name::Name>().unwrap_err();
        let vip = outcome::Refusal::Vip {
            path: "spec.services[0].vips.balanced".to_owned(),
            address: "10.24.0.7".to_owned(),
            problem: "belongs to a/b/c".to_owned(),
        };
        let refusals = [
            Refusal::from(goals),
            Refusal::from(no_application()),
            Refusal::from(vip),
            Refusal::from(outcome::Refusal::NoMesh),
            Refusal::from(outcome::Refusal::ClusterLost("edge".parse().unwrap())),
            Refusal::from(AskError::NoLeader("a at 192.0.2.1:7000".to_owned())),
            Refusal::from(AskError::Propose(ProposeError::Unknown)),
            Refusal::from(AskError::Propose(ProposeError::NoRoom(
                "a has 12Mi free of a reserve of 256Mi".to_owned(),
            ))),
            Refusal::from(AskError::Lagging),
            Refusal::from(AskError::Member(MemberError::Unknown("d".to_owned()))),
            Refusal::from(AskError::Member(MemberError::NoMajorityLeft {
                name: "b".to_owned(),
                left: 2,
                silent: vec!["c".to_owned()],
            })),
            Refusal::name("to", "A", &bad_name),
            Refusal::role(&identity, "user"),
            Refusal::access(&caller, Some("shop"), "deployer/shop or admin"),
            Refusal::nobody(),
            Refusal::token("the request has no bearer token"),
            Refusal::no_keys(),
            Refusal::no_access("oidc:ann"),
            Refusal::missing("service", "a/b/c", "see weft get services"),
            Refusal::compacted("0.41".parse().unwrap()),
            Refusal::other_incarnation("0.41".parse().unwrap(), "1.50".parse().unwrap()),
            Refusal::behind("0.41".parse().unwrap(), "0.40".parse().unwrap()),
            Refusal::out_of_touch(),
            Refusal::too_slow("0.41".parse().unwrap(), "0.99".parse().unwrap()),
            Refusal::too_many_watches("ann", 64),
            Refusal::no_agent("edge"),
            Refusal::silent_agent("edge"),
            Refusal::too_many_calls("ann", 64),
            Refusal::no_path("/v2"),
            Refusal::method("PUT", "/v1/nodes"),
            Refusal::all(vec![
                Refusal::from(no_application()),
                Refusal::from(no_application()),
            ])
            .unwrap(),
        ];
        let shown = refusals.into_iter();
        let shown: Vec<_> = shown
            .map(|refusal| (refusal.status.as_u16(), refusal.problem))
            .collect();
        insta::assert_json_snapshot!(shown);
    }
}
