//! Admits new flows from the tunnel by the sender's cluster.
//!
//! A refusal is silent: if this node's table is merely late, the caller's next SYN passes.

use aya_ebpf::{
    bindings::{BPF_ANY, BPF_F_NO_PREALLOC},
    macros::map,
    maps::{HashMap, LruHashMap},
};
use ebpf_common::{
    layout::{Addr, Arrival, CONFIG_ADMISSION, CallerKey, Config},
    reason::Reason,
};

use crate::parse::{Kind, Packet};

// A mesh has at most 16,384 IPv4 blocks, and fewer nodes.
#[map]
static SITES: HashMap<Addr, u32> = HashMap::with_max_entries(32_768, BPF_F_NO_PREALLOC);
#[map]
static ADMITS: HashMap<CallerKey, u32> = HashMap::with_max_entries(131_072, BPF_F_NO_PREALLOC);
#[map]
static UNADMITTED: LruHashMap<Arrival, u32> = LruHashMap::with_max_entries(1024, 0);

/// The site of a remote endpoint, or 0.
#[inline(always)]
fn site(address: &Addr) -> u32 {
    // SAFETY: the value is a word of map memory, which lives until the program ends.
    unsafe { SITES.get(address.of_peer()) }.map_or(0, |site| *site)
}

/// Checks the first packet of a flow to the local endpoint with this number.
#[inline(never)]
pub(crate) fn check(config: &Config, packet: &Packet, endpoint: u32) -> Result<(), Reason> {
    if config.flags & CONFIG_ADMISSION == 0 {
        return Ok(());
    }
    let arrival = Arrival {
        site: site(&packet.key.src),
        endpoint,
        port_be: packet.key.dport_be,
        proto: packet.key.proto,
        pad: 0,
    };
    // SAFETY: as in `site`.
    if arrival.is_admitted(|key| unsafe { ADMITS.get(key) }.copied()) {
        return Ok(());
    }
    // Callers send echoes until they are admitted.
    if packet.kind != Kind::EchoRequest {
        // Without the entry, the refusal is still counted.
        let _ = UNADMITTED.insert(arrival, 1, u64::from(BPF_ANY));
    }
    Err(Reason::NotAdmitted)
}

/// Checks that an ICMP error comes from the site to which the quoted packet went. Others could end its flow.
#[inline(never)]
pub(crate) fn check_error(config: &Config, packet: &Packet) -> Result<(), Reason> {
    if config.flags & CONFIG_ADMISSION == 0 || site(&packet.key.src) == site(&packet.quoted.src) {
        return Ok(());
    }
    Err(Reason::NotAdmitted)
}
