//! Partitions: the clusters among which each application is planned, as users see them.
//!
//! A partition is not stored. The planner derives it for each search from the goal, the measurements and the room that
//! clusters have then, and widens it while a slot fits nowhere.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    name::{AppName, Name},
    placement::Measurements,
};
use control_state::{
    base::KnowledgeBase,
    eligibility::{PlacementState, View},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::placement::Shortlist;

/// The clusters in which the search for an application begins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Partition {
    pub application: AppName,
    pub source: Source,
    /// The labels that name it; empty unless the goal has some.
    pub labels: BTreeMap<String, String>,
    pub clusters: BTreeSet<Name>,
    /// The clusters beyond a named partition in which the application has instances.
    pub outside: BTreeSet<Name>,
}

/// The origin of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The mesh is small enough to be searched as a whole.
    Mesh,
    /// The goal's `partition` names it.
    Named,
    /// It follows from constraints, weights, traffic and present places.
    Derived,
}

/// A copy of the inputs for some applications' partitions, so that they are derived without the Knowledge Base.
#[derive(Debug)]
pub struct Survey {
    applications: Vec<AppName>,
    excerpt: KnowledgeBase,
    places: PlacementState,
    now_ms: u64,
}

impl Survey {
    /// Linear in the applications' slots and the mesh's nodes.
    #[must_use]
    pub fn of<'a>(
        kb: &KnowledgeBase,
        now_ms: u64,
        applications: impl Iterator<Item = &'a AppName> + Clone,
        measurements: &Measurements,
    ) -> Self {
        let now_ms = now_ms.max(kb.meta().log_time_ms());
        Self {
            applications: applications.clone().cloned().collect(),
            excerpt: kb.excerpt(applications.clone()),
            places: PlacementState::measured_around(kb, now_ms, applications, measurements),
            now_ms,
        }
    }

    /// One for each application that exists. Each takes time linear in its services times the clusters.
    #[must_use]
    pub fn partitions(&self) -> Vec<Partition> {
        let view = View::on_top_of(self.places.clone(), &self.excerpt, self.now_ms);
        let all = self.applications.iter();
        all.filter_map(|app| self.partition(&view, app)).collect()
    }

    fn partition(&self, view: &View<'_>, app: &AppName) -> Option<Partition> {
        let kb = &self.excerpt;
        let spec = &kb.applications().get(app)?.spec;
        let source = match spec.partition {
            Some(_) => Source::Named,
            None if view.is_large() => Source::Derived,
            None => Source::Mesh,
        };
        let (clusters, outside) = if source == Source::Mesh {
            (kb.clusters().keys().cloned().collect(), BTreeSet::new())
        } else {
            let services = spec.services.keys().map(|name| app.service(name)).collect();
            let shortlist = Shortlist::of(view, app, spec.partition.as_ref(), &services);
            let scope = shortlist.scopes().next()?;
            let outside = kb
                .bindings()
                .clusters_of(app)
                .filter(|it| scope.outside.contains(*it));
            (&scope.clusters - &scope.outside, outside.cloned().collect())
        };
        Some(Partition {
            application: app.clone(),
            source,
            labels: spec.partition.clone().unwrap_or_default(),
            clusters,
            outside,
        })
    }
}
