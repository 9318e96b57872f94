//! A Compose service's bind mounts: the project's folders, which nodes lack, and the node's own paths.

use std::{
    io,
    path::{Path, PathBuf},
};

use control_model::{goal::runtime::MAX_FILES, name::Name};

use super::{
    Project, disk,
    files::{is_ignored, text},
    mounts::{Mount, Storage, claim},
};
use crate::{
    field::Field,
    input::{Entry, Uploads},
    node::{HostMount, is_local},
    service::{ServiceDraft, looks_like_file, refuse_writable_file},
};

/// A bind mount, as other services must know it.
#[derive(Clone)]
pub(super) struct Bind {
    service: String,
    target: String,
    path: PathBuf,
    is_writable: bool,
    is_replicated: bool,
    /// `None` for a path of the node.
    found: Option<Found>,
}

/// The kind of entry that the project has at a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Nothing,
    EmptyFolder,
    Folder,
    /// A file that `files` stands for.
    Text,
    /// A text file that is uploaded, unless the volume of a folder has it.
    Setting,
    File,
}

/// The mounts that are added after the others, in this order.
#[derive(Default)]
pub(super) struct Later<'a> {
    pub(super) folders: Vec<Mount<'a>>,
    pub(super) new: Vec<Mount<'a>>,
    /// The folders within mounted ones that are volumes of their own.
    pub(super) inner: Vec<Mount<'a>>,
    /// True if the goal holds a file that the service may write to.
    pub(super) has_writable_files: bool,
}

impl Bind {
    /// True for a folder or a data file of the project that a service writes to.
    fn is_volume(&self) -> bool {
        self.is_writable && self.found.is_some_and(|it| it != Found::Text)
    }
}

fn string(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

impl<'a> Project<'a> {
    pub(super) fn note_binds(&mut self, name: &str, service: Field<'a>) {
        let replicas = service.at("deploy.replicas").or(service.get("scale"));
        for mount in Mount::all(service).iter().filter(|it| it.kind == "bind") {
            let bind = Bind {
                service: crate::names::label(name).to_string(),
                is_replicated: replicas.count() > Some(1),
                ..self.locate(mount)
            };
            self.binds.push(bind);
        }
    }

    fn locate(&self, mount: &Mount<'a>) -> Bind {
        let origin = mount.field.origin;
        let (path, folder) = (
            disk::resolve(origin, mount.source, self.host),
            &origin.file.folder,
        );
        let is_in_project = path.starts_with(folder) && folder.parent().is_some();
        let uploads = self.options.uploads;
        // A path that was written to keeps its data when `:ro` is added.
        let deployed = &self.options.deployed;
        let has_claim = deployed.claims.contains(&self.claim_at(&path));
        let is_writable = !mount.read_only || has_claim;
        let is_uploaded = |text: &str| match is_writable {
            _ if has_claim => true,
            _ if (deployed.is_spread || !is_writable) && self.was_text(mount) => false,
            // The record of its texts has gone with its goal.
            true if deployed.is_spread && deployed.is_deleted => false,
            // Programs do write to their `.env`.
            true => {
                uploads >= Uploads::Writable
                    && !self.is_secret(mount.target.trim_end_matches(".env"), text)
            }
            false => uploads == Uploads::Always && !self.is_secret(&mount.target, text),
        };
        let found = || match disk::entry(origin, &path, self.host, mount.field.report) {
            Ok(Entry::File {
                bytes, is_private, ..
            }) => match text(&bytes).filter(|it| it.len() <= MAX_FILES) {
                // An empty file is there to be written to.
                Some("") if is_writable => Found::File,
                // Programs check the owner and the mode of such a file.
                Some(it)
                    if is_private
                        && self.options.uploads != Uploads::Never
                        && !self.is_secret(&mount.target, it) =>
                {
                    Found::File
                }
                Some(it) if is_uploaded(it) => Found::Setting,
                Some(_) => Found::Text,
                None => Found::File,
            },
            Ok(Entry::Folder(names)) if names.iter().all(|it| is_ignored(it)) => Found::EmptyFolder,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Found::Nothing,
            // Packing it reports the error.
            Ok(Entry::Folder(_)) | Err(_) => Found::Folder,
        };
        let is_ours = is_in_project || !mount.source.starts_with(['/', '~']);
        let found = is_ours.then(found);
        Bind {
            service: String::new(),
            target: mount.target.clone(),
            is_writable,
            is_replicated: false,
            found,
            path,
        }
    }

    /// True if the deployed goal holds the mount's text. An upload would differ in modes and links, which may break it.
    fn was_text(&self, mount: &Mount<'a>) -> bool {
        let texts = &self.options.deployed.texts;
        let below = format!("{}/", mount.target);
        texts.contains(&mount.target)
            || texts
                .range(below.clone()..)
                .next()
                .is_some_and(|it| it.starts_with(&below))
    }

    /// True if the service mounts something within the folder, which has no mount point for it and cannot get one.
    fn lacks_mount_point(
        &self,
        service: &ServiceDraft<'a>,
        mount: &Mount<'a>,
        path: &Path,
    ) -> bool {
        let (origin, report) = (mount.field.origin, mount.field.report);
        let items = service.source.get("volumes").items();
        mount.field.spend(items.len())
            && Mount::all(service.source).iter().any(|inner| {
                let rest = Path::new(&inner.target).strip_prefix(&mount.target);
                rest.is_ok_and(|it| {
                    it != "" && disk::entry(origin, &path.join(it), self.host, report).is_err()
                })
            })
    }

    /// The binds for which `is_meant` holds.
    fn binds_with(&self, field: Field<'a>, is_meant: impl Fn(&Bind) -> bool) -> Vec<Bind> {
        let is_within = field.spend(self.binds.len() * size_of::<Bind>());
        self.binds
            .iter()
            .take_while(|_| is_within)
            .filter(|it| is_meant(it))
            .map(|it| self.settled(field, it.clone()))
            .collect()
    }

    /// Decides on a [`Found::Setting`], once all binds are noted.
    fn settled(&self, field: Field<'a>, mut bind: Bind) -> Bind {
        if bind.found == Some(Found::Setting) && field.spend(self.binds.len()) {
            let mut folders = self
                .binds
                .iter()
                .filter(|it| it.is_writable && it.found == Some(Found::Folder));
            bind.found = Some(match folders.any(|it| bind.path.starts_with(&it.path)) {
                true => Found::Text,
                false => Found::File,
            });
        }
        bind
    }

    fn claim_at(&self, path: &Path) -> Name {
        let mut outer = self.folder.ancestors().enumerate();
        let relative = outer
            .find_map(|(up, it)| Some("../".repeat(up) + &string(path.strip_prefix(it).ok()?)));
        claim(&format!("dir/{}", relative.unwrap_or_default()))
    }

    /// The volume that a folder or a file of the project becomes.
    fn storage(&self, bind: &Bind) -> Storage {
        let is_file = bind.found == Some(Found::File);
        Storage {
            claim_name: bind.is_writable.then(|| self.claim_at(&bind.path)),
            upload: (is_file || bind.found == Some(Found::Folder)).then(|| string(&bind.path)),
            sub_path: bind
                .path
                .file_name()
                .filter(|_| is_file)
                .map(|it| string(it.as_ref())),
            empty_dir: !bind.is_writable,
        }
    }

    pub(super) fn bind(
        &mut self,
        service: &mut ServiceDraft<'a>,
        mut mount: Mount<'a>,
        later: &mut Later<'a>,
    ) {
        let (field, source) = (mount.field, mount.source);
        let bind = self.settled(field, self.locate(&mount));
        let Some(found) = bind.found else {
            return self.bind_host(service, &mount, &bind.path.to_string_lossy());
        };
        let mut files = Vec::new();
        let collected = self.collect(field, &bind.path, &mount.target, &mut files);
        let is_text = collected.is_ok() && files.iter().all(|it| text(&it.bytes).is_some());
        let has_secret = files
            .iter()
            .any(|it| text(&it.bytes).is_some_and(|text| self.is_secret(&it.path, text)));
        let (own, uploads) = (service.name.to_string(), self.options.uploads);
        let can_upload = uploads != Uploads::Never;
        let is_other = |it: &Bind| it.service != own || can_upload && it.target != bind.target;
        let related = self.binds_with(field, |it| {
            it.found.is_some()
                && (it.path.starts_with(&bind.path) || bind.path.starts_with(&it.path))
        });
        let is_shared = related
            .iter()
            .any(|it| (is_other(it) || it.is_replicated) && (it.is_volume() || bind.is_volume()));
        let is_usable = |it: &&Bind| {
            it.is_volume() && (can_upload || !matches!(it.found, Some(Found::Folder | Found::File)))
        };
        let written = related.iter().filter(is_usable).filter(|it| is_other(it));
        let outer = written
            .clone()
            .filter_map(|it| Some((it, bind.path.strip_prefix(&it.path).ok()?)));
        let outer = outer
            .max_by_key(|it| &it.0.path)
            .filter(|_| !bind.is_volume());
        for inner in written.filter(|it| it.path != bind.path) {
            let Ok(rest) = inner.path.strip_prefix(&bind.path) else {
                continue;
            };
            // Nothing can make its mount point in a read-only volume.
            if mount.read_only && inner.found == Some(Found::Nothing) {
                field.breaks(format!(
                    "{} writes to {} in it, which does not exist: create that folder",
                    inner.service,
                    rest.display()
                ));
                continue;
            }
            let (target, storage) = (
                string(&Path::new(&mount.target).join(rest)),
                self.storage(inner),
            );
            later.inner.push(Mount {
                target,
                storage,
                source: "",
                ..mount.clone()
            });
        }
        let is_copied = collected.is_ok() && !files.is_empty();
        if is_copied && found == Found::Folder {
            // It holds its name until the volume replaces it.
            service.mount_empty(&mount.target);
        }
        if let Some((outer, rest)) = outer {
            mount.storage = self.storage(outer);
            if rest != "" {
                mount.storage.sub_path = Some(string(rest));
            }
            return later.new.push(mount);
        }
        let is_uploaded = can_upload
            && match found {
                Found::File | Found::Setting => true,
                Found::Folder => {
                    !is_text
                        || is_shared
                        || files.is_empty()
                        || bind.is_writable && uploads >= Uploads::Folders
                        || uploads == Uploads::Always
                            && !has_secret
                            && !self.was_text(&mount)
                            && !self.lacks_mount_point(service, &mount, &bind.path)
                }
                Found::Nothing | Found::EmptyFolder | Found::Text => false,
            };
        mount.storage = self.storage(&bind);
        if is_uploaded {
            field.info(match bind.is_writable {
                true => "is uploaded into a persistent volume: a later apply brings your edits, and keeps what the service has written",
                false => "is uploaded: apply again after you edit it",
            });
        } else {
            mount.storage.upload = None;
            if found == Found::File && bind.is_writable {
                return refuse_writable_file(field, source);
            }
            match collected {
                Ok(()) if is_copied => {
                    later.has_writable_files |= !mount.read_only;
                    self.copy(service, &mount, files);
                    if is_shared && found == Found::Folder {
                        field.breaks("is not shared with the other services or replicas: run weft apply in the project's folder");
                    }
                    mount.storage.claim_name = None;
                }
                Err(error) if found != Found::Nothing => field.breaks(format!("{source} is not copied ({error}), so the service would start without its files: run weft apply in the project's folder, which uploads it")),
                Err(_) if looks_like_file(source) && (mount.read_only || looks_like_file(&mount.target)) => {
                    return field.breaks(format!("{source} does not exist: provide it beside the Compose file"));
                }
                _ if !bind.is_writable => {
                    field.info(format!("{source} holds no files, so the service gets an empty directory"));
                    return later.new.push(mount);
                }
                _ => field.info(format!("{source} holds no files, so the service gets a new persistent volume there")),
            }
        }
        match bind.is_volume() && found != Found::File {
            // It has this place before its claim exists too, and another order would replace the instance.
            true if mount.read_only => later.new.push(mount),
            true if is_copied || looks_like_file(source) => later.folders.push(mount),
            true => mount.add_to(service),
            false => later.new.extend(is_uploaded.then_some(mount)),
        }
    }

    fn bind_host(&mut self, service: &mut ServiceDraft<'a>, mount: &Mount<'a>, path: &str) {
        let field = mount.field;
        let is_folder = |it: &Bind| {
            it.found.is_none() && it.path.parent().is_some() && is_local(&string(&it.path))
        };
        let outer = self.binds_with(field, |it| {
            is_folder(it) && Path::new(path).starts_with(&it.path)
        });
        let root = outer.into_iter().map(|it| it.path).min();
        let family = self.binds_with(field, |it| {
            is_folder(it) && root.as_ref().is_some_and(|root| it.path.starts_with(root))
        });
        let is_shared = is_local(path)
            && family.iter().any(|it| it.is_writable)
            && family
                .iter()
                .any(|it| it.is_replicated || it.service != service.name.as_str());
        let root = root.filter(|_| is_shared).map(|it| string(&it));
        // The options are read after the mounts.
        service.options.privileged = service.source.get("privileged").is_true();
        service.mount_host(HostMount {
            field,
            path,
            target: &mount.target,
            read_only: mount.read_only,
            create: !field.is_map() || field.at("bind.create_host_path").flag() != Some(false),
            shared_root: root.map(|it| (it.clone(), claim(&format!("host{it}")))),
        });
    }
}
