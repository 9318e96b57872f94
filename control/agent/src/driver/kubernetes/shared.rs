//! The orders and statuses that the driver shares with its worker.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use control_core::report::InstanceId;
use tokio::sync::{Notify, watch};

use super::{
    fleet::Order,
    manifest::{Attach, Profile},
};
use crate::driver::{Families, State, Status, Statuses};

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) attach: Attach,
    pub(super) orders: Mutex<BTreeMap<InstanceId, Order>>,
    pub(super) ordered: Notify,
    /// The namespaces that enforce the Pod Security Standard `restricted`.
    pub(super) restricted: watch::Sender<BTreeSet<String>>,
    pub(super) statuses: watch::Sender<Statuses>,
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
