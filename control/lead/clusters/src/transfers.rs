//! The leader's calls to movers: it logs their statuses, and orders the final pass once the log says that the service has stopped.

use std::{collections::BTreeSet, time::Duration};

use control_api::call::{CHUNK, CallOperation, ExecQuery, Frame, Opening, PortForwardQuery};
use control_model::mover::{CONTROL_PORT, MoverStatus};
use control_state::{base::KnowledgeBase, command::Command, transfer::Stage};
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

/// The call to a transfer's mover, once that is ready.
fn opening(base: &KnowledgeBase, number: u64) -> Option<Opening> {
    let slot = base.transfers.get(&number)?.reporter();
    let (epoch, binding) = base.live(&slot).filter(|(_, it)| base.is_ready(it))?;
    let wish = match base.is_kubernetes(&binding.cluster) {
        // Its agent forwards to a pod's own address, and NetworkPolicies may forbid that.
        true => CallOperation::Exec(ExecQuery {
            command: ["nc", "127.0.0.1", &CONTROL_PORT.to_string()]
                .map(String::from)
                .into(),
            ..ExecQuery::default()
        }),
        false => CallOperation::PortForward(PortForwardQuery { port: CONTROL_PORT }),
    };
    Some(Opening {
        cluster: binding.cluster.to_string(),
        instance: slot.at(epoch),
        wish,
    })
}

impl Clusters {
    /// Follows all transfers whenever this lead is the leader.
    pub fn follow_transfers(&self) {
        let this = self.clone();
        self.tasks
            .spawn(self.shutdown.clone().run_until_cancelled_owned(async move {
                let (mut calls, mut called) = (JoinSet::new(), BTreeSet::new());
                loop {
                    beat::sleep(POLL_INTERVAL).await;
                    while let Some(Ok(number)) = calls.try_join_next() {
                        called.remove(&number);
                    }
                    let open = this.lead.replica.read(|base| {
                        Vec::from_iter(
                            base.transfers
                                .keys()
                                .filter_map(|it| Some((*it, opening(base, *it)?))),
                        )
                    });
                    for (number, opening) in open
                        .into_iter()
                        .filter(|it| this.lead.leads() && called.insert(it.0))
                    {
                        let this = this.clone();
                        calls.spawn(async move {
                            this.follow(number, opening).await;
                            number
                        });
                    }
                }
            }));
    }

    /// Ends with the call, the transfer or the leadership.
    async fn follow(&self, transfer: u64, opening: Opening) -> Option<()> {
        let mut call = self
            .call(opening)
            .await
            .inspect_err(|error| tracing::debug!(transfer, ?error, "failed to call a mover"))
            .ok()?;
        let (mut applied, mut unread, mut is_ordered) =
            (self.lead.replica.watch(), Vec::new(), false);
        let (mut heard, mut logged) = (Instant::now(), None::<(MoverStatus, Instant)>);
        while self.lead.leads() && unread.len() < CHUNK {
            let stage = self
                .lead
                .replica
                .read(|base| base.transfers.get(&transfer).map(|it| it.stage))
                .filter(|it| *it < Stage::Committed)?;
            if stage == Stage::Finishing && !std::mem::replace(&mut is_ordered, true) {
                call.to.send(Frame::Input("\n".into())).await.ok()?;
            }
            tokio::select! {
                changed = applied.changed() => changed.ok()?,
                frame = timeout_at(heard + STATUS_TIMEOUT, call.from.message()) => match frame {
                    Ok(Ok(Some(Frame::Output(bytes)))) => unread.extend(bytes),
                    _ => break,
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
