//! Seeded meshes of 20 clusters: instances of lost or drained clusters are placed again, and constant input converges.
//!
//! Agents here run what they are told and say that it is ready, as long as a node has room. `WEFT_SEEDS=7,100` tries a hundred
//! meshes from seed 7 on; without it a few are tried. The long tests need `--ignored`.

use std::{collections::BTreeMap, fmt::Write};

use control_model::{
    fake_cluster::{Cluster, Node, Schedule},
    host::{ManagedBy, NodePath},
    name::ServiceName,
    placement::Load,
    report::Report,
};
use control_state::{
    assignment,
    command::{Batch, NodeData},
    fixture::founded,
    table,
};
use weft_rig::random::Random;

use super::*;

const CLUSTERS: usize = 20;
const MINUTE_MS: u64 = 60_000;
const NODE: Load = Load {
    cpu_milli: 8_000,
    memory: 32 << 30,
    gpus: 0,
    disk: 0,
};

#[derive(Clone)]
struct Site {
    name: Name,
    at: (u64, u64),
    session: u64,
    cluster: Cluster,
    is_there: bool,
    /// The last entry whose orders it has.
    seen: u64,
    last: Option<Report>,
}

#[derive(Clone)]
struct Mesh {
    kb: KnowledgeBase,
    now_ms: u64,
    sites: Vec<Site>,
    tried: PlanCache,
}

/// The free room of each node.
fn room(cluster: &Cluster) -> impl Iterator<Item = (&str, Load)> {
    cluster.nodes.keys().map(|node| {
        let taken = cluster.running.values().filter(|(on, _)| on == node);
        (&**node, taken.fold(NODE, |has, (_, load)| has.minus(*load)))
    })
}

fn distance_us(a: &Site, b: &Site) -> u32 {
    let way = a.at.0.abs_diff(b.at.0) + a.at.1.abs_diff(b.at.1);
    300 + u32::try_from(way).unwrap() * 100
}

impl Mesh {
    /// A mesh in which applications ask for so much of the clusters' processing power, percent.
    fn new(seed: u64, load_percent: u64) -> Self {
        let mut random = Random::new(seed);
        let mut mesh = Self {
            kb: founded(),
            now_ms: 10_000,
            sites: Vec::new(),
            tried: PlanCache::default(),
        };
        let level = control_model::feature::LEVEL;
        mesh.entry(vec![Command::RaiseLevel { level }]);
        let mut capacity = 0;
        let mut node = Node::default();
        node.report.host.managed_by = Some(ManagedBy::Worker);
        (node.report.cpu_milli, node.report.memory_bytes) = (NODE.cpu_milli, NODE.memory);
        for number in 0..CLUSTERS {
            let tier = *random.pick(&[Tier::Cloud, Tier::Fog, Tier::Edge]);
            let mut facts = facts(tier, 20_000 + random.below(80_000));
            facts.carbon_g_kwh = 50 + random.below(600);
            facts.region = (*random.pick(&["de", "fr"])).to_owned();
            let name = name(&format!("c{number:02}"));
            let nodes = (0..1 + random.below(2)).map(|node| format!("n{node}"));
            let cluster = Cluster::new(name.as_str(), nodes, &node);
            capacity += cluster.nodes.len() as u64 * NODE.cpu_milli;
            let site = Site {
                name,
                at: (random.below(200), random.below(200)),
                session: number as u64 + 1,
                cluster,
                is_there: true,
                seen: 0,
                last: None,
            };
            mesh.entry(vec![Command::RegisterCluster {
                cluster: site.name.clone(),
                session: site.session,
                facts: Box::new(facts),
                term: 0,
            }]);
            mesh.sites.push(site);
        }
        // The second time the nodes know each other's numbers.
        mesh.run(2_000, 1_000);
        let mut asked = 0;
        let mut number = 0;
        while asked < capacity * load_percent / 100 {
            let (goal, cpu_milli) = goal(&mut random, number);
            let application = control_model::goal::parse(&goal).unwrap().remove(0);
            mesh.entry(vec![Command::Apply(application.into())]);
            mesh.run(1_000, 1_000);
            asked += cpu_milli;
            number += 1;
        }
        mesh
    }

    fn entry(&mut self, commands: Vec<Command>) -> Vec<bool> {
        let batch = Batch {
            log_time_ms: self.now_ms,
            commands,
        };
        let outcomes = self.kb.apply(self.kb.meta().index() + 1, &batch);
        for (command, outcome) in batch.commands.iter().zip(&outcomes) {
            if let Err(refusal) = outcome {
                assert!(!matches!(command, Command::Apply(_)), "{refusal}");
            }
        }
        outcomes.iter().map(Result::is_ok).collect()
    }

    /// Lets so much time pass; returns the moves that began.
    fn run(&mut self, for_ms: u64, step_ms: u64) -> Vec<String> {
        let end_ms = self.now_ms + for_ms;
        let mut moves = Vec::new();
        while self.now_ms < end_ms {
            self.now_ms += step_ms;
            for at in 0..self.sites.len() {
                self.report(at);
            }
            let inputs = inputs();
            let mut commands = follow_up(&self.kb, &inputs, self.now_ms);
            let draft = Draft::of((&self.kb, &inputs, self.now_ms), &self.tried, None);
            let part = draft.place(|| false);
            self.tried.extend(part.tried);
            commands.extend(part.commands);
            if commands.is_empty() {
                continue;
            }
            let started = commands.iter().map(|it| match it {
                Command::StartMigration(start) => Some(format!(
                    "{} s: {} to {} ({:?})",
                    self.now_ms / 1_000,
                    start.slot,
                    start.to,
                    start.reason
                )),
                _ => None,
            });
            let started: Vec<_> = started.collect();
            let done = self.entry(commands).into_iter();
            moves.extend(
                started
                    .into_iter()
                    .zip(done)
                    .filter_map(|(it, is_done)| it.filter(|_| is_done)),
            );
        }
        moves
    }

    /// Runs a site's agent and reports any change.
    fn report(&mut self, at: usize) {
        if !self.sites[at].is_there {
            return;
        }
        let (name, seen) = (&self.sites[at].name, self.sites[at].seen);
        let is_due = self.now_ms - self.kb.clusters()[name].reported_ms >= 10_000;
        let mut migrations = self.kb.bindings().migrations().values();
        let is_quiet = migrations.all(|it| !it.state.is_running());
        let has_orders = seen == 0 || self.kb.orders_changed(name, seen);
        if is_quiet && !is_due && !has_orders {
            return;
        }
        let orders = assignment::project(&self.kb, name);
        let drained = self.kb.clusters().node_orders(name);
        self.sites[at].seen = self.kb.meta().index();
        self.sites[at].cluster.follow(&orders, |cluster, _, needs| {
            let usable = room(cluster).filter(|(node, _)| !drained.contains_key(*node));
            match usable.max_by_key(|(_, free)| free.cpu_milli) {
                Some((node, free)) if free.covers(needs) => Schedule::On(node.to_owned()),
                _ => Schedule::Refuse,
            }
        });
        let report = self.report_of(at);
        if is_due || self.sites[at].last.as_ref() != Some(&report) {
            let site = &mut self.sites[at];
            site.last = Some(report.clone());
            let command = Command::Report {
                cluster: site.name.clone(),
                session: site.session,
                report: Box::new(report),
            };
            assert_eq!(self.entry(vec![command]), [true]);
        }
    }

    fn report_of(&mut self, at: usize) -> Report {
        let site = &self.sites[at];
        let moving = self
            .kb
            .bindings()
            .migrations()
            .iter()
            .filter(|(_, it)| it.state.is_running());
        let (mut reached, mut draining_flows) = (Vec::new(), Vec::new());
        for (slot, it) in moving {
            reached.push(slot.at(it.target));
            draining_flows.push((slot.at(it.source), 0));
        }
        let rtt_us = self.sites.iter().flat_map(|other| {
            let nodes = self.kb.clusters()[&other.name].nodes.values();
            nodes.map(|node| (node.number, distance_us(site, other)))
        });
        let rtt_us: BTreeMap<u32, u32> = rtt_us.collect();
        let site = &mut self.sites[at];
        for (name, node) in &mut site.cluster.nodes {
            // Projecting every table takes too long: the first gives the addresses, the others count as applied.
            if node.number().is_none()
                && let Some(table) = table::project(&self.kb, &site.name, name)
            {
                node.apply(&table);
            }
            node.report.applied = (u64::MAX, 0);
            node.report.rtt_us = rtt_us.clone();
            node.report.reached = reached.clone();
            node.report.draining_flows = draining_flows.clone();
        }
        site.cluster.report()
    }

    fn lose(&mut self, at: usize) {
        let site = &mut self.sites[at];
        site.is_there = false;
        let (cluster, session) = (site.name.clone(), site.session);
        self.entry(vec![Command::Lost { cluster, session }]);
    }

    fn drain(&mut self, at: usize) {
        let cluster = self.sites[at].name.clone();
        self.entry(vec![Command::DrainCluster { cluster }]);
    }

    fn drain_node(&mut self, at: usize) {
        let node = NodePath {
            cluster: self.sites[at].name.clone(),
            node: "n0".into(),
        };
        assert_eq!(
            self.entry(vec![Command::DrainNode {
                node,
                data: NodeData::Keep
            }]),
            [true]
        );
    }

    /// The slots that run nowhere, or in a cluster or on a node that is to be empty.
    fn homeless(&self) -> Vec<Slot> {
        let slots = self.kb.applications().iter().flat_map(|(app, state)| {
            let services = state.spec.services.iter();
            services.flat_map(|(service, goal)| {
                let service = app.service(service);
                (0..goal.replicas).map(move |instance| service.slot(instance))
            })
        });
        slots
            .filter(|slot| {
                let live = self.kb.bindings().live(slot).filter(|(_, it)| {
                    it.phase == Phase::Ready && !self.kb.clusters().is_on_drained_node(it)
                });
                let cluster = live.and_then(|(_, it)| self.kb.clusters().get(&it.cluster));
                cluster.is_none_or(|it| {
                    it.state != ClusterState::Ready || it.drained_since_ms.is_some()
                })
            })
            .collect()
    }

    /// A place for all of `slots` of one application at once, found by trying them all: free room on a node, and every limit.
    fn fits(&self, slots: &[Slot]) -> Option<Vec<(Slot, Name)>> {
        let mut free: BTreeMap<(usize, &str), Load> = BTreeMap::new();
        for (at, site) in self.sites.iter().enumerate() {
            let known = &self.kb.clusters()[&site.name];
            if !site.is_there || known.drained_since_ms.is_some() {
                continue;
            }
            let usable =
                room(&site.cluster).filter(|(node, _)| !known.drained_nodes.contains_key(*node));
            free.extend(usable.map(|(node, left)| ((at, node), left)));
        }
        let mut found = Vec::new();
        self.try_next(slots, &mut free, &mut found).then(|| {
            let named = found.into_iter();
            named
                .map(|(slot, at)| (slot, self.sites[at].name.clone()))
                .collect()
        })
    }

    fn try_next(
        &self,
        slots: &[Slot],
        free: &mut BTreeMap<(usize, &str), Load>,
        found: &mut Vec<(Slot, usize)>,
    ) -> bool {
        let Some((slot, rest)) = slots.split_first() else {
            return self.holds_limits(found);
        };
        let goal = self.kb.applications().goal(&slot.service).unwrap();
        let needs = Load::of(&goal.requests);
        for at in 0..self.sites.len() {
            let facts = &self.kb.clusters()[&self.sites[at].name].facts;
            let want = &goal.constraints;
            let is_right = (want.tiers.is_empty() || want.tiers.contains(&facts.tier))
                && (want.residency.is_empty() || want.residency.contains(&facts.region));
            let nodes = free.range((at, "")..(at + 1, ""));
            let freest = nodes.max_by_key(|(_, free)| free.cpu_milli);
            let Some((node, had)) = freest.map(|(node, free)| (*node, *free)) else {
                continue;
            };
            if !is_right || !had.covers(needs) {
                continue;
            }
            free.insert(node, had.minus(needs));
            found.push((slot.clone(), at));
            if self.holds_limits(found) && self.try_next(rest, free, found) {
                return true;
            }
            found.pop();
            free.insert(node, had);
        }
        false
    }

    /// Whether every caller is near enough to the instances that it calls, once `found` are where they are tried.
    fn holds_limits(&self, found: &[(Slot, usize)]) -> bool {
        let Some((first, _)) = found.first() else {
            return true;
        };
        let app = first.service.app();
        let at = |service: &ServiceName| -> Vec<usize> {
            let goal = self.kb.applications().goal(service).unwrap();
            let slots = (0..goal.replicas).map(|instance| service.slot(instance));
            let place = |slot: Slot| {
                let tried = found.iter().find(|(it, _)| *it == slot);
                tried.map(|(_, at)| *at).or_else(|| {
                    let (_, live) = self.kb.bindings().live(&slot)?;
                    let site = self.sites.iter().position(|it| it.name == live.cluster)?;
                    self.sites[site].is_there.then_some(site)
                })
            };
            slots.filter_map(place).collect()
        };
        let links = &self.kb.applications()[&app].spec.links;
        links.iter().all(|link| {
            let Some(limit) = link.max_latency else {
                return true;
            };
            let called = at(&link.to);
            let near = |from: &usize| {
                let is_near = |to: &usize| {
                    from == to || distance_us(&self.sites[*from], &self.sites[*to]) <= limit.as_us()
                };
                called.iter().all(is_near)
            };
            at(&app.service(&link.from)).iter().all(near)
        })
    }

    /// Asserts that nothing is pending, or waits to leave, for which there is a place.
    fn check_nothing_waits(&self, what: &str) {
        let mut by_app: BTreeMap<_, Vec<Slot>> = BTreeMap::new();
        for slot in self.homeless() {
            by_app.entry(slot.service.app()).or_default().push(slot);
        }
        for (app, slots) in by_app {
            // One alone, then all of them: what is joined by limits fits only together.
            let alone = slots
                .iter()
                .find_map(|slot| self.fits(std::slice::from_ref(slot)));
            let found = alone.or_else(|| (slots.len() <= 4).then(|| self.fits(&slots)).flatten());
            let Some(found) = found else {
                continue;
            };
            let slot = &found[0].0;
            let known = explain::explain(&self.kb, &slot.service, self.now_ms);
            panic!("{what}: {app} waits with {slots:?}, and fits: {found:?}\n{known:#?}");
        }
    }
}

/// An application of the kinds that there are: a chain of services, some near each other, some bound to a tier or a region.
fn goal(random: &mut Random, number: usize) -> (String, u64) {
    let services = 1 + random.below(9);
    let mut yaml = format!(
        "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: a{number:03} }}\nspec:\n  services:\n"
    );
    let mut total = 0;
    for service in 0..services {
        let cpu = 500 * (1 + random.below(4));
        let has_one_writer = random.one_in(8);
        let replicas = if has_one_writer {
            1
        } else {
            1 + random.below(2)
        };
        total += cpu * replicas;
        let constraints = match random.below(8) {
            0 => "{ tier: [cloud, fog] }",
            1 => "{ tier: [fog, edge] }",
            2 => "{ residency: [de] }",
            _ => "{}",
        };
        let writers = if has_one_writer { "one" } else { "many" };
        writeln!(
            yaml,
            "    - {{ name: s{service}, command: [s], replicas: {replicas}, writers: {writers}, constraints: {constraints}, \
             requests: {{ cpu: {cpu}m, memory: 128Mi }}, ports: [{{ name: http, port: 80 }}] }}"
        )
        .unwrap();
    }
    if services > 1 {
        writeln!(yaml, "  links:").unwrap();
    }
    for service in 1..services {
        let from = random.below(service);
        let limit = match random.one_in(3) {
            true => format!(", maxLatency: {}ms", 2 + random.below(15)),
            false => String::new(),
        };
        let rate = random.below(300);
        writeln!(
            yaml,
            "    - {{ from: s{from}, to: s{service}, rate: {rate}{limit} }}"
        )
        .unwrap();
    }
    let mut weight = || random.below(4);
    let weights = [weight(), weight(), weight(), 1 + weight()];
    let [energy, cost, latency, performance] = weights;
    writeln!(
        yaml,
        "  weights: {{ energy: {energy}, cost: {cost}, latency: {latency}, performance: {performance} }}"
    )
    .unwrap();
    (yaml, total)
}

/// `WEFT_REST=120,3600` overrides the rest times in seconds, for tuning.
fn inputs() -> Inputs {
    let mut inputs = Inputs::default();
    if let Ok(text) = std::env::var("WEFT_REST") {
        let mut seconds = text.split(',').map(|it| it.parse::<u64>().unwrap());
        inputs.rest_ms = seconds.next().unwrap() * 1_000;
        inputs.moved_rest_ms = seconds.next().unwrap() * 1_000;
    }
    inputs
}

/// The first seed and how many: those of `WEFT_SEEDS`, else these few.
fn seeds(few: u64) -> std::ops::Range<u64> {
    let Ok(text) = std::env::var("WEFT_SEEDS") else {
        return 1..1 + few;
    };
    let (first, count) = text.split_once(',').unwrap_or((&text, "1"));
    let [first, count] = [first, count].map(|it| it.parse::<u64>().unwrap());
    first..first + count
}

#[test]
#[ignore = "takes minutes: cargo xtask unit --long"]
fn whatever_cluster_is_lost_or_drained_nothing_waits_that_would_fit() {
    for seed in seeds(1) {
        for load in [50, 70] {
            let mut mesh = Mesh::new(seed, load);
            mesh.run(2 * MINUTE_MS, 2_000);
            mesh.check_nothing_waits(&format!("seed {seed}, load {load}"));
            let step = match std::env::var("WEFT_SEEDS") {
                Ok(_) => 1,
                Err(_) => 11,
            };
            for at in (0..CLUSTERS).step_by(step) {
                for (what, fault) in [
                    ("loss", Mesh::lose as fn(&mut Mesh, usize)),
                    ("drain", Mesh::drain),
                    ("drain of a node", Mesh::drain_node),
                ] {
                    // By default only the fuller mesh has a node drained, which keeps the test short.
                    if what == "drain of a node" && load == 50 && step > 1 {
                        continue;
                    }
                    let mut mesh = mesh.clone();
                    fault(&mut mesh, at);
                    mesh.run(5 * MINUTE_MS, 2_000);
                    mesh.check_nothing_waits(&format!("seed {seed}, load {load}, {what} of {at}"));
                }
            }
        }
    }
}

#[test]
#[ignore = "takes minutes: cargo xtask unit --long"]
fn constant_input_comes_to_rest_within_ten_minutes() {
    // With seeds of its own: both loads, and long enough that what has moved may move again.
    let (loads, minutes) = match std::env::var("WEFT_SEEDS") {
        Ok(_) => (50..=70, 100),
        Err(_) => (50..=50, 25),
    };
    for seed in seeds(1) {
        for load in loads.clone().step_by(20) {
            let mut mesh = Mesh::new(seed, load);
            mesh.run(10 * MINUTE_MS, 2_000);
            let moves = mesh.run(minutes * MINUTE_MS, MINUTE_MS / 2);
            assert_eq!(moves, [""; 0], "seed {seed}, load {load}");
        }
    }
}
