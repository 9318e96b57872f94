//! A cluster's exports and goals on their way into the log, and their results on the way back.
//!
//! Each round compares the agent's latest message with the replica, so a restore or a lost answer needs no special
//! case.

use std::{sync::Arc, time::Duration};

use control_api::{
    declared::{Exports, GoalPhase, Goals, MAX_OBJECTS},
    stream::ToAgent,
};
use control_model::name::{Name, ServiceName};
use control_state::{base::KnowledgeBase, command::Command, declared::Declaration};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tonic::Status;
use weft_lead_access::{limits::Limits, shares::SharedNamespaces};
use weft_lead_leader::Lead;

use self::goals::ParsedGoals;
use super::{Sender, send};

mod exports;
mod goals;
mod ingress;
mod named_pods;
mod names;
mod status;
mod steering;

/// The least time between two rounds that the agent did not cause.
const PACE: Duration = Duration::from_millis(250);
/// The back-off after a refusal, such as by a quota.
const RETRY: Duration = Duration::from_secs(30);
/// The back-off while there is no leader, and the longest wait for the own replica.
const PAUSE: Duration = Duration::from_secs(1);
/// The interval of rounds while a goal is not ready.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most declarations in one proposal.
const BATCH: usize = 64;
/// The most namespaces with attached pods in one cluster: as many as Kubernetes supports.
pub(super) const MAX_CLIENTS: usize = 10_000;

/// The agent's latest declarations; `None` before the first.
#[derive(Clone, Debug, Default)]
pub(super) struct Inbox {
    pub(super) exports: Option<Arc<Exports>>,
    pub(super) goals: Option<Arc<Goals>>,
}

pub(super) fn check_count(count: usize) -> Result<(), Status> {
    if count > MAX_OBJECTS {
        let message =
            format!("{count} objects: a cluster declares at most {MAX_OBJECTS} of a kind");
        return Err(Status::invalid_argument(message));
    }
    Ok(())
}

/// One comparison with the replica.
struct Round<'a> {
    base: &'a KnowledgeBase,
    cluster: &'a Name,
    shared: &'a SharedNamespaces,
    /// Recent refusals with their reasons.
    refused: &'a [(Declaration, String)],
    /// The declarations to propose.
    due: Vec<Declaration>,
}

impl Round<'_> {
    fn admit(&self, namespace: &Name) -> Result<(), String> {
        if !self
            .base
            .clusters()
            .allows_namespace(self.cluster, namespace)
        {
            return Err(format!(
                "an admin has limited cluster {0} to other namespaces than {namespace}: add it with weft cluster set {0} --namespaces",
                self.cluster
            ));
        }
        if !self.shared.contains(namespace) {
            let stated = self.base.clusters().stated().get(self.cluster);
            let stated = stated.into_iter().flat_map(|it| it.share.iter().flatten());
            let shares = Vec::from_iter(stated.map(String::as_str).chain([namespace.as_str()]));
            return Err(format!(
                "the leads do not share namespace {namespace} with cluster {0}: an admin does that with weft cluster set {0} --share {1}",
                self.cluster,
                shares.join(",")
            ));
        }
        Ok(())
    }

    /// Notes a declaration as due, unless it was refused a moment ago.
    fn propose(&mut self, declaration: Declaration) -> Result<(), String> {
        if let Some((_, reason)) = self.refused.iter().find(|(it, _)| *it == declaration) {
            return Err(reason.clone());
        }
        self.due.push(declaration);
        Ok(())
    }
}

/// Keeps the Knowledge Base in step with the agent's declarations, for as long as its stream lasts.
pub(super) async fn keep(
    lead: &Lead,
    limits: Option<&Limits>,
    (cluster, session): (&Name, u64),
    mut newest: watch::Receiver<Inbox>,
    outbound: &Sender,
) -> Result<(), Status> {
    if newest.changed().await.is_err() {
        return Ok(());
    }
    let mut applied = lead.replica.watch();
    let mut parsed = ParsedGoals::default();
    let (mut refused, mut retry_at) = (Vec::new(), Instant::now());
    let mut sent = [const { None }; 5];
    loop {
        if Instant::now() >= retry_at {
            refused.clear();
            retry_at = Instant::now() + RETRY;
        }
        let inbox = newest.borrow_and_update().clone();
        if let Some(goals) = inbox.goals.filter(|goals| !parsed.is_of(goals)) {
            let work = lead.workers.work(move || parsed.updated(goals)).await;
            parsed = work.ok_or_else(|| {
                Status::internal("failed to parse the cluster's MeshApplications")
            })?;
        }
        applied.mark_unchanged();
        let now_ms = lead.log_now_ms();
        let observed = lead.observations();
        let (answers, due) = lead.replica.read(|base| {
            let shared = limits
                .map(|it| it.shared_with(base, cluster))
                .unwrap_or_default();
            let mut round = Round {
                base,
                cluster,
                shared: &shared,
                refused: &refused,
                due: Vec::new(),
            };
            let imports = (inbox.exports.as_ref()).and_then(|it| exports::imports(&round, it));
            let names = (inbox.exports.as_ref()).and_then(|it| names::granted(&round, it));
            let elected = (inbox.exports.as_ref()).and_then(|it| status::compare(&mut round, it));
            let addresses = inbox.exports.map(|it| {
                let mut addresses = exports::compare(&mut round, &it);
                ingress::compare(&mut round, &it, &mut addresses);
                if let Some(imports) = &imports {
                    let is_dropped = |service: &ServiceName| {
                        !imports.contains_key(service)
                            && control_state::query::exports::import(base, service, cluster)
                                .is_some()
                    };
                    exports::refuse_dropped(&mut addresses, &it, is_dropped);
                }
                addresses
            });
            let states = parsed.compare(&mut round, observed.evidence(None), now_ms);
            // The leads may have yet to learn the addresses that the cluster has published.
            let is_unreported = base
                .clusters()
                .get(cluster)
                .is_none_or(|it| it.first_epoch == 0);
            if base.recovery().is_relearning() || is_unreported {
                round.due.retain(|_| !is_unreported);
                return ([const { None }; 5], round.due);
            }
            (
                [
                    addresses.map(ToAgent::Addresses),
                    states.map(ToAgent::GoalStates),
                    imports.map(ToAgent::Imports),
                    names.map(ToAgent::Names),
                    elected.map(ToAgent::Elected),
                ],
                round.due,
            )
        });
        // Trials and grace periods end without a log entry.
        let is_settling = answers.iter().flatten().any(|it| {
            matches!(it, ToAgent::GoalStates(all) if all.values().any(|it| matches!(it.phase, GoalPhase::Progressing | GoalPhase::Stalled)))
        });
        for (answer, sent) in answers.into_iter().zip(&mut sent) {
            if let Some(answer) = answer.filter(|it| sent.as_ref() != Some(it)) {
                send(outbound, sent.insert(answer).clone()).await?;
            }
        }
        for batch in due.chunks(BATCH) {
            if let Some(limits) = limits {
                limits.log(cluster).await;
            }
            refused.extend(commit(lead, (cluster, session), batch).await);
            refused.drain(..refused.len().saturating_sub(2 * MAX_OBJECTS));
        }
        if due.is_empty() {
            tokio::select! {
                changed = newest.changed() => if changed.is_err() { return Ok(()) },
                _ = async { sleep(PACE).await; applied.changed().await } => {}
                () = sleep_until(retry_at) => {}
                () = sleep(POLL_INTERVAL), if is_settling => {}
            }
        }
    }
}

/// Proposes declarations; returns the refused ones with their reasons.
async fn commit(
    lead: &Lead,
    (cluster, session): (&Name, u64),
    batch: &[Declaration],
) -> Vec<(Declaration, String)> {
    let command = |declaration: &Declaration| {
        let command = Command::Declare {
            cluster: cluster.clone(),
            session,
            declaration: Box::new(declaration.clone()),
        };
        match lead
            .replica
            .read(|base| is_audited(base, cluster, declaration))
        {
            true => lead.sign(&format!("cluster:{cluster}"), command),
            false => command,
        }
    };
    match lead.propose(batch.iter().map(command).collect()).await {
        Ok(done) => {
            lead.replica.reach(done.index, PAUSE).await;
            let outcomes = batch.iter().zip(done.outcomes);
            outcomes
                .filter_map(|(it, outcome)| outcome.err().map(|why| (it.clone(), why.to_string())))
                .collect()
        }
        Err(error) => {
            tracing::debug!(%cluster, %error, "failed to commit the cluster's exported Services and MeshApplications; retrying");
            sleep(PAUSE).await;
            Vec::new()
        }
    }
}

/// Pods that come and go would push people's changes out of the audit log.
fn is_audited(base: &KnowledgeBase, cluster: &Name, declaration: &Declaration) -> bool {
    match declaration {
        Declaration::Clients(..)
        | Declaration::Ingress(..)
        | Declaration::Notices(_)
        | Declaration::Elected(_) => false,
        Declaration::Export(service, Some(export)) => {
            let known = base.declared().export(service, cluster);
            !known.is_some_and(|known| known.has_spec_of(export))
        }
        _ => true,
    }
}
