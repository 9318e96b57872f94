//! A linearizability checker for one register.
//!
//! Wing and Gong's search with Lowe's memoization. An operation without a response may take effect at any time after
//! its invocation, or never. Existing crates either require a response to every operation or bring a model checker.

use std::collections::HashSet;

/// A register's value and the number of writes since its creation.
pub type RegisterState = Option<(u64, u64)>;

/// An operation and its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterOp {
    /// It wrote a value that nobody else writes.
    Write(u64),
    /// It removed the register, which was there.
    Remove,
    /// It tried to remove the register, which was not there.
    Miss,
    /// It saw the register.
    Read(RegisterState),
    /// A read without a result yet.
    Look,
}

/// An operation with its invocation and response times, on one logical clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub deed: RegisterOp,
    pub began: u64,
    /// `None` if there was no response.
    pub ended: Option<u64>,
}

/// The register after `deed`; `None` when it cannot have happened to it.
fn step(shown: RegisterState, deed: RegisterOp) -> Option<RegisterState> {
    match (deed, shown) {
        (RegisterOp::Write(value), None) => Some(Some((value, 1))),
        (RegisterOp::Write(value), Some((_, times))) => Some(Some((value, times + 1))),
        (RegisterOp::Remove, Some(_)) | (RegisterOp::Miss, None) => Some(None),
        (RegisterOp::Remove, None) | (RegisterOp::Miss, Some(_)) => None,
        (RegisterOp::Read(seen), shown) => (seen == shown).then_some(shown),
        (RegisterOp::Look, shown) => Some(shown),
    }
}

/// The most operations on one register.
pub const MOST: usize = 128;
/// The value of writes that nobody saw.
const UNSEEN: u64 = u64::MAX;

/// Prunes the search: keeps only informative operations, ends an unanswered write when it was observed, and treats
/// unobserved values as equal.
fn known(operations: &[Operation]) -> Vec<Operation> {
    let seen_at = |value: u64| {
        let sees =
            |it: &&Operation| matches!(it.deed, RegisterOp::Read(Some((seen, _))) if seen == value);
        let seen = operations.iter().filter(sees).filter_map(|it| it.ended);
        seen.min()
    };
    let known = |operation: &Operation| match operation.deed {
        RegisterOp::Look => None,
        RegisterOp::Write(value) => Some(match (seen_at(value), operation.ended) {
            (None, _) => Operation {
                deed: RegisterOp::Write(UNSEEN),
                ..*operation
            },
            (seen, None) => Operation {
                ended: seen,
                ..*operation
            },
            _ => *operation,
        }),
        _ => Some(*operation),
    };
    operations.iter().filter_map(known).collect()
}

/// Whether there is an order of the operations that explains all answers.
///
/// # Panics
/// With more than [`MOST`] informative operations.
#[must_use]
pub fn is_linearizable(operations: &[Operation]) -> bool {
    let operations = known(operations);
    assert!(operations.len() <= MOST, "{} operations", operations.len());
    let answered = operations
        .iter()
        .enumerate()
        .filter(|(_, it)| it.ended.is_some())
        .fold(0_u128, |all, (at, _)| all | 1 << at);
    let mut seen = HashSet::new();
    let mut open = vec![(0_u128, None)];
    while let Some((done, shown)) = open.pop() {
        if done & answered == answered {
            return true;
        }
        if seen.insert((done, shown)) {
            open.extend(next(&operations, done, shown));
        }
    }
    false
}

/// The successors of `done`, most promising last.
fn next(operations: &[Operation], done: u128, shown: RegisterState) -> Vec<(u128, RegisterState)> {
    let left = || (0..operations.len()).filter(|at| done & (1 << at) == 0);
    let first_end = left().filter_map(|at| operations[at].ended).min();
    let may_be_next = |at: &usize| first_end.is_none_or(|end| operations[*at].began < end);
    let mut next = Vec::new();
    // Unanswered, unobserved operations of one kind are interchangeable, so try only the first.
    let mut tried = Vec::new();
    for at in left().filter(may_be_next) {
        let Operation { deed, ended, .. } = operations[at];
        let Some(after) = step(shown, deed) else {
            continue;
        };
        let step = (done | 1 << at, after);
        if matches!(deed, RegisterOp::Read(_) | RegisterOp::Miss) {
            // It changes nothing, so it need not wait.
            return vec![step];
        }
        if ended.is_some() {
            next.push((ended, step));
        } else if !tried.contains(&deed) {
            tried.push(deed);
            next.push((None, step));
        }
    }
    // Heuristic: try the earliest response first, and unanswered operations last.
    next.sort_by_key(|(ended, _)| std::cmp::Reverse(ended.unwrap_or(u64::MAX)));
    next.into_iter().map(|(_, step)| step).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(deed: RegisterOp, began: u64, ended: u64) -> Operation {
        Operation {
            deed,
            began,
            ended: Some(ended),
        }
    }

    fn unanswered(deed: RegisterOp, began: u64) -> Operation {
        Operation {
            deed,
            began,
            ended: None,
        }
    }

    #[test]
    fn only_what_one_register_could_have_shown_is_linearizable() {
        use RegisterOp::{Miss, Read, Remove, Write};
        let cases: [(&str, Vec<Operation>, bool); 11] = [
            ("nothing", vec![], true),
            (
                "a read of what was written",
                vec![
                    operation(Write(7), 0, 1),
                    operation(Read(Some((7, 1))), 2, 3),
                ],
                true,
            ),
            (
                "a stale read",
                vec![operation(Write(7), 0, 1), operation(Read(None), 2, 3)],
                false,
            ),
            (
                "a read beside the write",
                vec![operation(Write(7), 0, 3), operation(Read(None), 1, 2)],
                true,
            ),
            (
                "the new value, then the old one",
                vec![
                    operation(Write(7), 0, 1),
                    operation(Write(8), 2, 7),
                    operation(Read(Some((8, 2))), 3, 4),
                    operation(Read(Some((7, 1))), 5, 6),
                ],
                false,
            ),
            (
                "a write without an answer that happened",
                vec![unanswered(Write(7), 0), operation(Read(Some((7, 1))), 4, 5)],
                true,
            ),
            (
                "a write without an answer that did not",
                vec![unanswered(Write(7), 0), operation(Read(None), 4, 5)],
                true,
            ),
            (
                "a write that comes and goes",
                vec![
                    unanswered(Write(7), 0),
                    operation(Read(Some((7, 1))), 1, 2),
                    operation(Read(None), 3, 4),
                ],
                false,
            ),
            (
                "a write that happened twice",
                vec![
                    operation(Write(7), 0, 1),
                    operation(Read(Some((7, 2))), 2, 3),
                ],
                false,
            ),
            (
                "removed and missed",
                vec![
                    operation(Write(7), 0, 1),
                    operation(Remove, 2, 3),
                    operation(Miss, 4, 5),
                    operation(Read(None), 6, 7),
                ],
                true,
            ),
            (
                "a lost write",
                vec![operation(Write(7), 0, 1), operation(Miss, 2, 3)],
                false,
            ),
        ];
        for (what, operations, want) in cases {
            assert_eq!(is_linearizable(&operations), want, "{what}");
        }
    }
}
