//! Transfers: slots move with their volumes, or get them back from a backup.
//!
//! ```text
//!           caught up            instances gone             finished: the commit           receiver gone
//!  Copying ----------> Stopping ----------------> Finishing --------------------> Committed -------------> Done --(a day)--> forgotten
//!     '-------------------'---------------------------'--(any failure)--> RolledBack --(movers gone)--> forgotten
//! ```
//!
//! The movers are the services of a generated application, which gives them their addresses, link and peers. The
//! [activity](crate::activity) of the slots and the movers keeps the planner and users away from both.
//!
//! At most one copy can start. On hosts, the target's is staged, and the source's is locked before the final pass. The commit
//! gives the target's a new [identity](control_model::copy), and a rollback gives the source's record the number that opens its lock.

use std::{collections::BTreeMap, fmt, sync::Arc};

use control_model::{
    copy::CopyName,
    feature::Feature,
    host::{ClusterKind, HostFacts},
    mover::{MOVERS_PREFIX, MovedVolume, MoverStatus, TransferLimits},
    name::{AppName, Atom, Name, Slot},
    secret::Value,
    volume::VolumeId,
};
use serde::{Deserialize, Serialize};

use crate::{
    base::{KnowledgeBase, Template},
    volume::{VolumeRecord, VolumeState},
};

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

impl KnowledgeBase {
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

    /// True for the old copy of a volume that has moved. It is deleted after a day.
    #[must_use]
    pub fn is_moved(&self, record: &VolumeRecord) -> bool {
        let transfer = record.transfer.and_then(|it| self.transfers.get(&it));
        record.state == VolumeState::Abandoned
            && !record.is_aside()
            && transfer.is_some_and(|it| {
                matches!(it.stage, Stage::Committed | Stage::Done)
                    && !it.is_restore()
                    && self.is_on(record, &it.from)
            })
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

    /// An agent's own nodes share their volumes, and so do those of a Kubernetes cluster.
    pub(crate) fn is_on(&self, record: &VolumeRecord, host: &Host) -> bool {
        let is_shared = |node: &Atom| {
            self.is_kubernetes(&host.cluster)
                || node.is_empty()
                || self
                    .clusters
                    .get(&host.cluster)
                    .and_then(|it| it.nodes.get(node))
                    .is_some_and(|it| !it.is_worker())
        };
        record.cluster == host.cluster
            && (record.node == host.node || is_shared(&record.node) && is_shared(&host.node))
    }

    #[must_use]
    pub fn is_kubernetes(&self, cluster: &Name) -> bool {
        let Some(cluster) = self.clusters.get(cluster) else {
            return false;
        };
        let mut hosts = cluster.nodes.values().map(|it| &it.report.host);
        match self.supports(Feature::HostSettings) {
            true => {
                cluster.kind.or_else(|| hosts.find_map(HostFacts::kind))
                    == Some(ClusterKind::Kubernetes)
            }
            // That is also true of an agent before 0.2.0, and of a cluster without nodes.
            false => hosts.all(|it| it.managed_by.is_none()),
        }
    }

    /// The transfers without their keys.
    pub(crate) fn public_transfers(&self) -> BTreeMap<u64, Arc<Transfer>> {
        let mut transfers = self.transfers.clone();
        transfers
            .values_mut()
            .for_each(|it| Arc::make_mut(it).request.key = Value::default());
        transfers
    }
}
