//! The flags that tell nodes to hold new connections, and to eject no backend.

use control_planner::world::World;
use control_state::{
    command::Command,
    fixture::{name, service},
    table::project,
};
use netmanager_table::{BackendState, Service};

use crate::settled;

const WEB: &str = "default/site/web";
const GROUP: &str = "default/site/group";

/// The hosts of `edge` may call `web`, and a group over it.
fn goal(fields: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: {{ name: site }}
spec:
  weights: {{ cost: 1 }}
  services:
    - {{ name: web, command: [web], ports: [{{ name: p, port: 80 }}], requests: {{ cpu: 100m }}, {fields} }}
    - {{ name: group, backends: [web], ports: [{{ name: p, port: 80 }}] }}
  grants: [{{ toHostsOf: edge }}]"
    )
}

fn entry(world: &World, service: &str) -> Service {
    let table = project(&world.kb, &name("edge"), "n1").unwrap();
    let mut services = table.services.into_iter();
    services.find(|it| it.name == service).unwrap()
}

/// The number of seconds without a ready backend, and of those with a hold. No second has both a hold and a backend.
fn watch(world: &mut World, seconds: usize) -> (usize, usize) {
    let (mut gaps, mut holds) = (0, 0);
    for _ in 0..seconds {
        world.step();
        let web = entry(world, WEB);
        let is_gap = !web
            .backends
            .iter()
            .any(|it| it.state == BackendState::Ready);
        assert!(is_gap || !web.holds, "{web:?}");
        assert_eq!(entry(world, GROUP).holds, web.holds);
        gaps += usize::from(is_gap);
        holds += usize::from(web.holds);
    }
    (gaps, holds)
}

fn restart() -> Command {
    Command::Restart {
        service: service(WEB),
    }
}

#[test]
fn nodes_hold_from_a_planned_stop_until_the_successor_is_ready() {
    let drain = Command::DrainCluster {
        cluster: name("cloud"),
    };
    for (fields, command) in [
        ("writers: one", restart()),
        ("writers: one", drain.clone()),
        ("maxSurge: 0", drain),
        ("volumes: [{ name: data, mountPath: /data }]", restart()),
    ] {
        let mut world = settled(World::newest(), &goal(fields));
        for cluster in ["cloud", "fog"] {
            world.agent(cluster).loads.insert(WEB.to_owned());
        }
        let first = world.live(&service(WEB).slot(0)).0;
        world.agent("cloud").loaded.insert((WEB.to_owned(), first));
        world.one(command).unwrap();
        assert_eq!(watch(&mut world, 6), (6, 6), "{fields}");
        for cluster in ["cloud", "fog"] {
            world.agent(cluster).loads.clear();
        }
        assert_eq!(watch(&mut world, 2), (0, 0), "{fields}");
    }
}

#[test]
fn a_hold_lasts_through_a_failed_update_and_its_undoing() {
    let mut world = settled(World::newest(), &goal("writers: one"));
    let broken = goal("writers: one").replace("command: [web]", "command: [crash]");
    world.apply(&broken).unwrap();
    let (gaps, holds) = watch(&mut world, 30);
    assert!((20..30).contains(&gaps) && holds == gaps, "{gaps} {holds}");
}

#[test]
fn nothing_holds_for_a_first_start_a_surge_a_crash_or_a_stopped_service() {
    let mut world = World::newest();
    world.apply(&goal("replicas: 1")).unwrap();
    assert_eq!(watch(&mut world, 4).1, 0);
    world.one(restart()).unwrap();
    assert_eq!(watch(&mut world, 20), (0, 0));

    let mut world = settled(World::newest(), &goal("writers: one"));
    world.one(restart()).unwrap();
    world.run(15);
    world.agent("cloud").mute.insert(WEB.to_owned());
    let (gaps, holds) = watch(&mut world, 20);
    assert!(gaps > 10 && holds == 0, "{gaps} {holds}");

    world.one(restart()).unwrap();
    world.step();
    assert!(entry(&world, WEB).holds);
    let (service, replicas) = (service(WEB), 0);
    world.one(Command::Scale { service, replicas }).unwrap();
    assert_eq!(watch(&mut world, 3), (3, 0));
}

#[test]
fn a_gap_ends_when_autoscaling_removes_its_slot() {
    let scaled = goal("maxSurge: 0, autoscale: { min: 1, max: 2, cpu: 50% }");
    let mut world = settled(World::newest(), &scaled);
    let scale = |world: &mut World, replicas| {
        let service = service(WEB);
        world.one(Command::Scale { service, replicas }).unwrap();
    };
    let gaps = |world: &World| {
        Vec::from_iter(
            world.kb.applications().services()[&service(WEB)]
                .gaps
                .clone(),
        )
    };
    scale(&mut world, 2);
    world.settle();
    world.one(restart()).unwrap();
    let is_open = (0..60).any(|_| {
        world.step();
        gaps(&world) == [1]
    });
    assert!(is_open);
    scale(&mut world, 1);
    assert_eq!(gaps(&world), [0; 0]);
}

#[test]
fn opting_out_of_outlier_detection_reaches_the_tables_and_restarts_nothing() {
    let world = settled(World::newest(), &goal("outlierDetection: true"));
    let before = entry(&world, WEB);
    assert!(!before.keeps_outliers && !entry(&world, GROUP).keeps_outliers);
    let world = settled(world, &goal("outlierDetection: false"));
    let after = entry(&world, WEB);
    assert!(after.keeps_outliers && entry(&world, GROUP).keeps_outliers);
    assert_eq!(after.backends, before.backends);
}
