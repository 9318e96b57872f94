//! The part that holds the goals and their services. It reads the bindings.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use control_model::{
    goal::{self, Application, Backup},
    name::{AppName, Name, ServiceName, Slot},
};

pub use self::{
    history::{MOVES_KEPT, MoveCause, MoveRecord},
    projects::Project,
    scalings::{SCALINGS_KEPT, ScaleCause, ScaleReason, Scaling},
    service::{AppState, Completion, Preemption, RefusedBy, Service},
    uploads::PushedImage,
    versions::{
        CANARY_MS, CRASH_LOOP_MS, FailedUpdates, HISTORY, Update, Verdict, Version, Versions,
    },
};
pub(crate) use self::{
    numbering::{borrowed, template},
    restore::ServiceRecord,
};
use crate::{
    log_time::log_times,
    marks::{ObjectKey, Touch},
    meta::Meta,
    outcome::Refusal,
    part::part,
    template::Template,
};

mod history;
mod numbering;
mod projects;
mod refusals;
mod restore;
mod scalings;
mod service;
mod slots;
mod trials;
mod uploads;
mod versions;

part! {
    /// The goals, and the state of their services.
    pub struct Applications {
        applications: BTreeMap<AppName, Arc<AppState>>,
        services: BTreeMap<ServiceName, Arc<Service>>,
        /// The services whose current version has yet to prove itself.
        updates: BTreeMap<ServiceName, Update>,
        /// The Compose project of each application that has one, also of a deleted one that has left volumes.
        projects: BTreeMap<AppName, Project>,
        /// The user's folder from which each application was last imported, for as long as it or its volumes exist.
        folders: BTreeMap<AppName, String>,
        /// The images of `weft image push`, by namespace and short name.
        pushed: BTreeMap<Name, BTreeMap<String, PushedImage>>,
        /// The last [`MOVES_KEPT`] moves of each application, in the order in which they ended.
        history: BTreeMap<AppName, Arc<VecDeque<MoveRecord>>>,
    }
    deref applications: BTreeMap<AppName, Arc<AppState>>;
}

pub(crate) type Services = BTreeMap<ServiceName, Arc<Service>>;

log_times! { Applications: applications, services, pushed, history; }

impl Applications {
    #[must_use]
    pub fn service(&self, name: &ServiceName) -> Option<&Arc<Service>> {
        self.services.get(name)
    }

    /// True if the service's current version has yet to prove itself.
    #[must_use]
    pub fn is_on_trial(&self, name: &ServiceName) -> bool {
        self.updates.contains_key(name)
    }

    #[must_use]
    pub fn goal(&self, service: &ServiceName) -> Option<&goal::Service> {
        self.applications
            .get(&service.app())?
            .spec
            .services
            .get(&service.service)
    }

    /// Of the slots that share volumes, the first with a `backup` makes it for all.
    #[must_use]
    pub fn backup_owner(&self, slot: &Slot) -> Option<(Slot, &Backup)> {
        let slots = self.partners(slot).into_iter().chain([slot.clone()]);
        slots
            .filter_map(|it| Some((it.clone(), self.goal(&it.service)?.backup.as_deref()?)))
            .min_by(|a, b| a.0.cmp(&b.0))
    }

    pub(crate) fn makes_backups(&self, slot: &Slot) -> bool {
        self.goal(&slot.service)
            .is_some_and(|it| it.backup.is_some())
            && self.backup_owner(slot).is_some_and(|it| it.0 == *slot)
    }

    /// True if a goal has the slot.
    #[must_use]
    pub fn is_wanted(&self, slot: &Slot) -> bool {
        (self.goal(&slot.service)).is_some_and(|it| slot.instance < it.replicas)
    }

    /// All services of a service's application.
    pub(crate) fn siblings(&self, service: &ServiceName) -> impl Iterator<Item = ServiceName> {
        let state = self.applications.get(&service.app()).into_iter();
        state.flat_map(|it| services_of(it))
    }

    /// The `backends` of a service.
    pub fn members<'a>(
        &'a self,
        group: &ServiceName,
    ) -> impl Iterator<Item = ServiceName> + use<'a> {
        let (app, goal) = (group.app(), self.goal(group).into_iter());
        goal.flat_map(|it| &it.backends)
            .map(move |it| app.service(it))
    }

    /// The service of a slot that the specification has, in that generation.
    pub(crate) fn wanted(&self, slot: &Slot, generation: u64) -> Result<&Service, Refusal> {
        let app = slot.service.app();
        let state = self
            .applications
            .get(&app)
            .ok_or_else(|| Refusal::UnknownApplication(app.clone()))?;
        let unknown = || Refusal::UnknownService(slot.service.clone());
        let goal = state
            .spec
            .services
            .get(&slot.service.service)
            .ok_or_else(unknown)?;
        if slot.instance >= goal.replicas {
            return Err(Refusal::UnknownSlot {
                slot: slot.clone(),
                replicas: goal.replicas,
            });
        }
        if state.generation != generation {
            return Err(Refusal::StaleGeneration {
                application: app,
                current: state.generation,
                named: generation,
            });
        }
        let known = self.services.get(&slot.service);
        known.map(|known| &**known).ok_or_else(unknown)
    }

    /// The cluster of a service that belongs to a fleet's member.
    #[must_use]
    pub fn site_of(&self, service: &ServiceName) -> Option<&Name> {
        Some(&self.get(&service.app())?.spec.member.as_ref()?.cluster)
    }

    /// The services that have secrets, for [`unguarded_secrets`](crate::query::exposure::unguarded_secrets).
    #[must_use]
    pub fn secret_users(&self) -> Vec<(&ServiceName, &goal::Service)> {
        let goals = (self.services.keys()).filter_map(|it| Some((it, self.goal(it)?)));
        let has_any =
            |it: &goal::Service| it.backup.is_some() || it.runtime.secret_names().next().is_some();
        goals.filter(|it| has_any(it.1)).collect()
    }

    /// True if the slot, and all that share volumes with it, have `move: auto` and are neither pinned nor placed by hand.
    #[must_use]
    pub fn moves_data(&self, slot: &Slot) -> bool {
        let is_free = |slot: &Slot| {
            self.goal(&slot.service).is_some_and(|it| {
                it.moves_data && !it.pinned && !it.runtime.options().are_exclusive()
            }) && self
                .services
                .get(&slot.service)
                .is_some_and(|it| !it.by_hand.contains(&slot.instance))
        };
        is_free(slot) && self.transfer_members(slot).keys().all(is_free)
    }

    /// The slot and those that share volumes with it, except jobs that have completed.
    #[must_use]
    pub fn transfer_members(&self, slot: &Slot) -> BTreeMap<Slot, Arc<Template>> {
        let slots = self
            .partners(slot)
            .into_iter()
            .chain([slot.clone()])
            .filter(|it| self.completion(it).is_none());
        slots
            .filter_map(|it| Some((it.clone(), self.services.get(&it.service)?.template.clone())))
            .collect()
    }

    pub(crate) fn specs_of(&self, namespace: &Name) -> impl Iterator<Item = &Application> {
        let specs = self.applications.values().map(|it| &it.spec);
        specs.filter(move |it| it.name.namespace == *namespace)
    }

    /// The services of a namespace whose goals publish a port.
    #[must_use]
    pub fn publishing_services(&self, namespace: &Name) -> BTreeSet<ServiceName> {
        let services = self.specs_of(namespace).flat_map(|spec| {
            let publishing = spec.services.iter().filter(|it| !it.1.published.is_empty());
            publishing.map(|it| spec.name.service(it.0))
        });
        services.collect()
    }

    /// Puts a generation in force together with its services, and returns the one before.
    pub(crate) fn put_application(
        &mut self,
        meta: &Meta,
        state: AppState,
        services: Services,
        cause: ScaleCause,
    ) -> Option<Arc<AppState>> {
        let name = state.spec.name.clone();
        self.services.extend(services);
        // Before a new version begins its trial, to which the replicas of the same change belong.
        self.note_scaling(meta, &state.spec, cause.into());
        self.marks.touch_application(&name);
        self.marks.mark(ObjectKey::Application(name.clone()));
        self.applications.insert(name, Arc::new(state))
    }

    /// Removes the goal and its history. The caller ends its services.
    pub(crate) fn remove_application(&mut self, name: &AppName) -> Option<Arc<AppState>> {
        let state = self.applications.remove(name)?;
        self.history.remove(name);
        self.marks.touch_application(name);
        self.marks.mark(ObjectKey::Application(name.clone()));
        Some(state)
    }

    /// Puts back the services that a refused command has changed.
    pub(crate) fn put_back_services(&mut self, services: Services) {
        for (name, service) in services {
            self.marks.reindex_service(&name, Touch::Bindings);
            self.services.insert(name, service);
        }
    }
}

pub(crate) fn services_of(state: &AppState) -> impl Iterator<Item = ServiceName> {
    let AppState { spec, .. } = state;
    spec.services.keys().map(|name| spec.name.service(name))
}
