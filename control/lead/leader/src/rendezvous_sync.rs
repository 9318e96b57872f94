//! Takes candidates and relays to the leader, and its [`Rendezvous`] to every lead.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use control_model::name::Name;
use control_raft::Member;
use netmanager_api::{beat, conditions::NodeCandidates};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    lead::Lead,
    rendezvous::{Rendezvous, TICK},
    usage_state::lock,
};

pub(crate) const POLL: &str = "/raft/v1/rendezvous";
pub(crate) const ANNOUNCE: &str = "/raft/v1/announce";

/// The leader holds a poll this long if nothing changes.
const POLL_WAIT: Duration = Duration::from_secs(10);
/// Limit of a request to the leader, beyond that wait.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// Changes within this time are fetched together.
const COALESCE: Duration = Duration::from_millis(50);
/// Further pause per node of a copy, so that a large mesh is not copied more often than it can afford.
const COALESCE_PER_NODE: Duration = Duration::from_micros(100);

impl Lead {
    /// This lead's copy.
    pub fn rendezvous(&self) -> watch::Receiver<Rendezvous> {
        self.rendezvous.subscribe()
    }

    /// Signals changes of the relays, and of the candidates of the cluster's [peers](Self::set_peers).
    pub fn rendezvous_changes_for(&self, cluster: &Name) -> watch::Receiver<()> {
        let mut all = lock(&self.rendezvous_wakeups);
        all.entry(cluster.clone()).or_default().1.subscribe()
    }

    pub fn set_peers(&self, cluster: &Name, nodes: BTreeSet<u32>) {
        if let Some(known) = lock(&self.rendezvous_wakeups).get_mut(cluster) {
            known.0 = nodes;
        }
    }

    /// Applies a change as the leader. `change` returns true if others must learn of it.
    fn change_rendezvous(&self, change: impl FnOnce(&mut Rendezvous) -> bool) {
        self.rendezvous.send_if_modified(|rendezvous| {
            let has_changed = change(rendezvous);
            rendezvous.version += u64::from(has_changed);
            has_changed
        });
    }

    pub(crate) fn note_candidates(&self, candidates: Vec<NodeCandidates>) {
        self.change_rendezvous(|it| it.report(candidates));
    }

    /// Hands a relay's addresses to the leader, once: the relay repeats them.
    pub async fn announce_relay(&self, name: String, addresses: Vec<String>) {
        match self.leader() {
            Some((id, leader)) if id != self.id => {
                let message = (name, addresses);
                let posted =
                    self.network
                        .post::<_, ()>(&leader, ANNOUNCE, &message, ANSWER_TIMEOUT);
                if let Err(error) = posted.await {
                    tracing::debug!(relay = message.0, %error, "failed to announce a relay");
                }
            }
            _ => self.note_relay(name, addresses),
        }
    }

    pub(crate) fn note_relay(&self, name: String, addresses: Vec<String>) {
        if self.leads() {
            self.change_rendezvous(|it| it.announce(name, addresses));
        }
    }

    /// Answers a poll as soon as the version is not `seen`; `None` if it stays so.
    pub(crate) async fn poll_rendezvous(&self, seen: Option<u64>) -> Option<Rendezvous> {
        let mut rendezvous = self.rendezvous();
        let changed = rendezvous.wait_for(|it| Some(it.version) != seen);
        let changed = timeout(POLL_WAIT, changed).await.ok()?.ok()?;
        Some(changed.clone())
    }
}

/// Wakes the streams of the clusters that a change of this lead's copy concerns.
pub(crate) async fn wake(lead: Arc<Lead>) {
    let (mut copies, mut seen) = (lead.rendezvous(), Rendezvous::default());
    while copies.changed().await.is_ok() {
        let next = copies.borrow_and_update().clone();
        let (changed, is_for_all) = (next.differing(&seen), next.relays() != seen.relays());
        lock(&lead.rendezvous_wakeups).retain(|_, (peers, waker)| {
            if is_for_all || !peers.is_disjoint(&changed) {
                waker.send_replace(());
            }
            !waker.is_closed()
        });
        seen = next;
        sleep(seen.node_count() as u32 * COALESCE_PER_NODE).await;
    }
}

/// Ages the entries while this lead leads, and copies the leader's otherwise.
pub(crate) async fn run(lead: Arc<Lead>) {
    let mut standings = lead.group.watch();
    loop {
        let leader = lead.leader();
        let id = leader.as_ref().map(|(id, _)| *id);
        let work = async {
            match &leader {
                Some((id, member)) if *id != lead.id => copy(&lead, member).await,
                Some(_) => expire(&lead).await,
                None => std::future::pending().await,
            }
        };
        let replaced = standings.find(|it| (it.leader().map(|(id, _)| id) != id).then_some(()));
        tokio::select! {
            biased;
            replaced = replaced => if replaced.is_err() {
                return;
            },
            () = work => {}
        }
    }
}

async fn expire(lead: &Lead) {
    loop {
        beat::sleep(TICK * lead.slowdown()).await;
        // Without a majority it takes no reports either.
        if lead.has_majority() {
            lead.change_rendezvous(Rendezvous::tick);
        }
    }
}

/// Returns after a failure, since the leader's address or versions may have changed.
async fn copy(lead: &Lead, leader: &Member) {
    let mut seen: Option<u64> = None;
    loop {
        let limit = POLL_WAIT + ANSWER_TIMEOUT;
        let copy: Option<Rendezvous> = match lead.network.post(leader, POLL, &seen, limit).await {
            Ok(copy) => copy,
            Err(error) => {
                tracing::debug!(%error, "failed to fetch nodes' candidate addresses and the list of relays");
                return sleep(TICK).await;
            }
        };
        if let Some(copy) = copy {
            seen = Some(copy.version);
            let nodes = u32::try_from(copy.node_count()).unwrap_or(u32::MAX);
            lead.rendezvous.send_replace(copy);
            sleep(COALESCE + nodes * COALESCE_PER_NODE).await;
        }
    }
}
