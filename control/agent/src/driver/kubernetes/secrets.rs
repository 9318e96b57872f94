//! A workload's Secrets, whose names a user's Secret may have.
//!
//! Weft up to 0.2 applied over such a Secret and made the workload its owner. The field managers show that. It loses the
//! owner and Weft's labels at once, and Weft's keys when the pods that read them go.

use k8s_openapi::{api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry};
use kube::{Api, Client, Error, ResourceExt};
use serde_json::{Value, json};

use super::{
    manifest::{MANAGED_BY, MANAGER, login_name},
    ownership::{FOREIGN_NAME, conflict, find, is_ours},
    request::put,
    writes::{Kind, Object, Writer},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ownership {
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

/// The manifest whose apply removes all of Weft's fields from a shared Secret.
fn without_weft(secret: &Secret) -> Value {
    let mut manifest = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": {
        "name": secret.name_any(), "resourceVersion": secret.resource_version(),
    }});
    // Weft's label replaced Helm's.
    if secret
        .annotations()
        .contains_key("meta.helm.sh/release-name")
    {
        manifest["metadata"]["labels"] = json!({ MANAGED_BY: "Helm" });
    }
    manifest
}

/// The Secrets of one namespace.
pub(super) struct Secrets {
    api: Api<Secret>,
    writer: Writer,
}

impl Secrets {
    pub(super) fn new(client: &Client, namespace: &str) -> Self {
        Self {
            api: Api::namespaced(client.clone(), namespace),
            writer: Writer::new(client.clone()),
        }
    }

    /// Fails if a user's Secret has the name of `wanted`, unless it is shared and has all its data already.
    pub(super) async fn check(&self, wanted: &Value) -> Result<Ownership, Error> {
        let Some(found) = find(&self.api, name(wanted)).await? else {
            return Ok(Ownership::Own);
        };
        let data = json!(found.data);
        let mut needed = wanted["data"].as_object().into_iter().flatten();
        match Ownership::of(&found) {
            Ownership::Own => Ok(Ownership::Own),
            Ownership::Shared if needed.all(|(key, value)| data[key] == *value) => {
                Ok(Ownership::Shared)
            }
            _ => Err(conflict("Secret", &found.metadata)),
        }
    }

    /// Applies `wanted` if the Secret is Weft's own.
    pub(super) async fn put(&self, wanted: &Value) -> Result<(), Error> {
        if self.check(wanted).await? == Ownership::Own {
            put(&self.api, name(wanted), wanted).await?;
        }
        Ok(())
    }

    async fn shared(&self, name: &str) -> Result<Option<Secret>, Error> {
        let found = find(&self.api, name).await?;
        Ok(found.filter(|it| Ownership::of(it) == Ownership::Shared))
    }

    /// Takes Weft's labels and owner off the Secret `name` and its login, if a user made them.
    pub(super) async fn give_back(&self, name: &str) -> Result<(), Error> {
        for name in [name, &login_name(name)] {
            let Some(found) = self.shared(name).await? else {
                continue;
            };
            let applied = |path: &[&str]| {
                let mut entries = found.managed_fields().iter();
                entries.any(|it| is_wefts(it) && has_field(it, path))
            };
            if !applied(&["metadata", "ownerReferences"]) {
                continue;
            }
            let mut data = found.data.clone().unwrap_or_default();
            data.retain(|key, _| applied(&["data", key]));
            let mut manifest = without_weft(&found);
            manifest["data"] = json!(data);
            put(&self.api, name, &manifest).await?;
            let note = "Weft had taken this Secret over and gives it back. Weft's keys stay while the service of this \
                name runs, whose files and secrets cannot change: rename the service or the Secret";
            let object = Object::of(Kind::Secret, &found.metadata);
            self.writer.warn(&object, FOREIGN_NAME, note).await?;
        }
        Ok(())
    }

    /// As [`Secrets::give_back`], and removes Weft's keys. A login keeps its only key, without which it is invalid.
    pub(super) async fn release(&self, name: &str) -> Result<(), Error> {
        self.give_back(name).await?;
        if let Some(found) = self
            .shared(name)
            .await?
            .filter(|it| it.immutable != Some(true))
        {
            put(&self.api, name, &without_weft(&found)).await?;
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
