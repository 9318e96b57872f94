//! The kernel's figures and limits of a TCP socket, and a process's sockets.

use std::{
    fs,
    mem::MaybeUninit,
    os::fd::{AsRawFd, OwnedFd},
    path::PathBuf,
};

use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::rate::{RoundTrip, Sample};

/// Four segments, so that a loss is still noticed without a timeout.
const MIN_WINDOW_BYTES: f64 = 6_000.0;
/// `TCPI_OPT_TIMESTAMPS` of linux/tcp.h.
const HAS_TIMESTAMPS: u8 = 1;

pub(crate) struct Reading {
    pub(crate) inode: u64,
    pub(crate) sent: Sample,
    pub(crate) received: Sample,
}

/// `None` unless it is a TCP socket that has made a round trip.
pub(crate) fn read(socket: &OwnedFd) -> Option<Reading> {
    let mut info = MaybeUninit::<libc::tcp_info>::zeroed();
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, and all of the struct's fields are integers.
    let info = unsafe {
        let (fd, to) = (socket.as_raw_fd(), info.as_mut_ptr().cast());
        let code = libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, to, &raw mut length);
        (code == 0).then(|| info.assume_init())
    };
    let info = info.filter(|it| it.tcpi_rtt != 0)?;
    let measured = |rtt_us: u32| RoundTrip::Seconds(f64::from(rtt_us) / 1e6);
    // Without timestamps, `tcpi_rcv_rtt` is a minimum (`tcp_rcv_rtt_update`).
    let inward = match info.tcpi_options & HAS_TIMESTAMPS {
        0 => RoundTrip::WindowBytes(info.tcpi_rcv_ssthresh.into()),
        _ => measured(info.tcpi_rcv_rtt),
    };
    let sample = |bytes, round_trip| Sample {
        bytes,
        round_trip,
        min_rtt_s: f64::from(info.tcpi_min_rtt) / 1e6,
    };
    Some(Reading {
        inode: rustix::fs::fstat(socket).ok()?.st_ino,
        sent: sample(info.tcpi_bytes_acked, measured(info.tcpi_rtt)),
        received: sample(info.tcpi_bytes_received, inward),
    })
}

pub(crate) fn pace(socket: &OwnedFd, bytes_s: f64) {
    set(
        socket,
        (libc::SOL_SOCKET, libc::SO_MAX_PACING_RATE),
        bytes_s as u32,
    );
}

pub(crate) fn clamp(socket: &OwnedFd, window_bytes: f64) {
    let bytes = window_bytes.max(MIN_WINDOW_BYTES) as i32;
    set(
        socket,
        (libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP),
        bytes as u32,
    );
}

fn set(socket: &OwnedFd, (level, name): (i32, i32), value: u32) {
    let length = size_of::<u32>() as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes of `value`.
    unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            (&raw const value).cast(),
            length,
        )
    };
}

pub(crate) struct Process {
    pidfd: OwnedFd,
    descriptors: PathBuf,
}

impl Process {
    pub(crate) fn open(pid: u32) -> Option<Self> {
        let pidfd = pidfd_open(Pid::from_raw(pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
        let descriptors = format!("/proc/{pid}/fd").into();
        Some(Self { pidfd, descriptors })
    }

    /// Copies of its sockets' descriptors.
    pub(crate) fn sockets(&self) -> Vec<OwnedFd> {
        let entries = fs::read_dir(&self.descriptors)
            .into_iter()
            .flatten()
            .flatten();
        let sockets = entries.filter(|it| {
            fs::read_link(it.path()).is_ok_and(|it| it.to_string_lossy().starts_with("socket:"))
        });
        let numbers = sockets.filter_map(|it| it.file_name().to_str()?.parse().ok());
        let copies = numbers.map(|it| pidfd_getfd(&self.pidfd, it, PidfdGetfdFlags::empty()));
        copies.flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    #[test]
    fn a_process_shows_the_bytes_of_its_tcp_sockets() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(&[0; 4_321]).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        server.read_exact(&mut [0; 4_321]).unwrap();
        let sockets = Process::open(std::process::id()).unwrap().sockets();
        let mut received =
            Vec::from_iter(sockets.iter().filter_map(read).map(|it| it.received.bytes));
        received.sort_unstable();
        assert_eq!(received, [0, 4_321]);
    }
}
