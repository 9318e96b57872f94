//! Keeps jobs from an agent that does not know `restart` and would start them again after every exit.
//!
//! Its assignments leave them out, and the lead refuses them in its name, so that they are placed elsewhere.

use std::{collections::BTreeSet, sync::Arc};

use control_core::{
    assignment::{self, Assignment, Want},
    name::Name,
    report::{InstanceId, InstanceReport, Phase, Report},
};
use tokio::sync::watch;
use weft_lead_leader::Lead;

use super::orders_change;

const REASON: &str =
    "restart: the agent of this cluster is too old to let a command complete: upgrade the agent";

/// Whether the order is to run a job.
pub(crate) fn is_job(order: &Assignment) -> bool {
    matches!(&order.want, Want::Run(run) if !run.runtime.restart.is_always())
}

/// Passes the agent's reports on with the refusals added, until there are no more.
pub(super) async fn refuse(
    lead: &Lead,
    cluster: &Name,
    mut said: watch::Receiver<Option<Arc<Report>>>,
    amended: watch::Sender<Option<Arc<Report>>>,
) {
    let mut jobs = BTreeSet::new();
    // No Knowledge Base is at this level, so the first wait ends at once.
    let mut seen = (u32::MAX, 0);
    loop {
        tokio::select! {
            changed = said.changed() => if changed.is_err() { return },
            () = orders_change(lead, cluster, seen) => {
                let orders = lead.replica.read(|base| {
                    seen = (base.level, base.index);
                    assignment::project(base, cluster)
                });
                let newer = orders.into_iter().filter(is_job).map(|order| order.id).collect();
                if std::mem::replace(&mut jobs, newer) == jobs {
                    continue;
                }
            }
        }
        let report = said.borrow_and_update().clone();
        amended.send_replace(report.map(|report| with_refusals(report, &jobs)));
    }
}

fn with_refusals(mut report: Arc<Report>, jobs: &BTreeSet<InstanceId>) -> Arc<Report> {
    if jobs.is_empty() {
        return report;
    }
    let instances = &mut Arc::make_mut(&mut report).instances;
    instances.retain(|it| !jobs.contains(&it.id));
    instances.extend(jobs.iter().map(|id| InstanceReport {
        id: id.clone(),
        node: String::new(),
        phase: Phase::Refused,
        endpoint: None,
        reason: REASON.to_owned(),
        exit_code: None,
        image: Default::default(),
    }));
    instances.sort_by(|a, b| a.id.cmp(&b.id));
    report
}
