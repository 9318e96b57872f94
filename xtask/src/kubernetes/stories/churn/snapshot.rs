//! The clusters' objects at one moment, and the addresses that callers have for each workload.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use serde_json::Value;

use super::{
    callers::Calls,
    model::{Field, Kind, Model, Site},
};
use crate::{
    demo::mesh::text,
    kubernetes::{stories::standby::name, testbed::Testbed},
};

/// Every address that a VIP's name has had in a cluster; the current one is last.
pub(super) type Addresses = BTreeMap<(Kind, Site), Vec<String>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Via {
    /// The twin.
    ClusterIp,
    Vip,
    /// The address of a caller that looked the name up once, before it changed.
    EarlierVip,
    Name,
}

/// A way from a cluster's callers to a workload.
#[derive(Clone, Debug)]
pub(super) struct Route {
    pub(super) kind: Kind,
    pub(super) from: Site,
    pub(super) via: Via,
    pub(super) host: String,
    pub(super) port: u16,
}

impl Route {
    pub(super) fn authority(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }
}

pub(super) struct Snapshot {
    objects: [Vec<Value>; 2],
    pub(super) routes: Vec<Route>,
    pub(super) calls: Calls,
}

impl Snapshot {
    /// Makes no calls yet.
    pub(super) fn read(bed: &Testbed, model: &Model, addresses: &mut Addresses) -> Result<Self> {
        let [berlin, paris] = bed
            .clusters()
            .map(|it| it.list("pods,deployments,services,endpointslices"));
        let mut snapshot = Self {
            objects: [berlin?, paris?],
            routes: Vec::new(),
            calls: Calls::default(),
        };
        for kind in [Kind::Annotated, Kind::Export, Kind::Goal] {
            for from in Site::ALL {
                let known = addresses.entry((kind, from)).or_default();
                snapshot.add_routes(model, kind, from, known)?;
            }
        }
        Ok(snapshot)
    }

    fn add_routes(
        &mut self,
        model: &Model,
        kind: Kind,
        from: Site,
        known: &mut Vec<String>,
    ) -> Result<()> {
        // A goal has its name only in its object's cluster.
        let home = if kind == Kind::Goal {
            model.goal_site
        } else {
            from
        };
        if let Some(vip) = self.vip(home, kind) {
            known.retain(|it| it != vip);
            known.push(vip.to_owned());
        }
        let mut hosts = Vec::new();
        if let Some((current, earlier)) = known.split_last() {
            hosts.push((Via::Vip, current.clone()));
            hosts.extend(earlier.iter().map(|it| (Via::EarlierVip, it.clone())));
        }
        if from == home {
            let service = self.named(from, "Service", kind.service())?;
            hosts.push((
                Via::ClusterIp,
                text(&service["spec"], "clusterIP").to_owned(),
            ));
            hosts.push((Via::Name, kind.vip_name().to_owned()));
        }
        let has_second_port = kind != Kind::Goal && model.fields[&Field::SecondPort] == "TCP";
        for (via, host) in hosts {
            let route = Route {
                kind,
                from,
                via,
                host,
                port: 80,
            };
            if has_second_port && via != Via::Name {
                self.routes.push(Route {
                    port: 81,
                    ..route.clone()
                });
            }
            self.routes.push(route);
        }
        Ok(())
    }

    fn vip(&self, site: Site, kind: Kind) -> Option<&str> {
        let slice = self.all(site, "EndpointSlice").find(|it| {
            it["metadata"]["labels"]["kubernetes.io/service-name"] == kind.vip_name()
                && it["addressType"] == "IPv4"
        })?;
        slice["endpoints"][0]["addresses"][0].as_str()
    }

    fn all(&self, site: Site, kind: &'static str) -> impl Iterator<Item = &Value> {
        self.objects[site as usize]
            .iter()
            .filter(move |it| it["kind"] == kind)
    }

    pub(super) fn named(&self, site: Site, kind: &'static str, wanted: &str) -> Result<&Value> {
        self.all(site, kind)
            .find(|it| name(it) == wanted)
            .with_context(|| format!("{site:?} has no {kind} {wanted}"))
    }

    /// The pods of a [`group`] that are not being deleted.
    pub(super) fn pods(&self, site: Site, wanted: &str) -> Vec<&Value> {
        let stays = |it: &Value| it["metadata"]["deletionTimestamp"].is_null();
        self.all(site, "Pod")
            .filter(|it| group(it) == wanted && stays(it))
            .collect()
    }
}

/// The name of a pod's Deployment or MeshApplication, or its own.
pub(super) fn group(pod: &Value) -> &str {
    let labels = &pod["metadata"]["labels"];
    labels["run"]
        .as_str()
        .or(labels["app.kubernetes.io/part-of"].as_str())
        .unwrap_or_default()
}
