//! A Compose service's volumes, configs and secrets. The project's own files travel in the goal, since nodes lack them.

use std::{collections::BTreeSet, io, path::Path};

use control_model::{
    goal::{
        runtime::{MAX_FILES, NO_COPY_FILE},
        size::MAX_DEPTH,
    },
    text::listed,
};

use super::{Project, disk};
use crate::{
    Entry,
    field::Field,
    service::{
        Content, DEFAULT_MODE, ServiceDraft, looks_like_file, may_hold_data, normal_path,
        refuse_writable_file,
    },
};

/// Each file is a mount of its own, so a larger folder belongs into the image.
const MAX_FOLDER_FILES: usize = 256;
const RESOLV_CONF: &str = "/etc/resolv.conf";
const ON_DISK: &str = "is an emptyDir: on disk, and without its options";

struct Mount<'a> {
    field: Field<'a>,
    kind: &'a str,
    source: &'a str,
    target: String,
    read_only: bool,
}

impl<'a> Mount<'a> {
    fn of(field: Field<'a>) -> Self {
        if field.is_map() {
            field
                .get("bind")
                .accept_defaults(&[("create_host_path", "true")]);
            return Self {
                field,
                kind: field.get("type").word().unwrap_or("volume"),
                source: field.get("source").text().unwrap_or_default(),
                target: normal_path(field.require("target").text().unwrap_or_default()),
                read_only: field.get("read_only").is_true(),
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
        }
    }
}

/// A file of the project.
struct Copied {
    /// In the container.
    path: String,
    bytes: Vec<u8>,
    mode: u32,
}

fn text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|it| !it.contains('\0'))
}

impl<'a> Project<'a> {
    pub(super) fn mounts(&mut self, service: &mut ServiceDraft<'a>) {
        let source = service.source;
        // The last mount at a path counts, as an override needs; one inside another comes after it.
        let mut targets = BTreeSet::new();
        let mounts = source
            .get("volumes")
            .items()
            .into_iter()
            .rev()
            .map(Mount::of);
        let mut mounts: Vec<_> = mounts
            .filter(|it| targets.insert(it.target.clone()))
            .collect();
        mounts.sort_by(|a, b| a.target.cmp(&b.target));
        let mut folders = Vec::new();
        for mount in mounts {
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
                    self.lasting(service, &mount);
                }
                "bind" => folders.extend(self.bind(service, mount)),
                "cluster" if !mount.read_only => {
                    mount
                        .field
                        .changed("is a new persistent volume on the service's node");
                    folders.push(mount);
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
        // A volume's data is found by its name, so these come last and change the name of no other volume.
        for mount in folders {
            let volumes = &mut service.goal.runtime.volumes;
            volumes.retain(|it| it.mount_path != mount.target);
            self.lasting(service, &mount);
        }
        for section in ["configs", "secrets"] {
            for field in source.get(section).items() {
                self.grant(service, section, field);
            }
        }
    }

    fn lasting(&mut self, service: &mut ServiceDraft<'a>, mount: &Mount<'a>) {
        let is_named = mount.source.contains(|c: char| c.is_ascii_alphanumeric());
        let name = if is_named && !mount.source.starts_with('/') {
            mount.source
        } else {
            &mount.target
        };
        service.mount(name, &mount.target).read_only = mount.read_only;
        if mount.source.is_empty() {
            return;
        }
        let earlier = self
            .volume_users
            .insert(mount.source.to_owned(), service.name.to_string());
        if let Some(other) =
            earlier.or((service.goal.replicas > 1).then(|| "the other replicas".to_owned()))
        {
            mount.field.breaks(format!("is not shared with {other}, since each instance has its own volume: to share data, mount an absolute path that all nodes have, such as NFS"));
        }
    }

    /// Returns the mount if it still needs a persistent volume.
    fn bind(&mut self, service: &mut ServiceDraft<'a>, mount: Mount<'a>) -> Option<Mount<'a>> {
        let Mount {
            field,
            source,
            target,
            ..
        } = &mount;
        let (path, folder) = (
            disk::resolve(field.origin, source, self.host),
            &field.origin.file.folder,
        );
        let is_in_project = path.starts_with(folder) && folder.parent().is_some();
        if source.starts_with(['/', '~']) && !is_in_project {
            self.bind_host(service, &mount, &path.to_string_lossy());
            return None;
        }
        let mut files = Vec::new();
        let collected = self.collect(*field, &path, target, &mut files);
        let file = files.first().filter(|it| it.path == *target);
        let is_file = file.is_some();
        // An empty, binary or large file is there to be written to.
        let is_data = |it: &Copied| collected.is_err() || text(&it.bytes).is_none_or(str::is_empty);
        if !mount.read_only && file.is_some_and(is_data) {
            refuse_writable_file(*field, source);
            return None;
        }
        let is_folder = !is_file && (collected.is_ok() || !files.is_empty());
        let is_left_behind = collected
            .as_ref()
            .is_err_and(|it| it.kind() != io::ErrorKind::NotFound);
        let obstacle = match collected {
            Ok(()) if files.is_empty() => "holds no files".to_owned(),
            Ok(()) => {
                self.copy(service, &mount, files);
                return (is_folder && !mount.read_only).then_some(mount);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => "does not exist".to_owned(),
            Err(error) => format!("is not copied ({error})"),
        };
        if is_left_behind {
            field.breaks(format!("{source} {obstacle}, so the service would start without its files: move it out of the project, to a path that the node has, and mount that"));
        }
        if mount.read_only || !is_folder && looks_like_file(source) && looks_like_file(target) {
            if !is_left_behind {
                field.dropped(format!("{source} {obstacle}: provide it beside the Compose file, or put it into the image"));
            }
            return None;
        }
        if !is_left_behind {
            field.info(format!(
                "{source} {obstacle}, so the service gets a new persistent volume there"
            ));
        }
        if looks_like_file(source) {
            return Some(mount);
        }
        self.lasting(service, &mount);
        None
    }

    /// Mounts a path of the node, whatever it is.
    fn bind_host(&mut self, service: &mut ServiceDraft<'a>, mount: &Mount<'a>, path: &str) {
        let (field, target) = (mount.field, mount.target.as_str());
        if matches!(path, "/etc/localtime" | "/etc/timezone") && path == target {
            service.options.host_time_zone = true;
        } else if path.ends_with("/docker.sock") || path.ends_with("/podman.sock") {
            field.breaks("Weft does not run containers through Docker, so the service would find none of them: remove the service, or configure it without the socket");
        } else if (path, target) == ("/dev", "/dev") && service.source.get("privileged").is_true() {
            field.info("a privileged container has the devices that the node has at its start");
        } else if matches!(target, "/" | "/proc" | "/sys" | "/dev") {
            field.breaks(format!("nothing can be mounted over {target}: mount it at another path, or name single devices"));
        } else if path == "/dev/null" {
            service.set_file(target, Content::Text(String::new()), DEFAULT_MODE);
        } else if matches!(path, "/dev/urandom" | "/dev/random")
            || (path, target) == (RESOLV_CONF, RESOLV_CONF)
        {
            field.info("left out; the container has its own");
        } else if matches!(target, "/etc/hosts" | "/etc/hostname" | RESOLV_CONF) {
            field.dropped("Weft writes this file: use extra_hosts or hostname");
        } else if Path::new(path).starts_with("/dev")
            && !path.starts_with("/dev/shm")
            && path != "/dev/log"
        {
            service
                .options
                .devices
                .insert(target.to_owned(), path.to_owned());
        } else {
            // A volume's data is found by its name. Earlier releases mounted none of these, or under this name.
            let is_new = looks_like_file(path) || path.starts_with("/dev/");
            let name = match is_new {
                true => format!("host{path}"),
                false => target.to_owned(),
            };
            service.mount_host_as(field, (&name, path), target, mount.read_only);
            let is_data = !mount.read_only && may_hold_data(path);
            // A socket or a setting of the host ties the service to no node.
            if let Some(volume) = service
                .goal
                .runtime
                .volumes
                .last_mut()
                .filter(|_| is_new && !is_data)
            {
                volume.shared = volume.shared.and(Some(true));
            }
            let other = is_data.then(|| {
                self.volume_users
                    .insert(path.to_owned(), service.name.to_string())
            });
            if let Some(other) = other.flatten().filter(|it| it != service.name.as_str()) {
                field.changed(format!("{other} mounts it too, and may run on another host: give both one nodeSelector in the goal file"));
            }
        }
    }

    fn collect(
        &self,
        field: Field<'a>,
        path: &Path,
        target: &str,
        files: &mut Vec<Copied>,
    ) -> io::Result<()> {
        let too_large = || {
            io::Error::other(format!(
                "it has more than {} MiB or {MAX_FOLDER_FILES} files",
                MAX_FILES >> 20
            ))
        };
        match disk::entry(field.origin, path, self.host, field.report)? {
            Entry::File {
                bytes,
                is_executable,
            } => {
                files.push(Copied {
                    path: target.to_owned(),
                    bytes,
                    mode: if is_executable { 0o755 } else { DEFAULT_MODE },
                });
                if files.len() > MAX_FOLDER_FILES
                    || files.iter().map(|it| it.bytes.len()).sum::<usize>() > MAX_FILES
                {
                    return Err(too_large());
                }
            }
            Entry::Folder(_) if path.components().count() > MAX_DEPTH => return Err(too_large()),
            Entry::Folder(mut names) => {
                names.sort();
                for name in names
                    .iter()
                    .filter(|it| !matches!(&***it, ".git" | ".gitignore" | ".gitkeep" | ".keep"))
                {
                    self.collect(field, &path.join(name), &format!("{target}/{name}"), files)?;
                }
            }
        }
        Ok(())
    }

    fn copy(&mut self, service: &mut ServiceDraft<'a>, mount: &Mount<'a>, files: Vec<Copied>) {
        // A mounted folder hides what the image has there.
        let is_folder = files.iter().all(|it| it.path != mount.target);
        if is_folder {
            service.mount_empty(&mount.target);
        }
        let texts = files.iter().filter(|it| text(&it.bytes).is_some());
        let texts: Vec<_> = texts.map(|it| it.path.as_str()).collect();
        if mount.read_only {
            mount
                .field
                .info("is copied into the goal: apply again after you edit it");
        } else if !is_folder {
            mount.field.changed("is copied into the goal, so what the container writes there is not persisted: add :ro, or use a named volume for data");
        } else if texts.is_empty() {
            mount
                .field
                .changed("is a persistent volume, which starts without the folder's files");
        } else {
            mount.field.changed(format!(
                "is a persistent volume, which keeps the service on one host and off Kubernetes: add :ro if it only reads there. Every start resets the files that come from the project, so take those that the service changes out of the folder: {}",
                listed(texts.into_iter())
            ));
            let marker = format!("{}/{NO_COPY_FILE}", mount.target);
            service.set_file(&marker, Content::Text(String::new()), DEFAULT_MODE);
        }
        let mut binary = Vec::new();
        for file in files {
            match self.content(service, mount.field, &file.path, &file.bytes) {
                Some(content) => service.set_file(&file.path, content, file.mode),
                None => binary.push(file.path),
            }
        }
        if !binary.is_empty() {
            mount.field.breaks(format!(
                "a goal holds only text files: put {} into the image, or data into the volume (docs/volumes.md)",
                listed(binary.iter().map(String::as_str))
            ));
        }
    }

    /// `None` for a binary file. Private keys, `.env` files and the values of the project's secrets become secrets.
    fn content(
        &mut self,
        service: &ServiceDraft<'a>,
        field: Field<'a>,
        path: &str,
        bytes: &[u8],
    ) -> Option<Content> {
        let text = text(bytes)?;
        if text.contains("PRIVATE KEY-----")
            || path.ends_with(".env")
            || path.starts_with("/run/secrets/")
            || self.secret_files.contains(text.as_bytes())
        {
            field.info(format!(
                "{path} is a secret, which only the container's user can read"
            ));
            return Some(self.draft.secret(
                field,
                &format!("{}{path}", service.name),
                text.as_bytes(),
            ));
        }
        Some(Content::Text(text.to_owned()))
    }

    /// Mounts an entry of the top-level `configs` or `secrets`.
    fn grant(
        &mut self,
        service: &mut ServiceDraft<'a>,
        section: &str,
        field: Field<'a>,
    ) -> Option<()> {
        let is_secret = section == "secrets";
        let option = |key| field.is_map().then(|| field.get(key));
        let name = if field.is_map() {
            field.require("source")
        } else {
            field
        }
        .word()?;
        let target = option("target").and_then(Field::word).unwrap_or(name);
        let path = match is_secret && !target.starts_with('/') {
            true => format!("/run/secrets/{target}"),
            false => normal_path(target),
        };
        let declared = self.root.get(section).get(name);
        if !declared.is_map() {
            field.refuse(format!(
                "the top-level {section} do not define {name}: add it there, with its file"
            ));
            return None;
        }
        let external = declared.get("external");
        let content = if external.is_map() || external.is_true() {
            let owner = if external.is_map() {
                external
            } else {
                declared
            };
            self.draft
                .external_secret(declared, owner.get("name").word().unwrap_or(name))
        } else {
            match (self.value(declared), is_secret) {
                (Ok(bytes), true) => self.draft.secret(declared, name, &bytes),
                (Err(problem), true) => {
                    declared.changed(problem);
                    self.draft
                        .external_secret(declared, &format!("{}-{name}", self.draft.goal.name.name))
                }
                (bytes, false) => {
                    let content = bytes.and_then(|it| {
                        self.content(service, field, &path, &it)
                            .ok_or("it is not text".to_owned())
                    });
                    content
                        .map_err(|problem| {
                            field.breaks(format!(
                                "{problem}; provide a text file, or put it into the image"
                            ))
                        })
                        .ok()?
                }
            }
        };
        let mode = option("mode").filter(|_| matches!(content, Content::Text(_)));
        service.set_file(
            &path,
            content,
            mode.and_then(Field::mode).unwrap_or(DEFAULT_MODE),
        );
        Some(())
    }

    fn value(&self, declared: Field<'a>) -> Result<Vec<u8>, String> {
        let file = declared.get("file");
        if let Some(path) = file.word() {
            return disk::bytes(file.origin, path, self.host, file.report)
                .map_err(|error| format!("failed to read {path}: {error}"));
        }
        let text = match declared.get("environment").word() {
            Some(name) => self
                .variables
                .get(name)
                .filter(|it| declared.spend(it.len()))
                .ok_or("its variable is not set"),
            None => declared
                .get("content")
                .text()
                .map(str::to_owned)
                .ok_or("it has no file, environment or content"),
        };
        Ok(text?.into_bytes())
    }
}
