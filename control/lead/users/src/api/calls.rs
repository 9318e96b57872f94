//! Calls to instances: their output, and commands that run inside them.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension,
    body::{Body, BodyDataStream},
    extract::{Path, Query, State, rejection::QueryRejection},
    http::header::CONTENT_TYPE,
    response::{IntoResponse, Response},
};
use control_api::{
    call::{CallOperation, ExecQuery, Frame, Frames, LogsQuery, Opening},
    http::{AuditEntry, Binding, List, Problem, ReadQuery},
    permits::KeyedPermit,
};
use control_model::{
    name::{ServiceName, Slot},
    report::Phase,
};
use control_state::base::KnowledgeBase;
use futures::{StreamExt, stream};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};
use weft_lead_access::{
    caller::{Authorisation, TokenCheck},
    limits::Limits,
    problem::Refusal,
};
use weft_lead_clusters::calls::CallChannel;
use weft_lead_leader::Lead;

use super::{
    Answer, Read, Shared, Users, bad_query, list, parse_name, rollouts::no_service, scope::Scope,
    show,
};
use crate::idempotency::note;

pub(super) mod port_forward;

/// Interval at which the caller's token is revalidated.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest that a call lasts.
const MAX_DURATION: Duration = Duration::from_secs(24 * 3600);
/// The longest command that is run, bytes with its arguments.
const COMMAND: usize = 64 << 10;

type Path3 = Path<(String, String, String)>;
type Path4 = Path<(String, String, String, u32)>;

/// All instances of a service, including those that are starting, draining or stopping.
#[utoipa::path(get, path = "/v1/services/{namespace}/{application}/{service}/instances",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ReadQuery),
    responses((status = 200, body = List<Binding>), (status = 404, body = Problem)))]
pub(super) async fn instances(
    State(lead): Shared,
    Path((namespace, application, service)): Path3,
    query: Read,
) -> Answer<List<Binding>> {
    let name = service_name(&namespace, &application, &service)?;
    let listed = list(&lead, query, |base| show::instances(base, &name)).await?;
    match lead.replica.read(|base| known(base, &name)) {
        Err(refusal) if listed.items.is_empty() => Err(refusal),
        _ => Ok(listed),
    }
}

fn service_name(namespace: &str, application: &str, service: &str) -> Result<ServiceName, Refusal> {
    parse_name("service", &format!("{namespace}/{application}/{service}"))
}

fn known(base: &KnowledgeBase, name: &ServiceName) -> Result<(), Refusal> {
    match base.applications().services().contains_key(name) {
        true => Ok(()),
        false => Err(no_service(base, name)),
    }
}

/// An instance's raw standard output and standard error.
#[utoipa::path(get, path = "/v1/logs/{namespace}/{application}/{service}/{instance}",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path),
        ("instance" = u32, Path), LogsQuery),
    responses((status = 200, body = String, content_type = "text/plain"), (status = 404, body = Problem),
        (status = 409, body = Problem)))]
pub(super) async fn logs(
    State(Users { lead, clusters, .. }): State<Users>,
    (asking, scope): (Authorisation, Scope),
    standing: Option<Extension<TokenCheck>>,
    limits: Option<Extension<Arc<Limits>>>,
    Path((namespace, application, service, instance)): Path4,
    query: Result<Query<LogsQuery>, QueryRejection>,
) -> Result<Response, Refusal> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let slot = service_name(&namespace, &application, &service)?.slot(instance);
    let place = take_place(limits, &asking)?;
    lead.catch_up().await?;
    lead.replica
        .read(|base| scope.check_logs(base, &slot.service.namespace))?;
    let opening = open(&lead, &slot, CallOperation::Logs(query))?;
    let line = clusters.call(opening).await?;
    let call = Call::new(lead, standing, line, place);
    let text = stream::unfold(call, |mut call| async {
        loop {
            match call.next().await? {
                Ok(Frame::Output(text)) => return Some((Ok(text), call)),
                // A log that fails midway must not look complete.
                Ok(Frame::Refused(problem)) => return Some((Err(problem.error), call)),
                Ok(_) => {}
                Err(cut) => return Some((Err(cut), call)),
            }
        }
    });
    let body = Body::from_stream(text);
    Ok(([(CONTENT_TYPE, "text/plain; charset=utf-8")], body).into_response())
}

/// Runs a command inside an instance, as its user and with its environment. The body is a line of JSON, and then frames for the
/// command's input; the answer is frames: see the page about the API.
#[utoipa::path(post, path = "/v1/exec/{namespace}/{application}/{service}/{instance}",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path),
        ("instance" = u32, Path)),
    request_body(content = ExecQuery, content_type = "application/octet-stream"),
    responses((status = 200, body = Vec<u8>, content_type = "application/octet-stream"), (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn exec(
    State(Users { lead, clusters, .. }): State<Users>,
    (asking, scope): (Authorisation, Scope),
    standing: Option<Extension<TokenCheck>>,
    limits: Option<Extension<Arc<Limits>>>,
    Path((namespace, application, service, instance)): Path4,
    body: Body,
) -> Result<Response, Refusal> {
    let slot = service_name(&namespace, &application, &service)?.slot(instance);
    let place = take_place(limits, &asking)?;
    let mut body = body.into_data_stream();
    let mut read = Vec::new();
    let end = loop {
        if let Some(end) = read.iter().position(|byte| *byte == b'\n') {
            break end;
        }
        let more = body.next().await.and_then(Result::ok);
        match more.filter(|_| read.len() <= COMMAND) {
            Some(more) => read.extend_from_slice(&more),
            None => {
                let rule = format!(
                    "the first line of the body must contain the command, in at most {COMMAND} bytes"
                );
                return Err(Refusal::field("body", "", rule));
            }
        }
    };
    let query: ExecQuery =
        serde_json::from_slice(&read[..end]).map_err(|error| Refusal::field("body", "", error))?;
    if query.command.is_empty() {
        return Err(Refusal::field("command", "", "name the program to run"));
    }
    lead.catch_up().await?;
    scope
        .check_off_hosts(&lead, &slot.service.namespace, |it, _| *it == slot.service)
        .await?;
    let command = query.command.join(" ");
    let opening = open(&lead, &slot, CallOperation::Exec(query))?;
    let epoch = opening.instance.epoch;
    let what = format!("{}{slot}@{epoch}: {command}", AuditEntry::EXEC);
    note(&lead, &asking.caller.name, what).await?;
    let line = clusters.call(opening).await?;
    let mut frames = Frames::default();
    frames.push(&read[end + 1..]);
    Ok(Call::new(lead, standing, line, place).exchange(frames, body))
}

pub(super) fn take_place(
    limits: Option<Extension<Arc<Limits>>>,
    asking: &Authorisation,
) -> Result<Option<KeyedPermit<String>>, Refusal> {
    let place = limits.map(|Extension(limits)| limits.call(&asking.caller.name));
    place.transpose()
}

/// Resolves the instance to call, or explains why there is none.
fn open(lead: &Lead, slot: &Slot, operation: CallOperation) -> Result<Opening, Refusal> {
    lead.replica.read(|base| opening(base, slot, operation))
}

fn opening(
    base: &KnowledgeBase,
    slot: &Slot,
    operation: CallOperation,
) -> Result<Opening, Refusal> {
    let epoch = match &operation {
        CallOperation::Logs(query) => query.epoch,
        CallOperation::Exec(query) => query.epoch,
        CallOperation::PortForward(_) | CallOperation::Upload(_) => None,
    };
    let lives = base.bindings().get(slot);
    let found = match epoch {
        Some(epoch) => lives.and_then(|lives| Some((epoch, &**lives.get(&epoch)?))),
        // Without a live instance, take the newest.
        None => base.bindings().live(slot).or_else(|| {
            let last = lives?.iter().next_back();
            last.map(|(epoch, binding)| (*epoch, &**binding))
        }),
    };
    let Some((epoch, binding)) = found else {
        known(base, &slot.service)?;
        let replicas = base
            .applications()
            .goal(&slot.service)
            .map_or(0, |goal| goal.replicas);
        let service = &slot.service;
        return Err(match epoch {
            Some(epoch) => Refusal::no_instance(
                format!("instance {slot}@{epoch} has ended"),
                "weft get bindings lists the current instances",
            ),
            None if slot.instance >= replicas => {
                let hint = format!("the service has {replicas} replicas, numbered from 0");
                Refusal::missing("instance", &slot.to_string(), &hint)
            }
            None => Refusal::no_instance(
                format!("{slot} is not placed in any cluster yet"),
                &format!("weft explain {service} says why"),
            ),
        });
    };
    let cluster = binding.cluster.to_string();
    if let Some(since_ms) = control_state::query::offline::service_since_ms(base, &slot.service) {
        let since = weft_explain::show::units::moment(since_ms);
        return Err(Refusal::no_instance(
            format!("{slot} is in site {cluster}, which is offline since {since} UTC"),
            "the site keeps what it runs: try again when it returns",
        ));
    }
    if base.clusters().is_lost(&binding.cluster) {
        return Err(Refusal::no_instance(
            format!("{slot} is in cluster {cluster}, which is lost: its instances are unreachable"),
            "weft get clusters shows when the cluster was lost",
        ));
    }
    if binding.template.runtime.external.is_some() && matches!(operation, CallOperation::Exec(_)) {
        let problem = "is a forwarder, which takes no commands: run them in one of its callers";
        return Err(Refusal::field("instance", &slot.to_string(), problem));
    }
    let has_ended = matches!(binding.phase, Phase::Stopped | Phase::Refused);
    if has_ended && matches!(operation, CallOperation::Exec(_)) {
        let reason = &binding.reason;
        return Err(Refusal::no_instance(
            format!("{slot} does not run in {cluster}: {reason}"),
            "weft logs shows the instance's output",
        ));
    }
    Ok(Opening {
        cluster,
        instance: slot.at(epoch),
        operation,
    })
}

/// The user's side of a call.
struct Call {
    lead: Arc<Lead>,
    standing: Option<TokenCheck>,
    line: CallChannel,
    ends: Instant,
    is_over: bool,
    /// Forwards the user's input.
    listening: Option<tokio::task::JoinHandle<()>>,
    _place: Option<KeyedPermit<String>>,
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(listening) = &self.listening {
            listening.abort();
        }
    }
}

impl Call {
    fn new(
        lead: Arc<Lead>,
        standing: Option<Extension<TokenCheck>>,
        line: CallChannel,
        place: Option<KeyedPermit<String>>,
    ) -> Self {
        Self {
            lead,
            standing: standing.map(|Extension(standing)| standing),
            line,
            ends: Instant::now() + MAX_DURATION,
            is_over: false,
            listening: None,
            _place: place,
        }
    }

    /// Passes on `frames` and then those of `body`, and responds with the instance's.
    fn exchange(mut self, frames: Frames, body: BodyDataStream) -> Response {
        let to = self.line.to.clone();
        self.listening = Some(tokio::spawn(pass_input(frames, body, to)));
        let answer = stream::unfold(self, |mut call| async {
            let frame = call.next().await?;
            Some((frame.map(|frame| frame.to_bytes()), call))
        });
        let body = Body::from_stream(answer);
        ([(CONTENT_TYPE, "application/octet-stream")], body).into_response()
    }

    /// The next frame. An error aborts the response, so that it is not mistaken for complete.
    async fn next(&mut self) -> Option<Result<Frame, String>> {
        if self.is_over {
            return None;
        }
        let frame = self.frame().await;
        self.is_over = !matches!(
            frame,
            Ok(Frame::Output(_) | Frame::Errors(_) | Frame::OutputEnds)
        );
        Some(frame)
    }

    async fn frame(&mut self) -> Result<Frame, String> {
        loop {
            if let Some(standing) = &self.standing {
                let refused = |refusal| Problem::from(refusal).error;
                standing.check(&self.lead).map_err(refused)?;
            }
            let look = (Instant::now() + TOKEN_CHECK_INTERVAL).min(self.ends);
            tokio::select! {
                frame = self.line.from.message() => {
                    let frame = frame.map_err(|status| status.message().to_owned())?;
                    return frame.ok_or_else(|| "the agent disconnected".to_owned());
                }
                () = sleep_until(look) => {}
            }
            if Instant::now() >= self.ends {
                return Err(format!(
                    "the session reached its time limit of {MAX_DURATION:?}; open a new one, and run long work as a job"
                ));
            }
        }
    }
}

/// Sends the caller's frames to the instance. The input ends with the body, or at a malformed frame.
async fn pass_input(mut frames: Frames, mut body: BodyDataStream, to: mpsc::Sender<Frame>) {
    loop {
        match frames.take() {
            Ok(Some(frame)) => {
                if to.send(frame).await.is_err() {
                    return;
                }
            }
            Ok(None) => match body.next().await {
                Some(Ok(more)) => frames.push(&more),
                _ => break,
            },
            Err(_) => break,
        }
    }
    let _ = to.send(Frame::InputEnds).await;
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use futures::FutureExt;

    use super::*;

    #[test]
    fn nothing_is_read_after_a_malformed_frame() {
        let input = Frame::Input(Bytes::from_static(b"ls"));
        let too_long = Bytes::from_static(&[0, 0xff, 0xff, 0xff, 0xff]);
        let chunks = [input.to_bytes(), too_long].map(Ok::<_, Infallible>);
        let endless = Body::from_stream(stream::iter(chunks).chain(stream::pending()));
        let (to, mut from) = mpsc::channel(4);
        let passed = pass_input(Frames::default(), endless.into_data_stream(), to);
        assert_eq!(passed.now_or_never(), Some(()));
        assert_eq!(from.try_recv(), Ok(input));
        assert_eq!(from.try_recv(), Ok(Frame::InputEnds));
    }
}
