//! Each kind of change costs a lead the same in a small mesh and in a large one, by allocations and visited records.

use std::collections::{BTreeMap, BTreeSet};

use control_api::stream::ToAgent;
use control_model::{
    assignment::Assignment,
    facts::ClusterFacts,
    fake_cluster::{Cluster, Node, Schedule},
    goal::{self, Tier},
    name::{AppName, Name},
    placement::Measurements,
};
use control_planner::{
    explain::Outlook,
    health::{Evidence, History},
    plan::{Inputs, Planner},
};
use control_raft::Replica;
use control_state::{
    command::{Batch, Command},
    table::Table,
    visits,
};
use weft_lead_leader::health::Rota;

use super::{records, tables::SentState};
use crate::{confinement, fixture};

/// The tables of these anchors name every site, so they have no agents here.
const CLOUDS: usize = 2;
const NOW_MS: u64 = 1_000;

/// A cluster's agent, and its stream at the lead.
struct Agent {
    cluster: Cluster,
    tables: BTreeMap<String, Table>,
    orders: Vec<Assignment>,
    sent: SentState,
    records: (u64, records::Stamps),
}

/// A leader with a fleet, and its agents.
struct Mesh {
    replica: Replica,
    planner: Planner,
    rota: Rota,
    agents: BTreeMap<Name, Agent>,
    /// The entry up to which the streams were woken.
    woken: u64,
}

fn name(number: usize) -> Name {
    format!("c{number:04}").parse().unwrap()
}

fn register(number: usize) -> Command {
    let (tier, kind) = match number < CLOUDS {
        true => (Tier::Cloud, "cloud"),
        false => (Tier::Edge, "shop"),
    };
    let labels =
        [("kind", kind), ("name", name(number).as_str())].map(|it| (it.0.into(), it.1.into()));
    Command::RegisterCluster {
        cluster: name(number),
        session: 1,
        facts: Box::new(ClusterFacts {
            labels: labels.into(),
            ..ClusterFacts::new(tier, "de")
        }),
        term: 0,
    }
}

/// An application of two services, of which one calls the other.
fn goal(name: &str, spec: &str, service: &str) -> Command {
    let text = format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {name} }}\nspec: {{ {spec}
  services: [{{ name: a, command: [a], {service} }}, {{ name: b, command: [b], ports: [{{ name: p, port: 80 }}], {service} }}],
  links: [{{ from: a, to: b }}] }}"
    );
    Command::Apply(goal::parse(&text).unwrap().remove(0).into())
}

/// An application in the first shop.
fn own_goal(more: &str) -> Command {
    let labels = format!("constraints: {{ labels: {{ name: {} }} }}", name(CLOUDS));
    goal("own", "", &format!("{labels}, {more}"))
}

impl Mesh {
    fn new(clusters: usize) -> Self {
        let mut mesh = Self {
            replica: Replica::default(),
            planner: Planner::default(),
            rota: Rota::with_turns(8),
            agents: BTreeMap::new(),
            woken: 0,
        };
        mesh.replica.write(|base| *base = fixture::base());
        (0..clusters).for_each(|it| mesh.join(it));
        let fleet = "fleet: { clusterSelector: { matchLabels: { kind: shop } } },";
        mesh.apply(vec![goal("shop", fleet, "")]);
        mesh.converge();
        mesh
    }

    fn join(&mut self, number: usize) {
        let name = name(number);
        let agent = Agent {
            cluster: Cluster::new(
                name.as_str(),
                ["n".to_owned()].into_iter(),
                &Node::default(),
            ),
            tables: BTreeMap::new(),
            orders: Vec::new(),
            sent: SentState::default(),
            records: Default::default(),
        };
        self.apply(vec![register(number)]);
        self.agents.insert(name.clone(), agent);
        self.report(&name);
        self.agents.get_mut(&name).unwrap().sent.takes_patches = true;
        if number < CLOUDS {
            self.agents.remove(&name);
        }
    }

    fn apply(&self, commands: Vec<Command>) {
        let batch = Batch {
            log_time_ms: NOW_MS,
            commands,
        };
        let outcomes = (self.replica).write(|base| base.apply(base.meta().index() + 1, &batch));
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }

    fn report(&self, cluster: &Name) {
        let mut report = Box::new(self.agents[cluster].cluster.report());
        (self.replica).read(|base| confinement::confine(base, cluster, &mut report));
        let (cluster, session) = (cluster.clone(), 1);
        self.apply(vec![Command::Report {
            cluster,
            session,
            report,
        }]);
    }

    /// A round of a cluster's stream. Returns true if its agent has something to report.
    fn serve(&mut self, name: &Name) -> bool {
        let Some(agent) = self.agents.get_mut(name) else {
            return false;
        };
        let messages = self.replica.read(|base| {
            let (seen, held) = &mut agent.records;
            if base.records_changed(name, std::mem::replace(seen, base.meta().index())) {
                let due = records::due(base, name, held).into_iter();
                held.extend(due.filter_map(|(app, it)| Some((app, it?.stamp))));
            }
            let mut messages = Vec::from_iter(agent.sent.begin(base, name));
            while agent.sent.is_looking() {
                messages.extend(agent.sent.look(base, name));
            }
            messages
        });
        for message in &messages {
            match message {
                ToAgent::Tables(tables) => agent.tables.extend(tables.clone()),
                ToAgent::Patch(it) => agent.tables.extend(it.apply(|node| agent.tables.get(node))),
                ToAgent::Assignments(it) => agent.orders.clone_from(&it.list),
                ToAgent::Reordered(it) => {
                    agent.orders = it.clone().apply(std::mem::take(&mut agent.orders)).list;
                }
                other => panic!("{other:?}"),
            }
        }
        (agent.cluster).follow(&agent.orders, |_, _, _| Schedule::On("n".to_owned()));
        (agent.tables.iter()).for_each(|(node, table)| agent.cluster.node(node).apply(table));
        !messages.is_empty() && !self.replica.read(|base| base.clusters().is_lost(name))
    }

    /// Plans, serves the streams and takes the reports, until nothing changes. Then it judges the mesh's health.
    fn converge(&mut self) {
        let (inputs, measurements) = (Inputs::default(), Measurements::default());
        loop {
            let before = self.replica.write(|base| {
                let before = base.meta().index();
                (self.planner).pass(base, (&inputs, NOW_MS), &measurements, None);
                before
            });
            let woken: BTreeSet<Name> = self.replica.read(|base| {
                let seen = std::mem::replace(&mut self.woken, base.meta().index());
                let some = base
                    .clusters_changed_since(seen)
                    .map(|it| it.cloned().collect());
                some.unwrap_or_else(|| base.clusters().keys().cloned().collect())
            });
            for name in &woken {
                if self.serve(name) {
                    self.report(name);
                }
            }
            if self.replica.read(|base| base.meta().index()) == before {
                break;
            }
        }
        let evidence = Evidence {
            history: History::default(),
            measurements: &measurements,
            calls: None,
        };
        // By then no instance is on trial.
        self.rota.judge(&self.replica, &evidence, NOW_MS + 60_000);
    }

    /// The allocations, their bytes and the visited records for a change and all that follows from it.
    fn cost(&mut self, change: Change) -> [u64; 3] {
        visits::take();
        let counted = allocation_counter::measure(|| {
            change(self);
            self.converge();
        });
        [
            counted.count_total,
            counted.bytes_total,
            visits::take() as u64,
        ]
    }

    fn change_cluster(&mut self, change: impl FnOnce(&mut Cluster)) {
        change(&mut self.agents.get_mut(&name(CLOUDS)).unwrap().cluster);
        self.report(&name(CLOUDS));
    }
}

fn own() -> AppName {
    "default/own".parse().unwrap()
}

type Change = fn(&mut Mesh);

const CHANGES: [(&str, Change); 11] = [
    ("an empty entry", |it| it.apply(vec![Command::Tick])),
    ("a new endpoint", |it| {
        it.change_cluster(|it| {
            let id = it.running.keys().next_back().unwrap().clone();
            it.node("n").attach(&id);
        });
    }),
    ("a new application", |it| it.apply(vec![own_goal("")])),
    ("the response to a goal", |it| {
        let outlook =
            |base: &_| Outlook::of_pending(base, &own(), NOW_MS, &Measurements::default());
        let service = own().service(&"a".parse().unwrap());
        assert_eq!(
            it.replica
                .read(outlook)
                .explain([service], |_, _| None)
                .len(),
            1
        );
    }),
    ("more replicas", |it| {
        it.apply(vec![own_goal("replicas: 2")])
    }),
    ("an update", |it| {
        it.apply(vec![own_goal("replicas: 2, env: { A: b }")])
    }),
    ("a deletion", |it| {
        it.apply(vec![Command::Delete { application: own() }])
    }),
    ("a node that is not ready", |it| {
        it.change_cluster(|it| it.node("n").report.ready = false)
    }),
    ("a lost site", |it| {
        let (cluster, session) = (name(CLOUDS + 1), 1);
        it.apply(vec![Command::Lost { cluster, session }]);
    }),
    ("a site that returns", |it| {
        it.apply(vec![register(CLOUDS + 1)]);
        it.report(&name(CLOUDS + 1));
    }),
    ("a new node", |it| {
        it.change_cluster(|it| {
            let more = Cluster::new("other", ["m".to_owned()].into_iter(), &Node::default());
            it.nodes.extend(more.nodes);
        });
    }),
];

#[test]
fn no_change_costs_more_in_a_mesh_of_three_times_the_size() {
    // A smaller fleet is looked through in every step.
    let mut meshes = [Mesh::new(260), Mesh::new(780)];
    let mut grown = Vec::new();
    for (kind, change) in CHANGES {
        let [small, large] = meshes.each_mut().map(|it| it.cost(change));
        println!("{kind}: {small:?} and {large:?} allocations, bytes and visited records");
        // The trees are deeper, and split at other times.
        if (0..3).any(|it| large[it] > small[it] + small[it] / 20) {
            grown.push(kind);
        }
    }
    assert_eq!(grown, [""; 0]);
}
