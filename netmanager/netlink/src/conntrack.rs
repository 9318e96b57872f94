//! Lists and deletes netfilter's conntrack entries, by ctnetlink (linux/netfilter/nfnetlink_conntrack.h).

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

pub use netlink_packet_netfilter::conntrack::Protocol;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    conntrack::{
        ConntrackAttribute, ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP, ProtoTuple, Tuple,
    },
};
use nix::sys::socket::SockProtocol;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP};

use crate::Netlink;

/// A source and a destination. Their ports are 0 for a protocol without any.
pub type Ends = (SocketAddr, SocketAddr);

#[derive(Clone, Copy, Debug)]
pub struct Entry {
    pub protocol: Protocol,
    pub original: Ends,
    /// The source and destination after NAT.
    pub translated: Ends,
    /// `enum tcp_conntrack`.
    pub tcp_state: Option<u8>,
}

/// Deletes the entries for which `keeps` is false.
///
/// # Errors
/// If the kernel refuses the list or a deletion.
pub fn retain(mut keeps: impl FnMut(Entry) -> bool) -> io::Result<()> {
    let netlink = Netlink::open(SockProtocol::NetlinkNetFilter)?;
    let all_families = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0);
    let dump = NetfilterMessage::new(all_families, ConntrackMessage::Get(Vec::new()));
    let mut deletions = Vec::new();
    netlink.request(NLM_F_DUMP, dump, |entry| {
        if let NetfilterMessageInner::Conntrack(ConntrackMessage::New(mut all)) = entry.inner
            && parse(&all).is_some_and(|it| !keeps(it))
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

fn parse(attributes: &[ConntrackAttribute]) -> Option<Entry> {
    let (mut original, mut reply, mut tcp_state) = (None, None, None);
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(tuple) => original = ends(tuple),
            ConntrackAttribute::CtaTupleReply(tuple) => reply = ends(tuple),
            ConntrackAttribute::CtaProtoInfo(infos) => {
                if let Some(ProtoInfo::TCP(tcp)) = infos.first() {
                    tcp_state = tcp.iter().find_map(|it| match it {
                        ProtoInfoTCP::State(state) => Some(*state),
                        _ => None,
                    });
                }
            }
            _ => {}
        }
    }
    let ((protocol, original), (_, (replier, replied))) = (original?, reply?);
    Some(Entry {
        protocol,
        original,
        translated: (replied, replier),
        tcp_state,
    })
}

fn ends(tuple: &[Tuple]) -> Option<(Protocol, Ends)> {
    let (mut protocol, mut source, mut destination) = (None, (None, 0), (None, 0));
    for part in tuple {
        match part {
            Tuple::Ip(addresses) => addresses.iter().for_each(|it| match *it {
                IPTuple::SourceAddress(address) => source.0 = Some(address),
                IPTuple::DestinationAddress(address) => destination.0 = Some(address),
                _ => {}
            }),
            Tuple::Proto(fields) => fields.iter().for_each(|it| match *it {
                ProtoTuple::Protocol(found) => protocol = Some(found),
                ProtoTuple::SourcePort(port) => source.1 = port,
                ProtoTuple::DestinationPort(port) => destination.1 = port,
                _ => {}
            }),
            _ => {}
        }
    }
    let end = |(address, port): (Option<IpAddr>, u16)| Some(SocketAddr::new(address?, port));
    Some((protocol?, (end(source)?, end(destination)?)))
}
