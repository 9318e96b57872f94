//! The namespaces in which clusters may declare objects of their own (`weft lead --share`, `weft cluster set --share`).
//!
//! A cluster's agent is a deployer in these namespaces, and may add backends to their exported Services. Without the
//! option an agent speaks of its own nodes and instances only.
//!
//! A lead whose option has changed writes it into the log, where it holds for all leads. So one that joins without the
//! option withdraws nothing.

use std::{collections::BTreeSet, fmt, str::FromStr, sync::Arc, time::Duration};

use control_model::{
    facts::stated::EVERY_NAMESPACE,
    name::{Name, NameError},
};
use control_state::{command::Command, mode::Mode};
use weft_lead_leader::Lead;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The chart's default: the shares hold for `cluster` alone, unless the mesh has them for every cluster already.
pub fn narrowed(shares: &[Share], cluster: Option<&Name>, logged: Option<&[String]>) -> Vec<Share> {
    let narrow = |it: &Share| match logged.is_some_and(|all| all.contains(&it.to_string())) {
        true => it.clone(),
        false => Share {
            namespace: it.namespace.clone(),
            cluster: it.cluster.as_ref().or(cluster).cloned(),
        },
    };
    shares.iter().map(narrow).collect()
}

/// Logs this lead's shares if they have changed. `is_explicit` says whether an empty list is a setting; by default it is
/// one only for a lead that has had shares. They are [`narrowed`] to `only`.
pub async fn publish(
    lead: Arc<Lead>,
    own: Vec<Share>,
    is_explicit: Option<bool>,
    only: Option<Name>,
) {
    loop {
        if lead.mode() != Mode::BelowFloor && lead.catch_up().await.is_ok() {
            let logged = lead.replica.read(|base| {
                base.access()
                    .security()
                    .lead_shares
                    .get(&lead.name)
                    .cloned()
            });
            let in_force = lead
                .replica
                .read(|base| base.access().security().shares.clone());
            let own = narrowed(
                &own,
                only.as_ref(),
                logged.as_deref().or(in_force.as_deref()),
            );
            let own = Vec::from_iter(BTreeSet::from_iter(own.iter().map(Share::to_string)));
            let shares = is_explicit
                .unwrap_or(!own.is_empty() || logged.is_some())
                .then(|| own.clone());
            if shares == logged {
                return;
            }
            let command = Command::Share {
                lead: lead.name.clone(),
                shares: shares.clone(),
            };
            if lead.propose(vec![command]).await.is_ok() {
                tracing::info!(
                    ?shares,
                    "logged this lead's shared namespaces, which hold for all leads"
                );
                return;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// `NAMESPACE` for every cluster, or `NAMESPACE@CLUSTER` for one. The namespace `*` stands for all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// `None` for all.
    namespace: Option<Name>,
    cluster: Option<Name>,
}

impl FromStr for Share {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let (namespace, cluster) = match text.split_once('@') {
            Some((namespace, cluster)) => (namespace, Some(cluster.parse()?)),
            None => (text, None),
        };
        let namespace = match namespace {
            EVERY_NAMESPACE => None,
            name => Some(name.parse()?),
        };
        Ok(Self { namespace, cluster })
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let namespace = self.namespace.as_ref();
        let namespace = namespace.map_or(EVERY_NAMESPACE, Name::as_str);
        match &self.cluster {
            Some(cluster) => write!(f, "{namespace}@{cluster}"),
            None => f.write_str(namespace),
        }
    }
}

/// The namespaces that are shared with one cluster.
#[derive(Clone, Debug, Default)]
pub struct SharedNamespaces {
    has_all: bool,
    names: BTreeSet<Name>,
}

impl SharedNamespaces {
    /// A cluster's `stated` share replaces those that name no cluster.
    pub(crate) fn of(shares: &[Share], cluster: &Name, stated: Option<&BTreeSet<String>>) -> Self {
        let mut shared = Self::default();
        let own = stated.into_iter().flatten();
        let own = Vec::from_iter(own.filter_map(|it| format!("{it}@{cluster}").parse().ok()));
        for share in shares.iter().chain(&own) {
            if share
                .cluster
                .as_ref()
                .map_or(stated.is_none(), |only| only == cluster)
            {
                shared.has_all |= share.namespace.is_none();
                shared.names.extend(share.namespace.clone());
            }
        }
        shared
    }

    pub fn contains(&self, namespace: &Name) -> bool {
        self.has_all || self.names.contains(namespace)
    }
}

impl<const N: usize> From<[Name; N]> for SharedNamespaces {
    fn from(names: [Name; N]) -> Self {
        Self {
            has_all: false,
            names: names.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_shares_every_namespace_with_the_clusters_that_it_names() {
        for (text, cluster, namespace, is_shared) in [
            ("shop", "paris", "shop", true),
            ("shop", "paris", "bank", false),
            ("shop@berlin", "paris", "shop", false),
            ("*", "paris", "bank", true),
            ("*@berlin", "berlin", "bank", true),
            ("*@berlin", "paris", "bank", false),
        ] {
            let share: Share = text.parse().unwrap();
            assert_eq!(share.to_string(), text);
            let shared = SharedNamespaces::of(&[share], &cluster.parse().unwrap(), None);
            let found = shared.contains(&namespace.parse().unwrap());
            assert_eq!(found, is_shared, "{text}: {namespace} in {cluster}");
        }
        for wrong in ["", "sh*", "shop@*", "*@"] {
            assert!(wrong.parse::<Share>().is_err(), "{wrong}");
        }
    }

    fn shares<const N: usize>(texts: [&str; N]) -> [Share; N] {
        texts.map(|it| it.parse().unwrap())
    }

    #[test]
    fn a_clusters_stated_share_replaces_only_those_for_every_cluster() {
        let (stated, paris) = (["logs".to_owned()].into(), "paris".parse().unwrap());
        let shared = SharedNamespaces::of(&shares(["shop", "bank@paris"]), &paris, Some(&stated));
        let found = ["shop", "bank", "logs"].map(|it| shared.contains(&it.parse().unwrap()));
        assert_eq!(found, [false, true, true]);
    }

    #[test]
    fn the_charts_default_is_for_its_own_cluster_unless_the_mesh_had_it_for_all() {
        let (own, paris) = (shares(["shop", "bank"]), "paris".parse().unwrap());
        assert_eq!(
            narrowed(&own, Some(&paris), None),
            shares(["shop@paris", "bank@paris"])
        );
        assert_eq!(
            narrowed(&own, Some(&paris), Some(&["shop".to_owned()])),
            shares(["shop", "bank@paris"])
        );
        assert_eq!(narrowed(&own, None, None), own);
    }
}
