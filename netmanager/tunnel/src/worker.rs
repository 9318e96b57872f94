//! A worker: one thread that carries both directions between its queue of the TUN device and its socket.

use std::{io, os::fd::AsFd};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};

use super::{device::Device, inbound::Inbound, outbound::Outbound, tun::TunQueue};

/// Runs worker `number` until the device is closed.
///
/// # Errors
/// When the TUN device is gone.
pub(super) fn run(device: &Device, tun: &TunQueue, number: usize) -> io::Result<()> {
    let (mut inbound, mut outbound) = (Inbound::new(device, tun), Outbound::new(device, tun));
    while let Some(listener) = device.listener() {
        let socket = &listener.sockets[number];
        loop {
            let mut fds = [socket.as_fd(), tun.as_fd(), listener.retired.as_fd()]
                .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            let timeout = if outbound.has_backlog() {
                PollTimeout::ZERO
            } else {
                PollTimeout::NONE
            };
            match poll(&mut fds, timeout) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
            let [has_datagrams, has_packets, is_retired] = fds.map(|fd| fd.any() != Some(false));
            if has_datagrams {
                inbound.receive(socket);
            }
            // A write to the device often causes a reply, such as an ACK, before it returns.
            if has_packets || has_datagrams {
                outbound.read(socket)?;
            }
            outbound.send_queued(socket);
            if is_retired {
                break;
            }
        }
    }
    Ok(())
}
