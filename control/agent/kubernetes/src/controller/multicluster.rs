//! The Multi-Cluster Services API: ServiceExports become exports, and the leads' answers ServiceImports.
//!
//! ```text
//!  ServiceExport + Service --> exports.rs --> leads --> Imports --> ServiceImport, EndpointSlices --> CoreDNS
//!        ^------------------------ conditions ------------'
//! ```
//!
//! The CRDs are optional, and may come and go. A ServiceImport without Weft's label belongs to another controller, and so
//! does the ServiceExport of its name.

use std::collections::BTreeMap;

use control_model::{
    declared::{Export, ServiceExport, exports_of},
    name::ServiceName,
};
use kube::{
    Api, Client, Error,
    api::{DynamicObject, ListParams},
    runtime::watcher::Event,
};
use serde_json::{Value, json};
use weft_agent_driver::declared::Answers;

pub(super) use self::imports::IMPORT_OF;
use super::{exports::Services, watches::is_not_found};
use crate::{
    api::writes::{Kind, Object, Op, Write},
    cluster::{attach::PodInventory, observed::Mirror},
    manifest::{MANAGED_BY, MANAGER},
};

mod conditions;
mod imports;
mod labels;
#[cfg(test)]
mod tests;

pub(crate) struct Change {
    pub(super) kind: Kind,
    /// `None` if the kind is not served, or is forbidden to the agent.
    pub(super) event: Option<Box<Event<DynamicObject>>>,
}

/// A ServiceExport, a ServiceImport or an imported EndpointSlice.
#[derive(Debug)]
struct CachedObject {
    object: Object,
    created_s: i64,
    generation: Option<i64>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    /// The field managers that have written its status.
    status_managers: Vec<String>,
    /// Its fields beside the metadata.
    data: Value,
}

impl CachedObject {
    /// The object by `NAMESPACE/NAME`.
    fn read(kind: Kind, resource: &DynamicObject) -> (String, Self) {
        let metadata = &resource.metadata;
        let managers = metadata.managed_fields.iter().flatten();
        let managers = managers.filter(|it| it.subresource.as_deref() == Some("status"));
        let created = metadata.creation_timestamp.as_ref();
        let cached = Self {
            object: Object::of(kind, metadata),
            created_s: created.map_or(0, |it| it.0.as_second()),
            generation: metadata.generation,
            labels: metadata.labels.clone().unwrap_or_default(),
            annotations: metadata.annotations.clone().unwrap_or_default(),
            status_managers: managers.filter_map(|it| it.manager.clone()).collect(),
            data: resource.data.clone(),
        };
        (cached.object.key(), cached)
    }

    fn is_ours(&self) -> bool {
        self.labels.get(MANAGED_BY).is_some_and(|it| it == MANAGER)
    }

    fn has_foreign_status(&self) -> bool {
        self.status_managers.iter().any(|it| it != MANAGER)
    }

    fn service(&self) -> Option<ServiceName> {
        let app = exports_of(&self.object.namespace.parse().ok()?);
        Some(app.service(&self.object.name.parse().ok()?))
    }

    /// `spec.exportedLabels` or `spec.exportedAnnotations`.
    fn exported(&self, field: &str) -> BTreeMap<String, String> {
        serde_json::from_value(self.data["spec"][field].clone()).unwrap_or_default()
    }
}

/// The objects of one CRD.
#[derive(Debug, Default)]
struct CustomResources {
    objects: Mirror<CachedObject>,
    /// The API server does not serve them to the agent.
    is_absent: bool,
}

/// The cluster's objects of the Multi-Cluster Services API.
#[derive(Debug, Default)]
pub(crate) struct Multicluster {
    exports: CustomResources,
    imports: CustomResources,
    slices: Mirror<CachedObject>,
}

impl Multicluster {
    pub(crate) fn take(&mut self, Change { kind, event }: Change) {
        let read = |it: &DynamicObject| CachedObject::read(kind, it);
        let resources = match kind {
            Kind::ServiceExport => &mut self.exports,
            Kind::ServiceImport => &mut self.imports,
            _ => {
                if let Some(event) = event {
                    self.slices.take(*event, read);
                }
                return;
            }
        };
        match event {
            Some(event) => resources.objects.take(*event, read),
            None => {
                resources.objects = Mirror::default();
                resources.is_absent = true;
            }
        }
    }

    /// True once both kinds are listed or known to be absent. An earlier declaration would withdraw the ServiceExports.
    pub(crate) fn is_settled(&self) -> bool {
        [&self.exports, &self.imports]
            .iter()
            .all(|it| it.objects.is_complete || it.is_absent)
    }

    pub(crate) fn is_listed(&self, kind: Kind) -> bool {
        match kind {
            Kind::ServiceExport => self.exports.objects.is_complete,
            _ => self.imports.objects.is_complete,
        }
    }

    /// True if the cluster has both CRDs.
    pub(crate) fn is_served(&self) -> bool {
        self.exports.objects.is_complete && self.imports.objects.is_complete
    }

    fn has_foreign_import(&self, key: &str) -> bool {
        let import = self.imports.objects.known.get(key);
        import.is_some_and(|it| !it.is_ours())
    }

    /// The valid ServiceExports of open namespaces, by `NAMESPACE/NAME`.
    pub(crate) fn requests(
        &self,
        services: &Services,
        residents: &PodInventory,
    ) -> BTreeMap<String, ServiceExport> {
        let request = |(key, export): (&String, &CachedObject)| {
            if !residents.open.contains(&export.object.namespace) || self.has_foreign_import(key) {
                return None;
            }
            let request = ServiceExport {
                created_s: export.created_s,
                labels: labels::labels(&export.exported("exportedLabels")),
                annotations: labels::annotations(&export.exported("exportedAnnotations")),
                ..services.services.known.get(key)?.importable.clone()?
            };
            Some((key.clone(), request))
        };
        let exports = self.exports.objects.known.iter();
        exports.filter_map(request).collect()
    }

    /// Writes the conditions of the ServiceExports, and the imports.
    pub(crate) fn publish(
        &self,
        (services, declared): (&Services, &BTreeMap<ServiceName, Export>),
        residents: &PodInventory,
        answers: &Answers,
        writes: &mut Vec<Write>,
    ) {
        for (key, export) in &self.exports.objects.known {
            let open = residents.open.check(&export.object.namespace);
            // A namespace that is not listed yet counts as closed.
            let is_listed = residents.namespaces.contains_key(&export.object.namespace);
            if open.is_err() && (export.has_foreign_status() || !is_listed) {
                continue;
            }
            if self.has_foreign_import(key) {
                let note = "Weft leaves it alone, because another controller made the ServiceImport of this name: delete that to export through Weft";
                let warning = Op::Warn("ForeignImport", note.to_owned());
                writes.extend(open.is_ok().then(|| export.object.write(warning)));
                continue;
            }
            let name = export.service();
            let facts = conditions::ExportFacts {
                service: services.services.known.get(key),
                open,
                has_import_crd: self.imports.objects.is_complete,
                declared: name.as_ref().and_then(|it| declared.get(it)),
                name: name.as_ref(),
                answers,
            };
            conditions::publish(export, &facts, writes);
        }
        if self.imports.objects.is_complete && self.slices.is_complete {
            // With one CRD the leads send no imports, and a VIP that stayed could come to name another service.
            let none = BTreeMap::new();
            let wanted = match self.is_served() {
                true => answers.imports.as_ref(),
                false => self.exports.is_absent.then_some(&none),
            };
            let known = (&self.imports.objects.known, &self.slices.known);
            imports::publish(known, residents, wanted, writes);
        }
    }
}

/// The writes that remove Weft's imports and conditions from a namespace.
pub(crate) async fn removals(client: &Client, namespace: &str) -> Result<Vec<Write>, Error> {
    let mut writes = Vec::new();
    for (kind, selector) in [
        (Kind::ServiceExport, ""),
        (Kind::ServiceImport, ""),
        (Kind::EndpointSlice, IMPORT_OF),
    ] {
        let api: Api<DynamicObject> =
            Api::namespaced_with(client.clone(), namespace, &kind.resource());
        let list = match api.list(&ListParams::default().labels(selector)).await {
            Err(error) if is_not_found(&error) => continue,
            list => list?,
        };
        let objects = list.iter().map(|it| CachedObject::read(kind, it).1);
        writes.extend(objects.filter_map(|it| removal(&it)));
    }
    Ok(writes)
}

fn removal(cached: &CachedObject) -> Option<Write> {
    if cached.object.kind != Kind::ServiceExport {
        return cached.is_ours().then(|| cached.object.write(Op::Delete));
    }
    let status = json!({ "conditions": conditions::foreign(cached) });
    let is_written = cached.status_managers.iter().any(|it| it == MANAGER);
    is_written.then(|| cached.object.write(Op::StatusFields(status)))
}
