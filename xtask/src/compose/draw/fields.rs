//! A service's fields, except for its mounts.

use serde_json::{Value, json};

use super::{Draft, SHARED_ALIAS};
use crate::compose::puppets::HOME;

impl Draft<'_> {
    pub(super) fn process(&mut self) {
        let is_plain = self.dice.percent(80);
        self.set("image", json!(if is_plain { "box" } else { "app" }));
        let entrypoints = [json!(["puppet", "own"]), json!("puppet")];
        let commands = match self.maybe(12, "entrypoint", &entrypoints) || !is_plain {
            true => [json!(["a b", "$$HOME"]), json!("-v 'c  d' ${FROM_FILE}")],
            false => [json!(["puppet", "a b"]), json!("sh -c 'exec puppet $$0'")],
        };
        self.maybe(30, "command", &commands);
        let users = ["1000", "1000:1000", "app", "2000:3000", "root"];
        self.maybe(25, "user", &users.map(Value::from));
        self.maybe(15, "working_dir", &[json!("/tmp"), json!("/made/here")]);
        for field in ["tty", "stdin_open", "init", "read_only"] {
            self.maybe(12, field, &[json!(true)]);
        }
        self.maybe(8, "labels", &[json!({ "team": "shop" })]);
        self.maybe(5, "logging", &[json!({ "options": { "max-size": "1m" } })]);
    }

    pub(super) fn environment(&mut self) {
        let variables = [
            ("PRESET", json!("own")),
            ("PRESET", Value::Null),
            ("FROM_SHELL", Value::Null),
            ("FROM_FILE", Value::Null),
            ("EMPTY", json!("")),
            ("NUMBER", json!(8)),
            ("MODE", json!("${UNSET:-fallback}-${FROM_SHELL}-$$x")),
            ("HOME", json!("/tmp")),
        ];
        for _ in 0..self.dice.index(3) {
            let (name, value) = self.dice.choose(&variables);
            self.service.fields["environment"][name] = value;
        }
        let optional = json!([{ "path": "absent.env", "required": false }, "app.env"]);
        if self.maybe(15, "env_file", &[json!("app.env"), optional]) {
            let text = "# settings\nMODE=listed\nQUOTED=\"a b\"\nPRESET=listed\n";
            self.file("app.env", (0o644, 0), Some(text));
        }
    }

    pub(super) fn privileges(&mut self) {
        self.maybe(8, "cap_drop", &[json!(["ALL"]), json!(["NET_RAW"])]);
        self.maybe(8, "cap_add", &[json!(["NET_ADMIN"]), json!(["CHOWN"])]);
        self.maybe(6, "group_add", &[json!(["4000"]), json!(["staff"])]);
        self.maybe(6, "security_opt", &[json!(["no-new-privileges:true"])]);
        let sysctls = ["net.core.somaxconn", "net.ipv4.tcp_keepalive_time"];
        if let Some(name) = self.dice.maybe(8, &sysctls) {
            self.set("sysctls", json!({ name: 777 }));
            self.probe(&format!("say sysctl $(sysctl -n {name})"));
        }
    }

    pub(super) fn limits(&mut self) {
        let files = [json!(2000), json!({ "soft": 1500, "hard": 3000 })];
        if self.maybe(8, "ulimits", &files.map(|it| json!({ "nofile": it }))) {
            self.probe("say nofile $(ulimit -Sn) $(ulimit -Hn)");
        }
        if self.maybe(6, "mem_limit", &[json!("128m")]) {
            self.probe(
                "say mem_limit $(cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes)",
            );
        }
        self.maybe(10, "shm_size", &[json!("16m"), json!(33_554_432)]);
    }

    pub(super) fn life(&mut self) {
        let policies: &[_] = match self.service.ends {
            Some(0) => &["no", "on-failure", "on-failure:2"],
            Some(_) => &["no", "on-failure:1", "on-failure:2"],
            None => &[
                "always",
                "always",
                "unless-stopped",
                "unless-stopped",
                "on-failure",
                "on-failure:1",
                "no",
            ],
        };
        let policy = self.dice.maybe(70, policies);
        match policy {
            Some("on-failure:1") if self.dice.percent(30) => {
                let policy = json!({ "condition": "on-failure", "max_attempts": 1 });
                self.set("deploy", json!({ "restart_policy": policy }));
            }
            Some(policy) => self.set("restart", json!(policy)),
            None => {}
        }
        if let Some(code) = self.service.ends {
            self.service.fields["environment"]["ENDS"] = json!(code);
            return;
        }
        let healthy = format!("{HOME}/healthy");
        let tests = [
            json!(["CMD", "test", "-e", healthy]),
            json!(format!("test -e {healthy}")),
        ];
        if let Some(mut test) = self.dice.maybe(25, &tests) {
            self.service.is_sick = self.dice.percent(12);
            if self.service.is_sick {
                test = json!("exit 1");
            }
            let retries = if self.service.is_sick { 1 } else { 20 };
            let check = json!({ "test": test, "interval": "3s", "retries": retries });
            self.set("healthcheck", check);
        }
        self.maybe(12, "stop_signal", &[json!("SIGUSR1")]);
        self.maybe(10, "stop_grace_period", &[json!("20s"), json!("1m")]);
        let hook = |line: String| json!([{ "command": ["sh", "-c", line] }]);
        let started = hook(format!("echo $$(id -u) $$PWD $$PRESET >>{HOME}-hook"));
        if self.maybe(12, "post_start", &[started]) {
            self.probe(&format!("say post_start $(cat {HOME}-hook)"));
        }
        let stopping = hook(format!("printf '! stop hook\\tran\\n' >{HOME}/out"));
        // Compose fails to run the hook in a container that has exited.
        let stays_up = matches!(policy, Some("always" | "unless-stopped"));
        self.maybe(if stays_up { 25 } else { 0 }, "pre_stop", &[stopping]);
    }

    pub(super) fn networks(&mut self) {
        let (name, project) = (self.name, self.project.name.clone());
        let mut joined = (self.dice)
            .maybe(35, &[vec!["back"], vec!["default", "back"]])
            .unwrap_or_else(|| vec!["default"]);
        if joined.contains(&"back") && self.project.top["networks"].get("back").is_none() {
            self.project.top["networks"]["back"] = json!({ "internal": self.dice.percent(30) });
        }
        if self.project.top["networks"].get("edge").is_some()
            && (name == "proxy" || self.dice.percent(60))
        {
            joined.push("edge");
        }
        let mut networks = json!({});
        for network in &joined {
            let aliases = [format!("{name}-{network}"), SHARED_ALIAS.to_owned()];
            let alias = self.dice.maybe(25, &aliases);
            networks[network] = json!({ "aliases": Vec::from_iter(&alias) });
            self.service.names.extend(alias);
        }
        if joined != ["default"] || self.service.names.len() > 1 {
            self.set("networks", networks);
        }
        for (field, value) in [
            ("container_name", format!("{project}_{name}_box")),
            ("hostname", format!("host-{}", name.replace('_', "-"))),
        ] {
            if self.maybe(15, field, &[json!(value)]) {
                self.service.names.push(value);
            }
        }
        if self.service.has("hostname") {
            self.probe("say hostname $(hostname) $HOSTNAME $(cat /etc/hostname)");
        }
        let forms = [
            format!("{name}."),
            format!("{name}.{project}_{}", joined[0]),
            format!("{project}-{name}-1"),
        ];
        self.service.names.extend(self.dice.maybe(40, &forms));
        let hosts = [json!(["mail=192.0.2.7"]), json!({ "mail": "192.0.2.7" })];
        if self.maybe(10, "extra_hosts", &hosts) {
            self.probe("say extra_hosts $(awk '/\\smail/ { print $1 }' /etc/hosts)");
        }
        if self.service.ends.is_none() {
            self.ports();
        }
    }

    fn ports(&mut self) {
        let names = ["db", "api", "my_task", "web", "proxy", "cron"];
        let own = names.iter().take_while(|it| **it != self.name).count();
        let own = own
            + if self.project.name.ends_with('n') {
                6
            } else {
                0
            };
        let port = 10_000 + self.seed % 1000 * 12 + own as u64;
        let long = json!([{ "target": 80, "published": port.to_string() }]);
        self.maybe(20, "ports", &[json!([format!("{port}:80")]), long]);
        self.maybe(10, "expose", &[json!(["80"])]);
        if self.service.can_scale() && self.dice.percent(15) {
            match self.dice.percent(50) {
                true => self.set("scale", json!(2)),
                false => self.service.fields["deploy"]["replicas"] = json!(2),
            }
        }
    }

    /// A service depends only on earlier ones, and only on conditions that come true.
    pub(super) fn dependencies(&mut self) {
        let mut needs = Vec::new();
        for (name, other) in &self.project.services {
            if other.has("profiles") || !self.dice.percent(45) {
                continue;
            }
            let condition = match other.ends {
                Some(0) if self.dice.percent(75) => "service_completed_successfully",
                None if other.has("healthcheck") && !other.is_sick => "service_healthy",
                _ => "service_started",
            };
            self.service.fields["depends_on"][name] = json!({ "condition": condition });
            if other.ends.is_none() {
                needs.push(name.clone());
            }
        }
        if let Some(name) = self.dice.maybe(10, &needs) {
            self.set("links", json!([format!("{name}:linked")]));
            self.service.names.push("linked".to_owned());
        }
        if !needs.is_empty() {
            self.service.fields["environment"]["NEEDS"] = json!(needs.join(" "));
        }
    }
}
