//! Keeps Weft's own bulk transfers from filling the buffer of a thin line, where leases and users' calls would wait behind them.
//!
//! A thread watches the round trip of each TCP socket. Once it stands above its lowest, the thread paces the sender
//! (`SO_MAX_PACING_RATE`) or narrows the receiver's window (`TCP_WINDOW_CLAMP`), as LEDBAT (RFC 6817) and rLEDBAT (RFC 9840)
//! do. It needs nothing of the other end, and so also works with registries and with restic.
//!
//! A socket on a line without a queue is never touched. All of it is best effort: a transfer that cannot be watched runs as plain TCP.

mod rate;
mod socket;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    os::fd::{AsFd, OwnedFd},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use self::rate::Rate;

/// Short enough that slow start adds little to a queue, and long enough for a few packets at 256 kbit/s.
const INTERVAL: Duration = Duration::from_millis(250);

/// Watches sockets until its last clone is dropped.
#[derive(Clone, Debug)]
#[must_use]
pub struct Scavenger(mpsc::Sender<OwnedFd>);

impl Scavenger {
    /// Watches nothing yet.
    pub fn start() -> Self {
        Self::spawn(None)
    }

    /// Watches a socket in place of the last. It stays open until then, or until just after the drop.
    pub fn watch(&self, socket: impl AsFd) {
        if let Ok(socket) = socket.as_fd().try_clone_to_owned() {
            let _ = self.0.send(socket);
        }
    }

    /// Watches all TCP sockets of this process or of a child, those that it opens later too.
    pub fn of_process(pid: u32) -> Self {
        Self::spawn(socket::Process::open(pid))
    }

    fn spawn(process: Option<socket::Process>) -> Self {
        let (sender, offered) = mpsc::channel();
        let watch = move || {
            let (mut known, mut last) = (BTreeMap::<u64, [Rate; 2]>::new(), Instant::now());
            let mut single = None;
            loop {
                match offered.recv_timeout(INTERVAL) {
                    Ok(socket) => single = Some(socket),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                let all = Vec::from_iter(process.iter().flat_map(socket::Process::sockets));
                let elapsed = std::mem::replace(&mut last, Instant::now()).elapsed();
                // A new socket ends the wait early, and one burst would then count as its best rate.
                let elapsed = elapsed.max(INTERVAL);
                let mut before = std::mem::take(&mut known);
                for socket in all.iter().chain(&single) {
                    let Some(read) = socket::read(socket) else {
                        continue;
                    };
                    let [mut out, mut inward] = before.remove(&read.inode).unwrap_or_default();
                    if let Some(rate) = out.step(read.sent, elapsed) {
                        socket::pace(socket, rate);
                    }
                    if let Some(rate) = inward.step(read.received, elapsed) {
                        socket::clamp(socket, rate * inward.rtt_s);
                    }
                    known.insert(read.inode, [out, inward]);
                }
            }
        };
        let _ = thread::Builder::new().name("scavenger".into()).spawn(watch);
        Self(sender)
    }
}
