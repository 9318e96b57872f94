//! Serves `weft logs`, `weft exec` and `weft port-forward`. Each call uses its own connection to the lead that forwarded it.

use std::sync::Arc;

use control_api::{
    call::{CallDoorClient, CallOperation, Frame},
    http::Problem,
    stream::Call,
};
use control_model::name::InstanceId;
use netmanager_api::dial::HostPort;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming, transport::Channel};
use weft_agent_driver::{CallChannels, CallFuture, InstanceAccess};

use crate::connector::{LeadConnector, connect};

/// Limit of concurrent calls; equal to a lead's limit.
pub(crate) const CALLS: usize = 64;
/// Frames that wait for a slow reader.
pub(crate) const QUEUE: usize = 8;
/// The HTTP/2 window of one call between a worker and its agent, bytes.
pub(crate) const CALL_WINDOW: u32 = 256 << 10;
/// The window of their shared connection. It outlasts all calls' own, so a stalled call blocks no other.
pub(crate) const CALLS_WINDOW: u32 = 2 * CALLS as u32 * CALL_WINDOW;
/// The most connections per call. Leads may share an address, such as a Kubernetes Service, and only one has the call.
const DIALS: usize = 32;

/// The two directions of a call that its lead has accepted.
type Answered = (mpsc::Sender<Frame>, Streaming<Frame>);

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
        let is_bulk = matches!(call.operation, CallOperation::Upload(_));
        let yielding = is_bulk.then(|| lines.yielding()).flatten();
        let lines = yielding.clone().unwrap_or(lines);
        let answered = open_at_lead(lead.clone(), lines, call.number.clone());
        self.spawn(lead, answered, call, yielding);
    }

    /// Serves a worker's call on its connection to `agent`.
    pub(crate) fn answer_on(&self, agent: HostPort, channel: Channel, call: Call) {
        self.spawn(agent, open(channel, call.number.clone()), call, None);
    }

    fn spawn(
        &self,
        lead: HostPort,
        answered: impl Future<Output = Result<Answered, Status>> + Send + 'static,
        call: Call,
        yielding: Option<Arc<dyn LeadConnector>>,
    ) {
        // The lead enforces the same limit and has already answered its caller.
        let Ok(place) = self.places.clone().try_acquire_owned() else {
            tracing::warn!(
                %lead,
                help = "close some, such as followed logs",
                "too many concurrent logs, exec or port-forward requests: dropping one"
            );
            return;
        };
        let talking = talk(self.inside.clone(), (lead, answered), call, place);
        tokio::spawn(async move {
            let _yielding = yielding;
            talking.await;
        });
    }
}

pub(crate) fn perform(
    inside: &dyn InstanceAccess,
    id: &InstanceId,
    operation: CallOperation,
    ends: CallChannels,
) -> CallFuture {
    match operation {
        CallOperation::Logs(query) => inside.logs(id, query, ends),
        CallOperation::Exec(query) => inside.exec(id, query, ends),
        CallOperation::Upload(offer) => inside.receive(id, offer, ends),
        CallOperation::PortForward(query) => inside.port_forward(id, query, ends),
    }
}

/// Dials `lead` until a connection reaches the one that waits for call `number`.
async fn open_at_lead(
    lead: HostPort,
    lines: Arc<dyn LeadConnector>,
    number: String,
) -> Result<Answered, Status> {
    let mut dials = 0;
    loop {
        dials += 1;
        let channel = connect(&lead, lines.clone()).await;
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
        match open(channel, number.clone()).await {
            Err(status) if status.code() == Code::NotFound && dials < DIALS => {}
            result => return result,
        }
    }
}

async fn open(channel: Channel, number: String) -> Result<Answered, Status> {
    let (to, frames) = mpsc::channel(QUEUE);
    to.try_send(Frame::Answer(number))
        .expect("the channel is new and has room for eight");
    let mut client = CallDoorClient::new(channel);
    let answer = client.answer(ReceiverStream::new(frames)).await?;
    Ok((to, answer.into_inner()))
}

async fn talk(
    inside: Arc<dyn InstanceAccess>,
    (lead, answered): (HostPort, impl Future<Output = Result<Answered, Status>>),
    call: Call,
    _place: OwnedSemaphorePermit,
) {
    let (to, mut heard) = match answered.await {
        Ok(answered) => answered,
        Err(status) => {
            tracing::info!(%lead, error = status.message(), "failed to answer a logs, exec or port-forward request");
            return;
        }
    };
    let (outbound, from) = mpsc::channel(QUEUE);
    let ends = CallChannels {
        from,
        to: to.clone(),
    };
    let done = perform(&*inside, &call.instance, call.operation, ends);
    let listen = async {
        while let Ok(Some(frame)) = heard.message().await {
            // A call that takes no input does not read this channel.
            let _ = outbound.send(frame).await;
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
