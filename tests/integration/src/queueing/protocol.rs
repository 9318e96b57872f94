//! The protocols between callers and servers, and their handshakes.

use std::{
    error::Error,
    io,
    net::SocketAddr,
    sync::{Arc, LazyLock},
};

use rcgen::{CertificateParams, KeyPair};
use rustls::{ClientConfig, RootCertStore, ServerConfig, client::Resumption, crypto::ring};
use rustls_pki_types::PrivateKeyDer;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

const SERVER_NAME: &str = "server";

static TLS: LazyLock<Tls> =
    LazyLock::new(|| Tls::new().expect("ring supports the default parameters"));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.0, with a connection for each call.
    Plain,
    /// HTTP/1.1 on a pool of connections, which grows when none is idle.
    Kept,
    /// HTTP/1.1 under TLS 1.3, with a full handshake for each call.
    Tls,
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Protocol {
    pub(super) const fn request(self) -> &'static [u8] {
        match self {
            Self::Plain => b"GET / HTTP/1.0\r\n\r\n",
            Self::Kept | Self::Tls => b"GET / HTTP/1.1\r\nHost: server\r\n\r\n",
        }
    }

    pub(super) fn response(self, status: &str) -> String {
        let minor = u8::from(self != Self::Plain);
        format!("HTTP/1.{minor} {status}\r\nContent-Length: 0\r\n\r\n")
    }

    pub(super) async fn connect(self, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
        let stream = TcpStream::connect(to).await?;
        if self != Self::Tls {
            return Ok(Box::new(stream));
        }
        stream.set_nodelay(true)?;
        let name = SERVER_NAME.try_into().map_err(io::Error::other)?;
        Ok(Box::new(TLS.connector.connect(name, stream).await?))
    }

    pub(super) async fn accept(self, stream: TcpStream) -> io::Result<Box<dyn Stream>> {
        if self != Self::Tls {
            return Ok(Box::new(stream));
        }
        stream.set_nodelay(true)?;
        Ok(Box::new(TLS.acceptor.accept(stream).await?))
    }
}

struct Tls {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl Tls {
    fn new() -> Result<Self, Box<dyn Error>> {
        let (provider, key) = (Arc::new(ring::default_provider()), KeyPair::generate()?);
        let certificate = CertificateParams::new([SERVER_NAME.to_owned()])?.self_signed(&key)?;
        let key = PrivateKeyDer::try_from(key.serialize_der())?;
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key)?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate.der().clone())?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        // The server still sends its tickets, which a balancer must not take for the response.
        client.resumption = Resumption::disabled();
        Ok(Self {
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
        })
    }
}
