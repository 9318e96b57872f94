//! The project's text files, configs and secrets, which travel in the goal.

use std::{io, path::Path};

use control_model::{
    goal::{
        runtime::{MAX_FILES, NO_COPY_FILE},
        size::MAX_DEPTH,
    },
    text::listed,
};

use super::{Project, disk, mounts::Mount};
use crate::{
    field::Field,
    input::Entry,
    service::{Content, DEFAULT_MODE, ServiceDraft, normal_path},
};

/// Each file is a mount of its own, so a larger folder is an upload.
const MAX_FOLDER_FILES: usize = 256;

/// True for the names that only version control needs.
pub(super) fn is_ignored(name: &str) -> bool {
    matches!(name, ".git" | ".gitignore" | ".gitkeep" | ".keep")
}

/// The access that Docker gives to a config or secret: it binds a file, and copies other values into the container.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    ReadOnly,
    Writable,
}

/// A file of the project.
pub(super) struct Copied {
    /// In the container.
    pub(super) path: String,
    pub(super) bytes: Vec<u8>,
    mode: u32,
}

pub(super) fn text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|it| !it.contains('\0'))
}

impl<'a> Project<'a> {
    pub(super) fn collect(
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
                ..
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
                for name in names.iter().filter(|it| !is_ignored(it)) {
                    self.collect(field, &path.join(name), &format!("{target}/{name}"), files)?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn copy(
        &mut self,
        service: &mut ServiceDraft<'a>,
        mount: &Mount<'a>,
        files: Vec<Copied>,
    ) {
        let is_folder = files.iter().all(|it| it.path != mount.target);
        let texts = files.iter().filter(|it| text(&it.bytes).is_some());
        let texts: Vec<_> = texts.map(|it| it.path.as_str()).collect();
        if mount.read_only {
            service.options.read_only_files = true;
            mount
                .field
                .info("is copied into the goal: apply again after you edit it");
        } else if !is_folder {
            mount.field.changed("is copied into the goal, so what the container writes there is not persisted: add :ro, or use a named volume for data");
        } else if texts.is_empty() {
            mount
                .field
                .changed("is a persistent volume, which starts without the folder's files: if the service needs them, run weft apply in the project's folder");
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
                "a goal holds only text files: run weft apply in the project's folder, which uploads {}",
                listed(binary.iter().map(String::as_str))
            ));
        }
    }

    /// True for private keys, `.env` files and the values of the project's secrets. `path` is in the container.
    pub(super) fn is_secret(&self, path: &str, text: &str) -> bool {
        text.contains("PRIVATE KEY-----")
            || path.ends_with(".env")
            || path.starts_with("/run/secrets/")
            || self.secret_files.contains(text.as_bytes())
    }

    /// `None` for a binary file.
    fn content(
        &mut self,
        service: &ServiceDraft<'a>,
        field: Field<'a>,
        path: &str,
        bytes: &[u8],
    ) -> Option<Content> {
        let text = text(bytes)?;
        if self.is_secret(path, text) {
            field.info(format!(
                "{path} is a secret, whose file belongs to the container's user"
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
    pub(super) fn grant(
        &mut self,
        service: &mut ServiceDraft<'a>,
        section: &str,
        field: Field<'a>,
    ) -> Option<Access> {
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
        let (file, report) = (declared.get("file"), declared.report);
        let entry = file.word().map(|it| {
            disk::entry(
                file.origin,
                &disk::resolve(file.origin, it, self.host),
                self.host,
                report,
            )
        });
        let default = match entry {
            Some(Ok(Entry::File {
                is_executable: true,
                ..
            })) => 0o755,
            Some(_) => DEFAULT_MODE,
            None => 0o444,
        };
        service.set_file(
            &path,
            content,
            mode.and_then(Field::mode).unwrap_or(default),
        );
        let is_bound = file.is_set();
        service.options.read_only_files |= is_bound;
        Some(if is_bound {
            Access::ReadOnly
        } else {
            Access::Writable
        })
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
                .ok_or("its variable is not set: export it, or set it in .env; sudo needs -E to keep it"),
            None => declared
                .get("content")
                .text()
                .map(str::to_owned)
                .ok_or("it has no file, environment or content: give it one, or mark a secret external and run weft secret set"),
        };
        Ok(text?.into_bytes())
    }
}
