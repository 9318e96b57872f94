//! The path manager's process, from the daemon's side: starts it, finds it again, configures and stops it.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use netmanager_api::backoff::doubled;
use tokio::{
    net::UnixStream,
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::control::{Channel, Config, Request, Status, VERSION};
use crate::tunnel::{PATHS_LOG, open_log, spawn_paths, start_paths};

const PID_FILE: &str = "paths.pid";
/// Time for a new process to open its socket, which normally takes about 10 ms; and for one to exit.
const START_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_INTERVAL: Duration = Duration::from_millis(5);
const FILES_INTERVAL: Duration = Duration::from_secs(3);
/// Back-off between failed starts.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
/// A process that ran this long restarts without back-off.
const STEADY: Duration = Duration::from_secs(30);

/// Locks the pid file for the life of the process.
pub(super) fn lock(state: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let options = options.write(true).create(true).truncate(false);
    let mut file = options.open(state.join(PID_FILE))?;
    file.try_lock()?;
    file.set_len(0)?;
    writeln!(file, "{}", std::process::id())?;
    Ok(file)
}

/// Keeps the log short. Returns once the pid file is gone: no daemon could find this process again.
pub(super) async fn watch_files(state: &Path) {
    while state.join(PID_FILE).try_exists().unwrap_or(true) {
        // Opening truncates a long log.
        let _ = open_log(&state.join(PATHS_LOG));
        sleep(FILES_INTERVAL).await;
    }
}

/// Stops the path manager, if there is one, and waits for its end.
///
/// # Errors
/// When it does not end.
pub async fn stop(state: &Path) -> io::Result<()> {
    let Ok(mut channel) = Channel::connect(state).await else {
        return Ok(());
    };
    channel.send(&Request::Stop).await?;
    let ended = async {
        while channel.receive::<Status>().await.is_ok() {}
        // The lock outlasts the socket by a moment.
        while File::open(state.join(PID_FILE)).is_ok_and(|it| it.try_lock_shared().is_err()) {
            sleep(CONNECT_INTERVAL).await;
        }
    };
    Ok(timeout(START_TIMEOUT, ended).await?)
}

/// Keeps one path manager running and configured.
#[derive(Debug)]
pub struct Supervisor {
    pub state: PathBuf,
    /// Socket of the process that starts tunnels in another container.
    pub keeper: Option<PathBuf>,
    pub config: watch::Receiver<Option<Config>>,
    /// `None` while no manager runs.
    pub status: watch::Sender<Option<Status>>,
}

impl Supervisor {
    pub async fn run(mut self) {
        // Only once: a keeper of another version would start the same program again.
        if let Ok((_, status)) = self.connect().await
            && status.version != VERSION
        {
            tracing::info!(
                version = status.version,
                "replacing the path manager (NAT traversal process), which runs another version"
            );
            let _ = stop(&self.state).await;
        }
        let (mut delay, mut last_error) = (MIN_RETRY_DELAY, None);
        loop {
            let started = Instant::now();
            let Err(error) = self.session().await;
            self.status.send_replace(None);
            if started.elapsed() >= STEADY {
                (delay, last_error) = (MIN_RETRY_DELAY, None);
            }
            if last_error.replace(error.kind()) != Some(error.kind()) {
                let log = self.state.join(PATHS_LOG);
                tracing::warn!(
                    %error,
                    log = %log.display(),
                    help = "that log file has the cause",
                    "the path manager is unavailable: no NAT hole punching or relaying"
                );
            }
            sleep(delay).await;
            delay = doubled(delay, MAX_RETRY_DELAY);
        }
    }

    async fn session(&mut self) -> io::Result<std::convert::Infallible> {
        let (mut channel, status) = match self.connect().await {
            Ok(found) => found,
            Err(_) => self.start().await?,
        };
        self.status.send_replace(Some(status));
        self.config.mark_changed();
        loop {
            tokio::select! {
                status = channel.receive() => drop(self.status.send_replace(Some(status?))),
                Ok(()) = self.config.changed() => {
                    let config = self.config.borrow_and_update().clone();
                    if let Some(config) = config {
                        let request = Request::Configure(Box::new(config));
                        timeout(START_TIMEOUT, channel.send(&request)).await??;
                    }
                }
            }
        }
    }

    async fn connect(&self) -> io::Result<(Channel, Status)> {
        let mut channel = Channel::connect(&self.state).await?;
        let status = timeout(START_TIMEOUT, channel.receive()).await??;
        Ok((channel, status))
    }

    async fn start(&self) -> io::Result<(Channel, Status)> {
        if let Some(keeper) = self.keeper.clone() {
            // An absent keeper is awaited: its pod may be starting.
            UnixStream::connect(&keeper).await?;
            let state = self.state.clone();
            let started = async {
                let asked = spawn_blocking(move || start_paths(&keeper, state)).await?;
                asked.map_err(io::Error::other)?;
                self.await_start().await
            };
            match started.await {
                Ok(found) => return Ok(found),
                // A keeper of 0.1.0 knows no path manager.
                Err(error) => tracing::warn!(
                    %error,
                    help = "check the node's weft-tunnels pod; if its image is old, set the chart's node.tunnelImage to the current one",
                    "the path manager (NAT traversal process) runs in the NetManager's container, so relayed traffic pauses when that container restarts"
                ),
            }
        }
        spawn_paths(&self.state)?;
        self.await_start().await
    }

    async fn await_start(&self) -> io::Result<(Channel, Status)> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match self.connect().await {
                Err(_) if Instant::now() < deadline => sleep(CONNECT_INTERVAL).await,
                result => return result,
            }
        }
    }
}
