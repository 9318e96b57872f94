//! The launcher: a process that reads an order, enters the instance's sandbox and executes its program. The sandbox is
//! thus complete before the program's first instruction, and the multi-threaded agent runs no code between fork and
//! exec.
//!
//! ```text
//!  agent (or fence) --Launch--> weft launch --exec--> the instance's command
//!                  <--why not--'
//! ```

use std::{
    collections::BTreeMap,
    env,
    io::{self, Read, Write},
    net::Shutdown,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    account::Account,
    private::WORKING_DIR,
    process::{IDENTITY_FILE, SpawnError, refused},
    surroundings::InstanceSandbox,
};

/// Timeout for starting the command.
const PATIENCE: Duration = Duration::from_secs(10);

/// The order for a launcher.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Launch {
    /// The program and its arguments.
    pub(super) command: Vec<String>,
    pub(super) env: BTreeMap<String, String>,
    /// Defaults to the instance's private working directory.
    pub(super) working_dir: Option<String>,
    pub(super) surroundings: InstanceSandbox,
}

#[derive(Debug, thiserror::Error)]
#[error("weft agent starts the processes of its instances, nobody else")]
pub struct LaunchError(#[source] pub(super) io::Error);

/// Runs `weft launch`: reads the order from standard input and executes the program.
///
/// # Errors
/// If no agent started it. All other errors go to the order's sender.
pub fn launch() -> Result<(), LaunchError> {
    let (mut line, order) = take::<Launch>().map_err(LaunchError)?;
    let why = order.start();
    // The sender may be gone.
    let _ = serde_json::to_writer(&mut line, &why);
    Ok(())
}

impl Launch {
    /// Executes the program; returns only on failure.
    fn start(&self) -> SpawnError {
        let Some((program, arguments)) = self.command.split_first() else {
            return SpawnError::Never("it has no command".to_owned());
        };
        let env = self.env.iter().filter(|(name, _)| *name != IDENTITY_FILE);
        let words = self.command.iter().chain(env.map(|(_, value)| value));
        if let Err(error) = self.surroundings.enter(words.map(String::as_str)) {
            return SpawnError::NotNow(format!("failed to prepare its surroundings: {error}"));
        }
        let dir = self.working_dir.as_deref().unwrap_or(WORKING_DIR);
        if let Err(error) = env::set_current_dir(dir) {
            return SpawnError::Never(format!(
                "workingDir: {dir:?} cannot be used: {error}: make it on this machine, or mount a volume there"
            ));
        }
        let account = self.surroundings.account.as_ref();
        if let Some(Err(error)) = account.map(Account::take_on) {
            return SpawnError::NotNow(format!("user: failed to become it: {error}"));
        }
        let error = Command::new(program)
            .args(arguments)
            .env_clear()
            .envs(&self.env)
            .stdin(Stdio::null())
            .exec();
        refused(program, &error)
    }
}

/// Builds the command `weft VERB POD` and the socket on which it awaits its order. It runs this binary, even if the
/// file has been replaced.
pub(super) fn waiting(weft: &Path, verb: &str, pod: &str) -> io::Result<(Command, UnixStream)> {
    let (own, its) = UnixStream::pair()?;
    let mut command = Command::new(weft);
    command
        .arg0("weft")
        .args([verb, pod])
        .env_clear()
        .current_dir("/")
        .stdin(OwnedFd::from(its));
    Ok((command, own))
}

/// Sends the order and returns the outcome. A successful exec sends no reply.
pub(super) fn hand_over(mut line: UnixStream, order: &impl Serialize) -> Result<(), SpawnError> {
    let mut talk = || {
        line.set_read_timeout(Some(PATIENCE))?;
        line.write_all(&serde_json::to_vec(order)?)?;
        line.shutdown(Shutdown::Write)?;
        let mut answer = Vec::new();
        line.read_to_end(&mut answer)?;
        io::Result::Ok(answer)
    };
    match talk() {
        Ok(answer) if answer.is_empty() => Ok(()),
        Ok(answer) => Err(serde_json::from_slice(&answer).unwrap_or_else(|error| {
            SpawnError::NotNow(format!("its start was answered with nonsense: {error}"))
        })),
        Err(error) => Err(SpawnError::NotNow(format!(
            "its process did not say whether it runs: {error}"
        ))),
    }
}

/// Reads an order from standard input; returns it with the socket for the reply.
pub(super) fn take<T: DeserializeOwned>() -> io::Result<(UnixStream, T)> {
    let mut line = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    line.peer_addr()?;
    let mut order = Vec::new();
    line.read_to_end(&mut order)?;
    Ok((line, serde_json::from_slice(&order)?))
}
