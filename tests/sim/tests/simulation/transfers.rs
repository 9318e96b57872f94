//! The profile `transfers`: its movers, and the invariant that every process finds all writes that its volume has ever had.
//! A second copy that runs, or a partial one, lacks some.
//!
//! The calls from the leads to the movers are modelled: any lead passes a status on, however stale its own state is.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use axum::http::Method;
use control_model::{
    mover::{MoverPhase, MoverStatus, Role},
    volume::VolumeId,
};
use control_state::{command::Command, transfer::Stage};
use tokio::time::sleep;

use crate::{
    agent::AgentHost,
    clients::{Caller, request, wishing},
    host::LeadHost,
    network::Network,
    random::Random,
};

/// Interval of writes and passes, milliseconds.
pub(crate) const INTERVAL: u64 = 200;

#[derive(Debug, Default)]
pub(crate) struct Transfers {
    acknowledged: BTreeMap<VolumeId, u64>,
    pub(crate) committed: BTreeSet<u64>,
}

impl Transfers {
    pub(crate) fn step(
        &mut self,
        agents: &[AgentHost],
        lead: &LeadHost,
        network: &Network,
        random: &mut Random,
    ) -> Result<(), String> {
        let machines = || agents.iter().flat_map(AgentHost::machines);
        for machine in machines() {
            for (volume, found) in machine.plant.write() {
                let all = self
                    .acknowledged
                    .insert(volume.clone(), found + 1)
                    .unwrap_or(0);
                if found != all {
                    return Err(format!(
                        "host {} runs on a copy of {volume:?} with {found} of {all} writes",
                        machine.id
                    ));
                }
            }
        }
        let known = lead.read(|base| base.transfers.clone()).unwrap_or_default();
        self.committed.extend(
            known
                .iter()
                .filter(|it| it.1.stage == Stage::Done)
                .map(|it| it.0),
        );
        let movers = machines().flat_map(|machine| {
            machine
                .plant
                .movers()
                .into_iter()
                .map(move |it| (machine, it))
        });
        let (receivers, senders): (Vec<_>, Vec<_>) =
            movers.partition(|it| it.1.role == Role::Receive);
        for (source, sender) in senders {
            let (writes, is_locked) = source.plant.read(&sender);
            let receiver = receivers.iter().find(|(target, it)| {
                it.transfer == sender.transfer && !network.is_cut(source.id, target.id)
            });
            let Some((target, receiver)) = receiver.filter(|_| random.chance(150)) else {
                continue;
            };
            target.plant.stage(receiver, writes);
            let phase = match known.get(&sender.transfer).map(|it| it.stage) {
                // The target's disk is full.
                _ if random.chance(20) => MoverPhase::Failed,
                Some(Stage::Finishing) if is_locked => MoverPhase::Finished,
                _ => MoverPhase::CaughtUp,
            };
            if source.is_on() {
                lead.propose(Command::ReportTransfer {
                    transfer: sender.transfer,
                    status: MoverStatus {
                        phase,
                        message: String::new(),
                    },
                });
            }
        }
        Ok(())
    }
}

/// Moves slots with volumes until `end`, and cancels some of the moves.
pub(crate) async fn user(mut caller: Caller, end: u64) {
    while caller.wire.clock.now() < end {
        sleep(Duration::from_millis(caller.random.within(200, 3_000))).await;
        let (service, to) = (
            *caller.random.pick(&["ledger", "quorum"]),
            caller.random.pick(&["", "cluster0", "cluster1"]),
        );
        let wish = match caller.random.chance(100) {
            true => request(
                Method::DELETE,
                &format!("/v1/migrations/default/shop/{service}/0"),
                String::new(),
            ),
            false => wishing(
                "/v1/migrations",
                format!(r#"{{"slot":"default/shop/{service}#0","to":"{to}"}}"#),
            ),
        };
        caller.ask("user: move data", wish).await;
    }
}
