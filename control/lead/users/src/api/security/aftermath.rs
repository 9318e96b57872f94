//! The consequences of revoking a host by name: its other identities, its secrets and the admin's next steps.

use control_api::http::{ExposedSecret, RevocationResult};
use control_model::{feature::Feature, name::Name};
use control_state::{
    base::KnowledgeBase,
    query::exposure::{self, Exposure},
};
use weft_identity::{Identity, Role};

const CHANGE: &str = "make each old value invalid where it is accepted, then run weft restart for its services; a backup's key can also read and delete the backups";
const UNKNOWN: &str = "the leads keep no record of the secrets that they sent: the host may also have had those of deleted applications and of instances that have left, besides its volumes and the plain values in goal files";
const MAYBE_LEAD: &str = "a host of weft setup or --as-lead has the CA's key: if it was stolen, also remove and revoke its lead, rotate the CA (weft cert rotate-ca) and change all secrets";
const LEAD: &str = "if the host was stolen, rotate the CA (weft cert rotate-ca) and change all secrets: a lead has every secret, and after weft setup or --as-lead the CA's key and an admin's certificate too";

/// Describes the revocation of `holder` from the state before it.
pub(super) fn of(base: &KnowledgeBase, holder: &Identity) -> RevocationResult {
    let mut result = RevocationResult {
        also_revoked: base
            .access()
            .revoked_with(base.meta(), base.clusters(), &holder.holder())
            .into_iter()
            .collect(),
        ..RevocationResult::default()
    };
    let (cluster, node) = match &holder.role {
        Role::Agent { cluster } => (cluster, None),
        Role::Node { cluster, node } => (cluster, Some(node.as_str())),
        Role::Lead { .. } => {
            let all = base.access().secrets().iter();
            let all = all.map(|(namespace, name, _)| secret(namespace, name, Exposure::Held));
            result.secrets = all.collect();
            result.notes = vec![LEAD.to_owned(), CHANGE.to_owned()];
            return result;
        }
        Role::User { name, .. } => {
            let made = base.access().security().made_by(name);
            result.also_revoked.extend(made.into_iter().map(|it| it.1));
            return result;
        }
        Role::Relay { .. } => return result,
    };
    let Ok(cluster) = cluster.parse::<Name>() else {
        return result;
    };
    let nodes = base.clusters().get(&cluster).map(|it| &it.nodes);
    if !nodes.is_some_and(|nodes| node.is_none_or(|it| nodes.contains_key(it))) {
        result.notes.push(format!(
            "the leads list no such host: if {holder} is a typo, the real one stays valid; see weft get nodes"
        ));
    }
    let agent = base.meta().agent(&cluster);
    let known = base.clusters().get(&cluster).into_iter();
    let agent_hosts = known.flat_map(|it| it.agent_nodes());
    let agent_hosts = Vec::from_iter(agent_hosts.filter_map(|it| it.0.parse::<Name>().ok()));
    let is_agent = result.also_revoked.contains(&agent)
        || node.is_none_or(|node| agent_hosts.iter().any(|it| it.as_str() == node));
    let exposed = exposure::exposed_secrets(base, &cluster, node.filter(|_| !is_agent));
    let exposed = exposed.iter();
    result.secrets = exposed
        .map(|((namespace, name), exposure)| secret(namespace, name, *exposure))
        .collect();

    // An honest worker may have taken over from a stolen agent, so the admin decides.
    let on_same_host = match node {
        None => Vec::from_iter(
            agent_hosts
                .iter()
                .map(|it| base.meta().node_identity(&cluster, it)),
        ),
        Some(_) => Vec::from_iter(is_agent.then_some(agent)),
    };
    for other in on_same_host {
        if !result.also_revoked.contains(&other) {
            result.notes.push(format!(
                "{other} is on the agent's host and was not revoked with it: if that host was stolen, run weft cert revoke {other}"
            ));
        }
    }
    if !base.meta().supports(Feature::StolenHosts) {
        result.notes.push("node certificates that the host got as agent may stay valid: repeat this command once all leads are upgraded".to_owned());
    } else if is_agent
        && !base
            .access()
            .records_all_nodes(base.meta(), base.clusters(), &cluster)
    {
        result.notes.push("any certificates that the agent got for Kubernetes nodes stay valid for up to 30 days: revoke each unknown node that the leads have logged with \"issued a node certificate\"".to_owned());
    }
    if !result.secrets.is_empty() {
        result.notes.push(CHANGE.to_owned());
    }
    result
        .notes
        .extend([UNKNOWN, MAYBE_LEAD].map(str::to_owned));
    result
}

fn secret(namespace: &Name, name: &Name, exposure: Exposure) -> ExposedSecret {
    ExposedSecret {
        namespace: namespace.to_string(),
        name: name.to_string(),
        is_held: exposure == Exposure::Held,
    }
}
