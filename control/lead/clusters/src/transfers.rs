//! The leader's calls to movers: it logs their statuses, and orders the final pass once the log says that the service has stopped.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use control_api::{
    call::{CHUNK, CallOperation, ExecQuery, Frame, Opening, PortForwardQuery},
    http::Problem,
};
use control_model::mover::{CONTROL_PORT, MoverPhase, MoverStatus};
use control_state::{base::KnowledgeBase, command::Command, volumes::Stage};
use netmanager_api::beat;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use crate::Clusters;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A mover writes its status every second.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time between log entries with new progress, and with none.
const LOG_INTERVALS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];
/// A transfer fails after so many calls to a pod that has never sent a status.
const MAX_ATTEMPTS: u32 = 11;

/// The call to a transfer's mover, once that is ready. `attempt` counts from 0.
fn opening(base: &KnowledgeBase, number: u64, attempt: u32) -> Option<Opening> {
    let slot = base.volumes().transfers().get(&number)?.reporter();
    let (epoch, binding) = base
        .bindings()
        .live(&slot)
        .filter(|(_, it)| base.clusters().is_ready(it))?;
    let operation = match base.clusters().is_kubernetes(base.meta(), &binding.cluster) {
        // Its agent forwards to a pod's own address, and NetworkPolicies may forbid that.
        true => CallOperation::Exec(ExecQuery {
            command: match attempt % 2 {
                0 => ["weft", "mover-status"].map(String::from).into(),
                // The image of Weft 0.3 lacks that command.
                _ => ["nc", "127.0.0.1", &CONTROL_PORT.to_string()]
                    .map(String::from)
                    .into(),
            },
            ..ExecQuery::default()
        }),
        false => CallOperation::PortForward(PortForwardQuery { port: CONTROL_PORT }),
    };
    Some(Opening {
        cluster: binding.cluster.to_string(),
        instance: slot.at(epoch),
        operation,
    })
}

impl Clusters {
    /// Follows all transfers whenever this lead is the leader.
    pub fn follow_transfers(&self) {
        let this = self.clone();
        self.tasks
            .spawn(self.shutdown.clone().run_until_cancelled_owned(async move {
                let (mut calls, mut called) = (JoinSet::new(), BTreeSet::new());
                let mut attempts = BTreeMap::<u64, u32>::new();
                loop {
                    beat::sleep(POLL_INTERVAL).await;
                    while let Some(Ok(number)) = calls.try_join_next() {
                        called.remove(&number);
                        *attempts.entry(number).or_default() += 1;
                    }
                    let open = this.lead.replica.read(|base| {
                        attempts.retain(|it, _| base.volumes().transfers().contains_key(it));
                        Vec::from_iter(base.volumes().transfers().keys().filter_map(|number| {
                            let attempt = attempts.get(number).copied().unwrap_or(0);
                            Some((*number, attempt, opening(base, *number, attempt)?))
                        }))
                    });
                    for (number, attempt, opening) in open
                        .into_iter()
                        .filter(|it| this.lead.leads() && called.insert(it.0))
                    {
                        let this = this.clone();
                        calls.spawn(async move {
                            let is_last = attempt + 1 >= MAX_ATTEMPTS
                                && matches!(opening.operation, CallOperation::Exec(_));
                            if let Some(cause) =
                                this.follow(number, opening).await.filter(|_| is_last)
                            {
                                this.give_up(number, &cause).await;
                            }
                            number
                        });
                    }
                }
            }));
    }

    /// Fails a transfer whose mover was never heard.
    async fn give_up(&self, transfer: u64, cause: &str) {
        let is_unheard = self.lead.replica.read(|base| {
            base.volumes()
                .transfers()
                .get(&transfer)
                .is_some_and(|it| it.status == MoverStatus::default())
        });
        let status = MoverStatus {
            phase: MoverPhase::Failed,
            message: format!(
                "failed to run weft mover-status in the sender's pod: {}",
                cause.trim()
            ),
        };
        if is_unheard
            && let Err(error) = self
                .lead
                .propose(vec![Command::ReportTransfer { transfer, status }])
                .await
        {
            tracing::debug!(transfer, %error, "failed to log that a mover cannot be called");
        }
    }

    /// Ends with the call, the transfer or the leadership. Returns the cause if the call failed.
    async fn follow(&self, transfer: u64, opening: Opening) -> Option<String> {
        let mut call = match self.call(opening).await {
            Ok(call) => call,
            Err(refusal) => return Some(Problem::from(refusal).error),
        };
        let (mut applied, mut unread, mut is_ordered) =
            (self.lead.replica.watch(), Vec::new(), false);
        let (mut heard, mut logged) = (Instant::now(), None::<(MoverStatus, Instant)>);
        while self.lead.leads() && unread.len() < CHUNK {
            let stage = self
                .lead
                .replica
                .read(|base| base.volumes().transfers().get(&transfer).map(|it| it.stage))
                .filter(|it| *it < Stage::Committed)?;
            if stage == Stage::Finishing && !std::mem::replace(&mut is_ordered, true) {
                call.to.send(Frame::Input("\n".into())).await.ok()?;
            }
            tokio::select! {
                changed = applied.changed() => changed.ok()?,
                frame = timeout_at(heard + STATUS_TIMEOUT, call.from.message()) => match frame {
                    Ok(Ok(Some(Frame::Output(bytes)))) => unread.extend(bytes),
                    Ok(Ok(Some(Frame::Errors(text)))) => return Some(String::from_utf8_lossy(&text).into_owned()),
                    Ok(Ok(Some(Frame::Refused(problem)))) => return Some(problem.error),
                    _ => return Some("it sent no status".to_owned()),
                },
            }
            while let Some(end) = unread.iter().position(|it| *it == b'\n') {
                let status: MoverStatus =
                    serde_json::from_slice(unread.drain(..=end).as_slice()).ok()?;
                heard = Instant::now();
                if logged.as_ref().is_none_or(|(last, at)| {
                    last.phase != status.phase
                        || at.elapsed() >= LOG_INTERVALS[usize::from(*last == status)]
                }) {
                    logged = Some((status.clone(), heard));
                    self.lead
                        .propose(vec![Command::ReportTransfer { transfer, status }])
                        .await
                        .ok()?;
                }
            }
        }
        None
    }
}
