//! Steps of a plan, carried out at the API server.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use control_model::name::ServiceName;
use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::Pod,
};
use kube::{
    Api, Client, Error, Resource,
    api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams},
};
use netmanager_api::causes::chain;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{
    egress,
    secrets::{Ownership, Secrets},
};
use crate::{
    api::{
        dry_run,
        ownership::{conflict, delete_own},
        request::{ANSWER, gone_is_done, is_rbac_denial, put, put_changed, rbac_remedy},
        writes::{Kind, Object, Writer},
    },
    cluster::{namespaces::OpenNamespaces, observed::DELETION_COST},
    manifest::{INSTANCES, MANAGER, Manifest, VERSION, forwarder::TARGETS, object_name},
    metadata,
    pod_plan::{INSTANCE, Rollout, Step},
};

/// Time before a name owned by someone else is checked again.
const FOREIGN: Duration = Duration::from_secs(30);

/// The reason a service's plan failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// The API server refuses: another cluster may take the service.
    #[error("{0}")]
    Denied(String),
    /// A webhook is down, or the API server refuses a write that no new instance needs.
    #[error("{0}")]
    Blocked(String),
    /// A claim is not the copy that the order names, so no pod may start on it.
    #[error("{0}")]
    WrongCopy(String),
    /// It may succeed later.
    #[error("the API server request failed: {0}")]
    Passes(String),
}

struct WrittenSecrets {
    /// The Deployment's UID.
    owner: Option<String>,
    is_shared: bool,
    has_all_versions: bool,
}

struct Applied {
    rollout: Rollout,
    /// The Deployment's UID and generation afterwards.
    state: (String, i64),
}

/// The API client, and a record of the Deployments applied with it.
pub(crate) struct Actions {
    client: Client,
    writer: Writer,
    open: watch::Receiver<OpenNamespaces>,
    applied: Mutex<BTreeMap<String, Applied>>,
    /// Names owned by someone else, each with the entry's expiry.
    foreign: Mutex<BTreeMap<String, Instant>>,
}

impl fmt::Debug for Actions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Actions").finish_non_exhaustive()
    }
}

impl Actions {
    pub(crate) fn new(client: Client, open: watch::Receiver<OpenNamespaces>) -> Self {
        Self {
            open,
            writer: Writer::new(client.clone()),
            client,
            applied: Mutex::default(),
            foreign: Mutex::default(),
        }
    }

    /// The last apply to a Deployment, if it led to this generation.
    pub(crate) fn applied(&self, key: &str, generation: i64) -> Option<Rollout> {
        let all = lock(&self.applied);
        all.get(key)
            .filter(|it| it.state.1 == generation)
            .map(|it| it.rollout.clone())
    }

    /// Whether somebody else's Deployment has this name.
    pub(crate) fn is_foreign(&self, key: &str) -> bool {
        let until = lock(&self.foreign).get(key).copied();
        until.is_some_and(|until| Instant::now() < until)
    }

    /// Carries out steps in their order, up to the first failure that later ones cannot do without.
    pub(crate) async fn carry_out(
        &self,
        service: &ServiceName,
        steps: &[Step],
    ) -> Result<(), Failure> {
        let mut result = Ok(());
        for step in steps {
            tracing::debug!(%service, ?step, "applying a change to Kubernetes");
            let failure = match timeout(ANSWER, self.act(service, step)).await {
                Ok(Ok(())) => continue,
                Ok(Err(error)) => judge(service, &error),
                Err(_) => Failure::Passes(format!("no answer within {ANSWER:?}")),
            };
            match (step, failure) {
                // The worker remembers the pod's instance, and a stopped instance's pod must make way in any case.
                (
                    Step::Assign { .. } | Step::Retarget { .. },
                    Failure::Denied(why) | Failure::Blocked(why),
                )
                | (Step::Prepare(_), Failure::Denied(why)) => result = Err(Failure::Blocked(why)),
                // An older version's trouble is no reason to refuse the newest.
                (Step::Retain { .. } | Step::Scale { .. }, Failure::Denied(why)) => {
                    return Err(Failure::Blocked(why));
                }
                (_, failure) => return Err(failure),
            }
        }
        result
    }

    async fn act(&self, service: &ServiceName, step: &Step) -> Result<(), Error> {
        let namespace = service.namespace.as_str();
        let pods = || Api::<Pod>::namespaced(self.client.clone(), namespace);
        let sets = || Api::<ReplicaSet>::namespaced(self.client.clone(), namespace);
        match step {
            Step::Assign {
                pod,
                instance: (number, epoch),
            } => annotate(&pods(), pod, INSTANCE, &format!("{number}@{epoch}")).await,
            Step::Retarget { pod, targets } => annotate(&pods(), pod, TARGETS, targets).await,
            Step::Mark { pod } => annotate(&pods(), pod, DELETION_COST, "-1").await,
            Step::Pause { next } => self.pause(service, next).await,
            Step::Prepare(rollout) => self.write_secrets(service, rollout).await.map(drop),
            Step::Rehearse(rollout) => self.rehearse(service, rollout).await,
            Step::Apply(rollout) => self.apply(service, rollout).await,
            Step::Retain {
                manifest,
                template_hash,
                replicas,
            } => {
                self.retain(service, manifest, template_hash, *replicas)
                    .await
            }
            Step::Scale {
                replica_set,
                replicas: 0,
            } => delete(&sets(), replica_set, &DeleteParams::background()).await,
            Step::Scale {
                replica_set,
                replicas,
            } => {
                let patch = Patch::Merge(json!({ "spec": { "replicas": replicas } }));
                gone_is_done(
                    sets()
                        .patch(replica_set, &PatchParams::default(), &patch)
                        .await
                        .map(drop),
                )
            }
            Step::Release { replica_set } => {
                delete(&sets(), replica_set, &DeleteParams::orphan()).await
            }
            Step::End { pod } => delete(&pods(), pod, &DeleteParams::default()).await,
            Step::Delete => {
                let name = object_name(service);
                lock(&self.applied).remove(&format!("{namespace}/{name}"));
                let deployments = Api::<Deployment>::namespaced(self.client.clone(), namespace);
                Secrets::new(&self.client, namespace).release(&name).await?;
                delete_own(&deployments, &name, |it| {
                    metadata::service(it).as_ref() == Some(service)
                })
                .await
            }
        }
    }

    async fn rehearse(&self, service: &ServiceName, rollout: &Rollout) -> Result<(), Error> {
        self.write_secrets(service, rollout).await?;
        let (namespace, manifest) = (service.namespace.as_str(), &rollout.manifest);
        let deployments = Api::<Deployment>::namespaced(self.client.clone(), namespace);
        let wanted = Patch::Apply(manifest.deployment(service, rollout.replicas));
        let params = PatchParams::apply(MANAGER).force().dry_run();
        deployments
            .patch(&object_name(service), &params, &wanted)
            .await?;
        // As the Deployment's controller would make it.
        let mut set = manifest.replica_set(
            service,
            &manifest.version,
            rollout.replicas,
            dry_run::NO_UID,
        );
        set["metadata"]["labels"] = set["spec"]["template"]["metadata"]["labels"].clone();
        dry_run::create(&self.client, namespace, &set).await
    }

    async fn pause(&self, service: &ServiceName, next: &str) -> Result<(), Error> {
        let (namespace, name) = (service.namespace.as_str(), object_name(service));
        let deployments = Api::<Deployment>::namespaced(self.client.clone(), namespace);
        // The plan may stem from a cache that lags behind the last apply.
        let found = deployments.get_metadata_opt(&name).await?;
        let is_due = found.is_some_and(|it| {
            metadata::service(&it.metadata).as_ref() == Some(service)
                && metadata::annotation(&it.metadata, VERSION) != Some(next)
        });
        if !is_due {
            return Ok(());
        }
        // Without the record, the next plan applies whatever it wants, and reports no repair.
        lock(&self.applied).remove(&format!("{namespace}/{name}"));
        let patch = Patch::Merge(json!({ "spec": { "paused": true } }));
        let params = PatchParams::default();
        gone_is_done(deployments.patch(&name, &params, &patch).await.map(drop))
    }

    async fn retain(
        &self,
        service: &ServiceName,
        manifest: &Manifest,
        template_hash: &str,
        replicas: usize,
    ) -> Result<(), Error> {
        let namespace = service.namespace.as_str();
        let deployments = Api::<Deployment>::namespaced(self.client.clone(), namespace);
        let found = deployments.get_metadata_opt(&object_name(service)).await?;
        let Some(owner) = found.map(|it| Object::of(Kind::Deployment, &it.metadata)) else {
            return Ok(());
        };
        let set = serde_json::from_value(manifest.replica_set(
            service,
            template_hash,
            replicas,
            &owner.uid,
        ))
        .map_err(Error::SerdeError)?;
        let sets = dry_run::api(&self.client, namespace, ("apps/v1", "ReplicaSet"));
        match sets.create(&PostParams::default(), &set).await {
            // The cache lags.
            Err(Error::Api(status)) if status.reason == "AlreadyExists" => Ok(()),
            Err(Error::Api(status)) => {
                let note = format!(
                    "nothing replaces the pods of its older version, whose ReplicaSet is refused: {}",
                    status.message
                );
                self.writer.warn(&owner, "FailedCreate", &note).await?;
                Err(Error::Api(status))
            }
            result => result.map(drop),
        }
    }

    /// The Secrets precede the pods, which read them only once. Returns the Deployment as it was, and the Secrets' state.
    async fn write_secrets(
        &self,
        service: &ServiceName,
        rollout: &Rollout,
    ) -> Result<(Option<ObjectMeta>, WrittenSecrets), Error> {
        let (namespace, name) = (service.namespace.as_str(), object_name(service));
        let key = format!("{namespace}/{name}");
        let deployments = Api::<Deployment>::namespaced(self.client.clone(), namespace);
        // Check every time: someone may have replaced our Deployment with theirs.
        let found = deployments
            .get_metadata_opt(&name)
            .await?
            .map(|it| it.metadata);
        if let Some(found) = found
            .as_ref()
            .filter(|it| metadata::service(it).as_ref() != Some(service))
        {
            lock(&self.foreign).insert(key, Instant::now() + FOREIGN);
            return Err(conflict("Deployment", found));
        }
        let secrets = Secrets::new(&self.client, namespace);
        if found.is_some() && !lock(&self.applied).contains_key(&key) {
            secrets.give_back(&name).await?;
        }
        let kept = match rollout.keeps_keys {
            true => secrets.data(&name).await?,
            false => BTreeMap::new(),
        };
        let merged = rollout.manifest.beside(&rollout.older, kept);
        let manifest = merged.as_ref().unwrap_or(&rollout.manifest);
        // No pod may come to mount a user's Secret.
        let mut is_shared = false;
        for secret in manifest.secrets(service, "") {
            is_shared |= secrets.check(&secret).await? == Ownership::Shared;
        }
        let lacks_policy = self.open.borrow().is_cluster_wide();
        if lacks_policy && manifest.is_isolated() {
            egress::apply_policy(&self.client, namespace).await?;
        }
        // They need the Deployment as their owner.
        let mut owner = found.as_ref().and_then(|it| it.uid.clone());
        if owner.is_none() && !manifest.secrets(service, "").is_empty() {
            owner = put(&deployments, &name, &manifest.deployment(service, 0))
                .await?
                .metadata
                .uid;
        }
        for secret in manifest.secrets(service, owner.as_deref().unwrap_or_default()) {
            secrets.put(&secret).await?;
        }
        let has_all_versions = merged.is_some();
        Ok((
            found,
            WrittenSecrets {
                owner,
                is_shared,
                has_all_versions,
            },
        ))
    }

    async fn apply(&self, service: &ServiceName, rollout: &Rollout) -> Result<(), Error> {
        let (namespace, name) = (service.namespace.as_str(), object_name(service));
        let key = format!("{namespace}/{name}");
        let deployments = Api::<Deployment>::namespaced(self.client.clone(), namespace);
        let written = self.write_secrets(service, rollout).await;
        // It counts as applied only with its Secrets.
        let before = lock(&self.applied).remove(&key).map(|it| it.state);
        let (found, secrets) = written?;
        let mut wanted = rollout.manifest.deployment(service, rollout.replicas);
        let instances = rollout
            .instances
            .iter()
            .map(|((number, epoch), version)| format!("{number}@{epoch}={version}"));
        wanted["metadata"]["annotations"][INSTANCES] = json!(Vec::from_iter(instances).join(","));
        let metadata = match found {
            Some(_) => put_changed(&deployments, &name, &wanted).await?.metadata,
            None => put(&deployments, &name, &wanted).await?.metadata,
        };
        let object = Object::of(Kind::Deployment, &metadata);
        if !secrets.has_all_versions {
            let note = "the files and secrets of its old and new version exceed a Secret's 1 MiB together, so no old pod can start again during this update: move large files into the image";
            self.writer.warn(&object, "SecretTooLarge", note).await?;
        }
        let now = (object.uid.clone(), metadata.generation.unwrap_or_default());
        let found = found.and_then(|it| it.uid.zip(it.generation));
        let is_repair = before.is_some() && found != before && found.as_ref() != Some(&now);
        // Without the record, each round applies again, and makes Weft's own Secret once the user's has gone.
        if !secrets.is_shared && secrets.owner.is_none_or(|it| it == object.uid) {
            lock(&self.applied).insert(
                key,
                Applied {
                    rollout: rollout.clone(),
                    state: now,
                },
            );
        }
        if is_repair {
            let note = format!(
                "it was changed or deleted by hand, and is put back: change the goal of {service} instead"
            );
            self.writer.warn(&object, "Repaired", &note).await?;
        }
        Ok(())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn annotate(pods: &Api<Pod>, pod: &str, key: &str, value: &str) -> Result<(), Error> {
    let patch = json!({ "metadata": { "annotations": { key: value } } });
    let patched = pods
        .patch_metadata(pod, &PatchParams::default(), &Patch::Merge(patch))
        .await;
    gone_is_done(patched.map(|_| ()))
}

async fn delete<K>(api: &Api<K>, name: &str, params: &DeleteParams) -> Result<(), Error>
where
    K: Clone + DeserializeOwned + fmt::Debug + Resource,
{
    gone_is_done(api.delete(name, params).await.map(|_| ()))
}

/// Classifies an error as transient or permanent.
pub(crate) fn judge(service: &ServiceName, error: &Error) -> Failure {
    let namespace = &service.namespace;
    match error {
        Error::Api(status) if status.code == 404 => Failure::Denied(format!(
            "there is no namespace {namespace} in this cluster: kubectl create namespace {namespace}"
        )),
        Error::Api(status) if status.code == 403 && is_rbac_denial(&status.message) => {
            let remedy = rbac_remedy(namespace.as_str());
            Failure::Denied(format!("{}: {remedy}", status.message))
        }
        // Server-side apply answers with 500 to an unknown field or a wrong type.
        Error::Api(status) if status.message.contains("failed to create typed patch") => {
            let detail = status.message.split_once("): ");
            let detail = detail.map_or(status.message.as_str(), |(_, detail)| detail);
            let detail = detail.replace(".spec.template.", "podTemplate.");
            Failure::Denied(format!("{detail}: correct it in the goal file"))
        }
        Error::Api(status) if status.message.contains("failed calling webhook") => {
            Failure::Blocked(status.message.clone())
        }
        // Somebody else was faster, or the API server is busy.
        Error::Api(status) if matches!(status.code, 408 | 409 | 429) => {
            Failure::Passes(status.message.clone())
        }
        Error::Api(status) if (400..500).contains(&status.code) => {
            Failure::Denied(status.message.clone())
        }
        error => Failure::Passes(chain(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_secret_is_written_before_the_deployment_gets_more_pods() {
        let service = "shop/web/front".parse().unwrap();
        let found = json!({ "metadata": { "namespace": "shop", "uid": "u", "labels": crate::manifest::labels(&service) } });
        let (sender, writes) = std::sync::mpsc::channel();
        let client = crate::api::fake_api::client(move |uri| {
            if uri.contains("force=true") {
                sender
                    .send(uri.rsplit('/').nth(1).unwrap().to_owned())
                    .unwrap();
            }
            (200, found.to_string())
        });
        let orders = [(
            (0, 1),
            crate::pod_plan::Order::Run(crate::pod_plan::tests::manifest(1)),
        )]
        .into();
        let plan = crate::pod_plan::plan(&service, &orders, &[], None);
        let actions = Actions::new(client, watch::Sender::default().subscribe());
        actions.carry_out(&service, &plan.steps).await.unwrap();
        assert_eq!(
            Vec::from_iter(writes.try_iter()),
            ["secrets", "deployments"]
        );
    }

    #[test]
    fn only_a_missing_permission_points_to_the_chart() {
        let service = "shop/web/front".parse().unwrap();
        let explained = |message: &str| {
            let status = kube::core::Status::failure(message, "Forbidden").with_code(403);
            judge(&service, &Error::Api(Box::new(status))).to_string()
        };
        let denied = r#"User "a" cannot get resource "deployments" in API group "apps""#;
        assert!(explained(denied).ends_with("value namespaces"));
        let quota = "exceeded quota: team, requested: count/deployments.apps=1";
        assert_eq!(explained(quota), quota);
    }

    #[test]
    fn an_unknown_field_of_a_pod_template_is_refused_by_its_name() {
        let message = "failed to create typed patch object (shop/web-front; apps/v1, Kind=Deployment): \
            .spec.template.spec.toleration: field not declared in schema";
        let status = kube::core::Status::failure(message, "").with_code(500);
        let service = "shop/web/front".parse().unwrap();
        let failure = judge(&service, &Error::Api(Box::new(status)));
        assert!(
            matches!(&failure, Failure::Denied(it) if it.starts_with("podTemplate.spec.toleration:")),
            "{failure}"
        );
    }

    #[test]
    fn an_instance_goes_elsewhere_after_a_denial_and_waits_after_a_passing_failure() {
        let service = "shop/web/front".parse().unwrap();
        let failure_of = |code| {
            let status = kube::core::Status::failure("no", "x").with_code(code);
            judge(&service, &Error::Api(Box::new(status)))
        };
        for code in [400, 403, 404, 422] {
            assert!(matches!(failure_of(code), Failure::Denied(_)), "{code}");
        }
        for code in [408, 409, 429, 500, 503] {
            assert!(matches!(failure_of(code), Failure::Passes(_)), "{code}");
        }
        assert!(
            failure_of(404)
                .to_string()
                .contains("kubectl create namespace shop")
        );
    }
}
