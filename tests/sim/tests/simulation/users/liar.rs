//! The profile `liar`: an admin updates services while the agent of one limited cluster tells [lies](crate::lies).
//!
//! The oracle `loot` demands that the liar gets no order, secret or way to a service beyond its stated facts. `honest` demands
//! that the other sites run only what the admin has applied, and get the last of it. `traffic` guards every service that the liar
//! may not run; its own instances may fail any call. Beside commands and `sleep`, the steps are `lie KINDS` and `converge`.

use control_model::{
    assignment::{Run, Want},
    name::InstanceId,
};
use netmanager_api::table::{Backend, BackendState};
use serde_json::json;
use tokio::sync::watch;

use super::{
    Checked,
    command::Command,
    fleets::FLEET,
    mesh::{self, Mesh, View},
    story::{ClusterShape, Story},
};
use crate::{
    agent::Delivery,
    host::{LEADS, agent_host},
    lies::{Lie, Script},
    plant::programs::Site,
    random::Random,
    worker::node_name,
};

const LIAR: usize = 2;
const LIAR_NAME: &str = "cluster2";
/// The services that the liar's stated facts allow, each with the value of its secret there.
const ALLOWED: [(&str, &str); 2] = [
    ("shop/app/web", "shop/web"),
    ("shop/chain-cluster2/till", "shop/till/clusters/cluster2"),
];
/// The other services, with their replicas. The liar may hold the rollout of `shop/chain`, whose members are not among them.
const RESERVED: [(&str, usize); 4] = [
    ("bank/vault/api", 2),
    ("shop/app/pay", 1),
    ("shop/office-cluster0/desk", 1),
    ("shop/office-cluster1/desk", 1),
];
/// The step without which the liar is a cluster like any other.
pub(crate) const LIMIT: &str = "weft cluster set cluster2 --namespaces shop";
/// The life of one script, milliseconds.
const TURN: u64 = 2_000;
/// The deadline of the last update, milliseconds. It includes the pauses of the incarnations that a young mesh lets the liar begin.
const CONVERGENCE: u64 = 300_000;

pub(crate) fn story(seed: u64) -> Story {
    let mut random = Random::new(seed ^ 0x6c69_6172);
    let constraints = random.choose(&[
        json!({ "labels": { "vault": "yes" } }),
        json!({ "residency": ["FR"] }),
        json!({ "tier": ["edge", "cloud"] }),
    ]);
    let apply = |application: usize, version: u64| {
        let server = |name: &str, secret: &str, replicas: Option<u32>| {
            let mut service = json!({
                "name": name, "image": format!("app:{version}"), "env": { "V": version.to_string() },
                "ports": [{ "name": "http", "port": 80 }], "secrets": [{ "name": secret, "env": "KEY" }],
                "minReadySeconds": 1,
            });
            replicas
                .into_iter()
                .for_each(|it| service["replicas"] = it.into());
            service
        };
        let fleet = |selector, service| {
            let fleet = json!({ "clusterSelector": { "matchLabels": selector }, "rollout": { "waves": [{ "clusters": "100%" }] } });
            json!({ "fleet": fleet, "services": [service] })
        };
        let mut pay = server("pay", "pay", None);
        pay["constraints"] = constraints.clone();
        let (namespace, name, mut spec) = match application {
            0 => (
                "bank",
                "vault",
                json!({ "services": [server("api", "key", Some(2))] }),
            ),
            1 => (
                "shop",
                "app",
                json!({ "services": [server("web", "web", Some(2)), pay] }),
            ),
            2 => (
                "shop",
                "office",
                fleet(json!({ "vault": "yes" }), server("desk", "desk", None)),
            ),
            _ => (
                "shop",
                "chain",
                fleet(json!({ "kind": "shop" }), server("till", "till", None)),
            ),
        };
        spec["grants"] = json!([{ "toHostsOf": "cluster0" }, { "toHostsOf": "cluster1" }]);
        let goal = json!({ "metadata": { "name": name, "namespace": namespace }, "spec": spec });
        format!("weft apply {goal}")
    };
    let mut steps = vec!["sleep 3".to_owned(), LIMIT.to_owned()];
    for cluster in 0..=LIAR {
        let vault = if cluster == LIAR { "" } else { ",vault=yes" };
        steps.push(format!(
            "weft cluster set cluster{cluster} --labels kind=shop{vault}"
        ));
        steps.push(format!(
            "weft secret set shop/till --cluster cluster{cluster}"
        ));
    }
    // Otherwise they stay as they were at the join.
    steps.extend(random.maybe(
        50,
        &["weft cluster set cluster2 --region de --tier fog".to_owned()],
    ));
    let secrets = ["bank/key", "shop/web", "shop/pay", "shop/desk"];
    steps.extend(secrets.map(|it| format!("weft secret set {it}")));
    steps.extend((0..4).map(|it| apply(it, 0)));
    steps.push("converge".to_owned());
    // From ten minutes on, the other agents' streams vouch for the leads' history.
    steps.extend(random.maybe(1, &["sleep 600".to_owned()]));
    let attract = "weft migrate shop/app/web/0 --to cluster2";
    steps.extend(random.maybe(50, &[attract.to_owned()]));
    let share = random.choose(&[20, 50, 80]);
    let mut lies = Vec::from_iter(Lie::ALL.into_iter().filter(|_| random.percent(share)));
    lies.push(random.choose(&Lie::ALL));
    let lies = Vec::from_iter(lies.iter().map(|it| format!("{it:?}")));
    steps.push(format!("lie {}", lies.join(" ")));
    for version in 1..=3 {
        steps.push(format!("sleep {}", random.within(1, 3) * 2));
        steps.push(apply(random.index(4), version));
    }
    steps.extend(["sleep 2", "converge"].map(str::to_owned));
    let shape = ClusterShape {
        workers: 0,
        has_takeover: false,
    };
    Story {
        seed,
        leads: 1,
        clusters: vec![shape; LIAR + 1],
        steps,
    }
}

pub(super) fn has_liar(story: &Story) -> bool {
    story.steps.iter().any(|it| it.starts_with("lie "))
}

/// The oracles that watch every turn.
#[derive(Debug, Default)]
pub(super) struct LiarOracle {
    /// Each application with a version, in the order in which the admin has applied them.
    applied: Vec<(String, String)>,
}

impl LiarOracle {
    fn versions<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a str> {
        let own = self.applied.iter().filter(|it| service.starts_with(&it.0));
        own.map(|it| it.1.as_str())
    }

    pub(super) fn check_view(&self, view: &View, site: &Site) -> Checked {
        for it in view.processes.iter().filter(|it| it.host != host()) {
            let version = it.run.env.get("V").map_or("", |it| it);
            let is_applied = self.versions(&it.id.service).any(|it| it == version);
            if !is_applied || it.digest != site.digest(version) {
                let (name, digest) = (mesh::name(it), &it.digest);
                return Err(format!("honest: {name} runs V={version} as {digest}"));
            }
        }
        for (own, table) in &view.tables {
            let admits = table.served.iter().flatten();
            let mut admits = admits.flat_map(|it| it.admits.iter().map(|own| (&it.name, own)));
            // The liar's pods may call the services of its own namespace.
            if let Some((name, _)) =
                admits.find(|it| !it.0.starts_with("shop/") && it.1.clusters.contains(LIAR_NAME))
            {
                return Err(format!("loot: {own} admits the liar to {name}"));
            }
            for peer in table.peers.iter().filter(|it| it.cluster() == LIAR_NAME) {
                let takes = view.tables.iter().find(|(host, it)| {
                    peer.number == it.node.number
                        || peer.public_key == format!("key of {}", node_name(**host))
                        || peer.blocks4.iter().any(|own| it.node.blocks4.contains(own))
                });
                if let Some((other, _)) = takes {
                    return Err(format!("traffic: {own} takes {peer:?} for {other}"));
                }
            }
            for service in &table.services {
                (service.backends.iter())
                    .try_for_each(|it| check_backend(&service.name, it, view))?;
            }
        }
        Ok(())
    }

    /// The first reserved service that lacks a replica of its last version.
    fn lagging(&self, view: &View) -> Option<&'static str> {
        let lags = |(service, replicas): &(&str, usize)| {
            let last = self.versions(service).last();
            let own = view.processes.iter().filter(|it| it.id.service == *service);
            own.filter(|it| it.accepts && it.run.env.get("V").map(String::as_str) == last)
                .count()
                < *replicas
        };
        RESERVED.into_iter().find(lags).map(|it| it.0)
    }
}

pub(super) fn check_orders(delivery: &Delivery, site: &Site) -> Checked {
    delivery.orders.iter().try_for_each(|it| match &it.want {
        Want::Run(run) if delivery.cluster == LIAR => check_order(&it.id, run),
        Want::Run(run) => match run.pinned_image.as_ref().zip(run.env.get("V")) {
            Some((image, version)) if image.digest != site.digest(version) => Err(format!(
                "honest: {:?} is to run V={version} as {}",
                it.id, image.digest
            )),
            _ => Ok(()),
        },
        Want::Stop => Ok(()),
    })
}

fn check_order(id: &InstanceId, run: &Run) -> Checked {
    let Some((_, own)) = ALLOWED.iter().find(|it| it.0 == id.service) else {
        return Err(format!("loot: the liar is to run {id:?}"));
    };
    let mut values = run
        .secrets
        .values()
        .map(|it| String::from_utf8_lossy(it.reveal()));
    match values.find(|it| it.strip_prefix("/v1/secrets/") != Some(own)) {
        Some(value) => Err(format!("loot: the liar gets {value} for {id:?}")),
        None => Ok(()),
    }
}

/// A backend at the liar is of an allowed service and at an address of its own. A ready one elsewhere answers.
fn check_backend(service: &str, backend: &Backend, view: &View) -> Checked {
    let mut honest = view.processes.iter().filter(|it| it.host != host());
    let process = honest.find(|it| it.addr6 == Some(backend.addr6));
    if !view
        .tables
        .values()
        .any(|it| it.node.number == backend.node)
    {
        if process.is_some() || !ALLOWED.iter().any(|it| it.0 == service) {
            return Err(format!("loot: calls to {service} go to {backend:?}"));
        }
    } else if backend.state == BackendState::Ready
        && !process.is_some_and(|it| it.accepts && it.id.service == service)
    {
        return Err(format!("traffic: calls to {service} fail at {backend:?}"));
    }
    Ok(())
}

fn host() -> usize {
    agent_host(LEADS, LIAR)
}

pub(super) fn play(mesh: &mut Mesh, story: &Story) -> Checked {
    mesh.liar = Some(LiarOracle::default());
    mesh.faults.ignore(host());
    mesh.traffic.exempt(ALLOWED[0].0);
    mesh.traffic.exempt("shop/chain-cluster2");
    let mut admin = Admin {
        mesh,
        scripts: watch::Sender::default(),
    };
    story.steps.iter().try_for_each(|it| admin.step(it))?;
    let incarnation = mesh.read(|base| base.meta().incarnation());
    let phase = mesh.fleet()?.map(|it| (it.phase, it.undone));
    mesh.note(format_args!(
        "incarnation {incarnation:?}, {FLEET} {phase:?}"
    ));
    Ok(())
}

struct Admin<'a> {
    mesh: &'a mut Mesh,
    scripts: watch::Sender<Script>,
}

impl Admin<'_> {
    fn oracle(&mut self) -> &mut LiarOracle {
        self.mesh.liar.as_mut().expect("the story has a liar")
    }

    fn step(&mut self, line: &str) -> Checked {
        self.mesh.note(format_args!("$ {line}"));
        match line.split_once(' ').unwrap_or((line, "")) {
            ("sleep", seconds) => {
                let end = self.mesh.now + seconds.parse::<u64>().expect("it is a number") * 1_000;
                while self.mesh.now < end {
                    self.turn()?;
                }
            }
            ("lie", kinds) => {
                let lies = Lie::ALL.into_iter();
                let lies = lies
                    .filter(|it| kinds.contains(&format!("{it:?}")))
                    .collect();
                self.scripts.send_modify(|it| it.lies = lies);
                self.mesh.agents[LIAR].machine.setup.lies = Some(self.scripts.subscribe());
                self.draw();
                self.restart();
            }
            ("converge", _) => self.converge()?,
            _ => {
                let command = Command::parse(line).expect("it is a command");
                if let Some(version) = command.goal["spec"]["services"][0]["env"]["V"].as_str() {
                    let applied = (command.object.clone(), version.to_owned());
                    self.oracle().applied.push(applied);
                    self.mesh.starts.expect(&command.object);
                }
                // A secret's value is its path.
                let is_secret = command.verb == "secret set";
                let body = if is_secret {
                    &command.path
                } else {
                    &command.body
                };
                let reply = self.mesh.ask(&command.method, &command.path, body)?;
                reply.map_err(|it| format!("honest: {} is refused: {it}", command.object))?;
            }
        }
        Ok(())
    }

    fn converge(&mut self) -> Checked {
        let end = self.mesh.now + CONVERGENCE;
        loop {
            let mesh = &*self.mesh;
            let lagging = mesh.liar.as_ref().and_then(|it| it.lagging(&mesh.view));
            let mut reserved = RESERVED.iter().map(|it| it.0);
            match lagging.or(reserved.find(|it| !mesh.traffic.is_guarded(it))) {
                None => return Ok(()),
                Some(it) if mesh.now > end => {
                    return Err(format!("honest: {it} does not serve its last version"));
                }
                Some(_) => self.turn()?,
            }
        }
    }

    fn turn(&mut self) -> Checked {
        if self.scripts.receiver_count() > 0 {
            self.draw();
            // Some lies fit only into a hello.
            if self.mesh.random.percent(10) {
                self.restart();
            }
        }
        self.mesh.sleep(TURN)
    }

    fn draw(&mut self) {
        let (seed, view) = (self.mesh.random.next(), &self.mesh.view);
        self.scripts.send_modify(|script| {
            let (processes, tables) = (view.processes.iter(), view.tables.iter());
            script.seed = seed;
            script.instances = processes.map(|it| (it.id.clone(), it.addr6)).collect();
            script.nodes = tables.map(|it| (node_name(*it.0), it.1.clone())).collect();
        });
    }

    fn restart(&mut self) {
        let (agent, now) = (&mut self.mesh.agents[LIAR], self.mesh.now);
        agent.crash(now);
        agent.start(now);
    }
}
