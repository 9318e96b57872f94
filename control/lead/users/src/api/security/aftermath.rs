//! The consequences of revoking a host by name: its other identities, its secrets and the admin's next steps.

use control_api::http::{ExposedSecret, RevocationResult};
use control_model::name::Name;
use control_state::{
    access::SecretKind,
    base::KnowledgeBase,
    query::exposure::{self, Exposure},
};
use weft_identity::{Identity, Role};

const CHANGE: &str = "make each old value invalid where it is accepted, then run weft restart for its services; in a fleet, those of that site's member";
const BACKUPS: &str = "in a secret that opens backups, change only the S3 key: another RESTIC_PASSWORD opens none of them, in any site; to shut the thief out of later ones, name a new backup.repository with a new secret";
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
            let all = all.flat_map(|(namespace, name, _)| {
                values(base, (namespace, name), Exposure::Held, None)
            });
            result.secrets = all.collect();
            result.notes = vec![LEAD.to_owned()];
            result.notes.extend(advice(&result.secrets));
            return result;
        }
        Role::User { name, .. } => {
            let made = base.access().security().made_by(name);
            result.also_revoked.extend(made.into_iter().map(|it| it.1));
            let audit = &base.access().security().audit;
            if result.also_revoked.is_empty() && !audit.iter().any(|it| it.by == *name) {
                result.notes.push(format!(
                    "the audit log has no change by {name}: if that is a typo, the real user stays valid"
                ));
            }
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
        .flat_map(|((namespace, name), it)| values(base, (namespace, name), *it, Some(&cluster)))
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
        let reported_ms = base.clusters().get(&cluster).map_or(0, |it| it.reported_ms);
        let revoked = base.access().security().holders.get(&other);
        if !result.also_revoked.contains(&other) && revoked.is_none_or(|it| *it < reported_ms) {
            result.notes.push(format!(
                "{other} is on the agent's host and was not revoked with it: if that host was stolen, run weft cert revoke {other}"
            ));
        }
    }
    if is_agent
        && !base
            .access()
            .records_all_nodes(base.meta(), base.clusters(), &cluster)
    {
        result.notes.push("any certificates that the agent got for Kubernetes nodes stay valid for up to 30 days: revoke each unknown node that the leads have logged with \"issued a node certificate\"".to_owned());
    }
    if !result.secrets.is_empty() {
        result.notes.extend(advice(&result.secrets));
    }
    result
        .notes
        .extend([UNKNOWN, MAYBE_LEAD].map(str::to_owned));
    result
}

fn advice(secrets: &[ExposedSecret]) -> Vec<String> {
    let backups = secrets.iter().any(|it| it.opens_backups).then_some(BACKUPS);
    [CHANGE]
        .into_iter()
        .chain(backups)
        .map(str::to_owned)
        .collect()
}

/// The values of a secret that a host in `cluster` gets. A lead has all.
fn values(
    base: &KnowledgeBase,
    (namespace, name): (&Name, &Name),
    exposure: Exposure,
    cluster: Option<&Name>,
) -> Vec<ExposedSecret> {
    let mut goals = base.applications().services_of_namespace(namespace);
    let opens_backups = goals.any(|(service, _)| {
        let backup = (base.applications().goal(service)).and_then(|it| it.backup.as_ref());
        backup.is_some_and(|it| it.secret == *name)
    });
    let value = |cluster: Option<&Name>, generated| ExposedSecret {
        namespace: namespace.to_string(),
        name: name.to_string(),
        is_held: exposure == Exposure::Held,
        cluster: cluster.map(Name::to_string),
        generated,
        opens_backups,
    };
    let secret = base.access().secrets().get(namespace, name);
    let sites = secret.into_iter().flat_map(|it| it.sites.keys());
    let sites = sites.filter(|it| cluster.is_none_or(|own| own == *it));
    let own = Vec::from_iter(sites.map(|it| value(Some(it), false)));
    let common = match secret.map(|it| it.kind).unwrap_or_default() {
        SecretKind::Shared => Some(value(None, false)),
        SecretKind::Generated if cluster.is_none() || own.is_empty() => Some(value(cluster, true)),
        SecretKind::Generated | SecretKind::PerSite => None,
    };
    common.into_iter().chain(own).collect()
}
