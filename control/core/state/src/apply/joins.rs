//! Joins, take-overs and revocations, which change both credentials and clusters.

use control_model::{feature::Feature, host::NodePath, name::Name};

use super::{cluster, nodes};
use crate::{
    access::{Access, CHAIN, HOLDER, Join, NodeSigning, Renewal, TOKEN, check_hash, check_length},
    base::KnowledgeBase,
    clusters::{Clusters, Successor, stale},
    command::{Command, TakeOver},
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
    query::joins::{Applicant, may_join},
};

/// Checks a join. Returns true if it repeats one that was carried out.
fn is_repeat(kb: &KnowledgeBase, node: Option<&Name>, join: &Join) -> Result<bool, Refusal> {
    check_hash("request", &join.request)?;
    check_length("chain", &join.chain, CHAIN)?;
    let applicant = Applicant {
        cluster: &join.cluster,
        node,
        hash: &join.hash,
        request: &join.request,
    };
    Ok(may_join(kb, applicant, 0)?.is_some())
}

pub(super) fn join(kb: &mut KnowledgeBase, join: &Join) -> Outcome {
    if is_repeat(kb, None, join)? {
        return Ok(Applied::Unchanged);
    }
    let (meta, clusters, access) = (&kb.meta, &mut kb.clusters, &mut kb.access);
    let cluster = &join.cluster;
    let used = access.supersede(meta, meta.agent(cluster), join)?;
    access.revoke_nodes_of(meta, &meta.agent(cluster));
    if clusters.contains_key(cluster) {
        clusters.set_successor(cluster, None);
        clusters.dismiss_standbys(cluster);
    }
    match access.use_reusable(join, used.clone()) {
        Some(facts) => clusters.put_first_statement(cluster, facts),
        None => access.use_invitation(cluster, used),
    }
    Ok(Applied::Changed)
}

/// Notes that an agent gets another certificate, unless the one that it has shown is revoked or superseded.
pub(super) fn renewed(
    meta: &Meta,
    clusters: &mut Clusters,
    access: &mut Access,
    renewal: &Renewal,
) -> Outcome {
    let holder = meta.agent(&renewal.cluster);
    access.check_not_revoked(holder.clone(), &renewal.shown, renewal.shown_issued_ms)?;
    if !clusters.contains_key(&renewal.cluster) {
        return Err(Refusal::UnknownCluster(renewal.cluster.clone()));
    }
    let noted = access.note_renewal(meta, holder, renewal.shown_ends_ms)?;
    match clusters.note_certificate(&renewal.cluster, renewal.ends_ms)? {
        Applied::Unchanged => Ok(noted),
        applied => Ok(applied),
    }
}

/// Ends what would readmit a revoked `holder`: invitations, and the nodes that an agent had signed.
fn withdraw_of(meta: &Meta, clusters: &mut Clusters, access: &mut Access, holder: &str) {
    access.forget_renewals(holder);
    access.revoke_nodes_of(meta, holder);
    access.withdraw_nodes_of(meta, holder);
    end_succession(meta, clusters, access, holder);
    access.withdraw_invitation_of(meta, holder);
}

pub(super) fn join_node(kb: &mut KnowledgeBase, node: &Name, join: &Join) -> Outcome {
    if is_repeat(kb, Some(node), join)? {
        return Ok(Applied::Unchanged);
    }
    let used = kb
        .access
        .supersede(&kb.meta, kb.meta.node_identity(&join.cluster, node), join)?;
    kb.access.release_node(&kb.meta, &join.cluster, node);
    kb.access
        .begin_renewals(&kb.meta, kb.meta.node_identity(&join.cluster, node));
    if kb
        .clusters
        .get(&join.cluster)
        .is_some_and(|it| it.successor.is_some())
    {
        nodes::interrupt_jobs(
            kb,
            &NodePath {
                cluster: join.cluster.clone(),
                node: node.as_str().into(),
            },
        );
    }
    kb.access.use_node_invitation(join, node, used);
    Ok(Applied::Changed)
}

/// Carries out an admin's revocation. The limit on revocations holds up only that of `holder` itself.
pub(super) fn revoke_host(
    meta: &Meta,
    clusters: &mut Clusters,
    access: &mut Access,
    holder: &str,
    certificate: Option<&String>,
) -> Outcome {
    if certificate.is_some() || !meta.supports(Feature::StolenHosts) {
        return revoke_certificate(meta, clusters, access, holder, certificate);
    }
    let others = access.revoked_with(meta, clusters, holder).into_iter();
    let others = Vec::from_iter(others.map(|it| (access.revoked_until(&it), it)));
    let applied = revoke_certificate(meta, clusters, access, holder, None)?;
    if meta.supports(Feature::Successions) && applied != Applied::Unchanged {
        let holders = others.iter().map(|it| &*it.1).chain([holder]);
        cut_off(meta, clusters, &Vec::from_iter(holders));
    }
    access.revoke_others(meta, holder, others);
    Ok(applied)
}

/// Takes revoked hosts out of their peers' tunnels, which no agent may be left to do. A revoked agent may have made up the key
/// of any of its nodes.
fn cut_off(meta: &Meta, clusters: &mut Clusters, holders: &[&str]) {
    let Some(cluster) = holders
        .iter()
        .find_map(|it| it.split('/').nth(4)?.parse().ok())
    else {
        return;
    };
    let has_agent = holders.contains(&&*meta.agent(&cluster));
    clusters.forget_keys(meta, &cluster, |node| {
        let identity = node.parse().map(|it| meta.node_identity(&cluster, &it));
        has_agent || identity.is_ok_and(|it| holders.contains(&&*it))
    });
}

pub(super) fn take_over(kb: &mut KnowledgeBase, command: &TakeOver) -> Outcome {
    let NodeSigning { request, issued_ms } = &command.signing;
    let (name, node) = (&request.cluster, request.node.as_str());
    let cluster = kb
        .clusters
        .get(name)
        .ok_or_else(|| Refusal::UnknownCluster(name.clone()))?;
    if cluster.session != command.replaces {
        return Err(stale(name, cluster, command.replaces));
    }
    if !cluster.is_standby(node) {
        return Err(Refusal::Invalid {
            path: format!("node {name}/{node}"),
            problem: "it is not a standby for the agent".to_owned(),
        });
    }
    kb.access.check_not_revoked(
        kb.meta.node_identity(name, &request.node),
        &request.shown,
        request.shown_issued_ms,
    )?;
    let agent = kb.meta.agent(name);
    if kb.access.revoked_until(&agent) >= *issued_ms {
        return Err(Refusal::Revoked { holder: agent });
    }
    let first = match &cluster.successor {
        Some(successor) => successor.first.clone(),
        None => cluster.agent_nodes().next().map(|(name, ..)| name.clone()),
    };
    let facts = cluster.facts.clone();
    kb.access.revoke_until(&agent, issued_ms - 1)?;
    let applied = cluster::register_cluster(kb, name, command.term, &facts)?;
    let successor = Successor {
        node: node.into(),
        term: command.term,
        port: command.port,
        first,
    };
    kb.clusters.set_successor(name, Some(successor));
    Ok(applied)
}

/// Keeps a revocation from being bypassed: no worker replaces a revoked agent, and a revoked node is the agent no more.
fn end_succession(meta: &Meta, clusters: &mut Clusters, access: &mut Access, holder: &str) {
    let mut deposed = Vec::new();
    for name in Vec::from_iter(clusters.keys().cloned()) {
        let agent = meta.agent(&name);
        let node = clusters[&name]
            .successor
            .as_ref()
            .and_then(|it| it.node.parse().ok());
        if node.is_some_and(|node| meta.node_identity(&name, &node) == holder) {
            deposed.push(agent);
        } else if agent == holder {
            clusters.dismiss_standbys(&name);
        }
    }
    for agent in deposed {
        let until_ms = meta.log_time_ms().max(access.revoked_until(&agent) + 1);
        // The take-over has made its entry, so the limit on revocations cannot refuse this.
        let _ = access.revoke_until(&agent, until_ms);
    }
}

pub(super) fn revoke_certificate(
    meta: &Meta,
    clusters: &mut Clusters,
    access: &mut Access,
    holder: &str,
    certificate: Option<&String>,
) -> Outcome {
    check_length("holder", holder, HOLDER)?;
    if let Some(certificate) = certificate {
        check_hash("certificate", certificate)?;
    }
    let known = match certificate {
        Some(certificate) => access.security().certificates.contains_key(certificate),
        None => access.security().holders.contains_key(holder),
    };
    if !known {
        access.security().check_room()?;
    }
    if certificate.is_none() {
        withdraw_of(meta, clusters, access, holder);
    } else if !known {
        end_succession(meta, clusters, access, holder);
    }
    access.add_revocation(meta, holder, certificate)
}

/// Follows up a command of `by` that has changed something.
pub(super) fn follow_makers(access: &mut Access, meta: &Meta, by: &str, command: &Command) {
    if !meta.supports(Feature::Successions) {
        return;
    }
    match command {
        Command::CreateToken { hash, .. }
        | Command::Invite { hash, .. }
        | Command::InviteNode { hash, .. } => access.note_maker(hash, by),
        Command::InviteMany(invite) => access.note_maker(&invite.hash, by),
        Command::RevokeToken { name } => access.end_made_by(meta, &format!("{TOKEN}{name}"), by),
        Command::RevokeCertificate {
            holder,
            certificate: None,
        } => {
            if let Some(("user", name)) = holder
                .splitn(4, '/')
                .nth(3)
                .and_then(|it| it.split_once('/'))
            {
                access.end_made_by(meta, name, by);
            }
        }
        _ => {}
    }
}
