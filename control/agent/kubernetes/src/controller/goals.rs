//! MeshApplications as goals for the leads, and the leads' answers as their status.
//!
//! An object is declared only once it has the finalizer, so that its deletion is never missed. The finalizer goes when the
//! last instance has ended, or when the owner abandons the wait. An object that goes with its CRD deletes nothing.

use std::time::Duration;

use control_api::declared::{
    ABORT, Goal, GoalPhase, GoalState, GoalStates, Goals, PROMOTE, RolloutAnnotations,
};
use control_model::{
    goal::crd::{self, Condition, Status},
    name::{AppName, Name},
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{Api, Client, Error, api::DynamicObject};
use serde::Deserialize;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::admission::Admission;
use crate::{
    api::{
        request::ANSWER,
        writes::{Kind, Object, Op, Write},
    },
    cluster::observed::Mirror,
    metadata::annotation,
};

const FINALIZER: &str = "weft.dev/instances";
/// The annotation that lets a deletion finish without waiting.
const ABANDON: &str = "weft.dev/abandon";
/// The time without an answer after which the leads count as away; longer than an election.
pub(super) const SILENCE: Duration = Duration::from_secs(10);
const MAX_VALUE_CHARS: usize = 40;
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The cause of a MeshApplication's deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deletion {
    OfObject,
    /// Kubernetes deletes all objects of a CRD with it, but nobody has asked to end their applications.
    OfDefinition,
    /// The agent may not read the CRD, perhaps because its role is being deleted too.
    Unknown,
}

impl Deletion {
    /// Asks the API server, for as long as it takes: a cache could lag behind the object's event.
    pub(super) async fn find(client: Client) -> Self {
        let definitions = Api::<CustomResourceDefinition>::all(client);
        let name = format!("{}.{}", crd::PLURAL, crd::GROUP);
        loop {
            match timeout(ANSWER, definitions.get_metadata(&name)).await {
                Ok(Ok(it)) if it.metadata.deletion_timestamp.is_none() => return Self::OfObject,
                Ok(Ok(_)) => return Self::OfDefinition,
                Ok(Err(Error::Api(it))) if it.code == 404 => return Self::OfDefinition,
                Ok(Err(Error::Api(it))) if it.code == 403 => return Self::Unknown,
                error => tracing::debug!(?error, "failed to read the CRD"),
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// A MeshApplication.
#[derive(Debug)]
pub(crate) struct CachedGoal {
    pub(crate) object: Object,
    created_s: i64,
    generation: i64,
    resource_version: Option<String>,
    finalizers: Vec<String>,
    is_abandoned: bool,
    /// Set if it is being deleted.
    deletion: Option<Deletion>,
    /// An error if its name is not a valid application name.
    goal: Result<(AppName, Goal), String>,
    status: Status,
}

/// A MeshApplication by `NAMESPACE/NAME`.
pub(crate) fn goal(resource: &DynamicObject, deletion: Deletion) -> (String, CachedGoal) {
    let metadata = &resource.metadata;
    let object = Object::of(Kind::MeshApplication, metadata);
    let generation = metadata.generation.unwrap_or(0);
    let is_deleted = metadata.deletion_timestamp.is_some();
    let goal = object.key().parse().map(|name| {
        let stays = !is_deleted || deletion == Deletion::Unknown;
        let document = stays.then(|| crd::document(&name, &resource.data["spec"]));
        // A long value is invalid anyway, and all goals must fit into one message.
        let value = |key| {
            Some(
                annotation(metadata, key)?
                    .chars()
                    .take(MAX_VALUE_CHARS)
                    .collect(),
            )
        };
        let annotations = RolloutAnnotations {
            promote: value(PROMOTE),
            abort: value(ABORT),
        };
        (
            name,
            Goal {
                version: format!("{}/{generation}", object.uid),
                document,
                annotations: Some(annotations),
            },
        )
    });
    let seen = CachedGoal {
        object,
        created_s: metadata
            .creation_timestamp
            .as_ref()
            .map_or(0, |it| it.0.as_second()),
        generation,
        resource_version: metadata.resource_version.clone(),
        finalizers: metadata.finalizers.clone().unwrap_or_default(),
        is_abandoned: annotation(metadata, ABANDON) == Some("true"),
        deletion: is_deleted.then_some(deletion),
        goal: goal.map_err(|error| format!("metadata.name: {error}")),
        status: Status::deserialize(&resource.data["status"]).unwrap_or_default(),
    };
    (seen.object.key(), seen)
}

/// The goals to declare, and the writes that follow from the leads' answers.
pub(crate) fn declare(
    seen: &Mirror<CachedGoal>,
    states: &GoalStates,
    mut admission: Admission<'_>,
    writes: &mut Vec<Write>,
) -> Goals {
    let mut all: Vec<_> = seen.known.values().collect();
    all.sort_by_key(|it| (!it.is_held(), it.created_s));
    let mut goals = Goals::new();
    for seen in all {
        let admitted = seen
            .goal
            .clone()
            .and_then(|it| admission.admit(&seen.object.namespace, &it).map(|()| it));
        match admitted {
            _ if seen.deletion == Some(Deletion::OfDefinition) => writes.extend(seen.release()),
            Err(why) => writes.extend(
                seen.release()
                    .or_else(|| seen.report(("False", "Refused"), &why, None)),
            ),
            Ok((name, goal)) if seen.is_held() => {
                writes
                    .extend(seen.follow(states.get(&name).filter(|it| it.version == goal.version)));
                goals.insert(name, goal);
            }
            Ok(_) if seen.deletion.is_some() => {}
            Ok(_) => writes.push(seen.finalize(Some(FINALIZER))),
        }
    }
    goals
}

impl CachedGoal {
    fn is_held(&self) -> bool {
        self.finalizers.iter().any(|it| it == FINALIZER)
    }

    /// Removes the finalizer, where it has one.
    pub(crate) fn release(&self) -> Option<Write> {
        self.is_held().then(|| self.finalize(None))
    }

    fn finalize(&self, own: Option<&str>) -> Write {
        let others = self
            .finalizers
            .iter()
            .map(String::as_str)
            .filter(|it| *it != FINALIZER);
        let finalizers: Vec<_> = others.chain(own).collect();
        // The version guards the finalizers of others.
        self.object.write(Op::Metadata(
            json!({ "finalizers": finalizers, "resourceVersion": self.resource_version }),
        ))
    }

    fn follow(&self, state: Option<&GoalState>) -> Option<Write> {
        let is_abandoned = self.deletion.is_some() && self.is_abandoned;
        if self.deletion == Some(Deletion::Unknown) {
            let message = format!(
                "its application keeps running, because the agent cannot tell whether only the CRD was to go: \
                 let its role get that CRD and restart it, or annotate {ABANDON}=true to delete only this object"
            );
            let write = self.release().filter(|_| is_abandoned);
            return write.or_else(|| self.report(("False", "Stalled"), &message, state));
        }
        let Some(state) = state else {
            let mut message =
                "this cluster's agent cannot reach a lead; instances keep running".to_owned();
            if self.deletion.is_some() {
                message += &format!("; annotate {ABANDON}=true to delete only this object");
            }
            let write = self.release().filter(|_| is_abandoned);
            let write = write.or_else(|| self.report(("Unknown", "NoLead"), &message, None));
            return write.map(|it| it.after(SILENCE));
        };
        let condition = match state.phase {
            GoalPhase::Deleted => return self.release(),
            // Until then the deletion is not in the log.
            GoalPhase::Deleting | GoalPhase::Refused if is_abandoned => return self.release(),
            GoalPhase::Running => ("True", "Running"),
            GoalPhase::Progressing => ("False", "Progressing"),
            GoalPhase::Stalled => ("False", "Stalled"),
            GoalPhase::Refused => ("False", "Refused"),
            GoalPhase::Deleting => ("False", "Deleting"),
        };
        self.report(condition, &state.message, Some(state))
    }

    /// Writes the status, unless the object has it.
    fn report(
        &self,
        (ready, reason): (&str, &str),
        message: &str,
        state: Option<&GoalState>,
    ) -> Option<Write> {
        let before = self.status.conditions.iter().find(|it| it.status == ready);
        let mut status = Status {
            observed_generation: self.generation,
            conditions: vec![Condition {
                r#type: "Ready".to_owned(),
                status: ready.to_owned(),
                reason: reason.to_owned(),
                message: message.to_owned(),
                observed_generation: self.generation,
                last_transition_time: before
                    .map(|it| it.last_transition_time.clone())
                    .unwrap_or_default(),
            }],
            ..self.status.clone()
        };
        if let Some(state) = state {
            status.instances = format!("{}/{}", state.ready, state.wanted);
            status.sites = state.sites;
            status.clusters = state
                .clusters
                .iter()
                .map(Name::as_str)
                .collect::<Vec<_>>()
                .join(",");
        }
        (status != self.status).then(|| self.object.write(Op::Status(status)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    /// One round over generation 2 of shop/web, of which the leads say `phase` at `version`.
    fn round(mut metadata: Value, version: &str, phase: &str) -> (Goals, Vec<Write>) {
        for (key, value) in [
            ("name", json!("web")),
            ("namespace", json!("shop")),
            ("uid", json!("u")),
            ("generation", json!(2)),
        ] {
            metadata[key] = value;
        }
        let mut seen = Mirror::default();
        seen.known.extend([goal(
            &from_value(json!({ "metadata": metadata, "spec": {} })).unwrap(),
            Deletion::OfObject,
        )]);
        let states = json!({ "shop/web": { "version": version, "phase": phase, "message": "", "ready": 1, "wanted": 1, "clusters": [] } });
        let (open, mut writes) = (["shop".to_owned()].into(), Vec::new());
        (
            declare(
                &seen,
                &from_value(states).unwrap(),
                Admission::new(&open),
                &mut writes,
            ),
            writes,
        )
    }

    #[test]
    fn the_finalizer_comes_before_the_goal_and_goes_after_the_last_instance() {
        let (goals, writes) = round(json!({ "finalizers": ["x"] }), "", "running");
        assert!(goals.is_empty());
        assert!(
            matches!(&writes[0].op, Op::Metadata(it) if it["finalizers"] == json!(["x", FINALIZER]))
        );
        let deleted =
            json!({ "finalizers": ["x", FINALIZER], "deletionTimestamp": "2026-01-01T00:00:00Z" });
        let (_, writes) = round(deleted.clone(), "u/2", "deleting");
        assert!(matches!(writes[0].op, Op::Status(_)));
        let (_, writes) = round(deleted, "u/2", "deleted");
        assert!(matches!(&writes[0].op, Op::Metadata(it) if it["finalizers"] == json!(["x"])));
    }

    #[test]
    fn an_answer_about_an_older_generation_makes_nothing_ready() {
        for (version, ready) in [("u/1", "Unknown"), ("u/2", "True")] {
            let (_, writes) = round(json!({ "finalizers": [FINALIZER] }), version, "running");
            assert!(matches!(&writes[0].op, Op::Status(it) if it.conditions[0].status == ready));
        }
    }
}
