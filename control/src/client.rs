//! The control API client: tries the leads in turn until one answers.

use std::{
    fmt::Write,
    hash::{BuildHasher, RandomState},
    io::{self, ErrorKind},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use control_api::{
    http::{Caller, KEY, LEADS, Lead, Problem},
    line::change_time,
};
use control_model::catalogue::MessageCode;
use http::{HeaderMap, Method, Request, StatusCode, header::AUTHORIZATION};
use netmanager_api::dial::{HostPort, allowance, answers_late};
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use weft_explain::{diagnose::failure::Failure, show::units::moment};
use weft_lead::dial::{dial_for, follow};

pub(crate) use self::target::{Leads, RequestAuth};
use crate::remedies::CodedError;

pub(crate) mod context;
mod notices;
mod target;
pub(crate) mod watch;

/// Timeout per lead; longer than a lead waits for a leader and for the plan.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The idempotency key of a change.
#[derive(Debug, Args)]
pub(crate) struct IdempotencyArgs {
    /// A unique key for this change, up to 64 characters; a retry with the same key does not repeat the change.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
}

impl IdempotencyArgs {
    pub(crate) fn key(&self) -> Option<String> {
        self.idempotency_key.clone()
    }
}

/// A request for any lead.
pub(crate) struct ApiRequest<'a> {
    pub(crate) method: Method,
    pub(crate) path: &'a str,
    pub(crate) content_type: &'static str,
    pub(crate) body: Bytes,
    /// The idempotency key of a change, if its user gave one.
    pub(crate) key: Option<String>,
    /// The generated default key: a lead may apply a change without answering, and the client then retries at the next.
    pub(crate) own_key: String,
}

impl<'a> ApiRequest<'a> {
    pub(crate) fn new(method: Method, path: &'a str) -> Self {
        Self {
            method,
            path,
            content_type: "application/json",
            body: Bytes::new(),
            key: None,
            own_key: own_key(),
        }
    }

    pub(crate) fn get(path: &'a str) -> Self {
        Self::new(Method::GET, path)
    }

    pub(crate) fn post(path: &'a str) -> Self {
        Self::new(Method::POST, path)
    }

    pub(crate) fn delete(path: &'a str) -> Self {
        Self::new(Method::DELETE, path)
    }

    /// A call whose body is a stream of frames.
    pub(crate) fn call(path: &'a str) -> Self {
        Self::post(path).body("application/octet-stream", Vec::new())
    }

    pub(crate) fn body(mut self, content_type: &'static str, body: Vec<u8>) -> Self {
        (self.content_type, self.body) = (content_type, body.into());
        self
    }

    pub(crate) fn json(self, body: &impl serde::Serialize) -> serde_json::Result<Self> {
        Ok(self.body("application/json", serde_json::to_vec(body)?))
    }

    pub(crate) fn keyed(self, key: Option<String>) -> Self {
        Self { key, ..self }
    }
}

/// A lead refused the request, so it had no effect.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Refused(CodedError);

impl Refused {
    /// Builds the error from a response body.
    pub(crate) fn new(answer: &[u8]) -> Self {
        Self(problem_error(answer))
    }
}

pub(crate) fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build();
    runtime.context("failed to start the async runtime")
}

impl Leads {
    /// Asks the leads in turn and reads the answer of the first that gives one.
    pub(crate) fn ask<T: DeserializeOwned>(&self, ask: &ApiRequest<'_>) -> anyhow::Result<T> {
        serde_json::from_slice(&self.ask_bytes(ask)?).context(
            "failed to parse the lead's response: check that its version matches this command's",
        )
    }

    /// Fails for a cluster's operator, before `option` has done half of its work.
    pub(crate) fn refuse_operator(&self, option: &str) -> anyhow::Result<()> {
        match self.ask(&ApiRequest::get("/v1/whoami")) {
            Ok(Caller {
                cluster: Some(cluster),
                ..
            }) => bail!(
                "{option} needs an admin, and you are the operator of cluster {cluster}: leave it out, or ask an admin"
            ),
            _ => Ok(()),
        }
    }

    /// Like `ask`, inside an existing runtime.
    pub(crate) async fn ask_within<T: DeserializeOwned>(
        &self,
        ask: &ApiRequest<'_>,
    ) -> anyhow::Result<T> {
        let (_, answer) = self.in_turn(&self.proof()?, ask).await?;
        serde_json::from_slice(&answer).context(
            "failed to parse the lead's response: check that its version matches this command's",
        )
    }

    /// Like `ask`, but returns the raw body.
    pub(crate) fn ask_bytes(&self, ask: &ApiRequest<'_>) -> anyhow::Result<Bytes> {
        let proof = self.proof()?;
        let (_, answer) = runtime()?.block_on(self.in_turn(&proof, ask))?;
        Ok(answer)
    }

    /// Tries the leads in turn; returns the first that answers, and its response.
    pub(crate) async fn in_turn(
        &self,
        proof: &RequestAuth,
        ask: &ApiRequest<'_>,
    ) -> anyhow::Result<(HostPort, Bytes)> {
        let (mut failures, mut codes) = (String::new(), Vec::new());
        // Whether a failed attempt may have taken effect.
        let mut may_be_done = false;
        let guesses = self.book.iter().flat_map(|it| it.guesses());
        let leads = Vec::from_iter(self.leads.iter().cloned().chain(guesses));
        let mut has_timed_out = false;
        for (turn, lead) in leads.iter().chain(&leads).enumerate() {
            // Behind a full buffer, the first round only measures the round trip.
            if turn == leads.len() && !(has_timed_out && answers_late(&leads).await) {
                break;
            }
            let answer = one(lead, proof, ask).await.map(|(status, headers, body)| {
                self.take_notices(lead, proof, &headers);
                (status, body)
            });
            match answer {
                Err(error) if error.is::<NoLeadReached>() && !self.leads.contains(lead) => {}
                Ok((status, body)) if status.is_success() => return Ok((lead.clone(), body)),
                Ok((
                    status @ (StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS),
                    body,
                )) => {
                    may_be_done |= status == StatusCode::SERVICE_UNAVAILABLE;
                    let problem = problem_error(&body);
                    write!(failures, "\n  lead {lead}: {problem}")?;
                    codes.extend(problem.codes);
                }
                // A lead that failed to answer before may have done it.
                Ok((status, body)) if status.is_client_error() && failures.is_empty() => {
                    let mut refused = Refused::new(&body);
                    if status == StatusCode::UNAUTHORIZED {
                        refused.0.text += &self.variable_hint();
                    }
                    return Err(refused.into());
                }
                Ok((_, body)) => return Err(problem_error(&body).into()),
                Err(error) => {
                    has_timed_out |= error.is::<TimedOut>();
                    may_be_done |= !error.is::<NoLeadReached>();
                    write!(failures, "\n  lead {lead}: {error:#}")?;
                    codes.extend(codes_of(&error));
                }
            }
        }
        let why = CodedError::new(format!("no lead served the request:{failures}"), codes);
        match may_be_done {
            true => Err(why.into()),
            false => Err(NoLeadReached(why).into()),
        }
    }
}

impl RequestAuth {
    pub(crate) fn request(&self, ask: &ApiRequest<'_>) -> anyhow::Result<Request<Bytes>> {
        let mut request = Request::builder()
            .method(&ask.method)
            .uri(ask.path)
            .header(LEADS, "?")
            .header("content-type", ask.content_type);
        if let Some(key) = &ask.key {
            request = request.header(KEY, key);
        } else if ask.method != Method::GET {
            request = request.header(KEY, &ask.own_key);
        }
        if let Some(bearer) = &self.bearer {
            request = request.header(AUTHORIZATION, bearer);
        }
        Ok(request.body(ask.body.clone())?)
    }
}

/// Generates a unique idempotency key.
fn own_key() -> String {
    let random = || RandomState::new().hash_one(0);
    format!("weft-{:016x}{:016x}", random(), random())
}

async fn one(
    lead: &HostPort,
    proof: &RequestAuth,
    ask: &ApiRequest<'_>,
) -> anyhow::Result<(StatusCode, HeaderMap, Bytes)> {
    let channel = dial_for(proof.tls.clone(), lead, ask.body.len());
    let request = proof.request(ask)?;
    let limit = RESPONSE_TIMEOUT
        + Duration::from_secs((change_time(ask.body.len()) + allowance(lead)).as_secs());
    let answer = match timeout(limit, follow(channel, request)).await {
        Ok(Ok((status, mut body))) => {
            let headers = std::mem::take(&mut body.headers);
            body.rest(RESPONSE_TIMEOUT)
                .await
                .map(|body| (status, headers, body))
        }
        Ok(Err(error)) => Err(error),
        Err(_) => {
            let text = format!("no answer within {limit:?} from the lead");
            return Err(CodedError::new(text, [MessageCode::LeadUnreachable]).into());
        }
    };
    match answer {
        Ok(answer) => Ok(answer),
        Err(error) => {
            let error = anyhow!(error);
            let cause = error.root_cause();
            let text = match proof.lasts.filter(|_| is_by_time(cause)) {
                Some([from, until]) => format!(
                    "by the lead's clock your certificate {}: it is valid from {} to {} (UTC); weft cert renew makes a new one",
                    verdict(from, until),
                    moment(from),
                    moment(until)
                ),
                None => connect_failure(&error),
            };
            let coded = CodedError::new(text, [Failure::of_error(error.as_ref()).code()]);
            Err(match cause.downcast_ref::<io::Error>() {
                // `NotFound` is a name without an address.
                Some(cause)
                    if matches!(
                        cause.kind(),
                        ErrorKind::ConnectionRefused | ErrorKind::NotFound
                    ) =>
                {
                    anyhow!(NoLeadReached(coded))
                }
                Some(cause) if cause.kind() == ErrorKind::TimedOut => anyhow!(TimedOut(coded)),
                _ => anyhow!(coded),
            })
        }
    }
}

/// The cause of a failed connection, with the remedy that `weft diagnose` gives.
fn connect_failure(error: &anyhow::Error) -> String {
    let remedy = Failure::of_error(error.as_ref()).remedy();
    format!("failed to connect: {}; {remedy}", error.root_cause())
}

/// Guesses from the local clock whether a lead sees the certificate as expired or as not yet valid.
fn verdict(from_ms: u64, until_ms: u64) -> &'static str {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    match now < Duration::from_millis(from_ms.midpoint(until_ms)) {
        true => "is not valid yet",
        false => "has expired",
    }
}

/// Whether a lead rejected a certificate's validity period. The TLS alert is the same for expired and not yet valid.
fn is_by_time(cause: &(dyn std::error::Error + 'static)) -> bool {
    cause.to_string().ends_with("CertificateExpired")
}

/// The request reached no lead.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NoLeadReached(CodedError);

/// The connection to a lead timed out.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct TimedOut(CodedError);

/// The codes that an error carries, also below a context.
pub(crate) fn codes_of(error: &anyhow::Error) -> Vec<MessageCode> {
    let carriers = [
        error.downcast_ref::<CodedError>(),
        error.downcast_ref::<Refused>().map(|it| &it.0),
        error.downcast_ref::<NoLeadReached>().map(|it| &it.0),
        error.downcast_ref::<TimedOut>().map(|it| &it.0),
    ];
    let found = carriers.into_iter().flatten().next();
    found.map(|it| it.codes.clone()).unwrap_or_default()
}

/// Whether the request certainly had no effect.
pub(crate) fn is_undone(error: &anyhow::Error) -> bool {
    error.is::<Refused>() || error.is::<NoLeadReached>()
}

/// An error response with its code.
fn problem_error(body: &[u8]) -> CodedError {
    let text = explain(body);
    if text.starts_with(Problem::NO_ROUTE) {
        let text = "the lead is too old for this command: upgrade the leads; weft lead list shows their versions";
        return CodedError::new(text.to_owned(), [MessageCode::TooOld]);
    }
    let problem: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    CodedError::new(
        text,
        problem["code"].as_str().and_then(MessageCode::from_name),
    )
}

/// Formats an error response.
pub(crate) fn explain(body: &[u8]) -> String {
    match serde_json::from_slice::<Problem>(body) {
        Ok(problem) => lines(&problem),
        Err(_) => String::from_utf8_lossy(body).into_owned(),
    }
}

fn lines(problem: &Problem) -> String {
    let mut text = String::new();
    if let Some(line) = problem.line {
        text += &format!("line {line}: ");
    }
    // The refusals of the Knowledge Base begin with their field.
    let field = problem.field.as_ref().map(|it| format!("{it}: "));
    text.extend(field.filter(|it| !problem.error.starts_with(it)));
    text += &problem.error;
    if let Some(hint) = &problem.hint {
        text += &format!(" ({hint})");
    }
    for more in &problem.more {
        text += &format!("\n{}", lines(more));
    }
    text
}

/// True if member `id` votes, and whoever it replaces is gone.
pub(crate) fn settled(leads: &[Lead], id: u64) -> bool {
    let new = leads.iter().find(|lead| lead.id == id);
    new.is_some_and(|new| {
        let gone = |old: u64| leads.iter().all(|lead| lead.id != old);
        new.role != "learner" && new.replaces.is_none_or(gone)
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::client::target::tests::by_token;

    #[test]
    fn an_error_names_its_field_once() {
        for error in ["revision: is unknown", "is unknown"] {
            let body = serde_json::json!({ "field": "revision", "error": error });
            assert_eq!(explain(body.to_string().as_bytes()), "revision: is unknown");
        }
    }

    #[test]
    fn every_lead_is_shown_the_same_key_for_one_change() {
        let dir = tempfile::tempdir().unwrap();
        let (leads, token) = by_token(dir.path());
        fs::write(token, "secret").unwrap();
        let proof = leads.proof().unwrap();
        let ask = |key: Option<&str>| {
            ApiRequest::delete("/v1/applications/shop/one").keyed(key.map(str::to_owned))
        };
        let shown = |ask: &ApiRequest<'_>| {
            let request = proof.request(ask).unwrap();
            request.headers().get(KEY).cloned()
        };
        let change = ask(None);
        assert_eq!(shown(&change), shown(&change));
        assert_ne!(shown(&change), shown(&ask(None)));
        assert_eq!(shown(&ask(Some("mine"))).unwrap(), "mine");
        assert_eq!(shown(&ApiRequest::get("/v1/status")), None);
    }

    #[test]
    fn only_a_missing_route_blames_the_lead_s_version() {
        let shown = |body: &[u8]| Refused::new(body).to_string();
        let old = br#"{"error":"nothing is at /v1/plan","hint":"GET /openapi.json lists what is"}"#;
        assert!(shown(old).starts_with("the lead is too old for this command: upgrade"));
        let missing = br#"{"error":"no application a/b"}"#;
        assert_eq!(shown(missing), "no application a/b");
    }

    #[test]
    fn a_refusal_keeps_its_text_and_carries_its_code_below_a_context() {
        let body = br#"{"error":"a/b/c#0 is already moving","code":"already-moving"}"#;
        let error = anyhow::Error::new(Refused::new(body)).context("failed");
        assert_eq!(format!("{error:#}"), "failed: a/b/c#0 is already moving");
        assert_eq!(codes_of(&error), [MessageCode::AlreadyMoving]);
        assert!(codes_of(&Refused::new(b"no JSON").into()).is_empty());
    }

    #[test]
    fn a_problem_reads_as_lines_with_the_place_and_the_way_out() {
        let body = br#"{"error":"unknown unit","field":"spec.cpu","line":3,"hint":"use m","more":[{"error":"also"}]}"#;
        assert_eq!(
            explain(body),
            "line 3: spec.cpu: unknown unit (use m)\nalso"
        );
        assert_eq!(explain(b"upstream failure"), "upstream failure");
    }
}
