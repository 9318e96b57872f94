//! One HTTP request on a connection of its own. Redirects are not followed, so a token reaches only its own server.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use netmanager_api::{causes::chain, dial};
use rustls::{ClientConfig, RootCertStore, crypto::ring::default_provider};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject};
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
        let request = request.body(Empty::new());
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

    async fn send(&self, url: &Url, request: Request<Empty<Bytes>>) -> io::Result<Bytes> {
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
        let connector = spawn_blocking(move || connector(ca_file.as_deref())).await??;
        let handshake = |tcp| connector.connect(name.clone(), tcp);
        let tls = dial::connect_with(&url.target, handshake).await?;
        exchange(tls, request).await
    }
}

/// Reads the authorities anew, so that a change needs no restart.
fn connector(ca_file: Option<&Path>) -> io::Result<TlsConnector> {
    let authorities = match ca_file {
        Some(file) => CertificateDer::pem_file_iter(file)
            .and_then(Iterator::collect)
            .map_err(|error| {
                io::Error::other(format!("failed to read {}: {error}", file.display()))
            })?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    let (known, _) = roots.add_parsable_certificates(authorities);
    if known == 0 {
        return Err(io::Error::other(match ca_file {
            Some(file) => format!("{} holds no certificate (PEM)", file.display()),
            None => "no CA certificates found: install ca-certificates, or set sources.ca_file"
                .to_owned(),
        }));
    }
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

async fn exchange<S>(stream: S, request: Request<Empty<Bytes>>) -> io::Result<Bytes>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(io::Error::other)?;
    // The connection ends when this drops the sender. Its errors reach the response.
    let response = async move {
        let response = sender
            .send_request(request)
            .await
            .map_err(io::Error::other)?;
        check(response.status())?;
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
        match body.collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(error) => Err(io::Error::other(error)),
        }
    };
    tokio::join!(response, connection).0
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
