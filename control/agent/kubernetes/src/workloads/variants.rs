//! The manifests that one order can become, and the choice among them.
//!
//! Any change of a pod template replaces its pods. So an instance keeps the template that it runs, through an upgrade of
//! Weft and through a change of its namespace's labels.

use std::collections::BTreeMap;

use control_model::{
    assignment::Run,
    name::{InstanceId, ServiceName},
};

use crate::{
    fleet::{self, Order},
    manifest::{Attach, Manifest, Profile},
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
    legacy: Variant,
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
            legacy: variant(Profile::Legacy)?,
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
            &self.legacy,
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
        fleet::choose(orders, id, variant.plain.clone(), variant.pinned.clone())
    }
}

#[cfg(test)]
mod tests {
    use control_model::goal::runtime::ConfigFile;

    use super::*;
    use crate::manifest::tests::run;

    #[test]
    fn a_pod_of_the_last_release_keeps_its_shorter_sleep() {
        let service: ServiceName = "shop/web/front".parse().unwrap();
        let old = Manifest::of(&service, &run(), &Attach::Chained, Profile::Legacy).unwrap();
        let variants = Variants::of(&service, &run(), &Attach::Chained).unwrap();
        let id = service.slot(0).at(1);
        for (order, seconds) in [(Some(Order::Keep(old.version)), 3), (None, 5)] {
            let orders = order.map(|it| (id.clone(), it)).into_iter().collect();
            let manifest = variants.choose(&orders, &id, Profile::Standard);
            let deployment = manifest.deployment(&service, 1);
            let lifecycle = &deployment["spec"]["template"]["spec"]["containers"][0]["lifecycle"];
            assert_eq!(lifecycle["preStop"]["sleep"]["seconds"], seconds);
        }
    }

    #[test]
    fn neither_an_upgrade_nor_a_label_replaces_a_running_pod() {
        use Profile::{Legacy, Restricted, Standard};
        let service: ServiceName = "shop/web/front".parse().unwrap();
        let mut run = run();
        run.runtime.user = Some("1000".to_owned());
        run.runtime.files = vec![ConfigFile {
            path: "/etc/own".to_owned(),
            content: "x".to_owned(),
            mode: 0o600,
        }];
        let of = |profile| Manifest::of(&service, &run, &Attach::Chained, profile).unwrap();
        assert_ne!(of(Legacy), of(Standard));
        let variants = Variants::of(&service, &run, &Attach::Chained).unwrap();
        let id = |instance| service.slot(instance).at(1);
        for (running, wanted, chosen) in [
            (None, Standard, Standard),
            (None, Restricted, Restricted),
            (Some((0, Legacy)), Standard, Legacy),
            (Some((1, Legacy)), Standard, Legacy),
            (Some((0, Standard)), Restricted, Standard),
            (Some((1, Standard)), Restricted, Restricted),
            (Some((0, Restricted)), Standard, Restricted),
        ] {
            let order = running.map(|(at, profile)| (id(at), Order::Keep(of(profile).version)));
            let manifest = variants.choose(&order.into_iter().collect(), &id(0), wanted);
            assert_eq!(manifest, of(chosen), "{running:?} in {wanted:?}");
        }
    }
}
