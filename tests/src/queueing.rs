//! Servers that wait rather than compute, and callers that do not wait for each other: the traffic of an overload.

use std::{
    io,
    net::{Ipv6Addr, SocketAddr, TcpListener},
    sync::{Arc, Mutex, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    runtime::{Builder, Runtime},
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use weft_history::random::Random;

use crate::{Netns, netns::NetnsError, wait_for};

/// A call fails after this time.
pub const TIMEOUT: Duration = Duration::from_secs(2);
/// A server drops the calls that would wait longer, so that it recovers soon.
const MAX_QUEUE: Duration = Duration::from_secs(3);
const REQUEST: &[u8] = b"GET / HTTP/1.0\r\n\r\n";
const RESPONSE: &[u8] = b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n";

fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// An HTTP server that takes one call at a time. It ends when it is dropped.
#[derive(Debug)]
pub struct QueueServer {
    queue: Arc<Mutex<Queue>>,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Queue {
    time: Duration,
    free: Instant,
    calls: u64,
}

impl QueueServer {
    /// Each call takes `time` in turn, and then `delay` beside the others.
    ///
    /// # Errors
    /// When the port is taken.
    pub fn start(netns: &Netns, port: u16, time: Duration, delay: Duration) -> io::Result<Self> {
        let listener = netns.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)))?;
        listener.set_nonblocking(true)?;
        let (runtime, stop, free) = (runtime()?, CancellationToken::new(), Instant::now());
        let listener = runtime.block_on(async { tokio::net::TcpListener::from_std(listener) })?;
        let queue = Arc::new(Mutex::new(Queue {
            time,
            free,
            calls: 0,
        }));
        let shared = queue.clone();
        let serve = stop.clone().run_until_cancelled_owned(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(respond(stream, shared.clone(), delay));
            }
        });
        let thread = Some(thread::spawn(move || _ = runtime.block_on(serve)));
        Ok(Self {
            queue,
            stop,
            thread,
        })
    }

    /// [`Duration::MAX`] makes it hang.
    pub fn set_time(&self, time: Duration) {
        self.queue
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .time = time;
    }

    /// The requests since this was last asked.
    #[must_use]
    pub fn take_calls(&self) -> u64 {
        std::mem::take(
            &mut self
                .queue
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .calls,
        )
    }
}

impl Drop for QueueServer {
    fn drop(&mut self) {
        self.stop.cancel();
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

async fn respond(
    mut stream: TcpStream,
    queue: Arc<Mutex<Queue>>,
    delay: Duration,
) -> io::Result<()> {
    let mut request = [0; 1_024];
    if stream.read(&mut request).await? == 0 {
        return Ok(());
    }
    let done = {
        let (mut queue, now) = (
            queue.lock().unwrap_or_else(PoisonError::into_inner),
            Instant::now(),
        );
        queue.calls += 1;
        let done = queue.free.max(now).checked_add(queue.time);
        done.filter(|it| *it < now + MAX_QUEUE)
            .inspect(|it| queue.free = *it)
    };
    match done {
        Some(done) => {
            sleep_until(done + delay).await;
            stream.write_all(RESPONSE).await
        }
        None => stream.read(&mut request).await.map(drop),
    }
}

/// Each call's start within its run, and its time; [`TIMEOUT`] if it failed.
#[derive(Debug)]
pub struct Calls(Vec<(Duration, Duration)>);

impl Calls {
    #[must_use]
    pub fn since(mut self, start: Duration) -> Self {
        self.0.retain(|it| it.0 >= start);
        self
    }

    #[must_use]
    pub fn failed_share(&self) -> f64 {
        self.0.iter().filter(|it| it.1 == TIMEOUT).count() as f64 / self.0.len() as f64
    }

    #[must_use]
    pub fn p99(&self) -> Duration {
        let mut times: Vec<_> = self.0.iter().map(|it| it.1).collect();
        times.sort_unstable();
        times
            .get(times.len() * 99 / 100)
            .copied()
            .unwrap_or(TIMEOUT)
    }
}

async fn once(to: SocketAddr) -> Duration {
    let (start, mut response) = (Instant::now(), [0; 12]);
    let call = async {
        let mut stream = TcpStream::connect(to).await?;
        stream.write_all(REQUEST).await?;
        stream.read_exact(&mut response).await
    };
    let is_answered = matches!(timeout(TIMEOUT, call).await, Ok(Ok(_)));
    if is_answered && response.ends_with(b" 200") {
        start.elapsed()
    } else {
        TIMEOUT
    }
}

/// Makes `rate` calls a second for `time`, each on a new connection, with Poisson arrivals.
///
/// # Errors
/// When no runtime can be made.
pub fn call(
    from: &Netns,
    to: SocketAddr,
    rate: f64,
    time: Duration,
    seed: u64,
) -> io::Result<Calls> {
    let (mut random, start, mut due) = (Random::new(seed), Instant::now(), Duration::ZERO);
    let calls = async move {
        let mut calls = JoinSet::new();
        while due < time {
            sleep_until(start + due).await;
            calls.spawn(async move { (due, once(to).await) });
            let uniform = random.within(1, 1 << 30) as f64 / f64::from(1 << 30);
            due += Duration::from_secs_f64(-uniform.ln() / rate);
        }
        Calls(calls.join_all().await)
    };
    from.run(|| Ok(runtime()?.block_on(calls)))
}

/// Waits until a call succeeds.
pub fn wait_served(from: &Netns, to: SocketAddr) {
    wait_for("a server responds", Duration::from_secs(30), || {
        from.run(|| (runtime().ok()?.block_on(once(to)) < TIMEOUT).then_some(()))
    });
}

/// Drops this percentage of the packets to and from a TCP port of `netns`, in place of what it dropped before.
///
/// # Errors
/// When nft fails.
pub fn lose(netns: &Netns, port: u16, percent: u8) -> Result<(), NetnsError> {
    let mut script = "add table inet loss; flush table inet loss;".to_owned();
    for (hook, end) in [("input", "dport"), ("postrouting", "sport")] {
        script += &format!(
            "add chain inet loss {hook} {{ type filter hook {hook} priority 0; }};
             add rule inet loss {hook} tcp {end} {port} numgen random mod 100 < {percent} drop;"
        );
    }
    netns.succeed("nft", &[&script]).map(drop)
}
