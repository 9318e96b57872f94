//! A client whose calls arrive at random and do not wait for each other.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::FutureExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    runtime::Runtime,
    task::JoinSet,
    time::{Instant, sleep_until, timeout_at},
};
use weft_rig::random::Random;

use super::{Calls, Protocol, TIMEOUT, lock, protocol::Stream, runtime};
use crate::{Netns, wait_for};

/// Its kept connections last from one run to the next. It never retries a call.
pub struct Caller<'a> {
    netns: &'a Netns,
    pool: Arc<Pool>,
    runtime: Runtime,
}

impl<'a> Caller<'a> {
    /// # Errors
    /// When no runtime can be made.
    pub fn new(netns: &'a Netns, to: SocketAddr, protocol: Protocol) -> io::Result<Self> {
        let idle = Mutex::default();
        Ok(Self {
            netns,
            pool: Arc::new(Pool { to, protocol, idle }),
            runtime: runtime()?,
        })
    }

    /// Makes `rate` calls a second for `time`, with Poisson arrivals.
    pub fn run(&self, rate: f64, time: Duration, seed: u64) -> Calls {
        let (mut random, start, mut due) = (Random::new(seed), Instant::now(), Duration::ZERO);
        let calls = async move {
            let mut calls = JoinSet::new();
            while due < time {
                sleep_until(start + due).await;
                let pool = self.pool.clone();
                calls.spawn(async move { (due, pool.call().await.unwrap_or(TIMEOUT)) });
                let uniform = random.within(1, 1 << 30) as f64 / f64::from(1 << 30);
                due += Duration::from_secs_f64(-uniform.ln() / rate);
            }
            Calls(calls.join_all().await)
        };
        self.netns.run(|| self.runtime.block_on(calls))
    }

    /// Waits until a call succeeds.
    pub fn wait_served(&self) {
        wait_for("a server responds", Duration::from_secs(30), || {
            self.netns.run(|| self.runtime.block_on(self.pool.call()))
        });
    }
}

struct Pool {
    to: SocketAddr,
    protocol: Protocol,
    idle: Mutex<Vec<Box<dyn Stream>>>,
}

impl Pool {
    /// Returns the time of a call that succeeds.
    async fn call(&self) -> Option<Duration> {
        let (start, mut status) = (Instant::now(), [0; "HTTP/1.1 200".len()]);
        let mut stream = timeout_at(start + TIMEOUT, self.take()).await.ok()?.ok()?;
        let exchange = async {
            stream.write_all(self.protocol.request()).await?;
            stream.flush().await?;
            stream.read_exact(&mut status).await
        };
        let is_answered = matches!(timeout_at(start + TIMEOUT, exchange).await, Ok(Ok(_)));
        let time = start.elapsed();
        match self.protocol {
            Protocol::Kept if is_answered => self.put_back(stream),
            Protocol::Tls => _ = stream.shutdown().now_or_never(),
            Protocol::Plain | Protocol::Kept => {}
        }
        (is_answered && status.ends_with(b" 200")).then_some(time)
    }

    async fn take(&self) -> io::Result<Box<dyn Stream>> {
        match self.take_idle() {
            Some(stream) => Ok(stream),
            None => self.protocol.connect(self.to).await,
        }
    }

    /// Takes the most recently used connection that is still open, as Go's and Python's pools do.
    fn take_idle(&self) -> Option<Box<dyn Stream>> {
        loop {
            let mut stream = lock(&self.idle).pop()?;
            if stream.read_u8().now_or_never().is_none() {
                return Some(stream);
            }
        }
    }

    /// Keeps the connection if the response ends with its head, as all do but a proxy's error pages.
    fn put_back(&self, mut stream: Box<dyn Stream>) {
        let mut rest = [0; 1_024];
        if let Some(Ok(length)) = stream.read(&mut rest).now_or_never()
            && rest[..length].ends_with(b"\r\n\r\n")
        {
            lock(&self.idle).push(stream);
        }
    }
}
