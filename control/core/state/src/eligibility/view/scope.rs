//! Views of a part of the mesh, and the grounds that reproduce them.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
};

use control_model::{
    name::{AppName, Name, Slot},
    placement::{Grounds, Load, SMALL_MESH, Scope, Site},
};

use super::View;
use crate::{eligibility::distances::MAX_DENSE, query::data};

impl View<'_> {
    /// True if the mesh has too many clusters to search them all for each application.
    pub fn is_large(&self) -> bool {
        self.is.round_trips.is_some() || self.is.grounds.clusters.len() > SMALL_MESH
    }

    /// True if a named partition excludes the cluster from this search.
    #[must_use]
    pub fn is_outside_partition(&self, cluster: &Name) -> bool {
        self.outside.contains(cluster)
    }

    /// A view with this one's trials, among the clusters of `scope` alone.
    pub fn within(&self, scope: &Scope) -> Self {
        let mut grounds = Grounds {
            paths: self.is.grounds.paths.clone(),
            loss: self.is.grounds.loss.clone(),
            ..Grounds::default()
        };
        self.copy_sites(scope, &mut grounds);
        Self {
            grounds: Arc::new(grounds),
            outside: Rc::new(scope.outside.clone()),
            distances: Rc::default(),
            ..self.clone()
        }
    }

    /// Takes over the trials of a view that [`View::within`] made of this one.
    pub fn adopt(&mut self, narrow: Self) {
        *self = Self {
            grounds: self.grounds.clone(),
            outside: self.outside.clone(),
            distances: self.distances.clone(),
            ..narrow
        };
    }

    /// Narrows a view [by](View::by) stored grounds to the clusters among which `app` was placed.
    #[must_use]
    pub fn as_decided(&self, app: &AppName) -> Self {
        let scope = self.is.grounds.partitions.get(app);
        scope.map_or_else(|| self.clone(), |scope| self.within(scope))
    }

    /// A view in which only `cluster` takes the slot, and has just the room for it, as after a rescue.
    pub fn with_room_for(&self, slot: &Slot, cluster: &Name) -> Self {
        let mut outside = self.required_clusters(&slot.service.app());
        outside.remove(cluster);
        let clusters = outside.iter().chain([cluster]).cloned().collect();
        let mut view = self.within(&Scope { clusters, outside });
        let needs = self.load(slot);
        if let Some(site) = Arc::make_mut(&mut view.grounds).clusters.get_mut(cluster) {
            site.freest = site.freest.or_more(needs);
            site.hosts.iter_mut().for_each(|group| group.room = None);
            view.booked
                .insert(cluster.clone(), site.bookable().minus(needs));
        }
        view
    }

    /// True if it knows a cluster in which an instance can wait as a pending pod.
    pub fn has_scheduler(&self) -> bool {
        self.grounds.clusters.values().any(|it| it.has_scheduler)
    }

    /// Gives unlimited room to the clusters in which an instance can wait as a pending pod.
    #[must_use]
    pub fn with_pending_pods(mut self) -> Self {
        if self.has_scheduler() {
            let sites = Arc::make_mut(&mut self.grounds).clusters.values_mut();
            sites.for_each(Site::take_pending_pods);
        }
        self
    }

    /// The capacity of a cluster that nothing has reserved, including trials.
    pub fn free(&self, cluster: &Name) -> Load {
        let capacity = self.site(cluster).map(Site::bookable);
        capacity.unwrap_or_default().minus(self.booked(cluster))
    }

    /// The clusters that every search for an application must know: those of its slots, its data and its partners.
    pub fn required_clusters(&self, app: &AppName) -> BTreeSet<Name> {
        let Some(state) = self.kb.applications.get(app) else {
            return BTreeSet::new();
        };
        let mut required: BTreeSet<&Name> = BTreeSet::new();
        for service in state.spec.services.keys().map(|name| app.service(name)) {
            required.extend(self.clusters_of(&service));
            let slots = self.kb.bindings.range(service.slots());
            required.extend(slots.flat_map(|(_, all)| all.values().map(|it| &it.cluster)));
            required.extend(data::data_of(self.kb, &service.slot(0)).map(|it| &it.cluster));
            let volumes = self.kb.volumes.range(service.slots());
            required.extend(volumes.flat_map(|(_, all)| all.iter().map(|it| &it.cluster)));
            required.extend(self.users(&service).clusters);
            for call in self.calls(&service) {
                required.extend(self.clusters_of(&call.from).chain(&call.pods));
            }
        }
        for link in &state.spec.links {
            required.extend(self.clusters_of(&link.to));
        }
        required.into_iter().cloned().collect()
    }

    /// The clusters in which calls from outside enter an application, declared or measured.
    pub fn entrances(&self, app: &AppName) -> BTreeSet<&Name> {
        let services = self.kb.applications.get(app).into_iter();
        let services = services.flat_map(|state| state.spec.services.values());
        let declared = services.flat_map(|goal| &goal.ingress);
        let measured = self.measured(app).into_iter();
        let measured = measured.flat_map(|it| it.entering.values().flat_map(BTreeMap::keys));
        declared.map(|it| &it.cluster).chain(measured).collect()
    }

    fn is_whole(&self) -> bool {
        Arc::ptr_eq(&self.grounds, &self.is.grounds)
    }

    /// The view's grounds with their round trips. That is quadratic in the clusters of a large mesh.
    fn complete_grounds(&self) -> Arc<Grounds> {
        let mut grounds = self.measured_grounds();
        if self.is.estimator.is_some() {
            let scope = Scope {
                clusters: grounds.clusters.keys().cloned().collect(),
                outside: BTreeSet::new(),
            };
            self.copy_scope(&scope, Arc::make_mut(&mut grounds));
        }
        grounds
    }

    /// The view's grounds with their measured round trips.
    fn measured_grounds(&self) -> Arc<Grounds> {
        match self.is.round_trips.as_ref().filter(|_| self.is_whole()) {
            Some(round_trips) => Arc::new(Grounds {
                rtt_us: round_trips.all(),
                ..Grounds::clone(&self.grounds)
            }),
            None => self.grounds.clone(),
        }
    }

    /// The grounds that reproduce the decisions for some applications, each made in a scope or among all clusters.
    pub fn grounds_of(&self, decided: &BTreeMap<AppName, Option<Scope>>) -> Arc<Grounds> {
        let mut grounds = match decided.values().any(Option::is_none) {
            true => self.complete_grounds(),
            false => Arc::new(Grounds {
                paths: self.grounds.paths.clone(),
                loss: self.grounds.loss.clone(),
                measured: self.grounds.measured.clone(),
                ..Grounds::default()
            }),
        };
        for (app, scope) in decided {
            let Some(scope) = scope else {
                continue;
            };
            let grounds = Arc::make_mut(&mut grounds);
            self.copy_scope(scope, grounds);
            for entrance in self.entrances(app) {
                for cluster in &scope.clusters {
                    self.copy_round_trip(entrance, cluster, grounds);
                }
            }
            grounds.partitions.insert(app.clone(), scope.clone());
        }
        grounds
    }

    fn copy_sites(&self, scope: &Scope, grounds: &mut Grounds) {
        for name in &scope.clusters {
            if let Some(site) = self.is.grounds.clusters.get(name) {
                let known = grounds.clusters.entry(name.clone());
                known.or_insert_with(|| site.clone());
            }
        }
    }

    /// Adds the clusters of `scope` and, unless they are very many, the round trips among them.
    fn copy_scope(&self, scope: &Scope, grounds: &mut Grounds) {
        self.copy_sites(scope, grounds);
        for a in (scope.clusters.iter()).filter(|_| scope.clusters.len() <= MAX_DENSE) {
            for b in scope.clusters.range(a..) {
                self.copy_round_trip(a, b, grounds);
            }
        }
    }

    fn copy_round_trip(&self, a: &Name, b: &Name, grounds: &mut Grounds) {
        if let Some(rtt_us) = self.rtt_us(a, b) {
            let row = grounds.rtt_us.entry(a.min(b).clone()).or_default();
            row.insert(a.max(b).clone(), rtt_us);
        }
        if let Some(estimate) = self.estimate(a, b) {
            grounds.estimated.set(a, b, Some(estimate.least_us));
        }
    }
}
