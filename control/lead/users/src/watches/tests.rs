use std::{collections::BTreeMap, net::IpAddr};

use control_api::watch::WatchEvent;
use control_model::{
    facts::ClusterFacts,
    goal::{self, Tier},
    name::{Name, Slot},
    report::{EndpointFact, InstanceReport, NodeReport, Phase, Report},
    table::BindingState,
};
use control_planner::plan::{self, Inputs};
use control_raft::Replica;
use control_state::{
    command::{Batch, Command},
    meta::Mesh,
};
use proptest::prelude::*;
use serde_json::Value;

use super::*;
use crate::show;

const KINDS: [Kind; 6] = [
    Kind::Applications,
    Kind::Services,
    Kind::Bindings,
    Kind::Clusters,
    Kind::Nodes,
    Kind::Migrations,
];
const CLUSTERS: [&str; 2] = ["edge", "fog"];

struct WatchedReplica {
    replica: Replica,
    watches: Arc<Watches>,
}

impl WatchedReplica {
    fn new(watches: Watches) -> Self {
        let watches = Arc::new(watches);
        let observer = watches.clone();
        let replica = Replica::new(move |base| observer.record_changes(base));
        Self { replica, watches }
    }
}

impl std::ops::Deref for WatchedReplica {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        &self.replica
    }
}

type Items = BTreeMap<String, Value>;

fn listed(base: &KnowledgeBase, kind: Kind) -> Items {
    let things = show::things(base, kind).into_iter();
    let item = |thing: &_| serde_json::to_value(show::item(base, thing).unwrap()).unwrap();
    things
        .map(|thing| (thing.to_string(), item(&thing)))
        .collect()
}

/// Somebody who keeps what a watch tells.
struct Reader {
    watcher: Watcher,
    items: Items,
    at: Revision,
}

impl Reader {
    /// Begins to watch, knowing `items` at `from`, or nothing.
    fn start(replica: &WatchedReplica, kind: Kind, from: Option<u64>, items: Items) -> Self {
        let begun = replica.read(|base| replica.watches.watch(base, kind, from));
        let (watcher, first) = begun.unwrap();
        let at = watcher.at();
        let mut reader = Self { watcher, items, at };
        let mut text = Vec::new();
        first.into_iter().for_each(|line| line.write(&mut text));
        reader.hear(&text);
        reader
    }

    /// Keeps what it is told; how many lines told it nothing new.
    fn hear(&mut self, text: &[u8]) -> usize {
        let lines = text.split(|byte| *byte == b'\n');
        let mut known = 0;
        for line in lines.filter(|line| !line.is_empty()) {
            let changed = match serde_json::from_slice(line).unwrap() {
                WatchEvent::Put { key, item } => {
                    self.items.insert(key, Value::clone(&item)) != Some(item)
                }
                WatchEvent::Delete { key } => self.items.remove(&key).is_some(),
                WatchEvent::Bookmark { revision } => {
                    assert!(revision > self.at, "{revision} after {}", self.at);
                    self.at = revision;
                    true
                }
                end @ WatchEvent::End { .. } => panic!("{end:?}"),
            };
            known += usize::from(!changed);
        }
        known
    }

    /// Takes one step.
    fn step(&mut self) -> Result<bool, CutOff> {
        let Some(lines) = self.watcher.take()? else {
            return Ok(false);
        };
        assert_eq!(self.hear(&lines), 0, "{}", String::from_utf8_lossy(&lines));
        assert_eq!(self.at, self.watcher.at());
        Ok(true)
    }

    /// Takes all steps that there are.
    fn read(&mut self) {
        while self.step().unwrap() {}
    }
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Apply { app: u8, replicas: u8 },
    Delete { app: u8 },
    Plan,
    Report { cluster: usize, ready: u8 },
    Lost { cluster: usize },
    Register { cluster: usize },
    Drain { cluster: usize },
    Move { to: usize },
    Forget { cluster: usize },
}

fn event() -> impl Strategy<Value = Event> {
    let cluster = || 0..CLUSTERS.len();
    prop_oneof![
        4 => (0u8..3, 0u8..4).prop_map(|(app, replicas)| Event::Apply { app, replicas }),
        1 => (0u8..3).prop_map(|app| Event::Delete { app }),
        8 => Just(Event::Plan),
        8 => (cluster(), any::<u8>()).prop_map(|(cluster, ready)| Event::Report { cluster, ready }),
        1 => cluster().prop_map(|cluster| Event::Lost { cluster }),
        2 => cluster().prop_map(|cluster| Event::Register { cluster }),
        1 => cluster().prop_map(|cluster| Event::Drain { cluster }),
        3 => cluster().prop_map(|to| Event::Move { to }),
        1 => cluster().prop_map(|cluster| Event::Forget { cluster }),
    ]
}

fn cluster(at: usize) -> Name {
    CLUSTERS[at].parse().unwrap()
}

fn application(app: u8, replicas: u8) -> Command {
    let goal = format!(
        "\
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: {{ name: app{app} }}
spec:
  services:
    - {{ name: front, image: front, ports: [{{ name: http, port: 80 }}] }}
    - {{ name: back, image: back, replicas: {replicas} }}
"
    );
    Command::Apply(goal::parse(&goal).unwrap().remove(0).into())
}

fn register(base: &KnowledgeBase, at: usize) -> Command {
    Command::RegisterCluster {
        cluster: cluster(at),
        session: base.meta().index() + 1,
        facts: Box::new(ClusterFacts::new(Tier::Edge, "de")),
        term: 0,
    }
}

/// A cluster's report, with one bit of `ready` per binding.
fn report(base: &KnowledgeBase, at: usize, ready: u8) -> Command {
    let name = cluster(at);
    let node = |number: u8| NodeReport {
        ready: true,
        cpu_milli: 8_000,
        memory_bytes: 8 << 30,
        public_key: format!("key of {number}"),
        underlay: vec![IpAddr::from([127, 0, 0, number])],
        applied: (0, base.meta().index()),
        ..NodeReport::default()
    };
    let bindings = base.bindings().iter().flat_map(|(slot, bindings)| {
        let bindings = bindings.iter();
        bindings.map(move |(epoch, binding)| (slot, *epoch, &**binding))
    });
    let instance = |(i, (slot, epoch, binding)): (u32, (&Slot, u64, &_))| {
        let control_state::bindings::Binding { state, .. } = binding;
        let is_ready = ready.rotate_right(i) & 1 == 1;
        InstanceReport {
            endpoint: Some(EndpointFact {
                addr6: format!("fd00:1:2::{epoch:x}").parse().unwrap(),
                addr4: None,
            }),
            ..InstanceReport::new(
                slot.at(epoch),
                &format!("n{}", i % 2),
                match state {
                    BindingState::Stopping => Phase::Stopped,
                    _ if is_ready => Phase::Ready,
                    _ => Phase::NotReady,
                },
                "",
            )
        }
    };
    let here = bindings.filter(|(_, _, binding)| binding.cluster == name);
    Command::Report {
        session: base.clusters().get(&name).map_or(0, |it| it.session),
        report: Box::new(Report {
            nodes: [0, 1].map(|it| (format!("n{it}"), node(it))).into(),
            instances: (0..).zip(here).map(instance).collect(),
        }),
        cluster: name,
    }
}

/// The entry that comes of an event.
fn entry(base: &KnowledgeBase, event: Event) -> Batch {
    let now = base.meta().log_time_ms() + 1_000;
    let commands = match event {
        Event::Apply { app, replicas } => vec![application(app, replicas)],
        Event::Delete { app } => vec![Command::Delete {
            application: format!("default/app{app}").parse().unwrap(),
        }],
        Event::Plan => plan::plan(base, &Inputs::default(), now),
        Event::Report { cluster, ready } => vec![report(base, cluster, ready)],
        Event::Lost { cluster: at } => vec![Command::Lost {
            session: base.clusters().get(&cluster(at)).map_or(0, |it| it.session),
            cluster: cluster(at),
        }],
        Event::Register { cluster } => vec![register(base, cluster)],
        Event::Drain { cluster: at } => vec![Command::DrainCluster {
            cluster: cluster(at),
        }],
        Event::Move { to } => {
            let slots = base.bindings().keys();
            let moves = slots.filter_map(|it| plan::request_move(base, it, &cluster(to), now).ok());
            moves.take(1).collect()
        }
        Event::Forget { cluster: at } => vec![Command::ForgetCluster {
            cluster: cluster(at),
            abandon: true,
        }],
    };
    Batch {
        log_time_ms: now,
        commands,
    }
}

fn founding() -> Batch {
    let mesh = Mesh {
        name: "demo".to_owned(),
        prefix6: "fd00:1:2::/48".parse().unwrap(),
        prefix4: None,
        seed: 1,
        incarnation: 0,
        lease_ms: 10_000,
    };
    let base = KnowledgeBase::default();
    let commands = vec![
        Command::InitMesh(mesh),
        register(&base, 0),
        register(&base, 1),
        application(0, 2),
    ];
    Batch {
        log_time_ms: 1_000,
        commands,
    }
}

fn write(replica: &WatchedReplica, batch: &Batch) {
    replica.write(|base| base.apply(base.meta().index() + 1, batch));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn a_watch_matches_a_list_from_whatever_revision_and_at_whatever_lead(
        events in prop::collection::vec(event(), 1..60),
        left in any::<prop::sample::Index>(),
    ) {
        // One is watched all the time; the other never was, and is where the watchers come back to.
        let (replica, other) = (WatchedReplica::new(Watches::default()), WatchedReplica::new(Watches::default()));
        write(&replica, &founding());
        write(&other, &founding());
        let mut readers = KINDS.map(|kind| Reader::start(&replica, kind, None, Items::new()));
        let mut lists = vec![KINDS.map(|kind| replica.read(|base| listed(base, kind)))];
        for event in events {
            let batch = replica.read(|base| entry(base, event));
            write(&replica, &batch);
            write(&other, &batch);
            let lists_now = KINDS.map(|kind| replica.read(|base| listed(base, kind)));
            for ((kind, reader), now) in KINDS.iter().zip(&mut readers).zip(&lists_now) {
                reader.read();
                prop_assert_eq!(&reader.items, now, "{:?} after {:?}", kind, event);
            }
            lists.push(lists_now);
        }
        let left = left.index(lists.len());
        let known = lists[left].clone();
        for ((kind, known), now) in KINDS.into_iter().zip(known).zip(&lists[lists.len() - 1]) {
            for replica in [&replica, &other] {
                let from = Some(left as u64 + 1);
                let mut back = Reader::start(replica, kind, from, known.clone());
                back.read();
                prop_assert_eq!(&back.items, now, "{:?} from {:?}", kind, from);
            }
        }
    }
}

fn watched(replica: &WatchedReplica) -> usize {
    replica.watches.feeds().len()
}

#[test]
fn a_step_is_found_once_for_all_and_not_at_all_when_nobody_watches() {
    let replica = WatchedReplica::new(Watches::default());
    write(&replica, &founding());
    assert_eq!(watched(&replica), 0);
    let start = || Reader::start(&replica, Kind::Applications, None, Items::new());
    let (mut one, mut two) = (start(), start());
    assert_eq!(watched(&replica), 1);
    let batch = replica.read(|base| entry(base, Event::Delete { app: 0 }));
    write(&replica, &batch);
    let lines = [&mut one, &mut two].map(|it| it.watcher.take().unwrap().unwrap());
    assert_eq!(lines[0].as_ptr(), lines[1].as_ptr());
    drop(one);
    assert_eq!(watched(&replica), 1);
    drop(two);
    assert_eq!(watched(&replica), 0);
}

#[test]
fn who_reads_too_slowly_is_cut_off_and_goes_on_from_where_they_were() {
    let replica = WatchedReplica::new(Watches {
        unread: 1_000,
        ..Watches::default()
    });
    write(&replica, &founding());
    let start = || Reader::start(&replica, Kind::Applications, None, Items::new());
    let (mut slow, mut quick) = (start(), start());
    // Some 250 bytes each: nobody misses anything yet, and then one does.
    for replicas in [3, 4, 5, 6, 7, 8, 9] {
        let batch = replica.read(|base| entry(base, Event::Apply { app: 0, replicas }));
        write(&replica, &batch);
        quick.read();
    }
    assert_eq!(slow.step(), Err(CutOff));
    assert_eq!(quick.at, replica.read(revision));
    drop(quick);
    assert_eq!(watched(&replica), 0, "nobody is left");
    let new = start();
    assert_eq!(slow.step(), Err(CutOff), "its place is nobody else's");
    drop(new);
    let from = Some(slow.at.index);
    let mut back = Reader::start(&replica, Kind::Applications, from, slow.items.clone());
    back.read();
    let now = replica.read(|base| listed(base, Kind::Applications));
    assert_eq!(back.items, now);
}

#[test]
fn a_lead_that_was_sent_a_snapshot_tells_what_is_different_and_knows_no_steps_to_there() {
    let (replica, ahead) = (
        WatchedReplica::new(Watches::default()),
        WatchedReplica::new(Watches::default()),
    );
    write(&replica, &founding());
    write(&ahead, &founding());
    let mut reader = Reader::start(&replica, Kind::Applications, None, Items::new());
    for event in [
        Event::Delete { app: 0 },
        Event::Apply {
            app: 1,
            replicas: 1,
        },
    ] {
        let batch = ahead.read(|base| entry(base, event));
        write(&ahead, &batch);
    }
    let snapshot = ahead.read(Clone::clone);
    replica.write(|base| *base = snapshot);
    reader.read();
    assert_eq!(reader.items.keys().collect::<Vec<_>>(), ["default/app1"]);
    assert_eq!(reader.at.index, 3);
    let between = replica.read(|base| replica.watches.watch(base, Kind::Applications, Some(2)));
    assert_eq!(between.unwrap_err(), Compacted);
}

#[test]
fn who_watches_when_the_mesh_is_restored_is_cut_off() {
    let replica = WatchedReplica::new(Watches::default());
    write(&replica, &founding());
    let mut reader = Reader::start(&replica, Kind::Nodes, None, Items::new());
    let backup = Box::new(replica.read(KnowledgeBase::sketch));
    let batch = Batch {
        log_time_ms: 2_000,
        commands: vec![Command::Restore(backup)],
    };
    write(&replica, &batch);
    assert_eq!(reader.step(), Err(CutOff));
    assert_eq!(replica.read(revision).incarnation, 1);
}
