//! Many connections at once, each with one request in flight. One thread serves all pods, and one calls.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime::Builder,
    sync::oneshot,
    task::JoinSet,
    time::{sleep, timeout},
};
use weft_tests::Netns;

use super::{CPUS, Family, Metric, PATIENCE, pin};

const FLOWS: usize = 1_000;
/// Bytes of a request, and of its response.
const MESSAGE: usize = 1_200;
/// Time for the last connections to leave slow start.
const WARM_UP: Duration = Duration::from_millis(50);

/// Exchanges per second. The connections take turns among the `targets`, which are of one family.
pub(crate) fn measure(
    (client, servers): (&Netns, &[Netns]),
    (family, targets): (Family, &[IpAddr]),
    time: Duration,
) -> Result<f64> {
    let any = SocketAddr::new(family.any(), Metric::Flows.port());
    let bind = |pod: &Netns| pod.run(|| std::net::TcpListener::bind(any));
    let listeners = servers.iter().map(bind).collect::<io::Result<Vec<_>>>()?;
    let (stop, stopped) = oneshot::channel::<()>();
    thread::scope(|scope| {
        let server = scope.spawn(|| {
            on_cpu(CPUS[1], async {
                for listener in listeners {
                    listener.set_nonblocking(true)?;
                    tokio::spawn(serve(TcpListener::from_std(listener)?));
                }
                let _ = stopped.await;
                Ok(())
            })
        });
        let rate = client.run(|| on_cpu(CPUS[0], call(targets, time)));
        drop(stop);
        server.join().expect("the server returns its errors")?;
        rate
    })
}

fn on_cpu<T>(cpu: usize, work: impl Future<Output = Result<T>>) -> Result<T> {
    pin(cpu)?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(work)
}

async fn serve(listener: TcpListener) -> io::Result<()> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        tokio::spawn(async move {
            let (mut reader, mut writer) = stream.split();
            tokio::io::copy(&mut reader, &mut writer).await
        });
    }
}

async fn call(targets: &[IpAddr], time: Duration) -> Result<f64> {
    let mut streams = Vec::new();
    for &address in targets.iter().cycle().take(FLOWS) {
        let connecting = TcpStream::connect((address, Metric::Flows.port()));
        let stream = timeout(PATIENCE, connecting).await;
        streams.push(stream.context("failed to connect")??);
    }
    let (count, mut callers) = (Arc::new(AtomicU32::new(0)), JoinSet::new());
    for stream in streams {
        callers.spawn(ask(stream, count.clone()));
    }
    sleep(WARM_UP).await;
    let (start, before) = (Instant::now(), count.load(Relaxed));
    sleep(time).await;
    if let Some(end) = callers.try_join_next() {
        bail!("a connection has ended: {end:?}");
    }
    Ok(f64::from(count.load(Relaxed) - before) / start.elapsed().as_secs_f64())
}

async fn ask(mut stream: TcpStream, count: Arc<AtomicU32>) -> io::Result<()> {
    let mut message = [0; MESSAGE];
    loop {
        stream.write_all(&message).await?;
        stream.read_exact(&mut message).await?;
        count.fetch_add(1, Relaxed);
    }
}
