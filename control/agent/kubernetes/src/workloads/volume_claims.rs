//! The PersistentVolumeClaims of slots: their list for the leads, and the calls that make and delete them.
//!
//! A claim that has a volume is deleted only on a user's order, and one that the leads know as used is never made anew.
//! A claim that a user has prepared for a slot is only labelled: Weft neither expands nor deletes it.

mod stamps;

use control_model::{
    copy::{CopyFacts, Mark},
    copy_order::{CopyOrder, Mismatch, Retirement},
    goal::Bytes,
    name::ServiceName,
    volume::{VolumeId, VolumeReport},
};
use k8s_openapi::{
    api::core::v1::{Event, PersistentVolumeClaim},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Api, Client, Error,
    api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions},
};
use serde_json::json;

use super::actions::{Failure, judge};
use crate::{
    api::request::{gone_is_done, has_fields},
    cluster::observed::{Mirror, bytes},
    manifest::{Claim, MANAGED_BY, NAME, PART_OF, REQUEST, SLOT, VOLUME, claim_name},
    metadata,
};

/// A provisioner's message has no limit of its own.
const MAX_MESSAGE_BYTES: usize = 512;

/// A claim with Weft's labels.
#[derive(Clone, Debug)]
pub(crate) struct CachedClaim {
    pub(crate) service: ServiceName,
    pub(crate) id: VolumeId,
    name: String,
    uid: String,
    /// The capacity of its volume; `None` while it has none.
    capacity: Option<Bytes>,
    pub(crate) copy: CopyFacts,
    /// Its `resourceVersion`.
    version: Option<String>,
    is_prepared: bool,
}

/// An event about a claim or a StatefulSet. Of one object's, the greatest is the latest warning.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClaimEvent {
    object_uid: String,
    is_warning: bool,
    time: Option<Time>,
    message: String,
}

/// The change that an existing claim needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// Only Weft's labels, which a claim that a user has prepared lacks.
    Label,
    Grow,
    /// It has no volume, and its request cannot be changed.
    Replace,
}

/// A claim by `NAMESPACE/NAME`; `None` unless its name agrees with its labels.
pub(crate) fn cached(claim: &PersistentVolumeClaim) -> (String, Option<CachedClaim>) {
    let metadata = &claim.metadata;
    let name = metadata.name.clone().unwrap_or_default();
    let namespace = metadata.namespace.as_deref().unwrap_or_default();
    let read = || {
        let (service, labels) = (metadata::service(metadata)?, metadata.labels.as_ref()?);
        let instance: u32 = labels.get(SLOT)?.parse().ok()?;
        let volume = labels.get(VOLUME)?.parse().ok()?;
        (claim_name(&service, instance, &volume) == name).then(|| CachedClaim {
            id: VolumeId::of(&service.slot(instance), &volume),
            service,
            name: name.clone(),
            uid: metadata.uid.clone().unwrap_or_default(),
            capacity: capacity(claim),
            is_prepared: is_prepared(claim),
            copy: stamps::read(metadata),
            version: metadata.resource_version.clone(),
        })
    };
    (format!("{namespace}/{name}"), read())
}

/// True if a user made it. Weft writes [`REQUEST`] only when it creates a claim.
fn is_prepared(claim: &PersistentVolumeClaim) -> bool {
    metadata::annotation(&claim.metadata, REQUEST).is_none()
}

fn capacity(claim: &PersistentVolumeClaim) -> Option<Bytes> {
    let volume = claim.spec.as_ref()?.volume_name.as_deref();
    let status = claim.status.as_ref();
    let storage = status.and_then(|it| it.capacity.as_ref()?.get("storage"));
    let storage = storage.map(|it| bytes(&it.0)).unwrap_or_default();
    volume.is_some_and(|it| !it.is_empty()).then_some(storage)
}

/// An event by its UID.
pub(crate) fn event(event: &Event) -> (String, ClaimEvent) {
    let message = event.message.as_deref().unwrap_or_default();
    let cached = ClaimEvent {
        object_uid: event.involved_object.uid.clone().unwrap_or_default(),
        is_warning: event.type_.as_deref() == Some("Warning")
            || event.reason.as_deref() == Some("FailedBinding"),
        time: event.last_timestamp.clone(),
        message: message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].to_owned(),
    };
    (event.metadata.uid.clone().unwrap_or_default(), cached)
}

/// The message of an object's latest warning, or else of its latest event.
pub(crate) fn latest_message<'a>(events: &'a Mirror<ClaimEvent>, uid: &str) -> Option<&'a str> {
    let own = events.known.values().filter(|it| it.object_uid == uid);
    own.max().map(|it| it.message.as_str())
}

impl CachedClaim {
    /// Weft cannot look into a volume, so any counts as holding data.
    pub(crate) fn report(&self) -> VolumeReport {
        let bytes = self.capacity.map_or(0, |it| it.get().max(1));
        VolumeReport {
            copy: self.copy.clone(),
            ..VolumeReport::new(self.id.clone(), bytes)
        }
    }

    /// The facts that these orders give it; `None` if it has them.
    pub(crate) fn due_facts(
        &self,
        order: Option<&CopyOrder>,
        retirements: &[Retirement],
    ) -> Option<CopyFacts> {
        if let Some(order) = order {
            return stamps::accept(order, Some(&self.copy)).ok()?;
        }
        let find = |volume: &VolumeId| (*volume == self.id).then(|| self.copy.clone());
        let (_, mark) = retirements.iter().find_map(|it| it.mark(find))?;
        Some(CopyFacts {
            mark: Some(mark),
            ..self.copy.clone()
        })
    }

    /// Fails if the claim has changed since it was cached.
    pub(crate) async fn annotate(&self, client: Client, facts: &CopyFacts) -> Result<(), Error> {
        let claims =
            Api::<PersistentVolumeClaim>::namespaced(client, self.service.namespace.as_str());
        let mut patch = json!({ "metadata": { "resourceVersion": self.version } });
        stamps::write(&mut patch, facts);
        let patched = claims
            .patch(&self.name, &PatchParams::default(), &Patch::Merge(patch))
            .await;
        gone_is_done(patched.map(drop))
    }

    /// The default time for which its slot waits for a volume; `None` if it stays here in any case.
    pub(crate) fn timeout_s(&self, events: &Mirror<ClaimEvent>) -> Option<u32> {
        let has_failed = events
            .known
            .values()
            .any(|it| it.object_uid == self.uid && it.is_warning);
        // As for an instance that does not run, and one that does. A provisioner may wait for a new node.
        (self.capacity.is_none() && !self.is_prepared).then_some(if has_failed { 60 } else { 600 })
    }

    /// The reason why it has no volume; `None` if it has one.
    pub(crate) fn pending(&self, events: &Mirror<ClaimEvent>) -> Option<String> {
        if self.capacity.is_some() {
            return None;
        }
        let why = latest_message(events, &self.uid).map(|it| format!(": {it}"));
        Some(format!(
            "claim {} is pending{}",
            self.name,
            why.unwrap_or_default()
        ))
    }

    pub(crate) async fn delete(&self, client: Client) -> Result<(), Error> {
        let claims =
            Api::<PersistentVolumeClaim>::namespaced(client, self.service.namespace.as_str());
        if self.is_prepared {
            let labels =
                json!({ MANAGED_BY: null, NAME: null, PART_OF: null, SLOT: null, VOLUME: null });
            let patch = Patch::Merge(json!({ "metadata": { "uid": self.uid, "labels": labels } }));
            let params = PatchParams::default();
            return gone_is_done(claims.patch(&self.name, &params, &patch).await.map(drop));
        }
        let same = Preconditions {
            uid: Some(self.uid.clone()),
            resource_version: None,
        };
        delete(&claims, &self.name, same).await
    }
}

async fn delete(
    claims: &Api<PersistentVolumeClaim>,
    name: &str,
    preconditions: Preconditions,
) -> Result<(), Error> {
    let params = DeleteParams::default().preconditions(preconditions);
    gone_is_done(claims.delete(name, &params).await.map(drop))
}

/// Makes a slot's claim exist as `wanted`, unless `params` ask for a dry run.
pub(crate) async fn provide(
    client: Client,
    (service, instance): (&ServiceName, u32),
    wanted: &Claim,
    params: &PatchParams,
) -> Result<(), Failure> {
    let claims = Api::<PersistentVolumeClaim>::namespaced(client, service.namespace.as_str());
    let (name, volume) = (&wanted.name, &wanted.volume);
    let failed = |error: Error| judge(service, &error);
    let mut object = wanted.object(service, instance);
    let accept = |found: Option<&CopyFacts>| {
        let accepted = wanted.copy.as_ref().map(|it| stamps::accept(it, found));
        accepted.unwrap_or(Ok(None)).map_err(|why| {
            let advice = why.advice(&format!("{service}/{instance}"));
            Failure::WrongCopy(format!("volumes.{volume}: claim {name} {advice}"))
        })
    };
    let Some(found) = claims.get_opt(name).await.map_err(failed)? else {
        if wanted.has_data {
            let advice = Mismatch::Missing.advice(&format!("{service}/{instance}"));
            return Err(Failure::WrongCopy(format!(
                "volumes.{volume}: claim {name} {advice}"
            )));
        }
        accept(None)?.inspect(|it| stamps::write(&mut object, it));
        let claim = serde_json::from_value(object).expect("the manifest is a claim");
        let params = PostParams {
            dry_run: params.dry_run,
            field_manager: None,
        };
        let created = claims.create(&params, &claim).await;
        return created.map(drop).map_err(failed);
    };
    let mut patch = json!({ "metadata": { "labels": object["metadata"]["labels"] } });
    let change = change(wanted, &found)?;
    let own = stamps::read(&found.metadata);
    // A user who prepares a claim, as from a snapshot, has chosen it.
    let is_chosen = is_prepared(&found) && own.stamp.is_none();
    let facts = match &wanted.copy {
        _ if change == Change::Replace => None,
        Some(order) if is_chosen => Some(stamps::started(
            Some(order.stamp.clone()),
            order.transfer.map(Mark::Open),
        )),
        _ => accept(Some(&own))?,
    };
    if let Some(facts) = facts {
        stamps::write(&mut patch, &facts);
        patch["metadata"]["uid"] = json!(found.metadata.uid);
    }
    match change {
        Change::Label if has_fields(&json!(found), &patch) => return Ok(()),
        Change::Label => {}
        Change::Replace if params.dry_run => return Ok(()),
        Change::Grow => patch["spec"] = json!({ "resources": object["spec"]["resources"] }),
        Change::Replace => {
            // It may have been bound meanwhile.
            let unchanged = Preconditions {
                uid: found.metadata.uid,
                resource_version: found.metadata.resource_version,
            };
            delete(&claims, name, unchanged).await.map_err(failed)?;
            return Err(Failure::Passes(format!("claim {name} is being replaced")));
        }
    }
    let patched = claims.patch(name, params, &Patch::Merge(patch)).await;
    patched.map(drop).map_err(failed)
}

fn change(wanted: &Claim, found: &PersistentVolumeClaim) -> Result<Change, Failure> {
    let (name, volume) = (&wanted.name, &wanted.volume);
    if found.metadata.deletion_timestamp.is_some() {
        return Err(Failure::Passes(format!("claim {name} is being deleted")));
    }
    if wanted.is_incoming && (is_prepared(found) || stamps::read(&found.metadata).stamp.is_some()) {
        return Err(Failure::Denied(format!(
            "volumes.{volume}: claim {name} exists, and the move would overwrite it: delete it first"
        )));
    }
    let Some(capacity) = capacity(found) else {
        let asked = metadata::annotation(&found.metadata, REQUEST);
        let is_outdated = asked.is_some_and(|it| it != wanted.request());
        return Ok(match is_outdated && !wanted.has_data {
            true => Change::Replace,
            false => Change::Label,
        });
    };
    let spec = found.spec.clone().unwrap_or_default();
    let class = spec.storage_class_name.unwrap_or_default();
    if let Some(other) = wanted.class.as_ref().filter(|it| **it != class) {
        return Err(Failure::Denied(format!(
            "volumes.{volume}.storageClassName: claim {name} is of class {class:?}, and its data does not move to {other:?}: \
             leave the field out, or give the volume another name to start empty"
        )));
    }
    let requests = spec.resources.and_then(|it| it.requests);
    let requested = requests.and_then(|it| it.get("storage").map(|it| bytes(&it.0)));
    match wanted.size > requested.max(Some(capacity)) {
        true if is_prepared(found) => Err(Failure::Denied(format!(
            "volumes.{volume}.size: claim {name} is smaller than {}, and Weft did not make it: expand it, or lower the size",
            wanted.storage()
        ))),
        true => Ok(Change::Grow),
        false => Ok(Change::Label),
    }
}

#[cfg(test)]
mod tests;
