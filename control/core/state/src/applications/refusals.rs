//! The clusters that a service is kept from for a while.

use std::sync::Arc;

use control_model::{
    feature::Feature,
    name::{Name, ServiceName, Slot},
};

use super::{Applications, service::RefusedBy};
use crate::{bindings::Binding, marks::Touch, meta::Meta};

/// Back-off for a cluster in which a service did not become ready.
const BARRED_MS: u64 = 600_000;
/// First back-off for a cluster that refused a service; short, as capacity may return soon. Each further refusal
/// doubles it, at most [`DOUBLED`] times (17 hours).
const REFUSED_MS: u64 = 60_000;
const DOUBLED: u32 = 10;

impl Applications {
    /// The other slots that claims tie to the slot's node.
    #[must_use]
    pub fn partners(&self, slot: &Slot) -> Vec<Slot> {
        let Some(state) = self.applications.get(&slot.service.app()) else {
            return Vec::new();
        };
        let spec = &state.spec;
        let slots = spec
            .sharing(&slot.service.service)
            .into_iter()
            .flat_map(|name| {
                (0..spec.services[name].replicas).map(|it| spec.name.service(name).slot(it))
            });
        slots.filter(|it| it != slot).collect()
    }

    /// Lets hosts create the folders that the slot's service may create, and has every cluster tried again.
    pub(crate) fn allow_new_folders(&mut self, slot: &Slot) {
        if let Some(service) = self.services.get_mut(&slot.service).map(Arc::make_mut) {
            service.creates_folders = true;
            service.refused_by.clear();
        }
        self.marks.touch_service(&slot.service, Touch::Bindings);
    }

    /// Records a refusal, so that other clusters are tried for a while.
    pub(crate) fn refused(
        &mut self,
        meta: &Meta,
        cluster: &Name,
        service: &ServiceName,
        reason: &str,
    ) {
        let (now, level) = (meta.log_time_ms(), meta.level());
        let Some(service) = self.services.get_mut(service).map(Arc::make_mut) else {
            return;
        };
        let known = service.refused_by.get(cluster);
        let times = known.map_or(0, |known| known.times);
        let reason = reason.to_owned();
        let refused = match known {
            _ if level < Feature::Base.level() => RefusedBy {
                reason,
                until_ms: None,
                is_full: false,
                times,
            },
            // Several slots were sent there before the first answer.
            Some(known) if known.counts(now) && !known.is_full => RefusedBy {
                reason,
                ..known.clone()
            },
            _ => RefusedBy {
                reason,
                until_ms: Some(now + (REFUSED_MS << times.min(DOUBLED))),
                times: times.saturating_add(1),
                is_full: false,
            },
        };
        service.refused_by.insert(cluster.clone(), refused);
    }

    /// Ends the back-off of every service that the cluster has refused.
    pub(crate) fn retry_refused(&mut self, meta: &Meta, cluster: &Name) {
        let now = meta.log_time_ms();
        for service in self.services.values_mut().filter(|it| {
            it.refused_by
                .get(cluster)
                .is_some_and(|it| it.until_ms.is_some() && it.counts(now))
        }) {
            if let Some(refused) = Arc::make_mut(service).refused_by.get_mut(cluster) {
                refused.until_ms = Some(now);
            }
        }
        self.marks.reindex();
    }

    /// Gives the permanent refusals of level `before` an expiry, if the new level retries clusters.
    pub(crate) fn end_refusals(&mut self, meta: &Meta, before: u32) {
        if before >= Feature::Base.level() || !meta.supports(Feature::Base) {
            return;
        }
        let end = meta.log_time_ms() + REFUSED_MS;
        let services = self.services.values_mut().map(Arc::make_mut);
        for refused in services.flat_map(|service| service.refused_by.values_mut()) {
            if refused.until_ms.is_none() {
                refused.until_ms = Some(end);
                refused.times = 1;
            }
        }
    }

    /// Keeps the service out of the cluster in which an instance did not become ready, for [`BARRED_MS`].
    pub(crate) fn bar(&mut self, meta: &Meta, name: &ServiceName, failed: &Binding) {
        let (cluster, is_full) = (failed.cluster.clone(), failed.node_wait.is_some());
        let reason = match &failed.reason {
            why if is_full => why.to_string(),
            why if meta.supports(Feature::Containers) && failed.lacks_image() => {
                format!("it did not become ready there: {why}")
            }
            _ => "it did not become ready there".to_owned(),
        };
        let (now, level) = (meta.log_time_ms(), meta.level());
        let Some(service) = self.services.get_mut(name).map(Arc::make_mut) else {
            return;
        };
        let known = service.refused_by.get(&cluster);
        let stands = |known: &RefusedBy| {
            level < Feature::Base.level() || known.counts(now) && !known.is_full
        };
        if known.is_some_and(stands) {
            return;
        }
        let refused = RefusedBy {
            reason,
            until_ms: Some(now + BARRED_MS),
            times: known.map_or(0, |known| known.times),
            is_full,
        };
        service.refused_by.insert(cluster, refused);
    }

    /// Has the cluster tried again at once.
    pub(crate) fn forgive_refusal(&mut self, name: &ServiceName, cluster: &Name) {
        let service = self.services.get_mut(name);
        if let Some(service) = service.filter(|it| it.refused_by.contains_key(cluster)) {
            Arc::make_mut(service).refused_by.remove(cluster);
        }
    }
}
