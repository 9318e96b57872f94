//! Lists the connections that netfilter translates, by ctnetlink. For a published port or a masqueraded pod, that entry
//! is the local end: the connection cannot go on without it.

use std::{collections::BTreeMap, io, net::SocketAddr, time::Duration};

use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
    conntrack::{
        ConntrackAttribute, ConntrackMessage, IPTuple, ProtoInfo, ProtoInfoTCP, ProtoTuple, Tuple,
    },
};
use rtnetlink::{
    packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload},
    sys::{Socket, protocols::NETLINK_NETFILTER},
};

use super::sockets::{Connections, Ends};
use crate::daemon::monotonic;

/// `TCP_CONNTRACK_LAST_ACK`, which is also the state after a FIN was repeated without an answer.
const LAST_ACK: u8 = 6;
/// The time that a visitor has for that answer in a crowded table. A full conntrack table gives it none.
const GRACE: Duration = Duration::from_secs(10);

/// The times since which connections have been seen in [`LAST_ACK`].
#[derive(Debug, Default)]
pub(super) struct Closing(BTreeMap<Ends, Duration>);

impl Closing {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The TCP entries, by their ends after translation. Those of `closed` whose grace is over are deleted instead, which
    /// also frees their masquerade port.
    pub(super) fn list(&mut self, closed: &Connections) -> io::Result<Connections> {
        let (socket, now) = (Socket::new(NETLINK_NETFILTER)?, monotonic());
        let (before, mut all, mut expired) =
            (std::mem::take(&mut self.0), Connections::new(), Vec::new());
        let header = NetfilterHeader::new(NetfilterProtoFamily::Unspec, 0, 0);
        let dump = NetfilterMessage::new(header, ConntrackMessage::Get(Vec::new()));
        request(&socket, NLM_F_DUMP, dump, |entry| {
            let NetfilterMessageInner::Conntrack(ConntrackMessage::New(mut fields)) = entry.inner
            else {
                return;
            };
            let Some((ends, state)) = parse(&fields) else {
                return;
            };
            if state == LAST_ACK && closed.contains(&ends) {
                let since = before.get(&ends).copied().unwrap_or(now);
                if now >= since + GRACE {
                    // `parse` has found this tuple. A deletion without one would flush the table.
                    fields.retain(|it| matches!(it, ConntrackAttribute::CtaTupleReply(_)));
                    expired.push(NetfilterMessage::new(
                        entry.header,
                        ConntrackMessage::Delete(fields),
                    ));
                    return;
                }
                self.0.insert(ends, since);
            }
            all.insert(ends);
        })?;
        for deletion in expired {
            match request(&socket, NLM_F_ACK, deletion, drop) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                deleted => deleted?,
            }
        }
        Ok(all)
    }
}

/// The translated ends and the state of a TCP entry. `None` without a translation: then the socket is the local end.
fn parse(fields: &[ConntrackAttribute]) -> Option<(Ends, u8)> {
    let (mut original, mut translated, mut state) = (None, None, None);
    for field in fields {
        match field {
            ConntrackAttribute::CtaTupleOrig(tuple) => original = ends(tuple),
            ConntrackAttribute::CtaTupleReply(tuple) => {
                translated = ends(tuple).map(|it| (it.1, it.0))
            }
            ConntrackAttribute::CtaProtoInfo(infos) => {
                let Some(ProtoInfo::TCP(tcp)) = infos.first() else {
                    return None;
                };
                state = tcp.iter().find_map(|it| match it {
                    ProtoInfoTCP::State(state) => Some(*state),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    translated.filter(|_| translated != original).zip(state)
}

fn ends(tuple: &[Tuple]) -> Option<Ends> {
    let (mut addresses, mut ports) = ([None; 2], [0; 2]);
    for part in tuple {
        match part {
            Tuple::Ip(all) => all.iter().for_each(|it| match *it {
                IPTuple::SourceAddress(address) => addresses[0] = Some(address),
                IPTuple::DestinationAddress(address) => addresses[1] = Some(address),
                _ => {}
            }),
            Tuple::Proto(all) => all.iter().for_each(|it| match *it {
                ProtoTuple::SourcePort(port) => ports[0] = port,
                ProtoTuple::DestinationPort(port) => ports[1] = port,
                _ => {}
            }),
            _ => {}
        }
    }
    let end = |at: usize| Some(SocketAddr::new(addresses[at]?, ports[at]));
    end(0).zip(end(1))
}

fn request(
    socket: &Socket,
    flags: u16,
    message: NetfilterMessage,
    mut on_entry: impl FnMut(NetfilterMessage),
) -> io::Result<()> {
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    loop {
        let (datagram, mut at) = (socket.recv_from_full()?.0, 0);
        while at < datagram.len() {
            let reply = NetlinkMessage::deserialize(&datagram[at..]).map_err(io::Error::other)?;
            at += (reply.header.length as usize).next_multiple_of(4);
            match reply.payload {
                NetlinkPayload::InnerMessage(entry) => on_entry(entry),
                NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                NetlinkPayload::Done(done) if done.code != 0 => {
                    return Err(io::Error::from_raw_os_error(-done.code));
                }
                _ => return Ok(()),
            }
        }
    }
}
