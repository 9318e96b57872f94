//! The serialised form of the Knowledge Base, as snapshots and backups of all releases have it.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use control_model::{
    facts::stated::StatedFacts,
    goal::fleet::Values,
    name::{AppName, InstanceId, Name, ServiceName, Slot},
    paths::{ClusterPairs, ClusterPaths},
    volume::VolumeId,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{KnowledgeBase, index::Index};
use crate::{
    access::{Access, Grants, Publishers, Quota, Secrets, Security},
    applications::{AppState, Applications, MoveRecord, Project, PushedImage, Service, Update},
    bindings::{Bindings, PlannedMove, SlotBindings, migration::Migration},
    clusters::{Anchors, Cluster, Clusters},
    declared::{Declarations, Declared},
    fleets::{FleetState, Fleets},
    idempotency::Memory,
    meta::{Mesh, Meta},
    numbers::Numbers,
    recovery::{IncarnationBackoff, Recovery, RecoveryState},
    volumes::{Transfer, VolumeRecord, Volumes},
};

/// The fields of all parts, under their stored names and in their stored order.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename = "KnowledgeBase")]
pub(super) struct Stored<'a> {
    pub(super) mesh: Option<Cow<'a, Mesh>>,
    pub(super) index: u64,
    pub(super) tables_index: u64,
    pub(super) log_time_ms: u64,
    pub(super) next_epoch: u64,
    pub(super) clusters: Cow<'a, BTreeMap<Name, Cluster>>,
    pub(super) applications: Cow<'a, BTreeMap<AppName, Arc<AppState>>>,
    pub(super) services: Cow<'a, BTreeMap<ServiceName, Arc<Service>>>,
    pub(super) slots: Cow<'a, BTreeMap<Slot, SlotBindings>>,
    pub(super) migrations: Cow<'a, BTreeMap<Slot, Migration>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) moves: Cow<'a, BTreeMap<Slot, PlannedMove>>,
    pub(super) owed_stops: Cow<'a, BTreeMap<Name, BTreeSet<InstanceId>>>,
    pub(super) numbers: Cow<'a, Numbers>,
    #[serde(default)]
    pub(super) level: u32,
    #[serde(default)]
    pub(super) adopt_until_ms: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) incarnation_backoffs: Cow<'a, BTreeMap<Name, IncarnationBackoff>>,
    #[serde(default, skip_serializing_if = "RecoveryState::is_default")]
    pub(super) recovery: Cow<'a, RecoveryState>,
    #[serde(default)]
    pub(super) memory: Cow<'a, Memory>,
    #[serde(default)]
    pub(super) security: Cow<'a, Security>,
    #[serde(default)]
    pub(super) quotas: Cow<'a, BTreeMap<Name, Quota>>,
    #[serde(default, skip_serializing_if = "Publishers::is_default")]
    pub(super) publishers: Cow<'a, Publishers>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) privileged: Cow<'a, BTreeSet<Name>>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) restricted: Cow<'a, BTreeSet<Name>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) stated: Cow<'a, BTreeMap<Name, StatedFacts>>,
    #[serde(default, skip_serializing_if = "Secrets::is_empty")]
    pub(super) secrets: Cow<'a, Secrets>,
    #[serde(default, skip_serializing_if = "Declared::is_empty")]
    pub(super) declared: Cow<'a, Declared>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) claims: Cow<'a, BTreeMap<AppName, BTreeMap<Name, VolumeId>>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) projects: Cow<'a, BTreeMap<AppName, Project>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) folders: Cow<'a, BTreeMap<AppName, String>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) pushed: Cow<'a, BTreeMap<Name, BTreeMap<String, PushedImage>>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) volumes: Cow<'a, BTreeMap<Slot, Vec<VolumeRecord>>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) transfers: Cow<'a, BTreeMap<u64, Arc<Transfer>>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) updates: Cow<'a, BTreeMap<ServiceName, Update>>,
    #[serde(default, skip_serializing_if = "ClusterPaths::is_empty")]
    pub(super) paths: Cow<'a, Arc<ClusterPaths>>,
    #[serde(default, skip_serializing_if = "ClusterPairs::is_empty")]
    pub(super) recent_paths: Cow<'a, ClusterPairs<u64>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) history: Cow<'a, BTreeMap<AppName, Arc<VecDeque<MoveRecord>>>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) anchors: Option<Arc<Anchors>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) fleets: Cow<'a, BTreeMap<AppName, Arc<FleetState>>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) site_values: Cow<'a, BTreeMap<Name, Arc<Values>>>,
    #[serde(default, skip_serializing_if = "Grants::is_empty")]
    pub(super) grants: Cow<'a, Grants>,
}

impl<'a> Stored<'a> {
    pub(super) fn of(kb: &'a KnowledgeBase) -> Self {
        Self {
            mesh: kb.meta.mesh().map(Cow::Borrowed),
            index: kb.meta.index(),
            tables_index: kb.meta.tables_index(),
            log_time_ms: kb.meta.log_time_ms(),
            next_epoch: kb.meta.next_epoch(),
            clusters: Cow::Borrowed(&**kb.clusters.clusters()),
            applications: Cow::Borrowed(kb.applications.applications()),
            services: Cow::Borrowed(kb.applications.services()),
            slots: Cow::Borrowed(kb.bindings.slots()),
            migrations: Cow::Borrowed(&**kb.bindings.migrations()),
            moves: Cow::Borrowed(kb.bindings.moves()),
            owed_stops: Cow::Borrowed(kb.bindings.owed_stops()),
            numbers: Cow::Borrowed(&kb.numbers),
            level: kb.meta.level(),
            adopt_until_ms: kb.meta.adopt_until_ms(),
            incarnation_backoffs: Cow::Borrowed(kb.recovery.incarnation_backoffs()),
            recovery: Cow::Borrowed(kb.recovery.state()),
            memory: Cow::Borrowed(&kb.memory),
            security: Cow::Borrowed(kb.access.security()),
            quotas: Cow::Borrowed(kb.access.quotas()),
            publishers: Cow::Borrowed(kb.access.publishers()),
            privileged: Cow::Borrowed(kb.access.privileged()),
            restricted: Cow::Borrowed(kb.access.restricted()),
            stated: Cow::Borrowed(kb.clusters.stated()),
            secrets: Cow::Borrowed(kb.access.secrets()),
            declared: Cow::Borrowed(kb.declared.declared()),
            claims: Cow::Borrowed(kb.volumes.claims()),
            projects: Cow::Borrowed(kb.applications.projects()),
            folders: Cow::Borrowed(kb.applications.folders()),
            pushed: Cow::Borrowed(kb.applications.pushed()),
            volumes: Cow::Borrowed(kb.volumes.volumes()),
            transfers: Cow::Borrowed(kb.volumes.transfers()),
            updates: Cow::Borrowed(kb.applications.updates()),
            paths: Cow::Borrowed(kb.clusters.paths()),
            recent_paths: Cow::Borrowed(kb.clusters.recent_paths()),
            history: Cow::Borrowed(kb.applications.history()),
            anchors: kb.clusters.anchors().clone(),
            fleets: Cow::Borrowed(kb.fleets.fleets()),
            site_values: Cow::Borrowed(kb.fleets.site_values()),
            grants: Cow::Borrowed(kb.access.grants()),
        }
    }
}

impl From<Stored<'_>> for KnowledgeBase {
    fn from(it: Stored<'_>) -> Self {
        let counters = [
            it.index,
            it.tables_index,
            it.log_time_ms,
            it.next_epoch,
            it.adopt_until_ms,
        ];
        Self {
            meta: Meta::from_stored((it.mesh.map(Cow::into_owned), counters, it.level)),
            bindings: Bindings::from_stored(
                it.slots.into_owned(),
                it.migrations.into_owned().into(),
                it.moves.into_owned(),
                it.owed_stops.into_owned(),
            ),
            applications: Applications::from_stored(
                it.applications.into_owned(),
                it.services.into_owned(),
                it.updates.into_owned(),
                it.projects.into_owned(),
                it.folders.into_owned(),
                it.pushed.into_owned(),
                it.history.into_owned(),
            ),
            clusters: Clusters::from_stored(
                it.clusters.into_owned().into(),
                it.stated.into_owned(),
                it.paths.into_owned(),
                it.recent_paths.into_owned(),
                it.anchors,
            ),
            volumes: Volumes::from_stored(
                it.volumes.into_owned(),
                it.claims.into_owned(),
                it.transfers.into_owned(),
            ),
            access: Access::from_stored(
                it.security.into_owned(),
                it.secrets.into_owned(),
                it.quotas.into_owned(),
                it.publishers.into_owned(),
                it.privileged.into_owned(),
                it.restricted.into_owned(),
                it.grants.into_owned(),
            ),
            declared: Declarations::from_stored(it.declared.into_owned()),
            recovery: Recovery::from_stored(
                it.recovery.into_owned(),
                it.incarnation_backoffs.into_owned(),
            ),
            fleets: Fleets::from_stored(it.fleets.into_owned(), it.site_values.into_owned()),
            numbers: it.numbers.into_owned(),
            memory: it.memory.into_owned(),
            lookup: Index::default(),
        }
    }
}

// `shared_codec` says why these are never inlined.
impl Serialize for KnowledgeBase {
    #[inline(never)]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Stored::of(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for KnowledgeBase {
    #[inline(never)]
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Stored::deserialize(deserializer).map(Self::from)
    }
}
