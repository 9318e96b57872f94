//! The TCP loads.

use std::{
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use nix::sys::{
    socket::{
        setsockopt,
        sockopt::{ReceiveTimeout, TcpCongestion},
    },
    time::TimeVal,
};
use socket2::{Domain, Socket, Type};

use super::{Metric, PATIENCE, Path, pin};
use crate::memory::cpu_time;

/// Bytes per read or write.
const CHUNK: usize = 256 * 1024;
/// The beginning of a load, which is not counted.
const WARM_UP: Duration = Duration::from_millis(3);
/// Accept timeout.
const PATIENCE_OF_SERVER: TimeVal = TimeVal::new(10, 0);

/// Loads the path for `time` and returns the value in the metric's unit.
pub(super) fn measure(path: &Path<'_>, metric: Metric, time: Duration) -> Result<f64> {
    let listener = listen(path, metric)?;
    let target = path.target(metric);
    let cpu_before = cpu_time(path.tunnels)?;
    thread::scope(|scope| {
        let server = scope.spawn(|| {
            path.server.run(|| {
                pin(metric.cpus()[1])?;
                match metric {
                    Metric::Throughput | Metric::CpuPerGb => drain(&listener),
                    Metric::Connections | Metric::ConnectionsOneCpu => accept(&listener),
                    _ => echo(next(&listener)?).map(|()| None),
                }
            })
        });
        let client = path.client.run(|| {
            pin(metric.cpus()[0])?;
            match metric {
                Metric::Throughput | Metric::CpuPerGb => {
                    pour(target, path.congestion_control, time)
                }
                Metric::Connections | Metric::ConnectionsOneCpu => connect(target, time),
                Metric::Latency => median_round_trip(&mut open(target)?, time, Duration::ZERO),
                _ => ask(target, time),
            }
        });
        let client = client?;
        let served = server.join().expect("the server returns its errors")?;
        match metric {
            Metric::Throughput => {
                let (bytes, lasted) = served.context("the server saw no stream")?;
                Ok(bytes as f64 * 8.0 / lasted.as_secs_f64() / 1e9)
            }
            Metric::CpuPerGb => {
                let (bytes, _) = served.context("the server saw no stream")?;
                let used = cpu_time(path.tunnels)? - cpu_before;
                Ok(used.as_secs_f64() / (bytes as f64 / 1e9))
            }
            _ => Ok(client),
        }
    })
}

pub(super) fn listen(path: &Path<'_>, metric: Metric) -> Result<TcpListener> {
    let listener = path
        .server
        .run(|| TcpListener::bind(path.listen(metric)))
        .with_context(|| format!("failed to listen on port {}", metric.port()))?;
    // It bounds accept, so that a client that failed does not leave its server waiting (socket(7)).
    setsockopt(&listener, ReceiveTimeout, &PATIENCE_OF_SERVER)
        .context("failed to set a timeout")?;
    Ok(listener)
}

pub(super) fn open(target: SocketAddr) -> Result<TcpStream> {
    configure(TcpStream::connect_timeout(&target, PATIENCE).context("failed to connect")?)
}

fn configure(stream: TcpStream) -> Result<TcpStream> {
    stream
        .set_nodelay(true)
        .context("failed to set TCP_NODELAY")?;
    stream
        .set_read_timeout(Some(PATIENCE))
        .context("failed to set a timeout")?;
    stream
        .set_write_timeout(Some(PATIENCE))
        .context("failed to set a timeout")?;
    Ok(stream)
}

pub(super) fn next(listener: &TcpListener) -> Result<TcpStream> {
    let (stream, _) = listener.accept().context("failed to accept")?;
    stream
        .set_nodelay(true)
        .context("failed to set TCP_NODELAY")?;
    stream
        .set_read_timeout(Some(PATIENCE))
        .context("failed to set a timeout")?;
    Ok(stream)
}

/// Bytes and duration of a stream, if the server measures it.
type ServerSample = Option<(u64, Duration)>;

fn pour(target: SocketAddr, congestion_control: Option<&str>, time: Duration) -> Result<f64> {
    let socket = Socket::new(Domain::for_address(target), Type::STREAM, None)?;
    // Pacing, once begun, would outlast a later change.
    if let Some(name) = congestion_control {
        setsockopt(&socket, TcpCongestion, &name.into())
            .with_context(|| format!("failed to select the congestion control {name}"))?;
    }
    let connected = socket.connect_timeout(&target.into(), PATIENCE);
    connected.context("failed to connect")?;
    let stream = configure(socket.into())?;
    let start = Instant::now();
    write_until(stream, || start.elapsed() >= time)?;
    Ok(start.elapsed().as_secs_f64())
}

pub(super) fn write_until(mut stream: TcpStream, is_over: impl Fn() -> bool) -> Result<()> {
    let chunk = vec![0; CHUNK];
    while !is_over() {
        stream.write_all(&chunk).context("failed to write")?;
    }
    Ok(())
}

fn drain(listener: &TcpListener) -> Result<ServerSample> {
    let stream = next(listener)?;
    let start = Instant::now();
    Ok(Some((read_all(stream)?, start.elapsed())))
}

/// Counts the bytes until the stream's end.
pub(super) fn read_all(mut stream: TcpStream) -> Result<u64> {
    let mut chunk = vec![0; CHUNK];
    let mut bytes = 0;
    loop {
        match stream.read(&mut chunk).context("failed to read")? {
            0 => return Ok(bytes),
            read => bytes += read as u64,
        }
    }
}

fn ask(target: SocketAddr, time: Duration) -> Result<f64> {
    let mut stream = open(target)?;
    rate(time, || ping(&mut stream))
}

/// Steps per second, once threads and caches are warm.
fn rate(time: Duration, mut step: impl FnMut() -> Result<()>) -> Result<f64> {
    let mut run = |time| {
        let (start, mut count) = (Instant::now(), 0_u32);
        while count == 0 || start.elapsed() < time {
            step()?;
            count += 1;
        }
        Ok(f64::from(count) / start.elapsed().as_secs_f64())
    };
    run(WARM_UP)?;
    run(time)
}

/// The median time of one ping-pong, microseconds.
pub(super) fn median_round_trip(
    stream: &mut TcpStream,
    time: Duration,
    pause: Duration,
) -> Result<f64> {
    let mut times = Vec::new();
    let start = Instant::now();
    while start.elapsed() < time {
        let sent = Instant::now();
        ping(stream)?;
        times.push(sent.elapsed());
        thread::sleep(pause);
    }
    times.sort_unstable();
    let median = times.get(times.len() / 2).context("nothing was answered")?;
    Ok(median.as_secs_f64() * 1e6)
}

fn ping(stream: &mut TcpStream) -> Result<()> {
    let mut byte = [0];
    stream.write_all(&byte).context("failed to write")?;
    stream.read_exact(&mut byte).context("failed to read")
}

pub(super) fn echo(mut stream: TcpStream) -> Result<()> {
    let mut byte = [0];
    loop {
        match stream.read(&mut byte) {
            Ok(0) => return Ok(()),
            Ok(_) => stream.write_all(&byte).context("failed to write")?,
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(()),
            Err(error) => return Err(error).context("failed to read"),
        }
    }
}

/// The last connection carries another byte: it tells the server to end.
const LAST: u8 = 0xff;

fn connect(target: SocketAddr, time: Duration) -> Result<f64> {
    let rate = rate(time, || hand_over(target, 0))?;
    hand_over(target, LAST)?;
    Ok(rate)
}

/// Connects, sends a byte and waits for the server's close. Without that wait the client would measure how fast a full
/// backlog drains.
fn hand_over(target: SocketAddr, byte: u8) -> Result<()> {
    let mut stream = open(target)?;
    stream.write_all(&[byte]).context("failed to write")?;
    let read = stream.read(&mut [0]).context("failed to read")?;
    ensure!(read == 0, "the server answered a byte where it should end");
    Ok(())
}

fn accept(listener: &TcpListener) -> Result<ServerSample> {
    loop {
        let mut stream = next(listener)?;
        let mut byte = [0; 2];
        let read = stream.read(&mut byte).context("failed to read")?;
        ensure!(read == 1, "a connection carried {read} bytes, not 1");
        if byte[0] == LAST {
            return Ok(None);
        }
    }
}
