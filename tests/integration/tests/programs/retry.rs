//! A repeated or refused SYN tries another backend, and the first to accept gets the connection.

use ebpf_common::{
    addr::Policy,
    call::Queue,
    layout::{FLOW_ESTABLISHED, FLOW_HAIRPIN},
};
use weft_tests::program::{
    Sizes,
    packet::{ACK, Packet, RST, SYN},
    stage::{CLIENT, Family, PORT, REMOTE_BACKEND, Stage, vip_address},
    talk::{client, close, forward, segment, vip},
};

/// Sends a SYN twice; the two backends with the SYN-ACKs that they would send.
fn race(stage: &mut Stage, family: Family, port: u16) -> [(u32, Packet); 2] {
    [9, 900].map(|isn| {
        let (number, seen) = stage.deliver(CLIENT, &segment(family, port, SYN, 100));
        (number, seen.reply(SYN | ACK, isn, 101))
    })
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_first_backend_to_accept_gets_the_connection_and_the_other_is_reset() {
    for family in Family::BOTH {
        // With one cell, the later connections have their entries in `FLOWS`.
        let mut stage = Stage::crowded(64, 64);
        stage.service(Policy::Balanced, 5, &[13, 14]);
        for (port, winner) in [(1, 1), (2, 0), (3, 1), (4, 1)] {
            let both = race(&mut stage, family, port);
            let [(won, accept), (lost, late)] = [&both[winner], &both[1 - winner]];
            assert_ne!(won, lost);
            for _ in 0..2 {
                assert_eq!(stage.deliver(*won, accept).1.src, vip(family, 5).0);
                assert_eq!(stage.deliver(*lost, late), (CLIENT, late.clone()));
            }
            // The client has no socket for the loser's own address.
            assert_eq!(stage.deliver(CLIENT, &late.reply(RST, 101, 0)).0, *lost);
            for (flags, seq) in [(SYN, 100), (SYN, 100), (ACK, 101)] {
                let sent = segment(family, port, flags, seq);
                assert_eq!(stage.deliver(CLIENT, &sent).0, *won);
            }
            let (_, flow) = forward(&mut stage, "FLOWS", port).unwrap();
            assert_eq!(flow.backend, 10 + won);
            assert_ne!(flow.flags & FLOW_ESTABLISHED, 0);
            assert_eq!(stage.node.flows("FLOWS").len(), 2 * usize::from(port));
            close(&mut stage, family, port, *won, 101);
        }
        assert_eq!(stage.opened_and_closed(CLIENT), (4, 4));
        for backend in [13, 14] {
            let queue = stage
                .node
                .element::<{ size_of::<Queue>() }, [u32; 6]>("QUEUES", backend);
            assert_eq!(queue.unwrap()[0], 0, "no call waits");
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn repetitions_alternate_and_prefer_another_node() {
    for family in Family::BOTH {
        let mut stage = Stage::serving(&[13]);
        let syn = segment(family, 1, SYN, 100);
        let first = stage.deliver(CLIENT, &syn);
        stage.service(Policy::Balanced, 5, &[13, 14, REMOTE_BACKEND]);
        let mut accept = None;
        for _ in 0..8 {
            let (number, seen) = stage.deliver(CLIENT, &syn);
            assert_eq!(number, 0, "into the tunnel");
            accept = Some(seen.reply(SYN | ACK, 9, 101));
            assert_eq!(stage.deliver(CLIENT, &syn), first);
        }
        assert_eq!(stage.arrive(&accept.unwrap()).1.src, vip(family, 5).0);
        let (_, flow) = forward(&mut stage, "FLOWS", 1).unwrap();
        assert_eq!(flow.backend, REMOTE_BACKEND);
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_refusal_or_the_answer_to_an_earlier_syn_wins_nothing() {
    for family in Family::BOTH {
        let mut stage = Stage::serving(&[13, 14]);
        let [(first, _), (rival, accept)] = race(&mut stage, family, 1);
        let refusal = Packet::tcp(
            (accept.src, accept.sport),
            client(family, 1),
            RST | ACK,
            0,
            101,
        );
        assert_eq!(stage.deliver(rival, &refusal).1, refusal);
        stage.deliver(CLIENT, &segment(family, 1, SYN, 5000));
        assert_eq!(stage.deliver(rival, &accept).1, accept);
        assert_eq!(
            forward(&mut stage, "FLOWS", 1).unwrap().1.backend,
            10 + first
        );
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_client_may_win_its_own_connection() {
    for family in Family::BOTH {
        let mut stage = Stage::serving(&[13]);
        let syn = segment(family, 1, SYN, 100);
        stage.deliver(CLIENT, &syn);
        stage.service(Policy::Balanced, 5, &[13, 10 + CLIENT]);
        let (number, seen) = stage.deliver(CLIENT, &syn);
        assert_eq!(number, CLIENT);
        let heard = Packet::tcp(vip(family, 5), client(family, 1), SYN | ACK, 9, 101);
        let accept = seen.reply(SYN | ACK, 9, 101);
        assert_eq!(stage.deliver(CLIENT, &accept), (CLIENT, heard));
        assert_ne!(
            forward(&mut stage, "FLOWS", 1).unwrap().1.flags & FLOW_HAIRPIN,
            0
        );
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn sticky_follows_only_its_policy_and_instance_never_changes() {
    for (policy, moves) in [(Policy::Sticky, true), (Policy::Instance, false)] {
        let mut stage = Stage::new(Sizes::default());
        let vip = (vip_address(Family::V4, policy, 5), PORT);
        let syn = Packet::tcp(client(Family::V4, 1), vip, SYN, 100, 0);
        stage.service(policy, 5, &[13, 14]);
        let first = stage.deliver(CLIENT, &syn).0;
        for _ in 0..4 {
            assert_eq!(stage.deliver(CLIENT, &syn).0, first, "{policy:?}");
        }
        stage.service(policy, 5, &[17 - first]);
        assert_eq!(stage.deliver(CLIENT, &syn).0 != first, moves, "{policy:?}");
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_refused_syn_is_asked_for_again_and_goes_to_another_backend_once() {
    for family in Family::BOTH {
        for (backends, attempts) in [(&[13][..], 1), (&[13, REMOTE_BACKEND], 2)] {
            let mut stage = Stage::serving(backends);
            for port in 1..=8 {
                let mut asked = Vec::new();
                for left in (0..attempts).rev() {
                    let (number, seen) = stage.deliver(CLIENT, &segment(family, port, SYN, 100));
                    let refusal = seen.reply(RST | ACK, 0, 101);
                    let (_, heard) = match number {
                        0 => stage.arrive(&refusal),
                        _ => stage.deliver(number, &refusal),
                    };
                    let (flags, ack) = [(RST | ACK, 101), (ACK, 100)][left];
                    let (from, to) = (vip(family, 5), client(family, port));
                    assert_eq!(heard, Packet::tcp(from, to, flags, 0, ack));
                    stage.deliver(CLIENT, &segment(family, port, RST, 100));
                    assert!(!asked.contains(&number));
                    asked.push(number);
                }
            }
            assert_eq!(
                stage.opened_and_closed(CLIENT),
                (8 * attempts as u64, 8 * attempts as u64)
            );
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_syn_that_its_client_resets_and_repeats_keeps_its_backend() {
    for family in Family::BOTH {
        let mut stage = Stage::serving(&[13, 14]);
        for port in 1..=8 {
            let syn = segment(family, port, SYN, 100);
            let (first, seen) = stage.deliver(CLIENT, &syn);
            // The answer of a socket in TIME-WAIT.
            stage.deliver(first, &seen.reply(ACK, 9, 7_000));
            stage.deliver(CLIENT, &segment(family, port, RST, 7_000));
            assert_eq!(stage.deliver(CLIENT, &syn).0, first);
        }
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_refused_syn_with_data_gets_an_acknowledgement_of_nothing() {
    for family in Family::BOTH {
        let mut stage = Stage::serving(&[13, 14]);
        let mut syn = segment(family, 1, SYN, 100);
        syn.payload = vec![0; 20];
        let (number, seen) = stage.deliver(CLIENT, &syn);
        let (_, heard) = stage.deliver(number, &seen.reply(RST | ACK, 0, 121));
        let (from, to) = (vip(family, 5), client(family, 1));
        assert_eq!(heard, Packet::tcp(from, to, ACK, 0, 100));
    }
}
