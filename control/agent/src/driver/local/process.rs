//! Starts, inspects and signals a pod's processes. A single-writer instance or a job runs under a fence (`fence.rs`),
//! which the rest of the driver treats as the instance's process.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    io,
    os::unix::process::{CommandExt, ExitStatusExt},
    path::Path,
    process::{Child, ExitStatus},
};

use control_core::{assignment::Run, goal::Writers};
use nix::{
    errno::Errno,
    sched::{CloneFlags, unshare},
    sys::signal::{Signal, kill, killpg},
    unistd::{Pid, getpid},
};
use serde::{Deserialize, Serialize};

use super::{
    Shared,
    account::Account,
    fence::Order,
    job::Job,
    launch::{Launch, hand_over, waiting},
    mounts::{MountedFile, volumes},
    output::LOG_MAX,
    pod::{Pod, PodRecord, Process, host_name, identity, on_a_thread},
    secrets,
    surroundings::InstanceSandbox,
};

/// The variable that holds the path of the identity file.
pub(super) const IDENTITY_FILE: &str = "WEFT_IDENTITY_FILE";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SpawnError {
    /// A permanent failure.
    Never(String),
    /// A transient failure.
    NotNow(String),
}

/// Starts the instance's command in its network namespace and its surroundings.
pub(super) fn start(
    shared: &Shared,
    pod: &Pod,
    kept: &PodRecord,
) -> Result<(Child, Process), SpawnError> {
    program(&kept.run).map_err(SpawnError::Never)?;
    // It waits until its secrets are set.
    given(kept).map_err(SpawnError::NotNow)?;
    let not_now = |what: &str| {
        let what = what.to_owned();
        move |error: io::Error| SpawnError::NotNow(format!("failed to {what}: {error}"))
    };
    let output = shared.recorder.pipe(pod);
    let output = output.map_err(not_now("open the pipe to its log"))?;
    let errors = output.try_clone();
    let errors = errors.map_err(not_now("open the pipe to its log"))?;
    let written = pod
        .write_hosts(kept)
        .and_then(|()| pod.write_identity(kept));
    written.map_err(not_now("write who it is"))?;
    let runtime = &kept.run.runtime;
    let account = runtime.user.as_deref().map(Account::find).transpose();
    let account = account.map_err(SpawnError::Never)?;
    let private = pod.private(&shared.data);
    let private = private.map_err(not_now("make its private directories"))?;
    let volumes = volumes(
        &shared.volumes,
        &kept.id,
        &kept.run,
        account.as_ref(),
        &private,
    )?;
    let files = runtime.files.iter().map(|file| MountedFile {
        path: file.path.clone(),
        content: file.content.clone().into_bytes(),
        mode: file.mode,
    });
    // Without a configured user the command may switch users itself. Only the instance sees these files.
    let mode = if account.is_some() { 0o400 } else { 0o444 };
    let files = files.chain(secrets::files(&kept.run, mode)).collect();
    let launch = Launch {
        command: kept.run.command.clone(),
        env: environment(&shared.pods, kept),
        working_dir: runtime.working_dir.clone(),
        surroundings: InstanceSandbox {
            pods: shared.pods.clone(),
            pod: pod.name().to_owned(),
            host: host_name(&kept.id),
            data: shared.data.clone(),
            private,
            groups: shared
                .cgroups
                .make(pod.name(), kept.run.requests, runtime.limits),
            volumes,
            files,
            account,
        },
    };
    let lease = (kept.run.writers == Writers::One).then(|| shared.lease.clone());
    let job = (!runtime.restart.is_always()).then(|| shared.job(pod));
    let is_fenced = lease.is_some() || job.is_some();
    let verb = if is_fenced { "fence" } else { "launch" };
    let waiting = waiting(&shared.weft, verb, pod.name());
    let (mut command, line) = waiting.map_err(not_now("make its process"))?;
    command.stdout(output).stderr(errors).process_group(0);
    let spawned = on_a_thread(|| {
        pod.enter()?;
        if is_fenced {
            // The next process that this thread makes is the first of a namespace.
            unshare(CloneFlags::CLONE_NEWPID)?;
        }
        command.spawn()
    });
    drop(command); // And with it the process's end of the line.
    let mut child = spawned.map_err(not_now("make its process"))?;
    let pid = i32::try_from(child.id()).expect("the kernel's pids are below 2^22");
    // A process that has ended already is a zombie until it is waited for, so its stat is there.
    let start = stat(pid).map_or(0, |stat| stat.start);
    let process = Process { pid, start };
    let begin = || {
        if !is_fenced {
            return hand_over(line, &launch);
        }
        shared.cgroups.keep(child.id());
        // Persist before sending the order, so that the next agent finds every single-writer instance after a crash. A
        // fence without an order exits by itself.
        let started = PodRecord {
            life: kept.life + 1,
            serves: false,
            process: Some(process),
            ..kept.clone()
        };
        pod.keep(&started).map_err(not_now("keep its state"))?;
        if let Some(job) = &job {
            job.begin(kept).map_err(not_now("record its start"))?;
        }
        let order = Order {
            launch,
            node: kept.node.clone(),
            lease,
            exit: job.as_ref().map(Job::exit_path),
            stop_signal: stop_signal(&kept.run).as_str().to_owned(),
            grace: Order::grace(&kept.run),
        };
        hand_over(line, &order)
    };
    if let Err(reason) = begin() {
        // It may have ended by itself.
        let _ = child.kill().and_then(|()| child.wait());
        if let Some(Err(error)) = job.as_ref().map(Job::remove) {
            tracing::warn!(pod = pod.name(), %error, "failed to remove the record of a job");
        }
        return Err(reason);
    }
    Ok((child, process))
}

pub(super) fn stop_signal(run: &Run) -> Signal {
    let signal = run.runtime.stop_signal;
    let signal = signal.and_then(|signal| signal.name().parse().ok());
    signal.unwrap_or(Signal::SIGTERM)
}

/// The instance's program and arguments, or the reason it has none.
pub(super) fn program(run: &Run) -> Result<(&String, &[String]), String> {
    run.command.split_first().ok_or_else(|| match &run.image {
        Some(image) => format!(
            "image {image:?} needs a cluster that runs containers: give the service a command to run it here"
        ),
        None => "it has no command".to_owned(),
    })
}

/// Explains a failed exec. For a program that is not in PATH, the error is "permission denied" if the user cannot
/// access one of PATH's directories.
pub(super) fn not_run(program: &str, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::PermissionDenied && !program.contains('/') {
        return format!(
            "failed to run {program:?}: its user finds none in the directories of PATH"
        );
    }
    format!("failed to run {program:?}: {error}")
}

pub(super) fn refused(program: &str, error: &io::Error) -> SpawnError {
    use io::ErrorKind::{InvalidInput, NotFound, PermissionDenied};
    let why = not_run(program, error);
    let never = matches!(error.kind(), NotFound | PermissionDenied | InvalidInput)
        || error.raw_os_error() == Some(Errno::ENOEXEC as i32);
    if never {
        SpawnError::Never(why)
    } else {
        SpawnError::NotNow(why)
    }
}

/// The full environment: the instance's variables, its location and identity file, and as defaults the agent's PATH and
/// the user's variables.
pub(super) fn environment(pods: &Path, kept: &PodRecord) -> BTreeMap<String, String> {
    let mut env = kept.run.env.clone();
    // An instance with a missing secret is not started.
    env.extend(given(kept).unwrap_or_default());
    env.insert("WEFT_NODE".to_owned(), kept.node.clone());
    let identity = identity(pods).to_string_lossy().into_owned();
    env.insert(IDENTITY_FILE.to_owned(), identity);
    if let Ok(path) = std::env::var("PATH") {
        env.entry("PATH".to_owned()).or_insert(path);
    }
    // An unknown user was refused earlier.
    let account = kept.run.runtime.user.as_deref().map(Account::find);
    for (name, value) in account.iter().flatten().flat_map(Account::env) {
        env.entry(name.clone()).or_insert_with(|| value.clone());
    }
    env
}

/// Its secrets, as variables.
fn given(kept: &PodRecord) -> Result<BTreeMap<String, String>, String> {
    let namespace = kept.id.service.split('/').next().unwrap_or_default();
    secrets::variables(namespace, &kept.run)
}

/// The exit code, by the shell's convention.
pub(super) fn exit_code(status: ExitStatus) -> i32 {
    let signal = status.signal().unwrap_or_default();
    status.code().unwrap_or(128 + signal)
}

/// Describes an exit status.
pub(super) fn ending(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("its process exited with {code}"),
        (None, Some(signal)) => match Signal::try_from(signal) {
            Ok(signal) => format!("its process was ended by {signal}"),
            Err(_) => format!("its process was ended by signal {signal}"),
        },
        (None, None) => "its process ended".to_owned(),
    }
}

/// Whether it runs; a zombie does not.
pub(super) fn is_alive(process: Process) -> bool {
    stat(process.pid).is_some_and(|stat| stat.start == process.start && stat.runs)
}

/// Whether it is the fence of an instance: the only processes that are in another PID namespace than the agent.
pub(super) fn is_fence(process: Process) -> bool {
    let namespace = |of: &str| fs::read_link(format!("/proc/{of}/ns/pid")).ok();
    let its = namespace(&process.pid.to_string());
    its.is_some() && its != namespace("self")
}

/// Signals the process and its group, unless the process is gone.
pub(super) fn signal(process: Process, signal: Signal) {
    if is_alive(process) {
        // It may have exited since the check, but the group ID is not reused while the group has members.
        let _ = killpg(Pid::from_raw(process.pid), signal);
    }
}

/// Kills all `pids`; returns whether there were any.
pub(super) fn kill_all(pids: &[i32]) -> bool {
    for pid in pids {
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
    !pids.is_empty()
}

/// Rotates the log of an instance that writes it directly, because an earlier version started it. The instance appends,
/// so it continues at the new end.
pub(super) fn rotate(pod: &Pod) -> io::Result<()> {
    let log = pod.log();
    if pod.output().exists() || fs::metadata(&log)?.len() <= LOG_MAX {
        return Ok(());
    }
    let old = log.with_extension("1");
    let copied = fs::copy(&log, &old);
    if copied.is_err() {
        fs::remove_file(&old)?;
    }
    OpenOptions::new().write(true).open(&log)?.set_len(0)?;
    copied.map(drop)
}

/// The calling process.
pub(super) fn this_process() -> Process {
    let pid = getpid().as_raw();
    let start = stat(pid).map_or(0, |stat| stat.start);
    Process { pid, start }
}

/// Fields of proc_pid_stat(5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stat {
    pub(super) runs: bool,
    pub(super) parent: i32,
    pub(super) group: i32,
    pub(super) start: u64,
}

pub(super) fn stat(pid: i32) -> Option<Stat> {
    parse_stat(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Fields 3 (state), 4 (parent), 5 (group) and 22 (start) of proc_pid_stat(5); the name before them may hold anything.
fn parse_stat(text: &str) -> Option<Stat> {
    let mut fields = text.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?;
    Some(Stat {
        runs: !matches!(state, "Z" | "X" | "x"),
        parent: fields.next()?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        start: fields.nth(16)?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_is_nowhere_is_not_called_forbidden() {
        let denied = io::Error::from(io::ErrorKind::PermissionDenied);
        assert!(not_run("psql", &denied).ends_with("PATH"));
        assert!(not_run("/srv/app", &denied).ends_with("permission denied"));
    }

    #[test]
    fn a_processs_start_is_read_behind_any_name() {
        let rest = "S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4711 20";
        let stat = Stat {
            runs: true,
            parent: 1,
            group: 2,
            start: 4711,
        };
        assert_eq!(parse_stat(&format!("77 (a ) b (c) {rest}")), Some(stat));
        let zombie = rest.replacen('S', "Z", 1);
        assert!(!parse_stat(&format!("77 (x) {zombie}")).unwrap().runs);
        assert_eq!(parse_stat("77 (x) S 1 2"), None);
        assert_eq!(parse_stat(""), None);
    }

    #[test]
    fn this_process_is_alive_and_one_with_another_start_is_not() {
        let pid = i32::try_from(std::process::id()).unwrap();
        let start = stat(pid).unwrap().start;
        assert!(is_alive(Process { pid, start }));
        let start = start + 1;
        assert!(!is_alive(Process { pid, start }));
    }

    #[test]
    fn a_long_log_that_the_instance_writes_itself_is_put_aside() {
        let dir = tempfile::tempdir().unwrap();
        let pod = Pod::named(dir.path(), "a".to_owned());
        fs::create_dir(dir.path().join("a")).unwrap();
        fs::write(pod.log(), "short").unwrap();
        rotate(&pod).unwrap();
        assert_eq!(fs::read(pod.log()).unwrap(), b"short");
        let long = usize::try_from(LOG_MAX).unwrap() + 1;
        fs::write(pod.log(), vec![b'x'; long]).unwrap();
        rotate(&pod).unwrap();
        assert_eq!(fs::metadata(pod.log()).unwrap().len(), 0);
        let old = fs::metadata(pod.log().with_extension("1")).unwrap();
        assert_eq!(old.len(), LOG_MAX + 1);
    }
}
