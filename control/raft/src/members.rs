//! Group membership, which changes by one lead at a time.
//!
//! ```text
//!  add --> learner --caught up, and a majority with it answers--> voter --(it replaces one)--> that one leaves
//! ```
//!
//! The membership itself records the pending work, so a new leader can continue it: every learner is to become a voter,
//! and a member may name the one that it replaces. Ids are never reused. A new id is the end of the log when the lead
//! was added, offset past the founding members' ids. A lead that lost its disk is therefore never mistaken for its
//! former self.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    disk::space::DiskReserve,
    group::Group,
    lease::pace::PaceReport,
    snapshot::checkpoint::Checkpoints,
    type_config::{LogId, Member, Membership},
};

/// The highest id reserved for founding members.
pub(crate) const FORMED: u64 = 64;
/// A learner at most this many entries behind counts as caught up: the next message brings it the rest.
const CAUGHT_UP: u64 = 64;

/// A member, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    pub id: u64,
    pub member: Member,
    pub is_voter: bool,
    pub leads: bool,
    /// The end of its log, as far as the leader knows.
    pub matched: Option<u64>,
    /// Its own status report, or `None` if it does not respond.
    pub about: Option<About>,
}

/// A lead's status report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    pub id: u64,
    pub version: String,
    /// The feature level of its version.
    pub level: u32,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Fingerprints of the certificate authorities that it trusts. Empty if not reported.
    #[serde(default)]
    pub authorities: Vec<String>,
    /// Expiry of its issuing certificate. `None` if it issues no certificates.
    #[serde(default)]
    pub issuer_ends_ms: Option<u64>,
    /// Expiry of its own certificate. `None` if not reported.
    #[serde(default)]
    pub certificate_ends_ms: Option<u64>,
    /// Its wall clock. `None` if not reported.
    #[serde(default)]
    pub time_ms: Option<u64>,
    /// Its disk space. `None` if unknown or not reported.
    #[serde(default)]
    pub room: Option<DiskReserve>,
    /// Its state hashes at the last checkpoints. `None` if not reported.
    #[serde(default)]
    pub checkpoints: Option<Checkpoints>,
    /// Its round trip and timeouts. `None` if not reported.
    #[serde(default)]
    pub pace: Option<PaceReport>,
    /// The `HOST:PORT` that it was told to advertise. `None` if there is none or it is not reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertised: Option<String>,
    /// `None` outside of Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<PodSite>,
}

/// The place of a lead that runs in a Kubernetes pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodSite {
    pub cluster: String,
    /// True while it advertises its pod's address, which other clusters do not reach.
    pub is_internal: bool,
}

/// The membership and replication progress at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// One set of voters, or two during joint consensus.
    pub configs: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    pub nodes: BTreeMap<u64, Member>,
    /// Whether the last change is committed.
    pub is_settled: bool,
    /// The end of the leader's log.
    pub last: u64,
    /// The end of each member's log; only the leader knows it.
    pub matched: BTreeMap<u64, u64>,
}

/// The next step of a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Completes a change that was left in joint consensus, with these voters.
    Settle(BTreeSet<u64>),
    /// Promotes a learner that has caught up.
    Promote(u64),
    /// Removes a voter that has been replaced.
    Retire(u64),
    /// The leader itself has been replaced and must hand over.
    GiveWay,
}

impl Roster {
    /// The group as this lead knows it.
    pub fn of(group: &Group) -> Self {
        let metrics = group.raft.metrics();
        let metrics = metrics.borrow();
        let stored = &metrics.membership_config;
        let membership: &Membership = stored.membership();
        let index = |id: &LogId| id.index;
        let matched = metrics.replication.iter().flatten();
        Self {
            configs: membership.get_joint_config().clone(),
            nodes: membership
                .nodes()
                .map(|(id, member)| (*id, member.clone()))
                .collect(),
            is_settled: stored.log_id().as_ref().map(index)
                <= metrics.last_applied.as_ref().map(index),
            last: metrics.last_log_index.unwrap_or(0),
            matched: matched
                .filter_map(|(id, log)| log.as_ref().map(|log| (*id, log.index)))
                .collect(),
        }
    }

    pub fn voters(&self) -> BTreeSet<u64> {
        self.configs.iter().flatten().copied().collect()
    }

    /// The member with this name. If two share it during a replacement, the newer one.
    pub fn named(&self, name: &str) -> Option<(u64, &Member)> {
        let mut nodes = self.nodes.iter().rev();
        nodes
            .find(|(_, member)| member.name == name)
            .map(|(id, member)| (*id, member))
    }

    /// The learner whose id a lead with this name and an empty disk may take. Voters and learners that have
    /// acknowledged entries are excluded, because they had data.
    pub fn seat(&self, name: &str) -> Option<(u64, &Member)> {
        let learner = self.learner(name);
        learner.filter(|(id, _)| !self.matched.contains_key(id))
    }

    /// The member of this name, if it does not vote yet.
    pub fn learner(&self, name: &str) -> Option<(u64, &Member)> {
        let voters = self.voters();
        self.named(name).filter(|(id, _)| !voters.contains(id))
    }

    /// Gives member `old` a fresh id. Returns that id and the resulting members.
    pub fn again(&self, old: u64) -> (u64, BTreeMap<u64, Member>) {
        let (id, mut members) = (self.next_id(), self.nodes.clone());
        let again = members.remove(&old).map(|member| (id, member));
        members.extend(again);
        (id, members)
    }

    /// The member that a replacement of `name` retires. If two share the name, the voter.
    pub fn place(&self, name: &str) -> Option<u64> {
        let voters = self.voters();
        let named = self.nodes.iter().filter(|(_, it)| it.name == name);
        let place = named.max_by_key(|(id, _)| (voters.contains(id), **id));
        place.map(|(id, _)| *id)
    }

    /// The learner that an identical request already added: same name, address and replaced member.
    pub fn made(&self, requested: &Member) -> Option<(u64, &Member)> {
        let place = |member: &Member| {
            let old = member.replaces.and_then(|old| self.nodes.get(&old));
            old.map(|old| old.name.clone())
        };
        let voters = self.voters();
        let mut learners = self.nodes.iter().filter(|(id, _)| !voters.contains(id));
        let same = |(_, it): &(&u64, &Member)| {
            (&it.name, it.address, place(it))
                == (&requested.name, requested.address, place(requested))
        };
        learners.find(same).map(|(id, member)| (*id, member))
    }

    /// An id that no member ever had.
    pub fn next_id(&self) -> u64 {
        FORMED + self.last + 1
    }

    /// Whether a membership change is unfinished.
    pub fn is_moving(&self) -> bool {
        let voters = self.voters();
        self.configs.len() > 1
            || self.nodes.keys().any(|id| !voters.contains(id))
            || self.nodes.values().any(|member| self.replaced(member))
    }

    fn replaced(&self, member: &Member) -> bool {
        member
            .replaces
            .is_some_and(|old| self.nodes.contains_key(&old))
    }

    /// The next step for leader `own`, given that the members in `alive` respond.
    pub fn next_step(&self, own: u64, alive: &BTreeSet<u64>) -> Option<Step> {
        if !self.is_settled {
            return None;
        }
        let voters = self.configs.last()?;
        if self.configs.len() > 1 {
            return Some(Step::Settle(voters.clone()));
        }
        // `replaces` stays set after the replaced member has left.
        let mut replaced = voters.iter().filter_map(|id| self.nodes.get(id)?.replaces);
        if let Some(old) = replaced.find(|old| self.nodes.contains_key(old)) {
            let rest: BTreeSet<u64> = voters.iter().copied().filter(|id| *id != old).collect();
            return match old == own {
                _ if !has_majority(&rest, alive) => None,
                true => Some(Step::GiveWay),
                false => Some(Step::Retire(old)),
            };
        }
        let is_ready = |id: &u64| {
            let mut with: BTreeSet<u64> = voters.clone();
            with.insert(*id);
            let behind = self.matched.get(id).map(|at| self.last.saturating_sub(*at));
            alive.contains(id)
                && behind.is_some_and(|behind| behind <= CAUGHT_UP)
                && has_majority(&with, alive)
        };
        let mut learners = self.nodes.keys().filter(|id| !voters.contains(*id));
        learners.find(|id| is_ready(id)).copied().map(Step::Promote)
    }

    /// Checks that a majority of the remaining voters is in `alive` if voter `id` leaves.
    pub fn can_lose(&self, id: u64, alive: &BTreeSet<u64>) -> Result<(), MemberError> {
        let mut rest = self.voters();
        rest.remove(&id);
        let name = |id: &u64| {
            self.nodes
                .get(id)
                .map_or_else(String::new, |it| it.name.clone())
        };
        if rest.is_empty() {
            return Err(MemberError::Last(name(&id)));
        }
        if has_majority(&rest, alive) {
            return Ok(());
        }
        Err(MemberError::NoMajorityLeft {
            name: name(&id),
            left: rest.len(),
            silent: rest.difference(alive).map(name).collect(),
        })
    }
}

/// The highest feature level that all members support. `None` while any has not reported.
pub fn agreed_level(abouts: &[(u64, Option<About>)]) -> Option<u32> {
    let levels = abouts.iter().map(|(_, about)| Some(about.as_ref()?.level));
    levels.collect::<Option<Vec<_>>>()?.into_iter().min()
}

pub(crate) fn has_majority(voters: &BTreeSet<u64>, alive: &BTreeSet<u64>) -> bool {
    2 * voters.intersection(alive).count() > voters.len()
}

/// The reason for refusing a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MemberError {
    #[error("no lead {0} in the Raft group")]
    Unknown(String),
    #[error("lead {name} is a member already, at {address}")]
    Taken { name: String, address: String },
    #[error("{address} is lead {name}'s address already: each lead needs its own")]
    AddressTaken { name: String, address: String },
    /// Another change is in progress.
    #[error("the leads' membership is being changed: {0}")]
    Busy(String),
    #[error("lead {0} is the only voter of the Raft group and cannot be removed")]
    Last(String),
    #[error("without lead {name} there are {left} voters, and no majority of them is reachable (unreachable: {})", silent.join(", "))]
    NoMajorityLeft {
        name: String,
        left: usize,
        silent: Vec<String>,
    },
    #[error("no other lead is reachable and caught up: lead {0} remains the leader")]
    NoHeir(String),
    #[error("Raft group of the leads: the membership was not changed: {0}")]
    Raft(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roll(voters: &[u64], learners: &[(u64, Option<u64>)]) -> Roster {
        let member = |id: u64, replaces| Member {
            name: format!("n{id}"),
            replaces,
            ..Member::default()
        };
        let mut nodes: BTreeMap<_, _> = voters.iter().map(|id| (*id, member(*id, None))).collect();
        nodes.extend(learners.iter().map(|(id, old)| (*id, member(*id, *old))));
        Roster {
            configs: vec![voters.iter().copied().collect()],
            matched: nodes.keys().map(|id| (*id, 1_000)).collect(),
            nodes,
            is_settled: true,
            last: 1_000,
        }
    }

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    #[test]
    fn a_learner_becomes_a_voter_once_it_is_caught_up_and_a_majority_with_it_answers() {
        let mut one = roll(&[1], &[(70, None)]);
        assert_eq!(one.next_step(1, &set(&[1])), None);
        assert_eq!(one.next_step(1, &set(&[1, 70])), Some(Step::Promote(70)));
        one.matched.insert(70, 1_000 - CAUGHT_UP - 1);
        assert_eq!(one.next_step(1, &set(&[1, 70])), None);
        one.matched.remove(&70);
        assert_eq!(one.next_step(1, &set(&[1, 70])), None);

        let three = roll(&[1, 2, 3], &[(70, None)]);
        assert_eq!(three.next_step(1, &set(&[1, 70])), None);
        let lost_one = set(&[1, 2, 70]);
        assert_eq!(three.next_step(1, &lost_one), Some(Step::Promote(70)));
    }

    #[test]
    fn who_comes_without_a_disk_is_nobody_who_had_one() {
        let mut roll = roll(&[1, 2, 3], &[(70, None)]);
        assert_eq!(roll.seat("n1"), None);
        assert_eq!(roll.seat("n70"), None);
        roll.matched.remove(&70);
        assert_eq!(roll.seat("n70").map(|(id, _)| id), Some(70));
    }

    #[test]
    fn a_repeated_request_finds_the_member_that_the_first_one_made() {
        let requested = |name: &str, replaces| Member {
            name: name.to_owned(),
            replaces,
            ..Member::default()
        };
        let added = roll(&[1, 2, 3], &[(70, None)]);
        let replacing = roll(&[1, 2, 3], &[(70, Some(3))]);
        for (roll, requested, want) in [
            (&added, requested("n70", None), Some(70)),
            (&added, requested("n70", Some(3)), None),
            (&added, requested("n71", None), None),
            (&replacing, requested("n70", Some(3)), Some(70)),
            (&replacing, requested("n70", Some(2)), None),
            (&replacing, requested("n70", None), None),
            // A voter had data, so a lead with an empty disk is a different member.
            (&added, requested("n1", None), None),
        ] {
            assert_eq!(
                roll.made(&requested).map(|(id, _)| id),
                want,
                "{requested:?}"
            );
        }
        // A lead that lost its disk replaces its former self, so both have the same name.
        let mut itself = replacing;
        itself.nodes.insert(70, requested("n3", Some(3)));
        assert_eq!(itself.named("n3").map(|(id, _)| id), Some(70));
        let again = requested("n3", itself.place("n3"));
        assert_eq!(itself.made(&again).map(|(id, _)| id), Some(70));
    }

    #[test]
    fn changes_go_one_after_the_other_and_a_broken_one_is_ended_first() {
        let mut roll = roll(&[1, 2, 3], &[(70, None), (71, None)]);
        let alive = set(&[1, 2, 3, 70, 71]);
        assert_eq!(roll.next_step(1, &alive), Some(Step::Promote(70)));
        roll.configs.push(set(&[1, 2, 3, 70]));
        roll.is_settled = false;
        assert_eq!(roll.next_step(1, &alive), None);
        roll.is_settled = true;
        let rest = Step::Settle(set(&[1, 2, 3, 70]));
        assert_eq!(roll.next_step(1, &alive), Some(rest));
    }

    #[test]
    fn the_replaced_leaves_last_and_a_leader_gives_way_first() {
        let mut roll = roll(&[1, 2, 3], &[(70, Some(3))]);
        let alive = set(&[1, 2, 70]);
        assert_eq!(roll.next_step(1, &alive), Some(Step::Promote(70)));
        roll.configs = vec![set(&[1, 2, 3, 70])];
        assert_eq!(roll.next_step(1, &alive), Some(Step::Retire(3)));
        assert_eq!(roll.next_step(3, &alive), Some(Step::GiveWay));
        assert_eq!(roll.next_step(1, &set(&[1])), None);
        roll.nodes.remove(&3);
        roll.configs = vec![set(&[1, 2, 70])];
        assert_eq!(roll.next_step(1, &alive), None);
        assert!(!roll.is_moving());
    }

    #[test]
    fn a_replacement_member_can_itself_be_replaced() {
        let mut roll = roll(&[1, 2], &[(70, Some(3)), (80, Some(70))]);
        roll.configs = vec![set(&[1, 2, 70, 80])];
        let alive = set(&[1, 2, 80]);
        assert_eq!(roll.next_step(1, &alive), Some(Step::Retire(70)));
        roll.configs = vec![set(&[1, 2, 80])];
        roll.nodes.remove(&70);
        assert_eq!(roll.next_step(1, &alive), None);
        assert!(!roll.is_moving());
    }

    #[test]
    fn a_voter_is_let_go_only_while_a_majority_of_the_rest_answers() {
        let three = roll(&[1, 2, 3], &[]);
        assert_eq!(three.can_lose(3, &set(&[1, 2])), Ok(()));
        let Err(MemberError::NoMajorityLeft { silent, left, .. }) =
            three.can_lose(2, &set(&[1, 2]))
        else {
            panic!("the rest is 1 and 3, and 3 is silent");
        };
        assert_eq!((silent, left), (vec!["n3".to_owned()], 2));
        let one = roll(&[1], &[(70, None)]);
        let last = MemberError::Last("n1".to_owned());
        assert_eq!(one.can_lose(1, &set(&[1, 70])), Err(last));
    }

    #[test]
    fn the_level_of_the_group_is_that_of_its_oldest_lead_and_nobodys_while_one_is_silent() {
        let about = |id, level| {
            let about = About {
                id,
                level,
                version: String::new(),
                applied: 0,
                authorities: Vec::new(),
                issuer_ends_ms: None,
                certificate_ends_ms: None,
                time_ms: None,
                room: None,
                checkpoints: None,
                pace: None,
                advertised: None,
                pod: None,
            };
            (id, Some(about))
        };
        assert_eq!(
            agreed_level(&[about(1, 2), about(2, 1), about(3, 2)]),
            Some(1)
        );
        assert_eq!(agreed_level(&[about(1, 2), (2, None), about(3, 2)]), None);
        assert_eq!(agreed_level(&[]), None);
    }

    #[test]
    fn an_id_is_never_given_twice() {
        let mut roll = roll(&[1, 2, 3], &[]);
        let first = roll.next_id();
        assert!(first > FORMED);
        // Adding a member takes at least one entry, even if it is removed again.
        roll.last += 1;
        assert!(roll.next_id() > first);
    }
}
