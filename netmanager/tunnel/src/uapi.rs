//! The tunnel's UAPI server: the WireGuard configuration protocol on a unix socket.
//!
//! The socket speaks what `wg(8)` and the `wireguard-control` crate speak
//! (<https://www.wireguard.com/xplatform/#configuration-protocol>), so that a kernel device and this one are
//! configured by one path. A changed peer keeps its sessions. No request holds a lock for longer than one peer
//! takes, so the workers go on meanwhile.
//!
//! The private key is the device's identity and cannot be changed through this socket.

use std::{
    collections::BTreeSet,
    fmt::{self, Write},
    io,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use gotatun::{
    device::uapi::command::{Request, Set, SetPeer, SetUnset},
    x25519::{PublicKey, StaticSecret},
};
use ip_network::IpNetwork;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    task::JoinSet,
};

use super::{device::Device, outbox::Outbox};

/// The standard socket directory of WireGuard tools.
const FOLDER: &str = "/var/run/wireguard";
/// Bytes of the longest request: 10,000 peers with 40 networks each are about 15 MB.
const MAX_REQUEST: u64 = 32 << 20;

/// The socket of the device `name`.
#[must_use]
pub fn socket_path(name: &str) -> PathBuf {
    Path::new(FOLDER).join(format!("{name}.sock"))
}

#[derive(Debug, thiserror::Error)]
pub enum UapiError {
    /// Another tunnel answers there, maybe of another network namespace: the folder is shared.
    #[error("another tunnel answers at {}: choose another device name", .0.display())]
    Taken(PathBuf),
    /// The file system refused.
    #[error("failed to open {}", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Removes its socket on drop.
pub(super) struct UapiListener {
    listener: UnixListener,
    path: PathBuf,
}

impl UapiListener {
    /// Binds the socket of `name`; one that a dead process left is replaced.
    pub(super) async fn open(name: &str) -> Result<Self, UapiError> {
        let path = socket_path(name);
        if UnixStream::connect(&path).await.is_ok() {
            return Err(UapiError::Taken(path));
        }
        let bind = || {
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o755)
                .create(FOLDER)?;
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            let listener = UnixListener::bind(&path)?;
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
            Ok(listener)
        };
        match bind() {
            Ok(listener) => Ok(Self { listener, path }),
            Err(source) => Err(UapiError::Io { path, source }),
        }
    }

    /// Serves until it is dropped.
    pub(super) async fn serve(&self, device: &Arc<Device>) {
        let mut sessions = JoinSet::new();
        loop {
            let stream = match self.listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection on the tunnel's control socket");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            while sessions.try_join_next().is_some() {}
            let device = Arc::clone(device);
            sessions.spawn(async move {
                if let Err(error) = session(stream, &device).await {
                    tracing::debug!(%error, "a session on the tunnel's control socket ended");
                }
            });
        }
    }
}

impl Drop for UapiListener {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Answers the requests of one client: each ends with an empty line, as does each answer.
async fn session(stream: UnixStream, device: &Device) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut lines = BufReader::new(read.take(MAX_REQUEST)).lines();
    let mut request = String::new();
    while let Some(line) = lines.next_line().await? {
        if !line.is_empty() {
            request.push_str(&line);
            request.push('\n');
            continue;
        }
        if request.is_empty() {
            continue;
        }
        let answer = answer(&request, device);
        write.write_all(format!("{answer}\n").as_bytes()).await?;
        request.clear();
    }
    Ok(())
}

/// The answer to one request; its last line is `errno=`.
fn answer(request: &str, device: &Device) -> String {
    let mut answer = String::new();
    let result = match request.parse() {
        Ok(Request::Set(set)) => change(device, set),
        Ok(Request::Get(_)) => describe(device, &mut answer).map_err(|_| libc::EIO),
        Err(error) => {
            tracing::warn!(%error, "refused a malformed WireGuard UAPI request");
            Err(libc::EINVAL)
        }
    };
    answer + &format!("errno={}\n", result.err().unwrap_or(0))
}

/// A key as the protocol writes it.
struct Hex([u8; 32]);

impl fmt::Display for Hex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (halves, _) = self.0.as_chunks();
        let mut halves = halves.iter().map(|half| u128::from_be_bytes(*half));
        halves.try_for_each(|half| write!(f, "{half:032x}"))
    }
}

fn describe(device: &Device, out: &mut String) -> fmt::Result {
    writeln!(
        out,
        "private_key={}",
        Hex(device.identity.secret.to_bytes())
    )?;
    if let Some(listener) = device.listener() {
        writeln!(out, "listen_port={}", listener.port)?;
    }
    if let Some(mark) = device.mark() {
        writeln!(out, "fwmark={mark}")?;
    }
    let entries = device.peers().entries().clone();
    for (key, entry) in entries {
        let status = entry.peer.lock().status();
        writeln!(out, "public_key={}", Hex(key))?;
        if let Some(key) = status.preshared_key {
            writeln!(out, "preshared_key={}", Hex(key))?;
        }
        if let Some(endpoint) = status.endpoint {
            writeln!(out, "endpoint={endpoint}")?;
        }
        if let Some(seconds) = status.keepalive_s {
            writeln!(out, "persistent_keepalive_interval={seconds}")?;
        }
        let since_epoch = |age| SystemTime::UNIX_EPOCH.elapsed().ok()?.checked_sub(age);
        if let Some(time) = status.handshake_age.and_then(since_epoch) {
            writeln!(out, "last_handshake_time_sec={}", time.as_secs())?;
            writeln!(out, "last_handshake_time_nsec={}", time.subsec_nanos())?;
        }
        writeln!(out, "rx_bytes={}", status.rx_bytes)?;
        writeln!(out, "tx_bytes={}", status.tx_bytes)?;
        for network in entry.allowed {
            writeln!(out, "allowed_ip={network}")?;
        }
    }
    Ok(())
}

/// Makes one change; peers that it does not remove keep their sessions. The error is an errno.
fn change(device: &Device, set: Set) -> Result<(), i32> {
    if let Some(key) = &set.private_key
        && PublicKey::from(&StaticSecret::from(key.0)) != device.identity.public
    {
        tracing::warn!("refused to change the private key of a running tunnel");
        return Err(libc::EPERM);
    }
    if let Some(port) = set.listen_port {
        listen(device, port)?;
    }
    if let Some(mark) = set.fwmark {
        let mark = match mark {
            SetUnset::Set(mark) => mark.get(),
            SetUnset::Unset => 0,
        };
        device.set_mark(mark).map_err(|_| libc::EIO)?;
    }
    if set.replace_peers {
        let mut others: BTreeSet<_> = device.peers().entries().keys().copied().collect();
        for named in &set.peers {
            others.remove(&named.peer.public_key.0);
        }
        others.iter().for_each(|key| device.peers_mut().remove(key));
    }
    for mut peer in set.peers {
        peer.replace_allowed_ips |= set.replace_peers;
        put(device, peer);
    }
    Ok(())
}

/// Makes, changes or removes one peer.
fn put(device: &Device, set: SetPeer) {
    let key = set.peer.public_key.0;
    if set.remove {
        return device.peers_mut().remove(&key);
    }
    let known = device.peers().get(&key);
    let Some(peer) = known.or_else(|| (!set.update_only).then(|| device.identity.new_peer(key)))
    else {
        return;
    };
    let mut outbox = Outbox::default();
    let mut state = peer.lock();
    match set.peer.preshared_key {
        Some(SetUnset::Set(key)) => state.set_preshared_key(Some(key.0)),
        Some(SetUnset::Unset) => state.set_preshared_key(None),
        None => {}
    }
    if let Some(endpoint) = set.peer.endpoint {
        state.set_endpoint(endpoint, &mut outbox);
    }
    if let Some(seconds) = set.peer.persistent_keepalive_interval {
        state.set_keepalive(seconds);
        state.tick(&mut outbox);
    }
    drop(state);

    // One guard, so that no packet meets the table between the old and the new networks.
    let mut table = device.peers_mut();
    table.insert(key, peer);
    if set.replace_allowed_ips {
        table.clear_allowed(&key);
    }
    for network in set.peer.allowed_ip {
        let network = IpNetwork::new_truncate(network.ip(), network.prefix());
        table.allow(&key, network.expect("the parser checked the prefix length"));
    }
    drop(table);
    device.send(&mut outbox);
}

/// Moves the tunnel to another port; if that is taken it stays where it was.
fn listen(device: &Device, port: u16) -> Result<(), i32> {
    let old = device.listener().map(|listener| listener.port);
    if old == Some(port) {
        return Ok(());
    }
    if let Err(error) = device.listen(port) {
        tracing::warn!(port, %error, "failed to listen on the new port: the tunnel keeps its current one");
        return Err(libc::EADDRINUSE);
    }
    tracing::info!(old, port, "the tunnel moved to another port");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;
    use crate::device::Identity;

    fn device() -> Device {
        let device = Device::new(Identity::new([9; 32]), 1420, 1);
        device.listen(0).unwrap();
        device
    }

    fn set(device: &Device, lines: &str) -> String {
        answer(&format!("set=1\n{}\n", lines.replace(' ', "\n")), device)
    }

    /// The answer to `get` after the key and the port, on one line.
    fn peers(device: &Device) -> String {
        let answer = answer("get=1\n", device);
        answer.lines().skip(2).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_change_touches_only_what_it_names() {
        let device = device();
        let [a, b] = [1, 2].map(|byte| format!("public_key={}", Hex([byte; 32])));
        let counters = "rx_bytes=0 tx_bytes=0";
        let steps = [
            (
                format!("{a} allowed_ip=10.0.0.9/24 {b} update_only=true"),
                format!("{a} {counters} allowed_ip=10.0.0.0/24"),
            ),
            (
                format!("{a} endpoint=127.128.0.1:9"),
                format!("{a} endpoint=127.128.0.1:9 {counters} allowed_ip=10.0.0.0/24"),
            ),
            (
                format!("{a} replace_allowed_ips=true allowed_ip=fd00::/96"),
                format!("{a} endpoint=127.128.0.1:9 {counters} allowed_ip=fd00::/96"),
            ),
            (
                format!("replace_peers=true {b} persistent_keepalive_interval=5"),
                format!("{b} persistent_keepalive_interval=5 {counters}"),
            ),
            (format!("{b} remove=true {a}"), format!("{a} {counters}")),
        ];
        for (change, expected) in steps {
            assert_eq!(set(&device, &change), "errno=0\n", "{change}");
            assert_eq!(peers(&device), format!("{expected} errno=0"), "{change}");
        }
    }

    #[test]
    fn another_key_a_taken_port_and_nonsense_are_refused() {
        let device = device();
        let before = answer("get=1\n", &device);
        let taken = UdpSocket::bind("0.0.0.0:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        for (change, errno) in [
            (format!("private_key={}", Hex([1; 32])), libc::EPERM),
            (format!("listen_port={port}"), libc::EADDRINUSE),
            ("listen_port=many".to_owned(), libc::EINVAL),
        ] {
            assert_eq!(set(&device, &change), format!("errno={errno}\n"));
        }
        assert_eq!(answer("get=1\n", &device), before);
    }
}
