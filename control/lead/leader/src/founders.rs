//! Keeps a lead that has lost its data from founding its group again, by the `--peer` options of its first start.
//!
//! It would vote as its old member, without the entries that it has acknowledged. A lead that starts late has no data either, so
//! the log records which founders have run.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use control_model::feature::Feature;
use control_raft::{Network, Pace, Timers, Wire};
use control_state::command::Command;
use futures::{StreamExt, stream::FuturesUnordered};

use crate::Lead;

pub(crate) const HAS_RUN: &str = "/raft/v1/has-run";
/// Enough for a TLS handshake and a request on a line with a round trip of two seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Lead {
    pub(crate) fn has_run(&self, lead: &str) -> bool {
        (self.replica).read(|base| base.access().security().founders.contains(lead))
    }
}

/// Records that this lead has run.
pub async fn announce(lead: Arc<Lead>) {
    while !lead.has_run(&lead.name) {
        if (lead.replica).read(|base| base.meta().supports(Feature::HistoryLosses)) {
            let name = lead.name.clone();
            let command = Command::NoteFounder { lead: name };
            if lead.propose(vec![command]).await.is_ok() {
                tracing::debug!("recorded that this lead has run");
                return;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// A peer that knows that lead `name` has run. In a new group none may answer yet.
pub async fn witness(
    name: &str,
    peers: &BTreeMap<String, SocketAddr>,
    wire: Arc<dyn Wire>,
) -> Option<String> {
    let network = &Network::new(wire, Pace::new(Timers::default()));
    let others = peers.iter().filter(|(peer, _)| *peer != name);
    let mut answers = FuturesUnordered::from_iter(others.map(|(peer, address)| async move {
        let answer = network.knock(peer, *address, HAS_RUN, &name, RESPONSE_TIMEOUT);
        answer.await.is_ok_and(|it: bool| it).then(|| peer.clone())
    }));
    while let Some(answer) = answers.next().await {
        if answer.is_some() {
            return answer;
        }
    }
    None
}
