//! One node's connection: frames in to the router, and batches out of it.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use control_api::line::STALL_TIMEOUT;
use netmanager_api::relay::{Frame, FrameCodec, PING_INTERVAL, Peers, Pings, Welcome};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::Notify,
    task::yield_now,
    time::{self, sleep_until, timeout, timeout_at},
};
use tokio_util::codec::{Decoder, Encoder};

use super::Relay;
use crate::{outbox::BATCH, router::ConnectionId};

/// A node that has owed a frame for this long is absent for its peers, which may have another relay. Its line may be merely
/// slow, so the connection stays until [`STALL_TIMEOUT`].
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Average interval between a node's lists. Beyond it, its frames wait.
const LIST_INTERVAL: Duration = Duration::from_millis(200);
/// A node may be ahead of that interval by this time: 20 lists at once.
const LIST_BURST: Duration = Duration::from_secs(4);
/// Limit of a list.
const MAX_PEERS: usize = 16_384;
/// Least room for a read, bytes. It is small because most connections are idle.
const READ_BYTES: usize = 4 << 10;
/// Smaller payloads are copied, so that a queued one does not keep a whole read buffer alive.
const COPY_BYTES: usize = 16 << 10;

/// Removes the connection from the router on drop.
struct Connection<'a> {
    relay: &'a Relay,
    id: ConnectionId,
    wake: Arc<Notify>,
    pings: Mutex<Pings>,
}

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        self.relay.router().close(self.id);
    }
}

/// Serves node `name` until the connection ends.
pub(crate) async fn serve(
    relay: &Relay,
    stream: impl AsyncRead + AsyncWrite,
    name: String,
    welcome: Welcome,
) -> io::Result<()> {
    let wake = Arc::<Notify>::default();
    let id = relay.router().open(name, wake.clone(), Instant::now());
    let pings = Mutex::new(Pings::new(false, time::Instant::now()));
    let connection = Connection {
        relay,
        id,
        wake,
        pings,
    };
    let (reader, writer) = tokio::io::split(stream);
    tokio::select! {
        ended = connection.read(Box::pin(reader)) => ended,
        ended = connection.write(Box::pin(writer), welcome) => ended,
    }
}

impl Connection<'_> {
    fn pings(&self) -> MutexGuard<'_, Pings> {
        self.pings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn read(&self, mut reader: impl AsyncRead + Unpin) -> io::Result<()> {
        let mut input = BytesMut::new();
        let mut lists_due = time::Instant::now();
        let mut unyielded = 0;
        let (mut listed, mut is_absent) = (None::<Peers>, false);
        loop {
            input.reserve(READ_BYTES);
            let Ok(read) = timeout(PING_INTERVAL, reader.read_buf(&mut input)).await else {
                let silence = self.pings().silence(time::Instant::now());
                if silence >= STALL_TIMEOUT {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                if silence >= SILENCE_TIMEOUT && listed.is_some() && !is_absent {
                    is_absent = true;
                    self.relay.router().withdraw(self.id);
                }
                continue;
            };
            let (read, heard) = (read?, time::Instant::now());
            self.pings().heard(None, heard);
            if read == 0 {
                return Ok(());
            }
            if std::mem::take(&mut is_absent)
                && let Some(peers) = &listed
            {
                self.relay.router().list(self.id, peers.clone());
            }
            while let Some(frame) = FrameCodec.decode(&mut input)? {
                self.pings().heard(Some(&frame), heard);
                match frame {
                    Frame::Packet { peer, mut payload } => {
                        if payload.len() < COPY_BYTES {
                            payload = Bytes::copy_from_slice(&payload);
                        }
                        let now = Instant::now();
                        self.relay.router().forward(self.id, peer, payload, now);
                    }
                    Frame::Peers(peers) if peers.names.len() > MAX_PEERS => {
                        let count = peers.names.len();
                        let error = format!(
                            "the node's peer list has {count} peers, the limit is {MAX_PEERS}"
                        );
                        return Err(io::Error::new(io::ErrorKind::InvalidData, error));
                    }
                    Frame::Peers(peers) => {
                        self.pings().rests = peers.rests;
                        listed = Some(peers.clone());
                        self.relay.router().list(self.id, peers);
                        let now = time::Instant::now();
                        lists_due = lists_due.max(now) + LIST_INTERVAL;
                        if lists_due > now + LIST_BURST {
                            sleep_until(lists_due - LIST_BURST).await;
                        }
                    }
                    _ => {}
                }
            }
            // The receivers' writers must run before their short queues overflow.
            unyielded += read;
            if unyielded >= BATCH {
                unyielded = 0;
                yield_now().await;
            }
        }
    }

    async fn write(&self, mut writer: impl AsyncWrite + Unpin, welcome: Welcome) -> io::Result<()> {
        let mut frames = vec![Frame::Welcome(welcome)];
        let mut output = BytesMut::new();
        loop {
            let now = time::Instant::now();
            for frame in frames {
                self.pings().sent(&frame, now);
                FrameCodec.encode(frame, &mut output)?;
            }
            writer.write_all(&output).await?;
            writer.flush().await?;
            output.clear();
            let ping_at = time::Instant::now() + PING_INTERVAL;
            frames = match timeout_at(ping_at, self.batch()).await {
                Ok(frames) => frames?,
                Err(_) => {
                    // An idle connection gives its buffer back.
                    output = BytesMut::new();
                    Vec::from_iter(self.pings().is_due(ping_at).then_some(Frame::Ping))
                }
            };
        }
    }

    async fn batch(&self) -> io::Result<Vec<Frame>> {
        loop {
            let frames = self.relay.router().batch(self.id, Instant::now());
            match frames {
                None => {
                    return Err(io::Error::other(
                        "replaced by a newer connection from the same node",
                    ));
                }
                Some(frames) if frames.is_empty() => self.wake.notified().await,
                Some(frames) => return Ok(frames),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{SinkExt, StreamExt};
    use netmanager_api::relay::Peers;
    use tokio::{io::DuplexStream, task::JoinHandle};
    use tokio_util::codec::Framed;

    use super::*;
    use crate::fixture::relay;

    fn connect() -> (Framed<DuplexStream, FrameCodec>, JoinHandle<io::Result<()>>) {
        let (node, own) = tokio::io::duplex(1 << 20);
        let welcome = Welcome {
            observed: ([192, 0, 2, 1], 1).into(),
            group_size: 1,
            rests: false,
        };
        let serving = async { serve(&relay(), own, "edge/a".to_owned(), welcome).await };
        (Framed::new(node, FrameCodec), tokio::spawn(serving))
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_pinged_and_then_closed_but_a_slow_frame_is_no_silence() {
        let (mut node, ended) = connect();
        let start = time::Instant::now();
        for _ in 0..4 {
            node.next().await.unwrap().unwrap();
        }
        node.get_mut().write_u8(0).await.unwrap();
        assert_eq!(node.next().await.unwrap().unwrap(), Frame::Ping);
        let error = ended.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(start.elapsed(), 3 * PING_INTERVAL + STALL_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn frequent_lists_wait_and_a_long_one_closes_the_connection() {
        let (mut node, ended) = connect();
        let start = time::Instant::now();
        for _ in 0..70 {
            node.feed(Frame::Peers(Peers::default())).await.unwrap();
        }
        let names = (0..=MAX_PEERS as u32).map(|number| (number, String::new()));
        let peers = Peers {
            rtt_us: 0,
            names: names.collect(),
            rests: false,
        };
        node.send(Frame::Peers(peers)).await.unwrap();
        let error = ended.await.unwrap().unwrap_err().to_string();
        assert_eq!(
            error,
            "the node's peer list has 16385 peers, the limit is 16384"
        );
        assert_eq!(start.elapsed(), 50 * LIST_INTERVAL);
    }
}
