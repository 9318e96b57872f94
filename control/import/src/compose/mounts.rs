//! A Compose service's volumes.
//!
//! A volume's data is found by its name, which depends on the volumes before it. So each kind of mount takes its name
//! at the same point as in earlier releases, and the kinds that those did not mount come last.

use std::collections::BTreeSet;

use control_model::{
    goal::{
        Bytes,
        runtime::{Tmpfs, Volume},
    },
    name::Name,
};

use super::{Project, binds::Later, files::Access, load::PROJECT_NAME, networks::given_name};
use crate::{
    field::Field,
    names::{hash, label},
    number,
    service::{ServiceDraft, normal_path},
};

#[derive(Clone)]
pub(super) struct Mount<'a> {
    pub(super) field: Field<'a>,
    pub(super) kind: &'a str,
    pub(super) source: &'a str,
    pub(super) target: String,
    pub(super) read_only: bool,
    pub(super) storage: Storage,
}

/// The fields of a volume that say where its files are.
#[derive(Clone, Default)]
pub(super) struct Storage {
    pub(super) claim_name: Option<Name>,
    pub(super) upload: Option<String>,
    pub(super) sub_path: Option<String>,
    pub(super) empty_dir: bool,
}

impl<'a> Mount<'a> {
    /// A service's mounts. The last at a path counts, as an override needs; one inside another comes after it.
    pub(super) fn all(service: Field<'a>) -> Vec<Self> {
        let mut targets = BTreeSet::new();
        let mounts = service
            .get("volumes")
            .items()
            .into_iter()
            .rev()
            .map(Self::of);
        let mut mounts: Vec<_> = mounts
            .filter(|it| targets.insert(it.target.clone()))
            .collect();
        mounts.sort_by(|a, b| a.target.cmp(&b.target));
        mounts
    }

    pub(super) fn add_to(self, service: &mut ServiceDraft<'a>) {
        let is_named = self.source.contains(|c: char| c.is_ascii_alphanumeric());
        let name = if is_named && !self.source.starts_with('/') {
            self.source
        } else {
            &self.target
        };
        let Storage {
            claim_name,
            upload,
            sub_path,
            empty_dir,
        } = self.storage;
        let volume = service.mount(name, &self.target);
        *volume = Volume {
            claim_name,
            upload,
            sub_path,
            empty_dir,
            read_only: self.read_only,
            ..volume.clone()
        };
    }

    fn of(field: Field<'a>) -> Self {
        if field.is_map() {
            field
                .get("bind")
                .accept_defaults(&[("create_host_path", "true"), ("create_host_path", "false")]);
            return Self {
                field,
                kind: field.get("type").word().unwrap_or("volume"),
                source: field.get("source").text().unwrap_or_default(),
                target: normal_path(field.require("target").text().unwrap_or_default()),
                read_only: field.get("read_only").is_true(),
                storage: Storage {
                    sub_path: field.at("volume.subpath").word().map(str::to_owned),
                    ..Storage::default()
                },
            };
        }
        let text = field.text().unwrap_or_default();
        let (source, rest) = text.split_once(':').unwrap_or(("", text));
        let (target, options) = rest.split_once(':').unwrap_or((rest, "rw"));
        if !target.starts_with('/') || options.contains('/') {
            field.refuse(format!("{text:?} is not a mount: write SOURCE:/PATH, with a name or a path of Linux as the source"));
        }
        for option in options.split(',').filter(|it| {
            !matches!(
                *it,
                "ro" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent"
            )
        }) {
            field.changed(format!("is mounted without the option {option}"));
        }
        let kind = if source.starts_with(['.', '/', '~']) {
            "bind"
        } else {
            "volume"
        };
        Self {
            field,
            kind,
            source,
            target: normal_path(target),
            read_only: options.split(',').any(|it| it == "ro"),
            storage: Storage::default(),
        }
    }
}

impl<'a> Project<'a> {
    pub(super) fn mounts(&mut self, service: &mut ServiceDraft<'a>) {
        let source = service.source;
        let (mounts, mut later) = (Mount::all(source), Later::default());
        let mut targets: BTreeSet<_> = mounts.iter().map(|it| it.target.clone()).collect();
        for mut mount in mounts {
            match mount.kind {
                "volume" => {
                    let declared = self.root.get("volumes").get(mount.source);
                    declared.accept_defaults(&[("driver", "local"), ("external", "false")]);
                    if declared.get("external").is_unread() && !declared.get("external").is_empty()
                    {
                        declared.get("external").breaks("Docker's volume is not attached, so the service would start with an empty one: mount the folder of its data by its absolute path");
                    }
                    for key in ["driver", "driver_opts"]
                        .into_iter()
                        .filter(|it| declared.get(it).is_unread() && !declared.get(it).is_empty())
                    {
                        declared.get(key).breaks("Weft has no volume drivers, so the service would start with an empty directory: mount the storage on the node, and name it by its absolute path");
                    }
                    if !mount.source.is_empty() {
                        mount.storage.claim_name = Some(self.claim_of(mount.source, declared));
                        self.check_unshared(&mount, declared);
                    }
                    mount.add_to(service);
                }
                "bind" => self.bind(service, mount, &mut later),
                "cluster" if !mount.read_only => {
                    mount
                        .field
                        .changed("is a new persistent volume on the service's node");
                    later.folders.push(mount);
                }
                "tmpfs" => {
                    let options = mount.field.get("tmpfs");
                    let size = options
                        .get("size")
                        .read("a size: write it as in 64m", number::docker_bytes);
                    let tmpfs = Tmpfs {
                        size: size.filter(|it| *it > 0).map(Bytes::new),
                        mode: options.get("mode").mode().map(|it| it & 0o7777),
                        ..Tmpfs::default()
                    };
                    service.mount_memory(&mount.target, tmpfs);
                }
                other => mount
                    .field
                    .breaks(format!("Weft has no mounts of type {other}: mount the storage on the host, and bind its absolute path")),
            }
        }
        for field in source.get("tmpfs").items() {
            let Some(text) = field.word() else { continue };
            let (path, options) = text.split_once(':').unwrap_or((text, ""));
            if targets.insert(normal_path(path)) {
                service.mount_memory(&normal_path(path), tmpfs(field, options));
            }
        }
        later.inner.retain(|it| targets.insert(it.target.clone()));
        let mut has_writable_files = later.has_writable_files;
        for mount in [later.folders, later.new, later.inner]
            .into_iter()
            .flatten()
        {
            let volumes = &mut service.goal.runtime.volumes;
            volumes.retain(|it| it.mount_path != mount.target);
            mount.add_to(service);
        }
        for section in ["configs", "secrets"] {
            for field in source.get(section).items() {
                has_writable_files |= self.grant(service, section, field) == Some(Access::Writable);
            }
        }
        service.options.read_only_files &=
            !has_writable_files && !source.get("read_only").is_true();
    }

    /// Gives a service that runs on from an earlier import the claims that its volumes' names now stand for.
    pub(super) fn rename_claims(&mut self, name: &str, source: Field<'a>) {
        for mount in Mount::all(source)
            .iter()
            .filter(|it| it.kind == "volume" && !it.source.is_empty())
        {
            let new = self.claim_of(mount.source, self.root.get("volumes").get(mount.source));
            let service = self.draft.goal.services.get_mut(&label(name)).into_iter();
            for volume in service.flat_map(|it| &mut it.runtime.volumes) {
                if volume.claim_name == Some(claim(mount.source)) {
                    volume.claim_name = Some(new.clone());
                }
            }
        }
    }

    /// The claim of a named volume. As under Docker its `name` says which data it is, and by default that has its key.
    fn claim_of(&self, key: &'a str, declared: Field<'a>) -> Name {
        // An external volume is a loss, and stays the project's own.
        let is_own = declared
            .get("external")
            .peek()
            .is_none_or(|it| it == "false")
            && !declared.get("external").is_map();
        let deployed = &self.options.deployed;
        let name = is_own.then(|| given_name(key, declared));
        let Some(name) = name.flatten() else {
            return claim(key);
        };
        let variable = self.variables.get(PROJECT_NAME).unwrap_or_default();
        let key_in = |project: &str| {
            let mut prefixes = [&*self.identity.prefix, project, &*variable].into_iter();
            prefixes.find_map(|it| name.strip_prefix(it)?.strip_prefix('_'))
        };
        let own = key_in(&self.identity.project);
        if let Some(earlier) = deployed.project.as_ref().filter(|it| key_in(it) != own) {
            declared.get("name").breaks(format!(
                "would start empty, because this application was the project {earlier}: set {PROJECT_NAME}={earlier}"
            ));
        }
        if own.is_none() {
            declared
                .get("name")
                .info("tells this application's volumes apart; other applications cannot mount it");
        }
        own.map_or_else(|| claim(&format!("volume/{name}")), claim)
    }

    /// Refuses a new volume that Docker would share with another project.
    fn check_unshared(&self, mount: &Mount<'a>, declared: Field<'a>) {
        let deployed = &self.options.deployed;
        let is_known = |it| deployed.lacks_project || deployed.claims.contains(it);
        if mount.storage.claim_name.as_ref().is_none_or(is_known)
            || !mount.field.spend(deployed.foreign_claims.len())
        {
            return;
        }
        let given = given_name(mount.source, declared);
        let name = given.map_or_else(
            || format!("{}_{}", self.identity.prefix, mount.source),
            str::to_owned,
        );
        let by_name = claim(&format!("volume/{name}"));
        let other = deployed.foreign_claims.iter().find(|(project, held, _)| {
            let key = given.and_then(|it| it.strip_prefix(&**project)?.strip_prefix('_'));
            *held == by_name || key.is_some_and(|it| claim(it) == *held)
        });
        if let Some((.., application)) = other {
            mount.field.breaks(format!(
                "{application} has the volume {name}, and applications share none, so this one would start empty: \
                 mount a folder of the host by its absolute path in both, or choose another name"
            ));
        }
    }
}

/// Reads the options of the short form.
fn tmpfs(field: Field<'_>, options: &str) -> Tmpfs {
    let mut tmpfs = Tmpfs::default();
    for option in options.split(',').filter(|it| !it.is_empty()) {
        let is_known = match option.split_once('=').unwrap_or((option, "")) {
            ("size", value) => {
                number::docker_bytes(value).map(|it| tmpfs.size = (it > 0).then(|| Bytes::new(it)))
            }
            ("mode", value) => u32::from_str_radix(value, 8)
                .ok()
                .map(|it| tmpfs.mode = Some(it & 0o7777)),
            ("uid", value) => number::whole(value).map(|it| tmpfs.uid = it),
            ("gid", value) => number::whole(value).map(|it| tmpfs.gid = it),
            ("rw" | "exec" | "nosuid" | "nodev" | "noatime" | "relatime", "") => Some(()),
            _ => None,
        };
        if is_known.is_none() {
            field.changed(format!("is mounted without the option {option}"));
        }
    }
    tmpfs
}

/// The claim for a volume's name, or for a folder's path after `dir/` or `host`. It depends on no other mount, because
/// the leads remember whose data it is.
pub(super) fn claim(identity: &str) -> Name {
    let is_plain = |it: &str| {
        !it.is_empty()
            && it
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
    };
    match identity.strip_prefix("dir/").is_some_and(is_plain) || is_plain(identity) {
        true => label(identity),
        false => label(&format!("{identity}-{:08x}", hash(identity))),
    }
}
