//! A thousand shops behind NATs, of which the first 500 are lost.

use super::*;

fn snapshot() -> Snapshot {
    let mut mesh = Mesh::new(&["cloud/n", "shop/n"]);
    mesh.clusters[0].tier = parse(json!("cloud"));
    mesh.nodes[0].paths.clear();
    let (shop, node) = (mesh.clusters.remove(1), mesh.nodes.remove(1));
    let (mut services, mut problems) = (Vec::new(), Vec::new());
    let service: Service = parse(json!({
        "name": "", "number": 1, "wanted": 1, "ready": 1, "clusters": [], "ports": [], "vips": [],
    }));
    for number in 0..1_000 {
        let (mut shop, mut node) = (shop.clone(), node.clone());
        shop.name = format!("shop-{number}");
        shop.labels = parse(json!({ "kind": "shop", "number": number.to_string() }));
        shop.lost_since_ms = (number < 500).then_some(NOW + u64::from(number) * 20);
        (node.cluster, node.number) = (shop.name.clone(), number + 2);
        node.paths.push(NodePath {
            peer: format!("shop-{}/n", number + 1),
            state: PathState::Relayed,
            is_between_nats: true,
            ..node.paths[0].clone()
        });
        for name in (0..10).map(|it| format!("shops/s{number}/s{it}")) {
            if number < 500 {
                problems.push(parse(json!({
                    "name": name, "code": "not_ready", "is_fault": true, "message": format!("{name} is not ready (0 of 1 ready)"),
                    "cause": format!("cluster {} is lost", shop.name),
                })));
            }
            let clusters = vec![shop.name.clone()];
            services.push(Service {
                name,
                clusters,
                ..service.clone()
            });
        }
        mesh.clusters.push(shop);
        mesh.nodes.push(node);
    }
    problems.push(parse(json!({
        "name": "shops/s700/s3#0", "code": "crash_loop", "is_fault": true, "message": "shops/s700/s3#0 keeps crashing", "cause": "code 3",
    })));
    mesh.nodes[801].pressure = Some("disk".to_owned());
    mesh.damage(901, "cloud/n", PathCause::UdpBlocked);
    let mut snapshot = mesh.snapshot();
    let view = snapshot.mesh.as_mut().unwrap();
    view.services.as_mut().unwrap().items = services;
    view.problems.as_mut().unwrap().items = problems;
    snapshot
}

#[test]
fn an_outage_is_two_lines_behind_the_exceptions_and_the_report_is_complete() {
    let snapshot = snapshot();
    let report = run(&snapshot, None);
    let text = print::text(&report, &snapshot.folding());
    let findings = Vec::from_iter(text.lines().filter(|it| !it.trim().starts_with("->")));
    let parts = [
        "node shop-800/n is short of disk",
        "shops/s700/s3#0 keeps crashing",
        "500 like this: cluster shop-0 is lost since 2027-01-15 08:00:00 UTC",
        "5000 like this: shops/s0/s0 is not ready",
        "cloud <-> shop-900 is relayed",
        "not measured, for lack of a ready node",
        "leads, certificates, clocks, versions, mtu, prefixes, calls",
    ];
    for (line, part) in findings.iter().zip(parts) {
        assert!(line.contains(part), "{part}\n{text}");
    }
    assert!(text.lines().count() <= 40, "{text}");
    assert!(text.ends_with("5502 faults, 1 warning, 1 not checked"));
    let json = serde_json::to_string(&report).unwrap();
    for whole in [json, print::whole_text(&report)] {
        assert_eq!(whole.matches("is lost").count(), 5_500);
    }
}

#[test]
fn a_selector_keeps_a_clusters_services_and_its_paths_to_the_others() {
    let snapshot = snapshot();
    for (selector, faults, warnings) in [
        ("number=7", 11, 0),
        ("kind=shop,number=700", 1, 0),
        ("number=900", 0, 1),
        ("!kind", 0, 1),
        ("kind=van", 1, 0),
    ] {
        let report = run(&snapshot, Some(&selector.parse().unwrap()));
        let counts = [Verdict::Fault, Verdict::Warning].map(|it| report.count(it));
        assert_eq!(counts, [faults, warnings], "{selector}");
    }
}

#[test]
fn sites_that_are_no_peers_await_no_measurement() {
    let names = Vec::from_iter((0..33).map(|it| format!("c{it}/n")));
    let mut mesh = Mesh::new(&Vec::from_iter(names.iter().map(String::as_str)));
    for node in &mut mesh.nodes[1..] {
        node.paths.retain(|it| it.peer == "c0/n");
    }
    let text = print::whole_text(&run(&mesh.snapshot(), None));
    assert!(!text.contains("not measured yet"), "{text}");
}

#[test]
fn no_selector_hides_an_application_without_any_instance() {
    let mut snapshot = snapshot();
    let services = snapshot.mesh.as_mut().unwrap().services.as_mut().unwrap();
    services.items[7_000..7_010]
        .iter_mut()
        .for_each(|it| it.clusters.clear());
    let report = run(&snapshot, Some(&"number=700".parse().unwrap()));
    assert_eq!(report.count(Verdict::Fault), 1);
}

#[test]
fn an_offline_site_is_one_warning() {
    let mut mesh = Mesh::new(&["cloud/n", "fog/n", "shop/n"]);
    (mesh.clusters[2].lost_since_ms, mesh.clusters[2].is_offline) = (Some(NOW), true);
    let report = run(&mesh.snapshot(), None);
    let mut findings = report
        .findings
        .iter()
        .filter(|it| it.text().contains("shop"));
    let (finding, more) = (findings.next().unwrap(), findings.next());
    assert_eq!((finding.verdict, more), (Verdict::Warning, None));
    assert!(
        finding
            .message
            .contains("offline since 2027-01-15 08:00:00")
    );
    assert_eq!(report.count(Verdict::Fault), 0);
}
