//! A socket in one network namespace whose traffic continues from another. Each flow has threads of its own.

use std::{
    collections::VecDeque,
    io::{self, IoSliceMut},
    net::{Ipv4Addr, Shutdown, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket},
    os::fd::{AsRawFd, OwnedFd},
    sync::{Arc, Mutex, PoisonError, Weak},
    thread::{self, JoinHandle},
    time::Duration,
};

use control_model::goal::Protocol;
use nix::sys::socket::{
    self, AddressFamily, Backlog, ControlMessageOwned, MsgFlags, SockFlag, SockType, SockaddrIn,
    setsockopt, sockopt,
};

use crate::{error::LabError, process};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// A further flow replaces the least recent one.
const MAX_UDP_FLOWS: usize = 128;
const MAX_DATAGRAM_BYTES: usize = 65_535;
/// The pause after an error such as a lack of file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) netns: String,
    /// `None` stands for the address that the client has called.
    pub(super) address: Option<SocketAddr>,
}

type Targets = Mutex<Vec<Target>>;

/// Frees its port when it is dropped. Open TCP connections go on.
pub(super) struct Relay {
    pub(super) address: SocketAddr,
    targets: Arc<Targets>,
    socket: OwnedFd,
    server: Option<JoinHandle<()>>,
}

impl Relay {
    pub(super) fn bind(
        netns: &str,
        protocol: Protocol,
        address: SocketAddrV4,
    ) -> Result<Self, LabError> {
        let start = || -> io::Result<Self> {
            let socket = transparent(protocol)?;
            // For TCP this only ignores connections in TIME-WAIT. For UDP it would share the port.
            setsockopt(&socket, sockopt::ReuseAddr, &(protocol == Protocol::Tcp))?;
            socket::bind(socket.as_raw_fd(), &SockaddrIn::from(address))?;
            let address =
                SocketAddrV4::from(socket::getsockname::<SockaddrIn>(socket.as_raw_fd())?);
            match protocol {
                Protocol::Tcp => socket::listen(&socket, Backlog::MAXCONN)?,
                Protocol::Udp => setsockopt(&socket, sockopt::Ipv4OrigDstAddr, &true)?,
            }
            let targets = Arc::default();
            let (served, weak) = (socket.try_clone()?, Arc::downgrade(&targets));
            let server = thread::Builder::new().spawn(move || match protocol {
                Protocol::Tcp => serve_tcp(&served.into(), &weak),
                Protocol::Udp => serve_udp(&Arc::new(served.into()), &weak),
            })?;
            Ok(Self {
                address: address.into(),
                targets,
                socket,
                server: Some(server),
            })
        };
        process::inside(netns, || {
            start().map_err(LabError::failed(format!("failed to listen on {address}")))
        })
    }

    /// TCP tries the targets in order, and UDP uses the first.
    pub(super) fn set_targets(&self, targets: Vec<Target>) {
        *self.targets.lock().unwrap_or_else(PoisonError::into_inner) = targets;
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.targets = Arc::default();
        stop(&self.socket, self.server.take());
    }
}

/// Wakes the thread that reads from `socket`, and waits for its end.
fn stop(socket: &impl AsRawFd, reader: Option<JoinHandle<()>>) {
    // On an unconnected UDP socket the call fails, and still wakes the reader.
    let _ = socket::shutdown(socket.as_raw_fd(), socket::Shutdown::Both);
    drop(reader.map(JoinHandle::join));
}

/// A socket that may receive for, and send from, the addresses of other machines (`IP_TRANSPARENT` in ip(7)).
fn transparent(protocol: Protocol) -> io::Result<OwnedFd> {
    let kind = match protocol {
        Protocol::Tcp => SockType::Stream,
        Protocol::Udp => SockType::Datagram,
    };
    let socket = socket::socket(AddressFamily::Inet, kind, SockFlag::SOCK_CLOEXEC, None)?;
    setsockopt(&socket, sockopt::IpTransparent, &true)?;
    Ok(socket)
}

/// `None` once the relay is dropped.
fn current(targets: &Weak<Targets>) -> Option<Vec<Target>> {
    Some(targets.upgrade()?.lock().ok()?.clone())
}

fn serve_tcp(listener: &TcpListener, targets: &Weak<Targets>) {
    for client in listener.incoming() {
        let Some(targets) = current(targets) else {
            return;
        };
        let serve = |client| {
            thread::Builder::new().spawn(move || {
                if carry(&client, &targets).is_err() {
                    // A reset, so that the client does not take the failure for the end of the data.
                    let linger = nix::libc::linger {
                        l_onoff: 1,
                        l_linger: 0,
                    };
                    let _ = setsockopt(&client, sockopt::Linger, &linger);
                }
            })
        };
        if let Err(error) = client.and_then(serve) {
            tracing::warn!(%error, "the lab's gateway failed to accept a connection");
            thread::sleep(RETRY_DELAY);
        }
    }
}

fn carry(client: &TcpStream, targets: &[Target]) -> io::Result<()> {
    let called = client.local_addr()?;
    let server = targets.iter().find_map(|target| {
        process::enter(&target.netns).ok()?;
        TcpStream::connect_timeout(&target.address.unwrap_or(called), CONNECT_TIMEOUT).ok()
    });
    let server = &server.ok_or(io::ErrorKind::ConnectionRefused)?;
    for stream in [client, server] {
        stream.set_nodelay(true)?;
        setsockopt(stream, sockopt::KeepAlive, &true)?;
    }
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        let copied = io::copy(&mut from, &mut to);
        // An error ends the other direction too.
        let _ = to.shutdown(if copied.is_ok() {
            Shutdown::Write
        } else {
            Shutdown::Read
        });
        copied.map(drop)
    };
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, || copy(client, server))?;
        copy(server, client)
    })
}

#[derive(PartialEq, Eq)]
struct FlowKey {
    client: SocketAddrV4,
    called: SocketAddrV4,
    target: Target,
}

struct UdpFlow {
    key: FlowKey,
    server: Arc<UdpSocket>,
    replies: Option<JoinHandle<()>>,
}

fn serve_udp(listener: &Arc<UdpSocket>, targets: &Weak<Targets>) {
    let mut flows = VecDeque::<UdpFlow>::new();
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let received = receive(listener, &mut buffer);
        let Some(targets) = current(targets) else {
            return;
        };
        let Some(((length, client, called), target)) = received.zip(targets.into_iter().next())
        else {
            continue;
        };
        let key = FlowKey {
            client,
            called,
            target,
        };
        flows.retain(|flow| flow.replies.as_ref().is_some_and(|it| !it.is_finished()));
        let known = flows.iter().position(|flow| flow.key == key);
        let flow = known.and_then(|at| flows.remove(at));
        // A failure counts as the datagram's loss.
        if let Some(flow) = flow.or_else(|| UdpFlow::open(key, listener).ok()) {
            let _ = flow.server.send(&buffer[..length]);
            flows.push_front(flow);
            flows.truncate(MAX_UDP_FLOWS);
        }
    }
}

/// A datagram's length, source and original destination.
fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> Option<(usize, SocketAddrV4, SocketAddrV4)> {
    let (mut data, mut control) = (
        [IoSliceMut::new(buffer)],
        nix::cmsg_space!(nix::libc::sockaddr_in),
    );
    let message = socket::recvmsg::<SockaddrIn>(
        socket.as_raw_fd(),
        &mut data,
        Some(&mut control),
        MsgFlags::empty(),
    )
    .ok()?;
    let ControlMessageOwned::Ipv4OrigDstAddr(called) = message.cmsgs().ok()?.next()? else {
        return None;
    };
    Some((
        message.bytes,
        message.address?.into(),
        SockaddrIn::from(called).into(),
    ))
}

impl UdpFlow {
    fn open(key: FlowKey, listener: &Arc<UdpSocket>) -> io::Result<Self> {
        let bound = process::inside(&key.target.netns, || {
            Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))
        });
        let server = Arc::new(bound.map_err(io::Error::other)??);
        server.connect(key.target.address.unwrap_or(key.called.into()))?;
        server.set_read_timeout(Some(UDP_IDLE_TIMEOUT))?;
        // Replies must come from the address that was called.
        let mut source = listener.clone();
        if listener.local_addr()? != key.called.into() {
            let socket = transparent(Protocol::Udp)?;
            setsockopt(&socket, sockopt::ReuseAddr, &true)?;
            socket::bind(socket.as_raw_fd(), &SockaddrIn::from(key.called))?;
            source = Arc::new(socket.into());
        }
        let (from, client) = (server.clone(), key.client);
        let replies = thread::Builder::new().spawn(move || {
            let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
            // Unlike `recv`, this tells a shutdown from an empty datagram.
            while let Ok((length, Some(_))) =
                socket::recvfrom::<SockaddrIn>(from.as_raw_fd(), &mut buffer)
            {
                let _ = source.send_to(&buffer[..length], client);
            }
        })?;
        Ok(Self {
            key,
            server,
            replies: Some(replies),
        })
    }
}

impl Drop for UdpFlow {
    fn drop(&mut self) {
        stop(&self.server, self.replies.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{gateway::loopback, process::OWN_NETNS};

    #[test]
    #[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
    fn a_udp_client_follows_the_target_and_a_dropped_relay_frees_its_port() {
        let [client, first, second] = [(); 3].map(|()| {
            let socket = UdpSocket::bind(loopback(0)).unwrap();
            socket.set_read_timeout(Some(CONNECT_TIMEOUT)).unwrap();
            socket
        });
        let relay = Relay::bind(OWN_NETNS, Protocol::Udp, loopback(0)).unwrap();
        let address = relay.address;
        client.connect(address).unwrap();
        for (server, payload) in [(first, &b"ping"[..]), (second, b"")] {
            relay.set_targets(vec![Target {
                netns: OWN_NETNS.to_owned(),
                address: server.local_addr().ok(),
            }]);
            client.send(payload).unwrap();
            let (_, from) = server.recv_from(&mut [0; 8]).unwrap();
            server.send_to(payload, from).unwrap();
            assert_eq!(client.recv(&mut [0; 8]).unwrap(), payload.len());
        }
        drop(relay);
        // A child that another test is starting holds the socket until its exec.
        let start = std::time::Instant::now();
        while UdpSocket::bind(address).is_err() {
            assert!(start.elapsed() < CONNECT_TIMEOUT);
        }
    }
}
