//! Deletes conntrack entries that the rules have outdated, by ctnetlink (linux/netfilter/nfnetlink_conntrack.h).
//!
//! NAT rules see only a flow's first packet. A UDP sender that keeps its port would otherwise keep the old translation,
//! or none, for as long as it sends.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::{AsRawFd, OwnedFd},
};

use control_model::goal::Protocol;
use ipnet::IpNet;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};
use rtnetlink::packet_core::{
    NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer,
    NlasIterator, parse_ip,
};

use super::ruleset::Redirect;

/// `IPCTNL_MSG_CT_GET` and `_DELETE` of the subsystem `NFNL_SUBSYS_CTNETLINK`.
const GET: u16 = 0x101;
const DELETE: u16 = 0x102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
/// The attributes of a tuple's source and destination: its IPv4 address, IPv6 address and port.
const SOURCE: [u16; 3] = [1, 3, 2];
const DESTINATION: [u16; 3] = [2, 4, 3];
const CTA_PROTO_NUM: u16 = 1;
/// Sizes of `struct nlmsghdr` and `struct nfgenmsg`.
const NETLINK_HEADER: usize = 16;
const NETFILTER_HEADER: usize = 4;
const MAX_DATAGRAM_BYTES: usize = 32 << 10;

#[derive(Clone, Copy, Debug)]
struct Flow {
    /// `None` for protocols without ports.
    protocol: Option<Protocol>,
    source: SocketAddr,
    destination: SocketAddr,
    /// The source and the destination after NAT.
    translated: (SocketAddr, SocketAddr),
}

/// A change of the rules or links.
pub(super) struct Change<'a> {
    pub(super) before: &'a [Redirect],
    pub(super) after: &'a [Redirect],
    /// The addresses of all instances.
    pub(super) instances: &'a [IpAddr],
    /// Addresses whose instance has come or gone.
    pub(super) reassigned: &'a [IpAddr],
    pub(super) is_local: &'a dyn Fn(IpAddr) -> bool,
}

impl Change<'_> {
    fn outdates(&self, flow: &Flow) -> bool {
        let (source, destination) = flow.translated;
        if self.reassigned.contains(&flow.source.ip()) {
            return true;
        }
        if !(self.is_local)(flow.destination.ip()) {
            return self.instances.contains(&source.ip());
        }
        let Some(protocol) = flow.protocol else {
            return false;
        };
        let targets = |redirects: &[Redirect]| {
            let found = redirects
                .iter()
                .filter(|it| it.matches(protocol, flow.destination));
            Vec::from_iter(found.map(|it| (it.target, it.sources.clone())))
        };
        let is_from = |sources: &BTreeSet<IpNet>| {
            sources.is_empty() || sources.iter().any(|it| it.contains(&flow.source.ip()))
        };
        let mut after = targets(self.after);
        after.retain(|(_, sources)| is_from(sources));
        match after.is_empty() {
            // A TCP connection ends by itself, and may go on until then.
            false => protocol == Protocol::Udp && after.iter().all(|it| it.0 != destination),
            true => targets(self.before).iter().any(|it| it.0 == destination),
        }
    }

    pub(super) fn delete_outdated_flows(&self) -> io::Result<()> {
        let (flags, protocol) = (SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter);
        let netlink = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
        let mut deletions = Vec::new();
        exchange(&netlink, GET, &[0; NETFILTER_HEADER], |entry| {
            if let Some((header, attributes)) = entry.split_at_checked(NETFILTER_HEADER)
                && parse(attributes).is_some_and(|flow| self.outdates(&flow))
                && let Some(tuple) = attribute(attributes, CTA_TUPLE_ORIG)
            {
                let length = (tuple.len() as u16 + 4).to_ne_bytes();
                let kind = (CTA_TUPLE_ORIG | NLA_F_NESTED).to_ne_bytes();
                deletions.push([header, &length, &kind, tuple].concat());
            }
        })?;
        for deletion in deletions {
            match exchange(&netlink, DELETE, &deletion, |_| {}) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                deleted => deleted?,
            }
        }
        Ok(())
    }
}

/// Sends a request and hands each message of the response to `on_message`.
fn exchange(
    netlink: &OwnedFd,
    kind: u16,
    payload: &[u8],
    mut on_message: impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut request = [&[0; NETLINK_HEADER], payload].concat();
    let length = request.len() as u32;
    let mut header = NetlinkBuffer::new(&mut request);
    header.set_length(length);
    header.set_message_type(kind);
    header.set_flags(NLM_F_REQUEST | if kind == GET { NLM_F_DUMP } else { NLM_F_ACK });
    send(netlink.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut datagram = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let length = recv(netlink.as_raw_fd(), &mut datagram, MsgFlags::empty())?;
        let mut rest = &datagram[..length];
        while let Ok(message) = NetlinkBuffer::new_checked(rest) {
            if matches!(message.message_type(), NLMSG_DONE | NLMSG_ERROR) {
                let code = message.payload().first_chunk().copied();
                return match code.map_or(0, i32::from_ne_bytes) {
                    0 => Ok(()),
                    code => Err(io::Error::from_raw_os_error(-code)),
                };
            }
            on_message(message.payload());
            let next = (message.length() as usize).next_multiple_of(4);
            rest = rest.get(next..).unwrap_or_default();
        }
    }
}

fn attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let mut all = NlasIterator::new(attributes).map_while(Result::ok);
    let found = all.find(|attribute| attribute.kind() == kind)?;
    let length = usize::from(found.length());
    found.into_inner().get(4..length)
}

fn parse(attributes: &[u8]) -> Option<Flow> {
    let end = |tuple: &[u8], [ipv4, ipv6, port]: [u16; 3]| {
        let addresses = attribute(tuple, CTA_TUPLE_IP)?;
        let address = attribute(addresses, ipv4).or_else(|| attribute(addresses, ipv6))?;
        let port = attribute(attribute(tuple, CTA_TUPLE_PROTO)?, port);
        let port = port.and_then(|bytes| bytes.try_into().ok());
        Some(SocketAddr::new(
            parse_ip(address).ok()?,
            port.map_or(0, u16::from_be_bytes),
        ))
    };
    let original = attribute(attributes, CTA_TUPLE_ORIG)?;
    let reply = attribute(attributes, CTA_TUPLE_REPLY)?;
    Some(Flow {
        protocol: match attribute(attribute(original, CTA_TUPLE_PROTO)?, CTA_PROTO_NUM)? {
            [6] => Some(Protocol::Tcp),
            [17] => Some(Protocol::Udp),
            _ => None,
        },
        source: end(original, SOURCE)?,
        destination: end(original, DESTINATION)?,
        translated: (end(reply, DESTINATION)?, end(reply, SOURCE)?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use Protocol::{Tcp, Udp};

    #[test]
    fn only_flows_that_the_rules_would_now_treat_otherwise_are_outdated() {
        let redirect = |protocol, port| Redirect {
            is_direct: false,
            sources: Default::default(),
            protocol,
            address: None,
            port,
            target: "10.24.0.7:9".parse().unwrap(),
            is_sticky: false,
        };
        let change = Change {
            before: &[redirect(Tcp, 81)],
            after: &[redirect(Udp, 53), redirect(Tcp, 80)],
            instances: &["198.19.128.1".parse().unwrap()],
            reassigned: &["198.19.128.2".parse().unwrap()],
            is_local: &|address| address.to_string() == "192.0.2.1",
        };
        // Source and destination, before and after NAT.
        for (protocol, ends, is_outdated) in [
            (
                Udp,
                "192.0.2.9:1 192.0.2.1:53 192.0.2.9:1 192.0.2.1:53",
                true,
            ),
            (
                Udp,
                "192.0.2.9:1 192.0.2.1:53 10.16.0.1:1 10.24.0.8:9",
                true,
            ),
            (
                Udp,
                "192.0.2.9:1 192.0.2.1:53 10.16.0.1:1 10.24.0.7:9",
                false,
            ),
            (
                Udp,
                "192.0.2.1:1 192.0.2.9:53 192.0.2.1:1 192.0.2.9:53",
                false,
            ),
            (
                Tcp,
                "192.0.2.9:1 192.0.2.1:80 10.16.0.1:1 10.24.0.8:9",
                false,
            ),
            (
                Tcp,
                "192.0.2.9:1 192.0.2.1:81 10.16.0.1:1 10.24.0.7:9",
                true,
            ),
            (
                Tcp,
                "192.0.2.9:1 192.0.2.1:82 192.0.2.9:1 172.17.0.2:9",
                false,
            ),
            (
                Udp,
                "198.19.128.1:1 192.0.2.9:7 198.19.128.1:1 192.0.2.9:7",
                true,
            ),
            (
                Udp,
                "198.19.128.1:1 192.0.2.9:7 192.0.2.1:1 192.0.2.9:7",
                false,
            ),
            (
                Tcp,
                "198.19.128.1:1 192.0.2.1:7 198.19.128.1:1 192.0.2.1:7",
                false,
            ),
            (
                Tcp,
                "198.19.128.2:1 192.0.2.9:7 192.0.2.1:1 192.0.2.9:7",
                true,
            ),
        ] {
            let at: Vec<SocketAddr> = ends.split(' ').map(|end| end.parse().unwrap()).collect();
            let flow = Flow {
                protocol: Some(protocol),
                source: at[0],
                destination: at[1],
                translated: (at[2], at[3]),
            };
            assert_eq!(change.outdates(&flow), is_outdated, "{flow:?}");
        }
    }
}
