//! The rules for publishing: one holder per port and cluster, and the namespaces that an admin allows.

use std::collections::{BTreeMap, BTreeSet};

use control_model::{
    goal::{self, Application, publish::PublishedPort},
    name::{Name, ServiceName},
};
use serde::{Deserialize, Serialize};

use super::Access;
use crate::{
    applications::Applications,
    marks::{ObjectKey, Touch},
    outcome::{Applied, Outcome, Refusal},
};

/// The limit on namespaces that may publish.
const MAX_PUBLISHERS: usize = 10_000;

/// The namespaces that may publish ports; at first only `default`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publishers(pub BTreeSet<Name>);

impl Default for Publishers {
    fn default() -> Self {
        Self(["default".parse().expect("the constant is a label")].into())
    }
}

impl Publishers {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A published port with its service.
#[derive(Clone, Copy)]
struct Claim<'a> {
    service: &'a Name,
    goal: &'a goal::Service,
    port: &'a PublishedPort,
}

impl<'a> Claim<'a> {
    fn all(spec: &'a Application) -> impl Iterator<Item = Self> {
        spec.services.iter().flat_map(|(service, goal)| {
            let ports = goal.published.iter();
            ports.map(move |port| Self {
                service,
                goal,
                port,
            })
        })
    }

    fn collides(&self, other: &Claim<'_>) -> bool {
        let (own, theirs) = (self.port.scope(self.goal), other.port.scope(other.goal));
        self.port.key() == other.port.key()
            && (own.is_empty() || theirs.is_empty() || !own.is_disjoint(theirs))
    }

    fn path(&self) -> String {
        let mut ports = self.goal.ports.iter();
        let name = ports.find(|it| self.port.leads_to(it));
        let name = name.map_or("", |it| it.name.as_str());
        format!("spec.services.{}.ports.{name}.publish", self.service)
    }

    fn taken_by(&self, holder: &ServiceName) -> Refusal {
        Refusal::PortTaken {
            path: self.path(),
            port: self.port.label(),
            holder: Some(holder.to_string()),
        }
    }
}

impl Access {
    #[must_use]
    pub fn may_publish(&self, namespace: &Name) -> bool {
        self.publishers.0.contains(namespace)
    }

    /// Refuses a port that is taken, and a new one of a namespace that may not publish.
    pub(crate) fn check_published(
        &self,
        applications: &Applications,
        spec: &Application,
    ) -> Result<(), Refusal> {
        let mut claims: BTreeMap<_, Vec<Claim<'_>>> = BTreeMap::new();
        for claim in Claim::all(spec) {
            // The ports that a denial closed must not stand in the way of scaling or an update.
            let known = applications.goal(&spec.name.service(claim.service));
            let is_known = known.is_some_and(|it| it.published.contains(claim.port));
            if !is_known && !self.may_publish(&spec.name.namespace) {
                return Err(Refusal::MayNotPublish {
                    path: claim.path(),
                    namespace: spec.name.namespace.clone(),
                });
            }
            let same = claims.entry(claim.port.key()).or_default();
            if let Some(first) = same.iter().find(|it| it.collides(&claim)) {
                return Err(claim.taken_by(&spec.name.service(first.service)));
            }
            same.push(claim);
        }
        if claims.is_empty() || !self.may_publish(&spec.name.namespace) {
            return Ok(());
        }
        let others = applications.values().map(|it| &it.spec);
        for other in others.filter(|it| it.name != spec.name) {
            if !self.may_publish(&other.name.namespace) {
                continue;
            }
            for held in Claim::all(other) {
                let mut same = claims.get(&held.port.key()).into_iter().flatten();
                if let Some(claim) = same.find(|it| it.collides(&held)) {
                    let refusal = claim.taken_by(&other.name.service(held.service));
                    return Err(match self.restricted.get(&spec.name.namespace) {
                        Some(namespace) => without_foreign_holder(refusal, namespace),
                        None => refusal,
                    });
                }
            }
        }
        Ok(())
    }

    /// Lets a namespace publish. The ports of its goals open, so they must be free.
    pub(crate) fn add_publisher(
        &mut self,
        applications: &Applications,
        namespace: &Name,
    ) -> Outcome {
        if self.may_publish(namespace) {
            return Ok(Applied::Unchanged);
        }
        if self.publishers.0.len() >= MAX_PUBLISHERS {
            return Err(Refusal::Exhausted {
                what: "namespaces that may publish".to_owned(),
                size: MAX_PUBLISHERS as u64,
            });
        }
        self.publishers.0.insert(namespace.clone());
        let taken = applications.specs_of(namespace).find_map(|spec| {
            let refusal = self.check_published(applications, spec).err()?;
            Some(Refusal::Invalid {
                path: spec.name.to_string(),
                problem: refusal.to_string(),
            })
        });
        if let Some(refusal) = taken {
            self.publishers.0.remove(namespace);
            return Err(refusal);
        }
        self.touch_publishers(applications, namespace);
        Ok(Applied::Changed)
    }

    /// Closes a namespace's ports, and frees them for others.
    pub(crate) fn remove_publisher(
        &mut self,
        applications: &Applications,
        namespace: &Name,
    ) -> Outcome {
        if !self.publishers.0.remove(namespace) {
            return Ok(Applied::Unchanged);
        }
        self.touch_publishers(applications, namespace);
        Ok(Applied::Changed)
    }

    fn touch_publishers(&mut self, applications: &Applications, namespace: &Name) {
        for service in applications.publishing_services(namespace) {
            self.marks.touch_service(&service, Touch::Bindings);
            self.marks.mark(ObjectKey::Service(service));
        }
    }
}

/// Hides a port's holder in another namespace. A cluster's users may read only what is shared with that cluster.
pub(crate) fn without_foreign_holder(mut refusal: Refusal, namespace: &Name) -> Refusal {
    if let Refusal::PortTaken { holder, .. } = &mut refusal {
        holder.take_if(|it| it.split('/').next() != Some(namespace.as_str()));
    }
    refusal
}
