//! The orders and statuses that the driver shares with its worker.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use control_model::{
    assignment::Run,
    copy_order::Retirement,
    mover::is_reserved,
    name::{InstanceId, ServiceName},
    volume::VolumeId,
};
use tokio::sync::{Notify, watch};
use weft_agent_driver::{State, Status, Statuses, VolumeList};

use super::variants::Variants;
use crate::{
    cluster::namespaces::OpenNamespaces,
    manifest::{Additions, Attach, Manifest, OwnImage, Profile, forwarder, mover},
    pod_plan::Order,
};

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) attach: Attach,
    pub(crate) additions: Additions,
    pub(crate) orders: Mutex<BTreeMap<InstanceId, Order>>,
    pub(crate) ordered: Notify,
    pub(crate) open: watch::Sender<OpenNamespaces>,
    /// The namespaces that enforce the Pod Security Standard `restricted`.
    pub(crate) restricted: watch::Sender<BTreeSet<String>>,
    pub(crate) statuses: watch::Sender<Statuses>,
    pub(crate) volumes: watch::Sender<VolumeList>,
    /// The volumes that the leads want deleted.
    pub(crate) unwanted_volumes: watch::Sender<BTreeSet<VolumeId>>,
    pub(crate) retirements: watch::Sender<Vec<Retirement>>,
    /// The namespaces whose services may have a `podTemplate`.
    pub(crate) pod_template_namespaces: BTreeSet<String>,
}

/// True once nothing of an instance is left.
pub(crate) fn is_over(state: State) -> bool {
    matches!(state, State::Gone | State::Refused)
}

impl Shared {
    /// The objects for an order, or the reason why it cannot run here. A check is made of those of its successor.
    pub(crate) fn manifest(&self, id: &InstanceId, run: &Run) -> Result<Manifest, String> {
        let service = id
            .service
            .parse::<ServiceName>()
            .map_err(|it| it.to_string())?;
        let namespace = service.namespace.as_str();
        self.admit(id, namespace)?;
        if run.runtime.pod_template.is_some() {
            self.admit_pod_template(id, namespace)?;
        }
        let wanted = self.profile(namespace);
        let adapted = match (run.successor(), &run.mover) {
            (Some(successor), _) => {
                let mut successor = successor.clone();
                successor.secrets.clone_from(&run.secrets);
                // The order behind the check of a move is that of a job.
                if is_reserved(&service) {
                    successor.runtime.restart = Default::default();
                }
                Some(successor)
            }
            (None, Some(it)) => Some(mover::adapt(run, it, wanted)?),
            (None, None) => None,
        };
        let targets = adapted.as_ref().unwrap_or(run).targets();
        let adapted = match targets {
            Some(_) => Some(forwarder::adapt(
                adapted.as_ref().unwrap_or(run),
                &service,
                &OwnImage::of_agent()?,
            )?),
            None => adapted,
        };
        let variants = Variants::of(&service, adapted.as_ref().unwrap_or(run), &self.attach)?;
        let mut manifest = variants.choose(&self.orders(), id, wanted);
        manifest.set_targets(targets.as_ref());
        if !run.is_check() {
            return Ok(manifest);
        }
        let node = run.volume_node.as_ref().or(run.preferred_node.as_ref());
        let mut check = manifest.clone().into_check(&service, id, node);
        check.successor = run.successor().map(|_| Arc::new(manifest));
        Ok(check)
    }

    /// Refuses a new instance in a closed namespace, where RBAC does not. Those that run there go on.
    fn admit(&self, id: &InstanceId, namespace: &str) -> Result<(), String> {
        let is_running = self.orders().get(id).is_some_and(|it| *it != Order::Stop);
        let open = self.open.borrow();
        if is_running || !open.is_cluster_wide() {
            return Ok(());
        }
        open.check(namespace)
    }

    /// Refuses a new instance with a `podTemplate` where no admin has allowed it. Those that run go on.
    fn admit_pod_template(&self, id: &InstanceId, namespace: &str) -> Result<(), String> {
        let is_running = self.orders().get(id).is_some_and(|it| *it != Order::Stop);
        if is_running || self.pod_template_namespaces.contains(namespace) {
            return Ok(());
        }
        Err(format!(
            "podTemplate: it is not allowed in namespace {namespace}: an admin adds that to the chart's value podTemplateNamespaces"
        ))
    }

    /// The profile of new pods in a namespace.
    fn profile(&self, namespace: &str) -> Profile {
        match self.restricted.borrow().contains(namespace) {
            true => Profile::Restricted,
            false => Profile::Standard,
        }
    }

    pub(crate) fn orders(&self) -> MutexGuard<'_, BTreeMap<InstanceId, Order>> {
        self.orders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn publish(&self, id: &InstanceId, status: Status) {
        self.statuses.send_if_modified(|statuses| {
            statuses.insert(id.clone(), status.clone()).as_ref() != Some(&status)
        });
    }

    /// Sets an instance's state if the current one satisfies `before`. An unknown instance counts as ended.
    pub(crate) fn publish_if(&self, id: &InstanceId, state: State, before: impl Fn(State) -> bool) {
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
                _ => Status::new("", state, ""),
            };
            statuses.insert(id.clone(), next);
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_template_is_admitted_only_in_the_listed_namespaces() {
        let shared = Shared {
            attach: Attach::Chained,
            additions: Additions::default(),
            orders: Mutex::default(),
            ordered: Notify::new(),
            open: watch::Sender::default(),
            restricted: watch::Sender::default(),
            statuses: watch::Sender::default(),
            volumes: watch::Sender::default(),
            unwanted_volumes: watch::Sender::default(),
            retirements: watch::Sender::default(),
            pod_template_namespaces: ["shop".to_owned()].into(),
        };
        let is_admitted = |namespace| {
            let id = InstanceId {
                service: format!("{namespace}/one/web"),
                instance: 0,
                epoch: 1,
            };
            shared.admit_pod_template(&id, namespace).is_ok()
        };
        assert_eq!(["shop", "bank"].map(is_admitted), [true, false]);
    }
}
