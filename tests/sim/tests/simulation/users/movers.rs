//! The movers' passes, and the leads' calls to them. Any lead passes a status on, however stale its own state is.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    mover::{MoverPhase, MoverStatus, Role},
    name::InstanceId,
};
use control_state::{command::Command, volumes::Stage};

use super::mesh::Mesh;

/// The time for a pass, milliseconds.
const PASS: u64 = 600;
/// The interval at which a lead logs a status that has not changed, milliseconds.
const REPEAT: u64 = 2_000;

#[derive(Debug, Default)]
pub(super) struct Movers {
    next: u64,
    reported: BTreeMap<InstanceId, (MoverPhase, u64)>,
    pub(super) committed: BTreeSet<u64>,
}

impl Mesh {
    pub(super) fn step_movers(&mut self) {
        if self.now < self.movers.next {
            return;
        }
        self.movers.next = self.now + PASS;
        let lead = &self.leads[self.random.within(0, self.leads.len() as u64) as usize];
        let stages = lead.read(|base| {
            BTreeMap::from_iter(
                base.volumes()
                    .transfers()
                    .iter()
                    .map(|(number, it)| (*number, it.stage)),
            )
        });
        let stages = stages.unwrap_or_default();
        self.movers.committed.extend(
            stages
                .iter()
                .filter(|it| *it.1 == Stage::Done)
                .map(|it| it.0),
        );
        let machines = self.agents.iter().flat_map(|it| it.machines());
        let all = Vec::from_iter(machines.flat_map(|machine| {
            machine
                .plant
                .movers()
                .into_iter()
                .map(move |it| (machine, it))
        }));
        for (machine, (id, mover, _)) in all.iter().filter(|(_, it)| it.1.role != Role::Receive) {
            let receiver = all.iter().find(|(target, (_, it, _))| {
                it.role == Role::Receive
                    && it.transfer == mover.transfer
                    && (target.id == machine.id || !self.network.is_cut(machine.id, target.id))
            });
            let is_reached = !self.faults.has_struck(machine.id);
            let is_final = is_reached && stages.get(&mover.transfer) == Some(&Stage::Finishing);
            let status = machine
                .plant
                .advance_mover(id, receiver.map(|(_, it)| &it.2), is_final);
            let mut status = status.unwrap_or_default();
            if self.random.chance(10) {
                status = MoverStatus {
                    phase: MoverPhase::Failed,
                    message: "the target's disk is full".to_owned(),
                };
            }
            let last = self.movers.reported.get(id);
            if is_reached
                && last.is_none_or(|(phase, at)| *phase != status.phase || self.now >= at + REPEAT)
            {
                self.movers
                    .reported
                    .insert(id.clone(), (status.phase, self.now));
                lead.propose(Command::ReportTransfer {
                    transfer: mover.transfer,
                    status,
                });
            }
        }
    }
}
