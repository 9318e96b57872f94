//! Wakes the tasks that serve a cluster when the replica changes for that cluster. An entry then costs nothing for the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use control_model::name::Name;
use control_state::base::KnowledgeBase;
use tokio::{sync::watch, time::sleep};
use weft_identity::{Identity, Role};

use crate::{lead::Lead, usage_state::lock};

/// Changes within this time wake a task once.
const COALESCE: Duration = Duration::from_millis(20);

impl Lead {
    /// Signals the changes of a cluster's state, tables, assignments, records and revocations, and those of the leads' mode.
    pub fn changes_for(&self, cluster: &Name) -> watch::Receiver<()> {
        let mut all = lock(&self.wakeups);
        all.entry(cluster.clone()).or_default().subscribe()
    }
}

/// The state at the last wake-up.
struct Seen {
    index: u64,
    /// The incarnation, the feature level, and the stages of a recovery.
    mode: (u64, u32, u64, bool, bool),
    holders: Arc<BTreeMap<String, u64>>,
    certificates: Arc<BTreeMap<String, String>>,
}

impl Seen {
    fn of(base: &KnowledgeBase) -> Self {
        let (meta, recovery, security) = (base.meta(), base.recovery(), base.access().security());
        Self {
            index: meta.index(),
            mode: (
                meta.incarnation(),
                meta.level(),
                meta.adopt_until_ms(),
                recovery.is_relearning(),
                recovery.awaits_restore(),
            ),
            holders: security.holders.clone(),
            certificates: security.certificates.clone(),
        }
    }

    /// The clusters whose revocations differ in `next`; `None` stands for all.
    fn revoked_in(&self, next: &Self) -> Option<BTreeSet<Name>> {
        let holders = differing(&self.holders, &next.holders).map(|it| it.0);
        let certificates = differing(&self.certificates, &next.certificates).map(|it| it.1);
        let mut clusters = BTreeSet::new();
        for holder in holders.chain(certificates) {
            match holder.parse::<Identity>().ok()?.role {
                Role::Agent { cluster } | Role::Node { cluster, .. } => {
                    clusters.extend(cluster.parse::<Name>());
                }
                _ => return None,
            }
        }
        Some(clusters)
    }
}

/// The entries that only one of the maps has.
fn differing<'a, V: PartialEq>(
    a: &'a Arc<BTreeMap<String, V>>,
    b: &'a Arc<BTreeMap<String, V>>,
) -> impl Iterator<Item = (&'a String, &'a V)> {
    let orders = [(a, b), (b, a)].into_iter().filter(|_| !Arc::ptr_eq(a, b));
    orders.flat_map(|(a, b)| a.iter().filter(|it| b.get(it.0) != Some(it.1)))
}

pub(crate) async fn run(lead: Arc<Lead>) {
    let (mut applied, mut seen) = (lead.replica.watch(), lead.replica.read(Seen::of));
    while applied.changed().await.is_ok() {
        sleep(COALESCE).await;
        applied.mark_unchanged();
        let (next, changed) = lead.replica.read(|base| {
            // The few agents of a mesh without anchors get a new resume point with every entry.
            let changed = base.clusters_changed_since(seen.index);
            let changed = changed.filter(|_| base.clusters().anchors().is_some());
            (
                Seen::of(base),
                changed.map(|it| BTreeSet::from_iter(it.cloned())),
            )
        });
        let changed = changed.filter(|_| next.mode == seen.mode);
        let changed = changed.and_then(|it| Some((it, seen.revoked_in(&next)?)));
        let mut all = lock(&lead.wakeups);
        match changed {
            Some((changed, revoked)) => {
                let some = changed.union(&revoked).filter_map(|it| all.get(it));
                some.for_each(|it| it.send_replace(()));
            }
            None => all.retain(|_, it| it.send(()).is_ok()),
        }
        seen = next;
    }
}
