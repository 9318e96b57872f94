//! Lets a client that is still sending its body read an early refusal.
//!
//! Over HTTP/2, dropping an unread body resets its stream. RFC 9113, 8.1 allows that after a complete response, but curl 7.88
//! then reports a stream error instead of the response. Over HTTP/1.1 it closes the connection, and the client's next write fails.
//! So the rest of a refused body is discarded, within bounds.

use std::{
    convert::Infallible,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use axum::{body::Bytes, extract::Request, response::Response};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::timeout;
use tower::{ServiceExt, util::BoxCloneService};

/// A client stops sending once it reads the response, so these only have to cover what is in flight. The time is nginx's
/// `lingering_timeout`.
const LINGER_TIME: Duration = Duration::from_secs(5);
const LINGER_BYTES: usize = 16 << 20;

/// A request's body, which outlives its handler.
#[derive(Clone)]
struct SharedBody(Arc<Mutex<Incoming>>);

pub(super) async fn respond(
    routes: BoxCloneService<Request, Response, Infallible>,
    request: Request<Incoming>,
) -> Result<Response, Infallible> {
    if request.body().is_end_stream() {
        return routes.oneshot(request.map(axum::body::Body::new)).await;
    }
    let request = request.map(|it| SharedBody(Arc::new(Mutex::new(it))));
    let body = request.body().clone();
    let response = routes.oneshot(request.map(axum::body::Body::new)).await?;
    if response.status().as_u16() >= 400 && !body.is_end_stream() {
        tokio::spawn(timeout(LINGER_TIME, body.discard()));
    }
    Ok(response)
}

impl SharedBody {
    fn lock(&self) -> MutexGuard<'_, Incoming> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn discard(mut self) {
        let mut bytes = 0;
        while bytes < LINGER_BYTES
            && let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut self).poll_frame(cx)).await
        {
            bytes += frame.data_ref().map_or(0, Bytes::len);
        }
    }
}

impl Body for SharedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        Pin::new(&mut *self.lock()).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.lock().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.lock().size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::{Router, http::StatusCode, routing::post};
    use futures::{StreamExt, stream};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
        sync::oneshot,
        time::Instant,
    };

    use super::*;

    /// Connects to a route that refuses every request without reading its body.
    fn connect() -> DuplexStream {
        let (client, server) = tokio::io::duplex(1 << 16);
        let routes = Router::new().route("/", post(async || StatusCode::PAYLOAD_TOO_LARGE));
        tokio::spawn(super::super::speak(
            server,
            ([127, 0, 0, 1], 1).into(),
            routes,
        ));
        client
    }

    /// Sends chunks of 64 KiB over HTTP/2, and then stalls. Returns the bytes that the server took, and the
    /// time until it reset the stream.
    async fn refused(chunks: usize) -> (usize, Duration) {
        let handshake =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(connect()));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let (sent, (alive, dropped)) = (Arc::new(AtomicUsize::new(0)), oneshot::channel::<()>());
        let counter = sent.clone();
        let body = stream::iter(0..chunks)
            .chain(stream::pending())
            .map(move |_| {
                let _alive = &alive;
                counter.fetch_add(1 << 16, Ordering::Relaxed);
                Ok::<_, Infallible>(vec![0; 1 << 16])
            });
        let request = Request::post("http://lead/").body(axum::body::Body::from_stream(body));
        let start = Instant::now();
        let response = sender.send_request(request.unwrap()).await.unwrap();
        assert_eq!(response.status(), StatusCode::PAYLOAD_TOO_LARGE);
        assert_eq!(start.elapsed(), Duration::ZERO);
        timeout(2 * LINGER_TIME, dropped)
            .await
            .unwrap()
            .unwrap_err();
        (sent.load(Ordering::Relaxed), start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_body_is_read_for_a_bounded_time_and_length() {
        assert_eq!(refused(48).await, (3 << 20, LINGER_TIME));
        let (bytes, time) = refused(usize::MAX).await;
        assert!(
            bytes < 2 * LINGER_BYTES && time < LINGER_TIME,
            "{bytes} {time:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_of_http_1_can_send_its_whole_body_before_it_reads_the_refusal() {
        let (mut client, body) = (connect(), vec![0; 3 << 20]);
        let head = format!(
            "POST / HTTP/1.1\r\nhost: lead\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        client.write_all(head.as_bytes()).await.unwrap();
        client.write_all(&body).await.unwrap();
        let mut status = [0; 12];
        client.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 413");
    }
}
