//! Times calls and counts those that wait, by the rules of [`ebpf_common::call`].

use aya_ebpf::{
    bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST},
    helpers::generated::bpf_ktime_get_ns,
    macros::map,
    maps::{Array, HashMap},
};
use ebpf_common::{
    call::{
        CALL_CELLS, COUNT_CALL, COUNT_REFUSED, COUNT_RESUMED, COUNT_TIME, COUNTS, Call, CallState,
        HEAD_LEN, Hint, OutcomeKey, Outcomes, Phase, QUEUE_CELLS, Queue, Segment,
    },
    histogram::{BUCKETS, bucket},
    layout::{FLOW_REVERSE, direct_port},
};

use crate::{
    atomic, family,
    header::{TCP_PSH, TCP_RST},
    maps::MMAPABLE,
    parse::{Kind, Packet},
    skb::Skb,
};

#[map]
static CALLS: Array<Call> = Array::with_max_entries(CALL_CELLS, MMAPABLE);
#[map]
static HINTS: Array<Hint> = Array::with_max_entries(CALL_CELLS, 0);
#[map]
static QUEUES: Array<Queue> = Array::with_max_entries(QUEUE_CELLS, MMAPABLE);
// One copy for all CPUs, because a histogram for each would take megabytes per CPU.
#[map]
static OUTCOMES: HashMap<OutcomeKey, Outcomes> =
    HashMap::with_max_entries(8_192, BPF_F_NO_PREALLOC);
/// Never written: the first value of an entry of `OUTCOMES`, for which the stack has no room.
#[map]
static NO_OUTCOMES: Array<Outcomes> = Array::with_max_entries(1, 0);

#[inline(always)]
pub(crate) fn queue(backend: u32) -> Option<&'static Queue> {
    QUEUES.get(backend % QUEUE_CELLS)
}

#[cfg(feature = "portable")]
#[inline(always)]
pub(crate) fn state_word(index: u32) -> Option<*mut u64> {
    // SAFETY: the lookup returned it.
    Some(unsafe { &raw mut (*CALLS.get_ptr_mut(index)?).state.0 })
}

/// True if the flow of a caller's packet has its cell, so that [`note`] will decide whether the packet begins a call.
#[inline(never)]
pub(crate) fn is_timed(packet: &Packet) -> bool {
    let (endpoint, port_be) = (packet.key.endpoint, packet.key.sport_be);
    CALLS
        .get(direct_port(endpoint, port_be) % CALL_CELLS)
        .is_some_and(|it| {
            (it.endpoint, it.port_be, it.counter) == (endpoint, port_be, packet.counter)
        })
}

/// Notes a translated packet that has a transport header. If its flow has a cell, that decides whether it begins a call.
#[inline(never)]
pub(crate) fn note(skb: &Skb, packet: &mut Packet) {
    let is_event = match packet.kind {
        Kind::Tcp => packet.has_payload() || packet.is_syn() || packet.closes(),
        kind => kind == Kind::Udp,
    };
    if !is_event || packet.counter == 0 {
        return;
    }
    let (endpoint, (port_be, _)) = (packet.caller(), ports(packet));
    let Some(cell) = CALLS.get_ptr_mut(direct_port(endpoint, port_be) % CALL_CELLS) else {
        return;
    };
    // SAFETY: the lookup returned it. Another CPU may write it too: at worst one call is timed wrongly, because the
    // queues follow only the state, which changes atomically.
    let cell = unsafe { &mut *cell };
    // SAFETY: a valid reference.
    let state = unsafe { (&raw const cell.state).read_volatile() };
    let is_own = (cell.endpoint, cell.port_be, cell.counter) == (endpoint, port_be, packet.counter);
    // Another backend may have won the race for the connection.
    packet.step.state = state.with_backend(packet.backend);
    if is_own && packet.opened == 0 {
        if packet.key.direction == FLOW_REVERSE && cell.is_settled(state) && !packet.closes() {
            return;
        }
        if state.phase() != Phase::STREAM {
            prefetch_queue(packet.backend);
        }
        read(skb, packet);
    } else {
        if packet.opened | packet.calls == 0 {
            return;
        }
        read(skb, packet);
        if !is_own && !cell.gives_way(state, packet.step.segment.now_us) {
            return;
        }
        (cell.endpoint, cell.port_be, cell.counter) = (endpoint, port_be, packet.counter);
        cell.adopt(&mut packet.step, packet.backend);
    }
    advance(cell, packet);
    if packet.accepts() && packet.key.direction == FLOW_REVERSE
        || packet.step.counts & COUNT_REFUSED != 0
    {
        family::note_answer(packet);
    }
    commit(cell, state, packet);
}

/// [`prefetch`] for a caller's packet, before its flow is found.
#[inline(never)]
pub(crate) fn prefetch_request(packet: &Packet) {
    prefetch(packet, packet.sender, packet.key.sport_be);
}

/// [`prefetch`] for a reply whose flow is found.
#[inline(never)]
pub(crate) fn prefetch_reply(packet: &Packet) {
    prefetch(packet, packet.key.endpoint, packet.to.dport_be);
}

/// Fetches the cache line of the cell that [`note`] will need, which the other direction's CPU wrote last.
///
/// BPF has no instruction for that. A plain store serves, since the CPU goes on meanwhile; a load or an atomic waits.
#[inline(always)]
fn prefetch(packet: &Packet, caller: u32, port_be: u16) {
    if (packet.kind == Kind::Udp || packet.has_payload())
        && let Some(cell) = CALLS.get_ptr_mut(direct_port(caller, port_be) % CALL_CELLS)
    {
        // SAFETY: the last word of the cell is `Call::pad`, which is always zero. A test of the NetManager checks its place.
        unsafe { cell.cast::<u64>().add(7).write_volatile(0) }
    }
}

/// Starts to fetch the cache line of the queue that [`commit`] will add to.
#[inline(always)]
fn prefetch_queue(backend: u32) {
    if let Some(queue) = QUEUES.get_ptr_mut(backend % QUEUE_CELLS) {
        // SAFETY: a word of map memory that is always zero.
        unsafe { (&raw mut (*queue).pad).write_volatile(0) }
    }
}

/// The caller's port and the VIP's.
#[inline(always)]
fn ports(packet: &Packet) -> (u16, u16) {
    match packet.key.direction {
        FLOW_REVERSE => (packet.to.dport_be, packet.to.sport_be),
        _ => (packet.key.sport_be, packet.key.dport_be),
    }
}

#[inline(never)]
fn read(skb: &Skb, packet: &mut Packet) {
    let (len, next_seq) = (packet.payload_len(), packet.next_seq());
    packet.step.counts = 0;
    packet.step.segment.flags = (u32::from(packet.key.direction) * Segment::FROM_BACKEND)
        | (u32::from(packet.is_syn()) * Segment::SYN)
        | (u32::from(packet.closes()) * Segment::CLOSES)
        | (u32::from(packet.kind == Kind::Udp) * Segment::DATAGRAM)
        | (u32::from(packet.tcp_flags & TCP_RST != 0) * Segment::RESETS)
        | (u32::from(packet.tcp_flags & TCP_PSH == 0) * Segment::UNPUSHED);
    let segment = &mut packet.step.segment;
    (segment.len, segment.packet_len, segment.next_seq) = (len, skb.segment_len(), next_seq);
    (segment.ack, segment.now_us) = (u32::from_be(packet.ack_be), now_us());
    if len >= HEAD_LEN as u32 {
        // The kernel zeroes the head if this fails.
        skb.load(packet.end.wrapping_sub(len) as usize, &mut segment.head);
    } else {
        // SAFETY: a `Segment` begins with these twelve bytes, and is aligned to four.
        crate::maps::clear(unsafe { &mut *(&raw mut segment.head).cast::<[u32; 3]>() }.each_mut());
    }
}

#[inline(never)]
fn advance(cell: &mut Call, packet: &mut Packet) {
    if packet.opened != 0 {
        return cell.open(&mut packet.step);
    }
    let link = cell.counter.wrapping_mul(1_031).wrapping_add(cell.endpoint);
    let index = direct_port(link, 0).wrapping_add(u16::from_be(ports(packet).1).into());
    if let Some(hint) = HINTS.get_ptr_mut(index % CALL_CELLS) {
        // SAFETY: the lookup returned it. A race leaves a wrong hint, which the next flow corrects.
        cell.step(&mut packet.step, unsafe { &mut *hint });
    }
}

/// Changes the state, and the queues and outcomes with it, unless another CPU or user space was first.
#[inline(never)]
fn commit(cell: &mut Call, old: CallState, packet: &mut Packet) {
    let new = packet.step.state;
    packet.calls = packet.step.counts / COUNT_CALL;
    // SAFETY: an aligned word of map memory.
    if old != new && !unsafe { atomic::exchange(&raw mut cell.state.0, old.0, new.0) } {
        return;
    }
    if old.load() != new.load() || old.backend() != new.backend() {
        enqueue(new.backend(), new.load());
        enqueue(old.backend(), old.load().wrapping_neg());
    }
    if packet.step.counts & !COUNT_CALL != 0 {
        // Linux 6.1 follows impossible branches of `bucket`, and then loses track of a pointer that the result is added to.
        packet.turn.set(bucket(packet.step.time_us));
        count(cell, packet);
    }
}

#[inline(always)]
fn enqueue(backend: u32, change: u32) {
    if change != 0
        && let Some(queue) = QUEUES.get_ptr_mut(backend % QUEUE_CELLS)
    {
        // SAFETY: an aligned word of map memory.
        unsafe { atomic::add32(&raw mut (*queue).load, change) }
    }
}

/// A full map leaves the call uncounted.
#[inline(never)]
fn count(cell: &Call, packet: &Packet) -> Option<()> {
    let key = OutcomeKey {
        endpoint: cell.endpoint,
        counter: cell.counter,
        backend: packet.backend,
    };
    let outcomes = match OUTCOMES.get_ptr_mut(&key) {
        Some(outcomes) => outcomes,
        None => {
            let _ = OUTCOMES.insert(&key, NO_OUTCOMES.get(0)?, u64::from(BPF_NOEXIST));
            OUTCOMES.get_ptr_mut(&key)?
        }
    };
    // SAFETY: aligned words of map memory. User space removes only idle entries; a race miscounts one call for the
    // element's next owner.
    unsafe {
        let counts = packet.step.counts;
        for bit in 0..COUNTS {
            if counts & 1 << bit != 0 {
                atomic::add32(&raw mut (*outcomes).counts[bit], 1);
            }
        }
        let index = packet.turn.get();
        let change = (counts / COUNT_TIME % 2).wrapping_sub(counts / COUNT_RESUMED % 2);
        if change != 0 && index < BUCKETS {
            atomic::add32(&raw mut (*outcomes).times[index], change);
        }
    }
    Some(())
}

#[inline(always)]
fn now_us() -> u32 {
    // SAFETY: the helper takes nothing and reads the kernel's clock.
    (unsafe { bpf_ktime_get_ns() } / 1_000) as u32
}
