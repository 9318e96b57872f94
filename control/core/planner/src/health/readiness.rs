//! The instance counts of services.

use control_model::{name::ServiceName, report::Phase};
use control_state::{base::KnowledgeBase, query::offline};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    pub services: u32,
    /// The slots, or the pods of an exported Service.
    pub wanted: u32,
    /// Those of an offline site count as they were last reported.
    pub ready: u32,
    /// The instances of jobs that have succeeded.
    pub completed: u32,
}

impl Readiness {
    #[must_use]
    pub fn of(kb: &KnowledgeBase, name: &ServiceName) -> Self {
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let replicas = kb.applications().goal(name).map(|it| it.replicas);
        let lives = (0..replicas.unwrap_or(0)).filter_map(|it| kb.bindings().live(&name.slot(it)));
        let is_offline = offline::service_since_ms(kb, name).is_some();
        let ready = lives
            .filter(|(_, it)| kb.clusters().is_ready(it) || is_offline && it.phase == Phase::Ready);
        let pods = kb.declared().pods(name);
        let pods = pods.filter(|(cluster, pod)| pod.is_ready && !kb.clusters().is_lost(cluster));
        let ends = kb.applications().service(name).into_iter();
        let ends = ends.flat_map(|it| it.completed.values());
        Self {
            services: 1,
            wanted: replicas.map_or(0, |it| it.max(count(kb.declared().pods(name).count()))),
            ready: count(ready.count() + pods.count()),
            completed: count(ends.filter(|it| it.exit_code == Some(0)).count()),
        }
    }

    pub fn sum(parts: impl Iterator<Item = Self>) -> Self {
        parts.fold(Self::default(), |a, b| Self {
            services: a.services + b.services,
            wanted: a.wanted + b.wanted,
            ready: a.ready + b.ready,
            completed: a.completed + b.completed,
        })
    }

    #[must_use]
    pub const fn lacks_instances(self) -> bool {
        self.ready + self.completed < self.wanted
    }
}
