//! Starts the userspace tunnels and the path manager in another container than the NetManager's, so that they outlive it.
//!
//! ```text
//!  weft-netmanager run --tunnels SOCKET --Request, a line of JSON--> weft-netmanager tunnels --socket SOCKET
//!                                       <--empty line, or why not--        '-- weft-netmanager tunnel --name ...
//! ```
//!
//! The keeper starts and ends processes and decides nothing. Both containers see the tunnels' state directory.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, BufRead, BufReader, Write},
    os::unix::{
        fs::PermissionsExt,
        net::{UnixListener, UnixStream},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use nix::sys::signal::{Signal, kill};
use serde::{Deserialize, Serialize};

use super::{
    open_log,
    supervisor::{self, Launch, SupervisorError},
};

/// Timeout for reading the other side's line.
const PATIENCE: Duration = Duration::from_secs(3);

pub(crate) const PATHS_LOG: &str = "paths.log";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Start this tunnel.
    Start {
        name: String,
        state: PathBuf,
        port: u16,
        mtu: u16,
    },
    /// End the tunnel of this name, if it was started here.
    Stop { name: String },
    /// Start the path manager of this state directory.
    StartPaths { state: PathBuf },
}

/// The options of `weft-netmanager tunnels`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Socket on which to accept a NetManager's requests to start tunnels.
    #[arg(long, default_value = "/run/weft/tunnels.sock")]
    pub socket: PathBuf,
}

/// Keeps tunnels until it is killed; they end with its container.
///
/// # Errors
/// When the socket cannot be served.
pub fn keep(options: &Options) -> io::Result<()> {
    if let Some(folder) = options.socket.parent() {
        fs::create_dir_all(folder)?;
    }
    match fs::remove_file(&options.socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&options.socket)?;
    fs::set_permissions(&options.socket, fs::Permissions::from_mode(0o600))?;
    tracing::info!(socket = %options.socket.display(), "waiting for the NetManager's requests to start WireGuard tunnels");
    let mut tunnels = BTreeMap::new();
    for stream in listener.incoming() {
        if let Err(error) = stream.and_then(|stream| answer(stream, &mut tunnels)) {
            tracing::warn!(%error, "failed to answer a request to start a tunnel");
        }
    }
    Ok(())
}

fn answer(stream: UnixStream, tunnels: &mut BTreeMap<String, u32>) -> io::Result<()> {
    stream.set_read_timeout(Some(PATIENCE))?;
    let mut line = String::new();
    if BufReader::new(&stream).read_line(&mut line)? == 0 {
        // The daemon checked that a keeper listens.
        return Ok(());
    }
    let why = match serde_json::from_str(&line) {
        Ok(request) => act(request, tunnels).err(),
        Err(error) => Some(error.to_string()),
    };
    writeln!(&stream, "{}", why.unwrap_or_default())
}

fn act(request: Request, tunnels: &mut BTreeMap<String, u32>) -> Result<(), String> {
    match request {
        Request::Start {
            name,
            state,
            port,
            mtu,
        } => {
            let launch = Launch {
                program: PathBuf::from("/proc/self/exe"),
                keeper: None,
                name: name.clone(),
                state,
                port,
                mtu,
            };
            let mut child = supervisor::spawn(&launch).map_err(|error| error.to_string())?;
            tunnels.insert(name.clone(), child.id());
            thread::spawn(move || {
                let status = child.wait().map(|status| status.to_string());
                tracing::warn!(name, ?status, "a tunnel process exited");
            });
        }
        Request::StartPaths { state } => {
            spawn_paths(&state).map_err(|error| error.to_string())?;
        }
        Request::Stop { name } => {
            if let Some(number) = tunnels.remove(&name) {
                // One that has ended already needs no signal.
                let _ = kill(supervisor::pid(number), Signal::SIGTERM);
            }
        }
    }
    Ok(())
}

/// Starts the path manager as a child of this process.
///
/// # Errors
/// When its log cannot be opened or the program cannot be started.
pub(crate) fn spawn_paths(state: &Path) -> io::Result<()> {
    let log = open_log(&state.join(PATHS_LOG)).map_err(io::Error::other)?;
    let mut child = Command::new("/proc/self/exe")
        .arg0("weft-netmanager")
        .args(["paths", "--state"])
        .arg(std::path::absolute(state)?)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()?;
    tracing::info!(
        pid = child.id(),
        "started the path manager (NAT traversal process)"
    );
    thread::spawn(move || child.wait());
    Ok(())
}

/// Has the keeper at `socket` start a path manager.
pub(crate) fn start_paths(socket: &Path, state: PathBuf) -> Result<(), SupervisorError> {
    ask(socket, &Request::StartPaths { state })
}

/// Asks the keeper at `socket`.
pub(super) fn ask(socket: &Path, request: &Request) -> Result<(), SupervisorError> {
    let asked = || -> io::Result<String> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        writeln!(&stream, "{}", serde_json::to_string(request)?)?;
        let mut why = String::new();
        BufReader::new(&stream).read_line(&mut why)?;
        Ok(why)
    };
    let failed = |source| SupervisorError::State {
        action: "contact the tunnel launcher at",
        path: socket.to_owned(),
        source,
    };
    match asked().map_err(failed)?.trim() {
        "" => Ok(()),
        why => Err(failed(io::Error::other(why.to_owned()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_asks_is_told_why_not() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let missing = ask(&socket, &Request::Stop { name: "a".into() }).unwrap_err();
        assert!(missing.to_string().contains("tunnel launcher"), "{missing}");
        let options = Options {
            socket: socket.clone(),
        };
        thread::spawn(move || keep(&options));
        while UnixStream::connect(&socket).is_err() {
            thread::yield_now();
        }
        ask(&socket, &Request::Stop { name: "a".into() }).unwrap();
        let start = Request::Start {
            name: "a".into(),
            state: dir.path().join("not there"),
            port: 0,
            mtu: 1420,
        };
        let error = ask(&socket, &start).unwrap_err();
        let why = std::error::Error::source(&error).unwrap().to_string();
        assert!(why.contains("not there"), "{why}");
    }
}
