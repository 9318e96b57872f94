//! Begins a new incarnation when a cluster has seen more than the leads have.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use control_api::stream::ResumePoint;
use control_model::{name::Name, text::printable};
use control_state::{
    base::KnowledgeBase,
    command::{Command, Signed},
    query::relearning::{self, Evidence},
};
use tonic::{Code, Status};
use weft_lead_leader::Lead;

use crate::grpc::{HELLO, commit, unavailable};

/// The log's index and time when this lead started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeadStart {
    index: u64,
    at_ms: u64,
}

impl LeadStart {
    pub(crate) fn of(lead: &Lead) -> Self {
        Self {
            index: lead.replica.read(|base| base.meta().index()),
            at_ms: lead.log_now_ms(),
        }
    }

    /// True if the point may be in a part of the log that was lost and written anew, which leaves no evidence. The agent
    /// would then never get the orders of that part. A report since the start rules that out.
    pub(crate) fn may_have_lost(self, lead: &Lead, cluster: &Name, point: &ResumePoint) -> bool {
        let reported_ms = lead
            .replica
            .read(|base| Some(base.clusters().get(cluster)?.reported_ms));
        point.state.1 > self.index && reported_ms.is_some_and(|it| (1..self.at_ms).contains(&it))
    }
}

/// A stream vouches for the log once it has lasted this long. After a true loss, the nodes that are ahead have reported by then.
const VOUCHES_AFTER_MS: u64 = 600_000;

/// The agents' streams to this lead. A loss of history ends them all, so one that lasts shows that there was none.
#[derive(Debug, Default)]
pub(crate) struct Streams(Mutex<BTreeMap<u64, Stream>>);

#[derive(Debug)]
struct Stream {
    cluster: Name,
    /// Log time.
    since_ms: u64,
    has_evidence: bool,
}

impl Streams {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Stream>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// True if `cluster` alone claims a loss, and another one has followed this lead since before its last logged report.
    fn refute(&self, cluster: &Name, reported_ms: u64, now_ms: u64) -> bool {
        let all = self.lock();
        let mut others = all.values().filter(|it| it.cluster != *cluster);
        let before_ms = reported_ms.min(now_ms.saturating_sub(VOUCHES_AFTER_MS));
        others.clone().any(|it| it.since_ms < before_ms) && !others.any(|it| it.has_evidence)
    }
}

/// The evidence of one stream. It is kept until the incarnation changes: the leads' index may pass the cluster's, but the
/// agent has then dropped orders.
#[derive(Debug)]
pub(crate) struct Witness {
    evidence: Option<Evidence>,
    streams: Arc<Streams>,
    number: u64,
}

impl Drop for Witness {
    fn drop(&mut self) {
        self.streams.lock().remove(&self.number);
    }
}

impl Witness {
    pub(crate) fn new(streams: &Arc<Streams>, cluster: &Name, since_ms: u64) -> Self {
        let mut all = streams.lock();
        let number = all.last_key_value().map_or(0, |it| it.0 + 1);
        all.insert(
            number,
            Stream {
                cluster: cluster.clone(),
                since_ms,
                has_evidence: false,
            },
        );
        Self {
            evidence: None,
            streams: streams.clone(),
            number,
        }
    }

    fn keep(&mut self, evidence: Option<Evidence>) {
        if let Some(stream) = self.streams.lock().get_mut(&self.number) {
            stream.has_evidence = evidence.is_some();
        }
        self.evidence = evidence;
    }

    /// True if earlier evidence can be acted on now.
    pub(crate) fn is_due(&self, lead: &Lead, cluster: &Name) -> bool {
        self.evidence
            .as_ref()
            .is_some_and(|it| self.obstacle(lead, cluster, it).is_none())
    }

    /// Acts on the evidence that `find` returns for an up-to-date state. Afterwards the local replica is no older than
    /// what `find` looks at, unless the leads have lost that.
    pub(crate) async fn examine(
        &mut self,
        lead: &Lead,
        cluster: &Name,
        find: impl Fn(&KnowledgeBase) -> Option<Evidence>,
    ) -> Result<(), Status> {
        let mut found = lead.replica.read(&find);
        if found.is_some() {
            // This lead may merely lag behind the one that served the cluster before.
            lead.catch_up().await.map_err(unavailable)?;
            found = lead.replica.read(&find);
        }
        let incarnation = lead.replica.read(|base| base.meta().incarnation());
        let known = self
            .evidence
            .take()
            .filter(|it| it.incarnation == incarnation);
        let is_new = known.is_none();
        self.keep(found.or(known));
        let Some(evidence) = &self.evidence else {
            return Ok(());
        };
        let seen = printable(&evidence.seen).into_owned();
        if let Some(reason) = self.obstacle(lead, cluster, evidence) {
            if is_new {
                tracing::warn!(
                    %cluster,
                    seen,
                    reason,
                    help = "the leads have lost changes, or are new: run weft restore with the latest backup, or apply your goal files again; see operations/recovery.md",
                    "a cluster has seen more than the leads have, but they begin no new incarnation yet"
                );
            }
            return Ok(());
        }
        let command = Command::Signed(Box::new(Signed {
            by: format!("cluster:{cluster}"),
            what: format!("recover from lost log entries: {seen}"),
            command: Command::Reincarnate {
                cluster: cluster.clone(),
                incarnation: evidence.incarnation,
                steps: evidence.steps,
            },
        }));
        match commit(lead, command).await {
            Ok(index) => {
                tracing::warn!(
                    %cluster,
                    seen,
                    help = "a lead's disk went back to an earlier state; see operations/recovery.md",
                    "the leads have lost log entries that a cluster has seen, and go on in a new incarnation: repeat the changes that are missing"
                );
                lead.replica.reach(index, HELLO).await;
                self.keep(None);
                Ok(())
            }
            Err(status) if status.code() == Code::Unavailable => Err(status),
            // The stream keeps the cluster's lease, and the next report tries again.
            Err(status) => {
                tracing::debug!(%cluster, reason = status.message(), "failed to begin a new incarnation");
                Ok(())
            }
        }
    }

    fn obstacle(&self, lead: &Lead, cluster: &Name, evidence: &Evidence) -> Option<&'static str> {
        let now_ms = lead.log_now_ms();
        lead.replica.read(|base| {
            let known = base.clusters().get(cluster);
            let limited = known.filter(|_| base.clusters().is_limited(base.meta(), cluster));
            // An incarnation marks every cluster as unheard, so one that it has caused counts like its report.
            let caused = base.recovery().incarnation_backoffs().get(cluster);
            let heard_ms = limited.map(|it| it.reported_ms.max(caused.map_or(0, |it| it.until_ms)));
            match heard_ms.is_some_and(|it| self.streams.refute(cluster, it, now_ms)) {
                true => Some("the cluster is limited, and no other one has seen a loss"),
                false => relearning::incarnation_obstacle(base, cluster, evidence.steps, now_ms),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_stream_refutes_a_lone_claim_of_a_cluster_that_has_reported_since() {
        let (streams, [shop, cloud]) = (
            Arc::<Streams>::default(),
            ["shop", "cloud"].map(|it| it.parse::<Name>().unwrap()),
        );
        let _own = Witness::new(&streams, &shop, 0);
        let late = 2 * VOUCHES_AFTER_MS;
        assert!(!streams.refute(&shop, 200, late));
        let mut other = Witness::new(&streams, &cloud, 100);
        assert!(streams.refute(&shop, 200, late));
        assert!(
            !streams.refute(&shop, 50, late),
            "it was away when the stream began"
        );
        assert!(!streams.refute(&shop, 200, VOUCHES_AFTER_MS));
        other.keep(Some(Evidence {
            incarnation: 0,
            steps: 1,
            seen: String::new(),
        }));
        assert!(!streams.refute(&shop, 200, late));
        other.keep(None);
        drop(other);
        assert!(!streams.refute(&shop, 200, late));
    }
}
