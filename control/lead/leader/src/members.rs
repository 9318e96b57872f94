//! Membership changes.
//!
//! A user's request makes one change, such as adding a learner. The current leader derives the remaining steps from
//! [`Roster::next_step`], one at a time, so that they survive a change of leader.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use control_model::feature::LEVEL;
use control_raft::{
    About, Change, Member, MemberError, ProposeError, Roster, Seat, Step, Unchanged, agreed_level,
};
use control_state::command::Command;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use weft_lead_authority::issuer::Issuer;

use crate::{
    ask::{Answer, Ask, AskError, MemberKey},
    lead::Lead,
    request::ABOUT_LEASES,
};

/// The path of a lead's status.
pub const ABOUT: &str = "/raft/v1/about";
/// Polling interval of [`steward`] during a change.
const ROUND: Duration = Duration::from_millis(100);
/// Timeout of a membership change.
const CHANGE: Duration = Duration::from_secs(3);

impl Lead {
    pub(crate) fn about(&self) -> About {
        About {
            id: self.id,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            level: LEVEL,
            applied: self.replica.applied(),
            room: self.rooms.borrow().own,
            checkpoints: Some(self.checks.known()),
            pace: Some(self.pace.report()),
            pod: self.pod.borrow().clone(),
            advertised: self.network.hosts.get(&self.name),
            authorities: self
                .issuer
                .get()
                .map(|issuer| issuer.verifier.authorities())
                .unwrap_or_default(),
            issuer_ends_ms: self.issuer.get().and_then(Issuer::ends_ms),
            certificate_ends_ms: self.issuer.get().and_then(Issuer::holder_ends_ms),
            time_ms: Some(self.time_of_day.now_ms()),
        }
    }

    pub(crate) async fn about_of(&self, id: u64, member: &Member) -> Option<About> {
        if id == self.id {
            return Some(self.about());
        }
        let limit = ABOUT_LEASES * self.pace.lease();
        let answer = self.network.post::<_, About>(member, ABOUT, &(), limit);
        answer.await.ok().filter(|about| about.id == id)
    }

    /// The status of every member, ordered by id.
    pub(crate) async fn abouts(&self, roll: &Roster) -> Vec<(u64, Option<About>)> {
        let asked = roll.nodes.iter().map(|(id, member)| async {
            let about = self.about_of(*id, member).await;
            (*id, about)
        });
        join_all(asked).await
    }

    pub(crate) async fn alive(&self, roll: &Roster) -> BTreeSet<u64> {
        let abouts = self.abouts(roll).await.into_iter();
        let level = self.replica.read(|base| base.meta().level());
        // One that does not know the commands in the log is of no use to anybody.
        abouts
            .filter_map(|(id, about)| about.filter(|it| it.level >= level).map(|_| id))
            .collect()
    }

    /// Candidates for a leadership transfer: the responsive members, preferring those with disk space.
    pub(crate) async fn heirs(&self, roll: &Roster) -> BTreeSet<u64> {
        let level = self.replica.read(|base| base.meta().level());
        let abouts = self.abouts(roll).await.into_iter();
        let abouts = abouts.filter_map(|(_, about)| about.filter(|it| it.level >= level));
        let (short, heirs): (Vec<_>, Vec<_>) = abouts
            .filter(|it| it.id != self.id)
            .partition(|it| it.room.is_some_and(|room| room.is_short));
        let heirs = if heirs.is_empty() { short } else { heirs };
        heirs.into_iter().map(|it| it.id).collect()
    }

    /// Every member, as this lead sees it; complete on the leader.
    pub async fn seats(&self) -> Vec<Seat> {
        let roll = Roster::of(&self.group);
        let leader = self.leader().map(|(id, _)| id);
        let voters = roll.voters();
        let abouts = self.abouts(&roll).await.into_iter();
        abouts
            .filter_map(|(id, about)| {
                Some(Seat {
                    id,
                    member: roll.nodes.get(&id)?.clone(),
                    is_voter: voters.contains(&id),
                    leads: leader == Some(id),
                    matched: roll.matched.get(&id).copied(),
                    about,
                })
            })
            .collect()
    }

    /// The member of this id in the committed membership, or the one that a joining lead of this name becomes.
    pub(crate) async fn seat(&self, of: &MemberKey) -> Result<Option<(u64, Member)>, AskError> {
        self.confirm().await?;
        let roll = Roster::of(&self.group);
        if !roll.is_settled {
            return Err(MemberError::Busy(
                "the previous membership change is not committed".to_owned(),
            )
            .into());
        }
        Ok(match of {
            MemberKey::Id(id) => roll.nodes.get(id).map(|member| (*id, member.clone())),
            MemberKey::Name(name) => match roll.seat(name) {
                Some((id, member)) => Some((id, member.clone())),
                None => self.begin_again(name).await?,
            },
        })
    }

    /// Gives a new id to a learner that lost its disk. This is safe because it never counted towards a majority.
    async fn begin_again(&self, name: &str) -> Result<Option<(u64, Member)>, AskError> {
        let roll = Roster::of(&self.group);
        let Some((old, member)) = roll.learner(name) else {
            return Ok(None);
        };
        if self.about_of(old, member).await.is_some() {
            tracing::warn!(
                name,
                help = "stop one of them, or give it another name and certificate",
                "refusing to admit a lead: another lead with this name is still running"
            );
            return Ok(None);
        }
        let _changing = self.changing.lock().await;
        let roll = Roster::of(&self.group);
        if !roll.is_settled || roll.learner(name).is_none_or(|(id, _)| id != old) {
            return Ok(None);
        }
        let (id, members) = roll.again(old);
        tracing::info!(
            name,
            old,
            id,
            "a joining lead lost its data; restarting its replication"
        );
        self.change(Change::Members(members.clone())).await?;
        Ok(members.get(&id).map(|member| (id, member.clone())))
    }

    /// Makes a lead a learner; the steward makes it a voter.
    pub async fn admit(
        &self,
        name: String,
        address: SocketAddr,
        replaces: Option<String>,
    ) -> Result<Answer, AskError> {
        let _changing = self.changing.lock().await;
        let roll = Roster::of(&self.group);
        let old = match &replaces {
            None => None,
            Some(old) => {
                let unknown = || MemberError::Unknown(old.clone());
                Some(roll.place(old).ok_or_else(unknown)?)
            }
        };
        let member = Member {
            name,
            address,
            replaces: old,
        };
        if let Some((id, known)) = roll.made(&member) {
            return Ok(Answer::Seat(Some((id, known.clone()))));
        }
        // A retry after completion: the lead at that address answers, so it has its data.
        let here = old.and_then(|id| Some((id, roll.nodes.get(&id)?)));
        if let Some((id, known)) = here
            && (&known.name, known.address) == (&member.name, member.address)
            && self.about_of(id, known).await.is_some()
        {
            return Ok(Answer::Seat(Some((id, known.clone()))));
        }
        let mut others = roll.nodes.iter().filter(|(id, _)| Some(**id) != old);
        if let Some((_, known)) = others.clone().find(|(_, it)| it.name == member.name) {
            return Err(MemberError::Taken {
                name: member.name,
                address: known.address.to_string(),
            }
            .into());
        }
        if let Some((_, known)) = others.find(|(_, it)| it.address == address) {
            return Err(MemberError::AddressTaken {
                name: known.name.clone(),
                address: address.to_string(),
            }
            .into());
        }
        if roll.is_moving() {
            return Err(MemberError::Busy(moving(&roll)).into());
        }
        let id = roll.next_id();
        tracing::info!(name = member.name, id, %address, replaces = ?old, "adding a lead to the Raft group");
        self.change(Change::Add(id, member.clone())).await?;
        Ok(Answer::Seat(Some((id, member))))
    }

    /// Takes a lead out of the group; a leader gives way first.
    pub(crate) async fn dismiss(&self, name: &str) -> Result<Answer, AskError> {
        let roll = Roster::of(&self.group);
        let unknown = || MemberError::Unknown(name.to_owned());
        let (id, _) = roll.named(name).ok_or_else(unknown)?;
        let is_voter = roll.voters().contains(&id);
        if is_voter {
            if roll.is_moving() {
                return Err(MemberError::Busy(moving(&roll)).into());
            }
            roll.can_lose(id, &self.alive(&roll).await)?;
        }
        if id == self.id {
            self.hand_over(None).await?;
            // The new leader is asked next.
            return Err(ProposeError::NotLeader.into());
        }
        let _changing = self.changing.lock().await;
        tracing::info!(name, id, "removing a lead from the Raft group");
        let out = match is_voter {
            true => Change::Retire(id),
            false => Change::Remove(id),
        };
        self.change(out).await?;
        Ok(Answer::Seats(self.seats().await))
    }

    /// As the leader, writes into the membership where the leads are now.
    pub(crate) async fn write_moves(&self) {
        if !self.leads() || !self.has_majority() {
            return;
        }
        let _changing = self.changing.lock().await;
        let roll = Roster::of(&self.group);
        if !roll.is_settled || roll.configs.len() != 1 {
            return;
        }
        let mut members = roll.nodes.clone();
        for member in members.values_mut() {
            member.address = self.network.moves.now(&member.name, member.address);
        }
        if members == roll.nodes {
            return;
        }
        if let Err(error) = self.change(Change::Members(members)).await {
            tracing::warn!(
                %error,
                help = "normal around an election; if it repeats, run weft lead list --stale and weft diagnose",
                "failed to commit the leads' new addresses; retrying"
            );
        }
    }

    async fn change(&self, change: Change) -> Result<(), AskError> {
        match timeout(CHANGE, self.group.change(change)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(Unchanged::NotLeader)) => Err(ProposeError::NotLeader.into()),
            Ok(Err(Unchanged::Refused(why))) => Err(MemberError::Raft(why).into()),
            Err(_) => Err(ProposeError::Unknown.into()),
        }
    }
}

/// Describes the change in progress.
fn moving(roll: &Roster) -> String {
    let voters = roll.voters();
    let mut learners = roll.nodes.iter().filter(|(id, _)| !voters.contains(id));
    match learners.next() {
        Some((_, member)) => {
            let Member { name, address, .. } = member;
            format!(
                "lead {name} at {address} is still catching up (weft lead remove {name} cancels that)"
            )
        }
        None => "the previous membership change is not complete".to_owned(),
    }
}

/// Raises the mesh's feature level once every lead has it; runs until the task is dropped.
pub(crate) async fn upgrade(lead: Arc<Lead>) {
    loop {
        sleep(lead.pace.lease()).await;
        let level = lead
            .replica
            .read(|base| base.meta().mesh().map(|_| base.meta().level()));
        if level.is_none_or(|level| level >= LEVEL) || !lead.leads() {
            continue;
        }
        let abouts = lead.abouts(&Roster::of(&lead.group)).await;
        let Some(agreed) = agreed_level(&abouts).filter(|agreed| Some(*agreed) > level) else {
            continue;
        };
        tracing::info!(
            level = agreed,
            "raising the feature level of the mesh: all leads run a version that supports the newer features"
        );
        let raise = Command::RaiseLevel {
            level: agreed.min(LEVEL),
        };
        if let Err(error) = lead.answer(Ask::Propose(vec![raise])).await {
            tracing::debug!(%error, "failed to raise the feature level; retrying");
        }
    }
}

/// Drives membership changes to completion on the leader.
pub(crate) async fn steward(lead: Arc<Lead>) {
    let mut status = lead.group.watch();
    loop {
        while !Roster::of(&lead.group).is_moving() {
            if status.changed().await.is_err() {
                return;
            }
        }
        sleep(ROUND).await;
        if !lead.leads() || !lead.has_majority() || !Roster::of(&lead.group).is_moving() {
            continue;
        }
        if let Err(error) = step(&lead).await {
            tracing::warn!(
                %error,
                help = "normal around an election; if it repeats, run weft lead list --stale and weft diagnose",
                "failed to advance the Raft group's membership change; retrying"
            );
        }
    }
}

async fn step(lead: &Lead) -> Result<(), AskError> {
    let alive = lead.alive(&Roster::of(&lead.group)).await;
    let changing = lead.changing.lock().await;
    let roll = Roster::of(&lead.group);
    let change = match roll.next_step(lead.id, &alive) {
        None => return Ok(()),
        Some(Step::Settle(voters)) => Change::Settle(voters),
        Some(Step::Promote(id)) => {
            tracing::info!(id, "a lead has caught up and becomes a voter");
            Change::Promote(id)
        }
        Some(Step::Retire(id)) => {
            tracing::info!(id, "removing a replaced lead from the Raft group");
            Change::Retire(id)
        }
        Some(Step::GiveWay) => {
            drop(changing);
            return lead.hand_over(None).await.map(|_| ());
        }
    };
    lead.change(change).await
}
