//! A day with a fleet of three shops: its own check, an alert, values, a pinned site and a dead machine.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_rig::{outcome::Outcome, wait::wait};

use super::{DEADLINE, Lab};
use crate::{
    build, conda,
    demo::{
        mesh::{Mesh, find, text},
        report::{Report, seconds},
    },
    host,
};

const TOPOLOGY: &str = "
clusters:
  - { name: cloud, lead: true }
  - { name: graz, network: nat, facts: { tier: edge, labels: { kind: shop, ring: pilot } } }
  - { name: bern, network: nat, facts: { tier: edge, labels: { kind: shop } } }
  - { name: linz, network: nat, facts: { tier: edge, labels: { kind: shop } } }
";
const PROMETHEUS: &str = "prometheus=2.34.0";
/// The rule waits for five minutes.
const ALERT_WITHIN: Duration = Duration::from_secs(420);
/// The exit code of `--wait` for a goal that cannot be met.
const UNDONE: i32 = 3;
const NGINX: &str = r#"cd "$(mktemp -d)"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=web -keyout key -out crt
echo "daemon off; master_process off; pid pid; events {} http { access_log off;
  client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
  server { listen 8443 ssl; ssl_certificate crt; ssl_certificate_key key; return $STATUS $VERSION; } }" >conf
exec nginx -e stderr -p . -c conf"#;

/// A process that ends with the story.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Story<'a> {
    mesh: &'a Mesh,
    report: &'a Report,
}

pub(super) fn run(lab: Lab<'_>) -> Result<()> {
    host::provide(host::Needs::SHOPS)?;
    let prometheus = conda::program(PROMETHEUS, "prometheus")?;
    lab.run(TOPOLOGY, &["--lease", "10"], |mesh, report| {
        mesh.nodes_ready(DEADLINE)?;
        let story = Story { mesh, report };
        let _prometheus = story.hold(&prometheus)?;
        story.check()?;
        story.pin()?;
        story.values()?;
        story.replace()?;
        story.alert();
        Ok(())
    })
}

fn says(output: &str, wanted: &[&str]) -> Result<String> {
    let missing = Vec::from_iter(wanted.iter().filter(|it| !output.contains(**it)));
    ensure!(missing.is_empty(), "{missing:?} is not in: {output}");
    Ok(String::new())
}

fn fleet(kind: &str, rollout: &Value) -> Value {
    json!({ "clusterSelector": { "matchLabels": { "kind": kind } }, "rollout": rollout })
}

fn idle(version: &str) -> Value {
    json!({ "name": "app", "command": ["sleep", "3600"], "env": { "V": version }, "minReadySeconds": 1, "terminationGracePeriodSeconds": 1 })
}

fn web(version: &str, status: u16) -> Value {
    let waves = json!([{ "clusterSelector": { "matchLabels": { "ring": "pilot" } } }]);
    json!({
        "fleet": fleet("shop", &json!({ "waves": waves, "check": "smoke" })),
        "services": [
            { "name": "web", "command": ["sh", "-c", NGINX], "env": { "VERSION": version, "STATUS": status.to_string() },
              "ports": [{ "name": "https", "port": 8443 }], "terminationGracePeriodSeconds": 1 },
            { "name": "customers", "command": ["sh", "-c", "while sleep 0.5; do curl -sk -m 2 https://web:8443; echo; done"],
              "terminationGracePeriodSeconds": 1 },
            { "name": "smoke", "command": ["curl", "-fsSk", "-m", "10", "https://web:8443"], "restart": "never" },
        ],
        "links": [{ "from": "customers", "to": "web" }, { "from": "smoke", "to": "web" }],
    })
}

impl Story<'_> {
    fn file(&self, name: &str, content: &str) -> Result<String> {
        let file = self.mesh.dir().join(name);
        fs::write(&file, content)?;
        Ok(file.display().to_string())
    }

    fn goal(&self, name: &str, spec: &Value) -> Result<String> {
        let goal = json!({ "apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication", "metadata": { "name": name }, "spec": spec });
        self.file("goal.json", &goal.to_string())
    }

    fn apply(&self, name: &str, spec: &Value) -> Result<Outcome> {
        self.mesh.attempt(&[
            "apply",
            "-f",
            &self.goal(name, spec)?,
            "--wait",
            "--timeout",
            "5m",
        ])
    }

    /// Both outputs of a command that must succeed.
    fn weft(&self, words: &str) -> Result<String> {
        let outcome = self
            .mesh
            .attempt(&Vec::from_iter(words.split(' ')))?
            .succeeded()?;
        Ok(outcome.stdout + &outcome.stderr)
    }

    fn data(&self) -> PathBuf {
        Path::new("/var/lib/weft-lab").join(self.mesh.id())
    }

    fn hold(&self, prometheus: &Path) -> Result<Running> {
        self.report
            .step("a typo in the selector holds a rollout, and Prometheus watches");
        let spec = |kind, version| json!({ "fleet": fleet(kind, &json!({})), "services": [idle(version)] });
        self.apply("typo", &spec("shop", "1"))?.succeeded()?;
        self.apply("typo", &spec("shops", "2"))?.exited(UNDONE)?;
        let settings = json!({
            "global": { "scrape_interval": "5s", "evaluation_interval": "5s" },
            "rule_files": [build::root().join("examples/monitoring/alerts.yaml")],
            "scrape_configs": [{ "job_name": "weft", "static_configs": [{ "targets": ["127.0.0.1:9101"] }] }],
        });
        let settings = self.file("prometheus.yaml", &settings.to_string())?;
        let options = [
            prometheus.display().to_string(),
            format!("--config.file={settings}"),
            format!(
                "--storage.tsdb.path={}",
                self.data().join("prometheus").display()
            ),
            "--web.listen-address=127.0.0.1:9090".to_owned(),
        ];
        let mut command = self
            .mesh
            .command("lead-a", &options.each_ref().map(String::as_str));
        Ok(Running(command.stderr(Stdio::null()).spawn()?))
    }

    fn alert(&self) {
        self.report.step("the alerts");
        let firing = |name: &str, fleet: &str| {
            wait("the alert fires", ALERT_WITHIN, || {
                let answer = self.mesh.exec(
                    "lead-a",
                    &["curl", "-fsS", "http://127.0.0.1:9090/api/v1/alerts"],
                )?;
                let mut alerts = answer["data"]["alerts"].as_array().into_iter().flatten();
                let is_it = |it: &Value| {
                    it["state"] == "firing"
                        && it["labels"]["alertname"] == name
                        && it["labels"]["fleet"] == fleet
                };
                ensure!(alerts.any(is_it), "{answer}");
                Ok(())
            })
        };
        (self.report).check("Prometheus fires for the held rollout", || {
            firing("WeftRolloutHeld", "default/typo").map(seconds)
        });
    }

    fn check(&self) -> Result<()> {
        self.report.step("nginx behind TLS, with a check");
        self.apply("web", &web("v1", 200))?.succeeded()?;
        self.report
            .check("a version that answers 500 is undone at the pilot", || {
                let outcome = self.apply("web", &web("v2", 500))?.exited(UNDONE)?;
                says(
                    &outcome.stderr,
                    &["in wave 1", "(graz)", "its check failed"],
                )?;
                self.weft("rollout status default/web --wait")?;
                let logs = self.weft("logs default/web/customers")?;
                let mut bad = logs.lines().filter(|it| it.ends_with("v2")).peekable();
                ensure!(
                    bad.peek().is_some() && bad.all(|it| it.starts_with("graz/")),
                    "{logs}"
                );
                Ok(text(
                    &self.mesh.cli(&["rollout", "status", "default/web"])?,
                    "undone",
                )
                .to_owned())
            });
        Ok(())
    }

    fn pin(&self) -> Result<()> {
        self.report.step("a site is pinned");
        let revision_in = |site| {
            let fleet = self.mesh.cli(&["rollout", "status", "default/web"])?;
            let sites = fleet["sites"].as_array().context("it has no sites")?;
            Ok::<_, anyhow::Error>(find(sites, "cluster", site)?["revision"].clone())
        };
        self.weft("rollout pin default/web linz")?;
        self.report.check(
            "a good version passes on its check, and leaves that site out",
            || {
                self.apply("web", &web("v3", 200))?.succeeded()?;
                ensure!(revision_in("linz")? == 1 && revision_in("bern")? == 3);
                says(
                    &self.weft("history default/web")?,
                    &["wave 1 passed on its check", "undone"],
                )
            },
        );
        self.report.check("it follows once it is released", || {
            self.weft("rollout release default/web linz --wait")?;
            ensure!(revision_in("linz")? == 3);
            Ok("")
        });
        self.report.check("a rollout's only site goes back only after a pause", || {
            let waves = json!({ "waves": [{ "clusterSelector": { "matchLabels": { "ring": "pilot" } }, "pause": "manual" }] });
            let spec = |version| json!({ "fleet": fleet("shop", &waves), "services": [idle(version)] });
            self.apply("trial", &spec("1"))?.succeeded()?;
            self.apply("trial", &spec("2"))?.exited(UNDONE)?;
            let back = "rollout pin default/trial graz --to-revision 1";
            let refused = self.weft(back).err().context("it was not refused")?;
            says(&format!("{refused:#}"), &["another would take its place"])?;
            self.weft("rollout pause default/trial")?;
            self.weft(back).map(|_| "")
        });
        self.report
            .check("top, events and explain take the fleet's name", || {
                says(
                    &self.weft("top default/web")?,
                    &["web-graz/web", "web-linz/web"],
                )?;
                says(
                    &self.weft("events default/web")?,
                    &["rollout undone", "web-bern/web"],
                )?;
                says(&self.weft("explain default/web")?, &["3 ready"])
            });
        self.report.check(
            "a plan has the cost, and the sites that it does not fit",
            || {
                let plan = |cpu: &str| {
                    let mut app = idle("1");
                    app["requests"] = json!({ "cpu": cpu });
                    let file = self.goal(
                        "big",
                        &json!({ "fleet": fleet("shop", &json!({})), "services": [app] }),
                    )?;
                    Ok::<_, anyhow::Error>(serde_json::from_str::<Value>(
                        &self
                            .mesh
                            .attempt(&["plan", "-f", &file, "-o", "json"])?
                            .stdout,
                    )?)
                };
                let fitting = plan("500m")?;
                ensure!(
                    fitting["after"]["instances"] == 3
                        && fitting["after"]["cost_ueur_h"].as_u64() > Some(0),
                    "{fitting}"
                );
                says(
                    &plan("64")?["applications"][0]["warnings"].to_string(),
                    &["not run in these sites: bern, graz, linz"],
                )
            },
        );
        self.weft("delete default/web").map(drop)
    }

    fn values(&self) -> Result<()> {
        self.report.step("values from a spreadsheet");
        let folder = self.data().join("backups");
        let rows = [
            "graz;192.168.77.1",
            "bern;192.168.77.2",
            "linz;127.0.0.1",
            "wien;192.168.77.4",
        ];
        let file = self.file(
            "shops.csv",
            &format!("\u{feff}Shop;printer\r\n{}\r\n", rows.join("\r\n")),
        )?;
        self.report
            .check("a site that has not joined gets them too", || {
                says(
                    &self.weft(&format!("cluster set-values {file}"))?,
                    &["4 clusters", "when they do: wien"],
                )
            });
        let printer = json!({ "name": "printer", "addresses": ["${values.printer}"], "ports": [{ "name": "raw", "port": 9100, "readiness": false }] });
        self.report.check(
            "each site gets its own target, and a wrong one blocks its site alone",
            || {
                self.apply(
                    "print",
                    &json!({ "fleet": fleet("shop", &json!({})), "services": [printer] }),
                )?
                .exited(UNDONE)?;
                says(
                    &self.weft("rollout status default/print")?,
                    &["1 blocked", "127.0.0.1 is a loopback address"],
                )?;
                says(
                    &self.weft("get application default/print-graz -o goal")?,
                    &["192.168.77.1"],
                )
            },
        );
        self.weft("delete default/print")?;
        for site in ["graz", "bern", "linz"] {
            fs::create_dir_all(folder.join(site))?;
        }
        let secret = self.file("restic.env", "RESTIC_PASSWORD=lab")?;
        self.weft(&format!("secret set default/restic --file {secret}"))?;
        let services = ["ledger", "stock"].map(|name| {
            let mut service = idle("1");
            service["name"] = name.into();
            service["volumes"] = json!([{ "name": "data", "mountPath": "/mnt" }]);
            service["backup"] = json!({ "every": "1h", "secret": "restic", "repository": folder.join("${cluster.name}") });
            service
        });
        self.apply(
            "books",
            &json!({ "fleet": fleet("shop", &json!({})), "services": services }),
        )?
        .succeeded()
        .map(drop)
    }

    fn replace(&self) -> Result<()> {
        self.report.step("a site's machine dies with its disk");
        let (mesh, machines) = (self.mesh, ["agent-bern", "bern-1"]);
        let slots = ["ledger", "stock"].map(|it| format!("default/books-bern/{it}/0"));
        for slot in &slots {
            self.weft(&format!("exec {slot} -- cp /etc/os-release /mnt/kept"))?;
            self.weft(&format!("volume backup {slot}"))?;
        }
        ensure!(
            self.data().join("backups/bern/default").exists(),
            "the site's own repository is empty"
        );
        mesh.lab("kill", &machines)?;
        let credentials = mesh.dir().join("credentials/agent-bern");
        for folder in [self.data().join("agent/bern"), credentials.clone()] {
            fs::remove_dir_all(&folder)
                .with_context(|| format!("failed to remove {}", folder.display()))?;
        }
        wait("the site is offline", DEADLINE, || {
            says(&self.weft("rollout status default/books")?, &["1 offline"]).map(drop)
        })?;
        let string = mesh.dir().join("join").display().to_string();
        self.report
            .check("one command brings all its volumes back", || {
                let mut command = mesh.command(
                    "lead-a",
                    &["weft", "cluster", "replace", "bern", "--out", &string],
                );
                let mut replacing = Running(command.spawn()?);
                let join = format!("weft agent join --out {} <{string}", credentials.display());
                wait("a new machine joins", DEADLINE, || {
                    mesh.say("agent-bern", &["sh", "-c", &join]).map(drop)
                })?;
                mesh.lab("start", &machines)?;
                ensure!(
                    replacing.0.wait()?.success(),
                    "weft cluster replace has failed"
                );
                for slot in &slots {
                    self.weft(&format!("exec {slot} -- cmp /etc/os-release /mnt/kept"))?;
                }
                Ok("")
            });
        Ok(())
    }
}
