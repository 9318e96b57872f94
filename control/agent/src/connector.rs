//! Connections to a lead.

use std::{io, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use netmanager_api::dial::{self, HostPort};
use rustls::ClientConfig;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};
use weft_identity::{
    CertificateInfo, Credentials, IdentityError, RevokedList, Role, SERVER_NAME, VerifiedStream,
};

/// Connect timeout.
const CONNECT: Duration = Duration::from_secs(3);

/// Just above the interval of renewals at the default lease, whose answers then make pings needless.
const PING_INTERVAL: Duration = Duration::from_millis(3_500);

/// Timeout of a ping.
const KEEPALIVE: Duration = Duration::from_secs(2);

pub trait LeadConnection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> LeadConnection for T {}

/// Opens connections to leads; the protocol is independent of the transport.
pub trait LeadConnector: std::fmt::Debug + Send + Sync {
    /// Connects to the lead at this address.
    fn dial(&self, lead: HostPort) -> BoxFuture<'static, io::Result<Box<dyn LeadConnection>>>;

    /// The time after which a dial is given up.
    fn timeout(&self) -> Duration {
        CONNECT
    }
}

/// Mutual TLS over TCP, through a proxy if one is set. A connection closes when the lead's certificate stops being valid.
#[derive(Clone, Debug)]
pub struct TlsLeadConnector {
    /// TLS that accepts leads only.
    pub tls: Arc<ClientConfig>,
    pub revoked: RevokedList,
}

impl TlsLeadConnector {
    pub(crate) fn of(credentials: &Credentials) -> Result<Self, IdentityError> {
        Self::speaking(b"h2", credentials)
    }

    pub(crate) fn speaking(alpn: &[u8], credentials: &Credentials) -> Result<Self, IdentityError> {
        let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
        Ok(Self {
            tls: credentials.client(&[alpn], is_lead)?,
            revoked: credentials.revoked(),
        })
    }
}

impl LeadConnector for TlsLeadConnector {
    fn dial(&self, lead: HostPort) -> BoxFuture<'static, io::Result<Box<dyn LeadConnection>>> {
        let (tls, revoked) = (TlsConnector::from(self.tls.clone()), self.revoked.clone());
        Box::pin(async move {
            let handshake = |tcp: TcpStream| {
                let tls = tls.clone();
                async move {
                    control_api::line::tune(&tcp, 5 * KEEPALIVE)?;
                    let name = SERVER_NAME
                        .try_into()
                        .expect("the server name is a DNS name");
                    tls.connect(name, tcp).await
                }
            };
            let stream = dial::connect_with(&lead, handshake).await?;
            let shown = CertificateInfo::of_peer(stream.get_ref().1).map_err(io::Error::other)?;
            let stream = VerifiedStream::new(stream, Arc::new(shown), revoked);
            Ok(Box::new(stream) as Box<dyn LeadConnection>)
        })
    }

    fn timeout(&self) -> Duration {
        dial::TIMEOUT
    }
}

pub(crate) async fn connect(
    lead: &HostPort,
    lines: Arc<dyn LeadConnector>,
) -> Result<Channel, tonic::transport::Error> {
    let limit = lines.timeout();
    Endpoint::from_static("http://weft.internal")
        .connect_timeout(limit)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(KEEPALIVE)
        .keep_alive_while_idle(true)
        .connect_with_connector(connector(lead, lines))
        .await
}

type Dialled = io::Result<TokioIo<Box<dyn LeadConnection>>>;

/// Adapts `lines` to tonic.
pub(crate) fn connector(
    to: &HostPort,
    lines: Arc<dyn LeadConnector>,
) -> tower::util::ServiceFn<impl FnMut(Uri) -> BoxFuture<'static, Dialled> + Send + use<>> {
    let to = to.clone();
    tower::service_fn(move |_: Uri| -> BoxFuture<'static, Dialled> {
        let dialling = lines.dial(to.clone());
        Box::pin(async { Ok(TokioIo::new(dialling.await?)) })
    })
}
