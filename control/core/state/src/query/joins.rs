//! Who may join: a token's checks, the names that a host may choose, and the mesh's limits.
//!
//! A lead asks before it signs, and the log asks again. Invited clusters count against the limits, so that the admin
//! is refused and not the host. A reusable string reserves nothing until it is used.

use control_model::{feature::Feature, name::Name};

use crate::{
    access::{ReusableInvitation, TokenUse},
    base::KnowledgeBase,
    clusters::max_clusters,
    outcome::Refusal,
};

/// A new node takes one IPv4 block, and a spare.
const BLOCKS_PER_NODE: usize = 2;

/// A request to join.
#[derive(Clone, Copy, Debug)]
pub struct Applicant<'a> {
    pub cluster: &'a Name,
    /// `None` for the cluster's agent.
    pub node: Option<&'a Name>,
    /// SHA-256 of the secret that was shown.
    pub hash: &'a str,
    /// SHA-256 of the signing request.
    pub request: &'a str,
}

fn refused(cluster: &Name, why: String) -> Refusal {
    let cluster = cluster.clone();
    Refusal::JoinRefused { cluster, why }
}

/// Checks a request at `now_ms`. Returns the earlier response if it is a repeat.
///
/// # Errors
/// With the reason and the way out.
pub fn may_join<'a>(
    kb: &'a KnowledgeBase,
    applicant: Applicant<'_>,
    now_ms: u64,
) -> Result<Option<&'a TokenUse>, Refusal> {
    let Applicant {
        cluster,
        node,
        hash,
        request,
    } = applicant;
    let (access, meta, clusters) = (&kb.access, &kb.meta, &kb.clusters);
    let now_ms = now_ms.max(meta.log_time_ms());
    let earlier = match (node, access.reusable(hash)) {
        (Some(node), _) => {
            access.may_join_node(meta, clusters, (cluster, node), hash, request, now_ms)?
        }
        (None, Some(string)) => may_reuse(kb, string, applicant, now_ms)?,
        (None, None) => access.may_join(meta, clusters, cluster, hash, request, now_ms)?,
    };
    if earlier.is_none() {
        check_room(kb, cluster, node, now_ms)?;
    }
    Ok(earlier)
}

fn may_reuse<'a>(
    kb: &'a KnowledgeBase,
    (name, string): (&Name, &ReusableInvitation),
    applicant: Applicant<'_>,
    now_ms: u64,
) -> Result<Option<&'a TokenUse>, Refusal> {
    let cluster = applicant.cluster;
    let invitations = kb.access.security().invitations.iter();
    let own = invitations.filter(|(_, it)| it.hash == string.hash);
    let mut uses = own.filter_map(|(joined, it)| Some((joined, it.used.as_ref()?)));
    let renew = "an admin makes a new one with weft cluster join-string NAME --uses COUNT";
    let why = match uses.find(|(_, it)| it.request == applicant.request) {
        Some((joined, used)) if joined == cluster => return Ok(Some(used)),
        Some((joined, _)) => format!(
            "this host's key has joined as cluster {joined}; if this disk is a copy of that host's, delete join.key and join.csr in /etc/weft/agent, and otherwise pass --cluster {joined}"
        ),
        None if string.expires_ms <= now_ms => format!("join string {name} has expired; {renew}"),
        None if string.clusters.len() >= string.uses as usize => {
            format!(
                "join string {name} is used up, by {} clusters; {renew}",
                string.uses
            )
        }
        None if kb.recovery.is_relearning() => {
            "the leads are relearning which clusters exist; repeat this in a few minutes".to_owned()
        }
        None => match name_holder(kb, cluster) {
            Some(holder) => format!(
                "the name is taken by {holder}; pass another with --cluster, or have an admin give it to this host with weft cluster join-string {cluster}"
            ),
            None => return Ok(None),
        },
    };
    Err(refused(cluster, why))
}

/// The reason why a host may not choose this name: it would inherit what is meant for another.
fn name_holder(kb: &KnowledgeBase, name: &Name) -> Option<&'static str> {
    let (security, agent) = (kb.access.security(), kb.meta.agent(name));
    let services = kb.applications.services().keys();
    let mut goals = services.filter_map(|it| kb.applications.goal(it));
    // Every join by a token leaves an entry among the holders, and so does every revocation by name.
    if kb.clusters.contains_key(name)
        || security.holders.contains_key(&agent)
        || security.certificates.values().any(|it| *it == agent)
    {
        Some("a present or former cluster")
    } else if security.invitations.contains_key(name) || kb.clusters.stated().contains_key(name) {
        Some("a cluster that an admin has invited or stated facts of")
    } else if goals.any(|it| {
        it.constraints.clusters.contains(name)
            || it.published.iter().any(|it| it.clusters.contains(name))
    }) {
        Some("a cluster that a goal file names")
    } else {
        None
    }
}

/// The clusters other than `cluster` that are invited or have joined, and have not registered yet.
fn pending(kb: &KnowledgeBase, cluster: &Name, now_ms: u64) -> usize {
    let invitations = kb.access.security().invitations.iter();
    let open = invitations.filter(|(name, it)| *name != cluster && it.is_pending(now_ms));
    open.filter(|it| !kb.clusters.contains_key(it.0)).count()
}

fn check_count(kb: &KnowledgeBase, cluster: &Name, pending: usize) -> Result<(), Refusal> {
    let (members, most) = (kb.clusters.len(), max_clusters(&kb.meta));
    if members + pending < most {
        return Ok(());
    }
    let why = format!(
        "a mesh holds at most {most} clusters, and this one has {members} and {pending} invited; remove one with weft cluster leave or weft cluster join-string NAME --withdraw, add this host to a cluster with weft node join-string, or start another mesh"
    );
    Err(refused(cluster, why))
}

/// Refuses a new cluster, or a new `node` of it, for which the mesh has no room.
pub(crate) fn check_room(
    kb: &KnowledgeBase,
    cluster: &Name,
    node: Option<&Name>,
    now_ms: u64,
) -> Result<(), Refusal> {
    let needs_nothing = kb.clusters.get(cluster).is_some_and(|known| {
        known.without_ipv4.is_some() || node.is_none_or(|it| known.nodes.contains_key(it.as_str()))
    });
    if needs_nothing || !kb.meta.supports(Feature::JoinLimits) {
        return Ok(());
    }
    let pending = pending(kb, cluster, now_ms);
    if node.is_none() {
        check_count(kb, cluster, pending)?;
    }
    let Some((prefix, space)) = kb.meta.mesh().and_then(|it| it.prefix4.zip(it.space4())) else {
        return Ok(());
    };
    if kb.numbers.blocks4.free(space.blocks()) > pending * BLOCKS_PER_NODE {
        return Ok(());
    }
    let why = format!(
        "the mesh's IPv4 range {prefix} has no block left for another node: it has {}, and each node or invited cluster takes {BLOCKS_PER_NODE} or more; remove a node or cluster and wait ten minutes, or start another mesh, with up to a /12 as --prefix4, or with --no-ipv4",
        space.blocks() - 1
    );
    let cluster = cluster.clone();
    Err(match node {
        Some(_) => Refusal::NodeRefused { cluster, why },
        None => Refusal::JoinRefused { cluster, why },
    })
}

/// Holds a new cluster whose certificate is from `weft cert issue` to the limit on clusters. One that has joined by a
/// token was counted then, and after a loss of history an unknown cluster may be an old one.
pub(crate) fn check_registration(kb: &KnowledgeBase, cluster: &Name) -> Result<(), Refusal> {
    let now_ms = kb.meta.log_time_ms();
    if kb.clusters.contains_key(cluster)
        || !kb.meta.supports(Feature::JoinLimits)
        || kb
            .access
            .security()
            .holders
            .contains_key(&kb.meta.agent(cluster))
        || now_ms < kb.meta.adopt_until_ms()
        || kb.recovery.is_relearning()
    {
        return Ok(());
    }
    check_count(kb, cluster, pending(kb, cluster, now_ms))
}

#[cfg(test)]
mod tests;
