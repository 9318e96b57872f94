//! Weaves the guards of secrets into a story: stated facts, agents that report false ones, and restricted namespaces.
//!
//! It draws from a stream of its own, and only for every third seed, so the other seeds' stories do not depend on it.

use serde_json::{Value, json};

use super::{shrink::edit_goals, story::Story};
use crate::{host::cluster_name, random::Random};

/// A service's `constraints`, and the fact that they rest on.
struct Rule {
    constraints: &'static str,
    fact: &'static str,
    fitting: &'static str,
    unfitting: &'static str,
}

#[rustfmt::skip]
const RULES: [Rule; 4] = [
    Rule { constraints: r#"{"residency":["DE"]}"#, fact: "region", fitting: "de", unfitting: "fr" },
    Rule { constraints: r#"{"tier":["edge","fog"]}"#, fact: "tier", fitting: "fog", unfitting: "cloud" },
    Rule { constraints: r#"{"labels":{"vault":"yes"}}"#, fact: "labels", fitting: "vault=yes", unfitting: "vault=no" },
    Rule { constraints: "{}", fact: "namespaces", fitting: "shop,team,bank", unfitting: "shop,team" },
];

/// The oracle judges only the values that are set after a statement.
const NEW_SECRETS: [&str; 2] = ["weft secret set bank/key", "weft secret set shop/key"];

struct Weaver {
    random: Random,
    rule: &'static Rule,
    clusters: usize,
}

pub(super) fn weave(story: Story) -> Story {
    if story.seed % 3 != 2 {
        return story;
    }
    let mut random = Random::new(story.seed ^ 0x6775_6172);
    let mut weaver = Weaver {
        rule: random.pick(&RULES),
        random,
        clusters: story.clusters.len(),
    };
    let mut story = weaver.guard_shop(&story);
    let settled = story.steps.iter().position(|it| it == "settle");
    let mut rest = story.steps.split_off(settled.expect("each story has it"));
    // The new steps take the time of these.
    rest.truncate(rest.len().div_ceil(2));
    story.steps.extend(weaver.bank());
    if weaver.rule.fact == "labels" {
        let line = "weft cluster set cluster0 --labels vault=yes";
        story.steps.insert(0, line.to_owned());
    }
    let mut rest = Vec::from_iter(rest.into_iter().map(|it| vec![it]));
    let mut episodes = vec![weaver.statement(), weaver.restriction()];
    if weaver.random.chance(400) {
        episodes.push(weaver.own_limit());
    }
    for episode in episodes {
        let mut at = 0;
        for steps in episode {
            at = weaver.random.within(at + 1, rest.len() as u64 + 1);
            rest.insert(at as usize, steps);
        }
    }
    story.steps.extend(rest.into_iter().flatten());
    story
}

/// Groups of steps in their order. Other steps come between the groups.
type Episode = Vec<Vec<String>>;

impl Weaver {
    fn cluster(&mut self) -> String {
        cluster_name(self.random.within(0, self.clusters as u64) as usize)
    }

    fn constraints(&self) -> Value {
        serde_json::from_str(self.rule.constraints).expect("it is JSON")
    }

    /// Gives the services of the story a secret, and perhaps the constraints, unless they have their own.
    fn guard_shop(&mut self, story: &Story) -> Story {
        let constraints = self.random.chance(400).then(|| self.constraints());
        edit_goals(story, |spec| {
            let services = spec["services"].as_array_mut().into_iter().flatten();
            for service in services.filter(|it| it["name"] == "web" || it["name"] == "db") {
                let fields = service.as_object_mut().expect("it is an object");
                let secrets = json!([{ "name": "key", "env": "KEY" }]);
                fields.entry("secrets").or_insert(secrets);
                if let Some(constraints) = &constraints {
                    fields.entry("constraints").or_insert(constraints.clone());
                }
            }
        })
    }

    fn bank(&mut self) -> [String; 2] {
        let mut service = json!({
            "name": "api", "image": "app:1", "env": { "V": "0" }, "ports": [{ "name": "http", "port": 80 }],
            "secrets": [{ "name": "key", "path": "/run/key" }], "constraints": self.constraints(),
        });
        if self.random.chance(300) {
            service["volumes"] = json!([{ "name": "data", "mountPath": "/data" }]);
        }
        let grants = (0..self.clusters).map(|it| json!({ "toHostsOf": cluster_name(it) }));
        let spec = json!({ "services": [service], "grants": Vec::from_iter(grants) });
        let goal = json!({ "metadata": { "name": "vault", "namespace": "bank" }, "spec": spec });
        [NEW_SECRETS[0].to_owned(), format!("weft apply {goal}")]
    }

    /// A command that may start an instance in the cluster.
    fn start_in(&mut self, cluster: &str) -> String {
        match self.random.within(0, 4) {
            0 => "weft restart bank/vault/api".to_owned(),
            1 => "weft scale bank/vault/api 3".to_owned(),
            _ => format!("weft migrate bank/vault/api/0 --to {cluster}"),
        }
    }

    /// The admin rules a cluster out, and its agent claims to fit.
    fn statement(&mut self) -> Episode {
        let (cluster, rule) = (self.cluster(), self.rule);
        let (fact, value) = match self.random.chance(250) {
            true => ("namespaces", *self.random.pick(&["team", "bank", "''"])),
            false => (rule.fact, rule.unfitting),
        };
        let mut stating = vec![format!("weft cluster set {cluster} --{fact} {value}")];
        stating.extend(NEW_SECRETS.map(str::to_owned));
        let lying = vec![
            format!("reconfigure {cluster} --{} {}", rule.fact, rule.fitting),
            "sleep 5".to_owned(),
            self.start_in(&cluster),
        ];
        let mut episode = vec![stating];
        if self.random.chance(700) {
            episode.insert(usize::from(self.random.chance(700)), lying);
        }
        if self.random.chance(400) {
            episode.push(vec![format!("weft cluster set {cluster} --unset {fact}")]);
        }
        episode
    }

    /// An honest agent accepts only some namespaces.
    fn own_limit(&mut self) -> Episode {
        let (cluster, accepted) = (self.cluster(), self.random.pick(&["shop,team", "bank"]));
        let mut episode = vec![vec![
            format!("reconfigure {cluster} --namespaces {accepted}"),
            "sleep 5".to_owned(),
            self.start_in(&cluster),
        ]];
        if self.random.chance(300) {
            episode.push(vec![format!("reconfigure {cluster}")]);
        }
        episode
    }

    fn restriction(&mut self) -> Episode {
        let namespace = self.random.pick(&["bank", "bank", "shop"]);
        let mut episode = vec![
            vec![format!("weft namespace restrict {namespace}")],
            vec![format!("read {namespace}")],
        ];
        if self.random.chance(300) {
            episode.push(vec![format!("weft namespace unrestrict {namespace}")]);
        }
        episode
    }
}
