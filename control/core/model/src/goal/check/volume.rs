//! Validates a service's volumes, and the claims that services share.

use std::collections::{BTreeMap, BTreeSet};

use super::Check;
use crate::{
    goal::{
        Application, Backup, Bytes, Runtime,
        document::{ServiceDoc, SpecDoc, Text, VolumeDoc, Whole},
        runtime::{IMAGE_VOLUMES, Tmpfs, Volume},
        size::MAX_PATH_BYTES,
    },
    name::Name,
};

impl Check {
    pub(super) fn volumes(
        &mut self,
        path: &str,
        service: &ServiceDoc,
        taken: &mut BTreeMap<String, String>,
    ) -> Vec<Volume> {
        let (mut volumes, mut names) = (Vec::new(), BTreeSet::new());
        for (i, document) in service.volumes.iter().enumerate() {
            let path = format!("{path}.volumes[{i}]");
            let name: Option<Name> = self.parse(&format!("{path}.name"), &document.name);
            let mount_path = self.place(&format!("{path}.mountPath"), &document.mount_path, taken);
            let host_path = document.host_path.as_ref();
            let host_path = host_path.map(|text| self.absolute(&format!("{path}.hostPath"), text));
            let (Some(name), Some(mount_path)) = (name, mount_path) else {
                continue;
            };
            if !names.insert(name.clone()) {
                let message = format!("{:?} names two volumes: give each its own", name.as_str());
                let line = document.name.referenced.line();
                self.error(&format!("{path}.name"), line, message);
            }
            if let (None, Some(shared)) = (&host_path, &document.shared)
                && shared.value
            {
                let message = "a volume without hostPath belongs to one replica: name the shared directory in hostPath, or leave shared out";
                self.error(&format!("{path}.shared"), shared.referenced.line(), message);
            }
            let shared = document.shared.as_ref().filter(|_| host_path.is_some());
            if let (Some(_), Some(text)) = (&document.empty_dir, &document.host_path) {
                let message = "hostPath and emptyDir exclude each other: keep one";
                self.error(&format!("{path}.hostPath"), text.referenced.line(), message);
            }
            let (size, storage_class) = self.claim(&path, document);
            let claim_name = document.claim_name.as_ref();
            let claim_name: Option<Name> =
                claim_name.and_then(|text| self.parse(&format!("{path}.claimName"), text));
            let sub_path = document.sub_path.as_ref();
            self.volume_conflicts(&path, document, service);
            // A claim ties the slot to its host.
            let shared = shared.map(|it| it.value);
            let shared = shared.or(host_path.as_ref().and(claim_name.as_ref()).map(|_| false));
            volumes.push(Volume {
                claim_name,
                sub_path: sub_path.and_then(|text| self.sub_path(&path, text)),
                create: document.create,
                memory: self.memory(&path, document, service),
                upload: document.upload.as_ref().map(|it| it.value.clone()),
                size,
                storage_class,
                empty_dir: document.empty_dir.is_some(),
                shared,
                name,
                mount_path,
                host_path: host_path.flatten(),
                read_only: document.read_only,
            });
        }
        volumes
    }

    fn memory(&mut self, path: &str, volume: &VolumeDoc, service: &ServiceDoc) -> Option<Tmpfs> {
        let (document, path) = (volume.empty_dir.as_ref()?, format!("{path}.emptyDir"));
        let mut id = |field: &str, number: &Option<Whole>| {
            let most = i64::from(u32::MAX - 1);
            self.whole(&format!("{path}.{field}"), number.as_ref()?, 0..=most)
        };
        let (uid, gid) = (id("uid", &document.uid), id("gid", &document.gid));
        let (size, mode) = (document.size_limit.as_ref(), document.mode.as_ref());
        let tmpfs = Tmpfs {
            size: size.and_then(|it| self.parse(&format!("{path}.sizeLimit"), it)),
            mode: mode.and_then(|it| self.mode(&format!("{path}.mode"), it, 0o7777)),
            uid: uid.unwrap_or(0),
            gid: gid.unwrap_or(0),
        };
        let problem = match &document.medium {
            None if tmpfs == Tmpfs::default() => return None,
            None => "has settings that only a tmpfs takes: add medium: Memory, or leave them out",
            Some(_) if service.image.is_none() => {
                "is in memory only for containers: add image, or leave medium out"
            }
            Some(_) if volume.upload.is_some() || volume.sub_path.is_some() => {
                "starts empty in memory: leave medium out beside upload and subPath"
            }
            Some(_) if tmpfs.size == Some(Bytes::default()) => {
                "has a sizeLimit of 0: write it as in 64Mi, or leave it out"
            }
            Some(text) => return self.word(&format!("{path}.medium"), text, &[("Memory", tmpfs)]),
        };
        self.error(&path, volume.name.referenced.line(), problem);
        None
    }

    /// Refuses the fields that a volume's kind rules out.
    fn volume_conflicts(&mut self, path: &str, volume: &VolumeDoc, service: &ServiceDoc) {
        let (is_host, is_empty) = (volume.host_path.is_some(), volume.empty_dir.is_some());
        let shared = volume.shared.as_ref().map(|it| it.value);
        let is_tied = shared == Some(false) || volume.claim_name.is_some();
        let upload = volume.upload.as_ref().map(|it| it.value.as_str());
        let conflicts = [
            (
                "claimName",
                volume.claim_name.is_some() && (is_empty || shared == Some(true)),
                "keeps data on one node: leave it out beside emptyDir and shared: true",
            ),
            (
                "create",
                volume.create && !(is_host && (is_tied || volume.read_only && shared.is_none())),
                "makes a directory of one host: add hostPath and shared: false, or leave it out",
            ),
            (
                "upload",
                upload.is_some() && (is_host || is_empty && !volume.read_only),
                "fills a volume of the slot's own, or an emptyDir with readOnly: use one of those",
            ),
            (
                "upload",
                upload.is_some_and(|it| it.is_empty() || it.len() > MAX_PATH_BYTES),
                "is neither a path nor a digest: write it as in ./site",
            ),
            (
                if upload.is_some() {
                    "upload"
                } else {
                    "subPath"
                },
                (upload.is_some() || volume.sub_path.is_some()) && service.image.is_none(),
                "is only for containers: add image, or leave it out",
            ),
            (
                "name",
                service.keep_image_volumes && volume.name.value == IMAGE_VOLUMES,
                "is the name of the volume of keepImageVolumes: choose another",
            ),
        ];
        for (field, _, problem) in conflicts.into_iter().filter(|it| it.1) {
            self.error(
                &format!("{path}.{field}"),
                volume.name.referenced.line(),
                problem,
            );
        }
    }

    pub(super) fn backup(
        &mut self,
        path: &str,
        service: &ServiceDoc,
        runtime: &Runtime,
    ) -> Option<Backup> {
        let (document, path) = (service.backup.as_ref()?, format!("{path}.backup"));
        let (repository, line) = (
            &document.repository.value,
            document.repository.referenced.line(),
        );
        if let Some(problem) = crate::goal::backup::repository_problem(repository) {
            self.error(&format!("{path}.repository"), line, problem);
        }
        if let Some(volume) = runtime.local_volumes().find(|it| it.host_path.is_some()) {
            self.error(&path, line, format!("would leave out volume {}, which has a hostPath: give the slot a volume of its own, or back the host up", volume.name));
        } else if !service.keep_image_volumes
            && runtime.local_volumes().all(|it| it.host_path.is_some())
        {
            self.error(
                &path,
                line,
                "the service has no volume of its own: add one, or leave backup out",
            );
        } else if !runtime.restart.is_always() {
            self.error(&path, line, "only a running service is backed up, and this is a job: share its volume with a service that has the backup");
        }
        let every_s = self.seconds(&format!("{path}.every"), &document.every, 60..=31_622_400);
        let keep = document
            .keep
            .as_ref()
            .map_or(Some(Backup::DEFAULT_KEEP), |it| {
                self.whole(&format!("{path}.keep"), it, 1..=Backup::MAX_KEEP.into())
            });
        let secret = self.parse(&format!("{path}.secret"), &document.secret);
        Some(Backup {
            every_s: every_s?,
            keep: keep?,
            repository: repository.clone(),
            secret: secret?,
        })
    }

    fn sub_path(&mut self, path: &str, text: &Text) -> Option<String> {
        let is_plain = |part| !matches!(part, "" | "." | "..") && !part.contains('\0');
        let value = text.value.trim_end_matches('/');
        let is_valid = value.len() <= MAX_PATH_BYTES && value.split('/').all(is_plain);
        if !is_valid {
            let message = format!(
                "{:?} is not a path inside the volume: write it as in static/css, without '.' and '..'",
                text.value
            );
            self.error(&format!("{path}.subPath"), text.referenced.line(), message);
        }
        is_valid.then(|| value.to_owned())
    }

    pub(super) fn sharing(&mut self, spec: &SpecDoc, application: &Application) {
        for (i, document) in spec.services.iter().enumerate() {
            let name = document.name.value.parse::<Name>().ok();
            if let Some(problem) = name.and_then(|it| application.sharing_problem(&it)) {
                let path = format!("spec.services[{i}].volumes.claimName");
                self.error(&path, document.name.referenced.line(), problem);
            }
        }
    }
}
