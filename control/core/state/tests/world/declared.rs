//! Declarations in a simulated mesh, which also checks replicas, the index and the tables after each entry.

use control_model::{
    declared::{Export, ExportedPod},
    goal::{self, PolicyName, Port, Protocol, Tier},
    report::EndpointFact,
};
use control_planner::world::World;
use control_state::{
    command::Command,
    declared::Declaration,
    fixture::{SHOP, facts, name, service},
    outcome::{Applied, Outcome},
    query::exports,
    table::{self, Backend, BackendState},
};
use ebpf_common::addr::{Name6, Policy};

mod multicluster;

const WEB: &str = "shop/kubernetes/web";

fn world() -> World {
    let mut world = World::new();
    world
        .one(Command::RaiseLevel {
            level: control_model::feature::LEVEL,
        })
        .unwrap();
    world
}

fn declare(world: &mut World, cluster: &str, declaration: Declaration) -> Outcome {
    let cluster = name(cluster);
    let session = world.kb.clusters()[&cluster].session;
    world.one(Command::Declare {
        cluster,
        session,
        declaration: Box::new(declaration),
    })
}

/// Exports `WEB` with one pod on node n1.
fn export(world: &mut World, cluster: &str, target_port: u16) -> Outcome {
    let node = world.kb.clusters()[&name(cluster)].nodes["n1"].number;
    let space = world.kb.meta().mesh().unwrap().space6().unwrap();
    let addr6 = space
        .encode(Name6::Endpoint {
            node,
            endpoint: 900,
        })
        .into();
    let export = Export {
        ports: vec![Port {
            name: name("http"),
            protocol: Protocol::Tcp,
            port: 80,
            target_port,
            follow: false,
        }],
        policies: [PolicyName(Policy::Balanced)].into(),
        pods: vec![ExportedPod {
            node: "n1".into(),
            endpoint: EndpointFact { addr6, addr4: None },
            is_ready: true,
            is_last_resort: false,
            ports: None,
            hostname: None,
        }],
        ..Export::default()
    };
    declare(
        world,
        cluster,
        Declaration::Export(service(WEB), Some(export)),
    )
}

fn attach(world: &mut World, namespace: &str, nodes: &[&str]) {
    let nodes = nodes.iter().map(|it| (*it).into()).collect();
    declare(world, "edge", Declaration::Clients(name(namespace), nodes)).unwrap();
}

fn table(world: &World) -> table::Table {
    table::project(&world.kb, &name("edge"), "n2").unwrap()
}

fn states(world: &World) -> Vec<BackendState> {
    let backends = exports::exported_backends(&world.kb, &service(WEB));
    backends.iter().map(|it| it.state).collect()
}

#[test]
fn attached_pods_of_its_namespace_reach_an_export_in_all_clusters() {
    let mut world = world();
    // Beyond a full mesh only nodes with traffic between them are peers.
    world.join_with("large", facts(Tier::Cloud, 1), 64);
    world.run(1);
    export(&mut world, "cloud", 8080).unwrap();
    export(&mut world, "fog", 9090).unwrap();
    attach(&mut world, "other", &["n2"]);
    assert_eq!(table(&world).services, []);
    assert_eq!(table(&world).peers.len(), 1);

    attach(&mut world, "shop", &["n2"]);
    let web = table(&world).services.remove(0);
    assert_eq!(web.callers.unwrap().namespaces, ["shop"]);
    let target = |it: &Backend| it.ports.as_ref().unwrap_or(&web.ports)[0].target_port;
    assert_eq!(
        web.backends.iter().map(target).collect::<Vec<_>>(),
        [8080, 9090]
    );
    assert_eq!(table(&world).peers.len(), 3);

    assert!(world.kb.index().is_reached_by_ipv6_alone(&service(WEB)));

    attach(&mut world, "shop", &[]);
    assert_eq!(table(&world).services, []);
}

#[test]
fn an_export_keeps_its_addresses_until_the_last_cluster_withdraws_it() {
    let mut world = world();
    export(&mut world, "cloud", 80).unwrap();
    let vips = world.kb.applications().vips(world.kb.meta(), &service(WEB));
    export(&mut world, "fog", 80).unwrap();
    declare(&mut world, "cloud", Declaration::Export(service(WEB), None)).unwrap();
    assert_eq!(
        world.kb.applications().vips(world.kb.meta(), &service(WEB)),
        vips
    );
    world.lose("fog");
    world
        .one(Command::ForgetCluster {
            cluster: name("fog"),
            abandon: false,
        })
        .unwrap();
    assert!(world.kb.applications().is_empty() && world.kb.declared().is_empty());
}

#[test]
fn pods_of_a_lost_cluster_get_new_flows_only_as_a_last_resort() {
    use BackendState::{Draining, Ready};
    let mut world = world();
    attach(&mut world, "shop", &["n2"]);
    export(&mut world, "cloud", 80).unwrap();
    world.lose("cloud");
    assert_eq!(states(&world), [Ready]);
    export(&mut world, "fog", 80).unwrap();
    assert_eq!(states(&world), [Draining, Ready]);
    world.register("cloud");
    assert_eq!(states(&world), [Ready, Ready]);
}

#[test]
fn exports_and_goal_files_never_overwrite_each_other() {
    let mut world = world();
    let namesake = SHOP.replace("name: shop", "name: kubernetes, namespace: shop");
    let delete = || Command::Delete {
        application: service(WEB).app(),
    };
    world.apply(&namesake).unwrap();
    assert!(export(&mut world, "cloud", 80).is_err());
    assert!(world.kb.declared().is_empty());
    world.one(delete()).unwrap();
    export(&mut world, "cloud", 80).unwrap();
    assert!(world.apply(&namesake).is_err());
    assert!(world.one(delete()).is_err());
    assert!(
        world
            .one(Command::Scale {
                service: service(WEB),
                replicas: 1
            })
            .is_err()
    );
}

#[test]
fn an_application_has_one_source() {
    let mut world = world();
    world.grant_hosts("default");
    let other = SHOP.replace("cost: 1", "latency: 1");
    let apply = |text: &str| Declaration::Apply(goal::parse(text).unwrap().remove(0));
    let app = service("default/shop/front").app();
    world.apply(SHOP).unwrap();
    assert!(declare(&mut world, "fog", apply(&other)).is_err());
    declare(&mut world, "fog", apply(SHOP)).unwrap();

    let refusal = world.apply(&other).unwrap_err().to_string();
    assert!(refusal.contains("in cluster fog"), "{refusal}");
    assert!(declare(&mut world, "edge", apply(SHOP)).is_err());
    let deleted = declare(&mut world, "edge", Declaration::Delete(app.clone()));
    assert_eq!(deleted, Ok(Applied::Unchanged));

    world.lose("fog");
    world.apply(&other).unwrap();
    assert!(world.kb.declared().is_empty());
    declare(&mut world, "edge", apply(&other)).unwrap();
    declare(&mut world, "edge", Declaration::Delete(app)).unwrap();
    assert!(world.kb.applications().is_empty());
}

#[test]
fn a_restore_brings_back_an_exports_addresses_and_none_of_its_old_pods() {
    let mut world = world();
    export(&mut world, "cloud", 80).unwrap();
    let backup = world.kb.sketch();
    declare(&mut world, "cloud", Declaration::Export(service(WEB), None)).unwrap();
    world.now_ms += control_state::meta::REST_MS;
    world.run(2);
    world
        .one(Command::Restore(Box::new(backup.clone())))
        .unwrap();
    assert_eq!(states(&world), []);
    export(&mut world, "cloud", 80).unwrap();
    assert_eq!(
        world.kb.applications().vips(world.kb.meta(), &service(WEB)),
        backup.applications().vips(backup.meta(), &service(WEB))
    );
}

fn edit(world: &mut World, cluster: &str, change: impl FnOnce(&mut Export)) {
    let mut export = world
        .kb
        .declared()
        .export(&service(WEB), &name(cluster))
        .unwrap()
        .clone();
    change(&mut export);
    declare(
        world,
        cluster,
        Declaration::Export(service(WEB), Some(export)),
    )
    .unwrap();
}

#[test]
fn a_node_that_knows_no_policies_finds_no_caller_of_an_isolated_service() {
    let mut world = world();
    export(&mut world, "cloud", 80).unwrap();
    attach(&mut world, "shop", &["n2"]);
    edit(&mut world, "cloud", |it| it.ingress = [[].into()].into());
    let callers = table(&world).services.remove(0).callers.unwrap();
    assert!(callers.namespaces.is_empty());
    assert_eq!(callers.linked().namespaces, ["shop"]);
}

#[test]
fn terminating_pods_take_calls_only_while_no_cluster_has_a_ready_one() {
    let mut world = world();
    export(&mut world, "cloud", 80).unwrap();
    export(&mut world, "fog", 80).unwrap();
    edit(&mut world, "cloud", |it| {
        (it.pods[0].is_ready, it.pods[0].is_last_resort) = (false, true)
    });
    assert_eq!(
        states(&world),
        [BackendState::Draining, BackendState::Ready]
    );
    edit(&mut world, "fog", |it| it.pods[0].is_ready = false);
    assert_eq!(
        states(&world),
        [BackendState::Ready, BackendState::Draining]
    );
}

/// The number of policies that bind each backend.
fn policy_counts(service: &netmanager_table::Service) -> Vec<usize> {
    let count = |it: &Backend| {
        service
            .isolation()
            .map_or(0, |own| own.ingress.policies_of(it.addr6).len())
    };
    service.backends.iter().map(count).collect()
}

#[test]
fn a_policy_binds_only_the_pods_of_its_own_cluster() {
    let mut world = world();
    export(&mut world, "cloud", 80).unwrap();
    export(&mut world, "fog", 80).unwrap();
    attach(&mut world, "shop", &["n2"]);
    edit(&mut world, "fog", |it| it.ingress = [[].into()].into());
    assert_eq!(policy_counts(&table(&world).services[0]), [0, 1]);
}

#[test]
fn the_policy_of_an_instance_also_holds_behind_a_name_over_several_services() {
    let mut world = world();
    world.deploy(
        "
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: site, namespace: shop }
spec:
  grants: [{ toNamespace: shop }]
  services:
    - { name: web, command: [web], ports: [{ name: http, port: 80 }], constraints: { tier: [fog] } }
    - { name: any, backends: [web] }
",
    );
    attach(&mut world, "shop", &["n2"]);
    let deny = netmanager_table::ingress::Ingress::of([(None, vec![[].into()])].into_iter());
    for (cluster, ingress, count) in [
        ("cloud", Some(&deny), 0),
        ("fog", Some(&deny), 1),
        ("fog", None, 0),
    ] {
        declare(
            &mut world,
            cluster,
            Declaration::Ingress(service("shop/site/web"), ingress.cloned()),
        )
        .unwrap();
        assert_eq!(
            Vec::from_iter(table(&world).services.iter().map(policy_counts)),
            [[count]; 2]
        );
    }
}
