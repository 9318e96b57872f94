//! Detects diverged replicas: each lead compares its checkpoint hashes with those of its peers.
//!
//! A lead that differs from a majority of the voters stops and refuses to restart, since it would serve state that
//! nobody agreed on. Without a majority all leads continue and log an error.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use control_raft::{Checkpoints, Flaw, Quarantine, Roster};
use tokio::time::sleep;

use crate::Lead;

/// Polling interval while some peers have not reached a checkpoint.
const ROUND: Duration = Duration::from_secs(1);
/// Rounds after which silent peers are ignored.
const MAX_ROUNDS: u32 = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    /// This lead's hash is the majority's.
    Agrees,
    /// A majority has another.
    Odd { majority: String, leads: Vec<u64> },
    /// There are several, and none of a majority so far.
    Split,
    /// Too few leads have reported a hash.
    Open,
}

/// Judges lead `own` by the hashes at one checkpoint. `configs` are the voter sets, two during joint consensus.
fn judge(own: u64, configs: &[BTreeSet<u64>], hashes: &BTreeMap<u64, String>) -> Verdict {
    let mut by_hash: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for (id, hash) in hashes {
        by_hash.entry(hash).or_default().insert(*id);
    }
    let is_majority = |leads: &BTreeSet<u64>| {
        let has = |voters: &BTreeSet<u64>| 2 * voters.intersection(leads).count() > voters.len();
        !configs.is_empty() && configs.iter().all(has)
    };
    let majority = by_hash.iter().find(|(_, leads)| is_majority(leads));
    match (majority, hashes.get(&own)) {
        (Some((hash, _)), Some(mine)) if hash == mine => Verdict::Agrees,
        (Some((hash, leads)), Some(_)) => Verdict::Odd {
            majority: (*hash).to_owned(),
            leads: leads.iter().copied().collect(),
        },
        (None, _) if by_hash.len() > 1 => Verdict::Split,
        _ => Verdict::Open,
    }
}

/// The hashes at `index` of the leads that use the same state encoding.
fn at(index: u64, shape: &str, reported: &BTreeMap<u64, Checkpoints>) -> BTreeMap<u64, String> {
    let comparable = reported.iter().filter(|(_, it)| it.shape == shape);
    comparable
        .filter_map(|(id, it)| Some((*id, it.at(index)?.to_owned())))
        .collect()
}

/// Compares this lead's checkpoints with the others'; runs until the task is dropped.
pub(crate) async fn watch(lead: Arc<Lead>, condemned: Quarantine) {
    let mut known = lead.checks.watch();
    let mut judged = None;
    loop {
        let new = known.wait_for(|it| it.last.last().map(|it| it.index) > judged);
        if new.await.is_err() {
            return;
        }
        for round in 0..MAX_ROUNDS {
            let own = lead.checks.known();
            // The newest suffices: a divergence persists in all later checkpoints.
            let Some(newest) = own.last.last() else {
                break;
            };
            judged = Some(newest.index);
            if compare(&lead, &own, &condemned, round + 1 == MAX_ROUNDS).await {
                break;
            }
            sleep(ROUND).await;
        }
    }
}

/// Returns whether the verdict on the checkpoints in `own` is final.
async fn compare(lead: &Lead, own: &Checkpoints, condemned: &Quarantine, is_last: bool) -> bool {
    let roll = Roster::of(&lead.group);
    let abouts = lead.abouts(&roll).await.into_iter();
    let reported = abouts.filter_map(|(id, about)| Some((id, about?.checkpoints?)));
    let mut reported: BTreeMap<_, _> = reported.collect();
    reported.insert(lead.id, own.clone());
    let name = |id: &u64| {
        roll.nodes
            .get(id)
            .map_or_else(|| id.to_string(), |it| it.name.clone())
    };
    let mut is_open = false;
    for checkpoint in own.last.iter().rev() {
        let hashes = at(checkpoint.index, &own.shape, &reported);
        match judge(lead.id, &roll.configs, &hashes) {
            Verdict::Agrees => break,
            Verdict::Odd { majority, leads } => {
                let leads: Vec<_> = leads.iter().map(name).collect();
                let flaw = Flaw {
                    record: format!("the state at entry {}", checkpoint.index),
                    expected: format!("{majority} as on {}", leads.join(", ")),
                    found: checkpoint.hash.clone(),
                };
                tracing::error!(
                    %flaw,
                    help = "its data is damaged, or Weft has a bug: take a backup, replace this lead (operations/recovery.md), and report it",
                    "this lead's replicated state differs from the majority's"
                );
                condemned.note(flaw).await;
                return true;
            }
            Verdict::Split => {
                is_open = true;
                if is_last {
                    let hashes: Vec<_> = hashes
                        .iter()
                        .map(|(id, hash)| format!("{}: {hash}", name(id)))
                        .collect();
                    let (index, hashes) = (checkpoint.index, hashes.join(", "));
                    tracing::error!(
                        index,
                        hashes,
                        help = "their data is damaged, or Weft has a bug: take a backup, replace the lead that differs (operations/recovery.md), and report it",
                        "the leads' replicated states differ, and none has a majority"
                    );
                }
            }
            Verdict::Open => is_open = true,
        }
    }
    !is_open
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hashes(reported: &[(u64, &str)]) -> BTreeMap<u64, String> {
        reported
            .iter()
            .map(|(id, hash)| (*id, (*hash).to_owned()))
            .collect()
    }

    fn odd(leads: &[u64]) -> Verdict {
        Verdict::Odd {
            majority: "x".to_owned(),
            leads: leads.to_vec(),
        }
    }

    #[test]
    fn who_differs_from_a_majority_is_odd_and_without_one_nobody_is() {
        let three = [BTreeSet::from([1, 2, 3])];
        for (reported, want) in [
            (&[(1, "x")][..], Verdict::Open),
            (&[(1, "x"), (2, "x")], Verdict::Agrees),
            (&[(1, "y"), (2, "x"), (3, "x")], odd(&[2, 3])),
            (&[(1, "x"), (2, "x"), (3, "y")], Verdict::Agrees),
            (&[(1, "x"), (2, "y")], Verdict::Split),
            (&[(1, "x"), (2, "y"), (3, "z")], Verdict::Split),
            // It has not come by, or is older.
            (&[(2, "x"), (3, "x")], Verdict::Open),
            // One that does not vote is judged, and judges nobody.
            (&[(1, "x"), (2, "y"), (4, "x")], Verdict::Split),
            (&[], Verdict::Open),
        ] {
            assert_eq!(judge(1, &three, &hashes(reported)), want, "{reported:?}");
        }
        let learner = hashes(&[(4, "y"), (1, "x"), (2, "x")]);
        assert_eq!(judge(4, &three, &learner), odd(&[1, 2]));
        let two = [BTreeSet::from([1, 2])];
        assert_eq!(
            judge(1, &two, &hashes(&[(1, "x"), (2, "y")])),
            Verdict::Split
        );
        let one = [BTreeSet::from([1])];
        assert_eq!(judge(1, &one, &hashes(&[(1, "x")])), Verdict::Agrees);
    }

    #[test]
    fn in_the_midst_of_a_change_both_majorities_count() {
        let configs = [BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        let one = hashes(&[(1, "x"), (2, "x"), (3, "y")]);
        assert_eq!(judge(3, &configs, &one), Verdict::Split);
        let both = hashes(&[(1, "x"), (2, "x"), (3, "y"), (4, "x"), (5, "x")]);
        assert_eq!(judge(3, &configs, &both), odd(&[1, 2, 4, 5]));
        assert_eq!(judge(1, &[], &one), Verdict::Split);
    }

    #[test]
    fn who_encodes_its_state_in_another_way_is_not_compared() {
        let checkpoints = |shape: &str| Checkpoints {
            shape: shape.to_owned(),
            last: vec![control_raft::Checkpoint {
                index: 7,
                hash: "x".to_owned(),
            }],
        };
        let all = BTreeMap::from([
            (1, checkpoints("now")),
            (2, checkpoints("before")),
            (3, checkpoints("now")),
        ]);
        assert_eq!(at(7, "now", &all), hashes(&[(1, "x"), (3, "x")]));
        assert_eq!(at(8, "now", &all), BTreeMap::new());
    }
}
