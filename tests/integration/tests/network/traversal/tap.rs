//! A capture inside the relay's TLS: all that the relay's operator can read.
//!
//! The tap answers at the relay's port with the relay's certificate, and passes each node's frames on to the real relay
//! with that node's certificate.

use std::{
    collections::BTreeMap,
    error::Error,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use futures::{SinkExt, StreamExt, TryStreamExt};
use netmanager_api::relay::{ALPN, Frame, FrameCodec};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client::TlsStream};
use tokio_util::codec::Framed;
use weft_identity::{CertificateInfo, Credentials, Identity, SERVER_NAME};
use weft_tests::{
    Netns,
    mesh::{service::prefix6, watch::in_clear},
    relay::{Relay, runtime_in},
};

use super::mesh::RELAY_PORT;

/// The port of the real relay.
const INNER_PORT: u16 = 444;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

struct State {
    acceptor: TlsAcceptor,
    nodes: BTreeMap<Identity, Credentials>,
    payloads: Mutex<Vec<Bytes>>,
}

pub(crate) struct Tap {
    runtime: Runtime,
    state: Arc<State>,
    _relay: Relay,
}

impl Tap {
    /// Takes the folders of the relay's and the nodes' credentials.
    pub(crate) fn start(netns: &Netns, relay: &Path, nodes: &[&Path]) -> Self {
        let load = |folder: &Path| Credentials::load(folder).unwrap();
        let nodes = nodes.iter().map(|folder| load(folder));
        let state = Arc::new(State {
            acceptor: load(relay).server(&[ALPN]).unwrap().into(),
            nodes: nodes.map(|it| (it.identity.clone(), it)).collect(),
            payloads: Mutex::default(),
        });
        let runtime = runtime_in(netns);
        let bind = runtime.spawn(TcpListener::bind((Ipv4Addr::UNSPECIFIED, RELAY_PORT)));
        let (listener, shared) = (runtime.block_on(bind).unwrap().unwrap(), state.clone());
        runtime.spawn(async move {
            while let Ok((tcp, from)) = listener.accept().await {
                tokio::spawn(pass(shared.clone(), tcp, from));
            }
        });
        Self {
            runtime,
            state,
            _relay: Relay::start(netns, INNER_PORT, relay),
        }
    }

    /// The size of all payloads that nodes have sent.
    pub(crate) fn bytes(&self) -> u64 {
        let payloads = self.state.payloads.lock().unwrap();
        payloads.iter().map(|it| it.len() as u64).sum()
    }

    /// Describes each payload that shows an inner address or a test's payload.
    pub(crate) fn seen(&self) -> Vec<String> {
        let prefix = prefix6().network().to_string();
        let leak = |payload: &Bytes| {
            let text = String::from_utf8_lossy(payload);
            let has_prefix = text.contains(prefix.trim_end_matches(':'));
            // Behind an Ethernet header of no type.
            in_clear(&[&[0; 14], &payload[..]].concat()).or(has_prefix.then(|| text.into_owned()))
        };
        let payloads = self.state.payloads.lock().unwrap().clone();
        payloads.iter().filter_map(leak).collect()
    }

    /// Sends a payload as a node would.
    pub(crate) fn send(&self, payload: &'static [u8]) {
        let state = self.state.clone();
        let send = self.runtime.spawn(async move {
            let mut frames = connect(state.nodes.values().next().unwrap(), RELAY_PORT).await?;
            let payload = payload.into();
            frames.send(Frame::Packet { peer: 0, payload }).await?;
            // Closing with the welcome unread would reset the connection.
            frames.try_next().await?;
            Outcome::Ok(())
        });
        self.runtime.block_on(send).unwrap().unwrap();
    }
}

async fn connect(
    node: &Credentials,
    port: u16,
) -> Outcome<Framed<TlsStream<TcpStream>, FrameCodec>> {
    let tcp = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    tcp.set_nodelay(true)?;
    let connector = TlsConnector::from(node.client(&[ALPN], |_| true)?);
    let stream = connector.connect(SERVER_NAME.try_into()?, tcp).await?;
    Ok(Framed::new(stream, FrameCodec))
}

async fn pass(state: Arc<State>, tcp: TcpStream, from: SocketAddr) -> Outcome<()> {
    tcp.set_nodelay(true)?;
    let stream = state.acceptor.accept(tcp).await?;
    let identity = CertificateInfo::of_peer(stream.get_ref().1)?.identity;
    let (to_relay, from_relay) = connect(&state.nodes[&identity], INNER_PORT).await?.split();
    let (to_node, from_node) = Framed::new(stream, FrameCodec).split();
    let up = from_node.inspect_ok(|frame| {
        if let Frame::Packet { payload, .. } = frame {
            state.payloads.lock().unwrap().push(payload.clone());
        }
    });
    let down = from_relay.map_ok(|mut frame| {
        if let Frame::Welcome(welcome) = &mut frame {
            welcome.observed = from;
        }
        frame
    });
    tokio::select! {
        ended = up.forward(to_relay) => Ok(ended?),
        ended = down.forward(to_node) => Ok(ended?),
    }
}
