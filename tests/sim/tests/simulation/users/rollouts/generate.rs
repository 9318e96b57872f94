//! Draws a fleet's story from a seed. Each seed enables only a few kinds of steps, so that those meet each other often.

use serde_json::{Value, json};

use super::intent::CHECK;
use crate::{
    host::{LEADS, agent_host, cluster_name},
    random::Random,
    users::{
        fields::PASSIVE,
        fleets::FLEET,
        story::{ClusterShape, Story},
    },
    worker::node_name,
};

/// The fields of `spec.fleet`, each with its values. The first is the usual one.
#[rustfmt::skip]
const SETTINGS: [(&str, &[&str]); 3] = [
    ("/clusterSelector", &[
        r#"{"matchLabels":{"kind":"shop"}}"#,
        r#"{"matchExpressions":[{"key":"kind","operator":"In","values":["shop","kiosk"]}]}"#,
        r#"{"matchLabels":{"kind":"shop"},"matchExpressions":[{"key":"ring","operator":"NotIn","values":["pilot"]}]}"#,
        r#"{"matchLabels":{"kind":"shpo"}}"#,
    ]),
    ("/rollout/waves", &[
        r#"[{"clusters":1}]"#,
        r#"[{"clusters":1,"pause":"10s"},{"clusters":2}]"#,
        r#"[{"clusters":2,"pause":"manual"}]"#,
        r#"[{"clusterSelector":{"matchLabels":{"ring":"pilot"}}}]"#,
        r#"[{"clusterSelector":{"matchExpressions":[{"key":"ring","operator":"In","values":["pilot"]}]},"pause":"manual"}]"#,
        r#"[{"clusters":"30%"}]"#,
        r#"[{"clusters":"100%"}]"#,
        "[]",
    ]),
    ("/rollout/maxFailed", &[r#""10%""#, "0", "1", r#""50%""#]),
];

#[rustfmt::skip]
const IMAGES: [&str; 12] = [
    "app:1", "app:2", "app:latest", "app:latest", "app:flaky", "app:flaky", "app:flaky", "app:laggy", "app:tls", "app:slow", "app:crash", "app:typo",
];

/// The kinds of steps that start a revision, and then the others.
const CHANGES: [fn(&mut Generator); 6] = [
    Generator::image,
    Generator::image,
    Generator::field,
    Generator::secret,
    Generator::tag,
    Generator::check,
];
const EVENTS: [fn(&mut Generator); 11] = [
    Generator::setting,
    Generator::steer,
    Generator::steer,
    Generator::label,
    Generator::site_value,
    Generator::pin,
    Generator::site_fault,
    Generator::lead_fault,
    Generator::outage,
    Generator::restore,
    Generator::revert,
];

struct Generator {
    random: Random,
    story: Story,
    spec: Value,
    /// Counts the versions and values, so that each is unique.
    serial: u64,
    /// The steps that undo or complete earlier ones.
    due: Vec<String>,
}

pub(crate) fn story(seed: u64) -> Story {
    let mut random = Random::new(seed ^ 0x7761_7665);
    let shape = ClusterShape {
        workers: 0,
        has_takeover: false,
    };
    let story = Story {
        seed,
        leads: if random.percent(6) { 3 } else { 1 },
        clusters: vec![shape; random.choose(&[3, 3, 3, 4])],
        steps: Vec::new(),
    };
    let has_front = random.percent(25);
    let mut changes = [(); 2].map(|()| random.choose(&CHANGES));
    if has_front {
        changes[0] = random.choose(&[Generator::structure, Generator::image]);
    }
    let mut events = [(); 3].map(|()| random.choose(&EVENTS));
    if story.leads > 1 {
        events[0] = Generator::lead_fault;
    }
    let mut generator = Generator {
        random,
        story,
        spec: Value::Null,
        serial: 0,
        due: Vec::new(),
    };
    generator.begin(has_front);
    // A wave takes 35 s, so only one change is waited for. Three leads are slow to simulate, and get no other.
    let mut waits = vec![
        generator
            .random
            .choose(&["await 40", "await 40", "await 80"]),
    ];
    if generator.story.leads == 1 && generator.random.percent(60) {
        waits.insert(generator.random.index(2), "sleep 4");
    }
    for wait in waits {
        if generator.random.percent(60) {
            generator.random.choose(&events)(&mut generator);
            generator.pause();
        }
        generator.random.choose(&changes)(&mut generator);
        for _ in 0..generator.random.below(3) {
            generator.pause();
            generator.random.choose(&events)(&mut generator);
        }
        generator.push(wait);
    }
    for step in std::mem::take(&mut generator.due) {
        let is_of_leads = step.ends_with(" leads") || step.ends_with(".backup");
        generator.push(step);
        generator.push(if is_of_leads { "sleep 15" } else { "sleep 3" });
    }
    generator.story
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).expect("it is JSON")
}

impl Generator {
    fn push(&mut self, step: impl Into<String>) {
        self.story.steps.push(step.into());
    }

    fn pause(&mut self) {
        if !self.due.is_empty() && self.random.percent(40) {
            let step = self.due.remove(0);
            self.push(step);
        }
        let seconds = self.random.maybe(75, &[1, 3, 6, 12]);
        self.story
            .steps
            .extend(seconds.map(|it| format!("sleep {it}")));
    }

    fn next(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn site(&mut self) -> String {
        cluster_name(self.random.index(self.story.clusters.len()))
    }

    fn begin(&mut self, has_front: bool) {
        let service =
            |name, env| json!({ "name": name, "image": "app:1", "env": env, "minReadySeconds": 1 });
        let front = service("front", json!({ "V": "0", "CALLS": "till" }));
        let mut till = service(
            "till",
            json!({ "V": "0", "SITE": "${cluster.name}", "CURRENCY": "${values.currency}" }),
        );
        till["ports"] = json!([{ "name": "http", "port": 80 }]);
        till["secrets"] = json!([{ "name": "key", "env": "KEY" }]);
        till["image"] = self
            .random
            .choose(&["app:1", "app:latest", "app:latest"])
            .into();
        let waves = parse(self.random.choose(SETTINGS[1].1));
        let fleet = json!({ "clusterSelector": parse(SETTINGS[0].1[0]), "values": { "currency": "EUR" }, "rollout": { "waves": waves, "maxFailed": "10%" } });
        self.spec = json!({ "fleet": fleet, "services": [till, front], "links": [{ "from": "front", "to": "till" }] });
        // Each instance costs time, so most tills call themselves.
        if !has_front {
            self.services().pop();
            self.spec["services"][0]["env"]["CALLS"] = "till".into();
            self.spec["links"][0]["from"] = "till".into();
        }
        let is_quiet = self.random.percent(10);
        let mut rates = String::from("customers");
        for number in 0..self.story.clusters.len() {
            let (site, ring) = (
                cluster_name(number),
                if number == 0 { "pilot" } else { "rest" },
            );
            self.push(format!(
                "weft cluster set {site} --labels kind=shop,ring={ring}"
            ));
            rates += self.random.choose(if is_quiet {
                &[" 0", " 0", " 40"]
            } else {
                &[" 20", " 40", " 80"]
            });
        }
        self.push(rates);
        self.push("weft secret set shop/key --value shared0");
        self.apply();
        // Calls count as steady after three samples.
        self.push(if has_front { "sleep 24" } else { "sleep 16" });
    }

    fn apply(&mut self) {
        let goal =
            json!({ "metadata": { "name": "chain", "namespace": "shop" }, "spec": self.spec });
        self.push(format!("weft apply {goal}"));
    }

    fn services(&mut self) -> &mut Vec<Value> {
        self.spec["services"]
            .as_array_mut()
            .expect("a goal has them")
    }

    /// A service, in a new version.
    fn edit(&mut self, name: &str) -> Option<&mut Value> {
        let version = self.next().to_string();
        let service = self.services().iter_mut().find(|it| it["name"] == name)?;
        service["env"]["V"] = version.into();
        Some(service)
    }

    fn image(&mut self) {
        let count = self
            .services()
            .iter()
            .filter(|it| it["name"] != CHECK)
            .count();
        let (name, image) = match self.random.index(count) {
            1 => (
                "front",
                self.random
                    .choose(&["app:2", "app:mute", "app:mute", "app:crash"]),
            ),
            2 => ("stock", self.random.choose(&IMAGES)),
            _ => ("till", self.random.choose(&IMAGES)),
        };
        let service = self.edit(name).expect("the goal has it");
        let before = std::mem::replace(&mut service["image"], image.into());
        self.apply();
        // Most users mend a bad version with their next one.
        if self.random.percent(70) && !["app:1", "app:2", "app:latest"].contains(&image) {
            self.edit(name).expect("the goal has it")["image"] = before;
        }
    }

    fn field(&mut self) {
        match self.random.below(4) {
            0 => {
                self.spec["fleet"]["values"] = json!({ "currency": format!("EUR{}", self.next()) })
            }
            1 if self.random.percent(30) => self.spec["fleet"]["values"] = json!({}),
            1 => {
                self.spec["services"][0]["replicas"] =
                    (3 - super::intent::replicas(&self.spec["services"][0])).into()
            }
            _ => {
                let field = self.random.pick(PASSIVE);
                self.edit("till").expect("the goal has it")[field.name] = parse(field.values[0]);
            }
        }
        self.apply();
    }

    /// Adds or removes a link, or the service `stock`.
    fn structure(&mut self) {
        let is_of_stock = self.random.percent(50);
        let (from, to) = if is_of_stock {
            ("till", "stock")
        } else {
            ("front", "till")
        };
        let (link, links) = (
            json!({ "from": from, "to": to }),
            self.spec["links"]
                .as_array_mut()
                .expect("the goal has them"),
        );
        let is_added = !links.contains(&link);
        links.retain(|it| *it != link);
        links.extend(is_added.then_some(link));
        let env = self
            .edit(from)
            .and_then(|it| it["env"].as_object_mut())
            .expect("the goal has it");
        match (is_of_stock, is_added) {
            (true, true) => {
                env.insert("CALLS".to_owned(), to.into());
                let stock = json!({
                    "name": to, "image": "app:1", "env": { "V": self.next().to_string() }, "minReadySeconds": 1,
                    "ports": [{ "name": "http", "port": 80 }], "volumes": [{ "name": "data", "mountPath": "/data" }],
                });
                self.services().push(stock);
            }
            (true, false) => {
                env.remove("CALLS");
                self.services().retain(|it| it["name"] != to);
            }
            _ => {}
        }
        self.apply();
    }

    fn check(&mut self) {
        self.services().retain(|it| it["name"] != CHECK);
        self.spec["fleet"]["rollout"]
            .as_object_mut()
            .and_then(|it| it.remove("check"));
        if let Some(image) = self
            .random
            .maybe(85, &["app:done", "app:done", "app:crash"])
        {
            let job = json!({ "name": CHECK, "image": image, "env": { "V": self.next().to_string() }, "restart": "never" });
            self.services().push(job);
            self.spec["fleet"]["rollout"]["check"] = CHECK.into();
        }
        self.edit("till").expect("the goal has it")["image"] =
            self.random.choose(&["app:tls", "app:2"]).into();
        self.apply();
    }

    fn secret(&mut self) {
        if self.random.percent(15) {
            self.push("weft secret delete shop/key");
        }
        let value = if self.random.percent(20) {
            0
        } else {
            self.next()
        };
        let now = self.random.choose(&["", "", " --now"]);
        self.push(format!(
            "weft secret set shop/key --value shared{value}{now}"
        ));
    }

    fn tag(&mut self) {
        if self.random.percent(25) {
            return self.push("weft image push app:latest");
        }
        for _ in 0..self.random.below(3) {
            self.push("docker push app:latest");
        }
        let (service, now) = (
            self.random.choose(&["", "/till"]),
            self.random.choose(&["", "", " --now"]),
        );
        self.push(format!("weft restart {FLEET}{service}{now}"));
        self.due.push("docker push app:latest".to_owned());
    }

    fn setting(&mut self) {
        let (field, values) = self.random.choose(&SETTINGS);
        let value = self.random.choose(values);
        *self.spec["fleet"]
            .pointer_mut(field)
            .expect("the goal has it") = parse(value);
        if self.random.percent(50) {
            self.edit("till");
        }
        self.apply();
        if value.contains("shpo") {
            self.pause();
            self.spec["fleet"]["clusterSelector"] = parse(values[0]);
            self.apply();
        }
    }

    fn steer(&mut self) {
        let verb = self.random.choose(&[
            "rollout pause",
            "rollout promote",
            "rollout promote",
            "rollout abort",
            "rollback",
        ]);
        self.push(format!("weft {verb} {FLEET}"));
        self.due
            .extend((verb == "rollout pause").then(|| format!("weft rollout promote {FLEET}")));
    }

    fn label(&mut self) {
        let is_loop = self.random.percent(25);
        let (change, undo) = self.random.choose(&[
            ("set SITE --label ring=pilot", "set SITE --label ring-"),
            (
                "set SITE --label kind=kiosk --yes",
                "set SITE --label kind=shop",
            ),
            ("set SITE --label kind- --yes", "set SITE --label kind=shop"),
            ("set SITE --labels ring=rest", "set SITE --labels kind=shop"),
            ("drain SITE", "undrain SITE"),
        ]);
        let sites = match is_loop {
            true => Vec::from_iter((0..self.story.clusters.len()).map(cluster_name)),
            false => vec![self.site()],
        };
        for site in sites {
            self.push(format!("weft cluster {}", change.replace("SITE", &site)));
            self.due
                .push(format!("weft cluster {}", undo.replace("SITE", &site)));
        }
        if self.random.percent(30) {
            self.pause();
            self.push(format!("weft rollout prune {FLEET}"));
        }
    }

    fn site_value(&mut self) {
        let (site, value) = (self.site(), self.next());
        let (step, undo) = match self.random.percent(60) {
            true => (
                format!("cluster set {site} --value currency=CHF{value}"),
                format!("cluster set {site} --unset-value currency"),
            ),
            false => (
                format!("secret set shop/key --cluster {site} --value own{value}"),
                format!("secret delete shop/key --cluster {site}"),
            ),
        };
        self.push(format!("weft {step}"));
        self.due
            .extend(self.random.maybe(50, &[format!("weft {undo}")]));
    }

    fn pin(&mut self) {
        let (site, revision) = (
            self.site(),
            self.random
                .choose(&["", "", " --to-revision 1", " --to-revision 2"]),
        );
        self.push(format!("weft rollout pin {FLEET} {site}{revision}"));
        self.due.extend(
            self.random
                .maybe(70, &[format!("weft rollout release {FLEET} {site}")]),
        );
    }

    fn fault(&mut self, host: &str, times: &[u64]) {
        let (kind, time) = (
            self.random.choose(&["power-off", "cut", "cut", "kill"]),
            self.random.choose(times),
        );
        self.push(format!("{kind} {host} {time}"));
    }

    fn site_fault(&mut self) {
        let site = self.random.index(self.story.clusters.len());
        self.fault(&node_name(agent_host(LEADS, site)), &[3, 15, 40]);
    }

    fn lead_fault(&mut self) {
        match self.story.leads > 1 && self.random.percent(30) {
            true => self.push("weft lead drain"),
            false => self.fault("leader", &[2, 8, 20]),
        }
    }

    fn outage(&mut self) {
        let (seconds, percent) = (
            self.random.choose(&[10, 25, 50]),
            self.random.choose(&[30, 100, 100]),
        );
        self.push(format!("outage {seconds} {percent}"));
    }

    fn restore(&mut self) {
        self.push("weft backup --out mesh.backup");
        self.due.push(
            self.random
                .choose(&["weft restore mesh.backup", "replace leads"])
                .to_owned(),
        );
    }

    fn revert(&mut self) {
        self.push("snapshot leads");
        self.due.push("revert leads".to_owned());
    }
}
