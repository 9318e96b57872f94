//! A workload's Secrets, whose names a user's Secret may have.
//!
//! Weft up to 0.2 applied over such a Secret and made the workload its owner. The field managers show that. It loses the
//! owner and Weft's labels at once, and Weft's keys when the pods that read them go.

use std::collections::BTreeMap;

use k8s_openapi::{api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry};
use kube::{
    Api, Client, Error, ResourceExt,
    api::{Patch, PatchParams},
};
use serde_json::{Value, json};

use crate::{
    api::{
        ownership::{FOREIGN_NAME, conflict, find, is_ours},
        request::{has_fields, put},
        writes::{Kind, Object, Writer},
    },
    manifest::{MANAGED_BY, MANAGER, login_name},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    /// Weft made it, or the name is free.
    Own,
    /// A user's Secret with fields of Weft's.
    Shared,
    Foreign,
}

impl Ownership {
    fn of(secret: &Secret) -> Self {
        if is_ours(&secret.metadata) && !secret.managed_fields().iter().any(is_other_creator) {
            Self::Own
        } else if secret.managed_fields().iter().any(is_wefts) {
            Self::Shared
        } else {
            Self::Foreign
        }
    }

    fn admit(found: Option<&Secret>, wanted: &Value) -> Result<Self, Error> {
        let Some(found) = found else {
            return Ok(Self::Own);
        };
        match Self::of(found) {
            Self::Own => Ok(Self::Own),
            Self::Shared if has_fields(&json!(found.data), &wanted["data"]) => Ok(Self::Shared),
            _ => Err(conflict("Secret", &found.metadata)),
        }
    }
}

fn is_wefts(entry: &ManagedFieldsEntry) -> bool {
    entry.manager.as_deref() == Some(MANAGER)
}

fn has_field(entry: &ManagedFieldsEntry, path: &[&str]) -> bool {
    let fields = entry.fields_v1.as_ref().map(|it| &it.0);
    let found = fields.and_then(|all| {
        path.iter()
            .try_fold(all, |it, key| it.get(format!("f:{key}")))
    });
    found.is_some()
}

/// A create owns the immutable `type`, which no later edit does; a server-side apply owns only what it names. A tool
/// that restored Weft's Secret owns Weft's label too.
fn is_other_creator(entry: &ManagedFieldsEntry) -> bool {
    let signs: &[&str] = match entry.operation.as_deref() {
        Some("Apply") => &["type", "data", "stringData"],
        _ => &["type"],
    };
    !is_wefts(entry)
        && signs.iter().any(|it| has_field(entry, &[it]))
        && !has_field(entry, &["metadata", "labels", MANAGED_BY])
}

/// The merge patch that removes those `keys` of the map at `path` which Weft alone has written. An apply without them
/// would remove the whole map if no manager owns the others, as with keys from `stringData`.
fn removal<'a>(secret: &Secret, path: &[&str], keys: impl Iterator<Item = &'a String>) -> Value {
    let keys = keys.filter(|key| {
        let path = [path, &[key.as_str()]].concat();
        let mut entries = secret.managed_fields().iter();
        entries.all(|it| has_field(it, &path) == is_wefts(it))
    });
    keys.map(|key| (key, Value::Null)).collect()
}

fn is_wefts_owner(secret: &Secret, uid: &str) -> bool {
    let key = format!("k:{}", json!({ "uid": uid }));
    let entries = secret.managed_fields().iter().filter(|it| is_wefts(it));
    let mut fields = entries.filter_map(|it| it.fields_v1.as_ref());
    fields.any(|it| it.0["f:metadata"]["f:ownerReferences"].get(&key).is_some())
}

/// The Secrets of one namespace.
pub(crate) struct Secrets {
    api: Api<Secret>,
    writer: Writer,
}

impl Secrets {
    pub(crate) fn new(client: &Client, namespace: &str) -> Self {
        Self {
            api: Api::namespaced(client.clone(), namespace),
            writer: Writer::new(client.clone()),
        }
    }

    /// Fails if a user's Secret has the name of `wanted`, unless it is shared and has all its data already.
    pub(crate) async fn check(&self, wanted: &Value) -> Result<Ownership, Error> {
        Ownership::admit(find(&self.api, name(wanted)).await?.as_ref(), wanted)
    }

    /// The values of a Secret that is Weft's own, base64.
    pub(crate) async fn data(&self, name: &str) -> Result<BTreeMap<String, String>, Error> {
        let own = self.find_as(name, Ownership::Own).await?;
        Ok(serde_json::from_value(json!(own.and_then(|it| it.data))).unwrap_or_default())
    }

    /// Applies `wanted` if the Secret is Weft's own, and differs.
    pub(crate) async fn put(&self, wanted: &Value) -> Result<(), Error> {
        let found = find(&self.api, name(wanted)).await?;
        let have = json!(found);
        let is_same = have["data"] == wanted["data"] && has_fields(&have, wanted);
        if Ownership::admit(found.as_ref(), wanted)? == Ownership::Own && !is_same {
            put(&self.api, name(wanted), wanted).await?;
        }
        Ok(())
    }

    async fn find_as(&self, name: &str, ownership: Ownership) -> Result<Option<Secret>, Error> {
        let found = match find(&self.api, name).await {
            // An admission policy that protects the Secret must not hold up the service of that name.
            Err(Error::Api(status)) if matches!(status.code, 400 | 403 | 422) => None,
            found => found?,
        };
        Ok(found.filter(|it| Ownership::of(it) == ownership))
    }

    async fn amend(&self, found: &Secret, mut patch: Value) -> Result<(), Error> {
        patch["metadata"]["resourceVersion"] = json!(found.resource_version());
        let (name, params) = (found.name_any(), PatchParams::default());
        self.api
            .patch(&name, &params, &Patch::Merge(patch))
            .await
            .map(drop)
    }

    /// Takes Weft's labels and owner off the Secret `name` and its login, if a user made them.
    pub(crate) async fn give_back(&self, name: &str) -> Result<(), Error> {
        for name in [name, &login_name(name)] {
            let Some(found) = self.find_as(name, Ownership::Shared).await? else {
                continue;
            };
            let mut owners = found.owner_references().to_vec();
            owners.retain(|it| !is_wefts_owner(&found, &it.uid));
            if owners == found.owner_references() {
                continue;
            }
            let mut labels = removal(&found, &["metadata", "labels"], found.labels().keys());
            // Weft's label replaced Helm's.
            if found
                .annotations()
                .contains_key("meta.helm.sh/release-name")
            {
                labels[MANAGED_BY] = json!("Helm");
            }
            let patch = json!({ "metadata": { "labels": labels, "ownerReferences": owners } });
            self.amend(&found, patch).await?;
            let note = "Weft had taken this Secret over and gives it back. Weft's keys stay while the service of this \
                name runs, whose files and secrets cannot change: rename the service or the Secret";
            let object = Object::of(Kind::Secret, &found.metadata);
            self.writer.warn(&object, FOREIGN_NAME, note).await?;
        }
        Ok(())
    }

    /// As [`Secrets::give_back`], and removes Weft's keys. A login keeps its only key, without which it is invalid.
    pub(crate) async fn release(&self, name: &str) -> Result<(), Error> {
        self.give_back(name).await?;
        if let Some(found) = self
            .find_as(name, Ownership::Shared)
            .await?
            .filter(|it| it.immutable != Some(true))
        {
            let keys = found.data.iter().flatten().map(|(key, _)| key);
            let patch = json!({ "data": removal(&found, &["data"], keys) });
            self.amend(&found, patch).await?;
        }
        Ok(())
    }
}

fn name(manifest: &Value) -> &str {
    manifest["metadata"]["name"].as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::{
        Ownership::{Foreign, Own, Shared},
        *,
    };

    #[test]
    fn only_keys_that_weft_alone_wrote_are_removed() {
        let secret = json!({ "metadata": { "managedFields": [
            { "manager": MANAGER, "fieldsV1": { "f:data": { "f:file": {}, "f:both": {} } } },
            { "manager": "helm", "fieldsV1": { "f:data": { "f:both": {} }, "f:stringData": { "f:mine": {} } } },
        ] } });
        let secret = serde_json::from_value(secret).unwrap();
        let keys = ["file", "both", "mine"].map(str::to_owned);
        assert_eq!(
            removal(&secret, &["data"], keys.iter()),
            json!({ "file": null })
        );
    }

    #[test]
    fn the_field_managers_show_who_made_a_secret() {
        let entry = |manager, operation, fields| json!({ "manager": manager, "operation": operation, "fieldsV1": fields });
        let label = json!({ "f:labels": { format!("f:{MANAGED_BY}"): {} } });
        let weft = entry(MANAGER, "Apply", json!({ "f:data": {} }));
        let created = entry("kubectl", "Update", json!({ "f:type": {} }));
        let applied = entry("helm", "Apply", json!({ "f:stringData": {} }));
        let edited = entry("kubectl", "Update", json!({ "f:data": {} }));
        let restored = entry(
            "velero",
            "Update",
            json!({ "f:type": {}, "f:metadata": label }),
        );
        for (manager, entries, expected) in [
            (MANAGER, json!([weft]), Own),
            (MANAGER, json!([weft, edited]), Own),
            (MANAGER, json!([weft, restored]), Own),
            (MANAGER, json!([weft, created]), Shared),
            (MANAGER, json!([weft, applied]), Shared),
            ("Helm", json!([weft, applied]), Shared),
            ("Helm", json!([created]), Foreign),
            ("", json!([]), Foreign),
        ] {
            let metadata = json!({ "labels": { MANAGED_BY: manager }, "managedFields": entries });
            let secret = serde_json::from_value(json!({ "metadata": metadata })).unwrap();
            assert_eq!(Ownership::of(&secret), expected, "{metadata}");
        }
    }
}
