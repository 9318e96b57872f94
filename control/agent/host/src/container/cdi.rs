//! Reads the host's GPUs from its Container Device Interface files (CDI specification 0.8).
//!
//! A GPU is a device of a kind `VENDOR/gpu`. Vendors list each one under several names, and all together as `all`, so
//! a GPU is identified by its device nodes.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
};

use rustix::fs::{major, minor};
use serde::{Deserialize, Serialize};

use crate::error::with_path;

const MAX_FILE_BYTES: u64 = 4 << 20;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    kind: String,
    devices: Vec<Device>,
    /// Edits that apply once if any of the devices is used.
    #[serde(default)]
    container_edits: ContainerEdits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    #[serde(default)]
    container_edits: ContainerEdits,
}

/// Additions to a container's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerEdits {
    pub(crate) env: Vec<String>,
    pub(crate) device_nodes: Vec<DeviceNode>,
    pub(crate) mounts: Vec<Mount>,
    pub(crate) hooks: Vec<Hook>,
    pub(crate) additional_gids: Vec<u32>,
}

/// Once completed, it is also an entry of `linux.devices`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeviceNode {
    path: PathBuf,
    #[serde(skip_serializing)]
    host_path: Option<PathBuf>,
    #[serde(rename = "type")]
    kind: Option<String>,
    major: Option<u32>,
    minor: Option<u32>,
    file_mode: Option<u32>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Mount {
    pub(crate) host_path: PathBuf,
    pub(crate) container_path: PathBuf,
    #[serde(rename = "type")]
    pub(crate) kind: Option<String>,
    #[serde(default)]
    pub(crate) options: Vec<String>,
}

/// It is also an entry of `hooks`, whose readers ignore `hookName`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Hook {
    pub(crate) hook_name: String,
    path: PathBuf,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    args: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    env: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    timeout: Option<u32>,
}

/// The host's GPUs.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// The edits of each GPU and of its file, by an ID that does not change when the file is generated anew.
    pub(crate) gpus: BTreeMap<String, [ContainerEdits; 2]>,
    /// The first file that could not be read, with the reason.
    pub(crate) error: Option<String>,
}

impl Inventory {
    /// Reads the files in `dirs`. A later directory overrides the devices of the same name in an earlier one.
    pub(crate) fn load(dirs: &[PathBuf]) -> Self {
        let mut inventory = Self::default();
        let mut kinds = BTreeMap::<String, BTreeMap<_, _>>::new();
        for path in dirs.iter().flat_map(|dir| spec_files(dir)) {
            match read_spec(&path) {
                Ok(spec) if spec.kind.ends_with("/gpu") => {
                    let devices = kinds.entry(spec.kind).or_default();
                    for device in spec.devices {
                        let edits = [spec.container_edits.clone(), device.container_edits];
                        devices.insert(device.name, edits);
                    }
                }
                Ok(_) => {}
                Err(error) => _ = inventory.error.get_or_insert(error.to_string()),
            }
        }
        for (kind, mut devices) in kinds {
            if devices.len() > 1 {
                devices.remove("all");
            }
            let has_nodes = devices
                .values()
                .any(|[_, own]| !own.device_nodes.is_empty());
            for (name, edits) in devices {
                let nodes = edits[1].device_nodes.iter();
                let mut nodes: Vec<_> = nodes.map(|it| it.source().to_string_lossy()).collect();
                nodes.sort();
                let id = format!("{kind}={}", if has_nodes { nodes.join(",") } else { name });
                inventory.gpus.entry(id).or_insert(edits);
            }
        }
        inventory
    }

    /// The merged edits of these GPUs, with the device nodes as the host has them now.
    pub(crate) fn edits(&self, ids: &[String]) -> io::Result<ContainerEdits> {
        let mut merged = ContainerEdits::default();
        for edits in ids.iter().filter_map(|id| self.gpus.get(id)).flatten() {
            merge(&mut merged.env, &edits.env);
            merge(&mut merged.device_nodes, &edits.device_nodes);
            merge(&mut merged.mounts, &edits.mounts);
            merge(&mut merged.hooks, &edits.hooks);
            merge(&mut merged.additional_gids, &edits.additional_gids);
        }
        merged
            .device_nodes
            .iter_mut()
            .try_for_each(DeviceNode::complete)?;
        Ok(merged)
    }
}

fn merge<T: Clone + PartialEq>(into: &mut Vec<T>, more: &[T]) {
    for item in more {
        if !into.contains(item) {
            into.push(item.clone());
        }
    }
}

fn spec_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let is_spec = |path: &PathBuf| {
        path.extension()
            .is_some_and(|it| it == "json" || it == "yaml")
    };
    let mut files: Vec<_> = entries.map(|it| it.path()).filter(is_spec).collect();
    files.sort();
    files
}

fn read_spec(path: &Path) -> io::Result<Spec> {
    let read = || {
        let metadata = fs::metadata(path)?;
        if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
            return Err(io::Error::other(
                "it is not a regular file of at most 4 MiB",
            ));
        }
        let text = fs::read_to_string(path)?;
        if path.extension().is_some_and(|it| it == "json") {
            return Ok(serde_json::from_str(&text)?);
        }
        serde_saphyr::from_str(&text).map_err(|error| {
            io::Error::other(
                error
                    .to_string()
                    .lines()
                    .next()
                    .unwrap_or_default()
                    .to_owned(),
            )
        })
    };
    read().map_err(with_path("read", path))
}

impl DeviceNode {
    fn source(&self) -> &Path {
        self.host_path.as_deref().unwrap_or(&self.path)
    }

    /// Takes the fields that the file leaves out from the host's node. A node that names no owner or mode is open to
    /// every user of the container, as the host's groups mean nothing there.
    fn complete(&mut self) -> io::Result<()> {
        self.file_mode.get_or_insert(0o666);
        self.uid.get_or_insert(0);
        self.gid.get_or_insert(0);
        if self.kind.is_some() && self.major.is_some() {
            self.minor.get_or_insert(0);
            return Ok(());
        }
        let host = fs::metadata(self.source()).map_err(with_path("find", self.source()))?;
        let kind = match host.file_type() {
            kind if kind.is_char_device() => "c",
            kind if kind.is_block_device() => "b",
            _ => {
                return Err(with_path("use", self.source())(io::Error::other(
                    "it is not a device",
                )));
            }
        };
        self.kind = Some(kind.to_owned());
        (self.major, self.minor) = (Some(major(host.rdev())), Some(minor(host.rdev())));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO_GPUS: &str = "
cdiVersion: 0.5.0
kind: example.com/gpu
containerEdits:
  env: [DRIVER=1]
  deviceNodes: [{ path: /dev/ctl, hostPath: /dev/full }]
devices:
  - { name: 0, containerEdits: { deviceNodes: [{ path: /dev/null }] } }
  - { name: '1', containerEdits: { deviceNodes: [{ path: /dev/zero }] } }
  - { name: GPU-8f6c, containerEdits: { deviceNodes: [{ path: /dev/null }] } }
  - { name: all, containerEdits: { deviceNodes: [{ path: /dev/null }, { path: /dev/zero }] } }
";

    fn inventory(files: &[(&str, &str)]) -> Inventory {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(dir.path().join(name), text).unwrap();
        }
        Inventory::load(&[dir.path().join("missing"), dir.path().to_owned()])
    }

    #[test]
    fn aliases_and_other_kinds_are_no_further_gpus() {
        let nic = r#"{"kind":"example.com/nic","devices":[{"name":"0"}]}"#;
        let inventory = inventory(&[("gpu.yaml", TWO_GPUS), ("nic.json", nic), ("notes", "")]);
        assert_eq!((inventory.gpus.len(), &inventory.error), (2, &None));
        let ids: Vec<_> = inventory.gpus.keys().cloned().collect();
        let edits = inventory.edits(&ids).unwrap();
        assert_eq!(edits.env, ["DRIVER=1"]);
        let minors = edits.device_nodes.iter().map(|it| it.minor.unwrap());
        assert_eq!(Vec::from_iter(minors), [7, 3, 5]);
    }

    #[test]
    fn a_lone_all_is_one_gpu_and_a_broken_file_is_named() {
        let all = r#"{"kind":"example.com/gpu","devices":[{"name":"all"}]}"#;
        let inventory = inventory(&[("all.json", all), ("broken.yaml", "kind: [")]);
        assert_eq!(inventory.gpus.len(), 1);
        assert!(inventory.error.unwrap().contains("broken.yaml"));
    }
}
