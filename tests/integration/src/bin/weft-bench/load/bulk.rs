//! Several TCP streams at once, and the delay of a request beside them.

use std::{
    net::TcpStream,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use super::{CPUS, Metric, Path, pin, tcp};

const STREAMS: usize = 4;
/// Time for the streams to fill the queues before the first request.
const RAMP_UP: Duration = Duration::from_millis(100);
/// Pause between requests; without it, the many requests of a moment with empty queues would decide the median.
const PAUSE: Duration = Duration::from_millis(2);

/// The sum of the streams' throughput, Gbit/s.
pub(super) fn throughput(path: &Path<'_>, time: Duration) -> Result<f64> {
    let (gbits, ()) = beside_streams(path, Metric::Streams, || {
        thread::sleep(time);
        Ok(())
    })?;
    Ok(gbits)
}

/// The median round trip of one byte on a connection beside the streams, microseconds.
pub(super) fn delay(path: &Path<'_>, time: Duration) -> Result<f64> {
    let metric = Metric::DelayBesideBulk;
    let (mut client, server) = connect(path, metric)?;
    thread::scope(|scope| {
        let server = scope.spawn(|| pin(CPUS[1]).and_then(|()| tcp::echo(server)));
        // The client is moved in, so that its end also ends the server.
        let (_, median) = beside_streams(path, metric, move || {
            thread::sleep(RAMP_UP);
            tcp::median_round_trip(&mut client, time, PAUSE)
        })?;
        server.join().expect("the server returns its errors")?;
        Ok(median)
    })
}

/// Both ends of a new connection.
fn connect(path: &Path<'_>, metric: Metric) -> Result<(TcpStream, TcpStream)> {
    let listener = tcp::listen(path, metric)?;
    let client = path.client.run(|| tcp::open(path.target(metric)))?;
    Ok((client, tcp::next(&listener)?))
}

/// Runs the streams as long as `work` takes on the client's CPU; returns their Gbit/s and its result.
fn beside_streams<T: Send>(
    path: &Path<'_>,
    metric: Metric,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<(f64, T)> {
    let connections = (0..STREAMS).map(|_| connect(path, metric));
    let connections = connections.collect::<Result<Vec<_>>>()?;
    let (is_over, start) = (&AtomicBool::new(false), Instant::now());
    thread::scope(|scope| {
        let mut ends = Vec::new();
        for (client, server) in connections {
            ends.push(scope.spawn(move || {
                pin(CPUS[0])?;
                tcp::write_until(client, || is_over.load(Ordering::Relaxed)).map(|()| 0)
            }));
            ends.push(scope.spawn(|| pin(CPUS[1]).and_then(|()| tcp::read_all(server))));
        }
        let result = scope.spawn(|| pin(CPUS[0]).and_then(|()| work())).join();
        is_over.store(true, Ordering::Relaxed);
        let ends = ends.into_iter();
        let bytes = ends.map(|end| end.join().expect("a stream returns its errors"));
        let bytes: u64 = bytes.sum::<Result<_>>().context("a stream failed")?;
        let gbits = bytes as f64 * 8.0 / start.elapsed().as_secs_f64() / 1e9;
        Ok((gbits, result.expect("the work returns its errors")?))
    })
}
