//! The workers' streams on the node port.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use control_api::{
    protocol::check_release,
    stream::Call,
    worker::{FromWorker, ToWorker, workers_server::Workers},
};
use netmanager_api::round_trip::allowance;
use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{Caller, HANDSHAKE, Heard, NodeServer, next_message};
use crate::{
    calls::CALLS,
    event::{Downlink, Event, WorkerSenders},
};

/// The shortest interval between two messages that are read from one worker.
const READ_INTERVAL: Duration = Duration::from_millis(10);

type Outgoing = mpsc::Sender<Result<ToWorker, Status>>;

impl NodeServer {
    /// Authorizes a worker and returns its node's name.
    fn admit_worker(&self, caller: Option<&Caller>) -> Result<String, Status> {
        let node = self.identify(caller)?;
        // An agent gets these for any name, and they outlast its revocation.
        if caller.is_some_and(|it| it.is_for_kubernetes) {
            return Err(Status::permission_denied(format!(
                "the certificate of {node} is for a Kubernetes node: a worker gets one by weft node join"
            )));
        }
        Ok(node)
    }
}

#[tonic::async_trait]
impl Workers for NodeServer {
    type FollowStream = ReceiverStream<Result<ToWorker, Status>>;

    async fn follow(
        &self,
        request: Request<Streaming<FromWorker>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let node = self.admit_worker(request.extensions().get());
        let node = node.inspect_err(|status| {
            tracing::warn!(
                reason = status.message(),
                help = "if the host was removed or is of another cluster, join it again; see workers.md",
                "the agent refused a worker node's connection"
            );
        })?;
        let caller = request.extensions().get::<Caller>();
        let heard = caller.map_or_else(Heard::new, |it| it.heard.clone());
        let mut messages = request.into_inner();
        let first = timeout(HANDSHAKE, messages.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("no hello within 5 s"))??;
        let Some(FromWorker::Hello(hello)) = first else {
            return Err(Status::invalid_argument(
                "the first message must be a hello",
            ));
        };
        check_release("worker", &hello.version).map_err(Status::permission_denied)?;
        let stream = self.streams.fetch_add(1, Ordering::Relaxed) + 1;
        let (downlink, orders) = watch::channel(Downlink::default());
        let (calls, waiting) = mpsc::channel(CALLS);
        let connected = Event::WorkerConnected {
            node: node.clone(),
            stream,
            hello,
            senders: WorkerSenders { downlink, calls },
        };
        let events = self.events.clone();
        let closing = |_| Status::unavailable("the agent is stopping");
        events.send(connected).await.map_err(closing)?;
        let (outgoing, sent) = mpsc::channel(2);
        tokio::spawn(async move {
            tokio::select! {
                () = read((&node, stream), (messages, heard), &events) => {}
                _ = write(orders, waiting, &outgoing) => {}
            }
            // An engine that has ended needs no word.
            let _ = events.send(Event::WorkerBroke { node, stream }).await;
        });
        Ok(Response::new(ReceiverStream::new(sent)))
    }
}

/// Forwards a worker's messages until its stream breaks or the engine stops.
async fn read(
    (node, stream): (&str, u64),
    (mut messages, heard): (Streaming<FromWorker>, Heard),
    events: &mpsc::Sender<Event>,
) {
    let mut pace = interval(READ_INTERVAL);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut allowed = Duration::ZERO;
    while let Ok(Some(message)) =
        next_message((node, stream), (&mut messages, &heard), allowed, events).await
    {
        if let FromWorker::Renew { round_trip_ms, .. } = message {
            allowed = allowance(Duration::from_millis(round_trip_ms.into()));
        }
        let event = Event::WorkerMessage {
            node: node.to_owned(),
            stream,
            message,
        };
        if events.send(event).await.is_err() {
            return;
        }
        pace.tick().await;
    }
}

/// Sends the newest orders, grant and calls until the engine drops the stream. A grant follows the orders of its time.
async fn write(
    mut downlink: watch::Receiver<Downlink>,
    mut calls: mpsc::Receiver<Call>,
    outgoing: &Outgoing,
) -> Option<()> {
    let send = async |message| outgoing.send(Ok(message)).await.ok();
    let mut sent = Downlink::default();
    loop {
        tokio::select! {
            changed = downlink.changed() => changed.ok()?,
            Some(call) = calls.recv() => {
                send(ToWorker::Call(call)).await?;
                continue;
            }
        }
        let newest = downlink.borrow_and_update().clone();
        if let Some(refusal) = newest.refusal {
            return send(ToWorker::Refused(refusal)).await;
        }
        if let Some(orders) = &newest.orders
            && !sent.orders.is_some_and(|it| Arc::ptr_eq(&it, orders))
        {
            send(ToWorker::Orders(Box::new((**orders).clone()))).await?;
        }
        if let Some(grant) = newest.grant.filter(|it| sent.grant != Some(*it)) {
            send(ToWorker::Granted(grant)).await?;
        }
        sent = newest;
    }
}
