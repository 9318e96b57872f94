//! Connections to a lead.

use std::{io, sync::Arc, time::Duration};

use control_api::line::{STALL_TIMEOUT, tune};
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use netmanager_api::dial::{self, HostPort};
use rustls::ClientConfig;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::Instant,
};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};
use weft_identity::{
    CertificateInfo, Credentials, IdentityError, RevokedList, Role, SERVER_NAME, VerifiedStream,
};
use weft_scavenger::Scavenger;

use crate::heard::Heard;

/// Connect timeout.
const CONNECT: Duration = Duration::from_secs(3);

/// Above the interval of renewals at the default lease, whose answers then make pings needless, also those of a busy lead.
const PING_INTERVAL: Duration = Duration::from_millis(4_000);

/// A connection is in doubt once a ping has had no answer for this long. It is closed only after [`STALL_TIMEOUT`].
const PING_TIMEOUT: Duration = Duration::from_millis(1_500);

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

    /// A connector whose last connection yields to other traffic for as long as the connector lives.
    fn yielding(&self) -> Option<Arc<dyn LeadConnector>> {
        None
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

    fn connect(
        &self,
        lead: HostPort,
        scavenger: Option<Scavenger>,
    ) -> BoxFuture<'static, io::Result<Box<dyn LeadConnection>>> {
        let (tls, revoked) = (TlsConnector::from(self.tls.clone()), self.revoked.clone());
        Box::pin(async move {
            let handshake = |tcp: TcpStream| {
                let tls = tls.clone();
                async move {
                    tune(&tcp, STALL_TIMEOUT)?;
                    let name = SERVER_NAME
                        .try_into()
                        .expect("the server name is a DNS name");
                    tls.connect(name, tcp).await
                }
            };
            let stream = dial::connect_with(&lead, handshake).await?;
            scavenger.inspect(|it| it.watch(stream.get_ref().0));
            let shown = CertificateInfo::of_peer(stream.get_ref().1).map_err(io::Error::other)?;
            let stream = VerifiedStream::new(stream, Arc::new(shown), revoked);
            Ok(Box::new(stream) as Box<dyn LeadConnection>)
        })
    }
}

impl LeadConnector for TlsLeadConnector {
    fn dial(&self, lead: HostPort) -> BoxFuture<'static, io::Result<Box<dyn LeadConnection>>> {
        self.connect(lead, None)
    }

    fn timeout(&self) -> Duration {
        dial::TIMEOUT
    }

    fn yielding(&self) -> Option<Arc<dyn LeadConnector>> {
        Some(Arc::new(Yielding(self.clone(), Scavenger::start())))
    }
}

#[derive(Debug)]
struct Yielding(TlsLeadConnector, Scavenger);

impl LeadConnector for Yielding {
    fn dial(&self, lead: HostPort) -> BoxFuture<'static, io::Result<Box<dyn LeadConnection>>> {
        self.0.connect(lead, Some(self.1.clone()))
    }

    fn timeout(&self) -> Duration {
        self.0.timeout()
    }
}

/// An open connection.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) address: HostPort,
    pub(crate) channel: Channel,
    pub(crate) heard: Heard,
    /// Half of the time that TCP's and TLS's handshakes took.
    pub(crate) round_trip: Duration,
}

impl Connection {
    pub(crate) async fn open(
        address: &HostPort,
        lines: Arc<dyn LeadConnector>,
    ) -> Result<Self, tonic::transport::Error> {
        let (heard, start) = (Heard::new(), Instant::now());
        let channel = Endpoint::from_static("http://weft.internal")
            .connect_timeout(lines.timeout())
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(STALL_TIMEOUT)
            .keep_alive_while_idle(true)
            .connect_with_connector(connector(address, lines, heard.clone()))
            .await?;
        Ok(Self {
            address: address.clone(),
            channel,
            heard,
            round_trip: start.elapsed() / 2,
        })
    }

    /// Returns once the peer is overdue with its answer to a ping.
    pub(crate) async fn silence(&self, allowance: impl Fn() -> Duration) {
        self.heard
            .silence(PING_INTERVAL, || PING_TIMEOUT + allowance())
            .await;
    }
}

/// A connection for requests that have their own timeouts.
pub(crate) async fn connect(
    lead: &HostPort,
    lines: Arc<dyn LeadConnector>,
) -> Result<Channel, tonic::transport::Error> {
    Ok(Connection::open(lead, lines).await?.channel)
}

type Dialled = io::Result<TokioIo<Box<dyn LeadConnection>>>;

/// Adapts `lines` to tonic.
pub(crate) fn connector(
    to: &HostPort,
    lines: Arc<dyn LeadConnector>,
    heard: Heard,
) -> tower::util::ServiceFn<impl FnMut(Uri) -> BoxFuture<'static, Dialled> + Send + use<>> {
    let to = to.clone();
    tower::service_fn(move |_: Uri| -> BoxFuture<'static, Dialled> {
        let (dialling, heard) = (lines.dial(to.clone()), heard.clone());
        Box::pin(async move { Ok(TokioIo::new(heard.count(dialling.await?) as _)) })
    })
}
