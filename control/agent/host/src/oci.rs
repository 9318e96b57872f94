//! The host's OCI runtime, runc or crun, and the bundle that it runs.
//!
//! ```text
//!  RUN_DIR/pods/POD/bundle/
//!      config.json   the container (container/spec.rs)     state/     the runtime's own
//!      rootfs/, files/   mount points, used only in the runtime's mount namespace
//!      pid, log      the outcome of its start              exec.N/    the same for one command inside it
//! ```
//!
//! The runtime always detaches, so none of its processes stays. It manages no cgroups: it inherits the instance's.

use std::{
    env, fs,
    io::{self, Read},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use super::error::SpawnError;
use crate::linux::process::describe_status;

/// Each bundle has its own state directory, so one ID serves all.
const ID: &str = "weft-container";
/// The socket on which the runtime sends a container's terminal. It is beside the bundle, which the launcher makes anew.
pub(crate) const CONSOLE: &str = "../console";
/// The default `PATH` of Docker and containerd, for the image, the runtime and its hooks.
pub(crate) const DEFAULT_PATH: &str =
    "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Timeout for one call of the runtime, with the hooks of a GPU driver.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_LOG_BYTES: u64 = 64 << 10;
const MAX_MESSAGE_CHARS: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Runtime {
    path: PathBuf,
    kind: Kind,
    version: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    Runc,
    Crun,
}

impl Runtime {
    /// The executable files that may be a runtime, in the order of preference.
    pub(crate) fn candidates(configured: Option<&Path>) -> Vec<PathBuf> {
        let path = format!("{}:{DEFAULT_PATH}", env::var("PATH").unwrap_or_default());
        let names = match configured {
            Some(name) => vec![name],
            None => vec![Path::new("runc"), Path::new("crun")],
        };
        // Joining an absolute path replaces the directory.
        let find = |name| {
            let mut files = env::split_paths(&path).map(|dir| dir.join(name));
            files.find(|file| file.is_absolute() && is_executable(file))
        };
        names.into_iter().filter_map(find).collect()
    }

    /// Identifies a runtime, and checks that it works on this host.
    pub(crate) fn probe(path: &Path) -> Result<Self, String> {
        let shown = path.display();
        let text = version_text(path).map_err(|error| format!("failed to run {shown}: {error}"))?;
        let (kind, version) = parse_version(&text).ok_or_else(|| {
            format!("{shown} is neither runc nor crun: name one in driver.local.runtime")
        })?;
        if kind == Kind::Crun && Path::new("/sys/fs/cgroup/unified/cgroup.procs").exists() {
            return Err(format!(
                "{shown} refuses hosts with both cgroup v1 and v2: apt-get install runc"
            ));
        }
        Ok(Self {
            path: path.to_owned(),
            kind,
            version,
        })
    }

    /// Its name and version, as in `runc 1.1.5`.
    pub(crate) fn describe(&self) -> String {
        let name = match self.kind {
            Kind::Runc => "runc",
            Kind::Crun => "crun",
        };
        format!("{name} {}", self.version)
    }
}

pub(crate) fn is_executable(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
}

fn version_text(path: &Path) -> io::Result<String> {
    let mut command = Command::new(path);
    command.arg("--version").stdin(Stdio::null());
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    wait(&mut child, VERSION_TIMEOUT, || true)?;
    let mut text = [0; 256];
    let length = child
        .stdout
        .take()
        .expect("stdout is piped")
        .read(&mut text)?;
    Ok(String::from_utf8_lossy(&text[..length]).into_owned())
}

fn parse_version(text: &str) -> Option<(Kind, String)> {
    let words: Vec<_> = text.lines().next()?.split_whitespace().collect();
    let (kind, version) = match words[..] {
        ["runc", "version", version] => (Kind::Runc, version),
        ["crun", "version", version] => (Kind::Crun, version),
        _ => return None,
    };
    let version = version.chars().filter(char::is_ascii_graphic).take(40);
    Some((kind, version.collect()))
}

/// Waits for a child. Kills it on timeout, or once `may_run` returns false.
pub(crate) fn wait(
    child: &mut Child,
    timeout: Duration,
    mut may_run: impl FnMut() -> bool,
) -> io::Result<ExitStatus> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        if Instant::now() >= deadline || !may_run() {
            child.kill().and_then(|()| child.wait())?;
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// One container's directory, with the runtime that runs it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Bundle {
    pub(crate) runtime: Runtime,
    pub(crate) dir: PathBuf,
}

impl Bundle {
    pub(crate) fn config(&self) -> PathBuf {
        self.dir.join("config.json")
    }

    /// The command that starts the container. [`started`] reads its outcome from the bundle's directory.
    pub(crate) fn run(&self, console: Option<&str>) -> Command {
        self.with_bundle(self.detached("run", &self.dir), console)
    }

    /// The command that creates the container, whose first process waits instead of executing the program.
    pub(crate) fn create(&self, console: Option<&str>) -> Command {
        let mut command = self.command(&self.dir);
        command
            .args(["create", "--pid-file"])
            .arg(self.dir.join("pid"));
        self.with_bundle(command, console)
    }

    fn with_bundle(&self, mut command: Command, console: Option<&str>) -> Command {
        if let Some(socket) = console {
            command.args(["--console-socket", socket]);
        }
        command.arg("--bundle").arg(&self.dir).arg(ID);
        command
    }

    /// The command that starts `dir/process.json` in the container, and sends any terminal to `dir/console`.
    pub(crate) fn exec(&self, dir: &Path, console: Option<&str>) -> Command {
        let mut command = self.detached("exec", dir);
        command.arg("--process").arg(dir.join("process.json"));
        // Relative to the working directory, because a socket's path has at most 107 bytes.
        if let Some(socket) = console {
            command.args(["--console-socket", socket]);
        }
        command.arg(ID);
        command
    }

    /// The command that sends a signal to the container's first process.
    pub(crate) fn kill(&self, signal: i32) -> Command {
        let mut command = self.command(&self.dir);
        command.args(["kill", ID, &signal.to_string()]);
        command
    }

    fn detached(&self, verb: &str, dir: &Path) -> Command {
        let mut command = self.command(dir);
        command.args([verb, "--detach", "--pid-file"]);
        command.arg(dir.join("pid"));
        command
    }

    fn command(&self, dir: &Path) -> Command {
        let mut command = Command::new(&self.runtime.path);
        command.env_clear().env("PATH", DEFAULT_PATH);
        command.current_dir(dir).stdin(Stdio::null());
        command.arg("--root").arg(self.dir.join("state"));
        command.arg("--log").arg(dir.join("log"));
        command
            .arg("--log-format=json")
            .arg(match self.runtime.kind {
                // It then accepts read-only cgroup hierarchies.
                Kind::Runc => "--rootless=true",
                Kind::Crun => "--cgroup-manager=disabled",
            });
        command
    }
}

/// Waits for the runtime that starts `program` from `dir`; returns the PID of the started process.
pub(crate) fn started(
    runtime: &mut Child,
    dir: &Path,
    program: &str,
    may_run: impl FnMut() -> bool,
) -> Result<Pid, SpawnError> {
    let failed = |cause| SpawnError::Transient(format!("the container runtime failed: {cause}"));
    let status = wait(runtime, TIMEOUT, may_run).map_err(|error| failed(error.to_string()))?;
    if status.success() {
        let pid = fs::read_to_string(dir.join("pid")).unwrap_or_default();
        let pid = pid.trim().parse().map(Pid::from_raw);
        return pid.map_err(|_| failed("it wrote no PID".to_owned()));
    }
    let mut log = Vec::new();
    // A runtime that was killed has written none.
    let _ =
        fs::File::open(dir.join("log")).and_then(|it| it.take(MAX_LOG_BYTES).read_to_end(&mut log));
    let message = last_error(&String::from_utf8_lossy(&log));
    let message = message.unwrap_or_else(|| describe_status(status));
    Err(exec_error(program, &message).unwrap_or_else(|| failed(message)))
}

/// The last error in a runtime's JSON log, as one bounded line.
fn last_error(log: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Line {
        level: String,
        msg: String,
    }
    let mut lines = log.lines().rev().flat_map(serde_json::from_str::<Line>);
    let message = lines.find(|line| line.level == "error")?.msg;
    let message = message.replace(char::is_control, " ");
    Some(message.chars().take(MAX_MESSAGE_CHARS).collect())
}

/// Recognises the runtime's message for a program that the image lacks or that is not executable.
fn exec_error(program: &str, message: &str) -> Option<SpawnError> {
    let message = message.to_lowercase();
    if !message.contains("exec: \"") && !message.contains("executable") {
        return None;
    }
    let is_missing = message.contains("not found") || message.contains("no such file");
    let problem = match (is_missing, program.contains('/')) {
        (true, true) => {
            "the image has no such file; correct entrypoint or command, with each argument as its own item"
        }
        (true, false) => {
            "the image has no such program in its PATH; correct entrypoint or command, with each argument as its own item"
        }
        (false, _) => "it is not executable in the image",
    };
    Some(SpawnError::Permanent(format!(
        "failed to run {program:?}: {problem}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_runc_and_crun_are_runtimes() {
        let runc = parse_version("runc version 1.1.5+ds1\ncommit: 1\n");
        assert_eq!(runc, Some((Kind::Runc, "1.1.5+ds1".to_owned())));
        let crun = parse_version("crun version 1.8.1\n");
        assert_eq!(crun, Some((Kind::Crun, "1.8.1".to_owned())));
        let error = Runtime::probe(Path::new("/bin/true")).unwrap_err();
        assert!(error.contains("driver.local.runtime"), "{error}");
    }

    #[test]
    fn a_missing_program_is_told_from_other_failures() {
        for (message, problem) in [
            (
                "unable to start container process: exec: \"app\": executable file not found in $PATH",
                Some("in its PATH"),
            ),
            (
                "executable file `app` not found in $PATH: No such file or directory",
                Some("in its PATH"),
            ),
            ("exec: \"app\": permission denied", Some("not executable")),
            ("error mounting \"/a\": no such file or directory", None),
        ] {
            let log = serde_json::json!({"level": "error", "msg": message});
            let log = format!("{log}\n{{\"level\":\"warning\",\"msg\":\"later\"}}\nbroken");
            match (exec_error("app", &last_error(&log).unwrap()), problem) {
                (Some(SpawnError::Permanent(reason)), Some(part)) => {
                    assert!(reason.contains(part), "{reason}");
                }
                (error, problem) => assert_eq!((error, problem), (None, None)),
            }
        }
    }
}
