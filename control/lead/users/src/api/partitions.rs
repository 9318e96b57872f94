//! The route that lists the applications' partitions.

use std::time::Duration;

use axum::{
    Json,
    extract::{Query, State, rejection::QueryRejection},
};
use control_api::http::{List, Partition, PartitionQuery, PartitionSource, ReadQuery};
use control_model::name::{AppName, Name};
use control_planner::partition::{self, Source, Survey};
use tokio::time::Instant;

use super::{Answer, Read, Users, bad_query, list, parse_name, scope::Scope};
use crate::jobs::Cancellation;

/// The time for one response. A partition takes some milliseconds in a mesh of 1,000 clusters.
const TIME: Duration = Duration::from_secs(8);
/// Applications copied with one lock of the replica.
const BATCH: usize = 128;

/// The clusters among which each application is planned first. A deployer sees its namespaces.
#[utoipa::path(get, path = "/v1/partitions", params(PartitionQuery, ReadQuery),
    responses((status = 200, body = List<Partition>)))]
pub(super) async fn partitions(
    State(Users { lead, previews, .. }): State<Users>,
    scope: Scope,
    read: Read,
    query: Result<Query<PartitionQuery>, QueryRejection>,
) -> Answer<List<Partition>> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let parse = |text: String| parse_name::<AppName>("after", &text);
    let after = query.after.map(parse).transpose()?;
    let names = list(&lead, read, |base| {
        let later = base
            .applications()
            .keys()
            .filter(|it| Some(*it) > after.as_ref());
        let visible = later.filter(|it| scope.sees(&it.namespace));
        visible.cloned().collect::<Vec<_>>()
    });
    let Json(names) = names.await?;
    let job = move |cancellation: Cancellation| {
        let (deadline, measurements) = (Instant::now() + TIME, lead.measurements());
        let (mut items, mut warnings) = (Vec::new(), Vec::new());
        let mut left = names.items.len();
        for batch in names.items.chunks(BATCH) {
            let now_ms = lead.clock.now_ms();
            let survey = lead
                .replica
                .read(|base| Survey::of(base, now_ms, batch.iter(), &measurements));
            items.extend(survey.partitions().into_iter().map(show));
            left -= batch.len();
            if let Some(last) = batch
                .last()
                .filter(|_| left > 0 && cancellation.is_due(deadline))
            {
                warnings.push(format!(
                    "the list ran out of time: /v1/partitions?after={last} has the other {left} applications"
                ));
                break;
            }
        }
        List {
            items,
            total: None,
            index: names.index,
            revision: names.revision,
            stale: names.stale,
            age_ms: names.age_ms,
            warnings,
        }
    };
    previews.run(job).await.map(Json)
}

fn show(it: partition::Partition) -> Partition {
    Partition {
        application: it.application.to_string(),
        source: match it.source {
            Source::Mesh => PartitionSource::Mesh,
            Source::Named => PartitionSource::Named,
            Source::Derived => PartitionSource::Derived,
        },
        labels: it.labels,
        clusters: it.clusters.iter().map(Name::to_string).collect(),
        outside: it.outside.iter().map(Name::to_string).collect(),
    }
}
