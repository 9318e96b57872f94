//! A fleet of 20 sites under load: 19 hosts of a lab, and a Kubernetes cluster that is cabled to the lab's cloud.
//!
//! In each site a caller calls the till ten times a second, and the till calls one database that all share.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_rig::{outcome::Outcome, wait::wait};

use super::says;
use crate::{
    demo::{
        mesh::{Mesh, text},
        report::{Report, seconds},
    },
    kubernetes::{image::WEFT, lab::KUBERNETES, sites::Sites},
};

const HOSTS: usize = 19;
/// The site that is offline from the first update to the last.
const OFFLINE: &str = "s7";
const FLEET: &str = "shop/chain";
const DEADLINE: Duration = Duration::from_secs(300);
/// The exit code of `--wait` for a goal that cannot be met.
const UNDONE: i32 = 3;

struct Story<'a> {
    mesh: &'a Mesh,
    report: &'a Report,
}

pub(in crate::kubernetes) fn show(sites: &Sites) -> Result<()> {
    let shop = |it| json!({ "name": format!("s{it}"), "network": "nat", "facts": { "tier": "edge", "labels": { "kind": "shop" } } });
    let mut clusters = vec![
        json!({ "name": "cloud", "lead": true }),
        json!({ "name": "data" }),
    ];
    clusters.extend((1..=HOSTS).map(shop));
    let mesh = sites.lab(&json!({ "clusters": clusters, "default_delay": "2ms" }))?;
    sites.join_lab(&mesh, &["--labels", "kind=shop"])?;
    Story {
        mesh: &mesh,
        report: &sites.report,
    }
    .tell()
}

pub(super) fn mock(name: &str, options: &str) -> Value {
    let words = ["weft", "lab", "mock", name]
        .into_iter()
        .chain(options.split_whitespace());
    json!({ "name": name, "image": WEFT.0, "entrypoint": Vec::from_iter(words) })
}

fn goal(name: &str, spec: &Value) -> Value {
    json!({ "apiVersion": "weft.dev/v1alpha1", "kind": "MeshApplication", "metadata": { "name": name, "namespace": "shop" }, "spec": spec })
}

impl Story<'_> {
    fn apply(&self, goal: &Value) -> Result<Outcome> {
        let file = self.mesh.dir().join("goal.json");
        fs::write(&file, goal.to_string())?;
        let file = file.display().to_string();
        self.mesh
            .attempt(&["apply", "-f", &file, "--wait", "--timeout", "10m"])
    }

    /// Applies a version of the fleet, whose till has these options, and waits. The ledger notes each version on its volume.
    fn update(&self, version: &str, options: &str) -> Result<Outcome> {
        let mut till = mock("till", &format!("--call db.central:8080 {options}"));
        till["ports"] = json!([{ "name": "http", "port": 8080 }]);
        till["env"] = json!({ "V": version });
        let ledger = json!({ "name": "ledger", "image": WEFT.0, "env": { "V": version }, "minReadySeconds": 0,
            "entrypoint": ["sh", "-c", "trap exit TERM; echo -n \"$V \" >>/data/versions; cat /data/versions; echo; sleep 3600 & wait"],
            "volumes": [{ "name": "data", "mountPath": "/data", "size": "64Mi" }] });
        let mut caller = mock("caller", "--call till:8080 --every 100ms");
        caller["dependsOn"] = json!([{ "service": "till", "condition": "ready" }]);
        self.apply(&goal("chain", &json!({
            "fleet": { "clusterSelector": { "matchLabels": { "kind": "shop" } } },
            "services": [caller, till, ledger],
            "links": [{ "from": "caller", "to": "till" }, { "from": "till", "to": "shop/central/db" }],
        })))
    }

    fn status(&self) -> Result<Value> {
        self.mesh.cli(&["rollout", "status", FLEET])
    }

    /// Waits until so many sites are ready on a revision.
    fn await_sites(&self, revision: u64, count: usize) -> Result<Duration> {
        wait("the sites are ready", DEADLINE, || {
            let fleet = self.status()?;
            let is_so = fleet["revision"] == revision && fleet["counts"]["ready"] == count;
            ensure!(is_so, "{} {}", fleet["counts"], fleet["message"]);
            Ok(())
        })
    }

    fn last_line(&self, site: &str, service: &str) -> Result<String> {
        let service = format!("{FLEET}-{site}/{service}");
        let log = self.mesh.attempt(&["logs", &service, "--tail", "1"])?;
        Ok(log.succeeded()?.stdout.trim().to_owned())
    }

    /// The calls and the failed ones so far, in the sites that stay online.
    fn calls(&self) -> Result<[u64; 2]> {
        let hosts = (1..=HOSTS).map(|it| format!("s{it}"));
        let mut sums = [0; 2];
        for site in hosts
            .chain([KUBERNETES.to_owned()])
            .filter(|it| it != OFFLINE)
        {
            let line = self.last_line(&site, "caller")?;
            let mut numbers = line.split(' ').filter_map(|it| it.parse::<u64>().ok());
            for sum in &mut sums {
                *sum += numbers.next().with_context(|| format!("{site}: {line}"))?;
            }
        }
        Ok(sums)
    }

    fn passes(&self, claim: &str, (version, revision): (&str, u64), options: &str) {
        self.report.check(claim, || {
            let before = self.calls()?;
            self.report
                .say(&self.update(version, options)?.succeeded()?.stderr);
            self.await_sites(revision, HOSTS)?;
            let (after, fleet) = (self.calls()?, self.status()?);
            let verdicts = fleet["revisions"]
                .as_array()
                .and_then(|it| it.last()?["verdicts"].as_array());
            let is_proven = verdicts.is_some_and(|it| it.iter().all(|it| it["basis"] == "calls"));
            ensure!(
                is_proven,
                "not every wave was judged by its calls: {verdicts:?}"
            );
            let [calls, failed] = [0, 1].map(|it| after[it] - before[it]);
            ensure!(failed == 0, "{failed} of {calls} calls failed");
            Ok(format!("none of {calls} calls failed"))
        });
    }

    fn is_undone(&self, claim: &str, version: &str, options: &str) {
        self.report.check(claim, || {
            self.update(version, options)?.exited(UNDONE)?;
            let reason = text(&self.status()?, "undone").to_owned();
            says(&reason, "the calls of wave 1 got worse")?;
            self.await_sites(2, HOSTS)?;
            Ok(reason)
        });
    }

    fn tell(&self) -> Result<()> {
        const WORK: &str = "--work 15ms";
        let (mesh, report) = (self.mesh, self.report);
        report.step("one goal in 20 sites");
        let mut db = mock("db", "");
        db["ports"] = json!([{ "name": "sql", "port": 8080 }]);
        db["constraints"] = json!({ "cluster": ["data"] });
        self.apply(&goal("central", &json!({ "services": [db] })))?
            .succeeded()?;
        self.update("a", WORK)?.succeeded()?;
        report.check("all run it", || self.await_sites(1, HOSTS + 1).map(|_| ""));
        says(&self.last_line(KUBERNETES, "caller")?, "db on data-1")?;
        mesh.lab("cut", &[OFFLINE])?;
        self.await_sites(1, HOSTS)?;

        report.step("updates");
        self.passes("a good version reaches all that are online", ("b", 2), WORK);
        let failing = format!("{WORK} --fail 10");
        self.is_undone(
            "one that fails a tenth of its calls is undone in the first wave",
            "c",
            &failing,
        );
        // With the way to the database, a call takes 25 ms.
        self.is_undone("so is one that is three times as slow", "d", "--work 65ms");
        mesh.lab("line", &["data", "--delay", "15ms"])?;
        self.passes(
            "a good one passes while the database is slow",
            ("e", 5),
            WORK,
        );

        report.step("the offline site returns");
        mesh.lab("heal", &[])?;
        report.check("it gets the last version alone, and has its data", || {
            let took = self.await_sites(5, HOSTS + 1)?;
            let versions = self.last_line(OFFLINE, "ledger")?;
            ensure!(versions.ends_with("a e"), "{versions}");
            Ok(seconds(took))
        });
        report.check("the Kubernetes site has its data too", || {
            let versions = self.last_line(KUBERNETES, "ledger")?;
            ensure!(
                versions.contains("a b") && versions.ends_with('e'),
                "{versions}"
            );
            Ok(versions)
        });
        Ok(())
    }
}
