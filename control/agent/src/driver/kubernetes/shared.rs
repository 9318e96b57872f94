//! The orders and statuses that the driver shares with its worker.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use control_core::{report::InstanceId, volume::VolumeId};
use tokio::sync::{Notify, watch};

use super::{
    fleet::Order,
    manifest::{Attach, Profile},
    namespaces::OpenNamespaces,
};
use crate::driver::{Families, State, Status, Statuses, VolumeList};

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) attach: Attach,
    pub(super) orders: Mutex<BTreeMap<InstanceId, Order>>,
    pub(super) ordered: Notify,
    pub(super) open: watch::Sender<OpenNamespaces>,
    /// The namespaces that enforce the Pod Security Standard `restricted`.
    pub(super) restricted: watch::Sender<BTreeSet<String>>,
    pub(super) statuses: watch::Sender<Statuses>,
    pub(super) volumes: watch::Sender<VolumeList>,
    /// The volumes that the leads want deleted.
    pub(super) unwanted_volumes: watch::Sender<BTreeSet<VolumeId>>,
    /// The namespaces whose services may have a `podTemplate`.
    pub(super) pod_template_namespaces: BTreeSet<String>,
}

/// True once nothing of an instance is left.
pub(super) fn is_over(state: State) -> bool {
    matches!(state, State::Gone | State::Refused)
}

pub(super) fn status(state: State, reason: String) -> Status {
    Status {
        node: String::new(),
        state,
        life: 0,
        reason,
        families: Families::BOTH,
        image: Default::default(),
    }
}

impl Shared {
    /// Refuses a new instance in a closed namespace, where RBAC does not. Those that run there go on.
    pub(super) fn admit(&self, id: &InstanceId, namespace: &str) -> Result<(), String> {
        let is_running = self.orders().get(id).is_some_and(|it| *it != Order::Stop);
        let open = self.open.borrow();
        if is_running || !open.is_cluster_wide() {
            return Ok(());
        }
        open.check(namespace)
    }

    /// Refuses a new instance with a `podTemplate` where no admin has allowed it. Those that run go on.
    pub(super) fn admit_pod_template(
        &self,
        id: &InstanceId,
        namespace: &str,
    ) -> Result<(), String> {
        let is_running = self.orders().get(id).is_some_and(|it| *it != Order::Stop);
        if is_running || self.pod_template_namespaces.contains(namespace) {
            return Ok(());
        }
        Err(format!(
            "podTemplate: it is not allowed in namespace {namespace}: an admin adds that to the chart's value podTemplateNamespaces"
        ))
    }

    /// The profile of new pods in a namespace.
    pub(super) fn profile(&self, namespace: &str) -> Profile {
        match self.restricted.borrow().contains(namespace) {
            true => Profile::Restricted,
            false => Profile::Standard,
        }
    }

    pub(super) fn orders(&self) -> MutexGuard<'_, BTreeMap<InstanceId, Order>> {
        self.orders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn publish(&self, id: &InstanceId, status: Status) {
        self.statuses.send_if_modified(|statuses| {
            statuses.insert(id.clone(), status.clone()).as_ref() != Some(&status)
        });
    }

    /// Sets an instance's state if the current one satisfies `before`. An unknown instance counts as ended.
    pub(super) fn publish_if(&self, id: &InstanceId, state: State, before: impl Fn(State) -> bool) {
        self.statuses.send_if_modified(|statuses| {
            let have = statuses.get(id);
            if !before(have.map_or(State::Gone, |it| it.state)) {
                return false;
            }
            let next = match have {
                Some(have) if !is_over(have.state) => Status {
                    state,
                    ..have.clone()
                },
                _ => status(state, String::new()),
            };
            statuses.insert(id.clone(), next);
            true
        });
    }
}
