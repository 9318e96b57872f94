//! Traffic that runs while a path changes: numbered pings, and a bulk transfer. Both carry [`MARKER`].

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt::RcvBufForce,
};
use weft_testkit::wait::slowed;
use weft_tests::{
    Netns,
    mesh::Pod,
    traffic::{self, MARKER},
    wait_for,
};

use super::mesh::DEADLINE;

/// Unanswered pings in flight. A machine that stalls then slows the sender, and no queue overflows.
const WINDOW: u64 = 16;
/// Time between pings while the window is full, as in an outage.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Time after the last ping in which an answer still counts.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(3);
const ECHO_REQUEST: [u8; 8] = [128, 0, 0, 0, 0, 0, 0, 0];
const CHUNK_BYTES: usize = 256 << 10;

#[derive(Default)]
struct Progress {
    is_stopped: AtomicBool,
    /// Pings sent, or bytes echoed.
    count: AtomicU64,
    /// One more than the highest number that was answered.
    answered: AtomicU64,
}

/// A thread that ends when this is dropped.
struct Worker<T> {
    progress: Arc<Progress>,
    thread: Option<JoinHandle<T>>,
}

impl<T: Send + 'static> Worker<T> {
    fn spawn(work: impl FnOnce(&Progress) -> T + Send + 'static) -> Self {
        let progress = Arc::<Progress>::default();
        let shared = progress.clone();
        Self {
            progress,
            thread: Some(thread::spawn(move || work(&shared))),
        }
    }

    fn end(&mut self) -> T {
        self.progress.is_stopped.store(true, Relaxed);
        self.thread.take().unwrap().join().unwrap()
    }
}

impl<T> Drop for Worker<T> {
    fn drop(&mut self) {
        self.progress.is_stopped.store(true, Relaxed);
    }
}

/// A stream of ICMP echoes. The worker returns the numbers that were never answered.
pub(crate) struct Pings(Worker<BTreeSet<u64>>);

impl Pings {
    pub(crate) fn start(from: &Netns, to: Ipv6Addr, interval: Duration) -> Self {
        from.sysctl("ipv4.ping_group_range", "0 2147483647")
            .unwrap();
        let (family, flags) = (AddressFamily::Inet6, SockFlag::SOCK_CLOEXEC);
        let open = || socket(family, SockType::Datagram, flags, SockProtocol::IcmpV6);
        let socket = UdpSocket::from(from.run(open).unwrap());
        setsockopt(&socket, RcvBufForce, &(4 << 20)).unwrap();
        socket.set_nonblocking(true).unwrap();
        Self(Worker::spawn(move |progress| {
            ping(&socket, (to, 0).into(), interval, progress)
        }))
    }

    pub(crate) fn sent(&self) -> u64 {
        self.0.progress.count.load(Relaxed)
    }

    /// Tells whether a ping was answered that came after the first `sent`.
    pub(crate) fn is_answered_after(&self, sent: u64) -> bool {
        self.0.progress.answered.load(Relaxed) > sent + 1
    }

    /// Waits for the answer to a ping that is sent after `more` further ones.
    #[track_caller]
    pub(crate) fn wait_answered(&self, more: u64) {
        let sent = self.sent() + more;
        wait_for("pings are answered", DEADLINE, || {
            self.is_answered_after(sent).then_some(())
        });
    }

    /// Stops, checks that every ping was answered, and returns their number.
    #[track_caller]
    pub(crate) fn end_without_loss(mut self) -> u64 {
        let (lost, sent) = (self.0.end(), self.sent());
        assert!(lost.is_empty(), "{} of {sent} lost: {lost:?}", lost.len());
        sent
    }
}

fn ping(
    socket: &UdpSocket,
    to: SocketAddr,
    interval: Duration,
    progress: &Progress,
) -> BTreeSet<u64> {
    let (mut unanswered, mut last_sent) = (BTreeSet::new(), Instant::now());
    loop {
        let mut answer = [0; 128];
        while let Ok(length) = socket.recv(&mut answer) {
            let number = u64::from_be_bytes(*answer[..length].last_chunk().unwrap());
            unanswered.remove(&number);
            progress.answered.fetch_max(number + 1, Relaxed);
        }
        let number = progress.count.load(Relaxed);
        if progress.is_stopped.load(Relaxed) {
            if unanswered.is_empty() || last_sent.elapsed() > slowed(STRAGGLER_TIMEOUT) {
                return unanswered;
            }
        } else if number < progress.answered.load(Relaxed) + WINDOW
            || last_sent.elapsed() > slowed(RETRY_INTERVAL)
        {
            let request = [&ECHO_REQUEST, MARKER.as_bytes(), &number.to_be_bytes()].concat();
            // A ping that the kernel refuses counts as lost.
            let _ = socket.send_to(&request, to);
            unanswered.insert(number);
            progress.count.store(number + 1, Relaxed);
            last_sent = Instant::now();
        }
        thread::sleep(interval);
    }
}

/// One TCP connection that is echoed as fast as it goes, with every byte compared.
pub(crate) struct Bulk {
    worker: Worker<io::Result<()>>,
    _pods: [Pod; 2],
}

impl Bulk {
    pub(crate) fn start(client: Pod, server: Pod, vip: IpAddr) -> Self {
        server.serve("bulk");
        let (mut stream, _) = traffic::call(&client.netns, vip).unwrap();
        stream.set_read_timeout(Some(slowed(DEADLINE))).unwrap();
        let chunk = MARKER.repeat(CHUNK_BYTES / MARKER.len());
        let worker = Worker::spawn(move |progress| {
            while !progress.is_stopped.load(Relaxed) {
                traffic::echo(&mut stream, chunk.as_bytes())?;
                progress.count.fetch_add(chunk.len() as u64, Relaxed);
            }
            Ok(())
        });
        Self {
            worker,
            _pods: [client, server],
        }
    }

    /// Waits until two more chunks have come back, or the connection has ended.
    #[track_caller]
    pub(crate) fn wait_progress(&self) {
        let bytes = || self.worker.progress.count.load(Relaxed);
        let wanted = bytes() + 2 * CHUNK_BYTES as u64;
        wait_for("the transfer goes on", DEADLINE, || {
            let has_ended = self.worker.thread.as_ref()?.is_finished();
            (has_ended || bytes() >= wanted).then_some(())
        });
    }

    /// Stops, and returns the bytes echoed or the error that ended the connection.
    pub(crate) fn end(mut self) -> Result<u64, ErrorKind> {
        self.worker.end().map_err(|error| error.kind())?;
        Ok(self.worker.progress.count.load(Relaxed))
    }
}
