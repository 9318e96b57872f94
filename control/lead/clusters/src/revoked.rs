//! Propagates revocations from the Knowledge Base to the listeners, the agents and the relays.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use control_api::announce;
use control_model::name::Name;
use control_raft::Replica;
use control_state::base::KnowledgeBase;
use tokio::sync::mpsc;
use tonic::Status;
use weft_identity::{Identity, Revoked, RevokedList, Role, fingerprint};
use weft_lead_leader::Lead;

/// Changes within this time are looked at together: the log may be busy with other things.
const COALESCE: Duration = Duration::from_millis(250);

/// Everything that is revoked, shared with the Knowledge Base.
#[derive(Clone, Debug)]
struct Revocations {
    holders: Arc<BTreeMap<String, u64>>,
    certificates: Arc<BTreeMap<String, String>>,
}

impl Revocations {
    fn of(base: &KnowledgeBase) -> Self {
        Self {
            holders: base.access().security().holders.clone(),
            certificates: base.access().security().certificates.clone(),
        }
    }

    /// Whether nothing was revoked between the two.
    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.holders, &other.holders)
            && Arc::ptr_eq(&self.certificates, &other.certificates)
    }

    fn where_holder(&self, concerns: impl Fn(&str) -> bool) -> Revoked {
        Revoked::of(&self.holders, &self.certificates, concerns)
    }
}

/// Caches the revocations that concern an agent: those of leads and relays, of its nodes, and of its own earlier certificates.
#[derive(Debug, Default)]
pub(crate) struct RevocationFilter {
    /// Weak, because each stream may have seen another version.
    holders: Weak<BTreeMap<String, u64>>,
    certificates: Weak<BTreeMap<String, String>>,
    found: ClusterRevocations,
}

#[derive(Debug, Default)]
pub(crate) struct ClusterRevocations {
    pub(crate) revoked: Revoked,
    /// SHA-256 of the list; `None` if it is empty.
    pub(crate) print: Option<String>,
    /// Whether the list names a peer that the agent might trust. Its own earlier certificates, which every join
    /// revokes, matter only to its nodes.
    pub(crate) is_urgent: bool,
}

impl ClusterRevocations {
    fn new(revoked: Revoked, agent: &str) -> Self {
        let mut named = revoked.holders.keys().chain(revoked.certificates.values());
        let is_urgent = named.any(|holder| holder != agent);
        let print = (!revoked.is_empty()).then(|| {
            let text = serde_json::to_vec(&revoked).expect("it is plain data");
            fingerprint(&text)
        });
        Self {
            revoked,
            print,
            is_urgent,
        }
    }
}

impl RevocationFilter {
    pub(crate) fn look(&mut self, base: &KnowledgeBase, cluster: &Name) -> &ClusterRevocations {
        let known = Revocations::of(base);
        if self.holders.as_ptr() != Arc::as_ptr(&known.holders)
            || self.certificates.as_ptr() != Arc::as_ptr(&known.certificates)
        {
            let mesh = base.meta().mesh().map_or("", |mesh| &mesh.name);
            let leads = format!("weft://{mesh}/lead/");
            let relays = format!("weft://{mesh}/relay/");
            let nodes = format!("weft://{mesh}/node/{cluster}/");
            let agent = format!("weft://{mesh}/agent/{cluster}");
            let concerns = |holder: &str| {
                holder == agent
                    || [&leads, &relays, &nodes]
                        .iter()
                        .any(|it| holder.starts_with(*it))
            };
            // Every cluster that has joined is among the holders.
            let holders = [&leads, &relays, &nodes, &agent]
                .into_iter()
                .flat_map(|it| {
                    let from = known.holders.range::<String, _>(it..);
                    from.take_while(|it| concerns(it.0))
                });
            let holders = holders.map(|it| (it.0.clone(), *it.1)).collect();
            let revoked = Revoked::of(&holders, &known.certificates, concerns);
            self.found = ClusterRevocations::new(revoked, &agent);
            self.holders = Arc::downgrade(&known.holders);
            self.certificates = Arc::downgrade(&known.certificates);
        }
        &self.found
    }
}

/// Copies the replica's revocations into `list`.
pub fn show(replica: &Replica, list: &RevokedList) {
    let known = replica.read(Revocations::of);
    list.set(known.where_holder(|_| true));
}

/// Keeps `list` in sync with the replica, without a pause: a revoked agent's next report would bring its nodes' keys back.
pub async fn follow(lead: Arc<Lead>, list: RevokedList) {
    let mut applied = lead.replica.watch();
    let mut shown: Option<Revocations> = None;
    loop {
        applied.mark_unchanged();
        let known = lead.replica.read(Revocations::of);
        if shown.as_ref().is_none_or(|shown| !shown.is(&known)) {
            list.set(known.where_holder(|_| true));
            shown = Some(known);
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// Sends the leads' addresses and the revocations of nodes and leads, at once and whenever they may have changed, until the relay is gone.
pub(crate) async fn send_to_relay(
    lead: &Lead,
    outbound: &mpsc::Sender<Result<announce::Revocations, Status>>,
) {
    let mut applied = lead.replica.watch();
    let mut sent: Option<(Revocations, _)> = None;
    loop {
        let (known, leads) = (lead.replica.read(Revocations::of), lead.addresses());
        if sent
            .replace((known.clone(), leads.clone()))
            .is_none_or(|it| !it.0.is(&known) || it.1 != leads)
        {
            let role = |holder: &str| holder.parse().map(|it: Identity| it.role);
            let revoked = known.where_holder(|holder| {
                matches!(role(holder), Ok(Role::Node { .. } | Role::Lead { .. }))
            });
            let message = Ok(announce::Revocations { revoked, leads });
            if outbound.send(message).await.is_err() {
                return;
            }
        }
        if applied.changed().await.is_err() {
            return;
        }
        tokio::time::sleep(COALESCE).await;
    }
}

#[cfg(test)]
mod tests {
    use control_state::command::{Batch, Command};

    use super::*;
    use crate::fixture::{base, edge};

    fn revoke(base: &mut KnowledgeBase, holder: &str) {
        let command = Command::RevokeCertificate {
            holder: holder.to_owned(),
            certificate: None,
        };
        let batch = Batch {
            log_time_ms: base.meta().log_time_ms() + 1,
            commands: vec![command],
        };
        assert!(base.apply(base.meta().index() + 1, &batch)[0].is_ok());
    }

    #[test]
    fn a_clusters_revocations_are_looked_for_when_something_was_revoked_and_only_then() {
        let (mut base, mut concerning) = (base(), RevocationFilter::default());
        let mut look = |base: &KnowledgeBase| {
            let found = concerning.look(base, &edge());
            found.revoked.holders.keys().cloned().collect::<Vec<_>>()
        };
        assert_eq!(look(&base), Vec::<String>::new());
        for holder in [
            "agent/edge",
            "agent/edge-2",
            "lead/a",
            "node/edge/n1",
            "node/edge-2/n1",
            "relay/r",
            "user/ann",
        ] {
            revoke(&mut base, &format!("weft://demo/{holder}"));
        }
        let want = [
            "weft://demo/agent/edge",
            "weft://demo/lead/a",
            "weft://demo/node/edge/n1",
            "weft://demo/relay/r",
        ];
        assert_eq!(look(&base), want);
        // The list is unchanged, so it is not searched again for a cluster that nothing new concerns.
        let fog = "fog".parse().unwrap();
        assert_eq!(concerning.look(&base, &fog).revoked.holders.len(), 4);
        revoke(&mut base, "weft://demo/user/bob");
        assert_eq!(concerning.look(&base, &fog).revoked.holders.len(), 2);
    }
}
