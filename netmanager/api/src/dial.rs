//! Opens TCP connections to leads and relays.
//!
//! ```text
//!  HTTPS_PROXY, unless NO_PROXY or loopback --> CONNECT HOST:PORT --------------------.
//!        | no proxy, it failed, or HEAD_START is over                                 +--> the first that succeeds
//!        '--> resolve --> every address, the families in turn, ATTEMPT_DELAY apart --'
//! ```
//!
//! Each dial resolves the name again. A proxy that does not serve never cuts off a machine that has a direct way.

mod address;
mod book;
mod measured;
mod proxy;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, io, net::SocketAddr, pin::pin, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use socket2::SockRef;
use tokio::{
    net::{TcpSocket, TcpStream},
    time::{sleep, timeout},
};

use self::{
    address::RESOLVE_TIMEOUT,
    proxy::{Proxy, ProxySettings, RESPONSE_TIMEOUT},
};
pub use self::{
    address::{HostPort, HostPortError},
    book::{AddressBook, BookSources},
    measured::{allowance, answers_late},
};
use crate::round_trip::MAX_ALLOWANCE;

/// Pause before the next address is tried (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Limit of the addresses of one name that are tried.
const MAX_ADDRESSES: u32 = 16;
/// Timeout for one address; it allows for one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the caller's handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a proxy has before the direct way is tried beside it.
const HEAD_START: Duration = Duration::from_secs(1);
/// Segments of this size fit into 1,280 bytes with IPv6's headers, so they pass a line that silently drops larger packets.
const MAX_SEGMENT_BYTES: u32 = 1_220;

/// No dial takes longer. Each step has its own timeout, so a dead IP address fails after 2 s, or 3 s with a proxy. A
/// caller that gives up earlier loses the reasons.
pub const TIMEOUT: Duration = RESOLVE_TIMEOUT
    .saturating_add(ATTEMPT_DELAY.saturating_mul(MAX_ADDRESSES))
    .saturating_add(CONNECT_TIMEOUT)
    .saturating_add(RESPONSE_TIMEOUT)
    .saturating_add(HANDSHAKE_TIMEOUT)
    .saturating_add(MAX_ALLOWANCE);

/// Connects and runs `handshake`. The direct way is also tried if the handshake fails through the proxy, as it does
/// with one that intercepts TLS.
///
/// # Errors
/// When no way leads there. The message names the failure of each; the kind is that of the direct way.
pub async fn connect_with<T, F>(
    target: &HostPort,
    handshake: impl Fn(TcpStream) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let proxy = ProxySettings::from_env().proxy_for(target);
    connect_by(proxy, target, handshake).await
}

/// Connects without a proxy, as within a cluster, and runs `handshake`.
///
/// # Errors
/// When no address leads there, or the handshake fails.
pub async fn connect_directly<T, F>(
    target: &HostPort,
    handshake: impl Fn(TcpStream) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    connect_by(None, target, handshake).await
}

async fn connect_by<T, F>(
    proxy: Option<io::Result<Proxy>>,
    target: &HostPort,
    handshake: impl Fn(TcpStream) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let finish = |tcp| {
        within(
            HANDSHAKE_TIMEOUT + allowance(target),
            "handshake",
            handshake(tcp),
        )
    };
    let mut directly = pin!(async { finish(direct(target).await?).await });
    let Some(proxy) = proxy else {
        return directly.await;
    };
    let mut proxied = pin!(async {
        let proxy = proxy.map_err(|error| error.to_string())?;
        let done = async { finish(proxy.tunnel(target).await?).await }.await;
        done.map_err(|error| format!("through proxy {}: {error}", proxy.address))
    });
    let (mut proxy_error, mut direct_error) = (None::<String>, None::<io::Error>);
    let mut head_start = pin!(sleep(HEAD_START));
    let mut may_go_direct = false;
    loop {
        tokio::select! {
            done = &mut proxied, if proxy_error.is_none() => match done {
                Ok(stream) => return Ok(stream),
                Err(error) => (proxy_error, may_go_direct) = (Some(error), true),
            },
            () = &mut head_start, if !may_go_direct => may_go_direct = true,
            done = &mut directly, if may_go_direct && direct_error.is_none() => match done {
                Ok(stream) => {
                    let reason = proxy_error.as_deref().unwrap_or("the proxy is slow to connect");
                    tracing::debug!(%target, reason, "connected without the proxy");
                    return Ok(stream);
                }
                Err(error) => direct_error = Some(error),
            },
        }
        if let (Some(proxy), Some(direct)) = (&proxy_error, &direct_error) {
            let message = format!("{proxy}; directly: {direct}");
            return Err(io::Error::new(direct.kind(), message));
        }
    }
}

/// Connects without a proxy or a handshake.
///
/// # Errors
/// When no address leads there.
pub async fn direct(target: &HostPort) -> io::Result<TcpStream> {
    match target.socket_addr() {
        Some(address) => attempt(target, address).await,
        None => race(target, target.resolve().await?).await,
    }
}

async fn attempt(target: &HostPort, address: SocketAddr) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if !address.ip().is_loopback() {
        SockRef::from(&socket).set_tcp_mss(MAX_SEGMENT_BYTES)?;
    }
    measured::measure(
        target,
        (CONNECT_TIMEOUT, "connection"),
        socket.connect(address),
    )
    .await
}

/// Returns the first connection to any of `addresses`. A failure starts the next attempt at once.
async fn race(target: &HostPort, addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut waiting = interleaved(addresses);
    let mut running = FuturesUnordered::new();
    let (mut failures, mut kind) = (Vec::new(), io::ErrorKind::NotFound);
    loop {
        if let Some(address) = waiting.pop_front() {
            running.push(async move { (address, attempt(target, address).await) });
        }
        match timeout(ATTEMPT_DELAY, running.next()).await {
            Ok(Some((_, Ok(tcp)))) => return Ok(tcp),
            Ok(Some((address, Err(error)))) => {
                // A refusal says more than a family that this machine lacks.
                if kind != io::ErrorKind::ConnectionRefused {
                    kind = error.kind();
                }
                failures.push(format!("{address}: {error}"));
            }
            Ok(None) => return Err(io::Error::new(kind, failures.join(", "))),
            Err(_) => {}
        }
    }
}

/// Alternates the families, beginning with the resolver's first (RFC 8305, section 4).
fn interleaved(addresses: Vec<SocketAddr>) -> VecDeque<SocketAddr> {
    let first = addresses.first().map(SocketAddr::is_ipv6);
    let (mut next, mut other): (VecDeque<_>, VecDeque<_>) = addresses
        .into_iter()
        .partition(|it| Some(it.is_ipv6()) == first);
    let in_turn = std::iter::from_fn(|| {
        let address = next.pop_front().or_else(|| other.pop_front());
        std::mem::swap(&mut next, &mut other);
        address
    });
    in_turn.take(MAX_ADDRESSES as usize).collect()
}

async fn within<T>(
    limit: Duration,
    awaited: &'static str,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, step).await.unwrap_or_else(|_| {
        let message = format!("no {awaited} within {limit:?}");
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
    })
}
