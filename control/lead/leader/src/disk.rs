//! The disk reserve: changes are refused below it, so that Raft's own writes still succeed.
//!
//! ```text
//!  a lead:      free < reserve --> short --> free >= 1.25 reserve --> has room
//!  the leader:  nobody is short                           --> open
//!               it is, and a majority has room            --> gives way, and goes on until another leads
//!               others are, and a majority has room       --> open
//!               no majority has room, it gave way in vain --> closed: changes are refused, reads go on
//! ```
//!
//! The reserve is for votes, entries already in the log, membership changes, revocations and snapshots.

use std::collections::{BTreeMap, BTreeSet};

use control_raft::DiskReserve;

pub(crate) mod watch;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It takes changes.
    Open,
    /// Another is to lead.
    GiveWay,
    /// It refuses changes.
    Closed,
}

/// Decides for leader `own`. `configs` are the voter sets, two during joint consensus. A silent member counts as having
/// space unless another is known to be short.
pub(crate) fn verdict(
    own: u64,
    configs: &[BTreeSet<u64>],
    rooms: &BTreeMap<u64, DiskReserve>,
) -> Verdict {
    let is = |id: &u64, short: bool| rooms.get(id).is_some_and(|it| it.is_short == short);
    let is_any_short = configs.iter().flatten().any(|id| is(id, true));
    let has_majority = |voters: &BTreeSet<u64>| {
        let with_room = voters.iter().filter(|id| is(id, false)).count();
        2 * with_room > voters.len()
    };
    match (is_any_short, configs.iter().all(has_majority)) {
        (false, _) => Verdict::Open,
        (true, false) => Verdict::Closed,
        (true, true) if is(&own, true) => Verdict::GiveWay,
        (true, true) => Verdict::Open,
    }
}

#[cfg(test)]
mod tests {
    use control_raft::Space;

    use super::*;

    const MI: u64 = 1 << 20;

    #[test]
    fn a_lead_is_short_below_the_reserve_until_there_is_a_quarter_more() {
        let mut room = None;
        for (free, is_short) in [
            (1000, false),
            (256, false),
            (255, true),
            (256, true),
            (319, true),
            (320, false),
            (256, false),
            (0, true),
        ] {
            let space = Space {
                free: free * MI,
                total: 100_000 * MI,
            };
            let now = DiskReserve::look(room, space, None);
            assert_eq!(now.is_short, is_short, "{free}");
            room = Some(now);
        }
    }

    #[test]
    fn the_reserve_is_the_operator_s_or_a_twentieth_of_a_small_disk() {
        for (total, wanted, reserve) in [
            (100_000 * MI, None, 256 * MI),
            (5_120 * MI, None, 256 * MI),
            (100 * MI, None, 5 * MI),
            (100 * MI, Some(50 * MI), 50 * MI),
            (100_000 * MI, Some(0), 0),
            (0, None, 0),
        ] {
            let space = Space { free: 0, total };
            assert_eq!(DiskReserve::look(None, space, wanted).reserve, reserve);
        }
        let never = DiskReserve::look(None, Space { free: 0, total: MI }, Some(0));
        assert!(!never.is_short && never.can_start());
    }

    #[test]
    fn a_lead_starts_with_an_eighth_of_the_reserve() {
        for (free, can) in [(0, false), (32 * MI - 1, false), (32 * MI, true)] {
            let total = 100_000 * MI;
            let room = DiskReserve::look(None, Space { free, total }, None);
            assert_eq!(room.can_start(), can, "{free}");
        }
    }

    #[test]
    fn a_leader_gives_way_while_a_majority_has_room_and_refuses_without() {
        use Verdict::{Closed, GiveWay, Open};
        let (room, short, silent) = (Some(false), Some(true), None);
        for (leads, want) in [
            (vec![room], Open),
            (vec![short], Closed),
            (vec![silent], Open),
            (vec![room, room, room], Open),
            (vec![room, silent, silent], Open),
            (vec![room, short, room], Open),
            (vec![room, short, silent], Closed),
            (vec![room, short, short], Closed),
            (vec![short, room, room], GiveWay),
            (vec![short, room, silent], Closed),
            (vec![short, short, room], Closed),
            (vec![short, short, room, room, room], GiveWay),
        ] {
            let voters: BTreeSet<_> = (1..).take(leads.len()).collect();
            let rooms = voters.iter().zip(&leads).filter_map(|(id, is_short)| {
                let is_short = (*is_short)?;
                let room = DiskReserve {
                    free: 0,
                    reserve: 0,
                    is_short,
                };
                Some((*id, room))
            });
            let verdict = verdict(1, std::slice::from_ref(&voters), &rooms.collect());
            assert_eq!(verdict, want, "{leads:?}");
        }
    }

    #[test]
    fn both_majorities_of_a_change_of_the_leads_need_room() {
        let configs = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4, 5])];
        let room = |is_short| DiskReserve {
            free: 0,
            reserve: 0,
            is_short,
        };
        let with = |short: &[u64]| {
            let ids = 1..=5;
            ids.map(|id| (id, room(short.contains(&id)))).collect()
        };
        assert_eq!(verdict(1, &configs, &with(&[2])), Verdict::Open);
        assert_eq!(verdict(1, &configs, &with(&[4, 5])), Verdict::Closed);
    }
}
