//! Join strings for many clusters, whose hosts choose the names.
//!
//! ```text
//!  InviteMany{name, hash, uses, facts} --> open --JoinAsNew{name, cluster, certificate}--> one use less
//!                                           '-- expires, is used up, or is revoked
//! ```
//!
//! Each use leaves a used [`Invitation`] for its cluster. That answers a repeated request until the cluster registers,
//! and ends with a revocation of the agent like any other. [`query::joins`](crate::query::joins) decides on the names.

use std::collections::BTreeSet;

use control_model::{facts::stated::StatedFacts, name::Name};
use serde::{Deserialize, Serialize};

use super::{
    Access,
    invitations::{INVITATIONS, Invitation, Join, KNOWN_MS, TokenUse},
    security::{check_hash, invalid},
};
use crate::{
    clusters::{check_stated, max_clusters},
    log_time::{LogTimes, Rewind},
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
};

/// An admin's request for a join string that many hosts use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteMany {
    pub name: Name,
    /// SHA-256 of the secret, in hexadecimal digits.
    pub hash: String,
    /// Lifetime.
    pub lasts_ms: u64,
    pub uses: u32,
    pub facts: StatedFacts,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReusableInvitation {
    /// SHA-256 of the secret, in hexadecimal digits.
    pub hash: String,
    /// Log time.
    pub created_ms: u64,
    /// Expiry, log time.
    pub expires_ms: u64,
    /// The limit on `clusters`.
    pub uses: u32,
    /// The facts that each use states of its cluster.
    pub facts: StatedFacts,
    /// The clusters that have joined by it. One that leaves gives no use back.
    pub clusters: BTreeSet<Name>,
}

/// One that was made before the clock went wrong keeps its expiry.
impl LogTimes for ReusableInvitation {
    fn shift(&mut self, by: Rewind) {
        if self.created_ms > by.to_ms {
            (self.created_ms, self.expires_ms) =
                (by.apply(self.created_ms), by.apply(self.expires_ms));
        }
    }
}

impl Access {
    /// The reusable join string with this hash, and its name.
    #[must_use]
    pub fn reusable(&self, hash: &str) -> Option<(&Name, &ReusableInvitation)> {
        self.security.reusable.iter().find(|it| it.1.hash == hash)
    }

    pub(crate) fn invite_many(&mut self, meta: &Meta, invite: &InviteMany) -> Outcome {
        let InviteMany { name, uses, .. } = invite;
        check_hash("hash", &invite.hash)?;
        check_stated(meta, &invite.facts)?;
        let most = max_clusters(meta);
        if !(1..=most).contains(&(*uses as usize)) {
            let problem = format!(
                "{uses} is out of range: use 1 to {most}, the most clusters that a mesh holds"
            );
            return Err(invalid("uses", problem));
        }
        match self.reusable(&invite.hash) {
            Some((known, _)) if known == name => return Ok(Applied::Unchanged),
            Some((known, _)) => {
                let problem = format!("join string {known} has that secret: make a new one");
                return Err(invalid("hash", problem));
            }
            None => {}
        }
        let (now, strings) = (meta.log_time_ms(), &mut self.security.reusable);
        // A replacement would break every disk image that has the old one.
        if strings.get(name).is_some_and(|it| it.expires_ms > now) {
            let problem = format!(
                "join string {name} is there already: take another name, or revoke it with weft cluster join-string {name} --revoke"
            );
            return Err(invalid("name", problem));
        }
        if strings.values().filter(|it| it.expires_ms > now).count() >= INVITATIONS {
            return Err(Refusal::Exhausted {
                what: "reusable join strings".to_owned(),
                size: INVITATIONS as u64,
            });
        }
        strings.retain(|_, it| it.expires_ms.saturating_add(KNOWN_MS) > now);
        let string = ReusableInvitation {
            hash: invite.hash.clone(),
            created_ms: now,
            expires_ms: now.saturating_add(invite.lasts_ms),
            uses: *uses,
            facts: invite.facts.clone(),
            clusters: BTreeSet::new(),
        };
        strings.insert(name.clone(), string);
        Ok(Applied::Changed)
    }

    pub(crate) fn revoke_reusable(&mut self, name: &Name) -> Outcome {
        match self.security.reusable.remove(name) {
            Some(_) => Ok(Applied::Changed),
            None => Ok(Applied::Unchanged),
        }
    }

    /// Counts a use, and returns the facts to state.
    pub(crate) fn use_reusable(&mut self, join: &Join, used: TokenUse) -> Option<StatedFacts> {
        let mut strings = self.security.reusable.values_mut();
        let string = strings.find(|it| it.hash == join.hash)?;
        string.clusters.insert(join.cluster.clone());
        let invitations = &mut self.security.invitations;
        invitations.retain(|_, it| it.expires_ms.saturating_add(KNOWN_MS) > used.at_ms);
        let invitation = Invitation {
            hash: join.hash.clone(),
            expires_ms: string.expires_ms,
            used: Some(used),
            sealed: None,
        };
        invitations.insert(join.cluster.clone(), invitation);
        Some(string.facts.clone())
    }

    /// Drops the response that a reusable string keeps for `cluster`, whose agent has shown that it arrived.
    pub(crate) fn confirm_use(&mut self, cluster: &Name) {
        let invitation = self.security.invitations.get(cluster);
        if invitation.is_some_and(|it| it.used.is_some() && self.reusable(&it.hash).is_some()) {
            self.security.invitations.remove(cluster);
        }
    }
}
