//! HTTPS to servers outside the mesh: one request per connection, and no redirects.
//!
//! The caller connects, and so decides whether a proxy is used. reqwest takes no connection from its caller, so it would
//! lose what `netmanager_api::dial` does: the direct way beside a failing proxy, small segments and measured timeouts.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response, body::Incoming, client::conn::http1::handshake};
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::ring::default_provider,
    pki_types::{CertificateDer, pem::PemObject},
};
use tokio::io::{AsyncRead, AsyncWrite};

/// Trusts the authorities in the file `ca`, or else the machine's. The error is `no_roots` if the machine has none.
pub fn client_config(ca: Option<&Path>, no_roots: &str) -> Result<Arc<ClientConfig>, String> {
    let authorities = match ca {
        Some(file) => CertificateDer::pem_file_iter(file)
            .and_then(Iterator::collect)
            .map_err(|error| format!("failed to read {}: {error}", file.display()))?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    let (known, _) = roots.add_parsable_certificates(authorities);
    if known == 0 {
        return Err(match ca {
            Some(file) => format!("{} holds no certificate (PEM)", file.display()),
            None => no_roots.to_owned(),
        });
    }
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// Sends `request`, and drives the connection until `read` is done with the response.
pub async fn exchange<F: Future>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Full<Bytes>>,
    read: impl FnOnce(Response<Incoming>) -> F,
) -> hyper::Result<F::Output> {
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    // The connection ends when this drops the sender. Its errors reach the response.
    let response = async move {
        let response = sender.send_request(request).await?;
        Ok(read(response).await)
    };
    tokio::join!(response, connection).0
}
