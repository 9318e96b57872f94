//! A supervisor's orders to stop, which it awaits together with the end of its process.

use std::{
    io::{self, Read, Write},
    os::{fd::AsFd, unix::net::UnixStream},
    sync::mpsc::{self, SendError, TryRecvError},
    time::Duration,
};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::POLL_INTERVAL;
use crate::linux::process::Process;

/// The driver's end. The channel closes before the socket, so a supervisor that wakes sees it closed.
#[derive(Debug)]
pub(crate) struct Sender {
    stops: mpsc::Sender<Duration>,
    socket: UnixStream,
}

#[derive(Debug)]
pub(crate) struct Mailbox {
    stops: mpsc::Receiver<Duration>,
    socket: UnixStream,
}

pub(crate) fn pair() -> io::Result<(Sender, Mailbox)> {
    let ((sender, stops), (socket, receiver)) = (mpsc::channel(), UnixStream::pair()?);
    socket.set_nonblocking(true)?;
    receiver.set_nonblocking(true)?;
    let mailbox = Mailbox {
        stops,
        socket: receiver,
    };
    Ok((
        Sender {
            stops: sender,
            socket,
        },
        mailbox,
    ))
}

impl Sender {
    /// Fails if the supervisor has exited.
    pub(crate) fn stop(&self, grace: Duration) -> Result<(), SendError<Duration>> {
        self.stops.send(grace).inspect(|()| self.wake())
    }

    pub(crate) fn wake(&self) {
        // A full socket wakes it too.
        let _ = (&self.socket).write(&[0]);
    }
}

impl Mailbox {
    /// The grace period of the next stop.
    pub(super) fn next_stop(&self) -> Result<Duration, TryRecvError> {
        self.stops.try_recv()
    }

    /// Sleeps until the driver has news or `process` ends, for at most `limit`.
    pub(super) fn wait(&self, process: Option<Process>, mut limit: Duration) {
        let pid = process.and_then(|it| Pid::from_raw(it.pid));
        let pidfd = pid.and_then(|it| pidfd_open(it, PidfdFlags::empty()).ok());
        if process.is_some() && pidfd.is_none() {
            limit = limit.min(POLL_INTERVAL);
        }
        let fds = pidfd.iter().map(AsFd::as_fd).chain([self.socket.as_fd()]);
        let mut fds: Vec<_> = fds.map(|it| PollFd::new(it, PollFlags::POLLIN)).collect();
        let limit = PollTimeout::try_from(limit.as_micros().div_ceil(1_000));
        // The caller looks at everything again, also after an interruption.
        let _ = poll(&mut fds, limit.unwrap_or(PollTimeout::MAX));
        let _ = (&self.socket).read(&mut [0; 64]);
    }
}
