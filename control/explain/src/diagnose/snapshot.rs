//! The input of the checks: the local certificates, and the answers of the leads.

use std::collections::BTreeSet;

use control_api::{
    fleet::Fleet,
    http::{
        Cluster, Lead, List, Node, NodeDrops, PathLoss, Service, ServiceLoad, ServiceProblem,
        Status,
    },
    rollout::Rollout,
};
use serde::Serialize;

use super::failure::Failure;
use crate::{
    fold::Folding,
    select::{Selection, Selector},
};

/// Limit on the rollouts that are read; each costs the lead a view of the whole mesh.
const MAX_ROLLOUTS: usize = 16;

/// A list, or the reason why the lead that was asked did not give it.
pub type Fetched<T> = Result<List<T>, Failure>;

#[derive(Clone, Debug)]
pub struct Snapshot {
    /// This machine's clock, milliseconds since the Unix epoch.
    pub now_ms: u64,
    pub local: LocalCredentials,
    /// One per address; none if the credentials cannot be loaded.
    pub probes: Vec<Probe>,
    /// `None` if no lead answers.
    pub mesh: Option<MeshView>,
}

impl Snapshot {
    /// True if a lead took it. It then says nothing about a user's machine and credentials.
    pub(super) fn is_from_lead(&self) -> bool {
        self.probes.iter().any(|it| it.origin == Origin::Own)
    }

    pub fn folding(&self) -> Folding {
        let clusters = self.mesh.as_ref().and_then(|it| it.clusters.as_ref().ok());
        Folding::of(clusters.map_or(&[], |it| &it.items))
    }

    /// One reply per lead, although several addresses may lead to it.
    pub fn replies(&self) -> Vec<&Reply> {
        let replies = self.probes.iter().filter_map(|it| it.outcome.as_ref().ok());
        let mut replies: Vec<_> = replies.collect();
        replies.sort_by_key(|it| &it.status.lead);
        replies.dedup_by_key(|it| &it.status.lead);
        replies
    }

    /// Every lead's entry for the member `name`.
    pub fn entries(&self, name: &str) -> impl Iterator<Item = (&Reply, &Lead)> {
        let replies = self.probes.iter().filter_map(|it| it.outcome.as_ref().ok());
        replies
            .filter_map(move |reply| Some((reply, reply.leads.iter().find(|it| it.name == name)?)))
    }
}

/// The public facts of the credentials that this command runs with.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LocalCredentials {
    /// `None` with a token.
    pub certificate: Option<Certificate>,
    pub authorities: Vec<Certificate>,
    /// The reason why the credentials cannot be used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
pub struct Certificate {
    pub subject: String,
    /// SHA-256, hexadecimal digits.
    pub fingerprint: String,
    pub starts_ms: u64,
    pub ends_ms: u64,
}

/// The request for the status at one address.
#[derive(Clone, Debug)]
pub struct Probe {
    pub address: String,
    pub origin: Origin,
    pub outcome: Result<Reply, Failure>,
}

/// The source of a lead's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// `--lead`, its variable or a context.
    User,
    /// The group's membership. Only the other leads need to reach this address.
    Membership,
    /// The lead that takes the snapshot.
    Own,
}

/// A lead's status and its own view of the group.
#[derive(Clone, Debug, Serialize)]
pub struct Reply {
    pub status: Status,
    /// Empty if that request failed.
    pub leads: Vec<Lead>,
    /// This machine's clock before the request for `leads`.
    pub sent_ms: u64,
    /// This machine's clock after its response.
    pub received_ms: u64,
}

/// The mesh according to the best-informed lead.
#[derive(Clone, Debug)]
pub struct MeshView {
    pub status: Status,
    pub leads: Fetched<Lead>,
    pub clusters: Fetched<Cluster>,
    pub nodes: Fetched<Node>,
    pub services: Fetched<Service>,
    pub problems: Fetched<ServiceProblem>,
    pub loads: Fetched<ServiceLoad>,
    pub losses: Fetched<PathLoss>,
    pub drops: Fetched<NodeDrops>,
    /// Some of the applications that lack instances; none while every node has a container runtime.
    pub rollouts: Vec<Rollout>,
    pub fleets: Vec<Fleet>,
}

/// True for a ready node that is known to have no container runtime.
pub fn takes_no_images(node: &Node) -> bool {
    node.ready && node.arch.is_some() && node.runtime.is_none()
}

/// The applications for [`MeshView::rollouts`].
pub fn waiting_applications<'a>(
    nodes: &Fetched<Node>,
    services: &'a Fetched<Service>,
) -> Vec<&'a str> {
    let mut nodes = nodes.iter().flat_map(|it| &it.items);
    if !nodes.any(takes_no_images) {
        return Vec::new();
    }
    let services = services.iter().flat_map(|it| &it.items);
    let waiting = services.filter(|it| it.ready < it.wanted.saturating_sub(it.completed));
    let names: BTreeSet<_> = waiting
        .filter_map(|it| Some(it.name.rsplit_once('/')?.0))
        .collect();
    names.into_iter().take(MAX_ROLLOUTS).collect()
}

impl MeshView {
    /// The part that belongs to the selected clusters.
    pub(super) fn selected(&self, selector: &Selector) -> Self {
        fn items<T>(list: &Fetched<T>) -> &[T] {
            list.as_ref().map_or(&[], |it| &it.items)
        }
        fn retain<T>(list: &mut Fetched<T>, stays: impl Fn(&T) -> bool) {
            list.iter_mut().for_each(|it| it.items.retain(&stays));
        }
        let own = Selection::new(selector, items(&self.clusters), items(&self.services));
        let mut view = self.clone();
        retain(&mut view.clusters, |it| own.has_cluster(&it.name));
        retain(&mut view.nodes, |it| own.has_cluster(&it.cluster));
        retain(&mut view.services, |it| own.has_workload(&it.name));
        retain(&mut view.problems, |it| own.has_workload(&it.name));
        retain(&mut view.loads, |it| own.has_workload(&it.service));
        retain(&mut view.losses, |it| {
            own.has_cluster(&it.from) || own.has_cluster(&it.to)
        });
        retain(&mut view.drops, |it| own.has_cluster(&it.node));
        view.rollouts.retain(|it| own.has_workload(&it.name));
        if let Err(failure) = &self.services {
            (view.problems, view.loads) = (Err(failure.clone()), Err(failure.clone()));
        }
        view
    }

    /// The group's members; none if the list is missing.
    pub fn members(&self) -> &[Lead] {
        self.leads.as_ref().map_or(&[], |list| &list.items)
    }
}
