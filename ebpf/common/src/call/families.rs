//! Tells a backend that fails from one that does not listen on an address family, whose caller goes on to the other.

/// The node repeats a backend's refusal of IPv6 for this long, and then asks it again.
const REFUSAL_LIFETIME_S: u32 = 30;
/// Callers that fall back to IPv4 reach a port before it has refused so many. If none has, they do not.
const EARLY_REFUSALS: u32 = 10;

/// A cell of `FAMILIES`: the answers of one port of a backend. Each of the first three is that port's [tag](Families::tag)
/// if it has given the answer.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct Families {
    accepted_v4: u64,
    accepted_v6: u64,
    refused_v6: u64,
    /// The time of the last refusal since IPv4 was accepted; 0 without one.
    refused_s: u32,
    refusals: u32,
}

impl Families {
    /// Never 0, since no backend has that index.
    #[must_use]
    #[inline(always)]
    pub const fn tag(backend: u32, generation: u32, port_be: u16) -> u64 {
        (generation as u64) << 40 | (backend as u64) << 16 | port_be as u64
    }

    #[inline(always)]
    pub const fn accept_v4(&mut self, tag: u64) {
        self.accepted_v4 = tag;
    }

    #[inline(always)]
    pub const fn accept_v6(&mut self, tag: u64) {
        self.accepted_v6 = tag;
    }

    /// True if a refusal over IPv4 is a failure, as it is unless the port has accepted only IPv6.
    #[must_use]
    #[inline(always)]
    pub const fn expects_v4(&self, tag: u64) -> bool {
        self.accepted_v4 == tag || self.accepted_v6 != tag
    }

    /// Notes a refusal over IPv6; true if that is a failure.
    #[inline(always)]
    pub const fn refuse_v6(&mut self, tag: u64, now_s: u32) -> bool {
        if self.refused_v6 != tag {
            (self.refused_v6, self.refused_s, self.refusals) = (tag, 0, 0);
        }
        if self.accepted_v4 == tag {
            (self.refused_s, self.refusals) = (now_s, 0);
        }
        self.refusals = self.refusals.wrapping_add(1);
        self.accepted_v6 == tag || self.refusals > EARLY_REFUSALS
    }

    /// True if the port serves IPv4, and has only ever refused IPv6.
    #[must_use]
    #[inline(always)]
    pub const fn lacks_v6(&self, tag: u64, now_s: u32) -> bool {
        self.refused_v6 == tag
            && self.accepted_v6 != tag
            && self.refused_s != 0
            && now_s.wrapping_sub(self.refused_s) < REFUSAL_LIFETIME_S
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_port_that_serves_ipv4_and_never_served_ipv6_lacks_it() {
        let (mut seen, tag) = (Families::default(), Families::tag(7, 1, 80));
        assert!(
            !seen.refuse_v6(tag, 1) && !seen.lacks_v6(tag, 1),
            "it may still start"
        );
        assert!(
            (0..EARLY_REFUSALS).any(|_| seen.refuse_v6(tag, 1)),
            "it serves nothing"
        );
        seen.accept_v4(tag);
        assert!(!seen.refuse_v6(tag, 2) && seen.lacks_v6(tag, 31));
        assert!(!seen.lacks_v6(tag, 32));
        assert!(!seen.lacks_v6(Families::tag(7, 2, 80), 2), "its successor");
        seen.accept_v6(tag);
        assert!(seen.refuse_v6(tag, 40) && !seen.lacks_v6(tag, 40));
    }
}
