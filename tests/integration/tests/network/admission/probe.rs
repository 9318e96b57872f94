//! One packet that opens a flow, and its fate.
//!
//! A refusal is silent, so it is read from the receiver's counter. Silence alone proves nothing, and is tried again.

use std::{
    io::{ErrorKind, Read},
    net::{IpAddr, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use socket2::{Domain, Protocol, Socket, Type};
use weft_testkit::wait::slowed;
use weft_tests::{Netns, mesh::SOON, wait_for};

/// Below the second after which TCP repeats a SYN.
const RETRY_DELAY: Duration = Duration::from_millis(800);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Tcp(u16),
    Udp(u16),
    Echo,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Answered,
    Refused,
}

impl Call {
    /// Calls until `to` answers or the count of `refusals` rises. A reset or an ICMP error fails the test.
    pub(super) fn fate(self, from: &Netns, to: IpAddr, refusals: impl Fn() -> u64) -> Fate {
        let what = format!("{self:?} to {to} is answered or counted");
        wait_for(&what, SOON, || {
            let (before, start) = (refusals(), Instant::now());
            let mut socket = from.run(|| self.send(to));
            while start.elapsed() < slowed(RETRY_DELAY) {
                match socket.read(&mut [0; 128]) {
                    Ok(_) => return Some(Fate::Answered),
                    Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock, "{what}"),
                }
                if refusals() > before {
                    return Some(Fate::Refused);
                }
                thread::sleep(POLL_INTERVAL);
            }
            None
        })
    }

    fn send(self, to: IpAddr) -> Socket {
        let (kind, protocol, port, payload): (_, _, _, &[u8]) = match (self, to) {
            (Self::Tcp(port), _) => (Type::STREAM, Protocol::TCP, port, &[]),
            (Self::Udp(port), _) => (Type::DGRAM, Protocol::UDP, port, b"question"),
            (Self::Echo, IpAddr::V4(_)) => {
                (Type::DGRAM, Protocol::ICMPV4, 0, b"\x08\0\0\0\0\0\0\0")
            }
            (Self::Echo, IpAddr::V6(_)) => {
                (Type::DGRAM, Protocol::ICMPV6, 0, b"\x80\0\0\0\0\0\0\0")
            }
        };
        let to = SocketAddr::new(to, port);
        let socket = Socket::new(Domain::for_address(to), kind, Some(protocol)).unwrap();
        socket.set_nonblocking(true).unwrap();
        match socket.connect(&to.into()) {
            Ok(()) => drop(socket.send(payload).unwrap()),
            Err(error) => assert_eq!(error.raw_os_error(), Some(libc::EINPROGRESS), "{to}"),
        }
        socket
    }
}
