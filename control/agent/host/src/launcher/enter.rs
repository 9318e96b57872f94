//! Starts a command inside a running instance, for `weft exec` and probes.
//!
//! ```text
//!  agent --standard input, cgroup.procs files, order--> weft enter --exec--> the command
//!        <---error------------------------------------'
//! ```
//!
//! `weft enter` starts in the instance's namespaces. It joins the cgroups before it executes the command, because
//! children that were forked earlier would stay outside. The instance's mounts hide the cgroup hierarchies, so the
//! agent passes their files as descriptors.

use std::{
    collections::BTreeMap,
    fmt::Display,
    fs::File,
    io::{self, IoSlice, IoSliceMut, IsTerminal},
    mem::MaybeUninit,
    net::Shutdown,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    path::Path,
    process::{Child, Command},
};

use nix::unistd::Pid;
use rustix::{
    cmsg_space,
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
    },
    process::{ioctl_tiocsctty, setsid},
};
use serde::{Deserialize, Serialize};

use super::{
    environment::environment,
    launch::{LaunchError, helper_command, read_order, send_order},
};
use crate::{
    container::exec::{self, ContainerExec, ExecCommand, ExecDir},
    error::{SpawnError, exec_error, failed_to},
    instance::{
        pod::{Pod, PodRecord},
        sandbox::reset_oom_score,
    },
    linux::{capabilities::restrict_host_program, netns::on_thread, process::kill_command},
    shared::Shared,
    storage::account::Account,
};

/// Room for standard input and one file per cgroup hierarchy, of which v1 has four.
const DESCRIPTORS: usize = cmsg_space!(ScmRights(5));

/// The reason why a command or a probe did not succeed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RunError {
    /// The agent could not run it, which says nothing about the instance.
    #[error("{0}")]
    Agent(String),
    #[error("{0}")]
    Instance(String),
}

impl From<String> for RunError {
    fn from(reason: String) -> Self {
        Self::Instance(reason)
    }
}

impl From<RunError> for String {
    fn from(error: RunError) -> Self {
        error.to_string()
    }
}

/// The order for `weft enter`.
#[derive(Debug, Serialize, Deserialize)]
struct ExecOrder {
    program: String,
    arguments: Vec<String>,
    env: BTreeMap<String, String>,
    account: Option<Account>,
    /// In a container the runtime sets the arguments, environment and user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    container: Option<ContainerExec>,
}

/// Starts `command` in a session of its own. Its standard streams are pipes, or a terminal for a host program.
pub(crate) fn spawn(
    shared: &Shared,
    record: &PodRecord,
    command: &[String],
    streams: [OwnedFd; 3],
) -> Result<Child, RunError> {
    if record.container.is_some() {
        return spawn_in_container(shared, record, &command.into(), streams);
    }
    let pod = Pod::of(&shared.pods, &record.id)?;
    let mut order = ExecOrder::new(command)?;
    order.env = environment(&shared.pods, record);
    order.account = record
        .run
        .runtime
        .user
        .as_deref()
        .map(Account::find)
        .transpose()?;
    if streams[0].is_terminal() {
        let term = order.env.entry("TERM".to_owned());
        term.or_insert_with(|| "xterm".to_owned());
    }
    start_helper(shared, &pod, record, &order, streams)
}

pub(crate) fn spawn_in_container(
    shared: &Shared,
    record: &PodRecord,
    command: &ExecCommand,
    streams: [OwnedFd; 3],
) -> Result<Child, RunError> {
    let pod = Pod::of(&shared.pods, &record.id)?;
    let container = record.container.as_ref().ok_or_else(not_a_container)?;
    let mut order = ExecOrder::new(&command.words)?;
    let (_dir, exec) =
        ExecDir::create(pod.bundle(container), command, None).map_err(not_entered)?;
    order.container = Some(exec);
    start_helper(shared, &pod, record, &order, streams)
}

/// Starts `command` on a terminal of (rows, columns) that belongs to the container; returns its master too.
pub(crate) fn spawn_on_container_terminal(
    shared: &Shared,
    record: &PodRecord,
    command: &[String],
    size: (u16, u16),
) -> Result<(Child, File), RunError> {
    let pod = Pod::of(&shared.pods, &record.id)?;
    let bundle = pod.bundle(record.container.as_ref().ok_or_else(not_a_container)?);
    let mut order = ExecOrder::new(command)?;
    let (dir, exec) = ExecDir::create(bundle, &command.into(), Some(size)).map_err(not_entered)?;
    order.container = Some(exec);
    let null = || {
        let file = File::options().read(true).write(true).open("/dev/null");
        file.map(OwnedFd::from).map_err(not_entered)
    };
    let mut child = start_helper(shared, &pod, record, &order, [null()?, null()?, null()?])?;
    let master = dir.console().and_then(receive_descriptors);
    match master.and_then(|mut all| all.pop().ok_or(io::ErrorKind::InvalidData.into())) {
        Ok(master) => Ok((child, master.into())),
        Err(error) => Err(abort(&mut child, not_entered(error))),
    }
}

fn start_helper(
    shared: &Shared,
    pod: &Pod,
    record: &PodRecord,
    order: &ExecOrder,
    [input, output, errors]: [OwnedFd; 3],
) -> Result<Child, RunError> {
    let process = record
        .process
        .ok_or_else(|| "no process of it runs".to_owned())?;
    let groups = shared.cgroups.open(pod.name());
    let started = on_thread(|| {
        if let Some(account) = &order.account {
            // Only their owner can reopen them by name (`/dev/stderr`).
            for stream in [&input, &output, &errors] {
                account.chown_fd(stream)?;
            }
        }
        // The instance's mounts may hide the binary's path.
        let weft = File::open(&shared.weft)?;
        let path = format!("/proc/self/fd/{}", weft.as_raw_fd());
        let (mut helper, socket) = helper_command(Path::new(&path), "enter", pod.name())?;
        let groups = groups.iter().map(AsFd::as_fd);
        let descriptors: Vec<_> = [input.as_fd()].into_iter().chain(groups).collect();
        send_descriptors(&socket, &descriptors)?;
        pod.join(process, record)?;
        let helper = helper.current_dir(".").stdout(output).stderr(errors);
        Ok((helper.spawn()?, socket))
    });
    let (mut child, socket) = started.map_err(not_entered)?;
    match send_order(socket, order) {
        Ok(()) => Ok(child),
        Err(SpawnError::Permanent(reason) | SpawnError::Transient(reason)) => {
            Err(abort(&mut child, reason).into())
        }
    }
}

/// Ends a helper whose start has failed; returns `reason`.
pub(crate) fn abort<E>(helper: &mut Child, reason: E) -> E {
    kill_command(Pid::from_raw(helper.id().cast_signed()));
    // It may have ended by itself, or not lead a group yet.
    let _ = helper.kill().and_then(|()| helper.wait());
    reason
}

pub(crate) fn not_entered(error: impl Display) -> RunError {
    RunError::Agent(format!("failed to enter the instance: {error}"))
}

fn not_a_container() -> String {
    "the instance is not a container".to_owned()
}

/// Runs `weft enter`: reads the order from standard input and executes the command. For a container it waits for the
/// command instead, and returns its exit code.
///
/// # Errors
/// If no agent started it. All other errors go to the order's sender.
pub fn enter() -> Result<i32, LaunchError> {
    let descriptors = receive_descriptors(io::stdin()).map_err(LaunchError)?;
    let (mut socket, order) = read_order::<ExecOrder>().map_err(LaunchError)?;
    // The sender may be gone.
    match order.start(descriptors) {
        Ok(command) => {
            let _ = socket.shutdown(Shutdown::Both);
            Ok(exec::wait(command))
        }
        Err(reason) => {
            let _ = serde_json::to_writer(&mut socket, &reason);
            Ok(0)
        }
    }
}

impl ExecOrder {
    fn new(command: &[String]) -> Result<Self, String> {
        let (program, arguments) = command.split_first().ok_or("there is no command")?;
        Ok(Self {
            program: program.clone(),
            arguments: arguments.to_vec(),
            env: BTreeMap::new(),
            account: None,
            container: None,
        })
    }

    /// Executes a host program, or starts the command of a container and returns its PID.
    fn start(&self, descriptors: Vec<OwnedFd>) -> Result<Pid, SpawnError> {
        let input = self
            .prepare(descriptors)
            .map_err(failed_to("enter the instance"))?;
        if let Some(container) = &self.container {
            return container.start(&self.program, input);
        }
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).envs(&self.env).stdin(input);
        Err(exec_error(&self.program, &command.exec()))
    }

    /// Makes the calling process, which must be single-threaded, a part of the instance. Returns the command's input.
    fn prepare(&self, descriptors: Vec<OwnedFd>) -> io::Result<OwnedFd> {
        let mut descriptors = descriptors.into_iter();
        let input = descriptors.next().ok_or(io::ErrorKind::InvalidData)?;
        setsid()?;
        if input.is_terminal() {
            ioctl_tiocsctty(&input)?;
        }
        reset_oom_score()?;
        for procs in descriptors {
            rustix::io::write(procs, b"0")?;
        }
        if self.container.is_none() {
            restrict_host_program()?;
        }
        self.account.iter().try_for_each(Account::switch_to)?;
        Ok(input)
    }
}

/// Sends descriptors with one byte of data, which a stream socket needs to carry them (unix(7)).
fn send_descriptors(socket: &UnixStream, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); DESCRIPTORS];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::Error::other("it has too many cgroups"));
    }
    sendmsg(
        socket,
        &[IoSlice::new(&[0])],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}

pub(super) fn receive_descriptors(socket: impl AsFd) -> io::Result<Vec<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); DESCRIPTORS];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let data = &mut [IoSliceMut::new(&mut byte)];
    recvmsg(socket, data, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(descriptors)) => Ok(descriptors.collect()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
