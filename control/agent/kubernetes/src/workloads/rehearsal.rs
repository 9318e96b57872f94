//! The first half of a check: the writes of the instance's start, as dry runs. The second is the pod that pulls its images.

use control_model::name::ServiceName;
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, Client, Error,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use serde_json::{Value, json};

use super::{
    actions::{Failure, judge},
    secrets::Secrets,
    volume_claims,
};
use crate::{
    api::{
        dry_run::{self, NO_UID},
        ownership::conflict,
    },
    cluster::observed,
    manifest::{MANAGER, Manifest, NAME},
    metadata,
};

pub(super) struct Rehearsal<'a> {
    client: &'a Client,
    service: &'a ServiceName,
    /// The pod that the leads will stop if the check passes.
    old: Option<Value>,
}

impl<'a> Rehearsal<'a> {
    pub(super) async fn new(
        client: &'a Client,
        service: &'a ServiceName,
        instance: u32,
    ) -> Result<Self, Error> {
        let pods = Api::<Pod>::namespaced(client.clone(), service.namespace.as_str());
        let named = ListParams::default().labels(&format!("{NAME}={}", service.service));
        let old = pods.list(&named).await?.into_iter().find(|pod| {
            observed::pod(pod).1.own.is_some_and(|(of, it)| {
                of == *service && !it.leaves && it.instance.is_some_and(|it| it.0 == instance)
            })
        });
        let old = old.map(|it| json!(it));
        Ok(Self {
            client,
            service,
            old,
        })
    }

    /// Fails if the instance of `manifest` could not take the old pod's place.
    pub(super) async fn start(&self, manifest: &Manifest) -> Result<(), Failure> {
        let service = self.service;
        let workload = match manifest.slot() {
            Some(slot) => {
                for claim in &slot.claims {
                    let (holder, params) =
                        ((service, slot.instance), PatchParams::default().dry_run());
                    volume_claims::provide(self.client.clone(), holder, claim, &params).await?;
                }
                manifest.slot_workload(service, slot, 1)
            }
            None => manifest.deployment(service, 1),
        };
        let written = self.write(manifest, &workload).await;
        written.map_err(|error| judge(service, &error))
    }

    async fn write(&self, manifest: &Manifest, workload: &Value) -> Result<(), Error> {
        let (namespace, kind) = (self.service.namespace.as_str(), dry_run::kind_of(workload));
        let name = workload["metadata"]["name"].as_str().unwrap_or_default();
        let api = dry_run::api(self.client, namespace, kind);
        let found = api.get_opt(name).await?;
        if let Some(found) = &found
            && metadata::service(&found.metadata).as_ref() != Some(self.service)
        {
            return Err(conflict(kind.1, &found.metadata));
        }
        let params = PatchParams::apply(MANAGER).force().dry_run();
        api.patch(name, &params, &Patch::Apply(workload)).await?;
        // A workload goes with its last instance, and is made anew.
        if found.is_some_and(|it| it.data["spec"]["replicas"] == 1) && self.old.is_some() {
            api.delete(name, &DeleteParams::background().dry_run())
                .await?;
            self.create(workload).await?;
        }
        for secret in manifest.secrets(self.service, NO_UID) {
            Secrets::new(self.client, namespace).check(&secret).await?;
            self.create(&secret).await?;
        }
        self.create(&pod(workload)).await
    }

    async fn create(&self, object: &Value) -> Result<(), Error> {
        let created = dry_run::create(self.client, self.service.namespace.as_str(), object).await;
        dry_run::after(self.old.as_ref(), created)
    }

    /// The manifest of `check` that the namespace admits. `None` if the old pod has its images already, or leaves no room in a quota.
    pub(super) async fn puller(&self, check: &Manifest) -> Result<Option<Manifest>, Error> {
        let pod_of = |it: &Manifest| {
            pod(&it.slot_workload(self.service, it.slot().expect("a check has a slot"), 1))
        };
        let namespace = self.service.namespace.as_str();
        let mut refusal = None;
        // A LimitRange that refuses its small amounts has defaults.
        for manifest in [check.clone(), check.with_resources(&json!({}))] {
            let pod = pod_of(&manifest);
            if self.has_images(&pod) {
                return Ok(None);
            }
            match dry_run::create(self.client, namespace, &pod).await {
                Ok(()) => return Ok(Some(manifest)),
                Err(error) if dry_run::exceeds_quota(&error) && self.old.is_some() => {
                    return Ok(None);
                }
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        refusal.map_or(Ok(None), Err)
    }

    fn has_images(&self, puller: &Value) -> bool {
        let running = self
            .old
            .iter()
            .filter(|it| it["status"]["phase"] == "Running");
        containers(puller).all(|wanted| {
            running.clone().flat_map(containers).any(|it| {
                it["image"] == wanted["image"]
                    && ![it, wanted]
                        .iter()
                        .any(|it| it["imagePullPolicy"] == "Always")
            })
        })
    }
}

/// The manifest of a mover with as few amounts as its namespace's quota demands: a limit would slow it down.
pub(super) async fn admitted_mover(
    client: &Client,
    service: &ServiceName,
    mover: &Manifest,
) -> Result<Manifest, Error> {
    let requests = json!({ "cpu": "10m", "memory": "32Mi" });
    let limits = json!({ "cpu": "500m", "memory": "256Mi" });
    let slot = mover.slot().expect("a mover has a slot");
    for manifest in [
        mover.clone(),
        mover.with_resources(&json!({ "requests": requests })),
        mover.with_resources(&json!({ "requests": requests, "limits": limits })),
    ] {
        let pod = pod(&manifest.slot_workload(service, slot, 1));
        match dry_run::create(client, service.namespace.as_str(), &pod).await {
            // Its own pod may have taken the quota's room.
            Err(error) if dry_run::exceeds_quota(&error) => return Ok(manifest),
            Err(Error::Api(status)) if status.code < 500 => {}
            result => return result.map(|()| manifest),
        }
    }
    Ok(mover.clone())
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["initContainers", "containers"].map(|it| pod["spec"][it].as_array());
    lists.into_iter().flatten().flatten()
}

fn pod(workload: &Value) -> Value {
    let owner = match dry_run::kind_of(workload) {
        (version, "Deployment") => (version, "ReplicaSet"),
        own => own,
    };
    let name = workload["metadata"]["name"].as_str().unwrap_or_default();
    dry_run::pod(&workload["spec"]["template"], owner, name)
}
