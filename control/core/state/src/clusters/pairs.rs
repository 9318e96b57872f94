//! The paths between pairs of ready nodes.

use std::fmt;

use control_model::{
    name::{Atom, Name},
    report::{PathCause, PathState},
};

use super::{Clusters, cluster::Node};

/// A node with its names. It displays as `cluster/node`.
#[derive(Clone, Copy, Debug)]
pub struct NodeRef<'a> {
    pub cluster: &'a Name,
    pub name: &'a Atom,
    pub node: &'a Node,
}

impl NodeRef<'_> {
    /// False also for a node that is absent, or whose cluster is lost.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.node.report.ready
    }

    /// Its own report of the path to `peer`.
    pub(crate) fn state_of(&self, peer: NodeRef<'_>) -> Option<PathState> {
        self.node.report.path_state(peer.node.number)
    }
}

impl fmt::Display for NodeRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.name)
    }
}

/// Two nodes without a direct path. It displays with the reason and the way out.
#[derive(Clone, Copy, Debug)]
pub struct NodePair<'a> {
    /// The node that gives the cause.
    pub reporter: NodeRef<'a>,
    pub peer: NodeRef<'a>,
    pub cause: PathCause,
}

impl<'a> NodePair<'a> {
    /// The report of `reporter` alone; `None` if it says direct, or nothing.
    pub(super) fn reported(reporter: NodeRef<'a>, peer: NodeRef<'a>) -> Option<Self> {
        let path = reporter.node.report.paths.get(&peer.node.number)?;
        Some(Self {
            reporter,
            peer,
            cause: path.cause,
        })
    }

    /// The worse of both reports.
    pub(crate) fn of(a: NodeRef<'a>, b: NodeRef<'a>) -> Option<Self> {
        let both = Self::reported(a, b).into_iter().chain(Self::reported(b, a));
        both.reduce(Self::worse)
    }

    /// The worse state, then the more specific cause, then the smaller name.
    pub(crate) fn worse(self, other: Self) -> Self {
        std::cmp::min_by_key(self, other, |it| {
            let name = (it.reporter.cluster, it.reporter.name);
            (!it.is_unreachable(), it.cause, name)
        })
    }

    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        self.cause.state() == PathState::Unreachable
    }
}

impl fmt::Display for NodePair<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (reporter, peer) = (self.reporter, self.peer);
        match self.is_unreachable() {
            true => write!(f, "{reporter} does not reach {peer}")?,
            false => write!(f, "{reporter} reaches {peer} through a relay")?,
        }
        write!(f, ": {}; {}", self.cause.reason(), self.cause.remedy())
    }
}

impl Clusters {
    #[must_use]
    pub fn node(&self, cluster: &Name, name: &str) -> Option<NodeRef<'_>> {
        let (cluster, known) = self.clusters.get_key_value(cluster)?;
        let (name, node) = known.nodes.get_key_value(name)?;
        Some(NodeRef {
            cluster,
            name,
            node,
        })
    }

    pub(crate) fn ready_nodes<'a>(
        &'a self,
        cluster: &'a Name,
    ) -> impl Iterator<Item = NodeRef<'a>> {
        let nodes = self.clusters.get(cluster).into_iter();
        let nodes = nodes
            .flat_map(|it| &it.nodes)
            .map(move |(name, node)| NodeRef {
                cluster,
                name,
                node,
            });
        nodes.filter(NodeRef::is_ready)
    }
}
