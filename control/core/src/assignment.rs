//! Assignment projection: the instances that one cluster must run or stop.
//!
//! An assignment list is complete. Stops come first, so that a cluster stops the instances that were bound elsewhere
//! before it starts any. An agent reports [`Phase::Stopped`] even for an instance that
//! it does not know, because only that report clears an owed stop. It may forget an instance that it has reported as
//! stopped and that no list names.

use std::{borrow::Cow, collections::BTreeMap, net::IpAddr};

use serde::{Deserialize, Serialize};

use self::callees::Callees;
use crate::{
    base::{Binding, BindingState, KnowledgeBase},
    goal::{Port, Requests, Runtime, Writers},
    image::ResolvedImage,
    name::{Name, Slot},
    report::{InstanceId, Phase},
    secret::Value,
};

mod callees;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Assignment {
    pub id: InstanceId,
    pub want: Want,
    /// Time between SIGTERM and SIGKILL.
    pub grace_ms: u64,
    /// It is its slot's live instance, which takes new flows when it is ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_live: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Want {
    /// Stop it and report it as stopped.
    Stop,
    Run(Box<Run>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Run {
    /// Container image, for drivers that have containers.
    pub image: Option<String>,
    /// Program and arguments; empty means the image's own.
    pub command: Vec<String>,
    /// Its whole environment: the user's and `WEFT_*`.
    pub env: BTreeMap<String, String>,
    /// Lines of its /etc/hosts.
    pub hosts: Vec<HostLine>,
    pub requests: Requests,
    /// The ports on which it answers when it is ready (`target_port`).
    pub ports: Vec<Port>,
    /// Whether it must be fenced when its node's lease ends.
    pub writers: Writers,
    #[serde(default, skip_serializing_if = "Runtime::is_default")]
    pub runtime: Runtime,
    /// The values of the secrets that `runtime` names, as far as they are set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<Name, Value>,
    /// The slot's own volumes that exist in this cluster. The instance is refused if one is missing, not started empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub existing_volumes: Vec<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<NodeSpread>,
    /// Whether it is a job that has completed. An agent that has no record of it must not start it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_completed: bool,
    /// The digest that this version's instances run; `None` until a node has resolved the tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_image: Option<ResolvedImage>,
    /// The node that has the slot's data. The instance starts only where it sees that data, even on a drained node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_node: Option<String>,
}

/// The source of an instance's program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProgramSource {
    Host,
    Image,
    /// The service has both `command` and `image`: the host's program if it has one and may run it, else the image's.
    HostOrImage,
}

impl ProgramSource {
    #[must_use]
    pub fn of(image: Option<&str>, command: &[String], runtime: &Runtime) -> Self {
        match image {
            None => Self::Host,
            Some(_) if command.is_empty() || runtime.in_image => Self::Image,
            Some(_) => Self::HostOrImage,
        }
    }
}

impl Run {
    #[must_use]
    pub fn program_source(&self) -> ProgramSource {
        ProgramSource::of(self.image.as_deref(), &self.command, &self.runtime)
    }
}

/// The demand that an instance shares its node with no other replica of its service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeSpread {
    /// The template's restart count. It lets a scheduler that knows no slots tell a replacement from a sibling.
    pub restarts: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostLine {
    pub address: IpAddr,
    pub names: Vec<String>,
}

/// The assignments of `cluster`, stops first.
#[must_use]
pub fn project(kb: &KnowledgeBase, cluster: &Name) -> Vec<Assignment> {
    let stop = |id: InstanceId, runtime: &Runtime| Assignment {
        id,
        want: Want::Stop,
        grace_ms: runtime.stop_grace_ms(),
        is_live: false,
    };
    let owed = kb.owed_stops.get(cluster).into_iter().flatten().cloned();
    let owed = owed.map(|id| {
        // The instance's own template is gone; only the service's current one is known.
        let slot = Slot::of(&id).ok();
        let service = slot.and_then(|slot| kb.services.get(&slot.service));
        match service {
            Some(service) => stop(id, &service.template.runtime),
            None => stop(id, &Runtime::default()),
        }
    });
    let mut stops: Vec<Assignment> = owed.collect();
    let mut runs = Vec::new();
    let index = kb.index();
    let slots = index
        .within(cluster)
        .into_iter()
        .flat_map(|service| kb.slots.range(service.slots()));
    for (slot, bindings) in slots {
        for (epoch, binding) in bindings.iter().filter(|(_, b)| b.cluster == *cluster) {
            let id = slot.at(*epoch);
            if binding.state == BindingState::Stopping {
                stops.push(stop(id, &binding.template.runtime));
            } else if !binding.is_withheld {
                runs.push(Assignment {
                    want: Want::Run(Box::new(run(kb, slot, *epoch, binding))),
                    id,
                    grace_ms: binding.template.runtime.stop_grace_ms(),
                    is_live: binding.state == BindingState::Active,
                });
            }
        }
    }
    stops.extend(runs);
    stops
}

fn run(kb: &KnowledgeBase, slot: &Slot, epoch: u64, binding: &Binding) -> Run {
    let template = &binding.template;
    let mut calls = Cow::Borrowed(&template.calls);
    if template.calls_all {
        calls.to_mut().extend(kb.siblings(&slot.service));
    }
    let Callees { mut env, hosts, .. } = Callees::of(kb, &slot.service, &binding.cluster, &calls);
    env.extend(template.env.clone());
    env.insert("WEFT_SERVICE".to_owned(), slot.service.to_string());
    env.insert("WEFT_INSTANCE".to_owned(), slot.instance.to_string());
    env.insert("WEFT_EPOCH".to_owned(), epoch.to_string());
    env.insert("WEFT_CLUSTER".to_owned(), binding.cluster.to_string());
    Run {
        image: template.image.clone(),
        command: template.command.clone(),
        env,
        hosts,
        requests: template.requests,
        ports: template.ports.clone(),
        writers: template.writers,
        secrets: kb.secrets.of(&slot.service, &template.runtime),
        runtime: template.runtime.clone(),
        has_completed: binding.phase == Phase::Completed,
        existing_volumes: kb.existing_volumes(slot, binding),
        spread: template.one_per_node.then_some(NodeSpread {
            restarts: template.restarts,
        }),
        pinned_image: kb.pinned_image(&slot.service, binding).cloned(),
        volume_node: kb.volume_node(slot, binding),
    }
}
