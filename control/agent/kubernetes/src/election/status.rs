//! An agent's status over HTTP: the code tells the kubelet if it is ready, the body tells the holder how many
//! milliseconds it will still wait. A request changes nothing.

use std::{
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use weft_agent_driver::lease::now;

use super::timers::promise;

/// Timeout for one exchange.
const TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CLIENTS: usize = 64;
const MAX_MESSAGE_BYTES: usize = 1_024;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Status {
    /// The pod stands by or serves.
    pub(super) is_ready: bool,
    pub(super) takeover: Option<Instant>,
}

/// Serves until it is dropped.
pub(super) async fn serve(listener: TcpListener, status: watch::Receiver<Status>) {
    let mut clients = JoinSet::new();
    loop {
        while clients.try_join_next().is_some() {}
        if clients.len() >= MAX_CLIENTS {
            clients.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, _)) => {
                clients.spawn(timeout(TIMEOUT, answer(stream, status.clone())));
            }
            // Out of descriptors: let some close.
            Err(_) => sleep(TIMEOUT / 10).await,
        }
    }
}

async fn answer(mut stream: TcpStream, status: watch::Receiver<Status>) -> io::Result<()> {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        if request.len() > MAX_MESSAGE_BYTES || stream.read_buf(&mut request).await? == 0 {
            return Ok(());
        }
    }
    let status = *status.borrow();
    let code = match status.is_ready {
        true => "200 OK",
        false => "503 Service Unavailable",
    };
    let wait_ms = promise(status.takeover, now()).as_millis();
    let response = format!("HTTP/1.0 {code}\r\n\r\n{wait_ms}\n");
    stream.write_all(response.as_bytes()).await
}

/// The time for which the agent at `address` will not take over; `None` without an answer.
pub(super) async fn ask(address: SocketAddr) -> Option<Duration> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.ok()?;
        let mut response = String::new();
        let mut stream = stream.take(MAX_MESSAGE_BYTES as u64);
        stream.read_to_string(&mut response).await.ok()?;
        let (_, body) = response.split_once("\r\n\r\n")?;
        body.trim().parse().ok().map(Duration::from_millis)
    };
    timeout(TIMEOUT, exchange).await.ok()?
}
