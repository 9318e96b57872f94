//! Requests that only the leader can serve.
//!
//! A follower forwards each [`Ask`], so any lead serves any client. A failed ask is retried until a leader answers or
//! the time is up, unless a retry could apply a change twice.

use std::{
    collections::BTreeSet,
    sync::{PoisonError, atomic::Ordering},
    time::Duration,
};

use control_model::{feature::Feature, name::Name};
use control_raft::{CommitNotice, Done, Ended, Member, PostError, ProposeError};
use control_state::{base::KnowledgeBase, clusters::ClusterState, command::Command, mode::Mode};
use futures::future::BoxFuture;
use netmanager_api::conditions::{Conditions, STALE};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::block_in_place,
    time::{Instant, timeout},
};

pub use crate::request::{Answer, Ask, AskError, MemberKey};
use crate::{
    conditions,
    lead::{Confirmations, Lead},
    request::{ASK, is_urgent},
};

/// Total time to find a leader that serves an ask.
const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_secs(6);
/// Timeout for confirming the leadership.
const CONFIRM: Duration = Duration::from_secs(2);
/// Retry interval, cut short by a change of leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum wait for the local replica to reach an index.
pub const CATCH_UP: Duration = Duration::from_secs(3);
/// Maximum wait for the control loop.
const PLAN: Duration = Duration::from_secs(3);
/// Maximum wait of [`Ask::Settle`] for the control loop. After that the caller sends [`Ask::Planned`].
const SOON: Duration = Duration::from_secs(1);
/// Reading more clusters and slots than this takes over some milliseconds.
const MANY_RECORDS: usize = 2_000;
/// More than the clusters of any mesh with a lead that knows no [slowdown](Lead::slowdown).
const CLUSTERS_PER_SLOWDOWN: u32 = 2_500;

impl Lead {
    /// Asks the leader, wherever it is.
    ///
    /// The future is boxed, or the compiler would prove all of the leader's code `Send` again for each caller.
    pub fn ask(&self, ask: Ask) -> BoxFuture<'_, Result<Answer, AskError>> {
        Box::pin(self.ask_with_retries(ask))
    }

    async fn ask_with_retries(&self, ask: Ask) -> Result<Answer, AskError> {
        let give_up = Instant::now() + LEADER_SEARCH_TIMEOUT;
        let mut standings = self.group.watch();
        loop {
            // A leader of an older release would take them.
            let is_held = self.check_mode(&ask) == Err(AskError::BelowFloor);
            let last = match self.leader() {
                None => None,
                Some(_) if is_held => Some(AskError::BelowFloor),
                Some((id, _)) if id == self.id => match self.answer(ask.clone()).await {
                    Err(error) if error.is_transient() => Some(error),
                    answer => return answer,
                },
                Some((_, member)) => match self.deliver(&member, &ask).await {
                    Ok(Err(error)) if error.is_transient() => Some(error),
                    Ok(answer) => return answer,
                    Err(error) => {
                        tracing::debug!(%error, leader = member.name, "the leader did not answer");
                        if ask.counts_twice() && !error.never_arrived() {
                            // A retry could undo later changes by others.
                            return Err(ProposeError::Unknown.into());
                        }
                        None
                    }
                },
            };
            if Instant::now() >= give_up {
                let none = || AskError::NoLeader(self.member_list());
                return Err(match last {
                    Some(AskError::Propose(ProposeError::NoMajority)) | None => none(),
                    Some(error) => error,
                });
            }
            standings.mark_seen();
            if let Ok(Err(Ended)) = timeout(RETRY_DELAY, standings.changed()).await {
                return Err(ProposeError::Stopped.into());
            }
        }
    }

    /// Forwards an ask, batched where that is safe.
    async fn deliver(
        &self,
        leader: &Member,
        ask: &Ask,
    ) -> Result<Result<Answer, AskError>, PostError> {
        match ask {
            Ask::Propose(_) | Ask::Settle(_) if ask.can_batch() => {
                Ok(self.leader_client.forward(leader, ask).await)
            }
            Ask::Planned { index } => Ok(self.leader_client.planned(leader, *index).await),
            _ if ask.is_routine() && self.is_large() => {
                Ok(self.leader_client.routine(leader, ask.clone()).await)
            }
            _ => self.post_ask(leader, ask).await,
        }
    }

    pub(crate) async fn post_ask(
        &self,
        leader: &Member,
        ask: &Ask,
    ) -> Result<Result<Answer, AskError>, PostError> {
        let limit = ask.limit(self.pace.lease());
        self.network.post(leader, ASK, ask, limit).await
    }

    /// True if the mesh has anchors, and all leads know the requests that such a mesh needs.
    pub(crate) fn is_large(&self) -> bool {
        self.replica.read(|base| {
            base.clusters().anchors().is_some() && base.meta().supports(Feature::LargeMeshes)
        })
    }

    /// Reads what may be all of the replica. In a large mesh, this thread first hands its other tasks to another.
    #[track_caller]
    pub fn read_much<R>(&self, read: impl FnOnce(&KnowledgeBase) -> R) -> R {
        let size = (self.replica).read(|it| it.clusters().len() + it.bindings().len());
        match size > MANY_RECORDS
            && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread
        {
            true => block_in_place(|| self.replica.read_long(read)),
            false => self.replica.read(read),
        }
    }

    /// The factor by which a large mesh repeats unchanged figures less often, and keeps them longer.
    pub fn slowdown(&self) -> u32 {
        1 + self.replica.read(|base| base.clusters().len()) as u32 / CLUSTERS_PER_SLOWDOWN
    }

    /// Tells the leader that this lead turns agents away.
    pub async fn report_crowd(&self) {
        if self.is_large()
            && let Err(error) = self.ask(Ask::Crowded).await
        {
            tracing::debug!(%error, "failed to tell the leader that agents are waiting");
        }
    }

    pub fn mode(&self) -> Mode {
        self.replica.read(Mode::of)
    }

    fn check_mode(&self, ask: &Ask) -> Result<(), AskError> {
        let Some(commands) = ask.commands() else {
            return Ok(());
        };
        match self.mode() {
            mode if commands.iter().all(|it| mode.allows(it)) => Ok(()),
            Mode::BelowFloor => Err(AskError::BelowFloor),
            _ => Err(AskError::Relearning),
        }
    }

    /// Serves an ask as the leader.
    pub async fn answer(&self, ask: Ask) -> Result<Answer, AskError> {
        let proposing = match ask.commands() {
            Some(_) => Some(self.proposing.read().await),
            None => None,
        };
        if !self.leads() || self.gives_way.load(Ordering::Relaxed) {
            return Err(ProposeError::NotLeader.into());
        }
        if !self.has_majority() {
            return Err(ProposeError::NoMajority.into());
        }
        self.check_mode(&ask)?;
        if let Some(commands) = ask.commands()
            && !commands.iter().all(is_urgent)
            && let Some(why) = self.rooms.borrow().closed.clone()
        {
            return Err(ProposeError::NoRoom(why).into());
        }
        match ask {
            Ask::Propose(commands) => Ok(Answer::Done(self.proposer.propose(commands).await?)),
            Ask::Settle(commands) => {
                let done = self.proposer.propose(commands).await?;
                // A leadership transfer waits for proposals, not for plans.
                drop(proposing);
                let shown = match done.outcomes.iter().any(Result::is_ok) {
                    true => timeout(SOON, self.shown(done.index)).await.ok(),
                    false => None,
                };
                Ok(Answer::Settled(done, shown.flatten()))
            }
            Ask::ReadIndex => self.read_index().await.map(Answer::Index),
            Ask::Renew { .. } | Ask::Exchange { .. } => self.answer_routine(ask),
            Ask::Many(asks) => {
                let answers = asks.into_iter().map(|it| self.answer_routine(it));
                Ok(Answer::Many(answers.collect()))
            }
            Ask::Crowded => {
                self.leases().note_crowd(Instant::now());
                Ok(Answer::Renewed)
            }
            Ask::Silence { cluster, session } => {
                let term = self.group.see(|standing| standing.term());
                Ok(Answer::Silence(self.leases().silence(
                    term,
                    &(cluster, session),
                    Instant::now(),
                )))
            }
            Ask::Planned { index } => self.planned(index).await.map(Answer::Index),
            Ask::Seats => {
                self.confirm().await?;
                Ok(Answer::Seats(self.seats().await))
            }
            Ask::Seat(of) => self.seat(&of).await.map(Answer::Seat),
            Ask::Admit {
                name,
                address,
                replaces,
            } => self.admit(name, address, replaces).await,
            Ask::Dismiss { name } => self.dismiss(&name).await,
            Ask::HandOver { name } => self.hand_over(name).await.map(Answer::Leader),
        }
    }

    fn answer_routine(&self, ask: Ask) -> Result<Answer, AskError> {
        match ask {
            Ask::Renew {
                cluster,
                session,
                round_trip_ms,
            } => self
                .renew(cluster, session, round_trip_ms)
                .map(|()| Answer::Renewed),
            Ask::Exchange {
                cluster,
                session,
                conditions,
                wanted,
            } => self
                .exchange((cluster, session), conditions, wanted.as_ref())
                .map(Answer::Conditions),
            _ => Err(ProposeError::Stopped.into()),
        }
    }

    /// Waits until the control loop has planned for entry `index`, and returns the plan's last entry.
    async fn planned(&self, index: u64) -> Result<u64, AskError> {
        let mut planned = self.planned.subscribe();
        let seen = async {
            let seen = planned.wait_for(|planned| planned.seen >= index).await;
            seen.map(|planned| planned.done)
        };
        let mut standings = self.group.watch();
        let deposed = standings.find(|standing| (!standing.leads()).then_some(()));
        tokio::select! {
            seen = timeout(PLAN, seen) => match seen {
                Ok(Ok(done)) => Ok(done),
                _ => Err(AskError::Late),
            },
            // Its loop plans no more: the next leader's does.
            _ = deposed => Err(ProposeError::NotLeader.into()),
        }
    }

    /// A commit notice that covers the plan for entry `index`.
    async fn shown(&self, index: u64) -> Option<CommitNotice> {
        let shown = self.planned(index).await.ok()?;
        let is_over = |word: &Option<CommitNotice>| word.is_none_or(|word| word.index() >= shown);
        let mut standings = self.group.watch();
        let known = standings.find(|standing| Some(standing.word()).filter(is_over));
        known.await.ok()?
    }

    /// Makes sure that this lead still leads.
    pub(crate) async fn confirm(&self) -> Result<(), AskError> {
        self.read_index().await.map(|_| ())
    }

    /// All callers that wait share the next confirmation. One that is under way has begun too early for them.
    async fn read_index(&self) -> Result<u64, AskError> {
        let Confirmations { begun, last } = &self.confirmations;
        let too_early = begun.load(Ordering::SeqCst);
        let mut last = last.lock().await;
        if last.0 <= too_early {
            let number = begun.fetch_add(1, Ordering::SeqCst) + 1;
            let index = timeout(CONFIRM, self.group.confirm()).await.ok();
            if let Some(Err(error)) = &index {
                tracing::debug!(%error, "failed to confirm leadership with a majority");
            }
            *last = (number, index.and_then(Result::ok));
        }
        last.1.ok_or(ProposeError::NoMajority.into())
    }

    fn renew(
        &self,
        cluster: Name,
        session: u64,
        round_trip_ms: Option<u32>,
    ) -> Result<(), AskError> {
        self.check_session(&cluster, session)?;
        let mut leases = self.leases();
        if let Some(millis) = round_trip_ms {
            leases.set_round_trip(
                (cluster.clone(), session),
                Duration::from_millis(millis.into()),
            );
        }
        leases.renew(cluster, session, Instant::now());
        Ok(())
    }

    fn exchange(
        &self,
        (cluster, session): (Name, u64),
        conditions: Conditions,
        wanted: Option<&BTreeSet<Name>>,
    ) -> Result<Conditions, AskError> {
        self.check_session(&cluster, session)?;
        let mut own = self
            .replica
            .read(|base| conditions::own(base, &cluster, conditions));
        self.note_candidates(std::mem::take(&mut own.candidates));
        let slowdown = self.slowdown();
        let mut board = self.board.lock().unwrap_or_else(PoisonError::into_inner);
        board.stale = STALE * slowdown;
        board.put(cluster, own, Instant::now());
        Ok(board.of(wanted, Instant::now()))
    }

    fn check_session(&self, cluster: &Name, session: u64) -> Result<(), AskError> {
        let is_current = self.replica.read(|base| {
            base.clusters()
                .get(cluster)
                .is_some_and(|it| it.session == session && it.state == ClusterState::Ready)
        });
        if is_current {
            Ok(())
        } else {
            let cluster = cluster.clone();
            Err(AskError::SessionOver { cluster, session })
        }
    }

    /// Proposes, wherever the leader is.
    pub async fn propose(&self, commands: Vec<Command>) -> Result<Done, AskError> {
        match self.ask(Ask::Propose(commands)).await? {
            // `LeaderClient` answers all members of a batch with `Settled`.
            Answer::Done(done) | Answer::Settled(done, _) => Ok(done),
            _ => Err(ProposeError::Stopped.into()),
        }
    }

    /// Proposes, and also returns the index at which the resulting plan is visible, if it was ready in time.
    pub async fn settle(&self, commands: Vec<Command>) -> Result<(Done, Option<u64>), AskError> {
        match self.ask(Ask::Settle(commands)).await? {
            Answer::Settled(done, word) => Ok((done, word.map(|it| it.index()))),
            _ => Err(ProposeError::Stopped.into()),
        }
    }

    /// Waits until this lead's replica shows every change that was acknowledged before.
    pub async fn catch_up(&self) -> Result<(), AskError> {
        self.follow_to(Ask::ReadIndex).await
    }

    /// Like [`Lead::catch_up`], with a single attempt.
    pub async fn catch_up_now(&self) -> Result<(), AskError> {
        let answer = match self.leader() {
            None => return Err(AskError::NoLeader(self.member_list())),
            Some((id, _)) if id == self.id => self.answer(Ask::ReadIndex).await,
            Some((_, leader)) => {
                let none = |_| AskError::NoLeader(self.member_list());
                let answer = self.post_ask(&leader, &Ask::ReadIndex).await;
                answer.map_err(none)?
            }
        };
        self.reach(answer?).await
    }

    /// Waits until the local replica shows the plan for entry `index`. Asks the leader unless `shown` names its index.
    pub async fn await_plan(&self, index: u64, shown: Option<u64>) -> Result<(), AskError> {
        match shown {
            Some(shown) => self.reach(Answer::Index(shown)).await,
            None => self.follow_to(Ask::Planned { index }).await,
        }
    }

    async fn follow_to(&self, ask: Ask) -> Result<(), AskError> {
        let answer = self.ask(ask).await?;
        self.reach(answer).await
    }

    async fn reach(&self, answer: Answer) -> Result<(), AskError> {
        let Answer::Index(index) = answer else {
            return Err(ProposeError::Stopped.into());
        };
        if self.replica.reach(index, CATCH_UP).await {
            Ok(())
        } else {
            Err(AskError::Lagging)
        }
    }

    /// Waits for [`Lead::has_majority`], loss of leadership or a timeout. A stalled leader regains its lease with the
    /// next heartbeat.
    pub(crate) async fn hear_majority(&self) {
        let grants = &self.network.grants;
        let mut standings = self.group.watch();
        let heard = standings
            .find(|standing| (!standing.leads() || standing.has_majority(grants)).then_some(()));
        // The proposal that follows checks the result.
        let _ = timeout(CONFIRM, heard).await;
    }

    pub(crate) fn member_list(&self) -> String {
        let members = self.members();
        let names = members
            .iter()
            .map(|member| format!("{} at {}", member.name, member.address));
        names.collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use control_state::{
        command::{Once, Signed},
        idempotency::digest,
    };

    use super::*;

    #[test]
    fn notes_and_revocations_are_urgent_and_nothing_else_is() {
        let signed = |command| {
            Command::Signed(Box::new(Signed {
                by: "ann".to_owned(),
                what: "something".to_owned(),
                command,
            }))
        };
        let once = |command| {
            Command::Once(Box::new(Once {
                key: "ann/1".to_owned(),
                body: digest(&[]),
                part: 0,
                command,
            }))
        };
        let name = || "ci".parse().unwrap();
        assert!(is_urgent(&signed(Command::Tick)));
        assert!(is_urgent(&once(signed(Command::RevokeToken {
            name: name()
        }))));
        let cluster = Command::DrainCluster { cluster: name() };
        for other in [Command::Tick, once(signed(cluster))] {
            assert!(!is_urgent(&other), "{other:?}");
        }
    }
}
