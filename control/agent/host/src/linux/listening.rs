//! Lists a network namespace's listening sockets and their families through sock_diag(7), without connecting.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::fd::AsRawFd,
};

use control_model::goal::{Port, Protocol};
use nix::{
    errno::Errno,
    sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket},
};
use weft_agent_driver::Families;

/// `SOCK_DIAG_BY_FAMILY` (linux/sock_diag.h).
const BY_FAMILY: u16 = 20;
/// `NLM_F_REQUEST | NLM_F_DUMP` (linux/netlink.h).
const DUMP: u16 = 0x301;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const HEADER: usize = 16;
/// `struct inet_diag_req_v2` and `struct inet_diag_msg` (linux/inet_diag.h).
const REQUEST: usize = 56;
const MESSAGE: usize = 72;
const TCP: u8 = 6;
const TCP_LISTEN: u32 = 10;
const UDP: u8 = 17;
/// `TCP_CLOSE`, the state of a UDP server.
const UNCONNECTED: u32 = 7;
/// The attribute of IPv6 listeners that says whether they leave IPv4 to others.
const V6ONLY: u16 = 11;
/// As much as the kernel puts into one datagram of a dump.
const DATAGRAM: usize = 32 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Listener {
    address: IpAddr,
    port: u16,
    /// An IPv6 listener that takes no IPv4.
    is_v6only: bool,
    /// Its accept queue is full.
    is_full: bool,
}

impl Listener {
    /// The families on which it accepts connections to one of `addresses`.
    fn families_for(&self, addresses: &[IpAddr]) -> Families {
        let is_any = self.address.is_unspecified();
        let has = |family: fn(&IpAddr) -> bool| {
            let mut own = addresses.iter().filter(|address| family(address));
            own.any(|address| is_any || address.to_canonical() == self.address.to_canonical())
        };
        let (v4, v6) = match self.address {
            IpAddr::V4(_) => (true, false),
            IpAddr::V6(address) if address.to_ipv4_mapped().is_some() => (true, false),
            IpAddr::V6(_) => (is_any && !self.is_v6only, true),
        };
        Families {
            v4: v4 && has(IpAddr::is_ipv4),
            v6: v6 && has(IpAddr::is_ipv6),
        }
    }
}

/// The reason an instance accepts no connections.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortCheckError {
    /// The sock_diag query failed.
    #[error("failed to list the listening sockets")]
    Unknown(#[from] io::Error),
    /// One of its ports takes no connections.
    #[error("the instance takes no connection on TCP port {port}: {reason}")]
    Port { port: u16, reason: String },
}

/// Checks that the TCP ports of `ports` take connections to `addresses` in the calling thread's network namespace, and by
/// which families. An `unprobed` port may be closed.
pub(crate) fn listening_families(
    ports: &[Port],
    unprobed: &BTreeSet<u16>,
    addresses: &[IpAddr],
) -> Result<Families, PortCheckError> {
    let tcp = ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    let tcp: Vec<u16> = tcp.map(|port| port.target_port).collect();
    if tcp.is_empty() {
        return Ok(Families::BOTH);
    }
    let families = check_ports(&tcp, unprobed, addresses, &listeners()?)?;
    if families.v4 {
        return Ok(families);
    }
    // IPv4 is listed first, so a server that starts between the two dumps looks IPv6-only.
    check_ports(&tcp, unprobed, addresses, &listeners()?)
}

/// True if one of the TCP ports takes connections to `addresses` in the calling thread's network namespace.
pub(crate) fn is_any_open(ports: &[Port], addresses: &[IpAddr]) -> Result<bool, PortCheckError> {
    let (all, mut tcp) = (
        listeners()?,
        ports.iter().filter(|it| it.protocol == Protocol::Tcp),
    );
    Ok(tcp.any(|it| check_ports(&[it.target_port], &BTreeSet::new(), addresses, &all).is_ok()))
}

fn check_ports(
    ports: &[u16],
    unprobed: &BTreeSet<u16>,
    addresses: &[IpAddr],
    all: &[Listener],
) -> Result<Families, PortCheckError> {
    let mut accepted = Families::NONE;
    for &port in ports {
        let on_port = || all.iter().filter(move |listener| listener.port == port);
        let closed = |reason: String| PortCheckError::Port { port, reason };
        let mut families = Families::NONE;
        for listener in on_port().filter(|listener| !listener.is_full) {
            families = families | listener.families_for(addresses);
        }
        if families != Families::NONE {
            accepted = accepted | families;
            continue;
        }
        if unprobed.contains(&port) {
            // It may open on either family.
            accepted = Families::BOTH;
            continue;
        }
        let Some(listener) = on_port().next() else {
            return Err(closed("nothing listens there".to_owned()));
        };
        return Err(closed(match listener.families_for(addresses) {
            Families::NONE => format!(
                "it listens on {} alone, which nobody else reaches",
                listener.address
            ),
            _ => "it does not accept them, and its queue is full".to_owned(),
        }));
    }
    Ok(accepted)
}

/// True if a port is open, but not on all IPv4 addresses of the calling thread's network namespace.
pub(crate) fn is_bound_elsewhere(port: &Port) -> bool {
    let mut all = sockets(port.protocol).unwrap_or_default();
    all.retain(|it| it.port == port.target_port);
    !all.is_empty()
        && !all
            .iter()
            .any(|it| it.address.is_unspecified() && !it.is_v6only)
}

fn listeners() -> io::Result<Vec<Listener>> {
    sockets(Protocol::Tcp)
}

fn sockets(protocol: Protocol) -> io::Result<Vec<Listener>> {
    let mut all = Vec::new();
    let kind = match protocol {
        Protocol::Tcp => (TCP, TCP_LISTEN),
        Protocol::Udp => (UDP, UNCONNECTED),
    };
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        dump(family as u8, kind, &mut all)?;
    }
    Ok(all)
}

fn dump(family: u8, (protocol, state): (u8, u32), all: &mut Vec<Listener>) -> io::Result<()> {
    let netlink = socket(
        AddressFamily::Netlink,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkSockDiag,
    )?;
    let mut request = [0; HEADER + REQUEST];
    request[..4].copy_from_slice(&((HEADER + REQUEST) as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&DUMP.to_ne_bytes());
    request[HEADER..HEADER + 2].copy_from_slice(&[family, protocol]);
    request[HEADER + 4..HEADER + 8].copy_from_slice(&(1_u32 << state).to_ne_bytes());
    send(netlink.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut datagram = vec![0; DATAGRAM];
    loop {
        let length = recv(netlink.as_raw_fd(), &mut datagram, MsgFlags::empty())?;
        if !parse_datagram(&datagram[..length], all)? {
            return Ok(());
        }
    }
}

/// Parses one datagram; returns whether more follow.
fn parse_datagram(mut datagram: &[u8], all: &mut Vec<Listener>) -> io::Result<bool> {
    let short = || io::Error::other("truncated netlink message");
    while !datagram.is_empty() {
        let length = u32_at(datagram, 0).ok_or_else(short)? as usize;
        let kind = u16_at(datagram, 4).ok_or_else(short)?;
        let body = datagram.get(HEADER..length).ok_or_else(short)?;
        match kind {
            NLMSG_DONE => return Ok(false),
            NLMSG_ERROR => {
                let errno = u32_at(body, 0).ok_or_else(short)?.cast_signed();
                return Err(Errno::from_raw(-errno).into());
            }
            _ => all.push(listener(body).ok_or_else(short)?),
        }
        datagram = datagram.get(aligned(length)..).unwrap_or_default();
    }
    Ok(true)
}

fn listener(message: &[u8]) -> Option<Listener> {
    let address = message.get(8..24)?;
    let address = if i32::from(message[0]) == AddressFamily::Inet as i32 {
        IpAddr::from(Ipv4Addr::from(<[u8; 4]>::try_from(&address[..4]).ok()?))
    } else {
        IpAddr::from(Ipv6Addr::from(<[u8; 16]>::try_from(address).ok()?))
    };
    Some(Listener {
        address,
        port: u16::from_be_bytes([message[4], message[5]]),
        is_v6only: attribute(message.get(MESSAGE..)?, V6ONLY).is_some_and(|value| value == [1]),
        is_full: u32_at(message, 56)? > u32_at(message, 60)?,
    })
}

fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16_at(attributes, 0)?);
        let value = attributes.get(4..length)?;
        if u16_at(attributes, 2)? == wanted {
            return Some(value);
        }
        attributes = attributes.get(aligned(length)..)?;
    }
}

/// The offset of the next message or attribute (`NLMSG_ALIGN`, `NLA_ALIGN`).
fn aligned(length: usize) -> usize {
    length.next_multiple_of(4)
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    let bytes = bytes.get(at..at + 2)?;
    Some(u16::from_ne_bytes(bytes.try_into().ok()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..at + 4)?;
    Some(u32::from_ne_bytes(bytes.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const OWN: [&str; 2] = ["10.16.0.34", "fd00::22"];

    fn own() -> Vec<IpAddr> {
        OWN.iter().map(|address| address.parse().unwrap()).collect()
    }

    fn on(address: &str) -> Listener {
        Listener {
            address: address.parse().unwrap(),
            port: 80,
            is_v6only: false,
            is_full: false,
        }
    }

    #[test]
    fn a_port_takes_connections_by_the_families_of_its_listeners() {
        let v6only = Listener {
            is_v6only: true,
            ..on("::")
        };
        for (listeners, v4, v6) in [
            (vec![on("0.0.0.0")], true, false),
            (vec![on("::")], true, true),
            (vec![v6only], false, true),
            (vec![v6only, on("0.0.0.0")], true, true),
            (vec![on("10.16.0.34")], true, false),
            (vec![on("::ffff:10.16.0.34")], true, false),
            (vec![on("fd00::22")], false, true),
            (vec![on("127.0.0.1"), on("fd00::22")], false, true),
        ] {
            let accepted = check_ports(&[80], &BTreeSet::new(), &own(), &listeners).unwrap();
            assert_eq!(accepted, Families { v4, v6 }, "{listeners:?}");
        }
    }

    #[test]
    fn a_port_that_takes_no_connections_says_why() {
        let full = Listener {
            is_full: true,
            ..on("::")
        };
        for (ports, listeners, reason) in [
            (
                [80, 81],
                vec![on("::")],
                "TCP port 81: nothing listens there",
            ),
            ([80, 80], vec![on("127.0.0.1")], "on 127.0.0.1 alone"),
            ([80, 80], vec![full], "its queue is full"),
        ] {
            let message = check_ports(&ports, &BTreeSet::new(), &own(), &listeners)
                .unwrap_err()
                .to_string();
            assert!(message.contains(reason), "{message}");
        }
    }

    #[test]
    fn an_unprobed_port_may_be_closed_and_has_its_families_once_it_is_open() {
        let check =
            |ports: &[u16], all: &[Listener]| check_ports(ports, &[80].into(), &own(), all).ok();
        let open = [on("fd00::22")];
        assert_eq!(check(&[80], &[]), Some(Families::BOTH));
        assert_eq!(check(&[80], &open).map(|it| it.v4), Some(false));
        assert_eq!(check(&[80, 81], &open), None);
    }

    #[test]
    fn the_kernel_names_the_listeners_of_this_namespace() {
        let sockets = ["127.0.0.1:0", "[::1]:0"].map(|address| TcpListener::bind(address).unwrap());
        let all = listeners().unwrap();
        for socket in sockets {
            let address = socket.local_addr().unwrap();
            let found = all.iter().find(|it| it.port == address.port()).unwrap();
            assert_eq!((found.address, found.is_full), (address.ip(), false));
        }
    }
}
