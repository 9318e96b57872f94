//! Writes to the API server as data, and the queue that carries them out.
//!
//! The controller names every write that is still wanted, in each round. One that stays wanted, because it failed or the
//! watch has not shown it yet, waits for its back-off.

use std::{collections::BTreeMap, time::Duration};

use control_model::goal::{KIND, crd};
use futures::{StreamExt, stream};
use k8s_openapi::{
    api::core::v1::{Endpoints, ObjectReference, Pod},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
    jiff::Timestamp,
};
use kube::{
    Api, Client, Error,
    api::{
        ApiResource, DeleteParams, DynamicObject, EvictParams, GroupVersionKind, Patch,
        PatchParams, Preconditions,
    },
    runtime::events::{Event, EventType, Recorder},
};
use netmanager_api::causes::chain;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::{
    backoff::Backoff,
    dry_run,
    node_marks::NodeMarks,
    ownership::{FOREIGN_NAME, check, put_own},
    request::{ANSWER, AT_ONCE, gone_is_done, put},
};
use crate::manifest::MANAGER;

/// The interval of a warning whose cause lasts: the API server keeps events for an hour.
const REMINDER: Duration = Duration::from_secs(30 * 60);
/// The client retries the 429 of an exhausted disruption budget by itself, which would hold up the queue.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The API server's limit for the note of an event, bytes.
const NOTE: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Deployment,
    EndpointSlice,
    Endpoints,
    HorizontalPodAutoscaler,
    MeshApplication,
    Namespace,
    NetworkPolicy,
    Node,
    Pod,
    Secret,
    Service,
    ServiceExport,
    ServiceImport,
}

impl Kind {
    pub(crate) fn resource(self) -> ApiResource {
        let (group, version, kind) = match self {
            Self::Deployment => ("apps", "v1", "Deployment"),
            Self::EndpointSlice => ("discovery.k8s.io", "v1", "EndpointSlice"),
            Self::Endpoints => ("", "v1", "Endpoints"),
            Self::HorizontalPodAutoscaler => ("autoscaling", "v2", "HorizontalPodAutoscaler"),
            Self::MeshApplication => (crd::GROUP, crd::VERSION, KIND),
            Self::Namespace => ("", "v1", "Namespace"),
            Self::NetworkPolicy => ("networking.k8s.io", "v1", "NetworkPolicy"),
            Self::Node => ("", "v1", "Node"),
            Self::Pod => ("", "v1", "Pod"),
            Self::Secret => ("", "v1", "Secret"),
            Self::Service => ("", "v1", "Service"),
            Self::ServiceExport => ("multicluster.x-k8s.io", "v1beta1", "ServiceExport"),
            Self::ServiceImport => ("multicluster.x-k8s.io", "v1beta1", "ServiceImport"),
        };
        ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind))
    }
}

/// A reference to an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Object {
    pub(crate) kind: Kind,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// Empty for one that is yet to be made.
    pub(crate) uid: String,
}

impl Object {
    pub(crate) fn of(kind: Kind, metadata: &ObjectMeta) -> Self {
        Self {
            kind,
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            uid: metadata.uid.clone().unwrap_or_default(),
        }
    }

    /// `NAMESPACE/NAME`.
    pub(crate) fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    pub(crate) fn write(&self, op: Op) -> Write {
        Write {
            object: self.clone(),
            op,
            delay: Duration::ZERO,
            owner: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    /// Server-side apply of the whole object, unless somebody else's has the name.
    Apply(Value),
    /// Server-side apply of some fields of a user's object.
    Amend(Value),
    /// A merge patch of its metadata.
    Metadata(Value),
    /// A condition without a time of transition gets the time of the write.
    Status(crd::Status),
    /// Merge-patches the status of an object of any kind.
    StatusFields(Value),
    /// Sets Weft's label and taint of a node.
    Mark(NodeMarks),
    Delete,
    /// A pod's deletion within its disruption budget.
    Evict,
    /// An event with reason and note.
    Warn(&'static str, String),
    /// An event of type `Normal`, with reason and note.
    Inform(&'static str, String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Write {
    pub(crate) object: Object,
    pub(crate) op: Op,
    /// Time that the write must stay wanted before it runs, because its cause may be transient.
    pub(crate) delay: Duration,
    /// The user's object that lacks something while the write fails, if that is another.
    pub(crate) owner: Option<Object>,
}

impl Write {
    pub(crate) fn after(self, delay: Duration) -> Self {
        Self { delay, ..self }
    }

    pub(crate) fn on_behalf_of(self, owner: &Object) -> Self {
        Self {
            owner: Some(owner.clone()),
            ..self
        }
    }
}

/// Carries out single writes.
pub(crate) struct Writer {
    client: Client,
}

impl Writer {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    pub(crate) async fn write(&self, Write { object, op, .. }: &Write) -> Result<(), Error> {
        let (client, resource) = (self.client.clone(), object.kind.resource());
        let api: Api<DynamicObject> = match object.kind {
            Kind::Node => Api::all_with(client, &resource),
            _ => Api::namespaced_with(client, &object.namespace, &resource),
        };
        let name = &object.name;
        let params = PatchParams {
            field_manager: Some(MANAGER.to_owned()),
            ..PatchParams::default()
        };
        if object.kind == Kind::Pod && matches!(op, Op::Delete | Op::Evict) {
            gone_is_done(self.check_successor(&api, object).await)?;
        }
        gone_is_done(match op {
            Op::Apply(wanted) => {
                // Kubernetes deletes the Endpoints of a Service's name with it.
                if object.kind == Kind::Service {
                    let endpoints =
                        Api::<Endpoints>::namespaced(self.client.clone(), &object.namespace);
                    check(&endpoints, "Endpoints", name).await?;
                }
                put_own(&api, name, wanted).await
            }
            Op::Amend(wanted) => put(&api, name, wanted).await.map(drop),
            Op::Metadata(metadata) => {
                let patch = Patch::Merge(json!({ "metadata": metadata }));
                api.patch(name, &params, &patch).await.map(drop)
            }
            Op::Status(status) => {
                let mut status = status.clone();
                for it in status
                    .conditions
                    .iter_mut()
                    .filter(|it| it.last_transition_time.is_empty())
                {
                    it.last_transition_time = format!("{:.0}", Timestamp::now());
                }
                let patch = Patch::Merge(json!({ "status": status }));
                api.patch_status(name, &params, &patch).await.map(drop)
            }
            Op::StatusFields(status) => {
                let mut status = status.clone();
                let conditions = status.get_mut("conditions").and_then(Value::as_array_mut);
                for it in conditions.into_iter().flatten() {
                    if it.is_object() && it["lastTransitionTime"].is_null() {
                        it["lastTransitionTime"] = json!(format!("{:.0}", Timestamp::now()));
                    }
                }
                let patch = Patch::Merge(json!({ "status": status }));
                api.patch_status(name, &params, &patch).await.map(drop)
            }
            Op::Delete => {
                let same = Preconditions {
                    uid: Some(object.uid.clone()),
                    resource_version: None,
                };
                api.delete(name, &DeleteParams::default().preconditions(same))
                    .await
                    .map(drop)
            }
            Op::Mark(marks) => marks.write(&self.client, name).await,
            Op::Evict => self.evict(object).await,
            Op::Warn(reason, note) => self.warn(object, reason, note).await,
            Op::Inform(reason, note) => self.record(object, EventType::Normal, reason, note).await,
        })
    }

    /// Fails if the pod's controller could not make another: a pod without `net1` still serves its ClusterIP.
    async fn check_successor(&self, api: &Api<DynamicObject>, pod: &Object) -> Result<(), Error> {
        let mut old = json!(api.get(&pod.name).await?);
        (old["spec"]["nodeName"], old["spec"]["ephemeralContainers"]) = (Value::Null, Value::Null);
        let owner = &old["metadata"]["ownerReferences"][0];
        let Some(name) = owner["name"].as_str() else {
            return Ok(());
        };
        let next = dry_run::pod(&old, dry_run::kind_of(owner), name);
        let created = dry_run::create(&self.client, &pod.namespace, &next).await;
        dry_run::after(Some(&old), created)
    }

    /// An eviction that times out stays wanted, and is tried again after its back-off.
    async fn evict(&self, pod: &Object) -> Result<(), Error> {
        let same = Preconditions {
            uid: Some(pod.uid.clone()),
            resource_version: None,
        };
        let params = EvictParams {
            delete_options: Some(DeleteParams::default().preconditions(same)),
            ..EvictParams::default()
        };
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace);
        let name = pod.key();
        match timeout(EVICTION_TIMEOUT, api.evict(&pod.name, &params)).await {
            Ok(result) => result.map(|_| {
                tracing::info!(name, "evicted a pod without net1, Weft's network interface")
            }),
            Err(_) => {
                tracing::warn!(
                    name,
                    help =
                        "the pod lacks net1 and must be replaced: relax its budget, or delete it",
                    "a pod eviction timed out: check the PodDisruptionBudget"
                );
                Ok(())
            }
        }
    }

    pub(crate) async fn warn(
        &self,
        object: &Object,
        reason: &str,
        note: &str,
    ) -> Result<(), Error> {
        self.record(object, EventType::Warning, reason, note).await
    }

    async fn record(
        &self,
        object: &Object,
        type_: EventType,
        reason: &str,
        note: &str,
    ) -> Result<(), Error> {
        let resource = object.kind.resource();
        let regarding = ObjectReference {
            api_version: Some(resource.api_version),
            kind: Some(resource.kind),
            namespace: Some(object.namespace.clone()).filter(|it| !it.is_empty()),
            name: Some(object.name.clone()),
            uid: Some(object.uid.clone()),
            ..ObjectReference::default()
        };
        let event = Event {
            type_,
            reason: reason.to_owned(),
            note: Some(note[..note.floor_char_boundary(NOTE)].to_owned()),
            action: "Reconcile".to_owned(),
            secondary: None,
        };
        // A recorder that is kept would count a new note as a repetition of the last.
        Recorder::new(self.client.clone(), "weft-agent".into())
            .publish(&event, &regarding)
            .await
    }
}

/// The writes that are wanted, by object.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue(BTreeMap<Object, Vec<(Write, Backoff)>>);

impl WriteQueue {
    /// Takes the complete list of wanted writes.
    pub(crate) fn set(&mut self, writes: Vec<Write>, now: Instant) {
        let before = std::mem::take(&mut self.0);
        for write in writes {
            let known = before
                .get(&write.object)
                .into_iter()
                .flatten()
                .find(|(it, _)| *it == write);
            let backoff = known.map_or(Backoff::new(now + write.delay), |(_, it)| *it);
            self.0
                .entry(write.object.clone())
                .or_default()
                .push((write, backoff));
        }
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.0.values().flatten().map(|(_, it)| it.due).min()
    }

    /// Carries out one batch of the due writes: the next round does not wait for a long queue.
    pub(crate) async fn flush(&mut self, writer: &Writer) -> Vec<Outcome> {
        let now = Instant::now();
        let mut due: Vec<_> = self
            .0
            .values_mut()
            .flatten()
            .filter(|(_, it)| it.due <= now)
            .collect();
        due.sort_by_key(|(_, it)| it.due);
        let writing = stream::FuturesUnordered::new();
        for (write, backoff) in due.into_iter().take(AT_ONCE) {
            writing.push(attempt(writer, write, backoff));
        }
        writing.collect().await
    }
}

pub(crate) type Outcome = (Object, Result<(), WriteError>);

#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    /// A user's object has the name.
    #[error("{0}")]
    ForeignName(String),
    #[error("{0}")]
    Other(String),
}

impl From<Error> for WriteError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(it) if it.reason == FOREIGN_NAME => Self::ForeignName(it.message),
            Error::Api(status) => Self::Other(status.message),
            error => Self::Other(chain(&error)),
        }
    }
}

async fn attempt(writer: &Writer, write: &Write, backoff: &mut Backoff) -> Outcome {
    let result = match timeout(ANSWER, writer.write(write)).await {
        Ok(result) => result.map_err(WriteError::from),
        Err(error) => Err(WriteError::Other(error.to_string())),
    };
    *backoff = backoff.next(Instant::now());
    match &result {
        Ok(()) if matches!(write.op, Op::Warn(..) | Op::Inform(..)) => backoff.due += REMINDER,
        Ok(()) => {}
        Err(error) => {
            let (kind, name) = (write.object.kind, write.object.key());
            let error = error.to_string();
            tracing::warn!(
                ?kind,
                name,
                error,
                help = "remove what the Kubernetes API objects to, such as a quota, Pod Security or a webhook; restore missing rights with helm upgrade",
                "failed to write a Kubernetes object"
            );
        }
    }
    (write.object.clone(), result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pod_stays_while_its_successor_would_be_denied() {
        let owner =
            json!({ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "u" });
        let pod = json!({ "metadata": { "name": "web-1", "namespace": "shop", "ownerReferences": [owner] } });
        let object = Object::of(
            Kind::Pod,
            &serde_json::from_value(pod["metadata"].clone()).unwrap(),
        );
        let writer = Writer::new(crate::api::fake_api::by_request(
            move |request| match request.uri().to_string() {
                uri if uri.contains("dryRun") => (403, "no label".to_owned()),
                _ if request.method() == "GET" => (200, pod.to_string()),
                uri => panic!("{uri}"),
            },
        ));
        for op in [Op::Delete, Op::Evict] {
            let written = writer.write(&object.write(op)).await;
            assert!(matches!(written, Err(Error::Api(it)) if it.message == "no label"));
        }
    }

    #[test]
    fn a_write_waits_only_while_it_stays_wanted() {
        let (start, delay) = (Instant::now(), Duration::from_secs(10));
        let write = Object::of(Kind::Pod, &ObjectMeta::default())
            .write(Op::Delete)
            .after(delay);
        let mut queue = WriteQueue::default();
        queue.set(vec![write.clone()], start);
        queue.set(vec![write.clone()], start + delay / 2);
        assert_eq!(queue.next_due(), Some(start + delay));
        queue.set(Vec::new(), start + delay / 2);
        assert_eq!(queue.next_due(), None);
        queue.set(vec![write], start + delay);
        assert_eq!(queue.next_due(), Some(start + delay * 2));
    }
}
