//! The node pools that a Kubernetes cluster's operator declares. An autoscaler adds their nodes on demand.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    host::HostFacts,
    placement::{GroupRoom, Load, UNLIMITED},
};

const MAX_POOLS: usize = 64;
/// The size of the largest cluster that Kubernetes supports.
const MAX_NODES: u32 = 5_000;
const MAX_LABEL_BYTES: usize = 4 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePool {
    /// The labels of its nodes. A present node that has all of them belongs to it.
    pub labels: BTreeMap<String, String>,
    pub arch: String,
    /// The resources of one node that are free for instances.
    pub allocatable: Load,
    pub max_nodes: u32,
}

impl NodePool {
    /// The nodes that it may still get beside the `present` ones; `None` if it is full.
    pub fn future<'a>(
        &self,
        present: impl Iterator<Item = &'a HostFacts>,
    ) -> Option<(HostFacts, GroupRoom)> {
        let is_member = |host: &&HostFacts| {
            let mut labels = self.labels.iter();
            labels.all(|(key, value)| host.labels.get(key) == Some(value))
        };
        let nodes = (self.max_nodes as usize).saturating_sub(present.filter(is_member).count());
        let mut labels = self.labels.clone();
        for (key, value) in [
            ("kubernetes.io/arch", &*self.arch),
            ("kubernetes.io/os", "linux"),
        ] {
            labels.insert(key.to_owned(), value.to_owned());
        }
        let host = HostFacts {
            arch: self.arch.clone(),
            labels,
            runtime: "unknown".to_owned(),
            knows_options: true,
            ..HostFacts::default()
        };
        // A pool states no disk, so the scheduler judges that.
        let freest = Load {
            disk: UNLIMITED.disk,
            ..self.allocatable
        };
        let capacity = freest.times(nodes as u64);
        let room = GroupRoom {
            capacity,
            free: capacity,
            freest,
            nodes,
        };
        (nodes > 0).then_some((host, room))
    }

    fn problem(&self) -> Option<String> {
        let labels = self.labels.iter().map(|(key, it)| key.len() + it.len());
        let bytes = labels.sum::<usize>() + self.arch.len();
        if !(1..=MAX_NODES).contains(&self.max_nodes) {
            let count = self.max_nodes;
            Some(format!("has max_nodes {count}: use 1 to {MAX_NODES}"))
        } else if self.allocatable.cpu_milli == 0 || self.allocatable.memory == 0 {
            Some("has no cpu or no memory: state what one node has free, as in cpu: 3900m, memory: 14Gi".to_owned())
        } else {
            (bytes > MAX_LABEL_BYTES)
                .then(|| format!("has {bytes} bytes of labels: keep at most {MAX_LABEL_BYTES}"))
        }
    }
}

/// The reason why a cluster cannot have these pools, with the way out.
#[must_use]
pub fn pools_problem(pools: &[NodePool]) -> Option<String> {
    if pools.len() > MAX_POOLS {
        return Some(format!(
            "there are {}: declare at most {MAX_POOLS}",
            pools.len()
        ));
    }
    let mut numbered = pools.iter().zip(1..);
    numbered.find_map(|(pool, number)| Some(format!("pool {number} {}", pool.problem()?)))
}
