use super::{
    Expected::{Generation, New, Staged, Unstamped},
    Mismatch::{Missing, Other, Outdated},
    Verdict::{Create, Replace, Use},
    *,
};
use crate::copy::{
    Aside, CopyName, MAX_REPLACED,
    Mark::{Locked, Open},
};

fn stamp(id: u64, generation: u64, replaces: &[(u64, u64)]) -> Stamp {
    Stamp {
        id,
        generation,
        replaces: replaces.to_vec(),
    }
}

fn copy(stamp_of: Option<(u64, u64)>, mark: Option<Mark>) -> CopyFacts {
    CopyFacts {
        stamp: stamp_of.map(|(id, generation)| stamp(id, generation, &[])),
        mark,
        ..CopyFacts::default()
    }
}

/// For copy 2, which transfer 7 has made from copy 1.
fn order(expected: Expected) -> CopyOrder {
    CopyOrder {
        volume: VolumeId::of(&"a/b/c#0".parse().unwrap(), &"data".parse().unwrap()),
        stamp: stamp(2, 5, &[(1, 3)]),
        expected,
        transfer: Some(7),
    }
}

#[test]
fn an_instance_starts_only_on_the_ordered_copy() {
    let replaced = Err(Mismatch::Replaced);
    for (expected, stamp, mark, verdict) in [
        (Generation(4), Some((2, 4)), Some(Open(7)), Ok(Use)),
        // Restored leads know less than the disk.
        (Generation(4), Some((2, 9)), None, Ok(Use)),
        (Generation(4), Some((2, 3)), None, Err(Outdated)),
        // The source of the transfer has the same number.
        (Generation(4), Some((1, 3)), Some(Locked(7)), Err(Other)),
        (Generation(4), None, Some(Open(7)), Err(Other)),
        (Staged, None, Some(Locked(7)), Err(Other)),
        (Staged, None, Some(Open(7)), Ok(Use)),
        // That transfer was rolled back; the next one may have committed.
        (Generation(4), Some((2, 4)), Some(Locked(7)), Ok(Use)),
        (Generation(4), Some((2, 4)), Some(Locked(8)), replaced),
        (Unstamped, None, Some(Mark::Replaced(8)), replaced),
        (Unstamped, None, None, Ok(Use)),
        (Unstamped, Some((9, 1)), None, Err(Other)),
        (New, None, None, Ok(Use)),
        (New, Some((1, 3)), Some(Locked(7)), Ok(Replace)),
        // Nobody has given its last writes up.
        (New, Some((1, 4)), None, Err(Other)),
    ] {
        let found = copy(stamp, mark);
        assert_eq!(
            order(expected).judge(Some(&found)),
            verdict,
            "{expected:?} {found:?}"
        );
    }
    assert_eq!(order(New).judge(None), Ok(Create));
    for expected in [Unstamped, Staged, Generation(1)] {
        assert_eq!(order(expected).judge(None), Err(Missing));
    }
}

#[test]
fn a_stamp_covers_its_ancestors_until_they_are_started_again() {
    let mut third = stamp(3, 1, &[]);
    third.absorb(&stamp(2, 5, &[(1, 3), (3, 9)]));
    assert_eq!(third.replaces, [(1, 3), (2, 5)]);
    assert!(third.covers(&stamp(1, 3, &[])) && !third.covers(&stamp(1, 4, &[])));
    for id in 10..100 {
        third.absorb(&stamp(id, 1, &[]));
    }
    assert_eq!(third.replaces.len(), MAX_REPLACED);
    assert!(third.covers(&stamp(99, 1, &[])));
}

#[test]
fn an_outdated_order_lowers_neither_stamp_nor_mark() {
    let order = order(Generation(4));
    assert_eq!(order.restamp(Some(&stamp(2, 9, &[]))), None);
    let raised = order.restamp(Some(&stamp(2, 4, &[(8, 1)])));
    assert_eq!(raised, Some(stamp(2, 5, &[(8, 1), (1, 3)])));
    assert_eq!(Mark::opened(Some(Open(9)), Some(7)), None);
    assert_eq!(Mark::opened(Some(Locked(7)), Some(7)), Some(Open(7)));
}

#[test]
fn a_late_retirement_spares_a_copy_that_was_chosen_or_exchanged_since() {
    let volume = order(New).volume;
    let order = Retirement::Mark {
        volume,
        id: 1,
        number: 8,
    };
    let marks = |found: CopyFacts| order.mark(|_| Some(found)).is_some();
    assert!(marks(copy(Some((1, 3)), Some(Open(7)))));
    assert!(!marks(copy(Some((1, 3)), Some(Open(9)))));
    assert!(!marks(copy(Some((2, 1)), None)));
}

#[test]
fn a_copy_survives_its_name() {
    for text in ["paris", "main/host-a.example", "main/a@12"] {
        assert_eq!(text.parse::<CopyName>().unwrap().to_string(), text);
    }
    for text in ["", "main/", "main/a@", "main/a@x", "a/b/c", "Main"] {
        assert!(text.parse::<CopyName>().is_err(), "{text}");
    }
    let name = "x".repeat(63).parse().unwrap();
    assert_eq!(
        Aside::Before {
            name,
            number: u64::MAX
        }
        .alias()
        .as_str()
        .len(),
        63
    );
}
