//! Movers: the instances of Weft's own program that carry a slot's volumes to another host.

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Deserialize, Serialize};

use super::Run;
use crate::{
    goal::{Bytes, runtime::ConfigFile},
    name::{Name, ServiceName},
    secret::Value,
    volume::{BackupLine, VolumeId},
};

/// The receiver's service, which is also its host name, and its port.
pub const RECEIVER: (&str, u16) = ("receive", 7200);
/// The loopback port on which the leader reads a [`MoverStatus`] per line. Any input orders the final pass.
pub const CONTROL_PORT: u16 = 7201;
/// The file with a mover's [`Mover`], as JSON.
pub const ORDER_FILE: &str = "/run/weft-mover.json";
/// A mover has its volumes below this directory, each at its [`VolumeId::path`].
pub const VOLUMES_DIR: &str = "/run/weft-volumes";
/// The kinds of the files that belong to a volume, and lie beside it on a host.
pub const RECORDS: [&str; 5] = ["backup", "digest", "image", "owner", "upload"];

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Mover {
    /// The number of its transfer.
    pub transfer: u64,
    pub role: Role,
    pub volumes: Vec<MovedVolume>,
    /// Authenticates the sender, or opens the repository.
    pub secret: Value,
    pub limits: TransferLimits,
    /// True if a program of the host uses the volumes, with the host's libraries.
    pub uses_host: bool,
    /// The service's `user`.
    pub user: Option<String>,
    /// Set by the Kubernetes driver, whose volumes have no records.
    pub is_pod: bool,
    /// The `fsGroup` of the service's pods.
    pub group: Option<u32>,
    /// The order of the instance that a check precedes, without secrets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<Box<Run>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The service itself at the target. Its driver checks it and pulls its image, and completes it without a start.
    Check,
    /// With `is_final`, its host locks the volumes as soon as no instance has them.
    Send {
        is_final: bool,
    },
    Receive,
    Restore {
        repository: String,
        snapshot: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        context: Option<Box<RestoreContext>>,
    },
}

impl Role {
    /// The repositories that a restore reads, which have one base.
    pub fn repositories(&self) -> impl Iterator<Item = &String> {
        let (first, context) = match self {
            Self::Restore {
                repository,
                context,
                ..
            } => (Some(repository), context.as_deref()),
            _ => (None, None),
        };
        let others = context.into_iter().flat_map(|it| &it.other_repositories);
        first.into_iter().chain(others)
    }
}

/// The leads' knowledge of the backups of a slot that is restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreContext {
    /// That of its present data; empty if there is none.
    pub line: BackupLine,
    /// They may hold backups of its volumes too.
    pub other_repositories: Vec<String>,
    pub claims: BTreeMap<Name, VolumeId>,
    /// The last request for a backup, which is not meant for the restored copy.
    pub request: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct MovedVolume {
    pub id: VolumeId,
    pub size: Option<Bytes>,
    pub storage_class: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TransferLimits {
    /// 0 is no limit.
    pub bandwidth_bps: u64,
    /// The service is not stopped while a pass takes longer.
    pub max_pause_s: u32,
    /// Allows another architecture, and for a host's program another distribution.
    pub any_platform: bool,
}

impl Default for TransferLimits {
    fn default() -> Self {
        // Nodes hold new connections for as long.
        Self {
            bandwidth_bps: 0,
            max_pause_s: 30,
            any_platform: false,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoverStatus {
    pub phase: MoverPhase,
    /// Its progress, or the reason of its failure.
    pub message: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoverPhase {
    #[default]
    Copying,
    /// The final pass would be short.
    CaughtUp,
    /// The whole copy is on the target's disk.
    Finished,
    Failed,
}

impl Mover {
    #[must_use]
    pub fn order_file(&self) -> ConfigFile {
        ConfigFile {
            path: ORDER_FILE.to_owned(),
            content: serde_json::to_string(self).expect("it has no map"),
            mode: 0o400,
        }
    }
}

/// A transfer's number follows it in the name of its movers' application.
pub const MOVERS_PREFIX: &str = "weft-move-";

/// True if the service, or its objects on Kubernetes, which are named `APPLICATION-SERVICE`, could be a mover's.
#[must_use]
pub fn is_reserved(service: &ServiceName) -> bool {
    let joined = format!("{}-{}", service.application, service.service);
    let rest = joined
        .strip_prefix(MOVERS_PREFIX)
        .and_then(|it| it.split_once('-'));
    rest.is_some_and(|(number, _)| number.parse::<u64>().is_ok())
}

impl VolumeId {
    /// The name of its slot's directory.
    #[must_use]
    pub fn slot_dir(&self) -> String {
        format!("{}.{}", self.service.replace('/', "."), self.instance)
    }

    /// Its relative path on a host, in a mover and in a backup.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        PathBuf::from(self.slot_dir()).join(self.name.as_str())
    }

    /// The relative path of one of its records.
    #[must_use]
    pub fn record_path(&self, kind: &str) -> PathBuf {
        self.path().with_file_name(format!(".{}.{kind}", self.name))
    }
}
