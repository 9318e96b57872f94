//! A Compose service's volumes.
//!
//! A volume's data is found by its name, which depends on the volumes before it. So each kind of mount takes its name
//! at the same point as in earlier releases, and the kinds that those did not mount come last.

use std::collections::BTreeSet;

use control_model::{goal::runtime::Volume, name::Name};

use super::{Project, binds::Later};
use crate::{
    field::Field,
    names::{hash, label},
    service::{ServiceDraft, normal_path},
};

const ON_DISK: &str = "is an emptyDir: on disk, and without its options";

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
                    mount.storage.claim_name =
                        (!mount.source.is_empty()).then(|| claim(mount.source));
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
                    mount.field.changed(ON_DISK);
                    service.mount_empty(&mount.target);
                }
                other => mount
                    .field
                    .breaks(format!("Weft has no mounts of type {other}")),
            }
        }
        for field in source.get("tmpfs").items() {
            field.changed(ON_DISK);
            let path = field
                .word()
                .and_then(|it| it.split(':').next())
                .map(normal_path);
            if let Some(path) = path.filter(|it| targets.insert(it.clone())) {
                service.mount_empty(&path);
            }
        }
        later.inner.retain(|it| targets.insert(it.target.clone()));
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
                self.grant(service, section, field);
            }
        }
    }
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
