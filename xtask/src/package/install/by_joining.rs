//! The stories of docs/install.md.

use std::{
    fs,
    process::{self, Child, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use weft_rig::{command::output, wait::poll};

use super::{A, B, C, Hosts, Story, check_clean, on, script};
use crate::{
    build,
    registry::{Access, DOCKER_HUB, Registry, images},
};

/// The promise of the page.
const MAX_COMMANDS: usize = 10;
const WELCOME: &str = "Welcome to nginx";
/// Of examples/hello-image.yaml.
const REPLICAS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(90);

pub(super) const STORIES: &[Story] = &[with_docker_hub, further_cluster];

/// A registry under Docker Hub's name, at the router's address. It ends when it is dropped.
struct DockerHub(Child);

impl DockerHub {
    /// Gives the hosts what the internet would: an address for the name, and an authority among the public ones.
    fn start() -> Result<Self> {
        let dir = std::path::absolute(
            build::target().join(format!("install-registry-{}", process::id())),
        )?;
        let registry = Registry::create(&dir, &[DOCKER_HUB])?;
        registry.add("library/nginx", "1.27", &images::nginx()?)?;
        let mut command = script();
        command
            .arg("router")
            .args(registry.command("192.0.2.254:443", Access::Open)?);
        let started = Self(
            command
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()?,
        );
        let prepare = format!(
            "echo 192.0.2.254 {DOCKER_HUB} >> /etc/hosts
            mkdir -p /usr/local/share/ca-certificates
            echo '{}' > /usr/local/share/ca-certificates/docker-hub.crt",
            fs::read_to_string(registry.ca())?
        );
        for host in [A, B, C] {
            on(host, &prepare)?;
        }
        Ok(started)
    }
}

impl Drop for DockerHub {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
        let _ =
            fs::remove_dir_all(build::target().join(format!("install-registry-{}", process::id())));
    }
}

fn with_docker_hub(hosts: &mut Hosts) -> Result<()> {
    let _registry = DockerHub::start()?;
    let stories = [
        first_page,
        repeats,
        renewal,
        dead_host,
        maintenance,
        removal,
    ];
    stories.iter().try_for_each(|story| story(hosts))
}

fn first_page(hosts: &mut Hosts) -> Result<()> {
    on(A, "! command -v runc && ! command -v nft")?;
    let printed = hosts.follow("Three hosts in ten commands")?;
    ensure!(printed.contains(WELCOME), "no page in: {printed}");
    let count = hosts.commands;
    ensure!(count <= MAX_COMMANDS, "the page takes {count} commands");
    hosts.report.say(&format!("{count} commands"));
    let nodes = ready_instances()?;
    ensure!(nodes == [A, B, C], "the replicas run on {nodes:?}");
    (1..=3).try_for_each(fetch)
}

/// The commands change nothing the second time, and refuse a host that is something else already.
fn repeats(hosts: &mut Hosts) -> Result<()> {
    hosts.report.step("The same commands again");
    let state = "cat /etc/weft/*.env /etc/weft/*/tls.crt; systemctl show --property MainPID 'weft-*' | sort";
    let string = on(A, "weft node join-string main")?;
    let join = format!("echo {} | weft node join", string.trim());
    for (host, command) in [(A, "weft setup"), (B, &join)] {
        let before = on(host, state)?;
        on(host, command)?;
        ensure!(on(host, state)? == before, "{command} changed {host}");
    }
    on(A, "grep -x FIRST_START= /etc/weft/lead.env")?;
    on(
        A,
        &format!("{join} 2>&1 | grep 'is weft://default/agent/main already'"),
    )?;
    on(
        B,
        "weft setup 2>&1 | grep 'is weft://default/node/main/host-b already'",
    )?;
    let taken = format!("{join} --root spare --name host-c 2>&1 | grep 'host-c is taken'");
    on(B, &taken)?;
    // No refusal has spent it.
    hosts.strings.push_back(string.trim().to_owned());
    Ok(())
}

/// An agent and a worker renew their node's certificate, and the NetManagers go on with the new files.
fn renewal(hosts: &mut Hosts) -> Result<()> {
    hosts.report.step("Nodes renew their certificates");
    for (host, unit) in [(A, "agent"), (B, "worker")] {
        // Renewal is due at once when another authority is listed first, as in a rotation.
        let renew = format!(
            "cp /etc/weft/node/tls.crt /etc/weft/node/ca.crt .
            weft init --dir next --mesh default
            cat next/ca.crt ca.crt > /etc/weft/node/ca.crt
            systemctl restart weft-{unit}
            while cmp -s tls.crt /etc/weft/node/tls.crt; do sleep 0.2; done
            cp ca.crt /etc/weft/node/
            scp tls.crt host-a:{host}.crt"
        );
        on(host, &renew)?;
    }
    on(
        A,
        "for host in a b; do weft cert revoke --file host-$host.crt; done",
    )?;
    // Only a NetManager that has the new certificate gets the tables with new instances.
    on(A, "weft restart default/hello-image/web --wait")?;
    (1..=2).try_for_each(fetch)
}

fn dead_host(hosts: &mut Hosts) -> Result<()> {
    hosts.report.step("A host loses its power");
    ensure!(
        ready_instances()?.iter().any(|it| it == C),
        "nothing runs on {C}"
    );
    output(script().args(["cut", C]))?;
    wait_until_empty(C)?;
    fetch(2)?;
    hosts.report.step("It boots again");
    output(script().args(["power", C]))?;
    on(
        A,
        "until curl -fsS --max-time 1 http://192.0.2.3:8080/; do sleep 0.5; done",
    )
    .map(drop)
}

fn maintenance(hosts: &mut Hosts) -> Result<()> {
    ensure!(
        ready_instances()?.iter().any(|it| it == B),
        "nothing runs on {B}"
    );
    hosts.follow("Keep the mesh running")?;
    let nodes = ready_instances()?;
    ensure!(
        nodes.len() == REPLICAS && nodes.iter().all(|it| it != B),
        "the replicas run on {nodes:?}"
    );
    fetch(2)
}

fn removal(hosts: &mut Hosts) -> Result<()> {
    let heading = "Remove a host";
    ensure!(
        ready_instances()?.iter().any(|it| it == C),
        "nothing runs on {C}"
    );
    hosts.next_block(heading)?;
    wait_until_empty(C)?;
    hosts.report.step("It joins again");
    let string = hosts
        .strings
        .pop_front()
        .context("no join string is left")?;
    on(C, &format!("weft node join {string}"))?;
    on(A, "weft node remove main/host-c")?;
    hosts.follow(heading)?;
    check_clean(C)?;
    fetch(2)
}

fn further_cluster(hosts: &mut Hosts) -> Result<()> {
    let printed = hosts.follow("Add a cluster")?;
    ensure!(printed.contains("node lab/host-c is ready"), "{printed}");
    on(
        A,
        "weft get clusters | grep -w lab | grep -w fog; weft node join-string lab | grep /192.0.2.3:7001",
    )?;
    hosts
        .report
        .step("Removing the package ends containers and closes ports");
    on(
        B,
        "nft list table inet weft; pgrep nginx; apt purge -y weft",
    )?;
    check_clean(B)
}

/// Fetches the page from the published port of host `number`, without retries.
fn fetch(number: u8) -> Result<()> {
    let page = on(
        A,
        &format!("curl -fsS --max-time 10 http://192.0.2.{number}:8080/"),
    )?;
    ensure!(page.contains(WELCOME), "no page in: {page}");
    Ok(())
}

/// The nodes of the ready instances, sorted.
fn ready_instances() -> Result<Vec<String>> {
    let list: Value = serde_json::from_str(&on(A, "weft get bindings -o json")?)?;
    let bindings = list["items"].as_array().context("no bindings")?;
    let ready = bindings.iter().filter(|it| it["phase"] == "ready");
    let mut nodes: Vec<_> = ready
        .filter_map(|it| Some(it["node"].as_str()?.to_owned()))
        .collect();
    nodes.sort();
    Ok(nodes)
}

/// Waits until all replicas are ready on other hosts.
fn wait_until_empty(host: &str) -> Result<()> {
    let moved = poll(
        TIMEOUT,
        Duration::from_millis(250),
        || match ready_instances() {
            Ok(nodes) if nodes.len() != REPLICAS || nodes.iter().any(|it| it == host) => Err(nodes),
            ended => Ok(ended.map(drop)),
        },
    );
    moved
        .map_err(|nodes| anyhow!("the replicas run on {nodes:?}"))?
        .0
}
