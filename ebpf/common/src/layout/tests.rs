use super::*;

#[test]
fn an_ipv4_address_is_mapped() {
    let addr = Addr::from_v4(u32::from_be_bytes([10, 24, 1, 2]));
    assert!(addr.is_v4());
    assert_eq!(addr.v4_be().to_ne_bytes(), [10, 24, 1, 2]);
    assert_eq!(addr.to_bits(), 0xffff_0a18_0102);
    assert_eq!(addr, Addr::from_v6(0xffff_0a18_0102));
}

#[test]
fn an_ipv6_address_keeps_its_octets() {
    let bits = 0xfd12_3456_789a_1100_0000_0003_0000_0001;
    let addr = Addr::from_v6(bits);
    assert!(!addr.is_v4());
    assert_eq!(addr.to_bits(), bits);
    assert_eq!(addr.words[0].to_ne_bytes(), [0xfd, 0x12, 0x34, 0x56]);
}

#[test]
fn a_place_belongs_to_who_has_the_address_and_an_empty_one_to_nobody() {
    let (v4, v6) = (Addr::from_v4(0x0a10_0021), Addr::from_v6((0xfd << 120) | 1));
    let whole = Endpoint {
        addr4: v4,
        addr6: v6,
        ifindex: 7,
        ..Endpoint::default()
    };
    assert!(whole.has(&v4) && whole.has(&v6) && whole.is_at(7));
    assert!(!whole.has(&Addr::from_v4(0x0a10_0022)) && !whole.is_at(8));
    // No IPv4, or half written, or never.
    let six = Endpoint {
        addr4: Addr::default(),
        ..whole
    };
    assert!(!six.has(&Addr::default()) && !six.has(&Addr::from_v4(0)));
    let half = Endpoint {
        ifindex: 0,
        ..whole
    };
    assert!(!half.has(&v6) && !half.is_at(0));
    assert!(!Endpoint::default().has(&Addr::default()));
}

#[test]
fn the_families_have_their_own_half_of_the_places() {
    let half = DIRECT_PLACES / 2;
    assert_eq!(Addr::from_v6(u128::from(half) | 5).direct(), 5);
    assert_eq!(Addr::from_v4(half | 5).direct(), half | 5);
    assert_eq!(Addr::from_v4(u32::MAX).direct(), DIRECT_PLACES - 1);
    assert_eq!(direct_link(DIRECT_PLACES + 3), 3);
}

#[test]
fn all_endpoints_of_a_node_share_a_peer_and_no_others_do() {
    let v6 = |node: u128, endpoint| {
        Addr::from_v6(0xfd12_3456_789a_0000_0000 << 48 | node << 32 | endpoint).of_peer()
    };
    assert_eq!(v6(7, 1), v6(7, u128::from(u32::MAX)));
    assert_ne!(v6(7, 1), v6(8, 1));
    let v4 = |d| Addr::from_v4(u32::from_be_bytes([10, 16, 3, d])).of_peer();
    assert_eq!(v4(32), v4(63));
    assert_eq!(v4(63), Addr::from_v4(u32::from_be_bytes([10, 16, 3, 32])));
    assert_ne!(v4(31), v4(32));
}

#[test]
fn a_reply_of_a_round_length_changes_the_turn_tag_and_none_makes_it_zero() {
    let tag = |ack: u32| turn_tag(ack.to_be());
    for ack in [0, 1, 65_520, 65_521, 0x8000_0000, u32::MAX] {
        assert_ne!(tag(ack), 0);
        for len in [1, 1_000, 1_448, 1 << 16, 1 << 20, 1_000_000] {
            assert_ne!(tag(ack), tag(ack.wrapping_add(len)), "{ack} + {len}");
        }
    }
}
