//! The map `CALLERS`. A caller that may use only some ports points to a port set, whose members are entries of the same map.
//! One that only some backends admit has a *view*: entries of its own in `VIPS`, which lead to those backends.
//!
//! ```text
//!  endpoint's number                       -> ALL_PORTS or a port set, with its view (15..8)
//!  port set | UDP (bit 16) | port (15..0)  -> MEMBER
//!
//!  port set:  1 (bit 31) | its number within the service (30..17)
//! ```

use super::{PROTO_TCP, PROTO_UDP};

const PORT_SET: u32 = 1 << 31;
const NUMBER_SHIFT: u32 = 17;
const VIEW_SHIFT: u32 = 8;

/// An endpoint of this node that may call a service, or a member of one of the service's port sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct CallerKey {
    /// The endpoint's number; the host's processes are the node endpoint.
    pub endpoint: u32,
    /// The service's number, as in [`Vip::service`](super::Vip::service).
    pub service: u32,
}

impl CallerKey {
    pub const ALL_PORTS: u32 = 1;
    pub const MEMBER: u32 = 2;
    /// The most port sets of one service.
    pub const PORT_SETS: u32 = PORT_SET >> NUMBER_SHIFT;

    /// The port set with this number, modulo [`Self::PORT_SETS`].
    #[must_use]
    pub const fn port_set(number: u32) -> u32 {
        PORT_SET | number << NUMBER_SHIFT
    }

    /// The `endpoint` of a port set's member.
    #[inline(always)]
    #[must_use]
    pub const fn member(set: u32, proto: u8, port_be: u16) -> u32 {
        set | ((proto == PROTO_UDP) as u32) << 16 | port_be as u32
    }

    /// A caller's value: `ports` is [`Self::ALL_PORTS`] or a port set.
    #[must_use]
    pub const fn with_view(ports: u32, view: u8) -> u32 {
        ports | (view as u32) << VIEW_SHIFT
    }

    /// The endpoint's view, if the map, read by `get`, lets it call a port. Protocols other than TCP and UDP need all ports.
    #[inline(always)]
    pub fn view(
        mut self,
        proto: u8,
        port_be: u16,
        get: impl Fn(&Self) -> Option<u32>,
    ) -> Option<u8> {
        let value = get(&self)?;
        let (ports, view) = (value & !(0xff << VIEW_SHIFT), (value >> VIEW_SHIFT) as u8);
        if ports & PORT_SET == 0 || !matches!(proto, PROTO_TCP | PROTO_UDP) {
            return (ports == Self::ALL_PORTS).then_some(view);
        }
        self.endpoint = Self::member(ports, proto, port_be);
        (get(&self) == Some(Self::MEMBER)).then_some(view)
    }
}
