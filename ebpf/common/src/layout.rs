//! The bytes of every map key and value.
//!
//! ```text
//!  CONFIG     array 1      Config      what the mesh and this node are
//!  ENDPOINTS  hash         ifindex  -> Endpoint   who sits behind a host-side link (anti-spoof, flow key)
//!  LOCAL      hash         Addr     -> Endpoint   where a local endpoint address is delivered
//!  ENDPOINTS_DIRECT  array Endpoint               the same by `direct_link`, for those that have a place of their own
//!  LOCAL_DIRECT      array Endpoint               the same by `Addr::direct`
//!  VIPS       hash         VipKey   -> Vip        a declared port; (address, 0, ICMP) stands for the VIP itself
//!  CALLERS    hash         CallerKey -> u32       the endpoints that may call a service with `VIP_CALLERS`; see `layout/callers.rs`
//!  SITES      hash         Addr     -> u32        a peer's site, by the prefix of its endpoints; see `layout/admission.rs`
//!  ADMITS     hash         CallerKey -> u32       the ports at which each site may call this node's endpoints
//!  UNADMITTED LRU hash     Arrival  -> u32        the calls that `ADMITS` has refused lately
//!  SLOTS      array        u32                    backend indexes; a Vip owns one run of them
//!  BACKENDS   array        Backend                by backend index
//!  TARGETS    hash         TargetKey -> u32       the port, in network byte order, of a backend with `BACKEND_TARGETS`
//!  FLOWS_DIRECT  array     Connection             TCP whose place by `direct_flow` was free when it was opened
//!  FLOWS      hash         FlowKey  -> Flow       other TCP; full means refused, what is established is never evicted
//!  FLOWS_LRU  LRU hash     FlowKey  -> Flow       UDP, ICMP echo, datagrams delivered untranslated
//!  ATTEMPTS   LRU hash     FlowKey  -> Attempt    backends that a repeated SYN has tried, by reverse key; not pinned
//!  AGEING     queue        FlowKey                TCP that opens or has closed, oldest first: it gives way
//!  ACCOUNTS   hash         number   -> Account    flows by endpoint number, as the programs count them
//!  SETTLED    hash         number   -> Settled    what user space corrects of that
//!  VIP_COUNTS      per-CPU arr  Count   by a Vip's counter
//!  BACKEND_COUNTS  per-CPU arr  Count   by backend index
//!  REFUSED    per-CPU hash RefusedKey -> u64   packets refused by VIP and reason; full: REASONS counts alone
//!  TRAFFIC    per-CPU hash TrafficKey -> Traffic   calls and bytes by caller and VIP; full: new pairs are not counted
//!  CALLS      array        Call                   a flow's present call, by `direct_port`; see [`crate::call`]
//!  HINTS      array        Hint                   by caller, VIP and port; learnt again after each load, not pinned
//!  FAMILIES   array        Families               by backend and port; not pinned either
//!  QUEUES     array        Queue                  waiting calls and their limit, by backend index
//!  OUTCOMES   hash         OutcomeKey -> Outcomes  response times and failures; full: new keys are not counted
//!  LOG        ring buffer  Event                  the flow log
//!  LOG_CONFIG array 1      LogConfig              how much of it
//!  LOG_STATE  per-CPU arr  LogState               its bound, and what it lost
//!  FRAGMENTS  LRU hash     FragmentKey -> Fragment  where the first fragment of a datagram went
//!  PEERS      hash         Addr     -> Peer       what the path to a node carries, by the prefix of its endpoints
//!  ANSWERS    LRU hash     u32      -> u64        when an endpoint has earned its next answer (`bpf_ktime_get_ns`)
//!  REASONS    per-CPU arr  u64                    packets by Reason
//!  PROGRAMS   prog array   one tail-call slot per PROGRAM_... constant, the same for every link of the node
//!  LOCKS      array        spin locks of the portable object
//!  SCRATCH    per-CPU arr  a program's working memory: no state, private to one load, not to be pinned
//! ```
//!
//! Every struct is `repr(C)` without implicit padding and without `bool`; fields that hold network byte order
//! end in `_be`, addresses are [`Addr`] and always in network byte order. A change to any of this raises
//! [`LAYOUT_VERSION`], which is part of the pin path. A further map or flag that older programs can ignore does not.

pub use self::{
    admission::Arrival,
    callers::CallerKey,
    exchange::{EXCHANGE_CALLS, EXCHANGE_FLOWS, Exchange},
    log::{Event, LOG_MARK, LOG_MARKED_PER_SECOND, LogConfig, LogState},
};
use crate::addr::BLOCK4_SIZE;

mod admission;
mod callers;
mod exchange;
mod log;

/// The version of everything in this module; programs and maps are pinned under it.
pub const LAYOUT_VERSION: u32 = 2;

/// The VIP's own entry in `VIPS` has this port; together with the family's ICMP protocol number.
pub const VIP_ITSELF_PORT: u16 = 0;
/// IANA protocol numbers.
pub const PROTO_ICMP: u8 = 1;
pub const PROTO_TCP: u8 = 6;
pub const PROTO_UDP: u8 = 17;
pub const PROTO_ICMP6: u8 = 58;
/// In a [`VipKey`]: the address is a backend's own. IANA reserves the number.
pub const PROTO_BACKEND: u8 = 255;

/// `PROGRAMS` slot of the program for packets that come from an endpoint.
pub const PROGRAM_POD: u32 = 0;
/// `PROGRAMS` slot of the program for packets that come out of the tunnel.
pub const PROGRAM_TUNNEL: u32 = 1;
/// The size of `PROGRAMS`. Spare slots are for later stages of the two programs.
pub const PROGRAM_SLOTS: u32 = 16;

/// An address in network byte order; IPv4 as IPv4-mapped (`::ffff:a.b.c.d`, RFC 4291 2.5.5.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Addr {
    /// The sixteen octets as four words, each as it stands in memory.
    pub words: [u32; 4],
}

impl Addr {
    /// The third word of every IPv4-mapped address.
    pub const V4_MARK: u32 = 0x0000_ffff_u32.to_be();

    /// An IPv4 address given as its four octets in memory order.
    #[must_use]
    #[inline(always)]
    pub const fn from_v4_be(address_be: u32) -> Self {
        Self {
            words: [0, 0, Self::V4_MARK, address_be],
        }
    }

    /// An IPv4 address as an integer in host byte order.
    #[must_use]
    pub const fn from_v4(address: u32) -> Self {
        Self::from_v4_be(address.to_be())
    }

    /// An IPv6 address as an integer in host byte order.
    #[must_use]
    pub const fn from_v6(address: u128) -> Self {
        Self {
            words: [
                ((address >> 96) as u32).to_be(),
                ((address >> 64) as u32).to_be(),
                ((address >> 32) as u32).to_be(),
                (address as u32).to_be(),
            ],
        }
    }

    #[must_use]
    #[inline(always)]
    pub const fn is_v4(&self) -> bool {
        self.words[0] == 0 && self.words[1] == 0 && self.words[2] == Self::V4_MARK
    }

    /// The IPv4 octets in memory order; meaningful only where [`Addr::is_v4`].
    #[must_use]
    #[inline(always)]
    pub const fn v4_be(&self) -> u32 {
        self.words[3]
    }

    /// An endpoint address's index in `LOCAL_DIRECT`: its last eleven bits, with IPv4 in the upper half.
    #[must_use]
    #[inline(always)]
    pub const fn direct(&self) -> u32 {
        const HALF: u32 = DIRECT_PLACES / 2;
        let half = if self.is_v4() { HALF } else { 0 };
        u32::from_be(self.words[3]) & (HALF - 1) | half
    }

    /// The key of `PEERS` for an endpoint address: IPv6 without the endpoint's number, IPv4 the first address of its
    /// /27 block.
    #[must_use]
    #[inline(always)]
    pub const fn of_peer(&self) -> Self {
        let [first, second, third, last] = self.words;
        let mask = if self.is_v4() {
            (!(BLOCK4_SIZE - 1)).to_be()
        } else {
            0
        };
        Self {
            words: [first, second, third, last & mask],
        }
    }

    /// The address as an IPv6 integer in host byte order (IPv4 stays mapped).
    #[must_use]
    pub const fn to_bits(&self) -> u128 {
        ((u32::from_be(self.words[0]) as u128) << 96)
            | ((u32::from_be(self.words[1]) as u128) << 64)
            | ((u32::from_be(self.words[2]) as u128) << 32)
            | u32::from_be(self.words[3]) as u128
    }
}

/// Packets that would begin a flow wait, while flows are moved to other maps.
pub const CONFIG_HOLD_NEW: u32 = 1 << 0;
/// The tunnel is the kernel's WireGuard. Bit 1 is not free: release 0.1.0 reads it.
pub const CONFIG_KERNEL_TUNNEL: u32 = 1 << 2;
/// A new flow from the tunnel needs an entry in `ADMITS`.
pub const CONFIG_ADMISSION: u32 = 1 << 3;

/// Settings of the mesh and this node. One element.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Config {
    /// Seed of the flow hash; the same on every node of a mesh.
    pub seed: u64,
    /// First address of the mesh's IPv6 /48.
    pub mesh6: Addr,
    /// First address of the mesh's IPv4 space; all zero words where IPv4 is off.
    pub mesh4: Addr,
    /// The node endpoint's addresses.
    pub node6: Addr,
    /// All zero words where IPv4 is off.
    pub node4: Addr,
    /// Prefix length of `mesh4`, 12 to 16; 0 where IPv4 is off.
    pub mesh4_len: u32,
    /// This node's number.
    pub node: u32,
    /// The tunnel device; 0 while there is none.
    pub tunnel_ifindex: u32,
    /// The largest inner packet (L3 bytes) the tunnel device takes; 0 while there is none.
    pub tunnel_mtu: u32,
    /// `CONFIG_...` flags.
    pub flags: u32,
    /// Holding ends at this second of kernel monotonic time.
    pub hold_until_s: u32,
}

/// Delivery of this endpoint is a plain redirect to `ifindex` (the node endpoint); else redirect to its peer.
pub const ENDPOINT_PLAIN_REDIRECT: u32 = 1;

/// The attached interface behind a host-side link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Endpoint {
    /// The endpoint's IPv6 address.
    pub addr6: Addr,
    /// The endpoint's IPv4 address; all zero words where it has none.
    pub addr4: Addr,
    /// The endpoint's number on this node.
    pub number: u32,
    /// The host-side link.
    pub ifindex: u32,
    /// `ENDPOINT_...` flags.
    pub flags: u32,
    /// The limit on its TCP connections; 0 is unlimited. Other kinds get half, as `FLOWS_LRU` is half the size.
    pub quota: u32,
    /// The interface's own MAC address (inside the pod).
    pub mac: [u8; 6],
    /// The host-side link's MAC address, the source of delivered frames.
    pub host_mac: [u8; 6],
    /// Zero.
    pub pad: u32,
}

/// The size of `ENDPOINTS_DIRECT` and `LOCAL_DIRECT`, the direct-mapped caches of `ENDPOINTS` and `LOCAL`. A miss falls
/// back to the hash map.
pub const DIRECT_PLACES: u32 = 4096;

/// A host-side link's index in `ENDPOINTS_DIRECT`.
#[must_use]
#[inline(always)]
pub const fn direct_link(ifindex: u32) -> u32 {
    ifindex & (DIRECT_PLACES - 1)
}

impl Endpoint {
    /// Whether this is the entry for `ifindex`. An empty one never matches.
    #[must_use]
    #[inline(always)]
    pub const fn is_at(&self, ifindex: u32) -> bool {
        self.ifindex == ifindex && ifindex != 0
    }

    /// Whether this is the entry for `address`. An empty or half-written one never matches.
    #[must_use]
    #[inline(always)]
    pub fn has(&self, address: &Addr) -> bool {
        let own = if address.is_v4() {
            &self.addr4
        } else {
            &self.addr6
        };
        self.ifindex != 0 && own == address
    }
}

/// A declared port of a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct VipKey {
    pub addr: Addr,
    /// The port; [`VIP_ITSELF_PORT`] for the VIP itself.
    pub port_be: u16,
    /// The protocol; the family's ICMP for the VIP itself.
    pub proto: u8,
    /// 0, or the [view](CallerKey::view) of callers that only some backends admit.
    pub view: u8,
}

/// Its UDP flows move to another backend at once when theirs drains or dies; else they end with it.
pub const VIP_FOLLOW: u8 = 1;
/// Only the endpoints that `CALLERS` names may call it; without this bit every endpoint of the node may.
pub const VIP_CALLERS: u8 = 2;
/// The node endpoint may not call it, although `CALLERS` names it: it may call only the service's published ports.
pub const VIP_NO_HOSTS: u8 = 4;
/// On the entry of the VIP itself: it also serves the undeclared TCP and UDP ports.
pub const VIP_ANY_PORT: u8 = 8;
/// Without a backend, new flows are dropped instead of refused.
pub const VIP_HOLD: u8 = 16;
/// The flags above this bit are a number: see [`Vip::spares`].
pub const VIP_SPARES_SHIFT: u32 = 5;
pub const MAX_SPARES: usize = 7;
/// A spare's slot has its rank, from 1 on, above this bit, and its backend's index below.
pub const SPARE_RANK_SHIFT: u32 = 24;

/// The upper half of a packet mark whose lower half stands for a visitor of a published port. `sticky` picks by it,
/// because all visitors have the node endpoint's address.
pub const VISITOR_MARK: u32 = 0x5745_0000;

/// The backend selection for a declared port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Vip {
    /// First slot of its run in `SLOTS`.
    pub slot_base: u32,
    /// Length of the run without its spares; 0 is "no backend now".
    pub slot_count: u32,
    /// The service's number, for counters.
    pub service: u32,
    /// The port on the backend; 0 for the VIP itself.
    pub target_port_be: u16,
    /// The policy's code, as in the address.
    pub policy: u8,
    /// `VIP_...` flags.
    pub flags: u8,
    /// Its element of `VIP_COUNTS`, the same for every entry of a service's policy; 0 is shared by what has none.
    pub counter: u32,
}

impl Vip {
    /// The number of slots after `slot_count` whose backends take flows only while the others are at their limits or silent.
    #[inline(always)]
    #[must_use]
    pub const fn spares(&self) -> u32 {
        (self.flags >> VIP_SPARES_SHIFT) as u32
    }

    /// The length of its run in `SLOTS`.
    #[must_use]
    pub const fn run_length(&self) -> u32 {
        self.slot_count.saturating_add(self.spares())
    }

    /// Whether this entry of a VIP itself serves an undeclared port.
    #[inline(always)]
    #[must_use]
    pub const fn serves_undeclared(&self, port_be: u16) -> bool {
        self.flags & VIP_ANY_PORT != 0 && port_be != 0
    }

    /// The backends' port for a call to `port_be`. The entry of the VIP itself keeps the port.
    #[inline(always)]
    #[must_use]
    pub const fn target_be(&self, port_be: u16) -> u16 {
        match self.target_port_be {
            0 => port_be,
            declared => declared,
        }
    }
}

/// New flows may pick it, and its flows go on.
pub const BACKEND_LIVE: u32 = 1;
/// Its flows go on; no slot points at it.
pub const BACKEND_DRAINING: u32 = 2;
/// It listens on other ports than its service's VIPs say: those that differ are in `TARGETS`.
pub const BACKEND_TARGETS: u32 = 4;
/// It is ejected or unreachable, so the flows of a port with [`VIP_FOLLOW`] leave it.
pub const BACKEND_EJECTED: u32 = 8;
/// It is not ready, so UDP flows leave it, except those of an `instance` VIP.
pub const BACKEND_UNREADY: u32 = 16;

/// A declared port of a service as one backend serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct TargetKey {
    /// The backend's index.
    pub backend: u32,
    /// The service's number.
    pub service: u32,
    /// The VIP's port.
    pub port_be: u16,
    pub proto: u8,
    /// Zero.
    pub pad: u8,
}

/// One backend: an instance's endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Backend {
    pub addr6: Addr,
    /// Its IPv4 address; all zero words where it has none.
    pub addr4: Addr,
    /// The number of its node.
    pub node: u32,
    /// Raised whenever the index names another backend; a flow that remembers an older one is dead.
    pub generation: u32,
    /// `BACKEND_...` flags; 0 is dead: its flows are ended.
    pub flags: u32,
    /// Zero.
    pub pad: u32,
}

/// The largest packet (L3 bytes) that every path carries, if need be in pieces of the tunnel's own packet: the
/// smallest MTU of a link with IPv6 (RFC 8200 section 5).
pub const PATH_FLOOR: u32 = 1280;

/// UDP port of the path probes on every node endpoint. What the node endpoint sends there may be larger than the path
/// is known to carry: that is how it is measured.
pub const PATH_PORT: u16 = 9339;

/// The path to another node. Its key in `PEERS` is the node's endpoint prefix, see [`Addr::of_peer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Peer {
    /// The node's number.
    pub node: u32,
    /// The largest inner packet (L3 bytes) that reaches it, at least [`PATH_FLOOR`].
    pub mtu: u32,
}

/// The fragments of one datagram: those of one (source, destination, identification, protocol) (RFC 791; RFC 8200
/// section 4.5, where the protocol does not count and is zero) that come from one side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct FragmentKey {
    /// Source address, before translation.
    pub src: Addr,
    /// Destination address, before translation.
    pub dst: Addr,
    /// Identification, as it stands in the packet (IPv4: in the first two bytes).
    pub id_be: u32,
    /// The number of the endpoint that sends; 0 for the tunnel.
    pub endpoint: u32,
    /// IPv4's protocol; 0 for IPv6.
    pub proto: u8,
    /// Zero.
    pub pad: [u8; 3],
}

/// The translation of a datagram's first fragment. Later fragments have no ports and reuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Fragment {
    /// Kernel monotonic time of the first fragment, ns.
    pub seen_ns: u64,
    /// Source address after translation.
    pub src: Addr,
    /// Destination address after translation.
    pub dst: Addr,
    /// Bytes of the datagram that the first fragment holds: no later one may begin before.
    pub length: u32,
    /// The VIP's counter and the backend's index to account to; 0 for none.
    pub counter: u32,
    /// See `counter`.
    pub backend: u32,
    /// `FLOW_...` direction of the first fragment.
    pub direction: u32,
}

/// From the client toward the backend.
pub const FLOW_FORWARD: u8 = 0;
/// From the backend toward the client.
pub const FLOW_REVERSE: u8 = 1;
/// Not translated: notes that a UDP datagram was delivered to a local endpoint, so that its answer may leave.
pub const FLOW_INBOUND: u8 = 2;

/// A flow as it is seen on the wire at the hook, before translation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct FlowKey {
    pub src: Addr,
    pub dst: Addr,
    /// Source port; the identifier of an ICMP echo request, 0 for a reply.
    pub sport_be: u16,
    /// Destination port; the identifier of an ICMP echo reply, 0 for a request.
    pub dport_be: u16,
    /// The client's endpoint number on this node (for [`FLOW_INBOUND`]: the local endpoint's; for the reverse
    /// entry of a [`FLOW_HAIRPIN`] flow: the node endpoint's, because that is whom the backend answers).
    pub endpoint: u32,
    pub proto: u8,
    /// `FLOW_FORWARD`, `FLOW_REVERSE` or `FLOW_INBOUND`.
    pub direction: u8,
    /// Zero. In `AGEING`: which connection of this tuple is meant ([`age_tag`]).
    pub pad: u16,
}

/// Distinguishes connections that reuse a tuple, by part of the client's initial sequence number. 0 matches any.
#[must_use]
#[inline(always)]
pub const fn age_tag(isn_be: u32) -> u16 {
    (isn_be ^ isn_be >> 16) as u16
}

/// The client's SYN was seen.
pub const FLOW_SYN: u32 = 1 << 0;
/// The backend's SYN and ACK were seen.
pub const FLOW_SYN_ACK: u32 = 1 << 1;
/// The handshake is complete. A TCP flow without this bit may be evicted.
pub const FLOW_ESTABLISHED: u32 = 1 << 2;
/// The client's FIN was seen.
pub const FLOW_FIN_CLIENT: u32 = 1 << 3;
/// The backend's FIN was seen.
pub const FLOW_FIN_BACKEND: u32 = 1 << 4;
/// A RST was seen.
pub const FLOW_RST: u32 = 1 << 5;
/// The client is its own backend: its source is the node endpoint's address on the way to itself.
pub const FLOW_HAIRPIN: u32 = 1 << 6;
/// Forward, TCP: its key has been in `AGEING` since it was opened. Without it the key is put there when it ends.
pub const FLOW_QUEUED: u32 = 1 << 7;
/// Only the acknowledgement of the last FIN is to come, through this entry; the reverse entry's [`Flow::isn_be`] is its
/// number.
pub const FLOW_LAST_ACK: u32 = 1 << 8;
/// Forward: the last repeated SYN was for another backend.
pub const FLOW_RACING: u32 = 1 << 9;
/// Reverse: another backend has accepted the connection too. Whichever of this and [`FLOW_SYN_ACK`] came first wins.
pub const FLOW_OVERTAKEN: u32 = 1 << 10;
/// If its backend refuses it, another may be asked.
pub const FLOW_REDISPATCH: u32 = 1 << 11;
/// Forward: its backend has refused it, and the same SYN is to go to another. A reset by the client is no refusal.
pub const FLOW_REFUSED: u32 = 1 << 12;
/// Inbound: the local endpoint has sent the first datagram, so the entry lets in replies.
pub const FLOW_CALLED: u32 = 1 << 13;
/// Forward: the upper half of the flags is no set of bits, but the state by which calls are counted. TCP keeps the
/// [`turn_tag`] of the client's last data there; UDP keeps 1 from a reply until the client's next datagram.
pub const FLOW_TURN: u32 = 0xffff_0000;

/// Condenses the acknowledgement number of a client's data; never 0. The number moves only if the backend has sent
/// data, so another tag means a turn of direction. The modulus is prime, so that replies of a round length change it.
#[must_use]
#[inline(always)]
pub const fn turn_tag(ack_be: u32) -> u16 {
    (u32::from_be(ack_be) % 65_521) as u16 + 1
}

/// A flow's translation and state. Its first 48 bytes are the whole of layout version 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Flow {
    /// Kernel monotonic time of the last packet, ns (`bpf_ktime_get_ns`), refreshed at least once a second while it is used.
    pub last_seen_ns: u64,
    /// Forward: the backend's address (new destination). Reverse: the VIP (new source).
    pub addr: Addr,
    /// Forward: the backend's port (new destination port). Reverse: the VIP's port (new source port).
    pub port_be: u16,
    /// Forward: the source port on the wire to the backend. Reverse: the client's own source port.
    pub client_port_be: u16,
    /// `FLOW_...` bits, and [`FLOW_TURN`].
    pub flags: u32,
    /// The backend's index.
    pub backend: u32,
    /// The backend's generation when it was picked.
    pub generation: u32,
    /// Initial sequence number of the client's SYN. In the reverse entry, once a side has ended: the number that
    /// acknowledges its FIN, then the number that acknowledges the other's.
    pub isn_be: u32,
    /// The service's number, for counters.
    pub service: u32,
    /// Kernel monotonic time of its first packet, seconds.
    pub born_s: u32,
    /// The VIP's element of `VIP_COUNTS`; 0 is shared by what has none.
    pub counter: u32,
}

/// The number of cells in `FLOWS_DIRECT`.
pub const DIRECT_FLOWS: u32 = 16_384;

/// The `FLOWS_DIRECT` index for a key of either direction, from the client and its port on this side of the
/// translation.
#[must_use]
#[inline(always)]
pub const fn direct_flow(key: &FlowKey) -> u32 {
    let port_be = match key.direction {
        FLOW_REVERSE => key.dport_be,
        _ => key.sport_be,
    };
    direct_port(key.endpoint, port_be) & (DIRECT_FLOWS - 1)
}

/// A number for a client and its port. Clients use every second port in turn (Linux: even ones first), so a client's
/// connections get adjacent numbers.
#[must_use]
#[inline(always)]
pub const fn direct_port(endpoint: u32, port_be: u16) -> u32 {
    /// 2 to the power of 16, divided by the golden ratio: spreads numbers that follow each other.
    const SPREAD: u32 = 40_503;
    (u16::from_be(port_be).rotate_right(1) as u32).wrapping_add(endpoint.wrapping_mul(SPREAD))
}

/// [`Connection::state`]: the cell is empty. The other bits are a generation that changes with every claim.
pub const PLACE_EMPTY: u64 = 0;
/// The cell is locked for writing.
pub const PLACE_TAKEN: u64 = 1;
/// The cell holds a connection.
pub const PLACE_LIVE: u64 = 2;
/// The mask for these states in [`Connection::state`].
pub const PLACE_BITS: u64 = 3;

/// A cell of `FLOWS_DIRECT`: both entries of a connection that keeps its client port and is no hairpin. One state word
/// adds or removes both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Connection {
    /// `PLACE_...` and the cell's generation.
    pub state: u64,
    /// The key of the forward entry.
    pub key: FlowKey,
    /// Kernel monotonic second (at least 1) at which an entry of this cell last spilled into `FLOWS`. At 0, lookups
    /// skip `FLOWS`.
    pub spilled_s: u32,
    pub forward: Flow,
    pub reverse: Flow,
}

impl Connection {
    /// Whether the forward entry's key is this one.
    #[must_use]
    #[inline(always)]
    pub fn is_asked_by(&self, key: &FlowKey) -> bool {
        key.sport_be == self.key.sport_be
            && key.dport_be == self.key.dport_be
            && key.endpoint == self.key.endpoint
            && key.dst == self.key.dst
            && key.src == self.key.src
    }

    /// Whether the reverse entry's key is this one.
    #[must_use]
    #[inline(always)]
    pub fn is_answered_by(&self, key: &FlowKey) -> bool {
        key.sport_be == self.forward.port_be
            && key.dport_be == self.forward.client_port_be
            && key.endpoint == self.key.endpoint
            && key.src == self.forward.addr
            && key.dst == self.key.src
    }

    /// The key of the reverse entry.
    #[must_use]
    pub const fn reverse_key(&self) -> FlowKey {
        FlowKey {
            src: self.forward.addr,
            dst: self.key.src,
            sport_be: self.forward.port_be,
            dport_be: self.forward.client_port_be,
            endpoint: self.key.endpoint,
            proto: self.key.proto,
            direction: FLOW_REVERSE,
            pad: 0,
        }
    }
}

/// One CPU's counters for a VIP or backend. An aggregate (GSO, GRO) counts each of its packets, but its bytes include
/// only one IP header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Count {
    /// Packets that passed, by [`FLOW_FORWARD`] and [`FLOW_REVERSE`].
    pub packets: [u64; 2],
    /// Their bytes.
    pub bytes: [u64; 2],
    /// Flows that were opened.
    pub flows: u64,
}

/// The key of `TRAFFIC`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct TrafficKey {
    /// The number of the calling endpoint.
    pub endpoint: u32,
    /// The VIP's element of `VIP_COUNTS`.
    pub counter: u32,
}

/// One CPU's counters for a caller and a VIP, over TCP and UDP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Traffic {
    /// Turns of direction: the caller's first data on a flow, and its first after each reply.
    pub calls: u64,
    /// The IP packets that carry data, in both directions. Handshakes and bare acknowledgements do not count.
    pub bytes: u64,
}

/// Event: a flow was opened. The values of [`Event::kind`]; 0 is none.
pub const EVENT_OPENED: u32 = 1;
/// Event: both directions of a connection have ended, or it was reset; `detail` is its age in seconds.
pub const EVENT_ENDED: u32 = 2;
/// Event: a packet was refused; `detail` is the [`Reason`](crate::reason::Reason).
pub const EVENT_REFUSED: u32 = 3;
/// Event: a marked packet was handed to a local endpoint; `detail` is its number.
pub const EVENT_DELIVERED: u32 = 4;
/// Event: a marked packet was sent into the tunnel.
pub const EVENT_TUNNELLED: u32 = 5;

/// The key of `REFUSED`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct RefusedKey {
    /// The VIP's element of `VIP_COUNTS`.
    pub counter: u32,
    /// The [`Reason`](crate::reason::Reason).
    pub reason: u32,
}

/// TCP connections that an endpoint opened.
pub const ACCOUNT_TCP: usize = 0;
/// UDP flows and echoes that an endpoint began.
pub const ACCOUNT_DATAGRAM: usize = 1;
/// Notes of datagrams that were delivered to an endpoint untranslated ([`FLOW_INBOUND`]).
pub const ACCOUNT_INBOUND: usize = 2;
/// The number of flow kinds; one is spare.
pub const ACCOUNT_KINDS: usize = 4;

/// An endpoint's opened and closed flows, by kind. Only the programs write it, so user space cannot overwrite a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Account {
    /// Flows that got an entry.
    pub opened: [u64; ACCOUNT_KINDS],
    /// Flows that ended, or whose entry a program removed.
    pub closed: [u64; ACCOUNT_KINDS],
}

/// An endpoint's flows that user space collected or `FLOWS_LRU` evicted, by kind. Only user space writes it. An
/// endpoint has `opened - closed - gone` flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Settled {
    /// Flows that are gone.
    pub gone: [u64; ACCOUNT_KINDS],
}

impl Endpoint {
    /// Its limit on flows of a kind; 0 is unlimited.
    #[must_use]
    #[inline(always)]
    pub const fn quota_of(&self, kind: usize) -> u32 {
        match kind {
            ACCOUNT_TCP => self.quota,
            _ => self.quota.div_ceil(2),
        }
    }
}

impl Account {
    /// The number of live flows; `gone` comes from [`Settled`]. Clamped at zero, because a correction may briefly run
    /// ahead.
    #[must_use]
    #[inline(always)]
    pub const fn used(opened: u64, closed: u64, gone: u64) -> u64 {
        let used = opened.wrapping_sub(closed).wrapping_sub(gone);
        if used > u64::MAX / 2 { 0 } else { used }
    }
}

const _: () = {
    assert!(size_of::<Count>() == 40);
    assert!(size_of::<RefusedKey>() == 8);
    assert!(size_of::<TrafficKey>() == 8);
    assert!(size_of::<Traffic>() == 16);
    assert!(size_of::<LogConfig>() == 8);
    assert!(size_of::<LogState>() == 40);
    assert!(size_of::<Event>() == 104);
    assert!(size_of::<Addr>() == 16);
    assert!(size_of::<Config>() == 96);
    assert!(size_of::<Endpoint>() == 64);
    assert!(size_of::<VipKey>() == 20);
    assert!(size_of::<Vip>() == 20);
    assert!(size_of::<CallerKey>() == 8);
    assert!(size_of::<Arrival>() == 12);
    assert!(size_of::<Backend>() == 48);
    assert!(size_of::<TargetKey>() == 12);
    assert!(size_of::<FlowKey>() == 44);
    assert!(size_of::<Flow>() == 56);
    assert!(size_of::<Connection>() == 168);
    assert!(size_of::<Peer>() == 8);
    assert!(size_of::<FragmentKey>() == 44);
    assert!(size_of::<Fragment>() == 56);
    assert!(size_of::<Account>() == 64);
    assert!(size_of::<Settled>() == 32);
};

#[cfg(test)]
mod tests;
