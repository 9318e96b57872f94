//! Records: an application's goal, addresses and volumes in one piece, of which a few clusters keep a sealed copy.
//!
//! The record with the higher stamp wins. A user's change stamps it with the time, and any other adds one. So the leads' own
//! work on an outdated goal never hides what a user has applied since.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    goal::{Application, Grant},
    image::ResolvedImage,
    name::{AppName, Name, ServiceName, Slot},
};
use serde::{Deserialize, Serialize};

use crate::{
    base::{
        AppState, Completion, KnowledgeBase, Mesh, REST_MS, ScaleCause, claims::Claims,
        numbers::Pool,
    },
    command::{Applied, Outcome, Refusal},
    index::ObjectKey,
    secret::Secret,
    volume::VolumeRecord,
};

/// The number of deleted applications whose stamps are kept.
const MAX_DELETED: usize = 1_000;
/// The number of clusters that get an application's record, and of its instances among which those are looked for.
const KEEPERS: usize = 3;
const SEARCHED: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRecord {
    pub name: AppName,
    /// Rises with every change, and is at least the log time of a user's last one.
    pub stamp: u64,
    /// `None` if it is deleted.
    state: Option<Arc<AppState>>,
    /// True if it is made of exported Services, which their clusters declare again.
    is_generated: bool,
    owner: Option<Name>,
    /// True if it has published ports, and its namespace may publish.
    publishes: bool,
    services: BTreeMap<Name, ServiceRecord>,
    claims: Claims,
    volumes: BTreeMap<Slot, Vec<VolumeRecord>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    secrets: BTreeMap<Name, Secret>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ServiceRecord {
    number6: u32,
    number4: Option<u32>,
    instance4: BTreeMap<u32, u32>,
    restarts: u64,
    image: Option<Arc<ResolvedImage>>,
    is_on_trial: bool,
    by_hand: BTreeSet<u32>,
    completed: BTreeMap<u32, Completion>,
}

impl AppRecord {
    /// JSON in an LZ4 block, which later versions read.
    #[must_use]
    pub fn pack(&self) -> Vec<u8> {
        let json = serde_json::to_vec(self).expect("a record is plain data");
        lz4_flex::compress_prepend_size(&json)
    }

    #[must_use]
    pub fn unpack(packed: &[u8]) -> Option<Self> {
        serde_json::from_slice(&lz4_flex::decompress_size_prepended(packed).ok()?).ok()
    }
}

/// The places and identities of a slot's data.
fn homes(records: &[VolumeRecord]) -> impl PartialEq {
    let homes = records.iter().filter(|it| it.is_home());
    let id = |it: &VolumeRecord| it.stamp.as_ref().map(|it| it.id);
    Vec::from_iter(homes.map(|it| (&it.name, &it.cluster, &it.node, id(it))))
}

impl KnowledgeBase {
    #[must_use]
    pub fn stamp(&self, app: &AppName) -> u64 {
        let known = self.recovery.stamps.get(app);
        known.copied().unwrap_or(self.recovery.oldest_stamp)
    }

    /// Notes a change of an application that no user has made. During a relearning, a cluster may still have the next stamp.
    pub(crate) fn revise(&mut self, app: &AppName) {
        if !self.is_relearning() && self.applications.contains_key(app) {
            self.set_stamp(app, self.stamp(app) + 1);
        }
    }

    pub(in crate::base) fn revise_all(&mut self) {
        for app in Vec::from_iter(self.applications.keys().cloned()) {
            self.revise(&app);
        }
    }

    pub(in crate::base) fn revise_if_moved(&mut self, slot: &Slot, before: &[VolumeRecord]) {
        if homes(before) != homes(self.volumes_of(slot)) {
            self.revise(&slot.service.app());
        }
    }

    /// Notes a user's change of an application, which no earlier record may undo. Such a user waits for no restore.
    pub(crate) fn note_edit(&mut self, app: &AppName) {
        self.recovery.set_awaits_restore(false);
        self.set_stamp(app, self.log_time_ms.max(self.stamp(app) + 1));
    }

    /// Notes a cluster's change of an application. During a relearning it only repeats what it has declared before.
    pub(crate) fn note_declaration(&mut self, app: &AppName, applied: &Applied) {
        if *applied != Applied::Unchanged && !self.is_relearning() {
            self.note_edit(app);
        }
    }

    fn set_stamp(&mut self, app: &AppName, stamp: u64) {
        if !self.supports(Feature::Relearning) {
            return;
        }
        let (recovery, applications) = (&mut self.recovery, &self.applications);
        recovery.stamps.insert(app.clone(), stamp);
        if recovery.stamps.len() > applications.len() + MAX_DELETED {
            let deleted = (recovery.stamps.iter()).filter(|it| !applications.contains_key(it.0));
            if let Some((stamp, app)) = deleted.map(|it| (*it.1, it.0.clone())).min() {
                recovery.stamps.remove(&app);
                recovery.oldest_stamp = recovery.oldest_stamp.max(stamp);
            }
        }
        self.lookup.touch_records(self.index);
    }

    /// The applications whose records a cluster is to keep.
    #[must_use]
    pub fn kept_by(&self, cluster: &Name) -> BTreeSet<AppName> {
        let index = self.index();
        let hosted = index.within(cluster).into_iter();
        let hosted = hosted.chain(self.declared.exported_by(cluster));
        let mut apps = BTreeSet::from_iter(hosted.map(ServiceName::app));
        apps.retain(|app| {
            let all = self.clusters_of(app).chain(self.declared.exporters(app));
            let mut keepers = BTreeSet::new();
            for it in all.take(SEARCHED) {
                if keepers.len() < KEEPERS {
                    keepers.insert(it);
                }
            }
            keepers.contains(cluster) && self.transfer_by(app).is_none()
        });
        apps
    }

    /// `None` for an application without a stamp of its own.
    #[must_use]
    pub fn record(&self, app: &AppName) -> Option<AppRecord> {
        (self.recovery.stamps.contains_key(app)).then(|| self.any_record(app))
    }

    fn any_record(&self, app: &AppName) -> AppRecord {
        let state = self.applications.get(app);
        let names = state.iter().flat_map(|it| it.spec.services.keys());
        let services = names.filter_map(|own| {
            let name = app.service(own);
            let service = self.services.get(&name)?;
            let record = ServiceRecord {
                number6: service.number6,
                number4: service.number4,
                instance4: service.instance4.clone(),
                restarts: service.restarts,
                image: service.versions.image.clone(),
                is_on_trial: self.updates.contains_key(&name),
                by_hand: service.by_hand.clone(),
                completed: service.completed.clone(),
            };
            Some((own.clone(), record))
        });
        let mut volumes = BTreeMap::<_, Vec<_>>::new();
        for (slot, record) in self.volumes_of_app(app) {
            (volumes.entry(slot.clone()).or_default()).push(record.clone());
        }
        AppRecord {
            name: app.clone(),
            stamp: self.stamp(app),
            state: state.cloned(),
            is_generated: self.declared.is_generated(app),
            owner: self.declared.owners.get(app).cloned(),
            publishes: self.publishes(app),
            services: services.collect(),
            claims: self.claims.get(app).cloned().unwrap_or_default(),
            volumes,
            secrets: self.revised_secrets(app),
        }
    }

    pub(in crate::base) fn publishes(&self, app: &AppName) -> bool {
        let mut services =
            (self.applications.get(app).into_iter()).flat_map(|it| it.spec.services.values());
        services.any(|it| !it.published.is_empty()) && self.may_publish(&app.namespace)
    }

    /// True for a service that has no instance on a node. It may have been applied before its record has come back.
    fn is_unplaced(&self, name: &ServiceName) -> bool {
        let mut bindings = self.slots.range(name.slots()).flat_map(|it| it.1.values());
        self.services.contains_key(name) && bindings.all(|it| it.node.is_empty())
    }

    /// A slot's volumes with the later starts on them that `theirs` have seen, if any. Those show a disk that has gone back too.
    fn with_later_starts(&self, slot: &Slot, theirs: &[VolumeRecord]) -> Option<Vec<VolumeRecord>> {
        let id = |it: &VolumeRecord| it.stamp.as_ref().map(|it| it.id);
        let mut records = self.volumes_of(slot).to_vec();
        for own in records.iter_mut().filter(|it| it.is_home()) {
            let same = theirs
                .iter()
                .find(|it| it.is_home() && it.name == own.name && id(it) == id(own));
            if let Some((same, stamp)) = same.zip(own.stamp.as_mut()) {
                own.confirmed = own.confirmed.max(same.confirmed);
                stamp.generation = stamp.generation.max(own.confirmed);
            }
        }
        (records != self.volumes_of(slot)).then_some(records)
    }

    /// True if a record is newer than the leads' own, or has the addresses and volumes of a goal that a user has applied again.
    #[must_use]
    pub fn would_learn(&self, record: &AppRecord) -> bool {
        let is_blind = |name: &Name| self.is_unplaced(&record.name.service(name));
        self.supports(Feature::Relearning)
            && (record.stamp > self.stamp(&record.name)
                || self.is_relearning()
                    && record.stamp < self.stamp(&record.name)
                    && (record.services.keys().any(is_blind)
                        || (record.volumes.iter())
                            .any(|it| self.with_later_starts(it.0, it.1).is_some())))
    }

    /// Takes a record that a cluster has handed back.
    pub(in crate::base) fn learn(&mut self, record: &AppRecord) -> Outcome {
        let app = &record.name;
        if !self.would_learn(record) {
            return Ok(Applied::Unchanged);
        }
        let is_newer = record.stamp > self.stamp(app);
        match &record.state {
            _ if !is_newer => self.take_numbers(record),
            Some(_) if record.is_generated => self.take_numbers(record),
            Some(state) => {
                self.check_restrictions(&state.spec)?;
                self.take_record(record, state.written())?;
                for (name, secret) in &record.secrets {
                    self.learn_secret(&app.namespace, name, secret, self.recovery.restored_stamp);
                }
                for (name, goal) in &state.spec.services {
                    // The autoscaler's number is no part of the goal.
                    if goal.autoscale.is_some() {
                        let _ = self.scale(&app.service(name), goal.replicas);
                    }
                }
                if record.publishes {
                    let _ = self.allow_publishing(&app.namespace);
                }
                self.declared.owners.remove(app);
                (self.declared.owners).extend(record.owner.clone().map(|it| (app.clone(), it)));
            }
            None if record.stamp <= self.recovery.restored_stamp => {}
            None if self.declared.is_generated(app) => {}
            None => _ = self.delete_application(app),
        }
        // Later, the leads may have started a slot on another copy, and the copies' own stamps decide.
        for (slot, records) in &record.volumes {
            let own = self.volumes_of(slot);
            let has_data = own.iter().any(|it| it.is_home() && it.is_used);
            if self.is_relearning() && homes(records) != homes(own) && (is_newer || !has_data) {
                self.doubt_records(slot, records.clone());
            } else if self.is_relearning()
                && let Some(records) = self.with_later_starts(slot, records)
            {
                self.doubt_records(slot, records);
            }
        }
        self.touch_application(app);
        self.set_stamp(app, record.stamp.max(self.stamp(app)));
        self.revise(app);
        Ok(Applied::Changed)
    }

    /// Gives each application of a backup its goal there, with the services and replicas that it has got since.
    pub(in crate::base) fn restore_goals(&mut self, backup: &Self) -> Result<(), Refusal> {
        for (app, state) in &backup.applications {
            // Its cluster would declare it again at once.
            let is_declared = self.declared.owners.contains_key(app)
                || [backup, &*self]
                    .iter()
                    .any(|it| it.declared.is_generated(app));
            if is_declared || backup.transfer_by(app).is_some() {
                self.take_numbers(&backup.any_record(app));
                continue;
            }
            let mut spec = state.written().clone();
            if let Some(present) = self.applications.get(app) {
                keep_additions(&mut spec, present.written());
            }
            if spec != *state.written() {
                spec.check().map_err(|it| Refusal::Invalid {
                    path: "backup".to_owned(),
                    problem: format!(
                        "its {app} does not fit the services and replicas that were added since ({}: {}): remove those, and restore again", it.path, it.problem
                    ),
                })?;
            }
            let names = state.spec.services.keys().map(|it| app.service(it));
            let deleted = Vec::from_iter(names.filter(|it| !self.services.contains_key(it)));
            self.take_record(&backup.any_record(app), &spec)?;
            for name in &deleted {
                if let Some((own, then)) =
                    self.services.get_mut(name).zip(backup.services.get(name))
                {
                    let own = Arc::make_mut(own);
                    (own.versions, own.scalings) = (then.versions.clone(), then.scalings.clone());
                }
            }
            if let Some(folder) = backup.folders.get(app) {
                self.folders.entry(app.clone()).or_insert(folder.clone());
            }
            if let Some(moves) = backup.history.get(app) {
                self.history.entry(app.clone()).or_insert(moves.clone());
            }
            self.note_edit(app);
        }
        Ok(())
    }

    fn take_record(&mut self, record: &AppRecord, spec: &Application) -> Result<(), Refusal> {
        let app = &record.name;
        self.take_numbers(record);
        let mut claims = self.claims.get(app).cloned().unwrap_or_default();
        claims.extend(record.claims.clone());
        self.put_claims(app, claims);
        if self.applications.get(app).map(|it| it.written()) != Some(spec) {
            self.respecify(spec, ScaleCause::Goal)?;
        }
        if let Some((own, theirs)) = self.applications.get_mut(app).zip(record.state.as_ref()) {
            let own = Arc::make_mut(own);
            own.generation = own.generation.max(theirs.generation);
            own.failed.clone_from(&theirs.failed);
        }
        for (name, theirs) in &record.services {
            let name = app.service(name);
            let Some(own) = self.services.get_mut(&name).map(Arc::make_mut) else {
                continue;
            };
            if theirs.restarts > own.restarts {
                own.restarted(theirs.restarts);
                (own.versions.image, own.completed) = Default::default();
            }
            if theirs.restarts == own.restarts {
                own.versions.image = own.versions.image.take().or(theirs.image.clone());
                own.completed.extend(theirs.completed.clone());
            }
            own.by_hand.extend(&theirs.by_hand);
            if !theirs.is_on_trial {
                self.updates.remove(&name);
            }
            self.age_uploads(&name, |_| true);
        }
        self.touch_application(app);
        self.mark(ObjectKey::Application(app.clone()));
        Ok(())
    }

    /// Renumbers the unplaced services that have got the numbers of `owner`. Its callers would reach those.
    fn free_numbers(&mut self, owner: &ServiceName, theirs: &ServiceRecord, until_ms: u64) {
        let own = self.services.get(owner).map(|it| (it.number6, it.number4));
        let is_taken = self.numbers.services6.holds(theirs.number6)
            || (theirs.number4).is_some_and(|it| self.numbers.services4.holds(it));
        if !is_taken || own == Some((theirs.number6, theirs.number4)) {
            return;
        }
        let holders = self.services.iter().filter(|(name, it)| {
            let has_number4 = it.number4.is_some() && it.number4 == theirs.number4;
            (it.number6 == theirs.number6 || has_number4)
                && *name != owner
                && self.is_unplaced(name)
        });
        let space4 = self.mesh.as_ref().and_then(Mesh::space4);
        let size4 = space4.map_or(0, |it| 1 << it.number_bits());
        for name in Vec::from_iter(holders.map(|it| it.0.clone())) {
            if let Some(holder) = self.services.get_mut(&name).map(Arc::make_mut) {
                let pools = &mut self.numbers;
                pools
                    .services6
                    .renew(&mut holder.number6, u32::MAX, until_ms);
                if let Some(number) = &mut holder.number4 {
                    pools.services4.renew(number, size4, until_ms);
                }
                for number in holder.instance4.values_mut() {
                    pools.instances4.renew(number, size4, until_ms);
                }
            }
        }
    }

    /// Reserves a record's numbers for its services. During a relearning they replace those that no node has seen.
    fn take_numbers(&mut self, record: &AppRecord) {
        let until_ms = self.log_time_ms + REST_MS;
        let is_newer = record.stamp > self.stamp(&record.name);
        for (name, theirs) in &record.services {
            let name = record.name.service(name);
            let replaces = self.is_relearning() && (is_newer || self.is_unplaced(&name));
            if replaces {
                self.free_numbers(&name, theirs, until_ms);
            }
            let mut own = self.services.get_mut(&name).map(Arc::make_mut);
            let take = |pool: &mut Pool, slot, own: Option<&mut u32>, number| match own {
                None => pool.reserve(number, (name.clone(), slot), until_ms),
                Some(own) if replaces => pool.exchange(own, number, until_ms),
                Some(_) => {}
            };
            let pools = &mut self.numbers;
            let number6 = own.as_mut().map(|it| &mut it.number6);
            take(&mut pools.services6, None, number6, theirs.number6);
            if let Some(number) = theirs.number4 {
                let number4 = own.as_mut().and_then(|it| it.number4.as_mut());
                take(&mut pools.services4, None, number4, number);
            }
            for (slot, number) in &theirs.instance4 {
                let number4 = own.as_mut().and_then(|it| it.instance4.get_mut(slot));
                take(&mut pools.instances4, Some(*slot), number4, *number);
            }
        }
    }
}

/// Adds the services and replicas of `present` that `spec` lacks, with the links and grants of those services.
fn keep_additions(spec: &mut Application, present: &Application) {
    let mut added = BTreeSet::new();
    for (name, goal) in &present.services {
        let own = spec.services.entry(name.clone()).or_insert_with(|| {
            added.insert(name.clone());
            goal.clone()
        });
        if own.autoscale.is_none() {
            own.replicas = own.replicas.max(goal.replicas);
        }
    }
    let links = present.links.iter().filter(|it| {
        added.contains(&it.from) || it.to.is_of(&spec.name) && added.contains(&it.to.service)
    });
    spec.links.extend(links.cloned().collect::<Vec<_>>());
    for grant in &present.grants {
        let mut services = added.clone();
        services.retain(|it| grant.services.is_empty() || grant.services.contains(it));
        if !services.is_empty() {
            let to = grant.to.clone();
            spec.grants.push(Grant { services, to });
        }
    }
}
