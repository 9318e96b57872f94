//! Parses and validates user-written annotations.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    str::FromStr,
    sync::Arc,
};

use control_model::{declared::Export, goal::PolicyName, name::Name};
use k8s_openapi::{api::core::v1::Namespace, apimachinery::pkg::apis::meta::v1::ObjectMeta};

use crate::{
    api::writes::{Kind, Object},
    manifest::{ADDITIONS, ATTACH, VERSION},
    metadata::annotation,
    pod_plan::INSTANCE,
};

/// On a Service: it is exported, with a VIP for each of these policies.
pub(crate) const POLICIES: &str = "weft.dev/policies";
const ALLOW_NAMESPACES: &str = "weft.dev/allow-namespaces";
const ALLOW_HOSTS: &str = "weft.dev/allow-hosts";
/// On a Node: addresses that lead to it from outside, where the cloud sets no ExternalIP.
pub(crate) const PUBLIC_ADDRESS: &str = "weft.dev/public-address";
/// The prefix of the annotations in which Weft writes a Service's VIPs.
pub(crate) const VIP: &str = "weft.dev/vip.";

/// The most namespaces that one Service allows.
const MAX_ALLOWED: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamespaceFacts {
    pub(crate) object: Object,
    pub(crate) labels: Arc<BTreeMap<String, String>>,
    /// `None` without the annotation.
    pub(crate) attaches: Option<bool>,
    /// See [`attach_time`].
    pub(crate) annotated_at: Option<i64>,
    /// `attaches` comes from the agent's setting, not from an annotation.
    pub(crate) is_by_default: bool,
    pub(crate) mistake: Option<String>,
}

/// A namespace by its name.
pub(crate) fn namespace(namespace: &Namespace) -> (String, NamespaceFacts) {
    let object = Object::of(Kind::Namespace, &namespace.metadata);
    let (attaches, mistake) = attach(&namespace.metadata);
    (
        object.name.clone(),
        NamespaceFacts {
            object,
            labels: Arc::new(namespace.metadata.labels.clone().unwrap_or_default()),
            attaches,
            annotated_at: attach_time(&namespace.metadata),
            is_by_default: false,
            mistake,
        },
    )
}

/// A time by which an object had its [`ATTACH`] annotation, in seconds since the epoch: the last write of the field's manager.
pub(crate) fn attach_time(metadata: &ObjectMeta) -> Option<i64> {
    annotation(metadata, ATTACH)?;
    let key = format!("f:{ATTACH}");
    let times = metadata.managed_fields.iter().flatten().filter_map(|it| {
        it.fields_v1.as_ref()?.0["f:metadata"]["f:annotations"].get(&key)?;
        Some(it.time.as_ref()?.0.as_second())
    });
    times.min()
}

/// The attachment request of a pod or namespace, as the CNI plugin reads it, and any annotation error.
pub(crate) fn attach(metadata: &ObjectMeta) -> (Option<bool>, Option<String>) {
    let checked = check_keys(metadata, &[ATTACH]).and(flag(metadata, ATTACH));
    (
        annotation(metadata, ATTACH).map(|it| it == "true"),
        checked.err(),
    )
}

/// The export that a Service asks for, without ports and pods, and the first mistake in its annotations.
///
/// An error invalidates only its own annotation: it must not preserve a permission that another annotation removed.
///
/// The `implied` policies count only for an empty annotation: one more VIP would restart the Service's linked callers, and
/// could change the target of their plain name.
pub(crate) fn export(
    metadata: &ObjectMeta,
    implied: BTreeSet<PolicyName>,
) -> (Option<Export>, Option<String>) {
    let mistake = check_keys(metadata, &[POLICIES, ALLOW_NAMESPACES, ALLOW_HOSTS]).err();
    let Some(policies) = annotation(metadata, POLICIES).map(|it| policies(it, implied)) else {
        return (None, mistake);
    };
    let (callers, wrong) = callers(metadata);
    let export = Export {
        policies: policies.clone().unwrap_or_default(),
        ..callers
    };
    (Some(export), mistake.or(policies.err()).or(wrong))
}

/// An export with only the callers that a Service allows, and the first mistake in those annotations.
pub(crate) fn callers(metadata: &ObjectMeta) -> (Export, Option<String>) {
    let listed =
        || words(annotation(metadata, ALLOW_NAMESPACES).unwrap_or_default()).map(Name::from_str);
    let hosts = flag(metadata, ALLOW_HOSTS);
    let export = Export {
        namespaces: listed().take(MAX_ALLOWED).flatten().collect(),
        hosts: hosts == Ok(true),
        ..Export::default()
    };
    let wrong = listed()
        .find_map(Result::err)
        .map(|error| format!("{ALLOW_NAMESPACES}: {error}"));
    let many = listed()
        .nth(MAX_ALLOWED)
        .map(|_| format!("{ALLOW_NAMESPACES}: only the first {MAX_ALLOWED} are used"));
    (export, hosts.err().or(wrong).or(many))
}

/// The valid addresses that a Node is annotated with, and the first mistake in its annotations.
pub(crate) fn public_addresses(metadata: &ObjectMeta) -> (Vec<IpAddr>, Option<String>) {
    let address = |word: &str| {
        let address = word.parse::<IpAddr>().ok();
        address
            .filter(|it| !(it.is_unspecified() || it.is_loopback() || it.is_multicast()))
            .ok_or_else(|| {
                format!(
                    "{PUBLIC_ADDRESS}: {word:?} is not an address that other nodes can dial: \
                     write IP addresses without a port, such as 192.0.2.1"
                )
            })
    };
    let listed = || words(annotation(metadata, PUBLIC_ADDRESS).unwrap_or_default()).map(address);
    let mistake = check_keys(metadata, &[PUBLIC_ADDRESS]).err();
    (
        listed().flatten().collect(),
        mistake.or_else(|| listed().find_map(Result::err)),
    )
}

fn policies(policies: &str, implied: BTreeSet<PolicyName>) -> Result<BTreeSet<PolicyName>, String> {
    let wrong = |word: &str| {
        let known = Vec::from_iter(PolicyName::choosing().map(<&str>::from)).join(", ");
        format!("{POLICIES}: {word:?} is not a policy of a Service: write some of {known}")
    };
    let policy = |word: &str| {
        let policy = PolicyName::choosing().find(|it| it.0.name() == word.replace('-', "_"));
        policy.ok_or_else(|| wrong(word))
    };
    let named: BTreeSet<_> = words(policies).map(policy).collect::<Result<_, _>>()?;
    let policies = if named.is_empty() { implied } else { named };
    if policies.is_empty() {
        return Err(wrong(""));
    }
    Ok(policies)
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|it: char| it == ',' || it.is_whitespace())
        .filter(|it| !it.is_empty())
}

fn flag(metadata: &ObjectMeta, key: &str) -> Result<bool, String> {
    let text = annotation(metadata, key).unwrap_or("false");
    text.parse()
        .map_err(|_| format!("{key}: {text:?} is neither \"true\" nor \"false\""))
}

/// Refuses keys of Weft's domain that mean nothing on this object.
fn check_keys(metadata: &ObjectMeta, known: &[&str]) -> Result<(), String> {
    let is_written =
        |key: &str| key.starts_with(VIP) || [ADDITIONS, INSTANCE, VERSION].contains(&key);
    let mut keys = metadata
        .annotations
        .iter()
        .flatten()
        .map(|(key, _)| key.as_str());
    if let Some(key) =
        keys.find(|it| it.starts_with("weft.dev/") && !known.contains(it) && !is_written(it))
    {
        return Err(format!(
            "{key} is not recognised here: write {}",
            known.join(" or ")
        ));
    }
    let mut labels = metadata
        .labels
        .iter()
        .flatten()
        .map(|(key, _)| key.as_str());
    match labels.find(|it| known.contains(it) && annotation(metadata, it).is_none()) {
        Some(key) => Err(format!("{key} is a label: write it as an annotation")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(metadata: Value) -> (Option<Export>, Option<String>) {
        export(&serde_json::from_value(metadata).unwrap(), BTreeSet::new())
    }

    #[test]
    fn policies_are_read_as_people_type_them() {
        for text in [
            "closest,least_loaded",
            " closest, least-loaded,\n",
            "closest\u{a0}least_loaded",
        ] {
            let export = read(json!({ "annotations": { POLICIES: text } }));
            assert_eq!(export.0.unwrap().policies.len(), 2, "{text:?}");
        }
    }

    #[test]
    fn a_mistake_is_named_with_the_way_out() {
        for (metadata, wanted) in [
            (
                json!({ "annotations": { POLICIES: "closet" } }),
                "\"closet\" is not a policy",
            ),
            (
                json!({ "annotations": { POLICIES: "instance" } }),
                "is not a policy",
            ),
            (
                json!({ "annotations": { POLICIES: "" } }),
                "is not a policy",
            ),
            (
                json!({ "annotations": { "weft.dev/policy": "closest" } }),
                "write weft.dev/policies",
            ),
            (
                json!({ "annotations": { POLICIES: "sticky", ALLOW_HOSTS: "yes" } }),
                "\"yes\" is neither",
            ),
            (
                json!({ "annotations": { POLICIES: "sticky", ALLOW_NAMESPACES: "*" } }),
                "is not a name",
            ),
            (
                json!({ "labels": { POLICIES: "sticky" } }),
                "as an annotation",
            ),
        ] {
            let error = read(metadata).1.unwrap();
            assert!(error.contains(wanted), "{error}");
        }
    }
}
