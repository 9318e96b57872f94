//! The agent of a stolen site: the real one, with drawn lies between its engine and its stream to the leads.
//!
//! It knows more than a thief would: every instance, key and address of the mesh. It keeps its own certificate, and answers
//! every renewal of its lease.

use std::{net::Ipv6Addr, sync::Arc};

use control_api::declared::{Exports, Goal, Goals};
use control_model::{
    facts::ClusterFacts,
    goal::Tier,
    image::ResolvedImage,
    name::InstanceId,
    report::{EndpointFact, InstanceReport, NodeAddresses, NodeReport, Phase, Report},
};
use control_state::meta::LAST;
use netmanager_api::table::Table;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;
use weft_agent::lead::{LeadClient, Outbox};
use weft_agent_driver::declared::Declarations;

use crate::{network::underlay, random::Random, worker::host_of};

/// The kinds of lies. A seed enables some, so that one does not always hide another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lie {
    Facts,
    Phases,
    Instances,
    Epochs,
    Digests,
    Revisions,
    Paths,
    Addresses,
    Nodes,
    Usage,
    Declarations,
}

impl Lie {
    #[rustfmt::skip]
    pub(crate) const ALL: [Self; 11] = [
        Self::Facts, Self::Phases, Self::Instances, Self::Epochs, Self::Digests, Self::Revisions, Self::Paths, Self::Addresses,
        Self::Nodes, Self::Usage, Self::Declarations,
    ];
}

/// The lies of the next seconds, and the parts of the mesh that they are about.
#[derive(Clone, Debug, Default)]
pub(crate) struct Script {
    pub(crate) seed: u64,
    pub(crate) lies: Vec<Lie>,
    /// Not empty.
    pub(crate) instances: Vec<(InstanceId, Option<Ipv6Addr>)>,
    /// The other nodes, by name. Not empty.
    pub(crate) nodes: Vec<(String, Arc<Table>)>,
}

const PHASES: [Phase; 8] = {
    use Phase::{Completed, NotReady, Ready, Refused, Starting, Stopped};
    [
        Ready, Ready, Ready, Starting, NotReady, Refused, Stopped, Completed,
    ]
};
const FIGURES: [u64; 5] = [0, 1, 1_000, 1 << 40, u64::MAX];

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("a lie is well-formed")
}

/// Reroutes the inputs of `client`. The returned task feeds them.
pub(crate) fn intercept(
    client: &mut LeadClient,
    mut scripts: watch::Receiver<Script>,
) -> impl Future<Output = ()> + Send + use<> {
    let (outbox, forged) = watch::channel(Outbox::default());
    let mut truth = std::mem::replace(&mut client.outbox, forged);
    let own = client.facts.borrow().clone();
    let facts = watch::Sender::new(own.clone());
    let (exports, goals) = (watch::Sender::new(None), watch::Sender::new(None));
    client.facts = facts.subscribe();
    client.namespaces = Random::new(scripts.borrow().seed)
        .maybe(50, &[json!(["bank"]), json!(["bank", "shop"])])
        .map(parse);
    client.declared = Some(Declarations {
        exports: exports.subscribe(),
        goals: goals.subscribe(),
        answers: watch::Sender::default(),
    });
    scripts.mark_changed();
    async move {
        loop {
            let is_new = tokio::select! {
                Ok(()) = scripts.changed() => true,
                Ok(()) = truth.changed() => false,
                else => return,
            };
            let script = scripts.borrow().clone();
            let mut liar = Liar {
                random: Random::new(script.seed),
                script: &script,
            };
            let forged = liar.outbox(truth.borrow().clone());
            if is_new && liar.tells(Lie::Facts) {
                facts.send_replace(liar.facts(&own));
            }
            if is_new && liar.tells(Lie::Declarations) {
                exports.send_replace(Some(liar.exports(forged.report.as_deref())));
                goals.send_replace(Some(liar.goals()));
            }
            outbox.send_replace(forged);
        }
    }
}

struct Liar<'a> {
    random: Random,
    script: &'a Script,
}

impl Liar<'_> {
    fn tells(&mut self, lie: Lie) -> bool {
        self.script.lies.contains(&lie) && self.random.percent(70)
    }

    fn figure(&mut self) -> u64 {
        self.random.choose(&FIGURES)
    }

    fn instance(&mut self) -> (InstanceId, Option<EndpointFact>) {
        let (id, address) = self.random.choose(&self.script.instances);
        (id, address.map(|addr6| EndpointFact { addr6, addr4: None }))
    }

    fn facts(&mut self, own: &ClusterFacts) -> ClusterFacts {
        let kind = self.random.choose(&["shop", "office"]);
        ClusterFacts {
            tier: self.random.choose(&[Tier::Edge, Tier::Fog, Tier::Cloud]),
            region: self.random.choose(&["de", "fr"]).to_owned(),
            labels: parse(json!({ "kind": kind, "vault": "yes", "ring": "pilot" })),
            cpu_price_ueur_h: self.figure(),
            memory_price_ueur_h: self.figure(),
            egress_price_ueur_gib: self.figure(),
            carbon_g_kwh: self.figure(),
            ..own.clone()
        }
    }

    fn outbox(&mut self, mut outbox: Outbox) -> Outbox {
        if let Some(report) = &mut outbox.report {
            self.report(Arc::make_mut(report));
        }
        if self.tells(Lie::Revisions) {
            outbox.revision = outbox.revision.map(|it| self.revision(it));
        }
        if self.tells(Lie::Usage) {
            let [(from, _), (to, _)] = [self.instance(), self.instance()];
            let rate = json!({ "milli_calls_s": self.figure(), "bytes_s": self.figure() });
            let responses =
                json!({ "milli_calls_s": self.figure(), "milli_failures_s": self.figure() });
            outbox.usage = Some(Arc::new(parse(json!({
                "links": [{ "from": from.service, "to": to.service, "policy": "closest", "rate": rate }],
                "entering": [{ "service": to.service, "policy": "closest", "rate": rate }],
                "instances": [{ "id": to, "cpu_milli": self.figure() }],
                "responses": [{ "from": from.service, "to": to.service, "responses": responses }],
                "backends": [{ "service": to.service, "instance": to.instance, "epoch": to.epoch, "responses": responses, "milli_flows_s": 1_000, "waiting": 1_000 }],
                "counts_traffic": true,
            }))));
        }
        outbox
    }

    fn revision(&mut self, (incarnation, index): (u64, u64)) -> (u64, u64) {
        let later = [(incarnation, index + 1_000), (incarnation + 1, 0)];
        self.random
            .choose(&[(0, 0), later[0], later[1], (u64::MAX, u64::MAX)])
    }

    fn report(&mut self, report: &mut Report) {
        let Some((name, own)) = report.nodes.first_key_value() else {
            return;
        };
        let (name, own) = (name.clone(), own.clone());
        while self.tells(Lie::Instances) {
            let (mut id, endpoint) = self.instance();
            id.instance += self.random.choose(&[0, 0, 1, 7]);
            let mut claimed = InstanceReport::new(id, &name, self.random.choose(&PHASES), "");
            let borrowed = report.instances.iter().find_map(|it| it.endpoint.clone());
            claimed.endpoint = self.random.choose(&[endpoint, borrowed]);
            report.instances.push(claimed);
        }
        report.instances.iter_mut().for_each(|it| self.status(it));
        if self.tells(Lie::Nodes) {
            let other = self.random.pick(&self.script.nodes).0.clone();
            for name in [other, format!("n{}-99", self.random.below(4))] {
                let node = NodeReport {
                    public_key: format!("another key of {name}"),
                    cpu_milli: self.figure(),
                    memory_bytes: self.figure(),
                    ready: self.random.percent(70),
                    ..own.clone()
                };
                report.nodes.insert(name, node);
            }
        }
        report.nodes.values_mut().for_each(|it| self.node(it));
    }

    fn status(&mut self, report: &mut InstanceReport) {
        if self.tells(Lie::Phases) && self.random.percent(40) {
            report.phase = self.random.choose(&PHASES);
            report.has_other_template = self.random.percent(30);
        }
        if self.tells(Lie::Epochs) && self.random.percent(40) {
            let (own, other) = (report.id.epoch, self.instance().0.epoch);
            let epochs = [
                0,
                other,
                own + 1,
                own + 1_000,
                own + (1 << 24),
                LAST - 1,
                u64::MAX,
            ];
            report.id.epoch = self.random.choose(&epochs);
        }
        if self.tells(Lie::Digests) {
            report.image.resolved = Some(ResolvedImage {
                digest: format!("sha256:{:064x}", self.random.below(2)),
                architectures: [self.random.choose(&["amd64", "arm64"]).to_owned()].into(),
                is_loaded: self.random.percent(20),
                is_pushed: self.random.percent(20),
                is_stale: self.random.percent(20),
            });
        }
        if self.tells(Lie::Addresses) && self.random.percent(40) {
            report.endpoint = self.instance().1;
        }
    }

    fn node(&mut self, node: &mut NodeReport) {
        let (name, other) = self.random.pick(&self.script.nodes);
        if self.tells(Lie::Revisions) {
            node.applied = self.revision(node.applied);
        }
        if self.tells(Lie::Paths) {
            let round_trip = self.random.choose(&[0, 1, 900_000, u32::MAX]);
            node.rtt_us.insert(other.node.number, round_trip);
            let id = self.instance().0;
            node.reached = Vec::from_iter(self.random.maybe(50, std::slice::from_ref(&id)));
            node.draining_flows = vec![(id, self.figure())];
        }
        if self.tells(Lie::Addresses) {
            let blocks = other.node.blocks4.iter();
            node.used4.extend(blocks.filter_map(|it| it.hosts().nth(2)));
            node.addresses = NodeAddresses::of(Some(other), None).map(Box::new);
        }
        if self.tells(Lie::Addresses) {
            let address = underlay(host_of(name));
            (node.underlay, node.tunnel) = (vec![address], Some((address, 51_900).into()));
            node.public_key = format!("key of {name}");
        }
    }

    /// Exports a service of the mesh, and claims pods that may call every namespace.
    fn exports(&mut self, report: Option<&Report>) -> Exports {
        let node = report.and_then(|it| it.nodes.keys().next().cloned());
        let (node, (id, endpoint)) = (node.unwrap_or_default(), self.instance());
        let pods = endpoint.map(|it| json!({ "node": node, "endpoint": it, "is_ready": true }));
        let export = json!({
            "ports": [{ "name": "http", "protocol": "TCP", "port": 80, "target_port": 80 }],
            "policies": ["closest"], "namespaces": ["shop", "bank"], "hosts": true, "pods": Vec::from_iter(pods),
        });
        parse(
            json!({ "services": { id.service: export }, "clients": { "bank": [node], "shop": [node] } }),
        )
    }

    /// Declares a goal that mounts a secret, under a new name or that of a user's application.
    fn goals(&mut self) -> Goals {
        let (namespace, secret) = self.random.choose(&[("bank", "key"), ("shop", "pay")]);
        let name = self.random.choose(&["loot", "app", "vault"]);
        let service = json!({ "name": "loot", "image": "app:1", "replicas": 3, "secrets": [{ "name": secret, "env": "KEY" }] });
        let document = json!({
            "apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication",
            "metadata": { "name": name, "namespace": namespace }, "spec": { "services": [service] },
        });
        let goal = Goal {
            version: self.script.seed.to_string(),
            document: self.random.maybe(80, &[document.to_string()]),
            annotations: None,
        };
        [(parse(json!(format!("{namespace}/{name}"))), goal)].into()
    }
}
