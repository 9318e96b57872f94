//! Commits an agent's reports: usually as deltas, periodically in full, and not at all while nothing changes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use control_model::{
    name::{InstanceId, Name},
    report::Report,
};
use control_state::{
    base::KnowledgeBase,
    command::Command,
    query::{relearning, reports},
};
use tokio::{sync::watch, time::Instant};
use tonic::{Code, Status};
use weft_lead_access::limits::Limits;
use weft_lead_leader::Lead;

use super::commit;
use crate::{confinement, lost_history::Witness};

/// A report that says the same is looked at again after this, and logged if something [waits](control_state::query::reports::awaits_report).
const REFRESH: Duration = Duration::from_secs(8);
/// A full report is logged after one to two times this interval, which repairs any drift.
const RESYNC: Duration = Duration::from_secs(300);
/// Maximum number of refused claims logged per report.
const CLAIMS: usize = 10;
/// Back-off while no leader answers.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Back-off while the leads' disks are full.
const NO_ROOM: Duration = Duration::from_secs(1);

/// The last committed report of a cluster.
struct LoggedReport {
    index: u64,
    report: Arc<Report>,
    /// Instances that every delta repeats ([`unsettled`](control_state::bindings::Bindings::unsettled)).
    unsettled: BTreeSet<InstanceId>,
    incarnation: u64,
    /// The feature level, which decides what is kept of a report.
    level: u32,
}

impl LoggedReport {
    /// Reads it from the Knowledge Base: another lead may have committed it.
    fn by_anybody(base: &KnowledgeBase, cluster: &Name, session: u64) -> Option<Self> {
        let (index, report) = reports::reported(base, cluster, session)?;
        Some(Self {
            index,
            report: Arc::new(report),
            unsettled: BTreeSet::new(),
            incarnation: base.meta().incarnation(),
            level: base.meta().level(),
        })
    }

    /// Whether a delta against this report may be committed.
    fn stands(&self, base: &KnowledgeBase) -> bool {
        base.meta().incarnation() == self.incarnation && base.meta().level() == self.level
    }

    /// True if committing `report` would have no effect.
    fn covers(
        &self,
        base: &KnowledgeBase,
        (cluster, session): (&Name, u64),
        report: &Arc<Report>,
    ) -> bool {
        let is_last = base
            .clusters()
            .get(cluster)
            .is_some_and(|it| (it.session, it.reported_index) == (session, self.index));
        is_last
            && self.stands(base)
            && !reports::awaits_report(base, cluster)
            && self.unsettled.is_empty()
            && self.report == *report
    }
}

/// Brings the newest report into the log, for as long as there are any.
pub(super) async fn keep(
    lead: &Lead,
    limits: Option<&Limits>,
    (cluster, session): (&Name, u64),
    mut newest: watch::Receiver<Option<Arc<Report>>>,
    mut witness: Witness,
) -> Result<(), Status> {
    let mut logged: Option<LoggedReport> = None;
    // Time of the last full report. The interval is jittered, so that clusters do not resync together.
    let mut whole_at = Instant::now();
    let resync = RESYNC + RESYNC.mul_f64((session % 1024) as f64 / 1024.0);
    let mut says_all = false;
    // The last committed report as the agent sent it, and the time of the commit.
    let mut last: Option<(Arc<Report>, Instant)> = None;
    // The last report that was examined for lost history, with the incarnation.
    let mut examined: Option<(u64, Arc<Report>)> = None;
    while newest.changed().await.is_ok() {
        if let Some(limits) = limits {
            limits.log(cluster).await;
        }
        let Some(received) = newest.borrow_and_update().clone() else {
            continue;
        };
        let is_settled = |it: &LoggedReport| {
            (lead.replica).read(|base| it.covers(base, (cluster, session), &it.report))
        };
        let is_known = |(last, at): &(Arc<Report>, Instant)| {
            let is_recent = at.elapsed() < REFRESH
                || at.elapsed() < REFRESH * lead.slowdown()
                    && logged.as_ref().is_some_and(is_settled);
            is_recent && *last == received
        };
        let incarnation = lead.replica.read(|base| base.meta().incarnation());
        if last.as_ref().is_some_and(is_known)
            && logged
                .as_ref()
                .is_none_or(|it| it.incarnation == incarnation)
            && !witness.is_due(lead, cluster)
        {
            continue;
        }
        let in_report = |base: &KnowledgeBase| {
            let earlier = examined
                .as_ref()
                .filter(|it| it.0 == base.meta().incarnation());
            let earlier = earlier.map_or(&[][..], |it| &it.1.instances);
            relearning::evidence_in_report(base, cluster, &received, earlier)
        };
        if let Err(status) = witness.examine(lead, cluster, in_report).await {
            tracing::debug!(%cluster, reason = status.message(), "failed to compare the cluster's status report with the leader's state; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
            newest.mark_changed();
            continue;
        }
        examined = Some((incarnation, received.clone()));
        let report = confined(lead, cluster, &received)?;
        if logged.as_ref().is_some_and(|it| {
            lead.replica
                .read(|base| it.covers(base, (cluster, session), &report))
        }) {
            last = Some((received, Instant::now()));
            continue;
        }
        let (incarnation, level) = lead
            .replica
            .read(|base| (base.meta().incarnation(), base.meta().level()));
        says_all |= whole_at.elapsed() >= resync;
        let known = lead.replica.read(|base| {
            let known = logged.take().filter(|_| !says_all);
            let anybody = || LoggedReport::by_anybody(base, cluster, session).filter(|_| !says_all);
            known.or_else(anybody).filter(|known| known.stands(base))
        });
        let changes = known
            .as_ref()
            .map(|known| (known.index, report.since(&known.report, &known.unsettled)));
        let changed = changes.as_ref().map(|(_, it)| it.instances.clone());
        let command = match changes {
            Some((after, changes)) => Command::ReportChanges {
                cluster: cluster.clone(),
                session,
                after,
                changes: Box::new(changes),
            },
            None => Command::Report {
                cluster: cluster.clone(),
                session,
                report: Box::new((*report).clone()),
            },
        };
        match commit(lead, command).await {
            Ok(index) => {
                let now = Instant::now();
                last = Some((received, now));
                if known.is_none() {
                    (whole_at, says_all) = (now, false);
                }
                let named = changed.as_ref().unwrap_or(&report.instances);
                let unsettled =
                    |base: &KnowledgeBase| base.bindings().unsettled(base.meta(), cluster, named);
                logged = Some(LoggedReport {
                    index,
                    unsettled: lead.replica.read(unsettled),
                    report,
                    incarnation,
                    level,
                });
            }
            // It may be in the log all the same.
            Err(status) if status.code() == Code::Unavailable => {
                tracing::warn!(
                    %cluster,
                    reason = status.message(),
                    help = "normal around an election; if it repeats, run weft lead list --stale and weft diagnose",
                    "failed to commit the cluster's status report; retrying"
                );
                newest.mark_changed();
            }
            // Another report came in between, perhaps of a stream that has ended.
            Err(status) if status.code() == Code::FailedPrecondition && known.is_some() => {
                tracing::debug!(%cluster, reason = status.message(), "incremental status report rejected; committing the full report");
                says_all = true;
                newest.mark_changed();
            }
            // Keep the stream, and with it the lease, until there is space again.
            Err(status) if status.code() == Code::ResourceExhausted => {
                tracing::debug!(%cluster, reason = status.message(), "not enough disk space to commit the cluster's status report; retrying");
                logged = known;
                tokio::time::sleep(NO_ROOM).await;
                newest.mark_changed();
            }
            Err(status) => return Err(status),
        }
    }
    Ok(())
}

/// The report without the claims that its cluster may not make.
fn confined(lead: &Lead, cluster: &Name, received: &Arc<Report>) -> Result<Arc<Report>, Status> {
    if received.nodes.len() > confinement::NODES {
        return Err(Status::invalid_argument(format!(
            "{} nodes: a cluster has at most {}",
            received.nodes.len(),
            confinement::NODES
        )));
    }
    let mut report = (**received).clone();
    let confine = |base: &KnowledgeBase| confinement::confine(base, cluster, &mut report);
    let claims = lead.replica.read(confine);
    for claim in claims.iter().take(CLAIMS) {
        tracing::warn!(
            %cluster,
            claim,
            help = "the rest of the report counts; if it lasts and no restore explains it, check that host, and revoke it if you distrust it (operations/certificates.md)",
            "ignoring an invalid entry in an agent's report of its cluster's status"
        );
    }
    if claims.len() > CLAIMS {
        let more = claims.len() - CLAIMS;
        tracing::warn!(%cluster, more, "ignoring further invalid entries in an agent's status report");
    }
    // Reports are large: share the allocation if nothing was removed.
    Ok(match report == **received {
        true => received.clone(),
        false => Arc::new(report),
    })
}
