//! The steps of an instance with claims, carried out at the API server.

use std::fmt;

use control_model::{copy::CopyFacts, mover::is_reserved, name::ServiceName};
use k8s_openapi::{
    api::core::v1::{Event, Pod},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    Api, Client, Error,
    api::{DeleteParams, DynamicObject, ListParams, PatchParams},
};
use tokio::{sync::watch, time::timeout};

use super::{
    actions::{Failure, judge},
    egress,
    rehearsal::{self, Rehearsal},
    secrets::Secrets,
    slots::{SetState, SlotStep, Written},
    volume_claims::{self, CachedClaim},
};
use crate::{
    api::{
        dry_run,
        ownership::delete_own,
        request::{ANSWER, put, put_changed},
    },
    cluster::{namespaces::OpenNamespaces, observed::life},
    manifest::{INSTANCE, Manifest, NAME, SLOT, check_name, set_name, slot_secret_name},
    metadata,
    pod_plan::InstanceKey,
};

#[derive(Clone)]
pub(crate) struct SlotActions {
    pub(crate) client: Client,
    pub(crate) open: watch::Receiver<OpenNamespaces>,
}

impl fmt::Debug for SlotActions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlotActions").finish_non_exhaustive()
    }
}

impl SlotActions {
    pub(crate) async fn act(
        &self,
        service: &ServiceName,
        key: InstanceKey,
        step: &SlotStep,
    ) -> Result<Written, Failure> {
        let acted = async {
            match step {
                SlotStep::Apply(manifest) if manifest.slot().is_some_and(|it| it.is_check) => {
                    self.check(service, key, manifest).await
                }
                SlotStep::Apply(manifest) if is_reserved(service) => {
                    let mover = rehearsal::admitted_mover(&self.client, service, manifest).await;
                    self.apply(
                        service,
                        key,
                        &mover.map_err(|error| judge(service, &error))?,
                    )
                    .await
                }
                SlotStep::Apply(manifest) => self.apply(service, key, manifest).await,
                SlotStep::Delete | SlotStep::DeleteWithWarnings => {
                    self.delete(service, key)
                        .await
                        .map_err(|error| judge(service, &error))?;
                    if *step == SlotStep::DeleteWithWarnings
                        && let Err(error) = self.delete_warnings(service, key).await
                    {
                        tracing::debug!(%service, %error, "failed to delete the events of a check");
                    }
                    Ok(Written::Nothing)
                }
            }
        };
        timeout(ANSWER, acted).await.unwrap_or(Err(no_answer()))
    }

    pub(crate) async fn delete_claim(&self, claim: &CachedClaim) -> Result<(), Failure> {
        let deleted = timeout(ANSWER, claim.delete(self.client.clone())).await;
        let deleted = deleted.map_err(|_| no_answer())?;
        deleted.map_err(|error| judge(&claim.service, &error))
    }

    pub(crate) async fn annotate_claim(
        &self,
        claim: &CachedClaim,
        facts: &CopyFacts,
    ) -> Result<(), Failure> {
        let patched = timeout(ANSWER, claim.annotate(self.client.clone(), facts)).await;
        patched
            .map_err(|_| no_answer())?
            .map_err(|error| judge(&claim.service, &error))
    }

    /// Rehearses the successor's start, and then starts the Job that pulls its images.
    async fn check(
        &self,
        service: &ServiceName,
        key: InstanceKey,
        check: &Manifest,
    ) -> Result<Written, Failure> {
        let failed = |error: Error| judge(service, &error);
        // The plan may stem from a cache that lags, and the Job's pod would count against a quota.
        let jobs = self.workloads(service.namespace.as_str(), ("batch/v1", "Job"));
        let job = jobs.get_opt(&check_name(key.1)).await.map_err(failed)?;
        if job.is_some_and(|it| {
            it.data["spec"]["suspend"] == false && instance(service, &it.metadata) == Some(key)
        }) {
            return Ok(Written::Unknown);
        }
        let rehearsal = Rehearsal::new(&self.client, service, key.0)
            .await
            .map_err(failed)?;
        if let Some(successor) = &check.successor {
            rehearsal.start(successor).await?;
        }
        match rehearsal.puller(check).await.map_err(failed)? {
            Some(puller) => self.apply(service, key, &puller).await,
            None => Ok(Written::Checked),
        }
    }

    async fn apply(
        &self,
        service: &ServiceName,
        key: InstanceKey,
        manifest: &Manifest,
    ) -> Result<Written, Failure> {
        let slot = manifest.slot().expect("only orders with a slot come here");
        let (namespace, name) = (service.namespace.as_str(), slot.workload_name(service));
        let (sets, (_, kind)) = (self.workloads(namespace, slot.kind()), slot.kind());
        let secrets = Secrets::new(&self.client, namespace);
        let failed = |error: Error| judge(service, &error);
        // The plan may stem from a cache that lags.
        let found = sets.get_metadata_opt(&name).await.map_err(failed)?;
        let found = found.map(|it| it.metadata);
        match found.as_ref().map(|it| instance(service, it)) {
            Some(None) => {
                return Err(Failure::Denied(format!(
                    "{kind} {namespace}/{name} exists and is not managed by Weft: keep the \
                     service out of this cluster, or give it another name and with that new volumes"
                )));
            }
            Some(Some((_, epoch))) if epoch != key.1 => {
                let reason = format!("epoch {epoch} still has {kind} {name}");
                return Err(Failure::Passes(reason));
            }
            _ => {}
        }
        let lacks_policy = self.open.borrow().is_cluster_wide();
        if lacks_policy && manifest.is_isolated() {
            let applied = egress::apply_policy(&self.client, namespace).await;
            applied.map_err(failed)?;
        }
        // The set comes first, without a pod: a template that is refused leaves no claim, and the Secrets need an owner.
        let owner = match found {
            Some(found) => {
                let name = manifest.secret_name(service);
                secrets.give_back(&name).await.map_err(failed)?;
                found.uid
            }
            None => {
                let empty = manifest.slot_workload(service, slot, 0);
                put(&sets, &name, &empty)
                    .await
                    .map_err(failed)?
                    .metadata
                    .uid
            }
        };
        let owner = owner.unwrap_or_default();
        for claim in &slot.claims {
            let holder = (&slot.holder.0, slot.holder.1);
            volume_claims::provide(self.client.clone(), holder, claim, &PatchParams::default())
                .await?;
        }
        for secret in manifest.secrets(service, &owner) {
            secrets.put(&secret).await.map_err(failed)?;
        }
        let wanted = manifest.slot_workload(service, slot, 1);
        let applied = put_changed(&sets, &name, &wanted)
            .await
            .map_err(failed)?
            .metadata;
        Ok(Written::Applied(SetState {
            // If the set was deleted meanwhile, this differs from the new one's, and the Secrets are applied again.
            uid: owner,
            generation: applied.generation.unwrap_or_default(),
            version: manifest.version.clone(),
        }))
    }

    async fn delete(&self, service: &ServiceName, key: InstanceKey) -> Result<(), Error> {
        let (namespace, name) = (service.namespace.as_str(), set_name(service, key.0));
        let secrets = Secrets::new(&self.client, namespace);
        secrets.release(&slot_secret_name(service, key)).await?;
        let is_own = |it: &ObjectMeta| instance(service, it) == Some(key);
        for kind in [("apps/v1", "StatefulSet"), ("batch/v1", "Job")] {
            delete_own(&self.workloads(namespace, kind), &name, is_own).await?;
        }
        delete_own(
            &self.workloads(namespace, ("batch/v1", "Job")),
            &check_name(key.1),
            is_own,
        )
        .await?;
        // The garbage collector would do it later, and never for a pod that a user has orphaned.
        let pods = Api::<Pod>::namespaced(self.client.clone(), namespace);
        let of_slot =
            ListParams::default().labels(&format!("{NAME}={},{SLOT}={}", service.service, key.0));
        for pod in pods.list(&of_slot).await? {
            delete_own(&pods, &pod.metadata.name.unwrap_or_default(), is_own).await?;
        }
        Ok(())
    }

    async fn delete_warnings(&self, service: &ServiceName, key: InstanceKey) -> Result<(), Error> {
        let events = Api::<Event>::namespaced(self.client.clone(), service.namespace.as_str());
        for reason in ["Failed", "BackoffLimitExceeded"] {
            for event in events
                .list(&ListParams::default().fields(&format!("reason={reason}")))
                .await?
            {
                if event
                    .involved_object
                    .name
                    .is_some_and(|it| it.starts_with(&check_name(key.1)))
                {
                    events
                        .delete(
                            &event.metadata.name.unwrap_or_default(),
                            &DeleteParams::default(),
                        )
                        .await?;
                }
            }
        }
        Ok(())
    }

    fn workloads(&self, namespace: &str, kind: (&str, &str)) -> Api<DynamicObject> {
        dry_run::api(&self.client, namespace, kind)
    }
}

fn no_answer() -> Failure {
    Failure::Passes(format!("no answer within {ANSWER:?}"))
}

/// The instance of `service` that an object belongs to.
fn instance(service: &ServiceName, object: &ObjectMeta) -> Option<InstanceKey> {
    let key = life(metadata::annotation(object, INSTANCE)?);
    key.filter(|_| metadata::service(object).as_ref() == Some(service))
}
