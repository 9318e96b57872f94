//! Refuses HorizontalPodAutoscalers on Weft's Deployments and StatefulSets, whose number of pods the leads decide.
//!
//! The autoscaler's controller enforces `minReplicas` and `maxReplicas` whatever else the object says, and gives up only if
//! it cannot read its target. So the agent appends [`SUFFIX`] to the target's name, and says why in an event.
//!
//! An admission policy cannot do this: a Scale has no labels, and Deployments as parameters break other people's policies
//! (kubernetes#130887).

use control_model::{
    goal::{KIND, crd},
    name::ServiceName,
};
use futures::{StreamExt, stream};
use k8s_openapi::api::{
    apps::v1::{Deployment, StatefulSet},
    autoscaling::v2::{CrossVersionObjectReference, HorizontalPodAutoscaler},
};
use kube::{Api, Client, api::ObjectMeta, runtime::watcher::Event};
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use crate::{
    api::writes::{Kind, Object, Op, Write, WriteQueue, Writer},
    cluster::observed::{Mirror, follow},
    manifest::{MANAGED_BY, MANAGER},
    metadata,
};

/// No service's name has a dot, so no workload of Weft's has such a name.
const SUFFIX: &str = ".scaled-by-weft";
const REASON: &str = "AutoscalerRefused";

enum Change {
    Autoscaler(Box<Event<HorizontalPodAutoscaler>>),
    Deployment(Box<Event<Deployment>>),
    StatefulSet(Box<Event<StatefulSet>>),
}

#[derive(Debug)]
struct Autoscaler {
    object: Object,
    resource_version: Option<String>,
    target: CrossVersionObjectReference,
}

#[derive(Debug, Default)]
struct Autoscalers {
    autoscalers: Mirror<Autoscaler>,
    /// The service of each of Weft's Deployments, by `NAMESPACE/NAME`.
    deployments: Mirror<Option<ServiceName>>,
    stateful_sets: Mirror<Option<ServiceName>>,
}

/// Runs until it is dropped.
pub(crate) async fn refuse(client: Client) {
    let own = format!("{MANAGED_BY}={MANAGER}");
    let mut changes = stream::select_all([
        follow(Api::all(client.clone()), "", |it| {
            Change::Autoscaler(Box::new(it))
        }),
        follow(Api::all(client.clone()), &own, |it| {
            Change::Deployment(Box::new(it))
        }),
        follow(Api::all(client.clone()), &own, |it| {
            Change::StatefulSet(Box::new(it))
        }),
    ]);
    let (writer, mut queue) = (Writer::new(client), WriteQueue::default());
    let mut seen = Autoscalers::default();
    loop {
        let due = queue.next_due();
        tokio::select! {
            change = changes.next() => match change {
                Some(Ok(change)) => {
                    seen.take(change);
                    queue.set(seen.writes(), Instant::now());
                }
                Some(Err(error)) => tracing::warn!(
                    %error,
                    help = "harmless if rare; else check the Kubernetes API, and restore missing rights with helm upgrade",
                    "failed to watch autoscalers"
                ),
                None => return,
            },
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                queue.flush(&writer).await;
            }
        }
    }
}

fn workload(meta: &ObjectMeta) -> (String, Option<ServiceName>) {
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let name = meta.name.as_deref().unwrap_or_default();
    (format!("{namespace}/{name}"), metadata::service(meta))
}

impl Autoscalers {
    fn take(&mut self, change: Change) {
        match change {
            Change::Autoscaler(event) => self.autoscalers.take(*event, |it| {
                let spec = it.spec.clone().unwrap_or_default();
                let seen = Autoscaler {
                    object: Object::of(Kind::HorizontalPodAutoscaler, &it.metadata),
                    resource_version: it.metadata.resource_version.clone(),
                    target: spec.scale_target_ref,
                };
                (seen.object.key(), seen)
            }),
            Change::Deployment(event) => self.deployments.take(*event, |it| workload(&it.metadata)),
            Change::StatefulSet(event) => {
                self.stateful_sets.take(*event, |it| workload(&it.metadata))
            }
        }
    }

    fn writes(&self) -> Vec<Write> {
        let mut writes = Vec::new();
        for autoscaler in self.autoscalers.known.values() {
            let (object, target) = (&autoscaler.object, &autoscaler.target);
            let version = target.api_version.as_deref().unwrap_or_default();
            let group = version.split_once('/').map(|(group, _)| group);
            let name = target.name.strip_suffix(SUFFIX).unwrap_or(&target.name);
            if target.kind == KIND && group == Some(crd::GROUP) {
                let note = format!(
                    "spec.scaleTargetRef names {KIND} {name}, which cannot be scaled: delete this autoscaler, and set autoscale or replicas there"
                );
                writes.push(object.write(Op::Warn(REASON, note)));
            }
            let kind = target.kind.as_str();
            let workloads = match (group, kind) {
                (Some("apps"), "Deployment") => &self.deployments,
                (Some("apps"), "StatefulSet") => &self.stateful_sets,
                _ => continue,
            };
            let key = format!("{}/{name}", object.namespace);
            let Some(Some(service)) = workloads.known.get(&key) else {
                continue;
            };
            if target.name == name {
                // The version guards a newer target of its owner's.
                writes.push(object.write(Op::Amend(json!({
                    "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
                    "metadata": { "name": object.name, "resourceVersion": autoscaler.resource_version },
                    "spec": { "scaleTargetRef": { "apiVersion": version, "kind": target.kind, "name": format!("{name}{SUFFIX}") } },
                }))));
            }
            let note = format!(
                "spec.scaleTargetRef names {kind} {name}, which Weft scales, so Weft appends {SUFFIX} to that name: \
                 delete this autoscaler, and set autoscale or replicas of {service} in its MeshApplication or goal file"
            );
            writes.push(object.write(Op::Warn(REASON, note)));
        }
        writes
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;
    use crate::manifest::labels;

    /// The writes for an autoscaler beside Weft's Deployment shop/site-web.
    fn ops(namespace: &str, api_version: &str, kind: &str, name: &str) -> Vec<Op> {
        let labels = labels(&"shop/site/web".parse().unwrap());
        let deployment =
            json!({ "metadata": { "name": "site-web", "namespace": "shop", "labels": labels } });
        let autoscaler = json!({
            "metadata": { "name": "site", "namespace": namespace, "resourceVersion": "7" },
            "spec": { "maxReplicas": 3, "scaleTargetRef": { "apiVersion": api_version, "kind": kind, "name": name } },
        });
        let mut seen = Autoscalers::default();
        let deployment = Event::Apply(from_value(deployment).unwrap());
        seen.take(Change::Deployment(Box::new(deployment)));
        let autoscaler = Event::Apply(from_value(autoscaler).unwrap());
        seen.take(Change::Autoscaler(Box::new(autoscaler)));
        seen.writes().into_iter().map(|it| it.op).collect()
    }

    #[test]
    fn an_autoscaler_loses_its_target_once_and_is_told_the_way_out() {
        let first = ops("shop", "apps/v1", "Deployment", "site-web");
        let [Op::Amend(patch), Op::Warn(REASON, note)] = &first[..] else {
            panic!("{first:?}");
        };
        let way_out = "set autoscale or replicas of shop/site/web";
        assert!(note.contains(way_out), "{note}");
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
        let name = patch["spec"]["scaleTargetRef"]["name"].as_str().unwrap();
        assert_eq!(name, "site-web.scaled-by-weft");
        // The queue does not repeat a warning that stays the same.
        assert_eq!(ops("shop", "apps/v1", "Deployment", name), first[1..]);
    }

    #[test]
    fn other_autoscalers_are_left_alone() {
        for (namespace, api_version, kind, name) in [
            ("shop", "apps/v1", "Deployment", "nginx"),
            ("bank", "apps/v1", "Deployment", "site-web"),
            ("shop", "apps/v1", "StatefulSet", "site-web"),
            ("shop", "example.com/v1", "Deployment", "site-web"),
        ] {
            let ops = ops(namespace, api_version, kind, name);
            assert!(ops.is_empty(), "{ops:?}");
        }
    }

    #[test]
    fn an_autoscaler_of_a_mesh_application_is_only_warned() {
        let ops = ops("shop", "weft.dev/v1alpha1", KIND, "site");
        assert!(matches!(ops[..], [Op::Warn(REASON, _)]), "{ops:?}");
    }
}
