//! The instance counts of every application. A poll recounts only the applications that changed since the last one.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use control_api::watch::Kind;
use control_model::name::AppName;
use control_planner::health::Readiness;
use control_state::{base::KnowledgeBase, marks::ObjectKey};

use super::show;
use crate::watches::feed::concerned;

#[derive(Debug, Default)]
pub(super) struct ReadinessCache(Mutex<Counted>);

#[derive(Debug, Default)]
struct Counted {
    /// Incarnation and log index.
    at: Option<(u64, u64)>,
    applications: Arc<BTreeMap<AppName, Readiness>>,
}

impl ReadinessCache {
    /// `base` must be the replica, which records its changes.
    pub(super) fn current(&self, base: &KnowledgeBase) -> Arc<BTreeMap<AppName, Readiness>> {
        let mut counted = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let incarnation = base.meta().incarnation();
        let before = counted.at.take().filter(|(it, _)| *it == incarnation);
        let changed = before.and_then(|(_, index)| concerned(base, Kind::Applications, index));
        let changed = changed.unwrap_or_else(|| {
            counted.applications = Arc::default();
            show::things(base, Kind::Applications).into_iter().collect()
        });
        for key in &changed {
            let ObjectKey::Application(name) = key else {
                continue;
            };
            let applications = Arc::make_mut(&mut counted.applications);
            applications.remove(name);
            if let Some(state) = base.applications().get(name) {
                let services = state.spec.services.keys();
                let each = services.map(|it| Readiness::of(base, &name.service(it)));
                applications.insert(name.clone(), Readiness::sum(each));
            }
        }
        counted.at = Some((incarnation, base.meta().index()));
        counted.applications.clone()
    }
}
