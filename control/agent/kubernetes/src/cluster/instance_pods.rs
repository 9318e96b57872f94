//! The pod of each instance, for calls and metrics.

use std::{collections::BTreeMap, net::IpAddr};

use control_model::{name::InstanceId, usage::LastExit};

use super::observed::{CachedPod, Mirror};

/// The pod of each instance that has one.
pub(crate) type InstancePods = BTreeMap<InstanceId, InstancePod>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InstancePod {
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// The name of the service's own container.
    pub(crate) container: String,
    pub(crate) restarts: u64,
    pub(crate) exits: Option<(u64, LastExit)>,
    pub(crate) addresses: Vec<IpAddr>,
    /// It is being deleted.
    pub(crate) leaves: bool,
}

/// A pod that is being deleted counts until its instance has another.
pub(crate) fn instance_pods(pods: &Mirror<CachedPod>) -> InstancePods {
    let of = |cached: &CachedPod| {
        let (service, pod) = cached.own.as_ref()?;
        let (instance, epoch) = pod.instance?;
        let pod = InstancePod {
            namespace: service.namespace.to_string(),
            name: pod.name.clone(),
            container: service.service.to_string(),
            restarts: cached.restarts,
            exits: cached.exits.clone(),
            addresses: cached.addresses.clone(),
            leaves: pod.leaves,
        };
        Some((service.slot(instance).at(epoch), pod))
    };
    let mut found = InstancePods::new();
    for (id, pod) in pods.known.values().filter_map(of) {
        if !pod.leaves || !found.contains_key(&id) {
            found.insert(id, pod);
        }
    }
    found
}

/// An instance of shop/site/web in the pod of this name.
#[cfg(test)]
pub(crate) fn example(name: &str) -> (InstanceId, InstancePod) {
    let id = InstanceId {
        service: "shop/site/web".to_owned(),
        instance: 0,
        epoch: 1,
    };
    let pod = InstancePod {
        namespace: "shop".to_owned(),
        name: name.to_owned(),
        container: "web".to_owned(),
        restarts: 0,
        exits: None,
        addresses: Vec::new(),
        leaves: false,
    };
    (id, pod)
}
