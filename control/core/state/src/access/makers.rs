//! The makers of tokens and join strings, so that a revocation ends what its holder has handed out.
//!
//! A token that revokes itself, or the one that made it, is being rotated, and that ends nothing else.

use std::collections::BTreeSet;

use control_model::name::Name;
use serde::{Deserialize, Serialize};

use super::{Access, Security, short};
use crate::{clusters::Clusters, meta::Meta};

/// Callers, as the audit log names them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maker {
    pub caller: String,
    /// The user at the start of a chain of tokens, whose links may have expired.
    pub user: String,
}

/// Begins the name of a caller with a token.
pub(crate) const TOKEN: &str = "token:";

impl Security {
    /// The hash and the description of each token and join string that may still be used.
    fn credentials(&self) -> impl Iterator<Item = (&String, String)> {
        let tokens = self
            .tokens
            .iter()
            .map(|(name, it)| (&it.hash, format!("{TOKEN}{name}")));
        let reusable = self
            .reusable
            .iter()
            .map(|(name, it)| (&it.hash, format!("join string {name}")));
        let clusters = self.invitations.iter().filter(|it| it.1.used.is_none());
        let hosts = self
            .node_invitations
            .iter()
            .filter(|it| it.1.used.is_none());
        tokens
            .chain(reusable)
            .chain(
                clusters.map(|(name, it)| (&it.hash, format!("the join string of cluster {name}"))),
            )
            .chain(hosts.map(|(hash, it)| {
                (
                    hash,
                    format!("a host's join string for cluster {}", it.cluster),
                )
            }))
    }

    /// The credentials that `caller` has made, also through its tokens: their hashes and descriptions.
    #[must_use]
    pub fn made_by(&self, caller: &str) -> Vec<(String, String)> {
        let (mut found, mut callers) = (Vec::new(), BTreeSet::from([caller.to_owned()]));
        let mut rest = Vec::from_iter(
            self.credentials()
                .filter_map(|(hash, name)| Some((hash, name, self.makers.get(hash)?))),
        );
        loop {
            let made = rest.extract_if(.., |it| {
                callers.contains(&it.2.caller) || it.2.user == caller
            });
            let made = Vec::from_iter(made.map(|it| (it.0.clone(), it.1)));
            if made.is_empty() {
                return found;
            }
            callers.extend(made.iter().map(|it| it.1.clone()));
            found.extend(made);
        }
    }

    fn end(&mut self, hash: &str) {
        self.tokens.retain(|_, it| it.hash != hash);
        self.reusable.retain(|_, it| it.hash != hash);
        self.invitations
            .retain(|_, it| it.hash != hash || it.used.is_some());
        self.node_invitations.remove(hash);
    }

    fn forget_makers(&mut self) {
        let valid = BTreeSet::from_iter(self.credentials().map(|it| it.0.clone()));
        self.makers.retain(|hash, _| valid.contains(hash));
    }
}

impl Access {
    pub(crate) fn note_maker(&mut self, hash: &str, by: &str) {
        let security = &mut self.security;
        let name = by.strip_prefix(TOKEN).and_then(|it| it.parse().ok());
        let token = name.and_then(|it| security.tokens.get(&it));
        let user = token
            .and_then(|it| security.makers.get(&it.hash))
            .map_or(by, |it| &it.user);
        let maker = Maker {
            caller: short(by),
            user: short(user),
        };
        security.makers.insert(hash.to_owned(), maker);
        security.forget_makers();
    }

    pub(crate) fn end_made_by(&mut self, meta: &Meta, caller: &str, by: &str) {
        let made = self.security.made_by(caller);
        let is_rotation =
            caller.starts_with(TOKEN) && (by == caller || made.iter().any(|it| it.1 == by));
        for (hash, name) in made.into_iter().filter(|_| !is_rotation) {
            self.security.end(&hash);
            self.audit(
                meta,
                short(by),
                short(&format!("revoke {name}, which {caller} made")),
            );
        }
        // A later token of that name has not made them.
        for maker in self
            .security
            .makers
            .values_mut()
            .filter(|it| it.caller == caller)
        {
            maker.caller.clone_from(&maker.user);
        }
        self.security.forget_makers();
    }

    /// Ends all that a cluster and its operator hold. An admin's open invitation stays, for the machine that takes its place.
    pub(crate) fn revoke_cluster(&mut self, meta: &Meta, clusters: &Clusters, cluster: &Name) {
        let agent = meta.agent(cluster);
        self.revoke_nodes_of(meta, &agent);
        self.revoke_hosts_of(meta, clusters, cluster);
        self.withdraw_nodes_of(meta, &agent);
        self.revoke_signed(meta, agent);
        let operator = format!("operator/{cluster}");
        self.security.tokens.retain(|_, it| it.access != operator);
    }
}
