//! `weft diagnose` against real leads, with a scripted agent.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Read,
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    time::Duration,
};

use control_api::stream::{Assignments, FromAgent, LeadDoorClient, ToAgent};
use futures::channel::mpsc;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use weft_identity::Credentials;
use weft_testkit::wait::retry;

use super::{GOAL, LIMIT, Leads, cert, done, text, weft, words};

/// Retries `attempt` until it succeeds.
pub(super) fn eventually<T>(attempt: impl FnMut() -> Result<T, String>) -> T {
    retry(LIMIT, Duration::from_millis(100), attempt)
}

impl Leads {
    fn with_viewer() -> Self {
        let leads = Self::with_lease("60s");
        let viewer = ["--name", "vic", "--access", "viewer", "--out", "viewer"];
        let issue = ["cert", "issue", "--ca", "ca", "--role", "user"];
        done(leads.dir.path(), &[&issue[..], &viewer].concat());
        leads
    }

    /// Runs it with the first lead's address alone, until it exits with `code` and its output has all `parts`.
    fn diagnose(&self, options: &str, code: i32, parts: &[&str]) -> String {
        let command = format!("diagnose --lead {} {options}", self.addresses[0]);
        eventually(|| {
            let output = weft(self.dir.path(), &words(&command));
            let shown = text(&output.stdout);
            match output.status.code() == Some(code) && parts.iter().all(|it| shown.contains(it)) {
                true => Ok(shown),
                false => Err(format!("{parts:?}: {shown}{}", text(&output.stderr))),
            }
        })
    }

    /// The files of a bundle, by name.
    fn bundle(&self, name: &str) -> BTreeMap<String, Value> {
        let file = File::open(self.dir.path().join(name)).unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let mut archive = tar::Archive::new(file);
        let entries = archive.entries().unwrap().map(|entry| {
            let (mut entry, mut json) = (entry.unwrap(), String::new());
            entry.read_to_string(&mut json).unwrap();
            let name = text(&entry.path_bytes()).replace("weft-diagnose/", "");
            (name, serde_json::from_str(&json).unwrap())
        });
        entries.collect()
    }
}

#[test]
fn a_viewer_sees_a_sound_group_then_a_dead_lead_then_the_lost_quorum() {
    let mut leads = Leads::with_viewer();
    let viewer = "--credentials viewer";
    let sound = [
        "every lead answers and is up to date: a, b, c",
        "the leads' certificates are valid",
        "every lead's clock is within",
        "every lead runs",
        "the mesh has no cluster",
        "0 faults",
    ];
    leads.diagnose(viewer, 0, &sound);

    leads.group.kill(2);
    let dead = format!("lead c at {} does not answer", leads.addresses[2]);
    let parts = [
        &dead,
        "connection refused",
        "is the leader and has a quorum",
        "1 fault,",
    ];
    leads.diagnose(viewer, 1, &parts);

    leads.group.kill(1);
    let options = format!("{viewer} --bundle b.tar");
    leads.diagnose(&options, 1, &["no quorum", "in the stale view of lead a"]);
    let bundle = leads.bundle("b.tar");
    assert_eq!(bundle["services.json"]["stale"], true);
    assert_eq!(bundle["audit.json"]["error"]["kind"], "denied");
}

#[test]
fn each_address_without_a_lead_has_its_own_reason() {
    let mut leads = Leads::with_viewer();
    leads.group.kill(2);
    let dir = leads.dir.path();
    // The kernel completes the TCP handshake, and nothing follows.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let (silent, closed) = (silent.local_addr().unwrap(), leads.addresses[2]);
    let foreign = dir.join("foreign");
    fs::create_dir(&foreign).unwrap();
    done(&foreign, &["init", "--dir", "ca", "--mesh", "demo"]);
    cert(&foreign, "user", "ann");
    let options = format!(
        "--lead {silent},{closed} --timeout 1s --credentials foreign/user-ann --bundle b.tar"
    );
    let reasons = [
        &format!("{}: TLS failed", leads.addresses[0]),
        &format!("{silent}: timeout"),
        &format!("{closed}: connection refused"),
        "3 faults",
    ];
    leads.diagnose(&options, 1, &reasons);
    assert_eq!(
        leads.bundle("b.tar")["status.json"][2]["reply"]["error"]["kind"],
        "refused"
    );

    let shown = leads.diagnose("--credentials nowhere -o json", 1, &["nowhere"]);
    let report: Value = serde_json::from_str(&shown).unwrap();
    let findings = report["findings"].as_array().unwrap();
    assert!(findings.iter().all(|it| it["verdict"] != "ok"), "{shown}");

    std::os::unix::fs::symlink("b.tar", dir.join("link")).unwrap();
    let output = leads.ask(&["diagnose", "--timeout", "1ms", "--bundle", "link"]);
    assert!(
        text(&output.stderr).contains("not a regular file"),
        "{output:?}"
    );
    assert!(dir.join("link").is_symlink());
}

/// Connects as the agent of `edge`, whose two nodes do not reach each other. Its instances quote `MARKER` as their reason;
/// those of the service `bad` are refused. It ends with the runtime.
pub(super) fn agent(leads: &Leads) -> Runtime {
    let node = |key: &str, peer: &str| {
        json!({
            "ready": true, "cpu_milli": 4_000, "memory_bytes": 1 << 30, "gpus": 0, "public_key": key.repeat(42) + "A=",
            "underlay": [], "applied": [0, 0], "rtt_us": {}, "reached": [], "draining_flows": [],
            "paths": { peer: { "cause": "no_relay" } }, "tunnel_mtu": 1420, "version": "0.2.0",
            "host": { "managed_by": "agent" },
        })
    };
    let nodes = json!({ "n1": node("A", "2"), "n2": node("B", "1") });
    scripted_agent(leads, move |assignments| {
        let instances = assignments.list.iter().map(|it| {
            let phase = if it.id.service.ends_with("/bad") {
                "refused"
            } else {
                "not_ready"
            };
            json!({ "id": it.id, "node": "n1", "phase": phase, "reason": "the probe said MARKER" })
        });
        json!({ "nodes": nodes, "instances": instances.collect::<Value>() })
    })
}

/// Connects as the agent of `edge`, and answers all assignments with a report.
pub(super) fn scripted_agent(
    leads: &Leads,
    report: impl FnMut(&Assignments) -> Value + Send + 'static,
) -> Runtime {
    let facts = json!({ "tier": "edge", "region": "de", "cpu_price_ueur_h": 1, "cpu_power_mw": 1, "carbon_g_kwh": 1 });
    scripted_cluster(leads, ("edge", facts), report)
}

/// Like [`scripted_agent`], for any cluster and its facts.
pub(super) fn scripted_cluster(
    leads: &Leads,
    (cluster, facts): (&'static str, Value),
    mut report: impl FnMut(&Assignments) -> Value + Send + 'static,
) -> Runtime {
    cert(leads.dir.path(), "agent", cluster);
    let credentials =
        Credentials::load(&leads.dir.path().join(format!("agent-{cluster}"))).unwrap();
    let lead = leads.addresses[0];
    let runtime = Runtime::new().unwrap();
    runtime.spawn(async move {
        let mut session = None;
        loop {
            // A new leader ends the stream.
            let channel = weft_lead::dial::dial(&credentials, lead, |_| true).unwrap();
            let ended = follow(
                LeadDoorClient::new(channel),
                (cluster, &facts),
                &mut session,
                &mut report,
            )
            .await;
            println!("the agent's stream ended: {ended:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    runtime
}

async fn follow(
    mut client: LeadDoorClient<tonic::transport::Channel>,
    (cluster, facts): (&str, &Value),
    session: &mut Option<u64>,
    report: &mut impl FnMut(&Assignments) -> Value,
) -> anyhow::Result<()> {
    let (sender, messages) = mpsc::unbounded::<FromAgent>();
    let send =
        |message: Value| anyhow::Ok(sender.unbounded_send(serde_json::from_value(message)?)?);
    let hello =
        json!({ "cluster": cluster, "facts": facts, "session": session, "version": "0.5.0" });
    send(json!({ "hello": hello }))?;
    let mut answers = client.follow(messages).await?.into_inner();
    while let Some(answer) = answers.message().await? {
        if let ToAgent::Welcome(welcome) = &answer {
            *session = Some(welcome.session);
        }
        let ToAgent::Assignments(assignments) = answer else {
            continue;
        };
        send(json!({ "report": report(&assignments) }))?;
    }
    Ok(())
}

#[test]
fn a_bundle_shows_the_broken_path_and_no_secret() {
    let leads = Leads::with_viewer();
    let dir = leads.dir.path();
    leads.diagnose("--credentials viewer", 0, &["every lead runs"]);
    let _agent = agent(&leads);
    fs::write(dir.join("value"), "MARKER-secret").unwrap();
    leads.answer(&["secret", "set", "shop/db", "--file", "value"]);
    let goal = GOAL
        .replace("NAME", "one")
        .replace("/bin/true", "/bin/MARKER, --password=MARKER")
        + "      env: { PASSWORD: MARKER-env }
      files: [{ path: /etc/one, content: MARKER-file }]
      secrets: [{ name: db, env: DB }]
      readiness: { exec: { command: [probe, MARKER-probe] } }
    - { name: bad, command: [MARKER] }
";
    fs::write(dir.join("one.yaml"), goal).unwrap();
    leads.answer(&["apply", "-f", "one.yaml"]);
    // An attempt without an answer keeps its file, and may have used up its name.
    let mut attempts = 0;
    let token = eventually(|| {
        attempts += 1;
        let name = format!("ci{attempts}");
        let output = leads.ask(&[
            "token", "create", &name, "--access", "viewer", "--out", &name,
        ]);
        let token = output.status.success().then_some(name);
        token.ok_or_else(|| text(&output.stderr))
    });
    // The API does show the agent's text.
    for command in [&["get", "bindings"], &["explain", "shop/one/bad"]] {
        eventually(|| {
            let shown = leads.answer(command).to_string();
            shown.contains("MARKER").then_some(()).ok_or(shown)
        });
    }

    // The lead notes the command before it finds that this agent does not answer.
    let exec = format!(
        "exec shop/one/web --lead {} --credentials user-ann -- login MARKER",
        leads.addresses[0]
    );
    eventually(|| {
        weft(dir, &exec.split(' ').collect::<Vec<_>>());
        let audit = leads.answer(&["audit"]).to_string();
        audit.contains("login MARKER").then_some(()).ok_or(audit)
    });

    fs::write(dir.join("b.tar"), "an older file that all may read").unwrap();
    let parts = [
        "inside edge is unreachable",
        "knows of no relay",
        "UNREACHABLE",
    ];
    leads.diagnose("--credentials user-ann --bundle b.tar", 1, &parts);
    let bundle = leads.bundle("b.tar");
    for (file, part) in [
        ("findings.json", "inside edge is unreachable"),
        ("version.json", env!("CARGO_PKG_VERSION")),
        ("certificates.json", "weft demo authority"),
        ("status.json", r#""lead":"c""#),
        ("leads.json", "leader"),
        ("clusters.json", "edge"),
        ("nodes.json", "no_relay"),
        ("services.json", "shop/one/web"),
        ("bindings.json", r#""reason":"(withheld)""#),
        ("migrations.json", "items"),
        ("explanations.json", "refused here: (withheld)"),
        ("audit.json", "set secret shop/db"),
        ("audit.json", "run in shop/one/web#0@"),
    ] {
        assert!(
            bundle[file].to_string().contains(part),
            "{file}: {}",
            bundle[file]
        );
    }
    let read = |name: &str| text(&fs::read(dir.join(name)).unwrap());
    let (archive, token, key) = (read("b.tar"), read(&token), read("user-ann/tls.key"));
    let token = token.trim().split_once('.').unwrap().1;
    for secret in ["MARKER", token].into_iter().chain(key.lines()) {
        assert_eq!(archive.lines().find(|it| it.contains(secret)), None);
    }
}
