//! Replicated security state: tokens, revocations and the audit log.
//!
//! ```text
//!  CreateToken, RevokeToken ----> tokens      a name, what its holder may, the hash of its secret
//!  Invite, Withdraw, Join ------> invitations of clusters    see `invitations`
//!  RevokeCertificate -----------> holders, certificates      checked by every listener
//!  Signed{by, what, command} ---> audit       the last AUDIT changes that were made
//! ```
//!
//! Revocation lists are shared with their readers and replaced only when they change. Everything is bounded. No secret
//! is stored: tokens are hashed, and the CA's key enters the log only encrypted.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use control_model::{feature::Feature, name::Name};
use serde::{Deserialize, Serialize};

use super::{
    Access,
    agent_nodes::AgentNodes,
    invitations::{Invitation, Invitations, TokenUse},
    node_invitations::{NodeInvitation, NodeInvitations},
    reusable::ReusableInvitation,
    secrets::Secret,
};
use crate::{
    log_time::{LogTimes, Rewind, log_times},
    meta::{Meta, is_zero},
    outcome::{Applied, Outcome, Refusal},
};

/// The start of an audit record of an agent's change.
const AUDITED: &str = "change its own";
/// The limit on those records for one cluster, so that its agent cannot push others out of the audit log.
const MAX_AUDITED: usize = 100;
/// The capacity of the audit log.
pub const AUDIT: usize = 10_000;
/// The limit on tokens.
const TOKENS: usize = 1_000;
/// The limit on revocations.
const REVOCATIONS: usize = 10_000;
/// The longest text of a signed command, bytes; longer ones are cut.
const TEXT: usize = 256;
/// The characters of a SHA-256.
const HASH: usize = 64;
/// The longest access, bytes: `deployer` and 16 labels of 63 characters take 1,032.
const ACCESS: usize = 1_100;
/// The longest holder of a certificate, bytes: three labels of 63 characters and what stands between them take 203.
pub(crate) const HOLDER: usize = 256;

/// One that was made before the clock went wrong keeps its expiry.
impl LogTimes for Token {
    fn shift(&mut self, by: Rewind) {
        if self.created_ms > by.to_ms {
            (self.created_ms, self.expires_ms) =
                (by.apply(self.created_ms), by.apply(self.expires_ms));
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Security {
    /// Per holder: certificates issued up to this time (ms) are revoked.
    #[serde(default, with = "shared")]
    pub holders: Arc<BTreeMap<String, u64>>,
    /// Revoked certificates by fingerprint, with their holder.
    #[serde(default, with = "shared")]
    pub certificates: Arc<BTreeMap<String, String>>,
    #[serde(default)]
    pub tokens: BTreeMap<Name, Token>,
    /// The clusters that may join by a token.
    #[serde(default)]
    pub invitations: Invitations,
    /// The join strings for many clusters, by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reusable: BTreeMap<Name, ReusableInvitation>,
    /// The tokens with which hosts join a cluster.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_invitations: NodeInvitations,
    /// The nodes that are revoked with their agent.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub agent_nodes: AgentNodes,
    /// Per agent and node: the expiry (ms) of the certificate that it last renewed with; 0 for a host that has only joined.
    #[serde(default, with = "shared", skip_serializing_if = "BTreeMap::is_empty")]
    pub renewals: Arc<BTreeMap<String, u64>>,
    /// Log time before a short rewind. Revocations reach up to it, since the clock may be wrong now instead.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub rewound_from_ms: u64,
    /// The `--share` options that a lead has changed last. They are settings, so a restore keeps them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shares: Option<Vec<String>>,
    /// Each lead's own options. They outlast its membership, so a lead that returns as it was changes nothing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lead_shares: BTreeMap<String, Vec<String>>,
    /// The leads that have run with `--peer`. None of them may start that way again without its data.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub founders: BTreeSet<String>,
    /// By the hash of a token or a join string.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub makers: BTreeMap<String, super::Maker>,
    /// The last changes, oldest first.
    #[serde(default)]
    pub audit: VecDeque<AuditRecord>,
}

/// Serializes an `Arc` as its content.
mod shared {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<T: Serialize, S: Serializer>(
        value: &Arc<T>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        T::serialize(value, serializer)
    }

    pub(super) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Arc<T>, D::Error> {
        T::deserialize(deserializer).map(Arc::new)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// SHA-256 of its secret, in hexadecimal digits.
    pub hash: String,
    /// The holder's role, in the notation of certificates.
    pub access: String,
    /// Log time.
    pub created_ms: u64,
    /// Expiry, log time.
    pub expires_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// Index of its log entry.
    pub index: u64,
    /// Log time.
    pub at_ms: u64,
    pub by: String,
    pub what: String,
}

impl Security {
    /// The token of that name, if it is valid at `now_ms` (log time).
    #[must_use]
    pub fn token(&self, name: &Name, now_ms: u64) -> Option<&Token> {
        let token = self.tokens.get(name);
        token.filter(|token| now_ms < token.expires_ms)
    }

    /// The part that copies of the Knowledge Base must keep at a feature level.
    #[must_use]
    pub fn sketch(&self, level: u32) -> Self {
        let mut sketch = Self {
            holders: self.holders.clone(),
            certificates: self.certificates.clone(),
            renewals: self.renewals.clone(),
            ..Self::default()
        };
        if level >= Feature::StolenHosts.level() {
            sketch.agent_nodes.clone_from(&self.agent_nodes);
        }
        sketch
    }

    /// Merges with `older`: the revocations of both hold, and no old token returns.
    pub(crate) fn after(mut self, older: &Self, level: u32) -> Self {
        let has_stolen_hosts = level >= Feature::StolenHosts.level();
        // A join or a revocation since the backup has ended what that says of a holder.
        let is_current = |holder: &str| {
            !has_stolen_hosts || self.holders.get(holder) <= older.holders.get(holder)
        };
        for (agent, nodes) in &older.agent_nodes {
            for node in nodes.iter().filter(|it| is_current(it)) {
                let known = self.agent_nodes.entry(agent.clone()).or_default();
                known.insert(node.clone());
            }
        }
        for (holder, ends_ms) in &*older.renewals {
            if has_stolen_hosts && is_current(holder) {
                let renewals = Arc::make_mut(&mut self.renewals);
                renewals.entry(holder.clone()).or_insert(*ends_ms);
            }
        }
        let holders = Arc::make_mut(&mut self.holders);
        for (holder, until) in &*older.holders {
            let known = holders.entry(holder.clone()).or_default();
            *known = (*known).max(*until);
        }
        let certificates = Arc::make_mut(&mut self.certificates);
        certificates.extend((*older.certificates).clone());
        self
    }

    pub(crate) fn note(&mut self, audited: AuditRecord) {
        while self.audit.len() >= AUDIT {
            self.audit.pop_front();
        }
        self.audit.push_back(audited);
    }

    /// Checks the limit on revocations.
    pub(crate) fn check_room(&self) -> Result<(), Refusal> {
        if self.holders.len() + self.certificates.len() < REVOCATIONS {
            return Ok(());
        }
        Err(Refusal::Exhausted {
            what: "revocations".to_owned(),
            size: REVOCATIONS as u64,
        })
    }
}

pub(crate) fn invalid(path: &str, problem: String) -> Refusal {
    Refusal::Invalid {
        path: path.to_owned(),
        problem,
    }
}

/// Checks that the field at `path` holds a hex SHA-256.
///
/// # Errors
/// With that field.
pub fn check_hash(path: &str, hash: &str) -> Result<(), Refusal> {
    let is_hash = hash.len() == HASH
        && hash
            .bytes()
            .all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
    if is_hash {
        Ok(())
    } else {
        let hash = short(hash);
        let problem = format!("{hash:?} is no SHA-256: write {HASH} of 0-9 and a-f");
        Err(invalid(path, problem))
    }
}

/// Refuses a text that is read again and therefore must not be cut.
pub(crate) fn check_length(path: &str, text: &str, most: usize) -> Result<(), Refusal> {
    match text.len() {
        length if length > most => {
            let problem = format!("it has {length} bytes, the most are {most}");
            Err(invalid(path, problem))
        }
        _ => Ok(()),
    }
}

pub(crate) fn short(text: &str) -> String {
    let cut = (0..=text.len().min(TEXT))
        .rev()
        .find(|at| text.is_char_boundary(*at));
    text[..cut.unwrap_or(0)].to_owned()
}

log_times! {
    Invitation: expires_ms, used;
    TokenUse: at_ms;
    NodeInvitation: expires_ms, used;
    Secret: changed_ms;
    AuditRecord: at_ms;
    Security: tokens, invitations, reusable, node_invitations, renewals, audit;
}

impl Access {
    /// Audits a change of a cluster's own facts, and keeps the last [`MAX_AUDITED`] of those.
    pub(crate) fn audit_fact_change(&mut self, meta: &Meta, name: &Name, what: &str) {
        let (by, audit) = (format!("cluster:{name}"), &mut self.security.audit);
        let own = audit.iter().enumerate().rev();
        let mut own = own.filter(|(_, it)| it.by == by && it.what.starts_with(AUDITED));
        if let Some((oldest, _)) = own.nth(MAX_AUDITED - 1) {
            audit.remove(oldest);
        }
        self.audit(meta, by, format!("{AUDITED} {what}"));
    }

    pub(crate) fn create_token(
        &mut self,
        meta: &Meta,
        name: &Name,
        hash: &str,
        access: &str,
        lasts_ms: u64,
    ) -> Outcome {
        check_hash("hash", hash)?;
        check_length("access", access, ACCESS)?;
        let (now, tokens) = (meta.log_time_ms(), &mut self.security.tokens);
        tokens.retain(|_, token| token.expires_ms > now);
        match tokens.get(name) {
            Some(known) if known.hash == hash && known.access == access => {
                return Ok(Applied::Unchanged);
            }
            Some(_) => {
                let problem = format!("token {name} is there already: revoke it first");
                return Err(invalid("name", problem));
            }
            None => {}
        }
        if tokens.len() >= TOKENS {
            return Err(Refusal::Exhausted {
                what: "tokens".to_owned(),
                size: TOKENS as u64,
            });
        }
        let token = Token {
            hash: hash.to_owned(),
            access: access.to_owned(),
            created_ms: now,
            expires_ms: now.saturating_add(lasts_ms),
        };
        tokens.insert(name.clone(), token);
        Ok(Applied::Changed)
    }

    pub(crate) fn revoke_token(&mut self, name: &Name) -> Outcome {
        match self.security.tokens.remove(name) {
            Some(_) => Ok(Applied::Changed),
            None => Ok(Applied::Unchanged),
        }
    }

    pub(crate) fn add_revocation(
        &mut self,
        meta: &Meta,
        holder: &str,
        certificate: Option<&String>,
    ) -> Outcome {
        let known = self.security.holders.get(holder).copied();
        let security = &mut self.security;
        let is_changed = if let Some(certificate) = certificate {
            let certificates = Arc::make_mut(&mut security.certificates);
            let before = certificates.insert(certificate.clone(), holder.to_owned());
            before.is_none()
        } else {
            let until_ms = match known {
                // The certificate was signed by a clock that ran ahead; revoking again covers it too.
                Some(known)
                    if meta.level() >= Feature::Base.level() && known >= meta.log_time_ms() =>
                {
                    known.saturating_add(1)
                }
                // Their certificates keep the issue time of the join, which the arm above covers.
                _ if holder.contains("/node/") || holder.contains("/agent/") => meta.log_time_ms(),
                _ => meta.log_time_ms().max(security.rewound_from_ms),
            };
            Arc::make_mut(&mut security.holders).insert(holder.to_owned(), until_ms);
            known != Some(until_ms)
        };
        match is_changed {
            true => Ok(Applied::Changed),
            false => Ok(Applied::Unchanged),
        }
    }

    /// Adds a record to the audit log.
    pub(crate) fn audit(&mut self, meta: &Meta, by: String, what: String) {
        self.security.note(AuditRecord {
            index: meta.index(),
            at_ms: meta.log_time_ms(),
            by,
            what,
        });
    }

    /// Notes that certificates may have been issued by a clock that showed `from_ms`.
    pub(crate) fn note_rewind(&mut self, from_ms: u64) {
        self.security.rewound_from_ms = from_ms.max(self.security.rewound_from_ms);
    }
}

#[cfg(test)]
mod tests;
