//! The fence of a single-writer instance: a process that stops the instance at lease expiry, even if the agent is dead
//! or hung.
//!
//! ```text
//!  agent --Order--> fence: first process of a PID namespace --launch.rs--> the instance's command, and what that forks
//!    '--RUN_DIR/lease.json--^  read when the lease that it knows ends
//! ```
//!
//! The kernel kills a PID namespace when its first process exits, and no process can leave it. So no part of the
//! instance outlives the fence, however the fence dies, and no process is looked up by PID. The fence exits after the
//! command and its leftover processes, which get the stop signal and the rest of the grace. It never restarts the
//! command and does not know why a lease ended.
//!
//! A job runs under a fence too, with or without a lease: only a parent learns an exit code, and the agent may be away.
//! So does every container: the fence becomes the parent of its first process, and no process of the runtime stays.

use std::{
    fs,
    io::{self, Write},
    net::Shutdown,
    os::unix::{net::UnixStream, process::CommandExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use control_model::{assignment::Run, goal::runtime::STOP_GRACE_MS};
use nix::{
    errno::Errno,
    sys::{
        signal::{Signal, kill, killpg},
        timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::{Pid, getpid},
};
use serde::{Deserialize, Serialize};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};
use weft_agent_driver::lease::{LeaseRecord, boot, since_boot};

use super::{
    console::Console,
    launch::{Launch, helper_command, read_order, send_order},
};
use crate::{
    container::dns,
    error::SpawnError,
    instance::{
        job::Exit,
        pod::Pod,
        program::signal_number,
        sandbox::{mount_proc, unshare_mounts},
    },
    linux::{
        durable,
        orphans::SignalledSet,
        process::{all_pids, kill_all},
    },
    oci,
};

/// The shell's exit code for SIGKILL.
const KILLED: u8 = 128 + Signal::SIGKILL as u8;

/// The deadline of an instance that needs no lease: a century after boot.
const NO_DEADLINE: Duration = Duration::from_hours(100 * 365 * 24);

/// The agent's instructions to a fence.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FenceOrder {
    /// The instance.
    pub(crate) launch: Launch,
    /// The node that it runs on.
    pub(crate) node: String,
    /// The lease file, with the deadline for single-writer instances; `None` for any other.
    pub(crate) lease: Option<PathBuf>,
    /// The file for a job's [`Exit`].
    pub(crate) exit: Option<PathBuf>,
    /// The stop signal's name.
    pub(crate) stop_signal: String,
    /// Time from the stop signal to SIGKILL after lease expiry. The leads rely on it when they bind the instance
    /// elsewhere.
    pub(crate) grace: Duration,
}

impl FenceOrder {
    /// Time that a single-writer instance has to stop after lease expiry.
    pub(crate) fn grace(run: &Run) -> Duration {
        let configured = run.runtime.grace_s.map(|s| Duration::from_secs(s.into()));
        configured.unwrap_or(Duration::from_millis(STOP_GRACE_MS))
    }

    fn signal(&self) -> Signal {
        let named = signal_number(&self.stop_signal).and_then(|it| it.try_into().ok());
        named.unwrap_or(Signal::SIGTERM)
    }

    /// Sends the stop signal to the command's process group, or to a container's first process alone.
    fn send_stop_signal(&self, child: Pid) {
        // It may have ended just now.
        let Some(container) = &self.launch.container else {
            let _ = killpg(child, self.signal());
            return;
        };
        match signal_number(&self.stop_signal).filter(|it| Signal::try_from(*it).is_err()) {
            // No safe call sends a real-time signal. The runtime's process is reaped like any other.
            Some(number) => _ = container.bundle.kill(number).spawn(),
            None => _ = kill(child, self.signal()),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// It was not started by an agent.
    #[error("this command is internal: only weft agent starts it, as an instance's first process")]
    NotFirst,
    /// It cannot do its work; the instance ends with it.
    #[error("the fencing process of a single-writer instance failed")]
    Io(#[from] io::Error),
}

/// Runs `weft fence`: reads the order from standard input and returns the exit code.
///
/// # Errors
/// If no agent started it, or it cannot do its work.
pub fn fence() -> Result<u8, FenceError> {
    if getpid() != Pid::from_raw(1) {
        return Err(FenceError::NotFirst);
    }
    let (socket, order) = read_order::<FenceOrder>()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    Ok(runtime.block_on(supervise(&order, socket))?)
}

/// Starts the instance and supervises it until it exits or the lease expires.
async fn supervise(order: &FenceOrder, mut socket: UnixStream) -> io::Result<u8> {
    // The first process of a PID namespace receives only the signals that it handles.
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut sigchld = signal(SignalKind::child())?;
    let mut timer = BootTimer::new()?;
    let boot = boot()?;
    // Read the clock last, so that a delay can only stop the instance early.
    let read_lease = || (lease_deadline(order, &boot), since_boot());
    let started = start(order, &boot, read_lease());
    let (mut instance, mut deadline) = match started {
        // Its container ends with the fence.
        Ok(_) if order.launch.is_check => return Ok(0),
        Ok(started) => started,
        Err(reason) => {
            // An agent that has gone meanwhile needs no answer.
            let _ = socket.write_all(&serde_json::to_vec(&reason)?);
            return Ok(0);
        }
    };
    // Standard input is another handle of it.
    let _ = socket.shutdown(Shutdown::Both);
    loop {
        let (lease, now) = read_lease();
        let wake = match deadline.next(lease, now) {
            FenceAction::Run { until } => until,
            FenceAction::End { by } => {
                if instance.code.is_none() {
                    instance.terminate(order, "it has one writer, and the lease ended; restore the cluster's connection to the leads");
                }
                by
            }
            FenceAction::Kill => return Ok(instance.finish(order)),
        };
        timer.set(wake)?;
        tokio::select! {
            // A machine that shuts down signals the fence and the command at once.
            biased;
            _ = sigterm.recv() => instance.terminate(order, "it was told to stop"),
            _ = sigchld.recv() => match instance.reap() {
                Survivors::Nobody => return Ok(instance.finish(order)),
                Survivors::Others => {
                    instance.signal_orphans();
                    if !instance.is_terminating {
                        deadline.end(since_boot());
                    }
                }
                Survivors::All => {}
            },
            tick = timer.ticks.recv() => tick.ok_or_else(|| io::Error::other("the timer failed"))?,
        }
    }
}

fn start(
    order: &FenceOrder,
    boot: &str,
    (lease, now): (Option<Duration>, Duration),
) -> Result<(Instance, FenceDeadline), SpawnError> {
    let Some(mut expiry) = lease.filter(|expiry| now < *expiry) else {
        let reason = "it has one writer, and the cluster has no lease";
        return Err(SpawnError::Transient(reason.to_owned()));
    };
    let run = |error: io::Error| SpawnError::Transient(format!("failed to run it: {error}"));
    // The fence finds leftover processes through its own /proc.
    let mounted = unshare_mounts(&order.launch.sandbox.pods).and_then(|()| mount_proc());
    mounted.map_err(run)?;
    let pod = &order.launch.sandbox.pod;
    if order
        .launch
        .container
        .as_ref()
        .is_some_and(|it| !it.options.host_network)
    {
        dns::spawn(&Pod::named(&order.launch.sandbox.pods, pod.clone())).map_err(run)?;
    }
    let console = order.launch.container.as_ref().filter(|it| it.options.tty);
    let console = console.map(|it| Console::listen(&it.bundle));
    let console = console.transpose().map_err(run)?;
    let (mut command, socket) =
        helper_command(Path::new("/proc/self/exe"), "launch", pod).map_err(run)?;
    let mut child = command.process_group(0).spawn().map_err(run)?;
    drop(command); // And with it the other end of the socket.
    if let Err(reason) = send_order(socket, &order.launch) {
        // It ends by itself, unless it hangs.
        let _ = child.kill().and_then(|()| child.wait());
        return Err(reason);
    }
    let child = match &order.launch.container {
        None => Pid::from_raw(child.id().cast_signed()),
        Some(container) => {
            // The container may run before the runtime exits, so the wait must end with the lease.
            let has_lease = || {
                if since_boot() >= expiry {
                    expiry = lease_deadline(order, boot).unwrap_or(expiry);
                }
                since_boot() < expiry
            };
            let program = order.launch.command.first().map_or("", String::as_str);
            oci::started(&mut child, &container.bundle.dir, program, has_lease)?
        }
    };
    let instance = Instance {
        _console: console,
        ..Instance::new(child, order.signal())
    };
    Ok((instance, FenceDeadline::new(expiry, order.grace)))
}

/// The instance's deadline as time since boot; `None` if the lease file is unreadable.
fn lease_deadline(order: &FenceOrder, boot: &str) -> Option<Duration> {
    let Some(path) = &order.lease else {
        return Some(NO_DEADLINE);
    };
    let lease: LeaseRecord = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    lease.fence_at(&order.node, boot)
}

/// Every process of the namespace but the fence.
fn other_processes() -> Vec<i32> {
    all_pids().filter(|pid| *pid != 1).collect()
}

/// The processes of the namespace.
#[derive(Debug)]
struct Instance {
    /// The command.
    child: Pid,
    /// The command's exit code.
    code: Option<u8>,
    signal: Signal,
    is_terminating: bool,
    /// The reason for which the command got the stop signal.
    interruption: Option<&'static str>,
    signalled: SignalledSet,
    _console: Option<Console>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Survivors {
    /// The command, perhaps with others.
    All,
    /// Only the command's leftover processes.
    Others,
    Nobody,
}

impl Instance {
    fn new(child: Pid, signal: Signal) -> Self {
        Self {
            child,
            code: None,
            signal,
            is_terminating: false,
            interruption: None,
            signalled: SignalledSet::default(),
            _console: None,
        }
    }

    /// Sends the stop signal, once.
    fn terminate(&mut self, order: &FenceOrder, reason: &'static str) {
        if std::mem::replace(&mut self.is_terminating, true) {
            return;
        }
        if order.lease.is_some() || order.exit.is_some() {
            tracing::warn!(reason, "sending the stop signal to this instance's process");
        }
        if self.code.is_none() {
            self.interruption = Some(reason);
            self.signalled.group = Some(self.child.as_raw());
            order.send_stop_signal(self.child);
        }
    }

    /// Sends the stop signal to leftover processes.
    fn signal_orphans(&mut self) {
        self.signalled
            .signal_orphans(&other_processes(), self.signal);
    }

    /// Records a job's exit; returns the fence's exit code.
    fn finish(&self, order: &FenceOrder) -> u8 {
        let code = self.code.unwrap_or(KILLED);
        let Some(path) = &order.exit else {
            return code;
        };
        // Nothing may outlast its grace while the disk is slow.
        kill_all(&other_processes());
        let exit = match self.interruption {
            Some(reason) => Exit::interrupted(code.into(), self.signal, reason),
            None => Exit::with(code.into()),
        };
        if let Err(error) = durable::write(path, &exit) {
            tracing::warn!(
                %error,
                help = "the job may run again after a restart; free space on this host, or repair its disk",
                "failed to write the job's exit code to disk"
            );
        }
        u8::try_from(exit.code).unwrap_or(KILLED)
    }

    /// Reaps all exited processes, including orphans, which the first process inherits.
    fn reap(&mut self) -> Survivors {
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) if pid == self.child => {
                    self.code = Some(u8::try_from(code).unwrap_or(u8::MAX));
                }
                Ok(WaitStatus::Signaled(pid, signal, _)) if pid == self.child => {
                    self.code = Some(128 + signal as u8);
                }
                Ok(WaitStatus::StillAlive) if self.code.is_none() => return Survivors::All,
                Ok(WaitStatus::StillAlive) => return Survivors::Others,
                Err(Errno::ECHILD) => return Survivors::Nobody,
                // A process killed by a real-time signal is reaped, but its PID is not returned.
                Err(_) if kill(self.child, None::<Signal>) == Err(Errno::ESRCH) => {
                    self.code.get_or_insert(KILLED);
                }
                Ok(_) | Err(_) => {}
            }
        }
    }
}

/// An instance's deadline, on the boot clock.
#[derive(Debug)]
struct FenceDeadline {
    expiry: Duration,
    is_expired: bool,
    /// Time from the deadline to SIGKILL.
    grace: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FenceAction {
    /// Let it run, and check again at `until`.
    Run { until: Duration },
    /// Send the stop signal.
    End { by: Duration },
    /// The grace has elapsed.
    Kill,
}

impl FenceDeadline {
    fn new(expiry: Duration, grace: Duration) -> Self {
        Self {
            expiry,
            is_expired: false,
            grace,
        }
    }

    /// The command exited at `now` and left processes behind.
    fn end(&mut self, now: Duration) {
        if !std::mem::replace(&mut self.is_expired, true) {
            self.expiry = self.expiry.min(now);
        }
    }

    /// The next action, given the deadline read from the lease file. With `None` the previous deadline applies. Once
    /// termination has begun, a renewal does not cancel it.
    fn next(&mut self, lease: Option<Duration>, now: Duration) -> FenceAction {
        if !self.is_expired {
            self.expiry = lease.unwrap_or(self.expiry);
            self.is_expired = now >= self.expiry;
        }
        let by = self.expiry + self.grace;
        if !self.is_expired {
            FenceAction::Run { until: self.expiry }
        } else if now < by {
            FenceAction::End { by }
        } else {
            FenceAction::Kill
        }
    }
}

/// A timer on the boot clock. It fires on resume if it expired during suspension.
#[derive(Debug)]
struct BootTimer {
    timer: Arc<TimerFd>,
    ticks: mpsc::Receiver<()>,
}

impl BootTimer {
    fn new() -> io::Result<Self> {
        let timer = TimerFd::new(ClockId::CLOCK_BOOTTIME, TimerFlags::TFD_CLOEXEC)?;
        let timer = Arc::new(timer);
        let (tick, ticks) = mpsc::channel(1);
        let waiter = timer.clone();
        std::thread::Builder::new().spawn(move || {
            while waiter.wait().is_ok() && tick.blocking_send(()).is_ok() {}
        })?;
        Ok(Self { timer, ticks })
    }

    fn set(&self, at: Duration) -> io::Result<()> {
        let at = Expiration::OneShot(at.into());
        Ok(self.timer.set(at, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?)
    }
}

#[cfg(test)]
mod tests {
    use std::{process::Command, time::Instant};

    use super::*;

    const GRACE: Duration = Duration::from_secs(5);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn an_instance_runs_as_long_as_its_lease_is_renewed() {
        let mut deadline = FenceDeadline::new(at(10), GRACE);
        for (lease, now, until) in [
            (Some(10), 0, 10),
            (Some(17), 10, 17),
            (None, 16, 17), // The file cannot be read: the last word counts.
            (Some(12), 11, 12),
        ] {
            let next = deadline.next(lease.map(at), at(now));
            assert_eq!(
                next,
                FenceAction::Run { until: at(until) },
                "{lease:?} at {now}"
            );
        }
    }

    #[test]
    fn an_instance_without_a_lease_ends_politely_and_then_by_force() {
        let mut deadline = FenceDeadline::new(at(10), GRACE);
        let by = at(10) + GRACE;
        assert_eq!(deadline.next(Some(at(10)), at(10)), FenceAction::End { by });
        let late = Some(at(60));
        assert_eq!(
            deadline.next(late, at(12)),
            FenceAction::End { by },
            "a late renewal"
        );
        assert_eq!(deadline.next(late, by), FenceAction::Kill);
    }

    #[test]
    fn leftover_children_have_the_grace_whatever_becomes_of_the_lease() {
        let mut deadline = FenceDeadline::new(at(60), GRACE);
        deadline.end(at(12));
        let by = at(12) + GRACE;
        assert_eq!(deadline.next(Some(at(70)), at(12)), FenceAction::End { by });
        deadline.end(at(14));
        assert_eq!(deadline.next(Some(at(70)), at(14)), FenceAction::End { by });
        assert_eq!(deadline.next(None, by), FenceAction::Kill);
    }

    #[test]
    fn a_machine_that_slept_through_the_grace_gives_none() {
        let mut deadline = FenceDeadline::new(at(10), GRACE);
        assert_eq!(deadline.next(None, at(3600)), FenceAction::Kill);
    }

    #[test]
    fn a_command_that_ends_by_a_signal_without_a_name_has_ended() {
        // `reap` waits for every child, so it cannot share a process with other tests.
        if std::env::var_os("WEFT_TEST_ALONE").is_none() {
            let mut again = Command::new(std::env::current_exe().unwrap());
            again.arg("a_command_that_ends_by_a_signal_without_a_name");
            let output = again.env("WEFT_TEST_ALONE", "1").output().unwrap();
            let stdout = String::from_utf8_lossy(&output.stdout);
            return assert!(stdout.contains("1 passed"), "{output:?}");
        }
        let mut child = Command::new("sh")
            .args(["-c", "kill -40 $$"])
            .spawn()
            .unwrap();
        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
        let deadline = Instant::now() + at(10);
        let mut instance = Instance::new(pid, Signal::SIGTERM);
        let code = loop {
            instance.reap();
            if let Some(code) = instance.code {
                break code;
            }
            assert!(Instant::now() < deadline, "it counts as running");
            std::thread::yield_now();
        };
        assert_eq!(code, KILLED);
        assert!(child.wait().is_err(), "it was waited for");
    }

    #[test]
    fn a_fence_must_be_the_first_process() {
        let error = fence().unwrap_err().to_string();
        assert!(error.contains("weft agent"), "{error}");
    }
}
