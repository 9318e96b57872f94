//! Changes of a service's replicas. The recent ones are kept for `weft history`; no decision reads those.

use std::{borrow::Cow, fmt, sync::Arc};

use control_model::{
    feature::Feature,
    goal::{Application, PolicyName},
    name::ServiceName,
};
use ebpf_common::addr::Policy;
use serde::{Deserialize, Serialize};

use super::{Applications, service::AppState};
use crate::{
    marks::{ObjectKey, Touch},
    meta::Meta,
};

/// Changes kept per service.
pub const SCALINGS_KEPT: usize = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scaling {
    /// Log time.
    pub at_ms: u64,
    pub from: u32,
    pub to: u32,
    pub reason: ScaleReason,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScaleReason {
    pub cause: ScaleCause,
    /// The autoscaler's measurement, in percent of its target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load_percent: Option<u32>,
}

impl ScaleReason {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl From<ScaleCause> for ScaleReason {
    fn from(cause: ScaleCause) -> Self {
        Self {
            cause,
            load_percent: None,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScaleCause {
    Goal,
    User,
    /// Its command names no target.
    #[default]
    Autoscaler,
    Cpu,
    Calls,
    ResponseTime,
    NoGain,
    Forecast,
}

impl fmt::Display for ScaleCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Goal => "its goal changed",
            Self::User => "a user scaled it",
            Self::Autoscaler => "autoscaled",
            Self::Cpu => "autoscaled by CPU use",
            Self::Calls => "autoscaled by calls",
            Self::ResponseTime => "autoscaled by response time",
            Self::NoGain => "more replicas did not shorten the response time",
            Self::Forecast => "autoscaled by the daily pattern",
        })
    }
}

impl Applications {
    /// `written` with the present replicas of its autoscaled services, within its bounds. It is borrowed if none differs.
    pub(crate) fn scaled<'a>(&self, written: &'a Application) -> Cow<'a, Application> {
        let mut spec = Cow::Borrowed(written);
        let known = self.applications.get(&written.name);
        for (name, goal) in &written.services {
            let Some(autoscale) = goal.autoscale.filter(|_| goal.replicas > 0) else {
                continue;
            };
            let present = known.and_then(|it| it.spec.services.get(name));
            let Some(present) = present.filter(|it| it.replicas > 0) else {
                continue;
            };
            let replicas = present.replicas.max(autoscale.min).min(autoscale.max);
            if replicas != goal.replicas
                && let Some(service) = spec.to_mut().services.get_mut(name)
            {
                service.replicas = replicas;
            }
        }
        spec
    }

    /// Records the services whose replicas `spec` is about to change.
    pub(crate) fn note_scaling(&mut self, meta: &Meta, spec: &Application, reason: ScaleReason) {
        let Some(known) = self.applications.get(&spec.name).cloned() else {
            return;
        };
        for (name, goal) in &spec.services {
            let from = known.spec.services.get(name).map(|it| it.replicas);
            let Some(from) = from.filter(|from| *from != goal.replicas) else {
                continue;
            };
            let name = spec.name.service(name);
            let scaling = Scaling {
                at_ms: meta.log_time_ms(),
                from,
                to: goal.replicas,
                reason,
            };
            self.record_scaling(meta, &name, scaling);
            if meta.supports(Feature::FallbackReplicas)
                && goal.replicas > from
                && let Some(update) = self.updates.get_mut(&name)
            {
                update.scaled_from = Some(update.scaled_from.map_or(from, |it| it.min(from)));
            }
        }
    }

    /// Puts a specification in force that differs from `known` only by the replicas of `name`.
    pub(crate) fn put_scaled(&mut self, name: &ServiceName, spec: Application, known: &AppState) {
        let (app, goal) = (name.app(), spec.services.get(&name.service));
        if goal.is_some_and(|it| it.policies.contains(&PolicyName(Policy::Instance))) {
            // Its callers get other addresses.
            self.marks.touch_application(&app);
        }
        let unscaled = known.unscaled.clone();
        let unscaled = unscaled.unwrap_or_else(|| Arc::new(known.spec.clone()));
        let state = AppState {
            unscaled: (*unscaled != spec).then_some(unscaled),
            spec,
            generation: known.generation,
            changed_ms: known.changed_ms,
            failed: known.failed.clone(),
        };
        self.applications.insert(app.clone(), Arc::new(state));
        self.marks.touch_service(name, Touch::Bindings);
        self.marks.mark(ObjectKey::Application(app));
    }

    fn record_scaling(&mut self, meta: &Meta, name: &ServiceName, scaling: Scaling) {
        if meta.supports(Feature::ScaleHistory)
            && let Some(service) = self.services.get_mut(name)
        {
            let scalings = Arc::make_mut(service).scalings.get_or_insert_default();
            let scalings = Arc::make_mut(scalings);
            if scalings.len() >= SCALINGS_KEPT {
                scalings.pop_front();
            }
            scalings.push_back(scaling);
        }
    }

    /// A service's recent changes of replicas, oldest first.
    pub fn scalings_of<'a>(
        &'a self,
        name: &ServiceName,
    ) -> impl Iterator<Item = &'a Scaling> + use<'a> {
        let scalings = self
            .services
            .get(name)
            .and_then(|it| it.scalings.as_deref());
        scalings.into_iter().flatten()
    }
}
