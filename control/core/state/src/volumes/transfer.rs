//! Transfers: slots move with their volumes, or get them back from a backup.
//!
//! ```text
//!           caught up            instances gone             finished: the commit           receiver gone
//!  Copying ----------> Stopping ----------------> Finishing --------------------> Committed -------------> Done --(a day)--> forgotten
//!     '-------------------'---------------------------'--(any failure)--> RolledBack --(movers gone)--> forgotten
//! ```
//!
//! The movers are the services of a generated application, which gives them their addresses, link and peers. The
//! [activity](crate::query::slots::Activity) of the slots and the movers keeps the planner and users away from both.
//!
//! At most one copy can start. On hosts, the target's is staged, and the source's is locked before the final pass. The commit
//! gives the target's a new [identity](control_model::copy), and a rollback gives the source's record the number that opens its lock.

use std::{collections::BTreeMap, fmt, sync::Arc};

use control_model::{
    copy::CopyName,
    mover::{MOVERS_PREFIX, MovedVolume, MoverPhase, MoverStatus, RECEIVER, TransferLimits},
    name::{AppName, Atom, Name, ServiceName, Slot},
    secret::Value,
    text::shortened,
    volume::VolumeId,
};
use serde::{Deserialize, Serialize};

use super::{Volumes, record::VolumeRecord};
use crate::{
    log_time::log_times,
    meta::Meta,
    outcome::{Applied, Outcome},
    template::Template,
};

const MAX_MESSAGE_BYTES: usize = 1_000;
pub(crate) const SENDER: &str = "send";

impl Transfer {
    /// The mover at the target, which receives or restores.
    pub(crate) fn receiver(&self) -> Slot {
        self.movers.service(&name(RECEIVER.0)).slot(0)
    }

    /// The mover that the leader talks to.
    #[must_use]
    pub fn reporter(&self) -> Slot {
        if self.is_restore() {
            self.receiver()
        } else {
            self.movers.service(&name(SENDER)).slot(0)
        }
    }

    pub(crate) fn host_of(&self, mover: &ServiceName) -> &Host {
        if mover.service.as_str() == SENDER {
            &self.from
        } else {
            &self.to
        }
    }

    /// Each service that moves, after the name of its check.
    pub(crate) fn checks(&self) -> impl Iterator<Item = (Name, &ServiceName, &Arc<Template>)> {
        let services = BTreeMap::from_iter(self.slots.iter().map(|(slot, it)| (&slot.service, it)));
        services
            .into_iter()
            .enumerate()
            .map(|(at, (service, it))| (name(&format!("check-{at}")), service, it))
    }
}

/// A request by a user or by the planner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartTransfer {
    pub slot: Slot,
    /// `None` takes any cluster that can run it, its own first.
    pub cluster: Option<Name>,
    pub node: Option<Atom>,
    pub limits: TransferLimits,
    /// Restores this backup, or `latest`, instead of copying the present data.
    pub snapshot: Option<String>,
    /// Random; the movers authenticate each other by it.
    pub key: Value,
    /// The planner's estimate; `None` for a user's request.
    pub rationale: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    pub request: StartTransfer,
    pub movers: AppName,
    /// The slots that stop and start again, each with the template that the target has checked.
    pub slots: BTreeMap<Slot, Arc<Template>>,
    /// Never empty.
    pub volumes: Vec<MovedVolume>,
    pub from: Host,
    pub to: Host,
    pub stage: Stage,
    pub stage_since_ms: u64,
    /// The last status of the sender, or of the mover that restores.
    pub status: MoverStatus,
    pub heard_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    pub cluster: Name,
    /// Empty if Kubernetes chooses it.
    pub node: Atom,
}

impl From<&CopyName> for Host {
    fn from(copy: &CopyName) -> Self {
        Self {
            cluster: copy.cluster.clone(),
            node: copy.node.clone().unwrap_or_default(),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.node {
            "" => write!(f, "{}", self.cluster),
            node => write!(f, "{}/{node}", self.cluster),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    Copying,
    Stopping,
    Finishing,
    Committed,
    /// The old copies are still kept.
    Done,
    RolledBack,
}

impl Transfer {
    #[must_use]
    pub fn is_restore(&self) -> bool {
        self.request.snapshot.is_some()
    }

    #[must_use]
    pub fn moves(&self, volume: &VolumeId) -> bool {
        self.volumes.iter().any(|it| it.id == *volume)
    }
}

log_times! { Transfer: stage_since_ms, heard_ms; }

impl Volumes {
    pub(crate) fn report_transfer(
        &mut self,
        meta: &Meta,
        number: u64,
        status: &MoverStatus,
    ) -> Outcome {
        let Some(transfer) = self
            .transfers
            .get_mut(&number)
            .filter(|it| it.stage < Stage::Committed)
            .map(Arc::make_mut)
        else {
            return Ok(Applied::Unchanged);
        };
        transfer.heard_ms = meta.log_time_ms();
        transfer.status = match status.phase {
            MoverPhase::Finished if transfer.stage != Stage::Finishing => MoverStatus {
                phase: MoverPhase::Failed,
                message: "the final pass ran before the service had stopped".to_owned(),
            },
            phase => MoverStatus {
                phase,
                message: shortened(&status.message, MAX_MESSAGE_BYTES).into_owned(),
            },
        };
        Ok(Applied::Changed)
    }

    pub(crate) fn enter_stage(&mut self, meta: &Meta, number: u64, stage: Stage) {
        if let Some(transfer) = self.transfers.get_mut(&number).map(Arc::make_mut) {
            (transfer.stage, transfer.stage_since_ms) = (stage, meta.log_time_ms());
            self.marks.touch_cluster(&transfer.from.cluster);
        }
    }

    /// The transfer that the slot is in.
    #[must_use]
    pub fn transfer_of(&self, slot: &Slot) -> Option<(u64, &Transfer)> {
        let mut all = self.transfers.iter().map(|(number, it)| (*number, &**it));
        all.find(|(_, it)| it.stage <= Stage::Committed && it.slots.contains_key(slot))
    }

    /// The transfer whose movers an application holds.
    #[must_use]
    pub(crate) fn transfer_by(&self, app: &AppName) -> Option<(u64, &Transfer)> {
        let number = app
            .name
            .as_str()
            .strip_prefix(MOVERS_PREFIX)?
            .parse()
            .ok()?;
        Some((
            number,
            &**self.transfers.get(&number).filter(|it| it.movers == *app)?,
        ))
    }

    /// True for a copy that a transfer is bringing, or has brought for a slot that has yet to start.
    #[must_use]
    pub fn is_incoming(&self, slot: &Slot, record: &VolumeRecord) -> bool {
        let id = VolumeId::of(slot, &record.name);
        self.transfers.iter().any(|(number, it)| {
            let is_claim = it.to.node.is_empty() && it.stage < Stage::Committed && it.moves(&id);
            record.cluster == it.to.cluster && (is_claim || record.is_staging(*number))
        })
    }

    /// The transfers without their keys.
    pub(crate) fn public_transfers(&self) -> BTreeMap<u64, Arc<Transfer>> {
        let mut transfers = self.transfers.clone();
        transfers
            .values_mut()
            .for_each(|it| Arc::make_mut(it).request.key = Value::default());
        transfers
    }

    pub(crate) fn put_transfer(&mut self, number: u64, transfer: Transfer) {
        self.marks.touch_cluster(&transfer.from.cluster);
        self.marks.touch_cluster(&transfer.to.cluster);
        self.transfers.insert(number, Arc::new(transfer));
    }

    pub(crate) fn remove_transfer(&mut self, number: u64) {
        self.transfers.remove(&number);
    }

    pub(crate) fn take_transfers(&mut self) -> BTreeMap<u64, Arc<Transfer>> {
        self.marks.reindex();
        std::mem::take(&mut self.transfers)
    }
}

pub(crate) fn name(text: &str) -> Name {
    text.parse().expect("a word and a number are a label")
}
