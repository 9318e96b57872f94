//! The objects of a slot with volumes: a claim for each, and a StatefulSet of one pod.
//!
//! A StatefulSet's pod has a fixed name, so Kubernetes starts no second one until the first is known to have ended.
//! The claims have no owner, and outlive it.

use control_model::{
    assignment::Run,
    copy_order::CopyOrder,
    goal::{
        Bytes,
        runtime::{Restart, Volume},
    },
    name::{Name, ServiceName},
    volume::VolumeId,
};
use serde_json::{Map, Value, json};

use super::{labels, object_name, quantity};

/// Labels a slot's objects with its number.
pub(crate) const SLOT: &str = "weft.dev/slot";
/// Labels a claim with the name of its volume.
pub(crate) const VOLUME: &str = "weft.dev/volume";
/// Annotates a claim with the size and class that the goal file asked for.
pub(crate) const REQUEST: &str = "weft.dev/request";
const DEFAULT_SIZE: &str = "1Gi";

/// An instance that has claims, or is a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    pub(crate) instance: u32,
    pub(crate) epoch: u64,
    pub(crate) claims: Box<[Claim]>,
    /// The service and instance that the claims belong to. For a mover, that is the slot which moves.
    pub(crate) holder: (ServiceName, u32),
    /// The orders for its claims, and for the slot's other claims.
    pub(crate) copies: Box<[CopyOrder]>,
    pub(crate) restart: Restart,
    pub(crate) startup_s: Option<u32>,
    /// True for a Job that only pulls the images.
    pub(crate) is_check: bool,
    /// As [`Run::has_begun`].
    pub(crate) has_begun: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) name: String,
    pub(crate) volume: Name,
    pub(crate) size: Option<Bytes>,
    pub(crate) class: Option<String>,
    /// The leads know that it was used, so it is never made anew.
    pub(crate) has_data: bool,
    /// A mover overwrites it, so it must be one that Weft has made.
    pub(crate) is_incoming: bool,
    pub(crate) copy: Option<CopyOrder>,
}

/// The name of a slot's StatefulSet. Its pod's name ends in a further `-0`.
pub(crate) fn set_name(service: &ServiceName, instance: u32) -> String {
    format!("{}-{instance}", object_name(service))
}

/// The name of a check's Job. Its slot's own name is taken while it runs, and no goal can have this one.
pub(crate) fn check_name(epoch: u64) -> String {
    format!("{}{epoch}-check", control_model::mover::MOVERS_PREFIX)
}

/// The name of an instance's Secret. The garbage collector may still be deleting that of the previous epoch.
pub(crate) fn slot_secret_name(service: &ServiceName, (instance, epoch): (u32, u64)) -> String {
    format!("{}.{instance}.{epoch}", object_name(service))
}

/// No part has a dot, so no two volumes share a name.
pub(crate) fn claim_name(service: &ServiceName, instance: u32, volume: &Name) -> String {
    let (application, service) = (&service.application, &service.service);
    format!("{application}.{service}.{instance}.{volume}")
}

pub(super) fn slot_labels(service: &ServiceName, instance: u32) -> Map<String, Value> {
    let mut labels = labels(service);
    labels.insert(SLOT.to_owned(), json!(instance.to_string()));
    labels
}

impl Slot {
    pub(crate) fn workload_name(&self, service: &ServiceName) -> String {
        match self.is_check {
            true => check_name(self.epoch),
            false => set_name(service, self.instance),
        }
    }

    /// The API version and kind of its workload.
    pub(crate) fn kind(&self) -> (&'static str, &'static str) {
        match self.restart {
            Restart::Always => ("apps/v1", "StatefulSet"),
            _ => ("batch/v1", "Job"),
        }
    }

    /// `None` for an instance that a Deployment runs.
    pub(super) fn of(service: &ServiceName, run: &Run) -> Result<Option<Self>, String> {
        let runtime = &run.runtime;
        if let Some(volume) = runtime.volumes.iter().find(|it| it.host_path.is_some()) {
            // The service's owner must not gain the agent's privileges: a host path would expose the whole host.
            return Err(format!(
                "volumes.{}: a Kubernetes cluster gives services no directories of its nodes: leave hostPath out for a \
                 claim, or keep the service out by its constraints",
                volume.name
            ));
        }
        let first = runtime.local_volumes().next();
        if first.is_none() && runtime.restart.is_always() {
            return Ok(None);
        }
        // Leads of 0.1 would move a slot here without its data. So a goal file that was written for hosts stays on them.
        let is_described = |it: &Volume| it.size.is_some() || it.storage_class.is_some();
        if let Some(first) = first
            && !runtime.local_volumes().any(is_described)
        {
            return Err(format!(
                "volumes.{}.size: none is set, and a Kubernetes cluster makes claims only on \
                 request: add one, as in size: 1Gi, or keep the service out by its constraints",
                first.name
            ));
        }
        // The leads would start its successor beside it.
        if let Some(first) = first
            && !runtime.has_exclusive_volume()
            && run.mover.is_none()
        {
            return Err(format!(
                "volumes.{}: a slot's own claims cannot all be readOnly: leave readOnly out, or mount another claim by podTemplate",
                first.name
            ));
        }
        let number = |key: &str| run.env.get(key).map_or("", String::as_str);
        let (Ok(instance), Ok(epoch)) = (
            number("WEFT_INSTANCE").parse::<u32>(),
            number("WEFT_EPOCH").parse::<u64>(),
        ) else {
            return Err("volumes: the assignment does not name its instance".to_owned());
        };
        let moved = run
            .mover
            .as_ref()
            .and_then(|it| it.volumes.first()?.id.slot());
        let holder = moved.map_or((service.clone(), instance), |it| (it.service, it.instance));
        let claim = |volume: &Volume| Claim {
            name: claim_name(&holder.0, holder.1, &volume.name),
            volume: volume.name.clone(),
            size: volume.size,
            class: volume.storage_class.clone(),
            is_incoming: run
                .mover
                .as_ref()
                .is_some_and(|it| it.role == control_model::mover::Role::Receive),
            has_data: run.existing_volumes.contains(&volume.name),
            copy: run
                .copy_order(&VolumeId::of(&holder.0.slot(holder.1), &volume.name))
                .cloned(),
        };
        Ok(Some(Self {
            instance,
            epoch,
            claims: runtime.local_volumes().map(claim).collect(),
            holder,
            copies: run.copies.as_slice().into(),
            restart: runtime.restart,
            startup_s: runtime.startup_s,
            is_check: false,
            has_begun: run.has_begun,
        }))
    }
}

impl Claim {
    /// The value of [`REQUEST`].
    pub(crate) fn request(&self) -> String {
        let class = self.class.as_deref().unwrap_or("the default class");
        format!("{} of {class}", self.storage())
    }

    pub(crate) fn storage(&self) -> String {
        self.size.map_or(DEFAULT_SIZE.to_owned(), quantity)
    }

    pub(crate) fn object(&self, service: &ServiceName, instance: u32) -> Value {
        let mut labels = slot_labels(service, instance);
        labels.insert(VOLUME.to_owned(), json!(self.volume));
        let mut claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {
                "name": self.name,
                "namespace": service.namespace,
                "labels": labels,
                "annotations": { REQUEST: self.request() },
            },
            "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": self.storage() } } },
        });
        if let Some(class) = &self.class {
            claim["spec"]["storageClassName"] = json!(class);
        }
        claim
    }
}
