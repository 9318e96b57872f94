//! One client socket and service 5, for tests that need no second flow.

use std::net::IpAddr;

use weft_tests::program::{
    packet::{Packet, SYN},
    stage::Family,
    talk,
};

pub(crate) fn client(family: Family) -> (IpAddr, u16) {
    talk::client(family, 40_000)
}

pub(crate) fn vip(family: Family) -> (IpAddr, u16) {
    talk::vip(family, 5)
}

/// One packet of each protocol to the VIP.
pub(crate) fn questions(family: Family) -> [Packet; 3] {
    [
        Packet::tcp(client(family), vip(family), SYN, 7, 0),
        Packet::udp(client(family), vip(family), b"question"),
        Packet::echo(client(family).0, vip(family).0, 77),
    ]
}
