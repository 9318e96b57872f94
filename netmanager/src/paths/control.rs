//! The socket between the daemon and the path manager: lines of JSON.
//!
//! The daemon sends its whole [`Config`] on each change. The manager sends its whole [`Status`] first and on each change.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

use futures::{SinkExt, StreamExt};
use ipnet::IpNet;
use netmanager_api::table::{PathFlaws, PeerPath};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    net::{UnixListener, UnixStream},
    sync::{mpsc, watch},
    task::JoinSet,
};
use tokio_util::codec::{Framed, LinesCodec};
use weft_identity::Revoked;

use crate::{key::PublicKey, wireguard::Kind};

const SOCKET_FILE: &str = "paths.sock";
pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    Configure(Box<Config>),
    Stop,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// This node's number.
    pub node: u32,
    /// Folder of the node's certificate.
    pub credentials: PathBuf,
    pub revoked: Revoked,
    /// `HOST:PORT` of each relay.
    pub relays: Vec<String>,
    /// The mesh's prefixes. A candidate in them would lead back into the tunnel.
    pub mesh: Vec<IpNet>,
    /// One device, or two during a renewal with the newer one last.
    pub devices: Vec<DeviceConfig>,
    /// By node number.
    pub peers: BTreeMap<u32, PeerConfig>,
    /// True while no peer is in use, new or in trouble.
    pub is_idle: bool,
    /// The peers whose path loses packets or drops large ones.
    pub suspects: BTreeSet<u32>,
    /// The rough round trips to the peers that are far or behind a queue.
    pub slow_ms: BTreeMap<u32, u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceConfig {
    pub name: String,
    pub kind: Kind,
    pub port: u16,
    pub public_key: PublicKey,
    /// True for the device that carries the node's traffic.
    pub sends: bool,
    /// Its advertised and interface addresses.
    pub candidates: Vec<SocketAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerConfig {
    /// `cluster/node`, as in its certificate.
    pub name: String,
    /// The key of its newest device, to which `endpoint` and `candidates` belong.
    pub public_key: PublicKey,
    /// Its endpoint in the table.
    pub endpoint: Option<SocketAddr>,
    pub candidates: Vec<SocketAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub version: String,
    /// The shim's UDP port.
    pub port: u16,
    /// The key and candidates of the newest device.
    pub candidates: Option<(PublicKey, Vec<SocketAddr>)>,
    /// The sending device's peers that are on the shim. Only probes tell if a path really works.
    pub paths: BTreeMap<u32, PeerPath>,
    /// The reasons for which peers among them avoid a direct path.
    pub flaws: BTreeMap<u32, PathFlaws>,
    /// The source address of each direct peer that has another one in the table, by that.
    pub roamed: BTreeMap<IpAddr, IpAddr>,
}

impl Status {
    pub(super) fn new(port: u16) -> Self {
        Self {
            version: VERSION.to_owned(),
            port,
            ..Self::default()
        }
    }
}

/// One end of the socket.
pub(super) struct Channel(Framed<UnixStream, LinesCodec>);

impl Channel {
    fn new(stream: UnixStream) -> Self {
        Self(Framed::new(stream, LinesCodec::new()))
    }

    pub(super) async fn connect(state: &Path) -> io::Result<Self> {
        let folder = File::open(state)?;
        Ok(Self::new(UnixStream::connect(socket_in(&folder)).await?))
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(message)?;
        self.0.send(line).await.map_err(io::Error::other)
    }

    /// Cancel safe.
    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let line = self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(serde_json::from_str(&line.map_err(io::Error::other)?)?)
    }
}

/// A short name for the socket: the state directory's path may exceed the 108 bytes of a socket address.
fn socket_in(folder: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET_FILE}", folder.as_raw_fd())
}

/// Replaces a predecessor's socket. The state directory's mode keeps other users out.
pub(super) fn listen(state: &Path) -> io::Result<UnixListener> {
    let folder = File::open(state)?;
    let _ = fs::remove_file(socket_in(&folder));
    UnixListener::bind(socket_in(&folder))
}

/// Serves daemons until the listener fails.
pub(super) async fn serve(
    listener: UnixListener,
    requests: mpsc::Sender<Request>,
    statuses: watch::Receiver<Status>,
) {
    let mut sessions = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        while sessions.try_join_next().is_some() {}
        let channel = Channel::new(stream);
        sessions.spawn(session(channel, requests.clone(), statuses.clone()));
    }
}

async fn session(
    mut channel: Channel,
    requests: mpsc::Sender<Request>,
    mut statuses: watch::Receiver<Status>,
) -> io::Result<()> {
    statuses.mark_changed();
    loop {
        tokio::select! {
            biased;
            Ok(()) = statuses.changed() => {
                let status = statuses.borrow_and_update().clone();
                channel.send(&status).await?;
            }
            request = channel.receive() => requests.send(request?).await.map_err(io::Error::other)?,
        }
    }
}
