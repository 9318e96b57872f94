//! Datagrams, as fast as one client sends them. Each takes a system call, except in [`Metric::Trains`].
//!
//! Only datagrams that the server read count. On few CPUs the client can starve a userspace tunnel for tens of
//! milliseconds, so it keeps sending until something arrives.

use std::{
    io::ErrorKind,
    net::{SocketAddr, UdpSocket},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{
    setsockopt,
    sockopt::{RcvBufForce, UdpGroSegment, UdpGsoSegment},
};

use super::{CPUS, Metric, PATIENCE, Path, pin};

/// Bytes of a datagram, as a telemetry sample has.
const SMALL: usize = 64;
/// Bytes of a datagram of QUIC or RTP.
const LARGE: usize = 1_200;
/// Datagrams in a train: quinn's limit.
const TRAIN: usize = 10;
/// The receive buffer that quic-go asks for. With the default, a burst from the tunnel is lost at the socket.
const BUFFER_BYTES: usize = 7 << 20;
/// Interval at which an idle server checks whether the client is done.
const LOOK: Duration = Duration::from_millis(20);

/// Loads the path for `time`; the metric's value.
pub(super) fn measure(path: &Path<'_>, metric: Metric, time: Duration) -> Result<f64> {
    let socket = path
        .server
        .run(|| UdpSocket::bind(path.listen(metric)))
        .context("failed to bind the server")?;
    socket
        .set_read_timeout(Some(LOOK))
        .context("failed to set a timeout")?;
    if metric != Metric::Datagrams {
        setsockopt(&socket, RcvBufForce, &BUFFER_BYTES)?;
        setsockopt(&socket, UdpGroSegment, &(metric == Metric::Trains))?;
    }
    let target = path.target(metric);
    let (done, received) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        let server = scope.spawn(|| {
            path.server.run(|| {
                pin(CPUS[1])?;
                count(&socket, &done, &received)
            })
        });
        let client = path.client.run(|| {
            let sent = pin(CPUS[0]).and_then(|()| pour(target, metric, time, &received));
            done.store(true, Ordering::Release);
            sent
        });
        server.join().expect("the server returns its errors")?;
        let lasted = client?;
        let received = received.load(Ordering::Relaxed);
        ensure!(received > 0, "no datagram arrived");
        let bytes_s = received as f64 / lasted.as_secs_f64();
        Ok(match metric {
            Metric::Datagrams => bytes_s / SMALL as f64,
            _ => bytes_s * 8.0 / 1e9,
        })
    })
}

fn pour(
    target: SocketAddr,
    metric: Metric,
    time: Duration,
    received: &AtomicUsize,
) -> Result<Duration> {
    let any = match target {
        SocketAddr::V4(_) => "0.0.0.0:0",
        SocketAddr::V6(_) => "[::]:0",
    };
    let socket = UdpSocket::bind(any).context("failed to bind the client")?;
    socket.connect(target).context("failed to connect")?;
    let message = match metric {
        Metric::Datagrams => vec![0; SMALL],
        Metric::Trains => {
            setsockopt(&socket, UdpGsoSegment, &(LARGE as i32))?;
            vec![0; TRAIN * LARGE]
        }
        _ => vec![0; LARGE],
    };
    let start = Instant::now();
    let is_over =
        |lasted| lasted >= PATIENCE || (lasted >= time && received.load(Ordering::Relaxed) > 0);
    while !is_over(start.elapsed()) {
        socket.send(&message).context("failed to send")?;
    }
    Ok(start.elapsed())
}

/// Counts the bytes that arrive until the client is done. Then it waits until the path's queues are empty, since their
/// work would slow the next load down.
fn count(socket: &UdpSocket, done: &AtomicBool, received: &AtomicUsize) -> Result<()> {
    let mut datagram = vec![0; 1 << 16];
    let mut count = 0;
    while !done.load(Ordering::Acquire) {
        match socket.recv(&mut datagram) {
            Ok(bytes) => {
                count += bytes;
                // Nobody else writes it.
                received.store(count, Ordering::Relaxed);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error).context("failed to receive"),
        }
    }
    while socket.recv(&mut datagram).is_ok() {}
    Ok(())
}
