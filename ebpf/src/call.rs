//! Times calls and counts those that wait, by the rules of [`ebpf_common::call`].

use aya_ebpf::{
    bindings::BPF_NOEXIST,
    helpers::generated::bpf_ktime_get_ns,
    macros::map,
    maps::{Array, HashMap},
};
use ebpf_common::{
    call::{
        CALL_CELLS, COUNT_ABANDONED, COUNT_DROPPED, COUNT_REFUSED, COUNT_REPEATED, COUNT_RETRIED,
        COUNT_SERVED, COUNT_TIME, Call, CallEvent, CallState, OutcomeKey, Outcomes, Phase,
        QUEUE_CELLS, Queue,
    },
    histogram::{BUCKETS, bucket},
    layout::{FLOW_REVERSE, direct_port},
};

use crate::{
    atomic,
    maps::{Cursor, MMAPABLE},
    parse::{Kind, Packet},
    traffic,
};

#[map]
static CALLS: Array<Call> = Array::with_max_entries(CALL_CELLS, MMAPABLE);
#[map]
static QUEUES: Array<Queue> = Array::with_max_entries(QUEUE_CELLS, MMAPABLE);
// One copy for all CPUs, because a histogram for each would take megabytes per CPU.
#[map]
static OUTCOMES: HashMap<OutcomeKey, Outcomes> = HashMap::with_max_entries(8_192, 0);
/// Never written: the first value of an entry of `OUTCOMES`, for which the stack has no room.
#[map]
static NO_OUTCOMES: Array<Outcomes> = Array::with_max_entries(1, 0);

#[inline(always)]
pub(crate) fn queue(backend: u32) -> Option<&'static Queue> {
    QUEUES.get(backend % QUEUE_CELLS)
}

/// Notes a translated packet that has a transport header.
#[inline(never)]
pub(crate) fn note(packet: &mut Packet) {
    let has_data = match packet.kind {
        Kind::Tcp => packet.has_payload(),
        Kind::Udp => true,
        _ => return,
    };
    if !(has_data || packet.is_syn() || packet.closes()) || packet.counter == 0 {
        return;
    }
    let is_reverse = packet.key.direction == FLOW_REVERSE;
    let endpoint = traffic::caller(packet);
    let port_be = if is_reverse {
        packet.to.dport_be
    } else {
        packet.key.sport_be
    };
    let Some(cell) = CALLS.get_ptr_mut(direct_port(endpoint, port_be) % CALL_CELLS) else {
        return;
    };
    // SAFETY: the lookup returned it. Another CPU may write it too: at worst one call is timed wrongly, because the
    // queues follow only the state, which changes atomically.
    let cell = unsafe { &mut *cell };
    // SAFETY: a valid reference.
    let state = unsafe { (&raw const cell.state).read_volatile() };
    let is_own = state.phase() != Phase::IDLE
        && (cell.endpoint, cell.port_be, cell.counter) == (endpoint, port_be, packet.counter);
    if is_own && packet.opened == 0 {
        if let Some(event) = event(packet, cell, has_data) {
            advance(cell, state, event, &mut packet.turn);
        }
    } else if !is_reverse && (packet.opened | packet.calls) != 0 && (is_own || !state.waits()) {
        (cell.endpoint, cell.port_be, cell.counter) = (endpoint, port_be, packet.counter);
        cell.next_seq = packet.next_seq();
        let phase = match (packet.opened, packet.kind) {
            (0, _) => Phase::LATER,
            (_, Kind::Tcp) => Phase::CONNECTING,
            _ => Phase::FIRST,
        };
        swap(cell, state, CallState::new(phase, packet.backend, now_us()));
    }
}

/// The meaning of a packet for its flow's call. Data outranks a FIN that comes with it.
#[inline(always)]
fn event(packet: &Packet, cell: &mut Call, has_data: bool) -> Option<CallEvent> {
    let is_reverse = packet.key.direction == FLOW_REVERSE;
    Some(match (is_reverse, packet.is_syn(), has_data) {
        (true, true, _) => CallEvent::Accept,
        (true, false, true) => CallEvent::Response,
        (true, false, false) => CallEvent::BackendClose,
        (false, true, _) => CallEvent::Retry,
        (false, false, false) => CallEvent::CallerClose,
        (false, false, true) if packet.kind == Kind::Udp => CallEvent::Datagram,
        (false, false, true) => {
            let next_seq = packet.next_seq();
            if next_seq.wrapping_sub(cell.next_seq) as i32 <= 0 {
                return None;
            }
            cell.next_seq = next_seq;
            if packet.closes() {
                CallEvent::LastRequest
            } else {
                CallEvent::Request
            }
        }
    })
}

#[inline(never)]
fn advance(cell: &mut Call, state: CallState, event: CallEvent, scratch: &mut Cursor) {
    let now_us = now_us();
    let (next, counts) = state.step(event, now_us);
    if swap(cell, state, next) && counts != 0 {
        // Linux 6.1 follows impossible branches of `bucket`, and then loses track of a pointer that the result is added to.
        scratch.set(bucket(state.age_us(now_us)));
        count(cell, state, counts, scratch);
    }
}

/// Changes the state and the queues with it; false if another CPU or user space was first.
#[inline(never)]
fn swap(cell: &mut Call, old: CallState, new: CallState) -> bool {
    // SAFETY: an aligned word of map memory.
    if !unsafe { atomic::exchange(&raw mut cell.state.0, old.0, new.0) } {
        return false;
    }
    if old.waits() != new.waits() || old.backend() != new.backend() {
        enqueue(new, 1);
        enqueue(old, -1);
    }
    true
}

#[inline(always)]
fn enqueue(state: CallState, change: i32) {
    if state.waits()
        && let Some(queue) = QUEUES.get_ptr_mut(state.backend() % QUEUE_CELLS)
    {
        // SAFETY: an aligned word of map memory.
        unsafe { atomic::add32((&raw mut (*queue).waiting).cast(), change as u32) }
    }
}

/// A full map leaves the call uncounted.
#[inline(never)]
fn count(cell: &Call, state: CallState, counts: u32, time_bucket: &Cursor) -> Option<()> {
    let key = OutcomeKey {
        endpoint: cell.endpoint,
        counter: cell.counter,
        backend: state.backend(),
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
        for (bit, total) in [
            (COUNT_SERVED, &raw mut (*outcomes).served),
            (COUNT_REFUSED, &raw mut (*outcomes).refused),
            (COUNT_DROPPED, &raw mut (*outcomes).dropped),
            (COUNT_ABANDONED, &raw mut (*outcomes).abandoned),
            (COUNT_RETRIED, &raw mut (*outcomes).retried),
            (COUNT_REPEATED, &raw mut (*outcomes).repeated),
        ] {
            if counts & bit != 0 {
                atomic::add32(total, 1);
            }
        }
        let index = time_bucket.get();
        if counts & COUNT_TIME != 0 && index < BUCKETS {
            atomic::add32(&raw mut (*outcomes).times[index], 1);
        }
    }
    Some(())
}

#[inline(always)]
fn now_us() -> u32 {
    // SAFETY: the helper takes nothing and reads the kernel's clock.
    (unsafe { bpf_ktime_get_ns() } / 1_000) as u32
}
