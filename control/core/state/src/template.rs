//! The part of a service's goal that its instances are started from.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    assignment::Run,
    goal::{Port, Protocol, Requests, Restart, Runtime, Writers, runtime::Volume},
    name::{Name, ServiceName},
    volume::VolumeId,
};
use serde::{Deserialize, Serialize};

use crate::{
    idempotency::digest,
    meta::{LAST, is_zero},
};

impl Template {
    /// True if, without a probe of its own, an instance is ready once one of its TCP ports takes connections.
    #[must_use]
    pub fn has_probed_port(&self) -> bool {
        let mut tcp = (self.ports.iter()).filter(|it| it.protocol == Protocol::Tcp);
        tcp.any(|it| !self.runtime.unprobed_ports.contains(&it.target_port))
    }

    /// The template of this version's check.
    pub(crate) fn check(&self) -> Self {
        let mut runtime = Runtime {
            restart: Restart::OnFailure,
            ..self.runtime.clone()
        };
        runtime.volumes.retain(|it| !it.is_local());
        // The volumes may hold the program.
        let is_inside = |program: &String| {
            self.runtime
                .local_volumes()
                .any(|it| program.starts_with(&it.mount_path) || program.starts_with('.'))
        };
        Self {
            image: self.image.clone(),
            command: match self.image.is_none() && self.command.first().is_some_and(is_inside) {
                true => vec!["/bin/sh".to_owned()],
                false => self.command.clone(),
            },
            env: self.env.clone(),
            ports: Vec::new(),
            requests: self.requests,
            writers: self.writers,
            calls: [].into(),
            calls_all: false,
            runtime,
            one_per_node: false,
            borrowed: [].into(),
            restarts: self.restarts,
        }
    }

    /// The order of this version behind the `check` of a transfer. Empty directories stand for the volumes that have yet to arrive.
    pub(crate) fn arrival_order(&self, check: &Run) -> Run {
        let mut run = check.clone();
        let empty = self.runtime.local_volumes().map(|it| Volume {
            empty_dir: true,
            host_path: None,
            upload: None,
            sub_path: None,
            ..it.clone()
        });
        run.runtime.volumes.extend(empty);
        run.secrets.clear();
        run
    }
}

/// The directories of an application's claims.
pub(crate) type Claims = BTreeMap<Name, VolumeId>;

/// The configuration of an instance. Changing it replaces the instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    pub image: Option<String>,
    /// Program and arguments.
    pub command: Vec<String>,
    /// Environment, as the user wrote it.
    pub env: BTreeMap<String, String>,
    pub ports: Vec<Port>,
    pub requests: Requests,
    /// The number of copies that may run at once.
    pub writers: Writers,
    /// The services that it calls and gets the addresses of.
    pub calls: BTreeSet<ServiceName>,
    /// With `links: all` or in a project, it also gets the addresses of those in its application that it may call now.
    /// A new service there replaces no instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub calls_all: bool,
    #[serde(default, skip_serializing_if = "Runtime::is_default")]
    pub runtime: Runtime,
    /// True if its replicas need a node each.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_per_node: bool,
    /// The claims' directories that are not the slot's own, by the names of the volumes in `runtime`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub borrowed: BTreeMap<Name, VolumeId>,
    /// [`Service::restarts`](crate::applications::Service::restarts) when it was made.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restarts: u64,
}

impl Template {
    /// Agents store it with each instance, so a release that changed it would replace them all. A test pins some.
    /// It leaves the restarts out, because a restore does not repeat them.
    pub(crate) fn hash(&self) -> u32 {
        let plain = Self {
            restarts: 0,
            ..self.clone()
        };
        let json = serde_json::to_vec(&plain).expect("its maps have strings for keys");
        let [high, low] = digest(&[&json]);
        ((high ^ low) >> 32) as u32
    }

    /// True if both are forwarders that differ in their targets alone.
    pub(crate) fn is_retargeted(&self, other: &Self) -> bool {
        let (Some(own), Some(theirs)) = (&self.runtime.external, &other.runtime.external) else {
            return false;
        };
        let mut same = self.clone();
        same.runtime.external = Some(theirs.clone());
        own != theirs && same == *other
    }

    pub(crate) const fn is_forgotten(&self) -> bool {
        self.restarts == LAST
    }

    /// A stand-in for a template that these leads have forgotten. It equals no version, so an update replaces its instance.
    pub(crate) fn forgotten(&self) -> Self {
        Self {
            restarts: LAST,
            ..self.clone()
        }
    }
}
