//! One HTTP request on a connection of its own. Redirects are not followed, so a token reaches only its own server.

use std::{io, path::PathBuf, time::Duration};

use bytes::Bytes;
use control_api::https;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use netmanager_api::{causes::chain, dial};
use rustls_pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task::spawn_blocking,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use crate::config::Url;

/// Longer than any dial, whose own error says more.
const REQUEST_TIMEOUT: Duration = dial::TIMEOUT.saturating_add(Duration::from_secs(10));
/// Kepler lists every process of its node.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const NO_ROOTS: &str = "no CA certificates found: install ca-certificates, or set sources.ca_file";

#[derive(Clone, Debug, Default)]
pub(super) struct HttpClient {
    /// Replaces the machine's authorities.
    pub(super) ca_file: Option<PathBuf>,
}

impl HttpClient {
    /// The body at `url` followed by `rest`. `token` is sent as Electricity Maps takes it. Only HTTPS uses the proxy.
    pub(super) async fn get(
        &self,
        url: &Url,
        rest: &str,
        token: Option<HeaderValue>,
    ) -> Result<Bytes, String> {
        let path = format!("{}{rest}", url.path);
        let mut request = Request::get(if path.is_empty() { "/" } else { path.as_str() })
            .header(header::HOST, url.authority.as_str())
            .header(
                header::USER_AGENT,
                concat!("weft/", env!("CARGO_PKG_VERSION")),
            );
        if let Some(token) = token {
            request = request.header("auth-token", token);
        }
        let request = request.body(Full::default());
        let request = request.map_err(|error| format!("failed to get {url}: {error}"))?;
        let answer = timeout(REQUEST_TIMEOUT, self.send(url, request)).await;
        answer
            .unwrap_or_else(|_| {
                Err(io::Error::other(format!(
                    "no answer within {REQUEST_TIMEOUT:?}"
                )))
            })
            .map_err(|error| format!("failed to get {url}: {}", chain(&error)))
    }

    async fn send(&self, url: &Url, request: Request<Full<Bytes>>) -> io::Result<Bytes> {
        if !url.is_tls {
            let tcp = TcpStream::connect(url.target.to_string()).await?;
            return exchange(tcp, request).await;
        }
        let name = match url.target.socket_addr() {
            Some(address) => ServerName::from(address.ip()),
            None => {
                let name = url.target.name().unwrap_or_default().to_owned();
                ServerName::try_from(name).map_err(io::Error::other)?
            }
        };
        let ca_file = self.ca_file.clone();
        // The authorities are read anew, so that a change needs no restart.
        let config = spawn_blocking(move || https::client_config(ca_file.as_deref(), NO_ROOTS));
        let connector = TlsConnector::from(config.await?.map_err(io::Error::other)?);
        let handshake = |tcp| connector.connect(name.clone(), tcp);
        let tls = dial::connect_with(&url.target, handshake).await?;
        exchange(tls, request).await
    }
}

async fn exchange<S>(stream: S, request: Request<Full<Bytes>>) -> io::Result<Bytes>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let body = https::exchange(stream, request, |response| async move {
        check(response.status())?;
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
        match body.collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(error) => Err(io::Error::other(error)),
        }
    });
    body.await.map_err(io::Error::other)?
}

/// An error's body is not read: it may repeat the token.
fn check(status: StatusCode) -> io::Result<()> {
    let way_out = match status.as_u16() {
        200 => return Ok(()),
        300..=399 => ": set url to the address that it redirects to",
        401 | 403 => ": check the token, and that its plan covers the zone and the figure",
        _ => "",
    };
    Err(io::Error::other(format!("it answered {status}{way_out}")))
}
