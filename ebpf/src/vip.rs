//! From a VIP to a backend: the flow that exists, or a new one.

use ebpf_common::{
    addr::{NODE_ENDPOINT, Policy},
    layout::{
        ACCOUNT_DATAGRAM, ACCOUNT_TCP, Addr, BACKEND_EJECTED, BACKEND_LIVE, BACKEND_TARGETS,
        BACKEND_UNREADY, Backend, CallerKey, Config, Endpoint, FLOW_ESTABLISHED, FLOW_FORWARD,
        FLOW_HAIRPIN, FLOW_LAST_ACK, FLOW_QUEUED, FLOW_REFUSED, FLOW_REVERSE, FLOW_SYN, Flow,
        FlowKey, MAX_SPARES, PROTO_BACKEND, PROTO_ICMP, PROTO_ICMP6, TargetKey, VIP_CALLERS,
        VIP_FOLLOW, VIP_ITSELF_PORT, VIP_NO_HOSTS, Vip, VipKey,
    },
    pick,
    reason::Reason,
};

use crate::{
    call, count, family, flow, hold, log,
    maps::{self, Entry, InsertResult, LockedEntry, Table, Tally},
    parse::{Family, Kind, Packet},
    traffic,
};

pub(crate) mod retry;

/// The number of source ports tried for a reverse entry before the flow is refused.
const PORT_TRIES: u32 = 16;

/// Finds or creates the translation of a client's packet to a VIP.
#[inline(always)]
pub(crate) fn resolve(
    config: &Config,
    endpoint: &Endpoint,
    packet: &mut Packet,
    policy: Policy,
) -> Result<(), Reason> {
    packet.key.direction = FLOW_FORWARD;
    packet.key.endpoint = endpoint.number;
    match packet.kind {
        Kind::Tcp => {
            let found = Table::Connections.get(&packet.key);
            if packet.opens() {
                syn(config, endpoint, packet, policy, found)
            } else {
                let found = found.ok_or(Reason::NoFlow)?;
                segment(config, packet, found)
            }
        }
        Kind::Udp | Kind::EchoRequest => match Table::Datagrams.get(&packet.key) {
            Some(entry) => datagram(config, packet, policy, entry),
            None => {
                let tally = admit(endpoint, ACCOUNT_DATAGRAM)?;
                open_datagrams(config, packet, policy)?;
                begun(packet, tally, ACCOUNT_DATAGRAM);
                Ok(())
            }
        },
        Kind::EchoReply => Err(Reason::NoFlow),
        Kind::IcmpError => Err(Reason::Protocol),
    }
}

/// Handles a SYN, new or retransmitted.
#[inline(always)]
fn syn(
    config: &Config,
    endpoint: &Endpoint,
    packet: &mut Packet,
    policy: Policy,
    found: Option<Entry>,
) -> Result<(), Reason> {
    packet.refused = 0;
    if let Some(entry) = found {
        // A closed entry may belong to this very SYN: a client that forgot a connection resets the backend's half and
        // resends the SYN.
        if entry.flow().isn_be == packet.seq_be {
            if flow::live_backend(entry.flow()).is_none() || flow::is_over(entry.flags()) {
                if entry.flags() & FLOW_REFUSED != 0 {
                    packet.refused = entry.flow().backend.wrapping_add(1);
                }
            } else if flow::has_reverse(config, &packet.key, entry) {
                translate_to(config, packet, entry);
                if policy != Policy::Instance {
                    retry::try_another(config, packet, entry);
                }
                return Ok(());
            }
        }
        flow::forget_connection(config, &packet.key, entry);
    }
    let tally = admit(endpoint, ACCOUNT_TCP)?;
    open_connection(config, packet, policy)?;
    begun(packet, tally, ACCOUNT_TCP);
    if packet.placed == 0 {
        let isn_be = packet.seq_be;
        flow::age(config, &mut packet.key, isn_be);
    }
    Ok(())
}

/// Counts and logs a new flow.
#[inline(always)]
fn begun(packet: &Packet, tally: Tally, kind: usize) {
    tally.opened(kind);
    count::opened(packet);
    log::opened(packet);
}

/// The account on which a new flow goes, where the endpoint may have one more.
#[inline(never)]
fn admit(endpoint: &Endpoint, kind: usize) -> Result<Tally, Reason> {
    Tally::of(endpoint.number)
        .ok_or(Reason::Internal)?
        .with_room(endpoint, kind)
        .ok_or(Reason::FlowQuota)
}

/// A segment of a connection that is known.
#[inline(always)]
fn segment(config: &Config, packet: &mut Packet, entry: Entry) -> Result<(), Reason> {
    let flow = entry.flow();
    packet.belongs_to(flow);
    traffic::note_segment(packet, entry);
    if flow::live_backend(flow).is_none() {
        flow::forget_connection(config, &packet.key, entry);
        return Err(Reason::BackendGone);
    }
    let flags = entry.flags();
    if flags & FLOW_ESTABLISHED == 0 && !flow::is_over(flags) {
        flow::establish(config, &packet.key, entry)?;
    }
    // Read before the connection is closed: its entry may be another's afterwards.
    translate_to(config, packet, entry);
    if packet.closes() {
        flow::close_forward(config, packet, entry);
    } else if flags & FLOW_LAST_ACK != 0 {
        flow::finish_forward(config, packet, entry);
    }
    Ok(())
}

/// A datagram or echo request of a flow that is known.
#[inline(always)]
fn datagram(
    config: &Config,
    packet: &mut Packet,
    policy: Policy,
    entry: Entry,
) -> Result<(), Reason> {
    let flow = entry.flow();
    packet.belongs_to(flow);
    traffic::note_datagram(packet, entry);
    let backend = flow::live_backend(flow);
    let flags = backend.map_or(0, |backend| backend.flags);
    let leaves = flags & BACKEND_UNREADY != 0 && policy != Policy::Instance;
    if leaves || flags & (BACKEND_LIVE | BACKEND_EJECTED) != BACKEND_LIVE {
        if leaves || follows(packet) {
            match open_datagrams(config, packet, policy) {
                // A draining backend keeps serving if there is no other.
                Err(Reason::NoBackend | Reason::BackendStarting) if backend.is_some() => {}
                moved => return moved,
            }
        } else if backend.is_none() {
            flow::forget_datagrams(config, &packet.key, entry);
            return Err(Reason::BackendGone);
        }
    }
    if entry.touch() {
        keep_reverse(config, &packet.key, flow);
    }
    translate_to(config, packet, entry);
    Ok(())
}

/// Puts back the reverse entry where the table has lost it: the flow may be used in one direction only.
#[inline(never)]
fn keep_reverse(config: &Config, key: &FlowKey, flow: &Flow) {
    let reverse_key = flow::reverse_key(config, key, flow);
    // Mostly it is there.
    let _ = Table::Datagrams.insert(&reverse_key, &flow::mirrored(key, flow));
}

#[inline(always)]
fn translate_to(config: &Config, packet: &mut Packet, entry: Entry) {
    entry.touch();
    packet.belongs_to(entry.flow());
    packet.to = flow::translated(config, &packet.key, entry.flow());
}

/// True if a datagram's flow is to move when its backend drains, dies or is ejected.
#[inline(never)]
fn follows(packet: &mut Packet) -> bool {
    lookup(packet).is_ok_and(|vip| vip.flags & VIP_FOLLOW != 0)
}

/// Opens a connection.
#[inline(never)]
fn open_connection(config: &Config, packet: &mut Packet, policy: Policy) -> Result<(), Reason> {
    open(Table::Connections, config, packet, policy)
}

/// Opens a datagram's flow, or moves it to another backend.
#[inline(never)]
fn open_datagrams(config: &Config, packet: &mut Packet, policy: Policy) -> Result<(), Reason> {
    open(Table::Datagrams, config, packet, policy)
}

/// Opens a flow: picks a backend, claims the reverse entry, remembers both.
#[inline(always)]
fn open(table: Table, config: &Config, packet: &mut Packet, policy: Policy) -> Result<(), Reason> {
    if hold::is_on(config) {
        return Err(Reason::Held);
    }
    let vip = lookup(packet)?;
    packet.counter = vip.counter;
    packet.calls = 1;
    let hash = hash_flow(config, packet);
    let choice = match policy {
        Policy::Sticky => hash_source(config, packet),
        Policy::Balanced
        | Policy::Closest
        | Policy::LeastLoaded
        | Policy::Greenest
        | Policy::Instance => hash,
    };
    let first = pick_backend(packet, choice, vip)?;
    compare_queues(packet, vip, first, hash);
    if table == Table::Connections && packet.refused == packet.backend.wrapping_add(1) {
        retry::avoid(packet, vip, first);
    }
    packet.opened = 1;
    let index = packet.backend;
    let backend = maps::backend(index).ok_or(Reason::Internal)?;
    let address = address_of(backend, packet.family);
    let target_port_be = target_of(packet, vip, index, backend);
    let now = maps::now_ns();
    if table == Table::Connections
        && packet.family == Family::V6
        && family::lacks_v6(packet, target_port_be, maps::seconds(now))
    {
        // The caller goes on to IPv4, so this is no refusal of the VIP.
        packet.counter = 0;
        return Err(Reason::Ipv4Only);
    }
    // One value serves both entries, first the reverse one: stack is scarce.
    let mut flow = Flow {
        last_seen_ns: now,
        addr: packet.key.dst,
        port_be: packet.key.dport_be,
        client_port_be: packet.key.sport_be,
        flags: match table {
            Table::Connections => FLOW_SYN | FLOW_QUEUED | retry::redispatch(packet, vip),
            Table::Datagrams => FLOW_SYN,
        } | if address == packet.key.src {
            FLOW_HAIRPIN
        } else {
            0
        },
        backend: index,
        generation: backend.generation,
        isn_be: packet.seq_be,
        service: vip.service,
        born_s: maps::seconds(now),
        counter: vip.counter,
    };
    let hairpin = flow.flags & FLOW_HAIRPIN != 0;
    let mut key = FlowKey {
        src: address,
        dst: if hairpin {
            flow::node_address(config, packet.family)
        } else {
            packet.key.src
        },
        sport_be: target_port_be,
        dport_be: packet.key.sport_be,
        endpoint: if hairpin {
            NODE_ENDPOINT
        } else {
            packet.key.endpoint
        },
        proto: packet.key.proto,
        direction: FLOW_REVERSE,
        pad: 0,
    };
    if table == Table::Connections
        && !hairpin
        && let Some(place) = flow::place(&packet.key, &key, now)
    {
        let placed = place.fill(&packet.key, &flow, (&address, target_port_be));
        packet.to = flow::translated(config, &packet.key, &placed.forward);
        packet.placed = 1;
        return Ok(());
    }
    claim_reverse(table, &mut key, &flow, hash)?;
    flow.addr = address;
    flow.port_be = target_port_be;
    flow.client_port_be = key.dport_be;
    if let Err(reason) = write(table, &packet.key, &flow) {
        table.remove(&key);
        return Err(reason);
    }
    packet.to = flow::translated(config, &packet.key, &flow);
    packet.placed = 0;
    Ok(())
}

/// The port on which a backend serves the declared port that a packet asks for.
#[inline(always)]
fn target_of(packet: &Packet, vip: &Vip, index: u32, backend: &Backend) -> u16 {
    if backend.flags & BACKEND_TARGETS != 0
        && let Some(own) = own_target(packet, vip.service, index)
    {
        own
    } else {
        vip.target_be(packet.key.dport_be)
    }
}

/// The port on which a backend serves the declared port that a packet asks for, where the backend has its own.
#[inline(never)]
fn own_target(packet: &Packet, service: u32, backend: u32) -> Option<u16> {
    maps::target(&TargetKey {
        backend,
        service,
        port_be: packet.key.dport_be,
        proto: packet.key.proto,
        pad: 0,
    })
}

/// The entry for the port that a packet asks for, or why its sender gets none.
#[inline(never)]
fn lookup(packet: &mut Packet) -> Result<&'static Vip, Reason> {
    let mut key = VipKey {
        addr: packet.key.dst,
        ..VipKey::default()
    };
    let (mut vip, mut is_served) = entry(packet, &mut key)?;
    key.view = admit_caller(packet, vip)?;
    if key.view != 0 {
        (vip, is_served) = entry(packet, &mut key)?;
    }
    is_served.then_some(vip).ok_or(Reason::UndeclaredPort)
}

/// The entry of the packet's port at the address and view of `key`, or else that of the VIP itself; and true if it serves the port.
#[inline(always)]
fn entry(packet: &mut Packet, key: &mut VipKey) -> Result<(&'static Vip, bool), Reason> {
    (key.port_be, key.proto) = (packet.key.dport_be, packet.key.proto);
    if let Some(vip) = maps::vip(key) {
        return Ok((vip, true));
    }
    key.port_be = VIP_ITSELF_PORT;
    key.proto = match packet.family {
        Family::V4 => PROTO_ICMP,
        Family::V6 => PROTO_ICMP6,
    };
    let vip = maps::vip(key).ok_or(Reason::NotLinked)?;
    packet.counter = vip.counter;
    Ok((vip, vip.serves_undeclared(packet.key.dport_be)))
}

/// True if the packet is for the own address of a backend whose every port its sender may call.
#[inline(never)]
pub(crate) fn is_linked_backend(packet: &Packet) -> bool {
    let mut key = VipKey {
        addr: packet.key.dst,
        port_be: VIP_ITSELF_PORT,
        proto: PROTO_BACKEND,
        view: 0,
    };
    maps::vip(&key).is_some_and(|vip| {
        let caller = CallerKey {
            endpoint: packet.sender,
            service: vip.service,
        };
        vip.flags & VIP_CALLERS == 0
            || caller
                .view(PROTO_BACKEND, 0, maps::caller)
                .is_some_and(|view| {
                    key.view = view;
                    view == 0 || maps::vip(&key).is_some()
                })
    })
}

/// Returns the sender's view. Refuses one that has no link or grant to a service which others on this node may call.
#[inline(always)]
fn admit_caller(packet: &mut Packet, vip: &Vip) -> Result<u8, Reason> {
    let key = CallerKey {
        endpoint: packet.key.endpoint,
        service: vip.service,
    };
    if vip.flags & VIP_NO_HOSTS == 0 || key.endpoint != NODE_ENDPOINT {
        if vip.flags & VIP_CALLERS == 0 {
            return Ok(0);
        }
        if let Some(view) = key.view(packet.key.proto, packet.key.dport_be, maps::caller) {
            return Ok(view);
        }
    }
    packet.counter = vip.counter;
    Err(Reason::NotLinked)
}

/// Sets `packet.backend` to a live backend, and returns the offset of its slot.
#[inline(always)]
fn pick_backend(packet: &mut Packet, choice: u32, vip: &Vip) -> Result<u32, Reason> {
    let offset = pick::slot(choice, vip.slot_count).ok_or(pick::gap(vip))?;
    let is_v4 = packet.family == Family::V4;
    let (offset, index) = pick::first_live(offset, vip, is_v4, maps::slot, maps::backend)?;
    packet.backend = index;
    Ok(offset)
}

/// Replaces `packet.backend` by one whose queue costs less.
#[inline(never)]
fn compare_queues(packet: &mut Packet, vip: &Vip, first: u32, hash: u32) {
    packet.cost.set(u32::MAX as usize);
    for turn in 0..pick::COMPARED_SLOTS as usize + MAX_SPARES {
        packet.turn.set(turn);
        if compare_next(packet, vip, first, hash).is_none() || packet.cost.get() == 0 {
            break;
        }
    }
}

#[inline(never)]
fn compare_next(packet: &mut Packet, vip: &Vip, first: u32, hash: u32) -> Option<()> {
    let offset = pick::compared(vip, first, packet.turn.get() as u32)?;
    let slot = maps::slot(vip.slot_base.wrapping_add(offset))?;
    let index = pick::backend_of(slot);
    let now_s = maps::seconds(maps::now_ns());
    let queue = call::queue(index)?;
    if packet.turn.get() != 0 && pick::declines(queue, slot, hash, now_s) {
        return Some(());
    }
    let cost = pick::cost(queue, slot, vip.policy, hash, now_s) as usize;
    if cost < packet.cost.get() && pick::takes(maps::backend(index)?, packet.family == Family::V4) {
        packet.cost.set(cost);
        packet.backend = index;
    }
    Some(())
}

/// The hash of a flow: of all of its tuple.
#[inline(never)]
fn hash_flow(config: &Config, packet: &Packet) -> u32 {
    pick::key_hash(&packet.key, config.seed)
}

/// The hash that `sticky` picks by: of the source alone, or of the visitor behind it.
#[inline(never)]
fn hash_source(config: &Config, packet: &Packet) -> u32 {
    match packet.visitor {
        0 => pick::source_hash(&packet.key.src, config.seed),
        mark => pick::source_hash(&Addr::from_v4_be(mark), config.seed),
    }
}

#[inline(always)]
fn address_of(backend: &Backend, family: Family) -> Addr {
    match family {
        Family::V4 => backend.addr4,
        Family::V6 => backend.addr6,
    }
}

/// Claims the reverse entry; where a live flow owns the tuple, under another source port (in `key`).
#[inline(always)]
fn claim_reverse(table: Table, key: &mut FlowKey, reverse: &Flow, hash: u32) -> Result<(), Reason> {
    for attempt in 0..PORT_TRIES {
        match table.insert(key, reverse) {
            InsertResult::Yes => return Ok(()),
            InsertResult::Exists if displaces(table, key, reverse) => return Ok(()),
            InsertResult::Exists => {
                // Ports 32768 to 65535, from a per-flow offset; an odd step never repeats one.
                let port = 0x8000 | (hash.wrapping_add(attempt.wrapping_mul(7919)) & 0x7fff);
                key.dport_be = (port as u16).to_be();
            }
            InsertResult::Full => return Err(Reason::FlowTableFull),
        }
    }
    Err(Reason::NoSourcePort)
}

/// Takes a reverse entry over that belongs to no live flow, or is what is left of the same client flow.
#[inline(always)]
fn displaces(table: Table, key: &FlowKey, reverse: &Flow) -> bool {
    match table.get(key) {
        Some(owner) if table == Table::Connections && owner.other().is_none() => {
            take_over(key, reverse)
        }
        // An entry in `FLOWS_DIRECT` is removed only with its connection, and a datagram's flow is never over.
        Some(owner) if is_ours(owner.flow(), reverse) => {
            owner.replace(reverse);
            true
        }
        _ => false,
    }
}

/// Takes over a reverse entry in `FLOWS`, by the rule of [`displaces`].
#[inline(never)]
fn take_over(key: &FlowKey, reverse: &Flow) -> bool {
    let is_free = |owner: Entry| is_ours(owner.flow(), reverse) || flow::is_over(owner.flags());
    LockedEntry::of(key, is_free)
        .map(|owner| owner.replace(reverse))
        .is_some()
}

/// Writes a forward entry, over an old one where there is one.
#[inline(always)]
fn write(table: Table, key: &FlowKey, flow: &Flow) -> Result<(), Reason> {
    match table.insert(key, flow) {
        InsertResult::Yes => Ok(()),
        InsertResult::Exists => {
            table.get(key).ok_or(Reason::Internal)?.replace(flow);
            Ok(())
        }
        InsertResult::Full => Err(Reason::FlowTableFull),
    }
}

/// Whether an entry is what is left of the same client flow.
#[inline(always)]
fn is_ours(owner: &Flow, reverse: &Flow) -> bool {
    owner.addr == reverse.addr
        && owner.port_be == reverse.port_be
        && owner.client_port_be == reverse.client_port_be
        && (owner.flags ^ reverse.flags) & FLOW_HAIRPIN == 0
}
