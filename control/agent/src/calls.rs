//! Serves `weft logs`, `weft exec` and `weft port-forward`. Each call uses its own connection to the lead that forwarded it.

use std::sync::Arc;

use control_api::{
    call::{CallDoorClient, CallOperation, Frame},
    http::Problem,
    stream::Call,
};
use control_core::report::InstanceId;
use netmanager_api::dial::HostPort;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::{
    driver::{CallChannels, CallFuture, InstanceAccess},
    lead::{LeadConnector, connect},
};

/// Limit of concurrent calls; equal to a lead's limit.
pub(crate) const CALLS: usize = 64;
/// Frames that wait for a slow reader.
pub(crate) const QUEUE: usize = 8;
/// The HTTP/2 window of one call between a worker and its agent, bytes.
pub(crate) const CALL_WINDOW: u32 = 256 << 10;
/// The window of their shared connection. It outlasts all calls' own, so a stalled call blocks no other.
pub(crate) const CALLS_WINDOW: u32 = 2 * CALLS as u32 * CALL_WINDOW;

#[derive(Clone, Debug)]
pub struct CallHandler {
    inside: Arc<dyn InstanceAccess>,
    places: Arc<Semaphore>,
}

impl CallHandler {
    #[must_use]
    pub fn new(inside: Arc<dyn InstanceAccess>) -> Self {
        Self {
            inside,
            places: Arc::new(Semaphore::new(CALLS)),
        }
    }

    /// Serves a call from `lead` in a background task.
    pub(crate) fn answer(&self, lead: HostPort, lines: Arc<dyn LeadConnector>, call: Call) {
        let to = lead.clone();
        let channel = async move { connect(&to, lines).await.map_err(|it| it.to_string()) };
        self.spawn(lead, channel, call);
    }

    /// Serves a worker's call on its connection to `agent`.
    pub(crate) fn answer_on(&self, agent: HostPort, channel: Channel, call: Call) {
        self.spawn(agent, std::future::ready(Ok(channel)), call);
    }

    fn spawn(
        &self,
        lead: HostPort,
        channel: impl Future<Output = Result<Channel, String>> + Send + 'static,
        call: Call,
    ) {
        // The lead enforces the same limit and has already answered its caller.
        let Ok(place) = self.places.clone().try_acquire_owned() else {
            tracing::warn!(%lead, "too many calls at once: one is not answered");
            return;
        };
        tokio::spawn(talk(self.inside.clone(), (lead, channel), call, place));
    }
}

pub(crate) fn perform(
    inside: &dyn InstanceAccess,
    id: &InstanceId,
    wish: CallOperation,
    ends: CallChannels,
) -> CallFuture {
    match wish {
        CallOperation::Logs(query) => inside.logs(id, query, ends),
        CallOperation::Exec(query) => inside.exec(id, query, ends),
        CallOperation::PortForward(query) => inside.port_forward(id, query, ends),
    }
}

async fn talk(
    inside: Arc<dyn InstanceAccess>,
    (lead, channel): (HostPort, impl Future<Output = Result<Channel, String>>),
    call: Call,
    _place: OwnedSemaphorePermit,
) {
    let (to, frames) = mpsc::channel(QUEUE);
    let first = Frame::Answer(call.number);
    to.try_send(first)
        .expect("the channel is new and has room for eight");
    let answered = async {
        let mut client = CallDoorClient::new(channel.await?);
        let answer = client.answer(ReceiverStream::new(frames)).await;
        let answer = answer.map_err(|it| it.message().to_owned())?;
        Ok::<_, String>(answer.into_inner())
    };
    let mut heard = match answered.await {
        Ok(heard) => heard,
        Err(error) => {
            tracing::info!(%lead, error, "a call was not answered");
            return;
        }
    };
    let (said, from) = mpsc::channel(QUEUE);
    let ends = CallChannels {
        from,
        to: to.clone(),
    };
    let done = perform(&*inside, &call.instance, call.wish, ends);
    let listen = async {
        while let Ok(Some(frame)) = heard.message().await {
            // A call that takes no input does not read this channel.
            let _ = said.send(frame).await;
        }
    };
    let last = tokio::select! {
        done = done => match done {
            Ok(code) => Frame::Ended(code),
            Err(error) => Frame::Refused(Box::new(Problem { error, ..Problem::default() })),
        },
        // The caller has gone.
        () = listen => return,
    };
    let _ = to.send(last).await;
    // The remaining frames are in flight until the lead closes its side.
    drop(to);
    while let Ok(Some(_)) = heard.message().await {}
}
