//! The conditions `Valid`, `Ready` and `Conflict` of a ServiceExport, and its warnings: pure functions.

use control_model::{
    declared::{Export, Import, MAX_NAMED_PODS},
    name::ServiceName,
};
use serde_json::{Value, json};
use weft_agent_driver::declared::Answers;

use super::{super::exports::CachedService, CachedObject, labels};
use crate::api::writes::{Op, Write};

const TYPES: [&str; 3] = ["Valid", "Ready", "Conflict"];

/// The inputs of one ServiceExport's conditions.
pub(super) struct ExportFacts<'a> {
    pub(super) service: Option<&'a CachedService>,
    /// The reason if its namespace is closed.
    pub(super) open: Result<(), String>,
    pub(super) has_import_crd: bool,
    pub(super) name: Option<&'a ServiceName>,
    /// The export that goes to the leads.
    pub(super) declared: Option<&'a Export>,
    pub(super) answers: &'a Answers,
}

/// Status, reason and message.
type Condition = (&'static str, String, String);

fn condition(status: &'static str, reason: &str, message: &str) -> Condition {
    (status, reason.to_owned(), message.to_owned())
}

fn known(export: &CachedObject) -> impl Iterator<Item = &Value> {
    let conditions = export.data["status"]["conditions"].as_array();
    conditions.into_iter().flatten()
}

/// The conditions of other types than Weft's.
pub(super) fn foreign(export: &CachedObject) -> Vec<Value> {
    let others = known(export).filter(|it| !TYPES.iter().any(|kind| it["type"] == *kind));
    others.cloned().collect()
}

pub(super) fn publish(export: &CachedObject, facts: &ExportFacts<'_>, writes: &mut Vec<Write>) {
    let before = |kind: &str| known(export).find(|it| it["type"] == kind);
    let valid = valid(facts);
    let unknown = || condition("Unknown", "Pending", "the service is not exported");
    let (ready, conflict) = match state(facts) {
        _ if valid.0 == "False" => (condition("False", "Failed", &valid.2), unknown()),
        State::Failed(why) => (condition("False", "Failed", &why), unknown()),
        State::Exported(declared, import) => (exported(declared), conflict(import)),
        // Exports outlast the agent's stream.
        State::Unanswered if before("Ready").is_some_and(|it| it["status"] == "True") => return,
        State::Unanswered | State::Pending => {
            let message = "it waits for the leads: if this lasts, check that the agent reaches them, and upgrade all of them";
            (condition("False", "Pending", message), unknown())
        }
    };
    let mut conditions = foreign(export);
    for (kind, (status, reason, message)) in TYPES.into_iter().zip([valid, ready, conflict]) {
        let mut wanted =
            json!({ "type": kind, "status": status, "reason": reason, "message": message });
        if let Some(generation) = export.generation {
            wanted["observedGeneration"] = json!(generation);
        }
        if let Some(same) = before(kind).filter(|it| it["status"] == status) {
            wanted["lastTransitionTime"] = same["lastTransitionTime"].clone();
        }
        conditions.push(wanted);
    }
    if !known(export).eq(&conditions) {
        let status = json!({ "conditions": conditions });
        writes.push(export.object.write(Op::StatusFields(status)));
    }
    if let Some(declared) = facts.declared {
        let warnings = warnings(export, declared).into_iter();
        writes.extend(warnings.map(|it| export.object.write(it)));
    }
}

fn valid(facts: &ExportFacts<'_>) -> Condition {
    match facts.service {
        None => condition(
            "False",
            "NoService",
            "its namespace has no Service of this name: create it",
        ),
        Some(service) if service.importable.is_none() => condition(
            "False",
            "InvalidServiceType",
            "the Service's spec.type is ExternalName: export a Service that selects pods",
        ),
        Some(_) => condition("True", "Valid", "the Service can be exported"),
    }
}

enum State<'a> {
    Failed(String),
    /// No lead that knows of imports is connected.
    Unanswered,
    Pending,
    Exported(&'a Export, &'a Import),
}

fn state<'a>(facts: &ExportFacts<'a>) -> State<'a> {
    if let Err(why) = &facts.open {
        return State::Failed(why.clone());
    }
    let Some((name, declared)) = facts.name.zip(facts.declared) else {
        return State::Failed("a limit is reached: the Service's events name it".to_owned());
    };
    if !facts.has_import_crd {
        return State::Failed(
            "the cluster does not serve ServiceImport in v1beta1: install that CRD too".to_owned(),
        );
    }
    match (facts.answers.addresses.get(name), &facts.answers.imports) {
        (Some(Err(why)), _) => State::Failed(why.clone()),
        (_, None) => State::Unanswered,
        (None, Some(_)) => State::Pending,
        (Some(Ok(_)), Some(imports)) => match imports.get(name) {
            Some(import) => State::Exported(declared, import),
            None => State::Pending,
        },
    }
}

fn exported(declared: &Export) -> Condition {
    let mut message = "the service is exported".to_owned();
    if declared.pods.is_empty() {
        message.push_str("; it has no attached pod in this cluster");
    }
    if let Some(note) = uncarried_ports(declared) {
        message = format!("{message}; {note}");
    }
    condition("True", "Exported", &message)
}

fn conflict(import: &Import) -> Condition {
    if import.conflicts.is_empty() {
        return condition("False", "NoConflicts", "all clusters' exports agree");
    }
    let message = format!(
        "the clusters' exports differ: ports are united, and in all else the oldest export wins, that of cluster {}",
        import.oldest
    );
    condition("True", &import.conflicts.join(","), &message)
}

fn uncarried_ports(declared: &Export) -> Option<String> {
    let ports = declared.multicluster.as_ref()?.ports.iter();
    let others = ports.filter(|it| !matches!(it.protocol.as_str(), "TCP" | "UDP"));
    let others: Vec<_> = others
        .map(|it| format!("{}/{}", it.port, it.protocol))
        .collect();
    (!others.is_empty()).then(|| {
        format!(
            "Weft carries only TCP and UDP, so the import lists {} but nothing answers there",
            others.join(", ")
        )
    })
}

fn warnings(export: &CachedObject, declared: &Export) -> Vec<Op> {
    let mut warnings = Vec::new();
    warnings.extend(uncarried_ports(declared).map(|it| Op::Warn("UnsupportedProtocol", it)));
    let (labels_field, annotations_field) = ("exportedLabels", "exportedAnnotations");
    for (field, valid) in [
        (labels_field, labels::labels(&export.exported(labels_field))),
        (
            annotations_field,
            labels::annotations(&export.exported(annotations_field)),
        ),
    ] {
        let mut keys = export.exported(field).into_keys();
        if let Some(key) = keys.find(|it| !valid.contains_key(it)) {
            let note = format!(
                "spec.{field}: {key:?} is left out, because Kubernetes refuses its key or value or Weft uses the key: change it"
            );
            warnings.push(Op::Warn("InvalidMetadata", note));
        }
    }
    let is_headless = declared
        .multicluster
        .as_ref()
        .is_some_and(|it| it.is_headless);
    if is_headless && declared.pods.len() > MAX_NAMED_PODS {
        let note = format!(
            "only {MAX_NAMED_PODS} pods of a headless Service in one cluster get an address: split the Service"
        );
        warnings.push(Op::Warn("TooManyPods", note));
    }
    warnings
}
