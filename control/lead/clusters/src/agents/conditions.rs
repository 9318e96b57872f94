//! Sends an agent's conditions to the leader, and the mesh's conditions back.
//!
//! The agent gets only changes: at once those of the relays and of its peers' candidates, and rarely those of coordinates
//! and loads while its nodes call no others.

use std::collections::BTreeSet;

use control_api::stream::ToAgent;
use control_model::{name::Name, usage::Usage};
use control_state::{
    base::{DirtyTables, KnowledgeBase},
    table::RemoteRefs,
};
use netmanager_api::conditions::{Conditions, ConditionsFilter};
use tokio::{
    sync::watch,
    time::{Duration, Instant, sleep_until},
};
use tonic::Status;
use weft_lead_leader::{
    Lead,
    ask::{Answer, Ask, AskError},
};

use super::{Sender, send, unavailable};

/// Least interval between unrequested updates of one agent.
const PUSH_INTERVAL: Duration = Duration::from_millis(100);
/// The same per node in its filter: an anchor's update names every node.
const PUSH_INTERVAL_PER_NODE: Duration = Duration::from_micros(500);
/// Least interval at which new tables recompute the filter, which costs as much as a table.
const FILTER_INTERVAL: Duration = Duration::from_millis(500);
/// The filter's least interval per node in it.
const FILTER_INTERVAL_PER_NODE: Duration = Duration::from_millis(1);

/// Least interval between updates of an idle cluster's coordinates and loads, per entry in them.
const IDLE_INTERVAL_PER_ENTRY: Duration = Duration::from_secs(30);

/// True if the cluster's nodes are known to exchange no traffic with others.
pub(super) fn is_idle(usage: Option<&Usage>) -> bool {
    usage.is_some_and(|it| it.peers.is_empty() && it.entering.is_empty())
}

pub(super) struct Exchange<'a> {
    lead: &'a Lead,
    cluster: &'a Name,
    session: u64,
    /// The nodes and backends that the cluster's tables refer to.
    filter: ConditionsFilter,
    /// Their clusters.
    wanted: BTreeSet<Name>,
    /// The log index at which `filter` was computed.
    seen: Option<u64>,
    /// The cluster's traffic.
    usage: watch::Receiver<Option<Usage>>,
}

impl<'a> Exchange<'a> {
    pub(super) fn new(
        lead: &'a Lead,
        cluster: &'a Name,
        session: u64,
        usage: watch::Receiver<Option<Usage>>,
    ) -> Self {
        Self {
            lead,
            cluster,
            session,
            filter: ConditionsFilter::default(),
            wanted: BTreeSet::new(),
            seen: None,
            usage,
        }
    }

    /// True if the agent needs `next`, having got `sent` so long ago.
    fn is_due(&self, next: &Conditions, (sent, age): (&Conditions, Duration)) -> bool {
        let is_idle = is_idle(self.usage.borrow().as_ref());
        let entries = (next.nodes.len() + next.loads.len()) as u32;
        let is_first_answer = sent.nodes.is_empty();
        (&next.candidates, &next.relays) != (&sent.candidates, &sent.relays)
            || next != sent
                && (!is_idle || is_first_answer || age >= entries * IDLE_INTERVAL_PER_ENTRY)
    }

    /// Leaves out the silent peers and suspects that belong to other clusters.
    fn confine_to_cluster(&self, conditions: &mut Conditions) {
        let mut naming = conditions
            .candidates
            .iter_mut()
            .filter(|it| !it.silent_peers.is_empty() || !it.suspects.is_empty())
            .peekable();
        if naming.peek().is_some() {
            let own = |base: &KnowledgeBase| {
                Some(
                    base.clusters()
                        .get(self.cluster)?
                        .nodes
                        .values()
                        .map(|it| it.number)
                        .collect(),
                )
            };
            let own: BTreeSet<u32> = self.lead.replica.read(own).unwrap_or_default();
            let mesh = self.lead.replica.read(|base| base.meta().mesh().cloned());
            for it in naming {
                it.silent_peers.retain(|peer| own.contains(peer));
                it.suspects.retain(|address| {
                    let node = mesh.as_ref().and_then(|mesh| mesh.node_of(*address));
                    node.is_some_and(|node| own.contains(&node))
                });
            }
        }
    }

    pub(super) async fn run(
        mut self,
        mut newest: watch::Receiver<Conditions>,
        outbound: &Sender,
    ) -> Result<(), Status> {
        let (rendezvous, mut changes) =
            (self.lead.rendezvous(), self.lead.changes_for(self.cluster));
        let mut news = self.lead.rendezvous_changes_for(self.cluster);
        let mut sent: Option<Conditions> = None;
        let (mut filter_at, mut sent_at) = (Instant::now(), Instant::now());
        loop {
            let nodes = self.filter.nodes.len() as u32;
            let push_at = Instant::now() + PUSH_INTERVAL.max(nodes * PUSH_INTERVAL_PER_NODE);
            let pushed = async {
                let changed = news.changed().await;
                // The next round of the loop may come before this one's push.
                news.mark_changed();
                sleep_until(push_at).await;
                changed
            };
            let has_new_tables = async {
                sleep_until(filter_at).await;
                changes.changed().await
            };
            let answer = tokio::select! {
                biased;
                changed = newest.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    let conditions = newest.borrow_and_update().clone();
                    self.ask(conditions).await?
                }
                Ok(()) = has_new_tables, if sent.is_some() => {
                    filter_at = Instant::now() + FILTER_INTERVAL.max(nodes * FILTER_INTERVAL_PER_NODE);
                    // New backends matter only for the next answer.
                    if self.may_have_other_peers() {
                        self.update_filter();
                    }
                    None
                }
                Ok(()) = pushed, if sent.is_some() => None,
            };
            let Some(mut conditions) = answer.or_else(|| sent.clone()) else {
                continue;
            };
            {
                news.mark_unchanged();
                let rendezvous = rendezvous.borrow();
                conditions.candidates = rendezvous.candidates_of(&self.filter.nodes);
                conditions.relays = rendezvous.relays();
            }
            self.confine_to_cluster(&mut conditions);
            if sent
                .as_ref()
                .is_none_or(|sent| self.is_due(&conditions, (sent, sent_at.elapsed())))
            {
                (sent, sent_at) = (Some(conditions.clone()), Instant::now());
                send(outbound, ToAgent::Conditions(conditions)).await?;
            }
        }
    }

    /// The part of the mesh's conditions that concerns the cluster; `None` without a leader.
    async fn ask(&mut self, mut conditions: Conditions) -> Result<Option<Conditions>, Status> {
        self.update_filter();
        // A cluster may suspect only the backends that it may call.
        for it in &mut conditions.candidates {
            it.suspects
                .retain(|address| self.filter.backends.contains(address));
        }
        let ask = Ask::Exchange {
            cluster: self.cluster.clone(),
            session: self.session,
            conditions,
            wanted: Some(self.wanted.clone()),
        };
        match self.lead.ask(ask).await {
            Ok(Answer::Conditions(all)) => Ok(Some(all.of(&self.filter))),
            Err(error @ AskError::SessionOver { .. }) => Err(unavailable(error)),
            // The agent repeats itself; meanwhile its nodes go on with what they have.
            Ok(_) => Ok(None),
            Err(error) => {
                tracing::debug!(cluster = %self.cluster, %error, "failed to exchange load and network conditions with the leader");
                Ok(None)
            }
        }
    }

    fn may_have_other_peers(&self) -> bool {
        self.lead.replica.read(|base| {
            let seen = self.seen.unwrap_or(0);
            match base.tables_changed(self.cluster, seen) {
                DirtyTables::Nodes(nodes) => {
                    !(nodes.iter()).all(|it| base.keeps_structure(self.cluster, it, seen))
                }
                DirtyTables::All => true,
            }
        })
    }

    /// Recomputes the filter if the tables may have changed.
    fn update_filter(&mut self) {
        let (cluster, seen) = (self.cluster, self.seen);
        let is_same = |base: &KnowledgeBase| {
            let changed = seen.map(|seen| base.tables_changed(cluster, seen));
            changed.is_some_and(|changed| changed == DirtyTables::Nodes(Vec::new()))
        };
        let (seen, named) = self.lead.replica.read(|base| {
            let named = (!is_same(base)).then(|| RemoteRefs::of(base, cluster));
            (base.meta().index(), named)
        });
        self.seen = Some(seen);
        if let Some(named) = named {
            self.wanted = named.clusters;
            self.lead.set_peers(cluster, named.nodes.clone());
            self.filter = ConditionsFilter {
                nodes: named.nodes,
                backends: named.endpoints,
            };
        }
    }
}
