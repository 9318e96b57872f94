//! A lead's share of the clusters' usage: the reports that wait, and the findings.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use control_model::{
    name::{AppName, Name, ServiceName},
    paths::ClusterPairs,
    placement::Measurements,
    usage::{INTERVAL, Usage},
};
use control_planner::{
    autoscale::Status,
    ledger::Account,
    measured::{Calls, InstanceReadings, Loads, NetworkLoad},
};
use serde::{Deserialize, Serialize};
use tokio::{sync::Notify, time::Instant};

use crate::records::{Have, Missing, Records};

/// A cluster's usage is missing once it is this old.
pub(crate) const STALE: Duration = INTERVAL.saturating_mul(3);

/// The leader's view of the last few seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Live {
    pub loads: Loads,
    pub autoscalers: BTreeMap<ServiceName, Status>,
    pub network: NetworkLoad,
    pub calls: Calls,
    pub instances: InstanceReadings,
    pub unwell: Option<Unwell>,
}

/// The applications that were not well when the leader last judged the mesh. Those of offline sites do not count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unwell {
    /// The last log entry before that.
    pub(crate) index: u64,
    pub(crate) applications: BTreeSet<AppName>,
}

impl Live {
    /// The part about an application's services, and the links of these and of their callers.
    pub(crate) fn of(&self, app: &AppName) -> Self {
        self.about(|it| it.is_of(app))
    }

    /// The part that findings are made from: lost and dropped packets, and the services that may be unwell.
    pub(crate) fn notable(&self) -> Self {
        let is_notable = |name: &ServiceName| {
            (self.unwell.as_ref()).is_none_or(|it| it.applications.contains(&name.app()))
        };
        let mut notable = self.about(is_notable);
        notable.network.loss.clone_from(&self.network.loss);
        notable.network.drops.clone_from(&self.network.drops);
        notable.unwell.clone_from(&self.unwell);
        notable
    }

    fn about(&self, is_meant: impl Fn(&ServiceName) -> bool) -> Self {
        fn only<T: Clone>(
            all: &BTreeMap<ServiceName, T>,
            keep: impl Fn(&ServiceName, &T) -> bool,
        ) -> BTreeMap<ServiceName, T> {
            let kept = all.iter().filter(|(service, it)| keep(service, it));
            kept.map(|(service, it)| (service.clone(), it.clone()))
                .collect()
        }
        Self {
            unwell: None,
            loads: Loads {
                services: only(&self.loads.services, |it, _| is_meant(it)),
                links: only(&self.loads.links, |from, links| {
                    is_meant(from) || links.keys().any(&is_meant)
                }),
                callers: only(&self.loads.callers, |from, it| {
                    is_meant(from) || it.called.iter().any(&is_meant)
                }),
            },
            instances: only(&self.instances, |it, _| is_meant(it)),
            autoscalers: only(&self.autoscalers, |it, _| is_meant(it)),
            network: NetworkLoad {
                refused: only(&self.network.refused, |it, _| is_meant(it)),
                ..NetworkLoad::default()
            },
            calls: Calls {
                forbidden: BTreeMap::new(),
                services: only(&self.calls.services, |it, _| is_meant(it)),
                links: only(&self.calls.links, |from, links| {
                    is_meant(from) || links.keys().any(&is_meant)
                }),
            },
        }
    }
}

pub(crate) type Batch = Vec<(Name, Arc<Usage>)>;

/// The newest report of each cluster.
#[derive(Debug, Default)]
pub(crate) struct Inbox(pub(crate) BTreeMap<Name, (Arc<Usage>, Instant)>);

impl Inbox {
    /// The reports that are not stale; the others are dropped.
    pub(crate) fn current(&mut self, slowdown: u32) -> Batch {
        self.0.retain(|_, (_, at)| at.elapsed() < STALE * slowdown);
        let reports = self.0.iter();
        reports
            .map(|(cluster, (usage, _))| (cluster.clone(), usage.clone()))
            .collect()
    }
}

#[derive(Debug, Default)]
pub(crate) struct UsageState {
    pub(crate) inbox: Mutex<Inbox>,
    pub(crate) arrived: Notify,
    pub(crate) records: Mutex<Records>,
    /// `None` unless this lead leads and has collected the records of earlier leaders.
    pub(crate) planning: Mutex<Option<Arc<Measurements>>>,
    pub(crate) live: Mutex<Arc<Live>>,
    /// The amounts that this process has booked as the leader.
    pub(crate) booked: Mutex<BTreeMap<AppName, Account>>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl UsageState {
    pub(crate) fn booked(&self) -> BTreeMap<AppName, Account> {
        lock(&self.booked).clone()
    }

    /// This lead's own view, which is empty unless it leads.
    pub(crate) fn live(&self, app: Option<&AppName>) -> Arc<Live> {
        let live = lock(&self.live).clone();
        match app {
            Some(app) => Arc::new(live.of(app)),
            None => live,
        }
    }

    pub(crate) fn traffic(&self, clusters: &BTreeSet<Name>) -> ClusterPairs<u64> {
        let (live, mut among) = (self.live(None), ClusterPairs::default());
        for (a, b, bytes_s) in live.network.bytes_s.iter() {
            if clusters.contains(a) && clusters.contains(b) {
                among.set(a, b, Some(*bytes_s));
            }
        }
        among
    }
}

impl UsageState {
    pub(crate) fn missing(&self, have: &Have) -> Missing {
        lock(&self.records).missing(have)
    }
}
