//! Closes connections whose peer stays silent after connecting.
//!
//! Nothing else would: pings and HTTP timeouts start only after the first bytes.

use std::{
    future::Future,
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};
use tonic::transport::server::Connected;

/// The timeout for the first bytes.
pub const TIMEOUT: Duration = Duration::from_secs(5);
/// The bytes awaited: the length of HTTP/2's preface (RFC 9113, 3.4). No HTTP/1.1 request is shorter.
const FIRST: usize = 24;

/// A stream that fails unless its peer sends the first bytes in time.
#[derive(Debug)]
pub struct PrefaceTimeout<S> {
    stream: S,
    missing: usize,
    ends: Pin<Box<Sleep>>,
}

impl<S> PrefaceTimeout<S> {
    #[must_use]
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            missing: FIRST,
            ends: Box::pin(sleep(TIMEOUT)),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PrefaceTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.missing > 0 && self.ends.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        let read = buffer.filled().len() - before;
        self.missing = self.missing.saturating_sub(read);
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PrefaceTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// For servers that identify the caller from the request.
impl<S> Connected for PrefaceTimeout<S> {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_says_nothing_or_too_little_is_let_go_and_who_began_is_not() {
        for (sent_bytes, is_let_go) in [(0, true), (FIRST - 1, true), (FIRST, false)] {
            let (mut peer, own) = duplex(64);
            let mut begun = PrefaceTimeout::new(own);
            peer.write_all(&vec![b'x'; sent_bytes]).await.unwrap();
            begun.read_exact(&mut vec![0; sent_bytes]).await.unwrap();
            let next = tokio::time::timeout(TIMEOUT * 10, begun.read_u8()).await;
            let let_go = next.map(|read| read.unwrap_err().kind());
            let want = is_let_go.then_some(io::ErrorKind::TimedOut);
            assert_eq!(let_go.ok(), want, "{sent_bytes} bytes");
        }
    }
}
