//! The observe server: a root-only unix socket next to the CNI socket.

use std::{io, sync::Arc, time::Duration};

use netmanager_api::{
    causes::chain,
    observe::{FlowsRequest, MAX_LINE, ObserveReply, Request, TraceRequest},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{broadcast, mpsc, oneshot},
    task::{JoinSet, spawn_blocking},
    time::{Instant, timeout, timeout_at},
};

use super::{
    DaemonQuery,
    follow::{Reader, ReaderCommand},
    probe::{self, Plan},
};
use crate::{
    datapath::{FlowLog, LogCounters},
    socket::NodeSocket,
};

/// Timeout for reading a request and for writing a reply.
const PATIENCE: Duration = Duration::from_secs(5);
/// Timeout for a probe's hops; longer than any useful round trip.
const PROBE: Duration = Duration::from_secs(2);
/// Limit of concurrent connections.
const MAX_CLIENTS: usize = 32;

/// Serves until the daemon is gone, which aborts it.
pub async fn serve(
    socket: NodeSocket,
    log: FlowLog,
    counters: LogCounters,
    asks: mpsc::Sender<DaemonQuery>,
) {
    let (orders, ordered) = mpsc::unbounded_channel();
    let reader = match Reader::new(log, counters, asks.clone(), orders.clone()) {
        Ok(reader) => reader,
        Err(error) => {
            tracing::error!(%error, "the flow log is unavailable: failed to poll its ring buffer");
            return;
        }
    };
    // Ends with this task, as its clients do.
    let mut reading = JoinSet::new();
    reading.spawn(reader.run(ordered));
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            accepted = socket.accept() => match accepted {
                Ok(stream) if clients.len() < MAX_CLIENTS => {
                    clients.spawn(serve_one(stream, orders.clone(), asks.clone()));
                }
                // The connection is dropped, so the client reads EOF.
                Ok(_) => tracing::warn!(MAX_CLIENTS, "dropped a connection: too many clients on the NetManager's diagnostics (observe) socket"),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        help = "if it is out of file descriptors, raise LimitNOFILE= in its unit",
                        "failed to accept a connection on the NetManager's diagnostics (observe) socket"
                    );
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
            Some(_) = clients.join_next() => {}
            _ = reading.join_next() => return,
        }
    }
}

async fn serve_one(
    stream: UnixStream,
    orders: mpsc::UnboundedSender<ReaderCommand>,
    asks: mpsc::Sender<DaemonQuery>,
) {
    let is_root = stream
        .peer_cred()
        .is_ok_and(|credentials| credentials.uid() == 0);
    let (reader, writer) = stream.into_split();
    let mut client = Client { writer };
    let served = if is_root {
        match request(reader).await {
            Ok((Request::Flows(query), gone)) => flows(&mut client, query, gone, &orders).await,
            Ok((Request::Trace(query), _)) => trace(&mut client, query, &orders, &asks).await,
            Err(message) => client.say(&ObserveReply::Refused { message }).await,
        }
    } else {
        let message = "only root may use the observe socket".to_owned();
        client.say(&ObserveReply::Refused { message }).await
    };
    if let Err(error) = served {
        tracing::debug!(%error, "a client of the observe socket disconnected");
    }
}

/// Reads the request. Also returns the read half, for detecting a disconnect.
async fn request(reader: OwnedReadHalf) -> Result<(Request, OwnedReadHalf), String> {
    let mut line = Vec::new();
    let mut reader = BufReader::new(reader.take(MAX_LINE as u64));
    match timeout(PATIENCE, reader.read_until(b'\n', &mut line)).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => return Err(format!("failed to read the request: {error}")),
        Err(_) => return Err(format!("no request came within {PATIENCE:?}")),
    }
    let request = serde_json::from_slice(&line)
        .map_err(|error| format!("failed to decode the request: {error}; install weft and the NetManager from one release"))?;
    Ok((request, reader.into_inner().into_inner()))
}

struct Client {
    writer: OwnedWriteHalf,
}

impl Client {
    /// Writes one line, with a timeout.
    async fn say(&mut self, reply: &ObserveReply) -> io::Result<()> {
        let mut line = serde_json::to_vec(reply).expect("every key is a string");
        line.push(b'\n');
        timeout(PATIENCE, self.writer.write_all(&line)).await?
    }

    /// Sends the reason for the disconnect, if the socket has room.
    async fn cut(&mut self, why: String) -> io::Result<()> {
        self.say(&ObserveReply::Cut { why }).await
    }
}

async fn flows(
    client: &mut Client,
    request: FlowsRequest,
    mut gone: OwnedReadHalf,
    orders: &mpsc::UnboundedSender<ReaderCommand>,
) -> io::Result<()> {
    let filter = request.filter.clone();
    let (sender, receiver) = oneshot::channel();
    let _ = orders.send(ReaderCommand::Join(request, sender));
    let mut joined = match receiver.await {
        Ok(Ok(joined)) => joined,
        Ok(Err(message)) => return client.say(&ObserveReply::Refused { message }).await,
        Err(_) => return client.cut("the flow log has ended".to_owned()).await,
    };
    client.say(&joined.following).await?;
    let mut nothing = [0];
    loop {
        let received = tokio::select! {
            received = joined.messages.recv() => received,
            // The client sends nothing after its request, so it has disconnected.
            _ = gone.read(&mut nothing) => return Ok(()),
        };
        match received {
            Ok(reply) => {
                let is_wanted = match &*reply {
                    ObserveReply::Flow(event) => filter.fits(event),
                    _ => true,
                };
                if is_wanted {
                    client.say(&reply).await?;
                }
            }
            Err(broadcast::error::RecvError::Lagged(missed)) => {
                return client
                    .cut(format!(
                        "cut off: {missed} messages behind; ask for less (--sample, --per-second) or read faster"
                    ))
                    .await;
            }
            Err(broadcast::error::RecvError::Closed) => {
                return client.cut("the flow log has ended".to_owned()).await;
            }
        }
    }
}

async fn trace(
    client: &mut Client,
    request: TraceRequest,
    orders: &mpsc::UnboundedSender<ReaderCommand>,
    asks: &mpsc::Sender<DaemonQuery>,
) -> io::Result<()> {
    let (sender, receiver) = oneshot::channel();
    let _ = asks.send(DaemonQuery::Trace(request, sender)).await;
    let stopping = || Err("the NetManager is stopping: try again".to_owned());
    let traced = match receiver.await.unwrap_or_else(|_| stopping()) {
        Ok(traced) => traced,
        Err(message) => return client.say(&ObserveReply::Refused { message }).await,
    };
    client
        .say(&ObserveReply::Trace(Box::new(traced.trace)))
        .await?;
    let Some(plan) = traced.probe else {
        return Ok(());
    };
    let (sender, receiver) = oneshot::channel();
    let _ = orders.send(ReaderCommand::Listen(sender));
    let Ok(events) = receiver.await else {
        return client.cut("the flow log has ended".to_owned()).await;
    };
    let sent = {
        let plan = plan.clone();
        spawn_blocking(move || probe::send(&plan)).await
    };
    match sent.map_err(io::Error::other)? {
        Ok(()) => hops(client, events, &plan).await,
        Err(error) => {
            let message = chain(&error);
            client.say(&ObserveReply::Refused { message }).await
        }
    }
}

/// Streams a probe's hops until its reply is seen or the timeout expires.
async fn hops(
    client: &mut Client,
    mut events: broadcast::Receiver<Arc<ObserveReply>>,
    plan: &Plan,
) -> io::Result<()> {
    let deadline = Instant::now() + PROBE;
    let mut answered = false;
    while !answered {
        match timeout_at(deadline, events.recv()).await {
            Ok(Ok(reply)) => {
                if let ObserveReply::Flow(event) = &*reply
                    && plan.is_seen_in(event)
                {
                    client.say(&reply).await?;
                    answered = plan.is_answered_by(event);
                }
            }
            Ok(Err(broadcast::error::RecvError::Lagged(_))) => {}
            Ok(Err(broadcast::error::RecvError::Closed)) | Err(_) => break,
        }
    }
    let note = plan.note(answered);
    client.say(&ObserveReply::Probed { answered, note }).await
}
