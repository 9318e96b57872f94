//! The input of the checks: the local certificates, and the answers of the leads.

use control_api::{
    http::{Cluster, Lead, List, Node, Service, Status},
    rollout::Rollout,
};
use serde::Serialize;

use super::failure::Failure;

/// A list, or the reason why the lead that was asked did not give it.
pub(super) type Fetched<T> = Result<List<T>, Failure>;

#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    /// This machine's clock, milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
    pub(super) local: LocalCredentials,
    /// One per address; none if the credentials cannot be loaded.
    pub(super) probes: Vec<Probe>,
    /// `None` if no lead answers.
    pub(super) mesh: Option<MeshView>,
}

impl Snapshot {
    /// One reply per lead, although several addresses may lead to it.
    pub(super) fn replies(&self) -> Vec<&Reply> {
        let replies = self.probes.iter().filter_map(|it| it.outcome.as_ref().ok());
        let mut replies: Vec<_> = replies.collect();
        replies.sort_by_key(|it| &it.status.lead);
        replies.dedup_by_key(|it| &it.status.lead);
        replies
    }

    /// Every lead's entry for the member `name`.
    pub(super) fn entries(&self, name: &str) -> impl Iterator<Item = (&Reply, &Lead)> {
        let replies = self.probes.iter().filter_map(|it| it.outcome.as_ref().ok());
        replies
            .filter_map(move |reply| Some((reply, reply.leads.iter().find(|it| it.name == name)?)))
    }
}

/// The public facts of the credentials that this command runs with.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct LocalCredentials {
    /// `None` with a token.
    pub(super) certificate: Option<Certificate>,
    pub(super) authorities: Vec<Certificate>,
    /// The reason why the credentials cannot be used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Certificate {
    pub(super) subject: String,
    /// SHA-256, hexadecimal digits.
    pub(super) fingerprint: String,
    pub(super) starts_ms: u64,
    pub(super) ends_ms: u64,
}

/// The request for the status at one address.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    pub(super) address: String,
    pub(super) origin: Origin,
    pub(super) outcome: Result<Reply, Failure>,
}

/// The source of a lead's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Origin {
    /// `--lead`, its variable or a context.
    User,
    /// The group's membership. Only the other leads need to reach this address.
    Membership,
}

/// A lead's status and its own view of the group.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Reply {
    pub(super) status: Status,
    /// Empty if that request failed.
    pub(super) leads: Vec<Lead>,
    /// This machine's clock before the request for `leads`.
    pub(super) sent_ms: u64,
    /// This machine's clock after its response.
    pub(super) received_ms: u64,
}

/// The mesh according to the best-informed lead.
#[derive(Clone, Debug)]
pub(super) struct MeshView {
    pub(super) status: Status,
    pub(super) leads: Fetched<Lead>,
    pub(super) clusters: Fetched<Cluster>,
    pub(super) nodes: Fetched<Node>,
    pub(super) services: Fetched<Service>,
    /// Some of the applications that lack instances; none while every node has a container runtime.
    pub(super) rollouts: Vec<Rollout>,
}

/// True for a ready node that is known to have no container runtime.
pub(super) fn takes_no_images(node: &Node) -> bool {
    node.ready && node.arch.is_some() && node.runtime.is_none()
}

impl MeshView {
    /// The group's members; none if the list is missing.
    pub(super) fn members(&self) -> &[Lead] {
        self.leads.as_ref().map_or(&[], |list| &list.items)
    }
}
