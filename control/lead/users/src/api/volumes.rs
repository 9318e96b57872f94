//! Routes that list, back up and delete volumes.

use axum::extract::{Path, Query, State, rejection::QueryRejection};
use control_api::{
    http::{Changed, List, PageQuery, Problem, ReadQuery, SearchQuery},
    volume::{Volume, VolumeQuery},
};
use control_model::{
    copy::CopyName,
    name::{Name, Slot},
};
use control_state::{
    base::KnowledgeBase,
    command::Command,
    query::{backups, copies, data, fleets::keeper},
    volumes::{VolumeRecord, VolumeState},
};
use weft_lead_access::problem::Refusal;

use super::{
    Answer, Read, Shared, bad_query, change, count, list, page::Page, parse_name, read,
    scope::Scope, show,
};
use crate::idempotency::Key;

/// Every copy of a slot's volume, with its cluster and size. If it filters or pages, a deployer gets those of its namespaces.
#[utoipa::path(get, path = "/v1/volumes", operation_id = "volumes", params(ReadQuery, SearchQuery, PageQuery), responses((status = 200, body = List<Volume>)))]
pub(super) async fn list_all(
    State(lead): Shared,
    scope: Scope,
    page: Page,
    query: Read,
) -> Answer<List<Volume>> {
    let answer = read(&lead, query, |base, fresh| {
        let all = base.volumes().iter().filter(|(slot, _)| {
            !page.is_requested() && !scope.is_confined
                || scope.is_operator()
                || scope.sees(&slot.service.namespace)
        });
        let all = all.flat_map(|(slot, records)| records.iter().map(move |it| (slot, it)));
        let matches: Vec<_> = all
            .filter(|(slot, it)| {
                scope.sees_cluster(it.cluster.as_str())
                    && page.matches(format_args!(
                        "{slot} {} {}/{}",
                        it.listed_name(),
                        it.cluster,
                        it.node
                    ))
            })
            .collect();
        let items = page
            .of(&matches)
            .iter()
            .map(|(slot, it)| volume(base, slot, it));
        List {
            total: page.is_requested().then(|| count(matches.len())),
            ..fresh.list(base, items.collect())
        }
    });
    Ok(scope.narrow(answer.await?))
}

fn volume(base: &KnowledgeBase, slot: &Slot, record: &VolumeRecord) -> Volume {
    let is_in_use = data::is_volume_in_use(base, slot, record);
    let state = match record.state {
        VolumeState::Deleting => "deleting",
        _ if data::is_moved(base, record) => "moved",
        VolumeState::Found if base.volumes().is_incoming(slot, record) => "incoming",
        _ if base.volumes().is_diverged(slot, record) => "diverged",
        _ if record.is_home() && record.is_gone() => "missing",
        _ if record.is_aside() => "abandoned",
        VolumeState::Abandoned => "abandoned",
        _ if is_in_use => "in_use",
        VolumeState::Found
            if data::data_of(base, slot).is_some_and(|it| it.name == record.name) =>
        {
            "abandoned"
        }
        _ => "unused",
    };
    let is_wanted = base.applications().is_wanted(slot);
    let backup = record.backup.clone().unwrap_or_default();
    Volume {
        slot: slot.to_string(),
        name: record.listed_name().to_string(),
        fleet: keeper(base, &slot.service.app()).map(|it| it.to_string()),
        folder: base
            .applications()
            .folders()
            .get(&slot.service.app())
            .cloned(),
        project: base
            .applications()
            .projects()
            .get(&slot.service.app())
            .map(|it| it.name.clone()),
        claim: (base
            .volumes()
            .claims()
            .get(&slot.service.app())
            .into_iter()
            .flatten())
        .find(|it| *it.1 == control_model::volume::VolumeId::of(slot, &record.name))
        .map(|it| it.0.to_string()),
        copy: Some(copies::copy_name(base, record).to_string()),
        used_ms: record.copy.used_s.map(|it| it.saturating_mul(1_000)),
        problem: base.volumes().copy_problem(slot, record).map(str::to_owned),
        cluster: record.cluster.to_string(),
        node: show::known(&record.node),
        bytes: record.bytes,
        state: state.to_owned(),
        keeps_slot: is_in_use && is_wanted && record.state == VolumeState::Current,
        host_path: record.host_path.clone(),
        backup_ms: backup.taken_s.map(|it| it.saturating_mul(1_000)),
        backup_failure: backup.failure,
        backup_every_s: backups::backup_order(base, slot)
            .filter(|_| record.is_home() && record.host_path.is_none())
            .map(|it| it.policy.every_s),
        migration: base
            .bindings()
            .migration(slot)
            .filter(|_| record.is_home())
            .map(|it| show::migration(slot, it)),
        awaits_backup: record.is_home()
            && record.is_used
            && ![0, backup.request].contains(&record.backup_request),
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
    parts: SlotParts,
    query: Result<Query<VolumeQuery>, QueryRejection>,
) -> Answer<Changed> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let slot = slot(parts)?;
    let parse = |field, text: Option<&String>| -> Result<Option<Name>, Refusal> {
        text.map(|text| parse_name(field, text)).transpose()
    };
    let copy = query.copy.as_deref().map(copy_name).transpose()?;
    let command = Command::DeleteVolume {
        copy,
        slot,
        name: parse("name", query.name.as_ref())?,
        cluster: parse("cluster", query.cluster.as_ref())?,
    };
    let request = key.request(format!("{query:?}").as_bytes());
    change(&lead, &request, command).await
}

pub(super) fn copy_name(text: &str) -> Result<CopyName, Refusal> {
    text.parse()
        .map_err(|error| Refusal::field("copy", text, error))
}

pub(super) type SlotParts = Path<(String, String, String, String)>;

pub(super) fn slot(
    Path((namespace, application, service, instance)): SlotParts,
) -> Result<Slot, Refusal> {
    let text = format!("{namespace}/{application}/{service}#{instance}");
    parse_name("slot", &text)
}

/// Asks a slot's host for a backup. Its volumes have `awaits_backup` until that is over.
#[utoipa::path(post, path = "/v1/volumes/{namespace}/{application}/{service}/{instance}/backups", operation_id = "back_up_volumes",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ("instance" = u32, Path)),
    responses((status = 200, body = Changed), (status = 404, body = Problem), (status = 409, body = Problem)))]
pub(super) async fn back_up(State(lead): Shared, key: Key, parts: SlotParts) -> Answer<Changed> {
    change(
        &lead,
        &key.request(b""),
        Command::RequestBackup { slot: slot(parts)? },
    )
    .await
}

/// The volumes that a slot's backup holds: its own, and those of the slots that share one.
#[utoipa::path(get, path = "/v1/volumes/{namespace}/{application}/{service}/{instance}/backups", operation_id = "volume_backups",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path), ("instance" = u32, Path), ReadQuery),
    responses((status = 200, body = List<Volume>)))]
pub(super) async fn backups(
    State(lead): Shared,
    parts: SlotParts,
    query: Read,
) -> Answer<List<Volume>> {
    let slot = slot(parts)?;
    list(&lead, query, |base| {
        let ids = backups::backup_order(base, &slot)
            .into_iter()
            .flat_map(|it| it.volumes);
        ids.filter_map(|id| {
            Some(volume(
                base,
                &id.slot()?,
                base.volumes().records_of(&id).find(|it| it.is_home())?,
            ))
        })
        .collect()
    })
    .await
}
