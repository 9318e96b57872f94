//! A supervisor's events from the driver, which it awaits together with the end of its process.

use std::{
    io::{self, Read, Write},
    os::{fd::AsFd, unix::net::UnixStream},
    sync::mpsc::{self, SendError, TryRecvError},
    time::Duration,
};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use weft_agent_driver::lifecycle::Event;

use super::POLL_INTERVAL;
use crate::linux::process::Process;

/// The driver's end. The channel closes before the socket, so a supervisor that wakes sees it closed.
#[derive(Debug)]
pub(crate) struct Sender {
    events: mpsc::Sender<Event>,
    socket: UnixStream,
}

#[derive(Debug)]
pub(crate) struct Mailbox {
    events: mpsc::Receiver<Event>,
    socket: UnixStream,
}

pub(crate) fn pair() -> io::Result<(Sender, Mailbox)> {
    let ((sender, events), (socket, receiver)) = (mpsc::channel(), UnixStream::pair()?);
    socket.set_nonblocking(true)?;
    receiver.set_nonblocking(true)?;
    let mailbox = Mailbox {
        events,
        socket: receiver,
    };
    Ok((
        Sender {
            events: sender,
            socket,
        },
        mailbox,
    ))
}

impl Sender {
    /// Fails if the supervisor has exited.
    pub(crate) fn send(&self, event: Event) -> Result<(), SendError<Event>> {
        self.events.send(event).inspect(|()| self.wake())
    }

    pub(crate) fn wake(&self) {
        // A full socket wakes it too.
        let _ = (&self.socket).write(&[0]);
    }
}

impl Mailbox {
    pub(super) fn next_event(&self) -> Result<Event, TryRecvError> {
        self.events.try_recv()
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
