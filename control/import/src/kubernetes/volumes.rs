//! A container's mounts: scratch space, claims, directories of the node, ConfigMaps and Secrets.

use std::collections::BTreeSet;

use control_model::goal::{Bytes, runtime::Volume};

use super::{Manifests, Workload, container::quantity, data::Reference};
use crate::{
    field::Field,
    node::HostMount,
    service::{Content, DEFAULT_MODE, ServiceDraft},
};

/// The size of a claim that is not in the files.
const DEFAULT_CLAIM_BYTES: u64 = 1 << 30;
/// The unsupported kinds of volume that end with their pod.
const SCRATCH_KINDS: [&str; 4] = ["downwardAPI", "ephemeral", "gitRepo", "image"];

struct Mount<'a> {
    field: Field<'a>,
    name: &'a str,
    path: &'a str,
    sub_path: Option<&'a str>,
    read_only: Option<bool>,
}

impl<'a> Manifests<'a> {
    pub(super) fn volumes(
        &mut self,
        service: &mut ServiceDraft<'a>,
        workload: &Workload<'a>,
        container: Field<'a>,
    ) {
        let mut seen = BTreeSet::new();
        for field in container.get("volumeMounts").items() {
            let (Some(name), Some(path)) = (
                field.require("name").word(),
                field.require("mountPath").word(),
            ) else {
                continue;
            };
            let mount = Mount {
                field,
                name,
                path,
                sub_path: field.get("subPath").word(),
                read_only: field.get("readOnly").flag(),
            };
            if !seen.insert((name, mount.sub_path)) {
                field.changed(format!(
                    "does not see what is written to the other mount of {name}"
                ));
            }
            let named = |list: Field<'a>, key| {
                list.items()
                    .into_iter()
                    .find(|it| it.at(key).peek() == Some(name))
                    .inspect(|it| it.at(key).accept())
            };
            if let Some(template) = named(
                workload.source.at("spec.volumeClaimTemplates"),
                "metadata.name",
            ) {
                template
                    .accept_defaults(&[("apiVersion", "v1"), ("kind", "PersistentVolumeClaim")]);
                claim(lasting(service, &mount), template);
            } else if let Some(volume) = named(workload.pod.get("volumes"), "name") {
                self.volume(service, workload, &mount, volume);
            } else {
                field.refuse(format!("the pod has no volume {name}: add it"));
            }
        }
    }

    fn volume(
        &mut self,
        service: &mut ServiceDraft<'a>,
        workload: &Workload<'a>,
        mount: &Mount<'a>,
        volume: Field<'a>,
    ) {
        let source = volume
            .entries()
            .into_iter()
            .find(|it| it.0 != "name" && it.1.is_set());
        match source.unwrap_or(("emptyDir", volume)) {
            ("emptyDir", source) => {
                source.accept_defaults(&[("medium", "")]);
                service.mount(mount.name, mount.path).empty_dir = true;
            }
            ("configMap" | "secret", source) => self.project(service, workload, mount, (source, vec![volume])),
            ("projected", source) => self.project(service, workload, mount, (source, source.get("sources").items())),
            ("hostPath", source) => {
                let parts: Vec<_> = source.require("path").word().into_iter().chain(mount.sub_path).collect();
                service.mount_host(HostMount {
                    field: source,
                    path: &parts.join("/"),
                    target: mount.path,
                    read_only: mount.read_only == Some(true),
                    create: source.get("type").word() == Some("DirectoryOrCreate"),
                    shared_root: None,
                });
            }
            ("persistentVolumeClaim", source) => {
                let name = source.require("claimName").text().unwrap_or_default();
                let other = self.claim_users.insert(name, service.name.clone());
                if other.is_some_and(|it| it != service.name) || service.goal.most_replicas() > 1 {
                    source.changed("is not shared, since each instance has its own volume: to share data, use a hostPath that all nodes have, such as NFS");
                }
                let volume = lasting(service, mount);
                volume.read_only |= source.get("readOnly").is_true();
                match self.objects.find("PersistentVolumeClaim", name, workload.object) {
                    Some(object) => claim(volume, object.take()),
                    None => source.changed(format!("the files have no claim {name}, so the service gets a new persistent volume")),
                }
            }
            (kind, source) if !SCRATCH_KINDS.contains(&kind) && mount.read_only != Some(true) && !source.get("readOnly").is_true() => {
                source.changed(format!("Weft has no {kind} volumes, so each instance gets a new persistent volume at {}: to reach the data, mount the storage on the nodes, and use hostPath", mount.path));
                lasting(service, mount);
            }
            (kind, source) => source.dropped(format!("Weft has no {kind} volumes, so nothing is mounted at {}: mount the storage on the nodes, and use hostPath", mount.path)),
        }
    }

    /// Mounts the entries of ConfigMaps and Secrets as files.
    fn project(
        &mut self,
        service: &mut ServiceDraft<'a>,
        workload: &Workload<'a>,
        mount: &Mount<'a>,
        (volume, sources): (Field<'a>, Vec<Field<'a>>),
    ) {
        let mut is_folder = true;
        for source in sources {
            let Some(reference) =
                Reference::of(source, ["configMap", "secret"], self, workload.object)
            else {
                continue;
            };
            let default_mode = volume.get("defaultMode");
            let item = |it: Field<'a>| {
                Some((
                    it.require("key").word()?,
                    it.require("path").word()?,
                    it.get("mode").or(default_mode),
                ))
            };
            let mut items: Vec<_> = reference
                .field
                .get("items")
                .items()
                .into_iter()
                .filter_map(item)
                .collect();
            if items.is_empty() {
                items.extend(
                    reference
                        .keys()
                        .into_iter()
                        .map(|key| (key, key, default_mode)),
                );
            }
            for (key, path, mode) in items {
                let below = match mount.sub_path {
                    Some(part) => path
                        .strip_prefix(part)
                        .filter(|it| it.is_empty() || it.starts_with('/')),
                    None => Some(path),
                };
                let Some((below, (_, content))) =
                    below.and_then(|it| Some((it, reference.entry(key, self)?)))
                else {
                    continue;
                };
                is_folder &= !below.is_empty();
                let mode = matches!(content, Content::Text(_))
                    .then(|| mode.mode())
                    .flatten();
                service.set_file(
                    &format!("{}/{below}", mount.path),
                    content,
                    mode.unwrap_or(DEFAULT_MODE),
                );
            }
        }
        // A mounted folder hides what the image has there.
        if is_folder {
            service.mount(mount.name, mount.path).empty_dir = true;
        }
    }
}

/// It has a size, without which Kubernetes clusters do not take the service.
fn lasting<'s>(service: &'s mut ServiceDraft<'_>, mount: &Mount<'_>) -> &'s mut Volume {
    if mount.sub_path.is_some() {
        mount.field.get("subPath").info("is a volume of its own");
    }
    let volume = service.mount(
        &format!("{}-{}", mount.name, mount.sub_path.unwrap_or_default()),
        mount.path,
    );
    volume.read_only = mount.read_only == Some(true);
    volume.size = Some(Bytes::new(DEFAULT_CLAIM_BYTES));
    volume
}

fn claim(volume: &mut Volume, claim: Field<'_>) {
    let spec = claim.get("spec");
    spec.accept_defaults(&[("volumeMode", "Filesystem")]);
    // A claim that is really shared has its own note.
    spec.get("accessModes").accept();
    volume.size = quantity(spec.at("resources.requests.storage"), 1.0)
        .map(Bytes::new)
        .or(volume.size);
    let annotated = claim
        .at("metadata.annotations")
        .get("volume.beta.kubernetes.io/storage-class");
    volume.storage_class = annotated
        .or(spec.get("storageClassName"))
        .word()
        .map(str::to_owned);
}
