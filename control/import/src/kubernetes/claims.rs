//! The storage that outlasts a container: what it holds at the start, and which services share it.
//!
//! A volume's data is found by its service and its name, so sharing adds a claim and changes neither.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::runtime::{NO_COPY_FILE, Volume},
    name::Name,
    volume::SCRATCH_DIR,
};

use super::{Manifests, Object, settings::has_word};
use crate::{
    field::Field,
    names::{hash, label, unique},
    service::{Content, DEFAULT_MODE, ServiceDraft, normal_path},
    tree::Node,
};

/// Words in the paths of databases, which set up an empty directory themselves.
const DATABASES: &str = "db elasticsearch etcd influxdb mariadb mongo mongodb mysql pgdata postgres postgresql rabbitmq redis";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Store<'a> {
    /// A PersistentVolumeClaim, after its namespace.
    Claim(&'a str, &'a str),
    /// A volume of the pod that became this service.
    Pod(Name, &'a str),
}

/// A container's mount of a store.
pub(super) struct StoreUse<'a> {
    pub(super) field: Field<'a>,
    pub(super) service: Name,
    pub(super) path: &'a str,
    pub(super) sub_path: &'a str,
    pub(super) read_only: bool,
}

/// True if one `subPath` lies inside the other.
pub(super) fn are_nested(a: &str, b: &str) -> bool {
    let [a, b] = [a, b].map(|it| normal_path(it).trim_end_matches('/').to_owned() + "/");
    a != b && (a.starts_with(&b) || b.starts_with(&a))
}

pub(super) fn is_database(path: &str) -> bool {
    has_word(path, DATABASES)
}

fn is_read_only(object: &Object<'_>) -> bool {
    let modes = object.items(&["spec", "accessModes"]);
    !modes.is_empty() && modes.iter().all(|it| it.text() == Some("ReadOnlyMany"))
}

/// The storage behind a claim.
pub(super) enum Binding<'a> {
    /// A new volume does the same.
    New,
    /// A directory of the node that is only read.
    Host(&'a str),
}

impl<'a> Manifests<'a> {
    /// Finds the PersistentVolume of a claim that is mounted at `path`, and reports the data that stays behind.
    pub(super) fn binding(
        &self,
        (claim, object): (Field<'a>, Option<&Object<'a>>),
        path: &str,
        read_only: bool,
    ) -> Binding<'a> {
        let spec = claim.get("spec");
        for key in ["dataSource", "dataSourceRef"]
            .into_iter()
            .filter(|it| !spec.get(it).is_empty())
        {
            spec.get(key).breaks(
                "the volume would start empty: leave this out, and bring the files with weft cp",
            );
        }
        let (named, class) = (
            spec.get("volumeName"),
            spec.get("storageClassName").peek().unwrap_or_default(),
        );
        let selector = spec.at("selector.matchLabels").pairs();
        let is_reserved = |it: &Object<'a>| {
            object.is_some_and(|own| it.text(&["spec", "claimRef", "name"]) == Some(own.name))
        };
        let volumes = || self.objects.of_kind("PersistentVolume");
        let chosen = volumes().find(|it| match named.word() {
            Some(name) => it.name == name,
            None => {
                is_reserved(it)
                    || !selector.is_empty()
                        && selector
                            .iter()
                            .all(|(key, value)| it.label(key) == Some(value))
            }
        });
        let is_bound = chosen.is_some() || !named.is_empty() || !selector.is_empty();
        let is_free = |it: &&Object<'a>| {
            it.text(&["spec", "storageClassName"]).unwrap_or_default() == class
                && it.node(&["spec", "claimRef"]).is_none()
        };
        let mut free = volumes().filter(|_| !is_bound).filter(is_free);
        let (first, is_ambiguous) = (free.next(), free.next().is_some());
        let volume = chosen.or(first);
        if volume.is_none() && !is_bound {
            return Binding::New;
        }
        let directory = volume.and_then(|it| {
            it.text(&["spec", "hostPath", "path"])
                .or(it.text(&["spec", "local", "path"]))
        });
        let read_only = read_only || object.is_some_and(is_read_only);
        let is_created = volume
            .and_then(|it| it.node(&["spec", "hostPath", "type"]))
            .and_then(Node::text)
            == Some("DirectoryOrCreate");
        let (field, name) = (
            named.or(spec),
            volume
                .map(|it| it.name)
                .or(named.word())
                .unwrap_or("that it selects"),
        );
        named.accept();
        match directory {
            Some(directory) if read_only && !is_ambiguous => {
                volume.into_iter().for_each(|it| it.take().accept());
                spec.accept();
                return Binding::Host(directory);
            }
            // Earlier releases gave it a new volume, which has the application's data by now.
            _ if !read_only && (is_database(path) || is_created || directory.is_some() && !is_bound) => {
                field.changed(format!("is a new volume, without the files of the PersistentVolume {name}: bring them with weft cp"));
            }
            _ => field.breaks(format!(
                "the service would start without the files of the PersistentVolume {name}: remove that volume and its name to start empty, or mount {} with hostPath",
                directory.unwrap_or("the storage on the nodes, and then")
            )),
        }
        Binding::New
    }

    /// Gives a claim to each store that several instances mount.
    pub(super) fn share_stores(&mut self) {
        let mut taken = BTreeSet::new();
        for (store, uses) in std::mem::take(&mut self.stores) {
            let services = BTreeSet::from_iter(uses.iter().map(|it| &it.service));
            let mut drafts = services
                .iter()
                .filter_map(|it| self.draft.services.get(*it));
            let (name, is_shared) = match &store {
                Store::Claim(_, name) => (
                    (*name).to_owned(),
                    services.len() > 1 || drafts.any(|it| it.goal.most_replicas() > 1),
                ),
                Store::Pod(owner, name) => (format!("{owner}-{name}"), services.len() > 1),
            };
            let (first, is_written) = (&uses[0], uses.iter().any(|it| !it.read_only));
            let Some(volume) = self.volume_of(first) else {
                continue;
            };
            let (is_host, is_scratch) = (volume.host_path.is_some(), volume.empty_dir);
            if !is_written && !is_host && !is_scratch {
                first.field.breaks(format!("nothing in these files writes to {name}, so it would stay empty: mount the folder of its files with hostPath"));
            } else if !is_written || !is_shared || volume.shared == Some(true) {
                continue;
            } else if is_scratch {
                self.share_scratch(&name, &uses);
            } else if self.has_own_directories(&uses) || self.has_left_directories(&name, &uses) {
                first.field.changed(format!("each instance keeps the volume that it has for {name}, since one for all would hide their files: to share one, save the files, and delete the application and its volumes"));
            } else {
                self.share(&name, &uses, &mut taken);
            }
        }
    }

    /// True if several instances in the mesh write to directories of their own there, as earlier releases had it.
    fn has_own_directories(&self, uses: &[StoreUse<'a>]) -> bool {
        let owners = uses.iter().filter_map(|mount| {
            let service = self.deployed.running.get(&mount.service)?;
            let path = normal_path(mount.path);
            let mut volumes = service.runtime.local_volumes();
            let is_own = volumes.any(|it| {
                it.mount_path == path
                    && it.claim_name.is_none()
                    && it.host_path.is_none()
                    && !it.read_only
            });
            is_own.then_some((&mount.service, service.most_replicas()))
        });
        BTreeMap::from_iter(owners).values().sum::<u32>() > 1
    }

    /// Answers [`Self::has_own_directories`] from the volumes that instances have left, such as those of a deleted application.
    fn has_left_directories(&self, name: &str, uses: &[StoreUse<'a>]) -> bool {
        let stem = format!("{}-", label(name));
        let mut claims = self.deployed.claims.iter();
        let is_shared = claims.any(|it| format!("{it}-").starts_with(&stem));
        let owners = uses.iter().filter_map(|mount| {
            let (service, path) = (
                self.draft.services.get(&mount.service)?,
                normal_path(mount.path),
            );
            let mut volumes = service.goal.runtime.volumes.iter();
            let volume = volumes
                .find(|it| it.mount_path == path && it.host_path.is_none() && !it.read_only)?;
            let key = (mount.service.clone(), volume.name.to_string());
            Some((&mount.service, *self.deployed.own_volumes.get(&key)?))
        });
        !is_shared && BTreeMap::from_iter(owners).values().sum::<u32>() > 1
    }

    fn volume_of(&mut self, mount: &StoreUse<'_>) -> Option<&mut Volume> {
        let volumes = &mut self
            .draft
            .services
            .get_mut(&mount.service)?
            .goal
            .runtime
            .volumes;
        let path = normal_path(mount.path);
        volumes.iter_mut().find(|it| it.mount_path == path)
    }

    /// Each `subPath` is a volume, and so a claim, of its own.
    fn share(&mut self, name: &str, uses: &[StoreUse<'a>], taken: &mut BTreeSet<Name>) {
        let mut claims = BTreeMap::new();
        for mount in uses
            .iter()
            .take_while(|it| it.field.spend(uses.len() * size_of::<usize>()))
        {
            let Some(volume) = self.volume_of(mount) else {
                continue;
            };
            let part = if volume.host_path.is_some() {
                ""
            } else {
                mount.sub_path
            };
            let claim = claims.entry(normal_path(part)).or_insert_with(|| {
                let claim = unique(&format!("{name}-{part}"), mount.path, |it| {
                    taken.contains(it)
                });
                taken.insert(claim.clone());
                claim
            });
            volume.claim_name = Some(claim.clone());
            if volume.host_path.is_some() {
                volume.shared = Some(false);
            } else if let Some(other) = uses.iter().find(|it| {
                it.service != mount.service && !part.is_empty() && are_nested(it.sub_path, part)
            }) {
                mount.field.breaks(format!("each subPath is a volume of its own, so {} would not see these files: mount {name} with the same subPath in both", other.service));
            }
        }
        uses[0].field.changed(format!(
            "all that mount {name} run on one host, and not on Kubernetes"
        ));
    }

    /// An `emptyDir` that init containers fill. Its name depends on them, so they always find it empty.
    fn share_scratch(&mut self, name: &str, uses: &[StoreUse<'a>]) {
        let is_step = |it: &&StoreUse<'_>| {
            self.draft
                .services
                .get(&it.service)
                .is_some_and(|it| it.source.origin.path.contains("initContainers"))
        };
        let steps = Vec::from_iter(uses.iter().filter(is_step).map(|it| it.service.clone()));
        let mut version = String::new();
        for step in &steps {
            if let Some(job) = self.draft.services.get_mut(step) {
                version.extend(job.goal.image.clone());
                version.extend(job.texts_mut().map(|it| it.1.as_str()));
            }
        }
        let claim = label(&format!("{name}-{:08x}", hash(&version)));
        let mount = |service: &mut ServiceDraft<'_>, path: &str, sub_path: Option<String>| {
            let volume = service.mount(claim.as_str(), path);
            (volume.claim_name, volume.sub_path) = (Some(claim.clone()), sub_path);
        };
        // The marker creates it as an emptyDir is: without the image's files, and writable by any user.
        if let Some(job) = steps.first().and_then(|it| self.draft.services.get_mut(it)) {
            let root = format!("/.weft/{claim}");
            mount(job, &root, None);
            job.set_file(
                &format!("{root}/{NO_COPY_FILE}"),
                Content::Text(String::new()),
                DEFAULT_MODE,
            );
        }
        for it in uses {
            if let Some(service) = self.draft.services.get_mut(&it.service) {
                let path = normal_path(it.path);
                service
                    .goal
                    .runtime
                    .volumes
                    .retain(|it| it.mount_path != path);
                mount(
                    service,
                    &path,
                    Some(normal_path(&format!("{SCRATCH_DIR}/{}", it.sub_path))[1..].to_owned()),
                );
            }
        }
        uses[0].field.changed("is a volume on disk that outlasts the instance, since a job fills it: all replicas share it, on one host and not on Kubernetes");
    }
}
