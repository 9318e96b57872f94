//! The gRPC services for [calls](crate::calls), and their relaying between leads.

use std::net::SocketAddr;

use control_api::{
    call::{
        CallOperation, Frame, Opening, RelayDoorClient, call_door_server::CallDoor,
        relay_door_server::RelayDoor,
    },
    http::Problem,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming};
use weft_identity::{Credentials, Identity, Role};
use weft_lead_access::{dial::dial_yielding, problem::Refusal};
use weft_scavenger::Scavenger;

use crate::{
    calls::{CallChannel, RESPONSE_TIMEOUT, lock},
    grpc::cluster_of,
    state::Clusters,
};

/// Frames that wait for a slow reader.
const QUEUE: usize = 8;

impl Clusters {
    /// Calls an instance, whichever lead has the stream of its agent.
    pub async fn call(&self, opening: Opening) -> Result<CallChannel, Refusal> {
        let mut line = match self.calls.call_here(&opening).await {
            Some(line) => line?,
            None => self.call_elsewhere(&opening).await?,
        };
        let first = timeout(RESPONSE_TIMEOUT, line.from.message()).await;
        match first.ok().and_then(Result::ok).flatten() {
            Some(Frame::Taken) => Ok(line),
            Some(Frame::Refused(problem)) => Err(Refusal::of_instance(*problem)),
            _ => Err(Refusal::silent_agent(&opening.cluster)),
        }
    }

    async fn call_elsewhere(&self, opening: &Opening) -> Result<CallChannel, Refusal> {
        for (_, member) in self.lead.members_by_id() {
            let Some(credentials) = self
                .credentials
                .get()
                .filter(|_| member.name != self.lead.name)
            else {
                continue;
            };
            let relayed = relay(credentials, &member.name, member.address, opening);
            match timeout(RESPONSE_TIMEOUT, relayed).await {
                Ok(Ok(line)) => return Ok(line),
                Ok(Err(status)) => {
                    tracing::debug!(lead = member.name, %status, "failed to forward a logs, exec or port-forward request to another lead");
                }
                Err(_) => tracing::debug!(
                    lead = member.name,
                    "timed out forwarding a logs, exec or port-forward request to another lead"
                ),
            }
        }
        Err(Refusal::no_agent(&opening.cluster))
    }
}

/// Has another lead call an instance, on a connection of the call's own.
pub(crate) async fn relay(
    credentials: &Credentials,
    lead: &str,
    address: SocketAddr,
    opening: &Opening,
) -> Result<CallChannel, Status> {
    let lead = lead.to_owned();
    let is_it = move |role: &Role| matches!(role, Role::Lead { name } if *name == lead);
    let scavenger = matches!(opening.operation, CallOperation::Upload(_)).then(Scavenger::start);
    let channel = dial_yielding(credentials, address, is_it, scavenger.clone());
    let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
    let (to, frames) = mpsc::channel(QUEUE);
    let first = Frame::Open(Box::new(opening.clone()));
    // It is new and has room.
    let _ = to.try_send(first);
    let mut client = RelayDoorClient::new(channel);
    let answer = client.relay(ReceiverStream::new(frames)).await?;
    Ok(CallChannel {
        from: answer.into_inner(),
        to,
        _place: None,
        _scavenger: scavenger,
    })
}

type Frames = ReceiverStream<Result<Frame, Status>>;

#[tonic::async_trait]
impl CallDoor for Clusters {
    type AnswerStream = Frames;

    async fn answer(&self, request: Request<Streaming<Frame>>) -> Result<Response<Frames>, Status> {
        let cluster = cluster_of(request.extensions().get::<Identity>())?;
        let mut from = request.into_inner();
        let first = timeout(RESPONSE_TIMEOUT, from.message()).await;
        let first = first.map_err(|_| {
            Status::deadline_exceeded("timed out waiting for the stream's first frame")
        })?;
        let Some(Frame::Answer(number)) = first? else {
            return Err(Status::invalid_argument(
                "the first frame must identify the request that it answers",
            ));
        };
        let waiting = lock(&self.calls.waiting).remove(&number);
        let over = || Status::not_found("the client is no longer waiting for this response");
        let (_, caller) = waiting
            .filter(|(called, _)| *called == cluster)
            .ok_or_else(over)?;
        let (to, mut frames) = mpsc::channel(QUEUE);
        caller.send((from, to)).map_err(|_| over())?;
        let (passing, passed) = mpsc::channel(QUEUE);
        let shutdown = self.shutdown.clone();
        self.tasks.spawn(async move {
            let pass = async {
                while let Some(frame) = frames.recv().await {
                    if passing.send(Ok(frame)).await.is_err() {
                        return;
                    }
                }
            };
            shutdown.run_until_cancelled(pass).await;
        });
        Ok(Response::new(ReceiverStream::new(passed)))
    }
}

#[tonic::async_trait]
impl RelayDoor for Clusters {
    type RelayStream = Frames;

    async fn relay(&self, request: Request<Streaming<Frame>>) -> Result<Response<Frames>, Status> {
        let mut own = request.into_inner();
        let first = timeout(RESPONSE_TIMEOUT, own.message()).await;
        let first = first.map_err(|_| {
            Status::deadline_exceeded("timed out waiting for the stream's first frame")
        })?;
        let Some(Frame::Open(opening)) = first? else {
            return Err(Status::invalid_argument(
                "the first frame must open a logs, exec or port-forward session",
            ));
        };
        // An offer that names no cluster is for this lead.
        if let (CallOperation::Upload(offer), "") = (opening.operation.clone(), &*opening.cluster) {
            let body = own.filter_map(|frame| match frame {
                Ok(Frame::Input(bytes)) => Some(bytes),
                _ => None,
            });
            let ((to, mut frames), (back, passed), this) =
                (mpsc::channel(QUEUE), mpsc::channel(QUEUE), self.clone());
            self.tasks
                .spawn(async move { this.receive_upload(&offer, body, &to).await });
            self.tasks.spawn(async move {
                while let Some(frame) = frames.recv().await {
                    let _ = back.send(Ok(frame)).await;
                }
            });
            return Ok(Response::new(ReceiverStream::new(passed)));
        }
        let called = self.calls.call_here(&opening).await;
        let called = called
            .ok_or_else(|| Status::not_found("the cluster's agent is connected to another lead"))?;
        let (back, passed) = mpsc::channel(QUEUE);
        let mut line = match called {
            Ok(line) => line,
            Err(refusal) => {
                let refused = Frame::Refused(Box::new(Problem::from(refusal)));
                // It is new and has room.
                let _ = back.try_send(Ok(refused));
                return Ok(Response::new(ReceiverStream::new(passed)));
            }
        };
        let shutdown = self.shutdown.clone();
        self.tasks.spawn(async move {
            let forth = async {
                while let Ok(Some(frame)) = own.message().await {
                    if line.to.send(frame).await.is_err() {
                        return;
                    }
                }
            };
            let passed = async {
                while let Some(frame) = line.from.message().await.transpose() {
                    if back.send(frame).await.is_err() {
                        return;
                    }
                }
            };
            let both = async {
                // Either side's end closes the call.
                tokio::select! {
                    () = forth => {}
                    () = passed => {}
                }
            };
            shutdown.run_until_cancelled(both).await;
        });
        Ok(Response::new(ReceiverStream::new(passed)))
    }
}
