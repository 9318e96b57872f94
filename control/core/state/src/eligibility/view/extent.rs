//! The clusters that a view of some applications needs, so that its cost does not grow with the mesh.

use std::{collections::BTreeSet, sync::Arc};

use control_model::{
    goal::Application,
    name::{AppName, Name},
    placement::{Grounds, Measurements, SMALL_MESH},
};

use super::{PlacementState, View};
use crate::{
    base::KnowledgeBase,
    clusters::{ClusterTag, Extent},
};

/// An application that may go to more clusters is seen with the whole mesh. The planner searches this many without ranking them.
const MAX_CANDIDATES: usize = 16;

/// The clusters in which applications or their partners are. They suffice to judge the slots that are placed.
#[must_use]
pub fn clusters_in_use(
    kb: &KnowledgeBase,
    applications: &[&AppName],
    measurements: &Measurements,
) -> Extent {
    if kb.clusters.len() <= SMALL_MESH {
        return Extent::Mesh;
    }
    let grounds = Grounds {
        paths: kb.clusters.paths().clone(),
        measured: super::state::measured(applications, measurements),
        ..Grounds::default()
    };
    let is = PlacementState::on(Arc::new(grounds)).with_slots_around(kb, applications);
    let (view, mut clusters) = (View::on_top_of(is, kb, 0), BTreeSet::new());
    for app in applications {
        clusters.extend(view.required_clusters(app));
        clusters.extend(view.entrances(app).into_iter().cloned());
        let first = app.service(&Name::least()).slot(0);
        let moves = kb.bindings.migrations().range(first..);
        let moves = moves.take_while(|(slot, _)| slot.service.is_of(app));
        clusters.extend(moves.flat_map(|(_, it)| [it.from.clone(), it.to.clone()]));
    }
    Extent::Clusters(clusters)
}

/// The [clusters in use](clusters_in_use), and all to which the applications may go.
#[must_use]
pub fn clusters_in_reach(
    kb: &KnowledgeBase,
    applications: &[&AppName],
    measurements: &Measurements,
) -> Extent {
    let specs = applications
        .iter()
        .filter_map(|it| kb.applications.get(*it));
    let each: Option<Vec<_>> = specs.map(|it| candidates(kb, &it.spec)).collect();
    match each.map(|it| (it, clusters_in_use(kb, applications, measurements))) {
        Some((each, Extent::Clusters(mut clusters))) => {
            clusters.extend(each.into_iter().flatten().cloned());
            Extent::Clusters(clusters)
        }
        _ => Extent::Mesh,
    }
}

/// The clusters that an application's services name, or select by a rare label; `None` if one has many or none.
fn candidates<'a>(kb: &'a KnowledgeBase, spec: &'a Application) -> Option<BTreeSet<&'a Name>> {
    let mut all = BTreeSet::new();
    for constraints in spec.services.values().map(|it| &it.constraints) {
        let named = constraints.clusters.iter();
        let mut own = Vec::from_iter(named.filter(|it| kb.clusters.contains_key(*it)));
        if constraints.clusters.is_empty() {
            let tags = (constraints.labels.iter()).map(|it| ClusterTag::label(it.0, it.1));
            let rarest = tags.min_by_key(|it| kb.clusters.most_tagged(*it))?;
            if kb.clusters.most_tagged(rarest) > MAX_CANDIDATES {
                return None;
            }
            own.extend(kb.clusters.tagged(rarest).map(|it| it.0));
        }
        all.extend(&own);
        if own.is_empty() || all.len() > MAX_CANDIDATES {
            return None;
        }
    }
    spec.partition.is_none().then_some(all)
}
