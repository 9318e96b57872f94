//! Passes a call to the host that runs its instance.
//!
//! ```text
//!  lead <-- its own connection -- agent --ToWorker::Call--> worker
//!                                   ^-- CallDoor, on the worker's second connection --'
//! ```
//!
//! Every queue on the way is bounded, so a slow reader holds up only its own call, and never the worker's lease.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use control_api::{
    call::{
        CallOperation, ExecQuery, Frame, LogsQuery, PortForwardQuery, UploadOffer,
        call_door_server::CallDoor,
    },
    stream::Call,
};
use control_model::name::InstanceId;
use futures::{StreamExt, stream::BoxStream};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use weft_agent_driver::{CallChannels, CallFuture, InstanceAccess};

use super::{HANDSHAKE, NodeServer};
use crate::calls::{QUEUE, perform};

/// Time for a worker to connect and answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

const GONE: &str = "the client disconnected";

/// The node of each instance on a worker, and that worker's queue of calls while it is connected.
pub type CallRoutes = BTreeMap<InstanceId, (String, Option<mpsc::Sender<Call>>)>;

/// The frames from and to a worker.
type Answer = (Streaming<Frame>, mpsc::Sender<Frame>);

/// The calls that wait for a worker's answer, by node and number.
#[derive(Debug, Default)]
pub struct PendingCalls {
    numbers: AtomicU64,
    waiting: Mutex<BTreeMap<(String, String), oneshot::Sender<Answer>>>,
}

impl PendingCalls {
    fn waiting(&self) -> MutexGuard<'_, BTreeMap<(String, String), oneshot::Sender<Answer>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self, node: &str) -> (String, oneshot::Receiver<Answer>) {
        let number = self.numbers.fetch_add(1, Ordering::Relaxed).to_string();
        let (sender, answer) = oneshot::channel();
        let mut waiting = self.waiting();
        waiting.retain(|_, caller| !caller.is_closed());
        waiting.insert((node.to_owned(), number.clone()), sender);
        (number, answer)
    }
}

/// Access to the instances of all hosts.
#[derive(Debug)]
pub struct CallRouter {
    /// Access to the agent's own host.
    pub own: Option<Arc<dyn InstanceAccess>>,
    pub routes: watch::Receiver<CallRoutes>,
    pub pending: Arc<PendingCalls>,
}

impl CallRouter {
    fn route(&self, id: &InstanceId, operation: CallOperation, ends: CallChannels) -> CallFuture {
        let route = self.routes.borrow().get(id).cloned();
        let Some((node, calls)) = route else {
            return match &self.own {
                Some(own) => perform(&**own, id, operation, ends),
                None => Box::pin(async {
                    Err("it does not run in this cluster; it has just ended or moved: repeat the command".to_owned())
                }),
            };
        };
        let (number, answer) = self.pending.open(&node);
        let call = Call {
            number,
            instance: id.clone(),
            operation,
        };
        Box::pin(async move {
            let answered = async {
                calls?.send(call).await.ok()?;
                answer.await.ok()
            };
            match timeout(ANSWER_TIMEOUT, answered).await {
                Ok(Some(answer)) => relay(&node, answer, ends).await,
                _ => Err(format!(
                    "the worker of its node {node} does not answer; start weft-worker there"
                )),
            }
        })
    }
}

impl InstanceAccess for CallRouter {
    fn receive(&self, id: &InstanceId, offer: UploadOffer, ends: CallChannels) -> CallFuture {
        self.route(id, CallOperation::Upload(offer), ends)
    }

    fn logs(&self, id: &InstanceId, query: LogsQuery, ends: CallChannels) -> CallFuture {
        self.route(id, CallOperation::Logs(query), ends)
    }

    fn exec(&self, id: &InstanceId, query: ExecQuery, ends: CallChannels) -> CallFuture {
        self.route(id, CallOperation::Exec(query), ends)
    }

    fn port_forward(
        &self,
        id: &InstanceId,
        query: PortForwardQuery,
        ends: CallChannels,
    ) -> CallFuture {
        self.route(id, CallOperation::PortForward(query), ends)
    }
}

/// Copies frames both ways until the worker sends the outcome.
async fn relay(
    node: &str,
    (mut heard, outbound): Answer,
    ends: CallChannels,
) -> Result<i32, String> {
    let CallChannels { mut from, to } = ends;
    let input = async {
        while let Some(frame) = from.recv().await {
            // A call that has ended takes no more input; its outcome follows.
            let _ = outbound.send(frame).await;
        }
    };
    let output = async {
        while let Ok(Some(frame)) = heard.message().await {
            match frame {
                Frame::Ended(code) => return Ok(code),
                Frame::Refused(problem) => return Err(problem.error),
                frame => to.send(frame).await.map_err(|_| GONE)?,
            }
        }
        Err(format!(
            "the connection to its node {node} broke; check weft-worker there"
        ))
    };
    tokio::select! {
        outcome = output => outcome,
        () = input => Err(GONE.to_owned()),
    }
}

#[tonic::async_trait]
impl CallDoor for NodeServer {
    type AnswerStream = BoxStream<'static, Result<Frame, Status>>;

    async fn answer(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::AnswerStream>, Status> {
        let node = self.identify(request.extensions().get())?;
        let mut heard = request.into_inner();
        let Ok(Ok(Some(Frame::Answer(number)))) = timeout(HANDSHAKE, heard.message()).await else {
            return Err(Status::invalid_argument("the first frame must name a call"));
        };
        let (outbound, frames) = mpsc::channel(QUEUE);
        let caller = self.calls.waiting().remove(&(node, number));
        match caller.is_some_and(|caller| caller.send((heard, outbound)).is_ok()) {
            true => Ok(Response::new(ReceiverStream::new(frames).map(Ok).boxed())),
            false => Err(Status::not_found("no such call waits for this node")),
        }
    }
}
