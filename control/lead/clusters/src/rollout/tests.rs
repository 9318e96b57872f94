use std::net::Ipv6Addr;

use control_model::{
    facts::ClusterFacts,
    goal::{self, Tier},
    report::{EndpointFact, InstanceReport, NodeReport, PathCause, PeerPath, Phase, Report},
};
use control_planner::{
    health::{Evidence, caller_warnings as warnings},
    plan::{self, Inputs},
};
use control_state::{
    bindings::Binding,
    clusters::LASTING_MS,
    command::{Batch, Command},
};

use super::*;
use crate::fixture;

const CLIENT: &str = "{ name: client, command: [c], constraints: { tier: [edge] } }";
const INGRESS: &str = "ingress: [{ cluster: edge, rate: 1 }]";

pub(crate) fn application(name: &str, services: &str, rest: &str) -> String {
    format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {name} }}\nspec: {{ services: [{services}], {rest} }}\n"
    )
}

/// A service in the cloud.
pub(crate) fn web(rest: &str) -> String {
    format!(
        "{{ name: web, command: [w], ports: [{{ name: p, port: 80 }}], constraints: {{ tier: [cloud] }}, {rest} }}"
    )
}

/// Clusters `cloud` and `edge` with nodes `n1` and `n2` each. Every instance is ready on an `n1`.
pub(crate) struct Mesh {
    pub(crate) base: KnowledgeBase,
    pub(crate) now_ms: u64,
}

impl Mesh {
    pub(crate) fn serving(goals: &[String]) -> Self {
        let mut mesh = Self {
            base: fixture::base(),
            now_ms: 1_000,
        };
        mesh.apply(vec![Command::RegisterCluster {
            cluster: "cloud".parse().unwrap(),
            session: 1,
            facts: Box::new(ClusterFacts::new(Tier::Cloud, "de")),
            term: 0,
        }]);
        mesh.report(&[]);
        let goals = goals.iter().flat_map(|it| goal::parse(it).unwrap());
        mesh.apply(goals.map(|it| Command::Apply(it.into())).collect());
        mesh.apply(plan::plan(&mesh.base, &Inputs::default(), mesh.now_ms));
        mesh.report(&[]);
        mesh.now_ms += 2 * LASTING_MS;
        mesh.report(&[]);
        mesh
    }

    pub(crate) fn apply(&mut self, commands: Vec<Command>) {
        let batch = Batch {
            log_time_ms: self.now_ms,
            commands,
        };
        let outcomes = self.base.apply(self.base.meta().index() + 1, &batch);
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }

    /// Reports the paths between the clusters as direct, except those of the edge's nodes in `cut`. Without such nodes
    /// no path is measured.
    fn report(&mut self, cut: &[&str]) {
        for (here, there) in [("cloud", "edge"), ("edge", "cloud")] {
            let (cluster, other): (Name, Name) = (here.parse().unwrap(), there.parse().unwrap());
            let node = |name: &str| {
                let mut node = NodeReport {
                    ready: true,
                    cpu_milli: 4_000,
                    memory_bytes: 8 << 30,
                    public_key: format!("key of {here}/{name}"),
                    version: "0.2.0".to_owned(),
                    tunnel_mtu: 1_420,
                    ..NodeReport::default()
                };
                for peer in ["n1", "n2"].into_iter().filter(|_| !cut.is_empty()) {
                    let number = self.base.clusters().node(&other, peer).unwrap().node.number;
                    if cut.contains(if here == "edge" { &name } else { &peer }) {
                        let path = PeerPath::broken(PathCause::NoRelay);
                        node.paths.insert(number, path);
                    } else {
                        node.rtt_us.insert(number, 1_000);
                    }
                }
                (name.to_owned(), node)
            };
            let instance = |slot: &Slot| {
                let (epoch, live) = self.base.bindings().live(slot)?;
                (live.cluster == cluster).then(|| InstanceReport {
                    endpoint: Some(EndpointFact {
                        addr6: Ipv6Addr::LOCALHOST,
                        addr4: None,
                    }),
                    ..InstanceReport::new(slot.at(epoch), "n1", Phase::Ready, "")
                })
            };
            let report = Box::new(Report {
                nodes: ["n1", "n2"].map(node).into(),
                instances: self.base.bindings().keys().filter_map(instance).collect(),
            });
            self.apply(vec![Command::Report {
                cluster,
                session: 1,
                report,
            }]);
        }
    }

    pub(crate) fn judged<T>(&self, read: impl FnOnce(&Judge<'_>, &AppName) -> T) -> T {
        let name: AppName = "default/app".parse().unwrap();
        let evidence = Evidence {
            history: Default::default(),
            measurements: &Default::default(),
            calls: None,
        };
        read(
            &Judge::around(&self.base, evidence, self.now_ms, vec![name.clone()]),
            &name,
        )
    }

    fn rollout(&self) -> Rollout {
        self.judged(|judge, name| rollout(&self.base, judge, name))
            .unwrap()
    }

    /// The warnings of a complete rollout, without their causes.
    fn warnings(&self) -> Vec<String> {
        assert_eq!(self.rollout().waiting, []);
        let all = warnings(&self.base, &"default/app".parse().unwrap());
        let cause = format!(": {}", PathCause::NoRelay.reason());
        let short = |it: &String| it.split(&cause).next().unwrap().to_owned();
        all.iter().map(short).collect()
    }
}

#[test]
fn an_ingress_that_reaches_no_instance_holds_up_the_rollout() {
    let mut mesh = Mesh::serving(&[application("app", &web(INGRESS), "")]);
    assert_eq!(mesh.warnings(), [""; 0], "no path is measured yet");

    mesh.report(&["n1", "n2"]);
    let broken = mesh.rollout();
    assert_eq!((broken.updated, broken.waiting[0].is_stuck), (0, false));
    let reason = &broken.waiting[0].reason;
    assert!(reason.starts_with("ingress edge -> web"), "{reason}");
    assert!(reason.contains(PathCause::NoRelay.remedy()), "{reason}");
    assert_eq!(broken.blocked_links[0].services, ["default/app/web"]);

    mesh.now_ms += LASTING_MS;
    mesh.report(&["n1", "n2"]);
    assert!(mesh.rollout().waiting[0].is_stuck);
}

#[test]
fn the_warning_of_a_ready_container_reaches_the_rollout() {
    let mut mesh = Mesh::serving(&[application("app", &web("image: redis"), "")]);
    assert_eq!(mesh.warnings(), [""; 0]);
    let slot: Slot = "default/app/web#0".parse().unwrap();
    let (epoch, live) = mesh.base.bindings().live(&slot).unwrap();
    let mut warned = Binding::clone(live);
    warned.reason = "it loses data".into();
    let bindings = mesh.base.raw().slots.get_mut(&slot).unwrap();
    bindings.insert(epoch, warned.into());
    assert_eq!(mesh.warnings(), ["web: it loses data"]);
}

#[test]
fn an_ingress_that_is_partly_cut_off_or_lost_gives_a_warning() {
    let mut mesh = Mesh::serving(&[application("app", &web(INGRESS), "")]);
    mesh.report(&["n2"]);
    assert_eq!(
        mesh.warnings(),
        ["calls from ingress edge to web fail on 1 of 2 nodes: edge/n2 does not reach cloud/n1"]
    );

    mesh.report(&["n1", "n2"]);
    mesh.apply(vec![Command::Lost {
        cluster: fixture::edge(),
        session: 1,
    }]);
    assert_eq!(
        mesh.warnings(),
        ["calls from ingress edge to web fail: it has no ready node; see weft get clusters"]
    );
}

#[test]
fn other_applications_and_grantees_that_are_cut_off_give_warnings() {
    let grants = "grants: [{ toHostsOf: edge }, { toHostsOf: cloud }, { toNamespace: default }]";
    let link = "links: [{ from: client, to: default/app/web }]";
    let mut mesh = Mesh::serving(&[
        application("app", &web(""), grants),
        application("other", CLIENT, link),
    ]);
    assert_eq!(mesh.warnings(), [""; 0]);

    mesh.report(&["n1", "n2"]);
    assert_eq!(
        mesh.warnings(),
        [
            "calls from default/other/client to web may fail: cloud/n1 does not reach edge/n1",
            "calls from the hosts of edge to web fail on 2 of 2 nodes: edge/n1 does not reach cloud/n1",
            "calls from namespace default to web fail on 1 of 2 nodes: edge/n1 does not reach cloud/n1",
        ]
    );
}

#[test]
fn a_blocked_link_names_its_ends_in_full() {
    let link = "links: [{ from: client, to: default/other/web }]";
    let mut mesh = Mesh::serving(&[
        application("other", &web(""), ""),
        application("app", CLIENT, link),
    ]);
    mesh.report(&["n1"]);
    let ends = ["default/app/client", "default/other/web"];
    assert_eq!(mesh.rollout().blocked_links[0].services, ends);
}

#[test]
fn a_pull_that_fails_beyond_the_start_time_is_stuck_with_its_reason() {
    let service = "{ name: web, image: redis, constraints: { tier: [cloud] } }";
    let mut mesh = Mesh::serving(&[application("app", service, "")]);
    let slot: Slot = "default/app/web#0".parse().unwrap();
    let (epoch, live) = mesh.base.bindings().live(&slot).unwrap();
    let mut failing = Binding::clone(live);
    (failing.phase, failing.phase_since_ms) = (Phase::Starting, mesh.now_ms);
    (failing.endpoint, failing.reason) = (None, "the registry refuses the login".into());
    let bindings = mesh.base.raw().slots.get_mut(&slot).unwrap();
    bindings.insert(epoch, failing.into());
    assert!(!mesh.rollout().waiting[0].is_stuck);

    mesh.now_ms += Inputs::default().start_ms;
    let wait = mesh.rollout().waiting.remove(0);
    assert_eq!(
        (wait.is_stuck, &*wait.reason),
        (true, "the registry refuses the login")
    );
}

#[test]
fn only_a_server_without_a_probe_is_on_trial_and_only_until_it_has_lasted() {
    for (fields, count) in [
        ("replicas: 2", 2),
        ("minReadySeconds: 0", 0),
        ("restart: never", 0),
        ("readiness: { exec: { command: [p] } }", 0),
    ] {
        let mut mesh = Mesh::serving(&[application("app", &web(fields), "")]);
        assert_eq!(mesh.rollout().on_trial, [], "{fields}");
        mesh.now_ms = control_state::applications::CANARY_MS;
        assert_eq!(mesh.rollout().on_trial.len(), count, "{fields}");
    }
}

#[test]
fn scaling_down_waits_only_for_an_instance_that_has_volumes() {
    for (fields, waiting) in [("volumes: [{ name: data, mountPath: /data }]", 1), ("", 0)] {
        let mut mesh = Mesh::serving(&[application("app", &web(fields), "")]);
        let service = "default/app/web".parse().unwrap();
        mesh.apply(vec![Command::Scale {
            service,
            replicas: 0,
        }]);
        assert_eq!(mesh.rollout().waiting.len(), waiting);
    }
}
