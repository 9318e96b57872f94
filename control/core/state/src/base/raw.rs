//! Write access to the parts' fields, for tests that need a state which no command leads to.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use control_model::name::{AppName, InstanceId, Name, ServiceName, Slot};

use super::KnowledgeBase;
use crate::{
    access::{Secrets, Security},
    applications::{AppState, MoveRecord, Service},
    bindings::{SlotBindings, migration::Migration},
    clusters::Cluster,
    declared::Declared,
    meta::Mesh,
    volumes::VolumeRecord,
};

/// The fields that tests change. The index does not follow such changes.
pub struct Raw<'a> {
    pub mesh: &'a mut Option<Mesh>,
    pub index: &'a mut u64,
    pub log_time_ms: &'a mut u64,
    pub next_epoch: &'a mut u64,
    pub level: &'a mut u32,
    pub clusters: &'a mut BTreeMap<Name, Cluster>,
    pub applications: &'a mut BTreeMap<AppName, Arc<AppState>>,
    pub services: &'a mut BTreeMap<ServiceName, Arc<Service>>,
    pub slots: &'a mut BTreeMap<Slot, SlotBindings>,
    pub migrations: &'a mut BTreeMap<Slot, Migration>,
    pub owed_stops: &'a mut BTreeMap<Name, BTreeSet<InstanceId>>,
    pub security: &'a mut Security,
    pub secrets: &'a mut Secrets,
    pub declared: &'a mut Declared,
    pub volumes: &'a mut BTreeMap<Slot, Vec<VolumeRecord>>,
    pub history: &'a mut BTreeMap<AppName, Arc<VecDeque<MoveRecord>>>,
}

impl KnowledgeBase {
    pub fn raw(&mut self) -> Raw<'_> {
        let (mesh, [index, log_time_ms, next_epoch], level) = self.meta.raw();
        let (slots, migrations, _, owed_stops) = self.bindings.raw();
        let (applications, services, .., history) = self.applications.raw();
        let (security, secrets, ..) = self.access.raw();
        Raw {
            mesh,
            index,
            log_time_ms,
            next_epoch,
            level,
            clusters: self.clusters.raw().0,
            applications,
            services,
            slots,
            migrations,
            owed_stops,
            security,
            secrets,
            declared: self.declared.raw().0,
            volumes: self.volumes.raw().0,
            history,
        }
    }
}
