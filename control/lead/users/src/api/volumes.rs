//! Routes that list and delete volumes.

use axum::extract::{Path, Query, State, rejection::QueryRejection};
use control_api::{
    http::{Changed, List, Problem, ReadQuery},
    volume::{Volume, VolumeQuery},
};
use control_model::{
    feature::Feature,
    name::{Name, Slot},
};
use control_state::{
    base::KnowledgeBase,
    command::Command,
    volume::{VolumeRecord, VolumeState},
};
use weft_lead_access::problem::Refusal;

use super::{Answer, Read, Shared, bad_query, change, check_level, list, show};
use crate::idempotency::Key;

/// Every copy of a slot's volume, with its cluster and size.
#[utoipa::path(get, path = "/v1/volumes", operation_id = "volumes", params(ReadQuery), responses((status = 200, body = List<Volume>)))]
pub(super) async fn list_all(State(lead): Shared, query: Read) -> Answer<List<Volume>> {
    list(&lead, query, volumes).await
}

fn volumes(base: &KnowledgeBase) -> Vec<Volume> {
    let all = base.volumes.iter();
    all.flat_map(|(slot, records)| records.iter().map(move |it| volume(base, slot, it)))
        .collect()
}

fn volume(base: &KnowledgeBase, slot: &Slot, record: &VolumeRecord) -> Volume {
    let is_in_use = base.is_volume_in_use(slot, record);
    let state = match record.state {
        VolumeState::Deleting => "deleting",
        VolumeState::Abandoned => "abandoned",
        _ if is_in_use => "in_use",
        VolumeState::Found if base.data_of(slot).is_some_and(|it| it.name == record.name) => {
            "abandoned"
        }
        _ => "unused",
    };
    let is_wanted = base
        .goal(&slot.service)
        .is_some_and(|goal| slot.instance < goal.replicas);
    Volume {
        slot: slot.to_string(),
        name: record.name.to_string(),
        cluster: record.cluster.to_string(),
        node: show::known(&record.node),
        bytes: record.bytes,
        state: state.to_owned(),
        keeps_slot: is_in_use && is_wanted && record.state == VolumeState::Current,
        host_path: record.host_path.clone(),
    }
}

/// Deletes unused volumes with their data. For a `hostPath`, only the record is deleted.
#[utoipa::path(delete, path = "/v1/volumes/{namespace}/{application}/{service}/{instance}",
    operation_id = "remove_volume",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path),
        ("instance" = u32, Path), VolumeQuery),
    responses((status = 200, body = Changed), (status = 409, body = Problem)))]
pub(super) async fn remove(
    State(lead): Shared,
    key: Key,
    Path((namespace, application, service, instance)): Path<(String, String, String, String)>,
    query: Result<Query<VolumeQuery>, QueryRejection>,
) -> Answer<Changed> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let text = format!("{namespace}/{application}/{service}#{instance}");
    let slot = text
        .parse()
        .map_err(|error| Refusal::name("slot", &text, &error))?;
    let parse = |field, text: Option<&String>| -> Result<Option<Name>, Refusal> {
        let parsed = text.map(|text| {
            text.parse()
                .map_err(|error| Refusal::name(field, text, &error))
        });
        parsed.transpose()
    };
    let command = Command::DeleteVolume {
        slot,
        name: parse("name", query.name.as_ref())?,
        cluster: parse("cluster", query.cluster.as_ref())?,
    };
    check_level(&lead, "volumes", Feature::Volumes.level())?;
    let request = key.request(format!("{query:?}").as_bytes());
    change(&lead, &request, command).await
}
