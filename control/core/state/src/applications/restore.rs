//! Takes services' numbers and progress from records and backups.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    image::ResolvedImage,
    name::{AppName, Name, ServiceName},
};
use serde::{Deserialize, Serialize};

use super::{
    Applications,
    service::{AppState, Completion},
};
use crate::{
    bindings::Bindings,
    marks::ObjectKey,
    meta::{Mesh, Meta, REST_MS},
    numbers::{Numbers, Pool},
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceRecord {
    pub(crate) number6: u32,
    pub(crate) number4: Option<u32>,
    pub(crate) instance4: BTreeMap<u32, u32>,
    pub(crate) restarts: u64,
    pub(crate) image: Option<Arc<ResolvedImage>>,
    pub(crate) is_on_trial: bool,
    pub(crate) by_hand: BTreeSet<u32>,
    pub(crate) completed: BTreeMap<u32, Completion>,
}

impl Applications {
    /// True for a service that has no instance on a node. It may have been applied before its record has come back.
    pub(crate) fn is_unplaced(&self, all_bindings: &Bindings, name: &ServiceName) -> bool {
        let mut bindings = all_bindings
            .range(name.slots())
            .flat_map(|it| it.1.values());
        self.services.contains_key(name) && bindings.all(|it| it.node.is_empty())
    }

    /// Takes the versions of the `deleted` services from a backup, and the application's folder and moves if it has none.
    pub(crate) fn restore_history(
        &mut self,
        backup: &Self,
        app: &AppName,
        deleted: &[ServiceName],
    ) {
        for name in deleted {
            if let Some((own, then)) = self.services.get_mut(name).zip(backup.services.get(name)) {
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
    }

    /// Takes the generation, restarts, images and completions of a record, where those are later.
    pub(crate) fn take_progress(
        &mut self,
        meta: &Meta,
        app: &AppName,
        state: Option<&AppState>,
        services: &BTreeMap<Name, ServiceRecord>,
    ) {
        if let Some((own, theirs)) = self.applications.get_mut(app).zip(state) {
            let own = Arc::make_mut(own);
            own.generation = own.generation.max(theirs.generation);
            own.failed.clone_from(&theirs.failed);
        }
        for (name, theirs) in services {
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
            self.age_uploads(meta, &name, |_| true);
        }
        self.marks.touch_application(app);
        self.marks.mark(ObjectKey::Application(app.clone()));
    }

    /// Renumbers the unplaced services that have got the numbers of `owner`. Its callers would reach those.
    fn free_numbers(
        &mut self,
        meta: &Meta,
        numbers: &mut Numbers,
        bindings: &Bindings,
        owner: &ServiceName,
        theirs: &ServiceRecord,
        until_ms: u64,
    ) {
        let own = self.services.get(owner).map(|it| (it.number6, it.number4));
        let is_taken = numbers.services6.holds(theirs.number6)
            || (theirs.number4).is_some_and(|it| numbers.services4.holds(it));
        if !is_taken || own == Some((theirs.number6, theirs.number4)) {
            return;
        }
        let holders = self.services.iter().filter(|(name, it)| {
            let has_number4 = it.number4.is_some() && it.number4 == theirs.number4;
            (it.number6 == theirs.number6 || has_number4)
                && *name != owner
                && self.is_unplaced(bindings, name)
        });
        let space4 = meta.mesh().and_then(Mesh::space4);
        let size4 = space4.map_or(0, |it| 1 << it.number_bits());
        for name in Vec::from_iter(holders.map(|it| it.0.clone())) {
            self.marks.reindex_application(&name.app());
            if let Some(holder) = self.services.get_mut(&name).map(Arc::make_mut) {
                let pools = &mut *numbers;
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

    /// Reserves the numbers of a record for a service that does not exist. One that does gets them if it `replaces` its own.
    pub(crate) fn take_service_numbers(
        &mut self,
        meta: &Meta,
        numbers: &mut Numbers,
        bindings: &Bindings,
        name: &ServiceName,
        theirs: &ServiceRecord,
        replaces: bool,
    ) {
        let until_ms = meta.log_time_ms() + REST_MS;
        self.marks.reindex_application(&name.app());
        if replaces {
            self.free_numbers(meta, numbers, bindings, name, theirs, until_ms);
        }
        let mut own = self.services.get_mut(name).map(Arc::make_mut);
        let take = |pool: &mut Pool, slot, own: Option<&mut u32>, number| match own {
            None => pool.reserve(number, (name.clone(), slot), until_ms),
            Some(own) if replaces => pool.exchange(own, number, until_ms),
            Some(_) => {}
        };
        let pools = &mut *numbers;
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

    pub(crate) fn close_all_gaps(&mut self) {
        for service in self.services.values_mut().filter(|it| !it.gaps.is_empty()) {
            let service = Arc::make_mut(service);
            (service.gaps, service.gap_clusters) = Default::default();
        }
        self.marks.reindex();
    }

    pub(crate) fn clear_unsupported_history(&mut self, meta: &Meta) {
        if !meta.supports(Feature::MoveHistory) {
            self.history.clear();
        }
        if !meta.supports(Feature::ScaleHistory) {
            for service in self
                .services
                .values_mut()
                .filter(|it| it.scalings.is_some())
            {
                Arc::make_mut(service).scalings = None;
            }
        }
    }

    /// Gives a backup's services what has happened to the `present` ones.
    pub(crate) fn merge_present_services(&mut self, present: &Self) {
        self.updates.clear();
        // The moves since the backup did happen.
        for (app, moves) in &present.history {
            if self.applications.contains_key(app) {
                self.history.insert(app.clone(), moves.clone());
            }
        }
        // A restored goal without a project knows its claims by their earlier names.
        for (app, project) in &present.projects {
            if !self.applications.contains_key(app) {
                self.projects.insert(app.clone(), project.clone());
            }
        }
        for (name, service) in &mut self.services {
            let known = present.services.get(name);
            let refused_by = known.map(|service| service.refused_by.clone());
            let restarts = known.map_or(0, |service| service.restarts);
            let service = Arc::make_mut(service);
            service.refused_by = refused_by.unwrap_or_default();
            service.preempted = known.map(|it| it.preempted.clone()).unwrap_or_default();
            if let Some(known) = known {
                service.scalings.clone_from(&known.scalings);
            }
            // Restarts since the backup are not repeated.
            if restarts > service.restarts {
                service.versions.image = None;
            }
            service.restarted(restarts.max(service.restarts));
            // The instances that run this version have the present's digest.
            if let Some(image) = known.and_then(|it| it.pinned_image(&service.template)) {
                service.versions.image = Some(image.clone());
            }
            // Nor are jobs.
            if let Some(known) = known.filter(|it| it.template == service.template) {
                service.completed.extend(known.completed.clone());
            }
        }
        self.marks.reindex();
    }

    pub(crate) fn restore_pushed(&mut self, backup: &Self) {
        for (namespace, images) in backup.pushed.clone() {
            self.pushed.entry(namespace).or_default().extend(images);
        }
        self.marks.reindex();
    }
}
