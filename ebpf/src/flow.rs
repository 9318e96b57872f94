//! Connection tracking and the life cycle of a TCP connection.
//!
//! ```text
//!            FLOWS, TCP                                    evicted?
//!   SYN      forward + reverse, and the key into AGEING    oldest first
//!   SYN, ACK the reverse entry notes it                    oldest first
//!   ACK      both are established                          never
//!   FIN, FIN | RST   over: the key into AGEING, if it      oldest first
//!                    has left it
//!   ACK of the last  both are forgotten, if both ends
//!   FIN              are on this node
//! ```
//!
//! `AGEING` is a bounded queue. When it or `FLOWS` is full, the oldest key is popped, and its connection is evicted if
//! it is half-open or closed. This bounds both kinds without user space, and a flood of either never evicts an
//! established connection. A closed connection still translates the last ACKs but uses no quota. Between two local ends
//! no segment is lost in transit, so the connection is removed at the last ACK and the next one reuses its cache-warm
//! memory. An end that misses that ACK (its queue was full) retransmits its FIN and is reset.
//!
//! A flow has a forward and a reverse entry; each holds what is needed to make the other's key. UDP and ICMP echo
//! live in `FLOWS_LRU`.

mod ageing;
mod end;
mod place;
pub(crate) mod race;

pub(crate) use self::{
    ageing::{age, make_room},
    end::{close_forward, finish_forward},
    place::place,
};

use ebpf_common::{
    addr::NODE_ENDPOINT,
    layout::{
        ACCOUNT_DATAGRAM, ACCOUNT_INBOUND, ACCOUNT_TCP, Addr, Backend, Config, Endpoint,
        FLOW_CALLED, FLOW_ESTABLISHED, FLOW_FIN_BACKEND, FLOW_FIN_CLIENT, FLOW_FORWARD,
        FLOW_HAIRPIN, FLOW_INBOUND, FLOW_LAST_ACK, FLOW_REDISPATCH, FLOW_REVERSE, FLOW_RST,
        FLOW_SYN_ACK, Flow, FlowKey,
    },
    reason::Reason,
};

use crate::{
    maps::{self, Entry, InsertResult, LockedEntry, Table, Tally},
    parse::{Family, Kind, Packet, Tuple},
    traffic,
};

#[inline(never)]
pub(crate) fn find(key: &FlowKey) -> Option<Entry> {
    Table::of(key.proto).get(key)
}

/// Both directions have ended.
const ENDED: u32 = FLOW_FIN_CLIENT | FLOW_FIN_BACKEND;

/// Whether both directions have ended, or the connection was reset.
#[inline(always)]
pub(crate) const fn is_over(flags: u32) -> bool {
    flags & FLOW_RST != 0 || flags & ENDED == ENDED
}

/// Whether a connection with these flags may be evicted.
#[inline(always)]
const fn gives_way(flags: u32) -> bool {
    is_over(flags) || flags & FLOW_ESTABLISHED == 0
}

/// The backend of a flow, if it is the one that was picked and not dead.
#[inline(always)]
pub(crate) fn live_backend(flow: &Flow) -> Option<&'static Backend> {
    maps::backend(flow.backend)
        .filter(|backend| backend.generation == flow.generation && backend.flags != 0)
}

/// The node endpoint's address of a family.
#[inline(always)]
pub(crate) fn node_address(config: &Config, family: Family) -> Addr {
    match family {
        Family::V4 => config.node4,
        Family::V6 => config.node6,
    }
}

#[inline(always)]
fn family_of(address: &Addr) -> Family {
    if address.is_v4() {
        Family::V4
    } else {
        Family::V6
    }
}

/// The key of the reverse entry of the flow with this forward entry.
#[inline(always)]
pub(crate) fn reverse_key(config: &Config, key: &FlowKey, flow: &Flow) -> FlowKey {
    let hairpin = flow.flags & FLOW_HAIRPIN != 0;
    FlowKey {
        src: flow.addr,
        dst: if hairpin {
            node_address(config, family_of(&key.src))
        } else {
            key.src
        },
        sport_be: flow.port_be,
        dport_be: flow.client_port_be,
        endpoint: if hairpin { NODE_ENDPOINT } else { key.endpoint },
        proto: key.proto,
        direction: FLOW_REVERSE,
        pad: 0,
    }
}

/// The value of the reverse entry for a forward entry.
#[inline(always)]
pub(crate) fn mirrored(key: &FlowKey, flow: &Flow) -> Flow {
    Flow {
        addr: key.dst,
        port_be: key.dport_be,
        client_port_be: key.sport_be,
        ..*flow
    }
}

/// The key of the forward entry of the flow with this reverse entry; `sender` is the endpoint that a hairpin came from.
#[inline(always)]
fn forward_key(key: &FlowKey, flow: &Flow, sender: u32) -> FlowKey {
    let hairpin = flow.flags & FLOW_HAIRPIN != 0;
    FlowKey {
        src: if hairpin { key.src } else { key.dst },
        dst: flow.addr,
        sport_be: flow.client_port_be,
        dport_be: flow.port_be,
        endpoint: if hairpin { sender } else { key.endpoint },
        proto: key.proto,
        direction: FLOW_FORWARD,
        pad: 0,
    }
}

// The table is a constant where it is known: otherwise the verifier tries both at every step of a flow.

/// Removes a connection by its forward entry.
#[inline(never)]
pub(crate) fn forget_connection(config: &Config, key: &FlowKey, entry: Entry) {
    let was_counted = !is_over(entry.flags());
    if forget(Table::Connections, config, key, entry) && was_counted {
        tell_closed(key.endpoint, ACCOUNT_TCP);
    }
}

/// Removes a datagram's flow by its forward entry.
#[inline(never)]
pub(crate) fn forget_datagrams(config: &Config, key: &FlowKey, entry: Entry) {
    if forget(Table::Datagrams, config, key, entry) {
        tell_closed(key.endpoint, ACCOUNT_DATAGRAM);
    }
}

/// Removes a flow by its forward entry, the reverse one only where it is this flow's; false where it was gone.
#[inline(always)]
fn forget(table: Table, config: &Config, key: &FlowKey, entry: Entry) -> bool {
    if entry.other().is_none() {
        forget_reverse(table, &reverse_key(config, key, entry.flow()), key, entry);
    }
    table.remove(key)
}

/// Removes the reverse entry of the flow with this forward entry, unless another flow has taken it over.
#[inline(always)]
fn forget_reverse(table: Table, reverse_key: &FlowKey, key: &FlowKey, forward: Entry) {
    let is_ours = |reverse: Entry| belongs_to(reverse.flow(), key, forward.flow());
    if table == Table::Connections {
        if let Some(reverse) = LockedEntry::of(reverse_key, is_ours) {
            reverse.remove(reverse_key);
        }
    } else if table.get(reverse_key).is_some_and(is_ours) {
        table.remove(reverse_key);
    }
}

/// True if the connection with this forward entry has its reverse one. User space cannot take that entry's lock, and so
/// may remove it just after the connection took it over.
#[inline(never)]
pub(crate) fn has_reverse(config: &Config, key: &FlowKey, forward: Entry) -> bool {
    reverse_of(config, key, forward).is_some()
}

/// The reverse entry of the connection with this forward entry.
#[inline(always)]
fn reverse_of(config: &Config, key: &FlowKey, forward: Entry) -> Option<Entry> {
    forward.other().or_else(|| {
        find(&reverse_key(config, key, forward.flow()))
            .filter(|reverse| belongs_to(reverse.flow(), key, forward.flow()))
    })
}

#[inline(always)]
fn tell_closed(endpoint: u32, kind: usize) {
    if let Some(tally) = Tally::find(endpoint) {
        tally.closed(kind);
    }
}

/// Whether a reverse entry is of the flow with this forward entry. A pod that is its own backend and the host that
/// calls that pod are both answered at the node endpoint: only what the entries say tells them apart.
#[inline(always)]
pub(crate) fn belongs_to(reverse: &Flow, key: &FlowKey, forward: &Flow) -> bool {
    reverse.addr == key.dst
        && reverse.port_be == key.dport_be
        && reverse.client_port_be == key.sport_be
        && (reverse.flags ^ forward.flags) & FLOW_HAIRPIN == 0
}

/// Notes that the client has answered the backend's SYN.
#[inline(never)]
pub(crate) fn establish(config: &Config, key: &FlowKey, forward: Entry) -> Result<(), Reason> {
    match reverse_of(config, key, forward) {
        Some(reverse) => {
            if reverse.flags() & FLOW_SYN_ACK != 0 {
                reverse.set(FLOW_ESTABLISHED);
                forward.set(FLOW_ESTABLISHED | FLOW_SYN_ACK);
            }
            Ok(())
        }
        _ => {
            // Its answers would not be recognised any more.
            forget_connection(config, key, forward);
            Err(Reason::NoFlow)
        }
    }
}

// Once-per-flow work stays in separate functions, also in the object: the kernel's 512 bytes of stack cover the whole
// call chain, and the per-packet path needs its share.

/// Finds the reverse translation of a backend's packet to `client`; `None` if it belongs to no translated flow.
/// `sender` is the sending endpoint's number, 0 for the tunnel.
#[inline(always)]
pub(crate) fn undo(config: &Config, packet: &mut Packet, client: u32, sender: u32) -> Option<()> {
    packet.key.direction = FLOW_REVERSE;
    packet.key.endpoint = client;
    if packet.kind != Kind::Tcp {
        let entry = Table::Datagrams.get(&packet.key)?;
        packet.to = undone(&packet.key, entry.flow());
        packet.belongs_to(entry.flow());
        entry.touch();
        answered(packet, entry.flow(), sender);
        return Some(());
    }
    if packet.accepts() {
        race::accept(config, packet)?;
    }
    let entry = Table::Connections.get(&packet.key)?;
    packet.to = undone(&packet.key, entry.flow());
    packet.belongs_to(entry.flow());
    entry.touch();
    if packet.closes() {
        packet.refused =
            u32::from(entry.flags() & (FLOW_REDISPATCH | FLOW_SYN_ACK) == FLOW_REDISPATCH);
        packet.isn_be = entry.flow().isn_be;
        end::close_reverse(config, packet, entry, sender);
    } else if entry.flags() & FLOW_LAST_ACK != 0 {
        end::finish_reverse(packet, entry, sender);
    }
    Some(())
}

/// Notes a reply in a datagram flow's forward entry.
#[inline(never)]
fn answered(packet: &Packet, reverse: &Flow, sender: u32) {
    if let Some(forward) = Table::Datagrams.get(&forward_key(&packet.key, reverse, sender)) {
        traffic::note_reply(forward);
    }
}

/// The tuple on the way to the client, for a reverse entry.
#[inline(always)]
pub(crate) fn undone(key: &FlowKey, flow: &Flow) -> Tuple {
    Tuple {
        src: flow.addr,
        dst: if flow.flags & FLOW_HAIRPIN != 0 {
            key.src
        } else {
            key.dst
        },
        sport_be: flow.port_be,
        dport_be: flow.client_port_be,
    }
}

/// The tuple on the way to the backend, for a forward entry.
#[inline(always)]
pub(crate) fn translated(config: &Config, key: &FlowKey, flow: &Flow) -> Tuple {
    Tuple {
        src: if flow.flags & FLOW_HAIRPIN != 0 {
            node_address(config, family_of(&key.src))
        } else {
            key.src
        },
        dst: flow.addr,
        sport_be: flow.client_port_be,
        dport_be: flow.port_be,
    }
}

/// The key of the note that a datagram has reached the local endpoint with this number.
#[inline(always)]
fn inbound_key(packet: &Packet, endpoint: u32) -> FlowKey {
    FlowKey {
        endpoint,
        direction: FLOW_INBOUND,
        ..packet.key
    }
}

/// The key of the note that admits the datagrams that come back to the sender of this one.
#[inline(always)]
fn returning_key(packet: &Packet, endpoint: u32) -> FlowKey {
    FlowKey {
        src: packet.key.dst,
        dst: packet.key.src,
        sport_be: packet.key.dport_be,
        dport_be: packet.key.sport_be,
        endpoint,
        proto: packet.key.proto,
        direction: FLOW_INBOUND,
        pad: 0,
    }
}

/// Whether there is such a note, which is then kept.
#[inline(always)]
fn refresh(key: &FlowKey) -> bool {
    Table::Datagrams.get(key).map(|it| it.touch()).is_some()
}

/// Whether a datagram to the local endpoint `endpoint` belongs to a flow that was admitted.
#[inline(always)]
pub(crate) fn is_inbound(packet: &Packet, endpoint: u32) -> bool {
    refresh(&inbound_key(packet, endpoint))
}

/// Whether a datagram of the local endpoint `endpoint` answers one that was delivered to it.
// Inlined, it takes the deepest call chain of `weft_pod` past the stack of Linux 6.1.
#[inline(never)]
pub(crate) fn answers_inbound(packet: &Packet, endpoint: u32) -> bool {
    refresh(&returning_key(packet, endpoint))
}

/// Remembers that a datagram was delivered to a local endpoint untranslated, so that its answer may leave.
#[inline(never)]
pub(crate) fn note_inbound(packet: &Packet, endpoint: &Endpoint) -> Result<(), Reason> {
    let key = inbound_key(packet, endpoint.number);
    if refresh(&key) {
        return Ok(());
    }
    first_inbound(&key, endpoint, 0)
}

/// Remembers that a local endpoint has called a remote one untranslated, so that the replies may enter.
#[inline(never)]
pub(crate) fn await_replies(packet: &Packet, endpoint: &Endpoint) -> Result<(), Reason> {
    first_inbound(
        &returning_key(packet, endpoint.number),
        endpoint,
        FLOW_CALLED,
    )
}

#[inline(never)]
fn first_inbound(key: &FlowKey, endpoint: &Endpoint, flags: u32) -> Result<(), Reason> {
    let tally = Tally::of(endpoint.number)
        .ok_or(Reason::Internal)?
        .with_room(endpoint, ACCOUNT_INBOUND)
        .ok_or(Reason::FlowQuota)?;
    let now = maps::now_ns();
    let flow = Flow {
        last_seen_ns: now,
        born_s: maps::seconds(now),
        flags,
        ..EMPTY
    };
    match Table::Datagrams.insert(key, &flow) {
        InsertResult::Yes => tally.opened(ACCOUNT_INBOUND),
        // Another CPU was first.
        InsertResult::Exists => {}
        InsertResult::Full => return Err(Reason::Internal),
    }
    Ok(())
}

const EMPTY: Flow = Flow {
    last_seen_ns: 0,
    addr: Addr { words: [0; 4] },
    port_be: 0,
    client_port_be: 0,
    flags: 0,
    backend: 0,
    generation: 0,
    isn_be: 0,
    service: 0,
    born_s: 0,
    counter: 0,
};
