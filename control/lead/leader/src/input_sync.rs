//! Sends the [inputs of placement decisions](crate::decision_inputs) to the other leads, and looks them up there.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use control_model::placement::{Explanation, Grounds};
use control_raft::Member;
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::time::Instant;

use crate::{
    decision_inputs::{Entry, HashedGrounds, Queue},
    lead::Lead,
};

pub(crate) const PUSH_ROUTE: &str = "/raft/v1/grounds";
pub(crate) const FIND: &str = "/raft/v1/grounds/find";

/// Timeout of a request to a peer.
const LIMIT: Duration = Duration::from_secs(1);
/// Time for which an unresponsive peer is skipped.
const SILENCE: Duration = Duration::from_secs(10);

/// Maximum lookups per request; each may read every file.
const SHOWN: usize = 16;

/// Stores queued grounds and sends them to the peers.
pub(crate) async fn run(lead: Arc<Lead>, mut queue: Queue) {
    let mut silent: BTreeMap<u64, Instant> = BTreeMap::new();
    while let Some(known) = queue.recv().await {
        let Some(entry) = lead.grounds.keep(&known, lead.clock.now_ms()).await else {
            continue;
        };
        silent.retain(|_, since| since.elapsed() < SILENCE);
        let others = lead.members_by_id().into_iter();
        let others = others.filter(|(id, _)| *id != lead.id && !silent.contains_key(id));
        let pushes = others.map(|(id, member)| {
            let (lead, entry, known) = (&lead, &entry, &known);
            async move { (!push(lead, &member, entry, known).await).then_some(id) }
        });
        let now = Instant::now();
        let failed = join_all(pushes).await.into_iter().flatten();
        silent.extend(failed.map(|id| (id, now)));
    }
}

/// Sends a delta, or the full grounds if the peer lacks its base. Returns whether the peer answered.
async fn push(lead: &Lead, member: &Member, entry: &Entry, known: &HashedGrounds) -> bool {
    let push = async |entry: &Entry| {
        lead.network
            .post::<_, bool>(member, PUSH_ROUTE, entry, LIMIT)
            .await
    };
    let answer = match push(entry).await {
        Ok(false) => push(&Entry::whole(known)).await,
        answer => answer,
    };
    answer.is_ok()
}

impl Lead {
    /// The grounds that decisions name, by their hash; nothing where no lead has them. Of many the first [`SHOWN`].
    pub async fn grounds_of(&self, slots: &[Explanation]) -> BTreeMap<String, Option<Grounds>> {
        let decisions = slots.iter().flat_map(|slot| &slot.decision);
        let named: BTreeSet<_> = decisions.flat_map(|it| &it.grounds).collect();
        let found = named.into_iter().take(SHOWN).map(|hash| async {
            let grounds = self.find_grounds(hash).await;
            (hash.to_string(), grounds)
        });
        join_all(found).await.into_iter().collect()
    }

    /// The grounds with `hash`, wherever they are kept.
    async fn find_grounds(&self, hash: &str) -> Option<Grounds> {
        if let Some(value) = self.grounds.find(hash.to_owned()).await {
            return serde_json::from_value(value).ok();
        }
        let others = self.members_by_id().into_iter();
        let others = others.filter(|(id, _)| *id != self.id);
        let mut asked: FuturesUnordered<_> = others
            .map(|(_, member)| async move {
                let found = self.network.post(&member, FIND, &hash, LIMIT);
                found.await.ok().flatten()
            })
            .collect();
        while let Some(found) = asked.next().await {
            let known = found
                .map(HashedGrounds::of)
                .filter(|known| known.hash == hash);
            if let Some(known) = known {
                return serde_json::from_value(known.value).ok();
            }
        }
        None
    }
}
