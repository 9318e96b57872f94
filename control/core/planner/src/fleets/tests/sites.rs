//! Offline sites, grants within a site, and a cluster that steers its own fleet.

use control_model::goal;
use control_state::{
    declared::{Declaration, Steering},
    fixture::service,
    outcome::Applied,
    query::offline,
};

use super::*;
use crate::{
    events::EventLog,
    health::{Code, Evidence, Judge, Severity},
};

const TILL: &str = "default/shop-s1/till";

fn application(name: &str, spec: &str) -> String {
    format!(
        "{{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: {{ name: {name} }}, spec: {{ {spec} }} }}"
    )
}

/// A fleet whose till is granted to the namespace `pos`.
fn granting(version: &str) -> String {
    let spec = format!(
        "fleet: {{ clusterSelector: {{ matchLabels: {{ kind: shop }} }}, rollout: {{ {PILOT} }} }}, grants: [{{ toNamespace: pos }}], \
         services: [{{ name: till, image: till, ports: [{{ name: http, port: 80 }}], env: {{ V: '{version}' }} }}]"
    );
    application("shop", &spec)
}

impl Shops {
    /// The till's code, severity and ready instances, and whether its cluster is offline.
    fn health(&self) -> (Code, Severity, u32, bool) {
        let (kb, events) = (&self.world.kb, EventLog::default());
        let evidence = Evidence {
            history: events.history(),
            measurements: &self.world.measured,
            calls: None,
        };
        let judge = Judge::around(kb, evidence, self.world.now_ms, vec![service(TILL).app()]);
        let it = judge.services().remove(0);
        let is_offline = offline::site_since_ms(kb, &name("s1")).is_some();
        (
            it.condition.code,
            it.condition.severity,
            it.counts.ready,
            is_offline,
        )
    }

    fn declare(&mut self, cluster: &str, declaration: Declaration) -> Outcome {
        let session = self.world.agent(cluster).session;
        self.world.one(Command::Declare {
            cluster: name(cluster),
            session,
            declaration: Box::new(declaration),
        })
    }

    fn node(&self, cluster: &str) -> control_model::name::Atom {
        let nodes = &self.world.kb.clusters()[&name(cluster)].nodes;
        nodes.keys().next().unwrap().clone()
    }
}

#[test]
fn a_silent_site_is_offline_unless_something_else_depends_on_it() {
    let other = |cluster: &str, more: &str| {
        format!(
            "services: [{{ name: web, command: [web], constraints: {{ cluster: {cluster} }} }}], {more}"
        )
    };
    let link = format!("links: [{{ from: web, to: {TILL} }}]");
    let offline = |is_alone| (Code::Offline, Severity::Progressing, 1, is_alone);
    for (spec, wanted) in [
        (other("cloud", "links: []"), offline(true)),
        (other("s1", &link), offline(false)),
        (
            other("cloud", &link),
            (Code::ClusterLost, Severity::Fault, 0, false),
        ),
    ] {
        let mut shops = Shops::of(3);
        shops.world.apply(&application("other", &spec)).unwrap();
        shops.run(5);
        shops.world.lose("s1");
        shops.run(2);
        assert_eq!(shops.health(), wanted, "{spec}");
        let (kb, now_ms) = (&shops.world.kb, shops.world.now_ms);
        let explained = crate::explain::explain(kb, &service(TILL), now_ms).remove(0);
        let is_offline = wanted.0 == Code::Offline;
        assert_eq!(
            (
                explained.offline_since_ms.is_some(),
                explained.codes.is_empty()
            ),
            (is_offline, is_offline)
        );
    }
}

#[test]
fn a_namespace_is_granted_only_the_member_of_its_own_site() {
    let mut shops = Shops::of(3);
    shops.world.apply(&granting("2")).unwrap();
    while shops.fleet().rollout.is_some() {
        shops.run(5);
        let _ = shops.steer(FleetStep::Promote);
    }
    shops.run(5);
    for cluster in ["cloud", "s1", "s2"] {
        let clients = Declaration::Clients(name("pos"), [shops.node(cluster)].into());
        shops.declare(cluster, clients).unwrap();
    }
    let table =
        |cluster| table::project(&shops.world.kb, &name(cluster), &shops.node(cluster)).unwrap();
    let callable =
        |cluster| Vec::from_iter(table(cluster).services.iter().map(|it| it.name.to_string()));
    assert_eq!(callable("s1"), [TILL]);
    assert!(callable("cloud").is_empty() && callable("s0").is_empty());
    let admits = table("s1")
        .served
        .unwrap()
        .into_iter()
        .flat_map(|it| it.admits);
    assert_eq!(Vec::from_iter(admits.flat_map(|it| it.clusters)), ["s1"]);
}

#[test]
fn only_its_owner_steers_a_fleet_and_only_at_the_point_that_it_names() {
    let mut shops = Shops::of(3);
    shops.world.grant_hosts("default");
    // An unchanged goal makes the cluster its owner.
    let known = goal::Application::clone(&shops.fleet().goal);
    shops.declare("cloud", Declaration::Apply(known)).unwrap();
    let next = goal::parse(&granting("2")).unwrap().remove(0);
    shops.declare("cloud", Declaration::Apply(next)).unwrap();
    shops.run(1);
    let promote = |revision, wave, is_forced| Steering::Promote {
        revision,
        wave,
        is_forced,
    };
    let steer = |shops: &mut Shops, cluster, it| {
        shops
            .declare(cluster, Declaration::Steer(fleet_name(), it))
            .unwrap()
            == Applied::Changed
    };
    assert!(
        !steer(&mut shops, "cloud", promote(2, 0, false)),
        "it has no verdict"
    );
    shops.steer(FleetStep::Pause).unwrap();
    assert!(
        !steer(&mut shops, "cloud", promote(2, 0, true)),
        "it is paused"
    );
    shops.steer(FleetStep::Promote).unwrap();
    shops
        .steer(FleetStep::Pass(Basis::Readiness, String::new()))
        .unwrap();
    for (cluster, steering, acts) in [
        ("s1", promote(2, 0, true), false),
        ("s1", Steering::Abort { revision: 2 }, false),
        ("cloud", promote(1, 0, true), false),
        ("cloud", promote(2, 1, true), false),
        ("cloud", Steering::Abort { revision: 1 }, false),
        ("cloud", promote(2, 0, false), true),
        ("cloud", promote(2, 0, true), false),
        ("cloud", Steering::Abort { revision: 2 }, true),
        ("cloud", Steering::Abort { revision: 2 }, false),
    ] {
        assert_eq!(
            steer(&mut shops, cluster, steering),
            acts,
            "{cluster} {steering:?}"
        );
    }
    assert_eq!(shops.fate(2), r#"Undone("aborted")"#);
}
