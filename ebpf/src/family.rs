//! Remembers the address families that backends listen on, by the rules of [`Families`].

use aya_ebpf::{macros::map, maps::Array};
use ebpf_common::{
    call::{COUNT_REFUSED, Families},
    layout::Backend,
};

use crate::{
    maps,
    parse::{Family, Packet},
};

/// A prime, so that all of a tag spreads it.
const CELLS: u32 = 8_191;

#[map]
static FAMILIES: Array<Families> = Array::with_max_entries(CELLS, 0);

/// The packet's backend, with the cell and tag of one of its ports.
#[inline(always)]
fn find(packet: &Packet, port_be: u16) -> Option<(&'static Backend, &'static mut Families, u64)> {
    let backend = maps::backend(packet.backend)?;
    let tag = Families::tag(packet.backend, backend.generation, port_be);
    // SAFETY: the lookup returned it. Each word is valid alone, so a race loses one answer at worst.
    let cell = unsafe { &mut *FAMILIES.get_ptr_mut(tag as u32 % CELLS)? };
    Some((backend, cell, tag))
}

/// Notes a backend's answer to a SYN. A refusal over a family that it does not listen on is no failure.
#[inline(never)]
pub(crate) fn note_answer(packet: &mut Packet) -> Option<()> {
    let (backend, cell, tag) = find(packet, packet.key.sport_be)?;
    let is_failure = match (packet.family, packet.is_syn()) {
        (Family::V4, true) => {
            cell.accept_v4(tag);
            false
        }
        (Family::V6, true) => {
            cell.accept_v6(tag);
            false
        }
        (Family::V4, false) => cell.expects_v4(tag),
        (Family::V6, false) => {
            cell.refuse_v6(tag, maps::seconds(maps::now_ns())) || !backend.addr4.is_v4()
        }
    };
    if !is_failure {
        packet.step.counts &= !COUNT_REFUSED;
    }
    Some(())
}

/// True if the packet's backend would refuse a connection to this port over IPv6.
#[inline(never)]
pub(crate) fn lacks_v6(packet: &Packet, port_be: u16, now_s: u32) -> bool {
    find(packet, port_be).is_some_and(|(_, cell, tag)| cell.lacks_v6(tag, now_s))
}
