//! Deletes conntrack entries that the rules have outdated, by ctnetlink (linux/netfilter/nfnetlink_conntrack.h).
//!
//! NAT rules see only a flow's first packet. A UDP sender that keeps its port would otherwise keep the old translation,
//! or none, for as long as it sends.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
};

use control_model::goal::Protocol;
use ipnet::IpNet;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    conntrack::{self, ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple, Tuple},
};
use nix::sys::socket::SockProtocol;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP};

use super::ruleset::Redirect;
use crate::linux::netlink::Netlink;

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
        let netlink = Netlink::open(SockProtocol::NetlinkNetFilter)?;
        let all_families = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0);
        let dump = NetfilterMessage::new(all_families, ConntrackMessage::Get(Vec::new()));
        let mut deletions = Vec::new();
        netlink.request(NLM_F_DUMP, dump, |entry| {
            if let NetfilterMessageInner::Conntrack(ConntrackMessage::New(mut all)) = entry.inner
                && parse(&all).is_some_and(|flow| self.outdates(&flow))
            {
                // The original tuple names the entry. A deletion without a tuple would flush the table.
                all.retain(|it| matches!(it, ConntrackAttribute::CtaTupleOrig(_)));
                deletions.push(NetfilterMessage::new(
                    entry.header,
                    ConntrackMessage::Delete(all),
                ));
            }
        })?;
        for deletion in deletions {
            match netlink.request(NLM_F_ACK, deletion, drop) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                deleted => deleted?,
            }
        }
        Ok(())
    }
}

fn parse(attributes: &[ConntrackAttribute]) -> Option<Flow> {
    let (mut original, mut reply) = (None, None);
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(tuple) => original = ends(tuple),
            ConntrackAttribute::CtaTupleReply(tuple) => reply = ends(tuple),
            _ => {}
        }
    }
    let ((protocol, source, destination), (_, replier, replied)) = (original?, reply?);
    Some(Flow {
        protocol,
        source,
        destination,
        translated: (replied, replier),
    })
}

/// A tuple's protocol, source and destination. Without ports, they are 0.
fn ends(tuple: &[Tuple]) -> Option<(Option<Protocol>, SocketAddr, SocketAddr)> {
    let (mut protocol, mut source, mut destination) = (None, (None, 0), (None, 0));
    for part in tuple {
        match part {
            Tuple::Ip(addresses) => addresses.iter().for_each(|it| match *it {
                IPTuple::SourceAddress(address) => source.0 = Some(address),
                IPTuple::DestinationAddress(address) => destination.0 = Some(address),
                _ => {}
            }),
            Tuple::Proto(fields) => fields.iter().for_each(|it| match *it {
                ProtoTuple::Protocol(conntrack::Protocol::Tcp) => protocol = Some(Protocol::Tcp),
                ProtoTuple::Protocol(conntrack::Protocol::Udp) => protocol = Some(Protocol::Udp),
                ProtoTuple::SourcePort(port) => source.1 = port,
                ProtoTuple::DestinationPort(port) => destination.1 = port,
                _ => {}
            }),
            _ => {}
        }
    }
    let end = |(address, port): (Option<IpAddr>, u16)| Some(SocketAddr::new(address?, port));
    Some((protocol, end(source)?, end(destination)?))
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
