//! Three leads as processes, and a client of their API.

pub mod apart;
pub mod client;
pub mod member;

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use tokio::time::Instant;
use weft_identity::{Credentials, Role};
use weft_rig::leads::{ADMIN, LeadGroup, NAMES};

use self::{
    apart::LeadNetwork,
    client::{Answer, Connection, MemberEndpoint, request},
};

/// API path of the application list.
const APPLICATIONS: &str = "/v1/applications";
/// The namespace of everything that is applied.
pub const NAMESPACE: &str = "bench";
/// A generous timeout, so that slow runs are still measured.
const START: Duration = Duration::from_secs(120);
const AGAIN: Duration = Duration::from_millis(50);

/// The leads; killed on drop.
#[derive(Debug)]
pub struct Leads {
    pub group: LeadGroup<PathBuf>,
    endpoints: Vec<MemberEndpoint>,
}

/// The hosts that the leads run on.
#[derive(Debug)]
pub struct LeadHosts {
    /// Listen addresses.
    addresses: Vec<SocketAddr>,
    within: Vec<Vec<String>>,
}

impl LeadHosts {
    /// On this machine.
    pub fn here() -> Result<Self> {
        Ok(Self {
            addresses: member::addresses(NAMES.len())?,
            within: vec![Vec::new(); NAMES.len()],
        })
    }

    /// Each on its own of these machines.
    #[must_use]
    pub fn apart(machines: &LeadNetwork) -> Self {
        let enter = |number| {
            let netns = machines.lead(number).path();
            let netns = format!("--net={}", netns.display());
            ["nsenter", &netns, "--"].map(str::to_owned).to_vec()
        };
        Self {
            addresses: machines.addresses(),
            within: (0..NAMES.len()).map(enter).collect(),
        }
    }
}

impl Leads {
    /// Creates a mesh, starts three leads and waits until each serves. `init` has extra arguments for `weft init`.
    pub async fn start(
        binaries: &Path,
        data: &Path,
        init: &[&str],
        place: LeadHosts,
    ) -> Result<Self> {
        let program = program(binaries)?;
        let dir = data.join("weft");
        fs::create_dir_all(&dir)?;
        let LeadHosts { addresses, within } = place;
        let (dir, init) = (
            fs::canonicalize(dir)?,
            [&["--mesh", "bench"], init].concat(),
        );
        let mut group = LeadGroup::init(&program, dir, addresses, &init)?;
        for (lead, within) in group.members.iter_mut().zip(within) {
            let prefix = member::WITH_PARENT.map(str::to_owned).into_iter();
            lead.launcher.splice(..0, prefix.chain(within));
        }
        let credentials = Credentials::load(&group.path(ADMIN))?;
        let tls = credentials.client(&[b"h2"], |role| matches!(role, Role::Lead { .. }))?;
        let endpoint = |address| MemberEndpoint {
            address,
            tls: tls.clone(),
        };
        let endpoints = group.addresses.iter().copied().map(endpoint).collect();
        let mut leads = Self { group, endpoints };
        (0..NAMES.len()).try_for_each(|number| leads.start_again(number))?;
        for number in 0..NAMES.len() {
            leads.await_service(number, APPLICATIONS).await?;
        }
        Ok(leads)
    }

    /// The credentials of a cluster's agent.
    pub fn agent(&self, cluster: &str) -> Result<PathBuf> {
        let out = self.group.path(&format!("agent-{cluster}"));
        let cluster = cluster.to_owned();
        weft_lead_authority::issue(&self.group.path("ca"), Role::Agent { cluster }, &out)?;
        Ok(out)
    }

    /// Waits until a lead serves an up-to-date read of `path`.
    async fn await_service(&self, number: usize, path: &str) -> Result<()> {
        let end = Instant::now() + START;
        while let Err(error) = self.get(number, path).await {
            if Instant::now() >= end {
                let log = member::tail(self.group.log(number).as_bytes());
                bail!("lead {} does not serve: {error:#}\n{log}", NAMES[number]);
            }
            tokio::time::sleep(AGAIN).await;
        }
        Ok(())
    }

    #[must_use]
    pub fn endpoints(&self) -> &[MemberEndpoint] {
        &self.endpoints
    }

    #[must_use]
    pub fn databases(&self) -> Vec<PathBuf> {
        let members = self.group.members.iter();
        members.map(|it| it.data.join("lead.redb")).collect()
    }

    /// The names of all applications, as lead `number` knows them once it has caught up.
    pub async fn applications(&self, number: usize) -> Result<BTreeSet<String>> {
        let list = self.get(number, APPLICATIONS).await?;
        let items = list["items"].as_array().context("a list has items")?;
        let prefix = format!("{NAMESPACE}/");
        let name = |item: &Value| Some(item["name"].as_str()?.strip_prefix(&prefix)?.to_owned());
        Ok(items.iter().filter_map(name).collect())
    }

    /// Index of the leader.
    pub async fn leader(&self) -> Result<usize> {
        let end = Instant::now() + START;
        loop {
            for number in 0..NAMES.len() {
                let status = self.get(number, "/v1/status").await?;
                if let Some(leader) = NAMES.iter().position(|name| status["leader"] == *name) {
                    return Ok(leader);
                }
            }
            ensure!(Instant::now() < end, "no lead says who leads");
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// The longest leader lease that any lead reports.
    pub async fn lease(&self) -> Result<Duration> {
        let leads = self.get(0, "/v1/leads").await?;
        let leads = leads["items"].as_array().context("a list has items")?;
        let election_ms = |lead: &Value| lead["timers"]["election_ms"].as_u64();
        let longest = leads.iter().filter_map(election_ms).max();
        longest
            .map(Duration::from_millis)
            .context("no lead says how long a lease is")
    }

    /// GETs `path` from lead `number`.
    pub async fn get(&self, number: usize, path: &str) -> Result<Value> {
        let connection = self.endpoints[number].open().await?;
        ask(&connection, "GET", path).await
    }

    /// Ends a lead as an operator does (SIGTERM), and starts the `weft` of `binaries` on its data; does not wait for that.
    pub async fn exchange(&mut self, number: usize, binaries: &Path) -> Result<()> {
        let pid = i32::try_from(self.group.pids()[number])?;
        kill(Pid::from_raw(pid), Signal::SIGTERM).context("failed to send a signal")?;
        let end = Instant::now() + START;
        let status = loop {
            if let Some(status) = self.group.ended(number)? {
                break status;
            }
            ensure!(Instant::now() < end, "lead {} does not end", NAMES[number]);
            tokio::time::sleep(AGAIN).await;
        };
        ensure!(status.success(), "lead {} ended: {status}", NAMES[number]);
        let launcher = &mut self.group.members[number].launcher;
        launcher.pop();
        launcher.push(program(binaries)?.display().to_string());
        self.start_again(number)
    }

    /// Waits until a lead answers with all that was acknowledged.
    pub async fn await_lead(&self, number: usize) -> Result<()> {
        self.await_service(number, APPLICATIONS).await
    }

    /// Starts a lead that has ended, and does not wait for it.
    pub fn start_again(&mut self, number: usize) -> Result<()> {
        self.group.start_lead(number, &self.group.founding())
    }

    /// Starts a lead that was killed and waits until it serves.
    pub async fn restart(&mut self, number: usize) -> Result<()> {
        self.restart_by(number, APPLICATIONS).await
    }

    /// Restarts a killed lead and waits until it serves `path`.
    pub async fn restart_by(&mut self, number: usize, path: &str) -> Result<()> {
        self.start_again(number)?;
        self.await_service(number, path).await
    }

    /// Transfers leadership.
    pub async fn drain(&self) -> Result<()> {
        let connection = self.endpoints[0].open().await?;
        ask(&connection, "POST", "/v1/leads/drain")
            .await
            .map(|_| ())
    }

    /// Transfers leadership away from `number`, if it leads: `weft lead drain NAME`.
    pub async fn drain_lead(&self, number: usize) -> Result<()> {
        let connection = self.endpoints[number].open().await?;
        let path = format!("/v1/leads/{}/drain", NAMES[number]);
        ask(&connection, "POST", &path).await.map(|_| ())
    }

    pub async fn delete(&self, names: impl Iterator<Item = &String>) -> Result<()> {
        let connection = self.endpoints[0].open().await?;
        let deleted = names.map(|name| {
            let path = format!("/v1/applications/{NAMESPACE}/{name}");
            let connection = &connection;
            async move { ask(connection, "DELETE", &path).await }
        });
        futures::future::try_join_all(deleted).await.map(|_| ())
    }
}

/// The `weft` in a folder.
fn program(binaries: &Path) -> Result<PathBuf> {
    fs::canonicalize(binaries.join("weft"))
        .with_context(|| format!("{} holds no weft", binaries.display()))
}

async fn ask(connection: &Connection, method: &str, path: &str) -> Result<Value> {
    let request = request(method, path, "application/json", Bytes::new());
    let answer = connection.ask(request).await?;
    check(&answer)?;
    Ok(serde_json::from_slice(&answer.body)?)
}

/// The goal file of a one-service application. It differs in every turn but keeps its size.
#[must_use]
pub fn goal(name: &str, turn: u64) -> String {
    format!(
        "\
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: {{ name: {name}, namespace: {NAMESPACE} }}
spec:
  services:
    - name: web
      command: [/bin/true]
      env: {{ TURN: \"{turn:012}\" }}
      requests: {{ cpu: 100m, memory: 32Mi }}
"
    )
}

/// A POST of [`goal`].
#[must_use]
pub fn change(key: &str, turn: u64) -> Request<Full<Bytes>> {
    let body = Bytes::from(goal(key, turn));
    request("POST", "/v1/applications", "application/yaml", body)
}

/// Whether a change was acknowledged.
pub fn check(answer: &Answer) -> Result<()> {
    ensure!(
        answer.status.is_success(),
        "a lead answered {}: {}",
        answer.status,
        String::from_utf8_lossy(&answer.body)
    );
    Ok(())
}
