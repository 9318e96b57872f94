//! A socket on the node that passes its traffic on, for the cases that NAT cannot serve: another address family, `::1`,
//! a server on the loopback, and a target outside the mesh. It also keeps other programs from binding its port.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, RandomState},
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6},
    ops::RangeInclusive,
    os::fd::{AsFd, AsRawFd},
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU16, Ordering},
    },
    time::{Duration, Instant},
};

use control_model::goal::{Protocol, publish::Reach};
use netmanager_api::table::{self, VISITOR_MARK};
use nix::{
    libc::in6_pktinfo,
    sys::socket::{
        AddressFamily, Backlog, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType,
        SockaddrIn6, bind, getsockname, listen, recvmsg, sendmsg, setsockopt, socket, sockopt,
    },
};
use rustix::{
    net::sockopt::{set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl},
    process::{Resource, getrlimit},
};
use tokio::{
    io::Interest,
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use self::pool::Pool;
use super::kernel::Task;

pub(crate) mod pool;

const CAPACITY: Capacity = Capacity {
    connections: 1_024,
    buffer_bytes: 8 << 10,
};
/// A further one replaces the least recent.
const MAX_UDP_CLIENTS: usize = 256;
/// The limit for relays that share their slots. A connection has 16 KiB of buffers.
const MAX_SLOTS: u64 = 2_048;
/// Longer than the 3 s after which Linux reports a neighbour as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The last target gets longer than a node holds a connection in a planned gap.
const LAST_CONNECT_TIMEOUT: Duration = Duration::from_secs(40);
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause after an error such as a lack of file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_DATAGRAM_BYTES: usize = 65_535;
/// Three probes fit into the 60 s after which some NATs forget a connection.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// An idle connection outlasts an outage of 90 s, and a dead peer holds the other leg for two minutes at most.
const KEEPALIVE_PROBES: u32 = 9;
/// The source ports that take answers from any port of their target. Linux gives none of them to other sockets by default.
pub(super) const OPEN_PORTS: RangeInclusive<u16> = 61_000..=65_535;

/// Turns a datagram that its target refused into an answer for the client; false if there is none.
pub(crate) type Refusal = fn(&mut [u8]) -> bool;
type Routes = watch::Receiver<Route>;

#[derive(Clone, Debug, Default)]
struct Route {
    targets: Vec<SocketAddr>,
    /// The clients that may reach them.
    reach: Reach,
    /// Takes the place of `targets`.
    pool: Option<Arc<Pool>>,
}

impl Route {
    /// The targets for a new flow, the best first.
    fn choose(&self, client: IpAddr) -> Vec<SocketAddr> {
        match &self.pool {
            Some(pool) => pool.choose(client, Instant::now()),
            None => self.targets.clone(),
        }
    }

    /// True if a UDP flow stays with this target.
    fn keeps(&self, target: SocketAddr) -> bool {
        match &self.pool {
            Some(pool) => pool.keeps(target, Instant::now()),
            None => self.targets.first() == Some(&target),
        }
    }
}

/// The limits of one relay for TCP.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity {
    /// Further ones wait.
    pub(crate) connections: usize,
    /// For each direction of a connection.
    pub(crate) buffer_bytes: usize,
}

/// One slot per connection or UDP client. At two descriptors each, they take at most a quarter of the process's.
pub(crate) fn slots() -> Arc<Semaphore> {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    Arc::new(Semaphore::new((descriptors / 8).min(MAX_SLOTS) as usize))
}

/// True for the addresses of a `sticky` VIP.
pub(super) fn is_sticky(targets: &[SocketAddr]) -> bool {
    let mut addresses = targets.iter().map(SocketAddr::ip);
    addresses.any(|it| matches!(it, IpAddr::V6(address) if table::is_sticky(address)))
}

/// Tells a `sticky` VIP which visitor a socket stands for.
fn mark(socket: &impl AsFd, targets: &[SocketAddr], visitor: IpAddr) -> io::Result<()> {
    /// Leaves out the bits by which Cilium and kube-proxy route and filter.
    const VISITOR_BITS: u32 = 0x30ff;
    if is_sticky(targets) {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(visitor);
        match setsockopt(
            socket,
            sockopt::Mark,
            &(VISITOR_MARK | hash as u32 & VISITOR_BITS),
        ) {
            // Without the privilege, all visitors count as one.
            Ok(()) | Err(nix::Error::EPERM) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// The peers' own keepalives end at the relay, so each leg needs its own. An accepted socket inherits them.
fn keep_alive(socket: &impl AsFd) -> io::Result<()> {
    set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    set_tcp_keepintvl(socket, KEEPALIVE_INTERVAL)?;
    set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    Ok(set_socket_keepalive(socket, true)?)
}

fn tcp_socket(target: SocketAddr) -> io::Result<TcpSocket> {
    match target {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    }
}

#[derive(Debug)]
pub(crate) struct Relay {
    pub(crate) port: u16,
    pub(super) address: SocketAddrV6,
    route: watch::Sender<Route>,
    _task: Task,
}

impl Relay {
    /// Binds an address that need not exist yet. `::` stands for all addresses of both families.
    pub(super) fn bind(
        protocol: Protocol,
        address: SocketAddrV6,
        refusal: Refusal,
        slots: Arc<Semaphore>,
    ) -> io::Result<Self> {
        Self::bind_with(protocol, address, refusal, (slots, CAPACITY))
    }

    pub(crate) fn bind_with(
        protocol: Protocol,
        address: SocketAddrV6,
        refusal: Refusal,
        (slots, capacity): (Arc<Semaphore>, Capacity),
    ) -> io::Result<Self> {
        let kind = match protocol {
            Protocol::Tcp => SockType::Stream,
            Protocol::Udp => SockType::Datagram,
        };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Inet6, kind, flags, None)?;
        setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
        // For TCP this only ignores connections in TIME-WAIT. For UDP it would share the port.
        setsockopt(&socket, sockopt::ReuseAddr, &(protocol == Protocol::Tcp))?;
        bind(socket.as_raw_fd(), &SockaddrIn6::from(address))?;
        let port = getsockname::<SockaddrIn6>(socket.as_raw_fd())?.port();
        let (route, current) = watch::channel(Route::default());
        let task = match protocol {
            Protocol::Tcp => {
                keep_alive(&socket)?;
                listen(&socket, Backlog::MAXCONN)?;
                Task::spawn(serve_tcp(
                    TcpListener::from_std(socket.into())?,
                    current,
                    (slots, capacity),
                ))
            }
            Protocol::Udp => {
                setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
                let socket = Arc::new(UdpSocket::from_std(socket.into())?);
                Task::spawn(serve_udp(socket, current, refusal, slots))
            }
        };
        Ok(Self {
            port,
            address,
            route,
            _task: task,
        })
    }

    /// TCP tries the targets in order, and UDP uses the first.
    pub(super) fn set_targets(&self, targets: Vec<SocketAddr>) {
        self.set_route(targets, Reach::default());
    }

    /// Sets the targets, and serves only the clients that `reach` admits.
    pub(super) fn set_route(&self, targets: Vec<SocketAddr>, reach: Reach) {
        let pool = None;
        self.route.send_replace(Route {
            targets,
            reach,
            pool,
        });
    }

    /// Lets a pool choose the targets, and tells it how they answer.
    pub(crate) fn set_pool(&self, pool: Arc<Pool>) {
        self.route.send_modify(|it| it.pool = Some(pool));
    }
}

async fn serve_tcp(
    listener: TcpListener,
    route: Routes,
    (slots, capacity): (Arc<Semaphore>, Capacity),
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < capacity.connections => match accepted {
                Ok((client, from)) if !route.borrow().reach.admits(from.ip()) => reset(&client),
                Ok((client, from)) => match slots.clone().try_acquire_owned() {
                    Ok(slot) => _ = connections.spawn(connect((client, from.ip()), route.borrow().clone(), capacity.buffer_bytes, slot)),
                    Err(_) => reset(&client),
                },
                Err(_) => sleep(RETRY_DELAY).await,
            },
        }
    }
}

async fn connect(
    (mut client, from): (TcpStream, IpAddr),
    route: Route,
    buffer_bytes: usize,
    _slot: OwnedSemaphorePermit,
) {
    let (targets, pool) = (route.choose(from), route.pool.as_deref());
    for &target in &targets {
        let mut connecting = pin!(async {
            let socket = tcp_socket(target)?;
            mark(&socket, &route.targets, from)?;
            keep_alive(&socket)?;
            socket.connect(target).await
        });
        let first = timeout(CONNECT_TIMEOUT, &mut connecting).await;
        let is_pending = first.is_err();
        let mut connected = first.unwrap_or_else(|it| Err(it.into()));
        if let (Some(pool), Err(error)) = (pool, &connected) {
            pool.note_failure(target, error, Instant::now());
        }
        if is_pending && targets.last() == Some(&target) {
            connected = timeout(LAST_CONNECT_TIMEOUT, connecting)
                .await
                .unwrap_or(connected);
        }
        if let Ok(mut server) = connected {
            let _open = pool.map(|it| it.note_connection(target));
            let _ = client.set_nodelay(true).and(server.set_nodelay(true));
            if tokio::io::copy_bidirectional_with_sizes(
                &mut client,
                &mut server,
                buffer_bytes,
                buffer_bytes,
            )
            .await
            .is_ok()
            {
                return;
            }
            reset(&server);
            break;
        }
    }
    reset(&client);
}

/// Makes the close a reset, so that the client does not take a failure for the end of the data.
fn reset(client: &TcpStream) {
    let linger = nix::libc::linger {
        l_onoff: 1,
        l_linger: 0,
    };
    let _ = setsockopt(client, sockopt::Linger, &linger);
}

/// A UDP client and the local address that it sent to, which must be the source of its answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    remote: SocketAddrV6,
    local: [u8; 16],
}

impl Client {
    fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(Self, usize)> {
        let (mut data, mut control) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(in6_pktinfo));
        let (fd, flags) = (socket.as_raw_fd(), MsgFlags::empty());
        let message = recvmsg::<SockaddrIn6>(fd, &mut data, Some(&mut control), flags)?;
        let local = message.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::Ipv6PacketInfo(info) => Some(info.ipi6_addr.s6_addr),
            _ => None,
        });
        let (remote, local) = message
            .address
            .zip(local)
            .ok_or(io::ErrorKind::InvalidData)?;
        let remote = remote.into();
        Ok((Self { remote, local }, message.bytes))
    }

    fn send(self, socket: &UdpSocket, datagram: &[u8]) {
        let info = in6_pktinfo {
            ipi6_addr: nix::libc::in6_addr {
                s6_addr: self.local,
            },
            ipi6_ifindex: 0,
        };
        let (data, control) = (
            [IoSlice::new(datagram)],
            [ControlMessage::Ipv6PacketInfo(&info)],
        );
        let to = SockaddrIn6::from(self.remote);
        // A datagram may be lost.
        let _ = sendmsg(
            socket.as_raw_fd(),
            &data,
            &control,
            MsgFlags::empty(),
            Some(&to),
        );
    }
}

/// True for the data, acknowledgements, errors and options of TFTP (RFC 1350, RFC 2347).
fn is_tftp_transfer(datagram: &[u8]) -> bool {
    matches!(datagram, [0, 3..=6, ..])
}

/// Binds one of the [`OPEN_PORTS`], or any other if they are scarce.
async fn bind_open(any: IpAddr) -> io::Result<UdpSocket> {
    const TRIES: u8 = 16;
    let random = RandomState::new();
    for attempt in 0..TRIES {
        let offset = random.hash_one(attempt) % OPEN_PORTS.len() as u64;
        if let Ok(socket) = UdpSocket::bind((any, OPEN_PORTS.start() + offset as u16)).await {
            return Ok(socket);
        }
    }
    UdpSocket::bind((any, 0)).await
}

/// One client's socket towards the target.
struct Upstream {
    target: SocketAddr,
    /// The port on which the target continues a TFTP transfer. The client cannot name it, because it sees only the relay's.
    transfer_port: Arc<AtomicU16>,
    /// The task owns it, so that it closes when the client is idle.
    socket: Weak<UdpSocket>,
    used: Instant,
    answers: Task,
}

impl Upstream {
    async fn open(
        route: Route,
        client: Client,
        front: Arc<UdpSocket>,
        slots: Arc<Semaphore>,
    ) -> io::Result<Self> {
        let slot = slots.try_acquire_owned().map_err(io::Error::other)?;
        let from = IpAddr::from(*client.remote.ip());
        let target = route.choose(from).first().copied();
        let target = target.ok_or(io::ErrorKind::NotFound)?;
        let any = match target {
            SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        };
        let back = Arc::new(if let Some(pool) = &route.pool {
            pool.await_answer(target, Instant::now());
            bind_open(any).await?
        } else {
            let back = UdpSocket::bind((any, 0)).await?;
            mark(&back, &route.targets, from)?;
            back.connect(target).await?;
            back
        });
        let (socket, transfer_port) = (
            Arc::downgrade(&back),
            Arc::new(AtomicU16::new(target.port())),
        );
        let port = transfer_port.clone();
        let answers = Task::spawn(async move {
            let _slot = slot;
            while let Ok(Ok(())) = timeout(UDP_IDLE_TIMEOUT, back.readable()).await {
                // Idle clients hold no buffer.
                let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
                if let Ok((length, source)) = back.try_recv_from(&mut buffer)
                    && (route.pool.is_none() || source.ip() == target.ip())
                {
                    if let Some(pool) = &route.pool {
                        pool.note_answer(target);
                        if is_tftp_transfer(&buffer[..length]) {
                            port.store(source.port(), Ordering::Relaxed);
                        }
                    }
                    client.send(&front, &buffer[..length]);
                }
                tokio::task::yield_now().await;
            }
        });
        Ok(Self {
            target,
            transfer_port,
            socket,
            used: Instant::now(),
            answers,
        })
    }

    fn destination(&self, datagram: &[u8]) -> SocketAddr {
        let mut destination = self.target;
        if is_tftp_transfer(datagram) {
            destination.set_port(self.transfer_port.load(Ordering::Relaxed));
        }
        destination
    }
}

async fn serve_udp(socket: Arc<UdpSocket>, route: Routes, refusal: Refusal, slots: Arc<Semaphore>) {
    let mut upstreams = BTreeMap::<Client, Upstream>::new();
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let receive = || Client::receive(&socket, &mut buffer);
        let Ok((client, length)) = socket.async_io(Interest::READABLE, receive).await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        if !route.borrow().reach.admits((*client.remote.ip()).into()) {
            continue;
        }
        upstreams.retain(|_, it| !it.answers.is_finished());
        let known = upstreams.remove(&client);
        let upstream = match known.filter(|it| route.borrow().keeps(it.target)) {
            Some(upstream) => Ok(upstream),
            None => {
                if (upstreams.len() >= MAX_UDP_CLIENTS || slots.available_permits() == 0)
                    && let Some((&oldest, _)) = upstreams.iter().min_by_key(|(_, it)| it.used)
                {
                    upstreams.remove(&oldest);
                    // Its task frees the slot when it next runs.
                    tokio::task::yield_now().await;
                }
                let route = route.borrow().clone();
                Upstream::open(route, client, socket.clone(), slots.clone()).await
            }
        };
        let Ok(mut upstream) = upstream else {
            continue;
        };
        let Some(back) = upstream.socket.upgrade() else {
            continue;
        };
        let datagram = &mut buffer[..length];
        let _ = back.send_to(datagram, upstream.destination(datagram)).await;
        // The loopback refuses before `send_to` returns.
        if back.take_error().is_ok_and(|error| error.is_some()) && refusal(datagram) {
            client.send(&socket, datagram);
        }
        upstream.used = Instant::now();
        upstreams.insert(client, upstream);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn both_legs_of_a_connection_send_keepalives_within_a_minute() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = SocketAddrV6::new(Ipv4Addr::LOCALHOST.to_ipv6_mapped(), 0, 0, 0);
        let relay = Relay::bind(Protocol::Tcp, address, |_| false, slots()).unwrap();
        relay.set_targets(vec![server.local_addr().unwrap()]);
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, relay.port))
            .await
            .unwrap();
        let _served = server.accept().await.unwrap();
        let peers = [client.local_addr(), server.local_addr()].map(|it| it.unwrap().port());
        let tables = ["tcp", "tcp6"]
            .map(|it| std::fs::read_to_string(format!("/proc/thread-self/net/{it}")).unwrap());
        let tables = tables.concat();
        for peer in peers {
            // The peer's address, the state, and the timer: its kind and its hundredths of a second.
            let mut rows = tables
                .lines()
                .map(|it| Vec::from_iter(it.split_whitespace()));
            let row =
                rows.find(|it| it[2].ends_with(&format!("0100007F:{peer:04X}")) && it[3] == "01");
            let left = row.unwrap()[5].strip_prefix("02:").unwrap();
            assert!(u32::from_str_radix(left, 16).unwrap() <= 3_000, "{left}");
        }
    }

    #[tokio::test]
    async fn relays_that_share_their_slots_refuse_a_connection_beyond_them() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let slots = Arc::new(Semaphore::new(1));
        let relays = [(); 2].map(|()| {
            let address = SocketAddrV6::new(Ipv4Addr::LOCALHOST.to_ipv6_mapped(), 0, 0, 0);
            let relay = Relay::bind(Protocol::Tcp, address, |_| false, slots.clone()).unwrap();
            relay.set_targets(vec![server.local_addr().unwrap()]);
            relay
        });
        let call = |relay: &Relay| TcpStream::connect((Ipv4Addr::LOCALHOST, relay.port));
        let _first = call(&relays[0]).await.unwrap();
        let _served = server.accept().await.unwrap();
        let second = async { call(&relays[1]).await?.read_u8().await };
        let ended = timeout(Duration::from_secs(60), second).await.unwrap();
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn a_relay_passes_on_nothing_from_outside_its_source_ranges() {
        let tcp_server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let udp_server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let relay = |protocol, target: io::Result<SocketAddr>| {
            let address = SocketAddrV6::new(Ipv4Addr::LOCALHOST.to_ipv6_mapped(), 0, 0, 0);
            let relay = Relay::bind(protocol, address, |_| false, slots()).unwrap();
            let reach = Reach {
                source_ranges: ["127.0.0.2/32".parse().unwrap()].into(),
                ..Reach::default()
            };
            relay.set_route(vec![target.unwrap()], reach);
            relay
        };
        let tcp = relay(Protocol::Tcp, tcp_server.local_addr());
        let stranger = async {
            TcpStream::connect((Ipv4Addr::LOCALHOST, tcp.port))
                .await?
                .read_u8()
                .await
        };
        tokio::select! {
            ended = stranger => assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::ConnectionReset),
            _ = tcp_server.accept() => panic!("the stranger reached the server"),
        }

        let udp = relay(Protocol::Udp, udp_server.local_addr());
        for host in [1, 2] {
            let client = UdpSocket::bind((Ipv4Addr::new(127, 0, 0, host), 0))
                .await
                .unwrap();
            client
                .send_to(&[host], (Ipv4Addr::LOCALHOST, udp.port))
                .await
                .unwrap();
        }
        let mut first = [0];
        timeout(Duration::from_secs(60), udp_server.recv(&mut first))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(first, [2]);
    }
}
