//! The manifests that one order can become, and the choice among them.
//!
//! Any change of a pod template replaces its pods. So an instance keeps the template that it runs, through an upgrade of
//! Weft and through a change of its namespace's labels. Only a pod that the namespace refuses gets another.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    assignment::Run,
    name::{InstanceId, ServiceName},
};

use super::image_user::refused_user;
use crate::{
    manifest::{Attach, Manifest, Profile},
    pod_plan::{self, Order, Pod},
};

/// The manifests of one profile.
struct Variant {
    plain: Manifest,
    pinned: Option<Manifest>,
}

impl Variant {
    fn is_run_by(&self, order: &Order) -> bool {
        let mut manifests = self.pinned.iter().chain([&self.plain]);
        manifests.any(|it| order.version() == Some(&it.version))
    }
}

pub(crate) struct Variants {
    standard: Variant,
    restricted: Variant,
    non_root: Variant,
    named_user: Variant,
}

impl Variants {
    pub(crate) fn of(service: &ServiceName, run: &Run, attach: &Attach) -> Result<Self, String> {
        let variant = |profile| -> Result<Variant, String> {
            Ok(Variant {
                plain: Manifest::of(service, run, attach, profile)?,
                pinned: Manifest::pinned(service, run, attach, profile)?,
            })
        };
        Ok(Self {
            standard: variant(Profile::Standard)?,
            restricted: variant(Profile::Restricted)?,
            non_root: variant(Profile::NonRoot)?,
            named_user: variant(Profile::NamedUser)?,
        })
    }

    /// The manifest of instance `id` in a namespace that calls for `wanted`. A new instance follows its siblings, unless
    /// the namespace would refuse their pods.
    pub(crate) fn choose(
        &self,
        orders: &BTreeMap<InstanceId, Order>,
        id: &InstanceId,
        wanted: Profile,
    ) -> Manifest {
        let all = [
            &self.standard,
            &self.restricted,
            &self.non_root,
            &self.named_user,
        ];
        let run_by = |order: &Order| all.into_iter().find(|it| it.is_run_by(order));
        let own = orders.get(id).and_then(run_by);
        let variant = own.unwrap_or_else(|| {
            if wanted == Profile::Restricted {
                return &self.restricted;
            }
            let siblings = orders.iter().filter(|(it, _)| it.service == id.service);
            let mut followed = siblings.filter_map(|(_, order)| run_by(order));
            followed.next().unwrap_or(&self.non_root)
        });
        let other = if variant.plain.is_restricted {
            &self.non_root
        } else {
            &self.restricted
        };
        let [mut chosen, other] = [variant, other]
            .map(|it| pod_plan::choose(orders, id, it.plain.clone(), it.pinned.clone()));
        chosen.counterpart = Some(Arc::new(other));
        chosen
    }
}

/// Gives an instance the template for its namespace's present Pod Security, if its own leaves it without a pod that runs.
pub(crate) fn follow_pod_security(
    orders: &mut BTreeMap<InstanceId, Order>,
    pods: &BTreeMap<ServiceName, Vec<Pod>>,
    restricted: &BTreeSet<String>,
) {
    for (id, order) in orders {
        let (Order::Run(manifest), Ok(service)) = (order, id.service.parse::<ServiceName>()) else {
            continue;
        };
        let all = pods.get(&service).into_iter().flatten();
        let mut own = all.filter(|it| it.instance == Some((id.instance, id.epoch)) && !it.leaves);
        let is_stuck = match (
            manifest.is_restricted,
            restricted.contains(service.namespace.as_str()),
        ) {
            (false, true) => own.next().is_none(),
            (true, false) => own.any(|it| refused_user(it).is_some()),
            _ => false,
        };
        if let Some(other) = manifest.counterpart.take_if(|_| is_stuck) {
            let before = std::mem::replace(manifest, Arc::unwrap_or_clone(other));
            manifest.counterpart = Some(Arc::new(before));
        }
    }
}

#[cfg(test)]
mod tests {
    use control_model::goal::runtime::ConfigFile;

    use super::*;
    use crate::manifest::tests::run;

    #[test]
    fn an_instance_that_loses_its_pod_gets_a_template_that_its_namespace_admits() {
        let service: ServiceName = "shop/web/front".parse().unwrap();
        let id = service.slot(0).at(1);
        let variants = Variants::of(&service, &run(), &Attach::Chained).unwrap();
        let manifest = variants.choose(&BTreeMap::new(), &id, Profile::Standard);
        let mut orders = BTreeMap::from([(id.clone(), Order::Run(manifest))]);
        let as_root = "CreateContainerConfigError: image will run as root";
        for (namespace, reason, is_restricted) in [
            ("shop", Some(""), false),
            ("bank", None, false),
            ("shop", None, true),
            ("shop", Some(as_root), true),
            ("bank", Some(""), true),
            ("bank", Some(as_root), false),
        ] {
            let pod = reason.map(|it| Pod {
                instance: Some((0, 1)),
                reason: it.to_owned(),
                ..pod_plan::tests::pod(0)
            });
            let pods = [(service.clone(), Vec::from_iter(pod))].into();
            follow_pod_security(&mut orders, &pods, &[namespace.to_owned()].into());
            assert!(
                matches!(&orders[&id], Order::Run(it) if it.is_restricted == is_restricted),
                "{namespace} {reason:?}"
            );
        }
    }

    #[test]
    fn a_label_replaces_no_running_pod() {
        use Profile::{Restricted, Standard};
        let service: ServiceName = "shop/web/front".parse().unwrap();
        let mut run = run();
        run.runtime.user = Some("1000".to_owned());
        run.runtime.files = vec![ConfigFile {
            path: "/etc/own".to_owned(),
            content: "x".to_owned(),
            mode: 0o600,
        }];
        let of = |profile| Manifest::of(&service, &run, &Attach::Chained, profile).unwrap();
        let variants = Variants::of(&service, &run, &Attach::Chained).unwrap();
        let id = |instance| service.slot(instance).at(1);
        for (running, wanted, chosen) in [
            (None, Standard, Standard),
            (None, Restricted, Restricted),
            (Some((0, Standard)), Restricted, Standard),
            (Some((1, Standard)), Restricted, Restricted),
            (Some((0, Restricted)), Standard, Restricted),
        ] {
            let order = running.map(|(at, profile)| (id(at), Order::Keep(of(profile).version)));
            let manifest = variants.choose(&order.into_iter().collect(), &id(0), wanted);
            assert_eq!(
                manifest.version,
                of(chosen).version,
                "{running:?} in {wanted:?}"
            );
        }
    }
}
