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
    fs::File,
    io::{self, IoSlice, IoSliceMut, IsTerminal},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::{net::UnixStream, process::CommandExt},
    },
    path::Path,
    process::{Child, Command},
};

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
    account::Account,
    environment::environment,
    error::{SpawnError, exec_error},
    launch::{LaunchError, helper_command, read_order, send_order},
    netns::on_thread,
    pod::{Pod, PodRecord},
    sandbox::reset_oom_score,
    shared::Shared,
};

/// Room for standard input and one file per cgroup hierarchy, of which v1 has three.
const DESCRIPTORS: usize = cmsg_space!(ScmRights(4));

/// The order for `weft enter`.
#[derive(Debug, Serialize, Deserialize)]
struct ExecOrder {
    program: String,
    arguments: Vec<String>,
    env: BTreeMap<String, String>,
    account: Option<Account>,
}

/// Starts `command` in a session of its own. Its standard streams are pipes or a terminal.
pub(super) fn spawn(
    shared: &Shared,
    record: &PodRecord,
    command: &[String],
    [input, output, errors]: [OwnedFd; 3],
) -> Result<Child, String> {
    let (program, arguments) = command.split_first().ok_or("there is no command")?;
    let process = record.process.ok_or("no process of it runs")?;
    let pod = Pod::of(&shared.pods, &record.id)?;
    let user = record.run.runtime.user.as_deref();
    let mut order = ExecOrder {
        program: program.clone(),
        arguments: arguments.to_vec(),
        env: environment(&shared.pods, record),
        account: user.map(Account::find).transpose()?,
    };
    if input.is_terminal() {
        let term = order.env.entry("TERM".to_owned());
        term.or_insert_with(|| "xterm".to_owned());
    }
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
        pod.join(process, &record.run)?;
        let helper = helper.current_dir(".").stdout(output).stderr(errors);
        Ok((helper.spawn()?, socket))
    });
    let (mut child, socket) =
        started.map_err(|error| format!("failed to enter the instance: {error}"))?;
    if let Err(SpawnError::Permanent(reason) | SpawnError::Transient(reason)) =
        send_order(socket, &order)
    {
        // It may have ended by itself.
        let _ = child.kill().and_then(|()| child.wait());
        return Err(reason);
    }
    Ok(child)
}

/// Runs `weft enter`: reads the order from standard input and executes the command.
///
/// # Errors
/// If no agent started it. All other errors go to the order's sender.
pub fn enter() -> Result<(), LaunchError> {
    let descriptors = receive_descriptors().map_err(LaunchError)?;
    let (mut socket, order) = read_order::<ExecOrder>().map_err(LaunchError)?;
    let reason = match order.prepare(descriptors) {
        Ok(mut command) => exec_error(&order.program, &command.exec()),
        Err(error) => SpawnError::Transient(format!("failed to enter the instance: {error}")),
    };
    // The sender may be gone.
    let _ = serde_json::to_writer(&mut socket, &reason);
    Ok(())
}

impl ExecOrder {
    /// Makes the calling process, which must be single-threaded, a part of the instance.
    fn prepare(&self, descriptors: Vec<OwnedFd>) -> io::Result<Command> {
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
        self.account.iter().try_for_each(Account::switch_to)?;
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).envs(&self.env).stdin(input);
        Ok(command)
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

fn receive_descriptors() -> io::Result<Vec<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); DESCRIPTORS];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let data = &mut [IoSliceMut::new(&mut byte)];
    recvmsg(io::stdin(), data, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(descriptors)) => Ok(descriptors.collect()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
