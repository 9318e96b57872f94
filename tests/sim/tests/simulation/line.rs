//! Connections of the simulation: bytes in order, as TCP carries them.
//!
//! ```text
//!  write --> segments --network--> in any order --> put in order --> read
//!                        '-- lost or cut: sent again, given up after a while
//! ```
//!
//! A process that exits closes its connections. A machine without power is silent, and resets old connections after it
//! boots.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
};

use bytes::{Buf, Bytes};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::oneshot,
};

use crate::{
    network::{HostId, Network},
    time::HostClock,
};

pub(crate) type LineId = u64;

/// Set in a line whose caller shows its node's certificate.
pub(crate) const NODE_LINE: LineId = 1 << 63;

/// Tells the two ends of a connection on one host apart.
const LOOPBACK_END: LineId = 1 << 62;

/// A segment of a connection.
#[derive(Clone, Debug)]
pub(crate) enum SimSegment {
    /// Like SYN.
    Open,
    /// Like SYN-ACK.
    Opened,
    /// Data, with its sequence number.
    Bytes(u64, Bytes),
    /// Like FIN.
    End(u64),
    /// Like RST.
    Reset,
}

/// The receive state of one end.
#[derive(Debug, Default)]
struct ReceiveBuffer {
    /// The next piece in order.
    next: u64,
    /// Segments that arrived out of order.
    early: BTreeMap<u64, Option<Bytes>>,
    ready: VecDeque<Bytes>,
    ended: bool,
    broken: bool,
    reader: Option<Waker>,
}

impl ReceiveBuffer {
    /// Takes a piece; `None` is the end.
    fn take(&mut self, number: u64, piece: Option<Bytes>) {
        self.early.insert(number, piece);
        while let Some(piece) = self.early.remove(&self.next) {
            self.next += 1;
            match piece {
                Some(bytes) => self.ready.push_back(bytes),
                None => self.ended = true,
            }
        }
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

type Shared = Arc<Mutex<ReceiveBuffer>>;

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug, Default)]
struct Ends {
    up: BTreeMap<LineId, (HostId, Shared)>,
    opening: BTreeMap<LineId, oneshot::Sender<bool>>,
}

/// The ends of connections that a host holds.
#[derive(Clone)]
pub(crate) struct Lines {
    host: HostId,
    clock: HostClock,
    network: Network,
    ends: Arc<Mutex<Ends>>,
    /// Set by a power cut; nothing is sent afterwards.
    silent: Arc<AtomicBool>,
}

impl std::fmt::Debug for Lines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lines")
            .field("host", &self.host)
            .finish_non_exhaustive()
    }
}

impl Lines {
    pub(crate) fn new(host: HostId, clock: HostClock, network: Network) -> Self {
        Self {
            host,
            clock,
            network,
            ends: Arc::default(),
            silent: Arc::default(),
        }
    }

    /// Connections dropped from now on send nothing.
    pub(crate) fn silence(&self) {
        self.silent.store(true, Ordering::Relaxed);
    }

    fn send(&self, to: HostId, line: LineId, piece: SimSegment) {
        if !self.silent.load(Ordering::Relaxed) {
            let (way, line) = (
                (self.host, to),
                if to == self.host {
                    line ^ LOOPBACK_END
                } else {
                    line
                },
            );
            self.network.send_piece(self.clock.now(), way, line, piece);
        }
    }

    fn end(&self, to: HostId, line: LineId) -> End {
        let heard = Shared::default();
        lock(&self.ends).up.insert(line, (to, heard.clone()));
        End {
            lines: self.clone(),
            to,
            line,
            heard,
            sent: 0,
            closed: false,
        }
    }

    /// Connects to `to`; hangs if there is no reply.
    pub(crate) async fn dial(self, to: HostId, as_node: bool) -> io::Result<End> {
        let line = self.network.next_line() | if as_node { NODE_LINE } else { 0 };
        let (sender, opened) = oneshot::channel();
        let end = self.end(to, line);
        lock(&self.ends).opening.insert(line, sender);
        self.send(to, line, SimSegment::Open);
        match opened.await {
            Ok(true) => Ok(end),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }

    /// Handles a segment from `from`. Returns a newly accepted connection if `listens`.
    pub(crate) fn take(
        &self,
        from: HostId,
        line: LineId,
        piece: SimSegment,
        listens: bool,
    ) -> Option<End> {
        let heard = lock(&self.ends).up.get(&line).map(|(_, it)| it.clone());
        match (piece, heard) {
            (SimSegment::Open, None) if listens => {
                let end = self.end(from, line);
                self.send(from, line, SimSegment::Opened);
                return Some(end);
            }
            (SimSegment::Opened, Some(_)) => {
                if let Some(opened) = lock(&self.ends).opening.remove(&line) {
                    // The receiver may have given up.
                    let _ = opened.send(true);
                }
            }
            (SimSegment::Bytes(number, bytes), Some(heard)) => {
                lock(&heard).take(number, Some(bytes))
            }
            (SimSegment::End(number), Some(heard)) => lock(&heard).take(number, None),
            (SimSegment::Reset, Some(heard)) => {
                let opening = lock(&self.ends).opening.remove(&line);
                opening.map(|opening| opening.send(false));
                let mut heard = lock(&heard);
                heard.broken = true;
                heard.wake();
            }
            (SimSegment::Open | SimSegment::Opened | SimSegment::Bytes(..), None) => {
                self.send(from, line, SimSegment::Reset);
            }
            (SimSegment::Reset | SimSegment::End(_), None) | (SimSegment::Open, Some(_)) => {}
        }
        None
    }
}

/// One end of a connection.
#[derive(Debug)]
pub(crate) struct End {
    lines: Lines,
    to: HostId,
    line: LineId,
    heard: Shared,
    sent: u64,
    closed: bool,
}

impl End {
    fn close(&mut self) {
        if !std::mem::replace(&mut self.closed, true) {
            self.lines
                .send(self.to, self.line, SimSegment::End(self.sent));
        }
    }
}

impl AsyncRead for End {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut heard = lock(&self.heard);
        if heard.broken {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if let Some(first) = heard.ready.front_mut() {
            let length = first.len().min(buffer.remaining());
            buffer.put_slice(&first[..length]);
            first.advance(length);
            if first.is_empty() {
                heard.ready.pop_front();
            }
            return Poll::Ready(Ok(()));
        }
        if heard.ended {
            return Poll::Ready(Ok(()));
        }
        heard.reader = Some(context.waker().clone());
        Poll::Pending
    }
}

impl AsyncWrite for End {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.closed || lock(&self.heard).broken {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let piece = SimSegment::Bytes(self.sent, Bytes::copy_from_slice(data));
        self.sent += 1;
        self.lines.send(self.to, self.line, piece);
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.close();
        Poll::Ready(Ok(()))
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.close();
        let mut ends = lock(&self.lines.ends);
        ends.up.remove(&self.line);
        ends.opening.remove(&self.line);
    }
}
