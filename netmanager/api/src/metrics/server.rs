//! The HTTP server of the metrics. It has no authentication, so it serves one connection at a time, and briefly.

use std::{convert::Infallible, future::ready, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Response, header::CONTENT_TYPE};
use http_body_util::Full;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use prometheus_client::encoding::prometheus_text;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    time::{sleep, timeout},
};

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
/// The smallest limit that hyper accepts.
const MAX_REQUEST_BYTES: usize = 8 << 10;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves scrapes one at a time, calling `scrape` for each, until the task is dropped.
pub async fn serve<F: Future<Output = String>>(listener: TcpListener, scrape: impl Fn() -> F) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let text = scrape();
                serve_connection(stream, text).await;
            }
            Err(error) => {
                tracing::debug!(%error, "failed to accept a connection on the metrics port");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    text: impl Future<Output = String>,
) {
    match timeout(SCRAPE_TIMEOUT, async { respond(stream, text.await).await }).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "failed to serve a metrics request"),
        Err(_) => tracing::debug!("metrics request timed out"),
    }
}

async fn respond(stream: impl AsyncRead + AsyncWrite + Unpin, text: String) -> hyper::Result<()> {
    let mut response = Response::new(Full::new(Bytes::from(text)));
    let format = HeaderValue::from_static(prometheus_text::CONTENT_TYPE);
    response.headers_mut().insert(CONTENT_TYPE, format);
    let service = service_fn(move |_| ready(Ok::<_, Infallible>(response.clone())));
    http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_buf_size(MAX_REQUEST_BYTES)
        .serve_connection(TokioIo::new(stream), service)
        .await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    async fn exchange(request: &str, text: &str) -> String {
        let (mut client, stream) = duplex(1 << 20);
        client.write_all(request.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        serve_connection(stream, ready(text.to_owned())).await;
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn any_path_returns_the_whole_text_and_closes_the_connection() {
        let text = "a 1\n".repeat(MAX_REQUEST_BYTES);
        let response = exchange("GET /any HTTP/1.1\r\n\r\n", &text).await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        for part in ["200 OK", "text/plain; version=0.0.4", "connection: close"] {
            assert!(head.contains(part), "{head}");
        }
        assert_eq!(body, text);
    }

    #[tokio::test]
    async fn an_oversized_request_is_refused() {
        let padding = "x".repeat(4 * MAX_REQUEST_BYTES);
        let response = exchange(&format!("GET / HTTP/1.1\r\nx: {padding}\r\n\r\n"), "").await;
        assert!(response.starts_with("HTTP/1.1 431"), "{response}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_daemon_or_client_does_not_block_the_next_scrape() {
        for delay in [3 * SCRAPE_TIMEOUT, Duration::ZERO] {
            let (_client, stream) = duplex(64);
            let served = serve_connection(stream, async {
                sleep(delay).await;
                String::new()
            });
            assert!(timeout(2 * SCRAPE_TIMEOUT, served).await.is_ok());
        }
    }
}
