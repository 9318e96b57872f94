//! The launcher: a process that reads an order, enters the instance's sandbox and executes its program. The sandbox is
//! thus complete before the program's first instruction, and the multi-threaded agent runs no code between fork and
//! exec.
//!
//! ```text
//!  agent (or fence) --Launch--> weft launch --exec--> the instance's command
//!                  <---error---'
//! ```

use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, Read, Write},
    net::Shutdown,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use rustix::fs::{Access, access};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::environment::IDENTITY_FILE;
use crate::{
    container::{Container, Program},
    error::{SpawnError, exec_error},
    instance::{program::search_paths, sandbox::Sandbox},
    oci::{self, is_executable},
    storage::{account::Account, private_dirs::WORKING_DIR},
};

/// Timeout for starting the command, which may include a call of the container runtime.
const START_TIMEOUT: Duration = oci::TIMEOUT.saturating_add(Duration::from_secs(10));

/// The order for a launcher.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Launch {
    /// The program and its arguments.
    pub(crate) command: Vec<String>,
    pub(crate) env: BTreeMap<String, String>,
    /// Defaults to the instance's private working directory.
    pub(crate) working_dir: Option<String>,
    #[serde(rename = "surroundings")]
    pub(crate) sandbox: Sandbox,
    /// `None` for a program of the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) container: Option<Container>,
    /// True if everything is done but executing the program.
    #[serde(default)]
    pub(crate) is_check: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("this command is internal: only weft agent starts it, to launch an instance")]
pub struct LaunchError(#[source] pub(crate) io::Error);

/// Runs `weft launch`: reads the order from standard input and executes the program.
///
/// # Errors
/// If no agent started it. All other errors go to the order's sender.
pub fn launch() -> Result<(), LaunchError> {
    let (mut socket, order) = read_order::<Launch>().map_err(LaunchError)?;
    if let Err(reason) = order.start() {
        // The sender may be gone.
        let _ = serde_json::to_writer(&mut socket, &reason);
    }
    Ok(())
}

impl Launch {
    /// Executes the program; returns only on failure, or after a check.
    fn start(&self) -> Result<(), SpawnError> {
        let Some((program, arguments)) = self.command.split_first() else {
            return Err(SpawnError::Permanent("it has no command".to_owned()));
        };
        if let Some(container) = &self.container {
            let program = Program {
                command: &self.command,
                env: &self.env,
                working_dir: self.working_dir.as_deref(),
                is_check: self.is_check,
            };
            return Err(container.start(&program, &self.sandbox));
        }
        let env = self.env.iter().filter(|(name, _)| *name != IDENTITY_FILE);
        let words = self.command.iter().chain(env.map(|(_, value)| value));
        if let Err(error) = self.sandbox.enter(words.map(String::as_str)) {
            return Err(SpawnError::Transient(format!(
                "failed to prepare its sandbox: {error}"
            )));
        }
        let dir = self.working_dir.as_deref().unwrap_or(WORKING_DIR);
        if let Err(error) = env::set_current_dir(dir) {
            return Err(SpawnError::Permanent(format!(
                "workingDir: {dir:?} cannot be used: {error}: make it on this machine, or mount a volume there"
            )));
        }
        let account = self.sandbox.account.as_ref();
        if let Some(Err(error)) = account.map(Account::switch_to) {
            return Err(SpawnError::Transient(format!(
                "user: failed to switch to the user: {error}"
            )));
        }
        if self.is_check {
            return self.find_program(program, Path::new(dir));
        }
        let error = Command::new(program)
            .args(arguments)
            .env_clear()
            .envs(&self.env)
            .stdin(Stdio::null())
            .exec();
        Err(exec_error(program, &error))
    }

    /// Looks for a host program as `execvp` would. The files of a volume may have another owner by the start.
    fn find_program(&self, program: &str, dir: &Path) -> Result<(), SpawnError> {
        let may_run = |path: &PathBuf| match fs::metadata(path) {
            _ if self
                .sandbox
                .volumes
                .iter()
                .all(|it| it.is_resolved || !path.starts_with(&it.to)) =>
            {
                is_executable(path) && access(path, Access::EXEC_OK).is_ok()
            }
            Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
            Ok(_) => is_executable(path),
        };
        let paths = search_paths(program, dir, self.env.get("PATH").cloned());
        paths.iter().any(may_run).then_some(()).ok_or_else(|| {
            SpawnError::Permanent(format!(
                "this node has no program {program:?} that its user may run: install it"
            ))
        })
    }
}

/// Builds the command `weft VERB POD` and the socket on which it awaits its order. It runs this binary, even if the
/// file has been replaced.
pub(crate) fn helper_command(
    weft: &Path,
    verb: &str,
    pod: &str,
) -> io::Result<(Command, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = Command::new(weft);
    command
        .arg0("weft")
        .args([verb, pod])
        .env_clear()
        .current_dir("/")
        .stdin(OwnedFd::from(theirs));
    Ok((command, ours))
}

/// Sends the order and returns the outcome. A successful exec sends no reply.
pub(crate) fn send_order(mut socket: UnixStream, order: &impl Serialize) -> Result<(), SpawnError> {
    let mut exchange = || {
        socket.set_read_timeout(Some(START_TIMEOUT))?;
        socket.write_all(&serde_json::to_vec(order)?)?;
        socket.shutdown(Shutdown::Write)?;
        let mut reply = Vec::new();
        socket.read_to_end(&mut reply)?;
        io::Result::Ok(reply)
    };
    match exchange() {
        Ok(reply) if reply.is_empty() => Ok(()),
        Ok(reply) => Err(serde_json::from_slice(&reply).unwrap_or_else(|error| {
            SpawnError::Transient(format!("its launcher sent an invalid reply: {error}"))
        })),
        Err(error) => Err(SpawnError::Transient(format!(
            "its launcher did not reply: {error}"
        ))),
    }
}

/// Reads an order from standard input; returns it with the socket for the reply.
pub(crate) fn read_order<T: DeserializeOwned>() -> io::Result<(UnixStream, T)> {
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.peer_addr()?;
    let mut order = Vec::new();
    socket.read_to_end(&mut order)?;
    Ok((socket, serde_json::from_slice(&order)?))
}
