//! Starts a command inside a running container by `runc exec`, so that its capabilities and seccomp profile apply.
//!
//! ```text
//!  agent --> weft enter, in the fence's namespaces --> runc exec --detach --> the command
//!                '----------- becomes its parent, and exits with its code ----------^
//! ```

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::net::{UnixListener, UnixStream},
    },
    path::PathBuf,
    process,
    sync::atomic::{AtomicU64, Ordering},
};

use nix::{
    errno::Errno,
    sys::{
        prctl::set_child_subreaper,
        signal::Signal,
        wait::{WaitStatus, waitpid},
    },
    unistd::Pid,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    error::{SpawnError, failed_to},
    linux::removal::remove_all,
    oci::{self, Bundle},
    storage::account::Account,
};

/// The socket on which the runtime sends the master of a terminal that it has opened in the container.
const CONSOLE: &str = "console";

/// The order for `weft enter` in a container.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ContainerExec {
    bundle: Bundle,
    dir: PathBuf,
    has_terminal: bool,
}

/// A command, and its differences from the container's first process.
#[derive(Debug, Default)]
pub(crate) struct ExecCommand {
    pub(crate) words: Vec<String>,
    pub(crate) account: Option<Account>,
    pub(crate) working_dir: Option<String>,
    pub(crate) env: BTreeMap<String, String>,
}

impl From<&[String]> for ExecCommand {
    fn from(words: &[String]) -> Self {
        Self {
            words: words.to_vec(),
            ..Self::default()
        }
    }
}

/// The agent's end of a command's start. Dropping it removes the command's directory.
#[derive(Debug)]
pub(crate) struct ExecDir {
    dir: PathBuf,
    console: Option<UnixListener>,
}

impl ExecDir {
    /// Describes `command` as a process like the container's first, on a terminal of (rows, columns) if one is given.
    pub(crate) fn create(
        bundle: Bundle,
        command: &ExecCommand,
        terminal: Option<(u16, u16)>,
    ) -> io::Result<(Self, ContainerExec)> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let mut config: Value = serde_json::from_slice(&fs::read(bundle.config())?)?;
        let mut spec = config["process"].take();
        spec["args"] = json!(command.words);
        spec["terminal"] = json!(terminal.is_some());
        if let Some(account) = &command.account {
            let owner = account.owner();
            spec["user"] =
                json!({"uid": owner.uid, "gid": owner.gid, "additionalGids": account.groups()});
        }
        if let Some(dir) = &command.working_dir {
            spec["cwd"] = json!(dir);
        }
        if let Some(env) = spec["env"].as_array_mut() {
            env.retain(|it| {
                let name = it.as_str().and_then(|it| it.split('=').next());
                name.is_none_or(|it| !command.env.contains_key(it))
            });
            env.extend(
                command
                    .env
                    .iter()
                    .map(|(name, value)| json!(format!("{name}={value}"))),
            );
        }
        if let Some((rows, columns)) = terminal {
            spec["consoleSize"] = json!({"height": rows, "width": columns});
            let is_term = |it: &Value| it.as_str().is_some_and(|it| it.starts_with("TERM="));
            if let Some(env) = spec["env"]
                .as_array_mut()
                .filter(|env| !env.iter().any(is_term))
            {
                env.push(json!("TERM=xterm"));
            }
        }
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let dir = bundle.dir.join(format!("exec.{}.{number}", process::id()));
        fs::create_dir(&dir)?;
        let mut this = Self {
            dir: dir.clone(),
            console: None,
        };
        fs::write(dir.join("process.json"), serde_json::to_vec(&spec)?)?;
        if terminal.is_some() {
            // A socket's path has at most 107 bytes.
            let short = File::open(&dir)?;
            let listener =
                UnixListener::bind(format!("/proc/self/fd/{}/{CONSOLE}", short.as_raw_fd()))?;
            listener.set_nonblocking(true)?;
            this.console = Some(listener);
        }
        let has_terminal = terminal.is_some();
        Ok((
            this,
            ContainerExec {
                bundle,
                dir,
                has_terminal,
            },
        ))
    }

    /// The runtime's connection with the terminal, once the command has started.
    pub(crate) fn console(&self) -> io::Result<UnixStream> {
        let listener = self.console.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let (stream, _) = listener.accept()?;
        stream.set_read_timeout(Some(oci::TIMEOUT))?;
        Ok(stream)
    }
}

impl Drop for ExecDir {
    fn drop(&mut self) {
        // Anything left goes with the bundle.
        let _ = remove_all(&self.dir);
    }
}

impl ContainerExec {
    /// Starts the command as a child of the calling process.
    pub(crate) fn start(&self, program: &str, input: OwnedFd) -> Result<Pid, SpawnError> {
        let failed = failed_to("run the container runtime");
        set_child_subreaper(true).map_err(|error| failed(error.into()))?;
        let mut command = self
            .bundle
            .exec(&self.dir, self.has_terminal.then_some(CONSOLE));
        let mut runtime = command.stdin(input).spawn().map_err(failed)?;
        oci::started(&mut runtime, &self.dir, program, || true)
    }
}

/// Waits for a child; returns its exit code by the shell's convention.
pub(crate) fn wait(child: Pid) -> i32 {
    loop {
        match waitpid(child, None) {
            Ok(WaitStatus::Exited(_, code)) => return code,
            Ok(WaitStatus::Signaled(_, signal, _)) => return 128 + signal as i32,
            Ok(_) | Err(Errno::EINTR) => {}
            // A real-time signal has ended it.
            Err(_) => return 128 + Signal::SIGKILL as i32,
        }
    }
}
