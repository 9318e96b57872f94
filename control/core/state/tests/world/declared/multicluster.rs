//! ServiceExports: their conflicts, and the addresses of a headless service's pods.

use control_model::{
    declared::{ServiceExport, ServicePort},
    feature::Feature,
};
use control_state::{apply, declared::multicluster::resolve, query::exports};

use super::*;

fn with_ports(ports: &[(&str, u16)]) -> ServiceExport {
    let port = |&(name, port): &(&str, u16)| ServicePort {
        name: name.to_owned(),
        protocol: "TCP".to_owned(),
        port,
        app_protocol: None,
    };
    ServiceExport {
        ports: ports.iter().map(port).collect(),
        ..ServiceExport::default()
    }
}

/// Exports `WEB` with a ServiceExport, and one pod of this hostname.
fn export_as(world: &mut World, cluster: &str, service_export: ServiceExport, hostname: &str) {
    if world
        .kb
        .declared()
        .export(&service(WEB), &name(cluster))
        .is_none()
    {
        export(world, cluster, 8080).unwrap();
    }
    let known = world.kb.declared().export(&service(WEB), &name(cluster));
    let mut export = known.unwrap().clone();
    export.multicluster = Some(Box::new(service_export));
    export.pods[0].hostname = Some(name(hostname));
    let declaration = Declaration::Export(service(WEB), Some(export));
    declare(world, cluster, declaration).unwrap();
}

fn headless(created_s: i64) -> ServiceExport {
    ServiceExport {
        created_s,
        is_headless: true,
        ..with_ports(&[("http", 80)])
    }
}

#[test]
fn ports_are_united_and_a_clash_goes_to_the_oldest_export() {
    let oldest = with_ports(&[("a", 1), ("b", 2)]);
    for (younger, added, conflicts) in [
        (&[("b", 2), ("a", 1)][..], &[][..], ""),
        (&[("a", 1), ("c", 3)][..], &[("c", 3)][..], "PortConflict"),
        (&[("a", 9)][..], &[][..], "PortConflict"),
        (&[("c", 1)][..], &[][..], "PortConflict"),
    ] {
        let (merged, found) = resolve(&[&oldest, &with_ports(younger)]).unwrap();
        let wanted = [oldest.ports.clone(), with_ports(added).ports].concat();
        assert_eq!(
            (merged.ports, found.join(",")),
            (wanted, conflicts.to_owned())
        );
    }
}

#[test]
fn the_oldest_export_decides_the_type_for_as_long_as_it_lasts() {
    let mut world = world();
    let import = |world: &World| exports::import(&world.kb, &service(WEB), &name("edge"));
    export(&mut world, "cloud", 8080).unwrap();
    assert_eq!(import(&world), None, "an annotation makes no import");
    export_as(&mut world, "cloud", headless(2), "web-0");
    export_as(&mut world, "fog", with_ports(&[("http", 80)]), "web-0");
    let both = import(&world).unwrap();
    assert_eq!((both.oldest, both.spec.is_headless), (name("fog"), false));
    assert_eq!(both.conflicts, ["TypeConflict"]);
    assert!(world.kb.declared().pod_numbers.is_empty());

    declare(&mut world, "fog", Declaration::Export(service(WEB), None)).unwrap();
    let left = import(&world).unwrap();
    assert!(left.spec.is_headless && left.conflicts.is_empty());
    assert_eq!(left.sources[&name("cloud")].endpoints.len(), 1);
}

#[test]
fn each_pod_of_a_headless_service_has_a_vip_that_leads_to_it_alone() {
    let mut world = world();
    export_as(&mut world, "cloud", headless(1), "web-0");
    export_as(&mut world, "fog", headless(2), "web-0");
    attach(&mut world, "shop", &["n2"]);
    let vip_of = |world: &World, cluster: &str| {
        let import = exports::import(&world.kb, &service(WEB), &name("edge")).unwrap();
        import.sources[&name(cluster)].endpoints[0].vip.addr6
    };
    let web = table(&world).services.remove(0);
    for cluster in ["cloud", "fog"] {
        let address = vip_of(&world, cluster);
        let vip = web.vips.iter().find(|it| it.addr6 == address).unwrap();
        let behind = web.backends.iter();
        let behind = behind.filter(|it| Some(it.instance) == vip.instance);
        let node = world.kb.clusters()[&name(cluster)].nodes["n1"].number;
        assert_eq!(behind.map(|it| it.node).collect::<Vec<_>>(), [node]);
    }
    assert_eq!(
        world
            .kb
            .applications()
            .vips(world.kb.meta(), &service(WEB))
            .len(),
        1
    );

    let (cloud, fog) = (vip_of(&world, "cloud"), vip_of(&world, "fog"));
    export_as(&mut world, "fog", headless(2), "web-1");
    assert_eq!(vip_of(&world, "cloud"), cloud);
    assert_ne!(vip_of(&world, "fog"), fog);
    for cluster in ["cloud", "fog"] {
        declare(&mut world, cluster, Declaration::Export(service(WEB), None)).unwrap();
    }
    assert!(world.kb.declared().pod_numbers.is_empty());
}

#[test]
fn a_group_with_an_older_lead_stores_no_service_export() {
    let mut world = World::new();
    *world.kb.raw().level = Feature::Declarations.level();
    let export = Export {
        policies: [PolicyName(Policy::Balanced)].into(),
        multicluster: Some(Box::new(headless(1))),
        ..Export::default()
    };
    let declaration = Declaration::Export(service(WEB), Some(export));
    apply::declarations::declare(&mut world.kb, &name("fog"), &declaration).unwrap();
    let stored = world.kb.declared().export(&service(WEB), &name("fog"));
    assert_eq!(stored.unwrap().multicluster, None);
}

#[test]
fn an_imports_earlier_addresses_last_as_long_as_it_does() {
    let mut world = world();
    export(&mut world, "edge", 80).unwrap();
    // The annotation in the edge keeps `balanced`.
    for (cluster, has_affinity, vips) in [
        ("cloud", Some(true), 2),
        ("cloud", Some(false), 3),
        ("fog", Some(false), 3),
        ("cloud", None, 3),
        ("fog", None, 1),
    ] {
        let export = has_affinity.map(|has_affinity| {
            let spec = ServiceExport {
                has_affinity,
                traffic_distribution: Some("PreferClose".to_owned()),
                ..ServiceExport::default()
            };
            Export {
                policies: [spec.policy()].into(),
                multicluster: Some(Box::new(spec)),
                ..Export::default()
            }
        });
        declare(
            &mut world,
            cluster,
            Declaration::Export(service(WEB), export),
        )
        .unwrap();
        assert_eq!(
            world
                .kb
                .applications()
                .vips(world.kb.meta(), &service(WEB))
                .len(),
            vips,
            "{cluster} {has_affinity:?}"
        );
    }
}
