//! The part that decides who may do what. It reads the bindings, applications and clusters.

use std::collections::{BTreeMap, BTreeSet};

use control_model::name::Name;

pub use self::{
    agent_nodes::{AgentNodes, NodeSigning},
    grants::Grants,
    invitations::{Invitation, Invitations, Join, Renewal, TokenUse},
    makers::Maker,
    node_invitations::{NodeInvitation, NodeInvitations, NodeRenewal},
    publishing::Publishers,
    quota::{Amounts, Quota},
    reusable::{InviteMany, ReusableInvitation},
    secrets::{History, Secret, SecretKind, Secrets, SiteChange, TOGETHER},
    security::{AUDIT, AuditRecord, Security, Token, check_hash},
};
pub(crate) use self::{
    grants::{host_field, needed_grants},
    makers::TOKEN,
    namespaces::host_access,
    node_invitations::CHAIN,
    publishing::without_foreign_holder,
    security::{HOLDER, check_length, invalid, short},
};
use crate::{log_time::log_times, meta::Meta, outcome::Applied, part::part};

mod agent_nodes;
mod grants;
mod invitations;
mod makers;
mod namespaces;
mod node_invitations;
mod publishing;
mod quota;
mod reusable;
mod seals;
mod secrets;
mod security;
mod stolen;
mod superseded;

part! {
    /// Credentials, secrets, and the rights and quotas of namespaces.
    pub struct Access {
        /// Tokens, revocations and the audit log.
        security: Security,
        secrets: Secrets,
        /// Keyed by namespace.
        quotas: BTreeMap<Name, Quota>,
        publishers: Publishers,
        /// The namespaces whose containers may have power over their hosts.
        privileged: BTreeSet<Name>,
        /// The namespaces that get nothing of their hosts, and whose deployers see no other.
        restricted: BTreeSet<Name>,
        grants: Grants,
    }
}

log_times! { Access: security, secrets; }

impl Access {
    pub(crate) fn share(&mut self, lead: &str, shares: Option<&Vec<String>>) -> Applied {
        let Security {
            lead_shares,
            shares: current,
            ..
        } = &mut self.security;
        if lead_shares.get(lead) == shares {
            return Applied::Unchanged;
        }
        lead_shares.remove(lead);
        if let Some(shares) = shares {
            lead_shares.insert(lead.to_owned(), current.insert(shares.clone()).clone());
        }
        Applied::Changed
    }

    pub(crate) fn note_founder(&mut self, lead: &str) -> Applied {
        match self.security.founders.insert(lead.to_owned()) {
            true => Applied::Changed,
            false => Applied::Unchanged,
        }
    }

    /// Takes the secrets, tokens and audit log of the `present`, since a backup has none, and the revocations of both.
    pub(crate) fn take_credentials(&mut self, meta: &Meta, present: &mut Self, backup: &Self) {
        self.secrets = std::mem::take(&mut present.secrets);
        self.security = std::mem::take(&mut present.security).after(&backup.security, meta.level());
        self.marks.reindex();
    }

    /// Takes the quotas and the namespaces' rights of a backup, and adds its revocations.
    pub(crate) fn restore_rules(&mut self, meta: &Meta, backup: &Self) {
        self.quotas.clone_from(&backup.quotas);
        self.publishers.clone_from(&backup.publishers);
        self.privileged.clone_from(&backup.privileged);
        self.restricted.clone_from(&backup.restricted);
        self.grants.namespaces.clone_from(&backup.grants.namespaces);
        self.keep_shared_repositories(backup.grants.shared_repositories.clone());
        self.security = std::mem::take(&mut self.security).after(&backup.security, meta.level());
        self.marks.reindex();
    }
}
