//! A mesh of leads for tests: certificates and data in a temporary folder, ports given by the system.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    num::NonZeroU32,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use control_api::http::{List, Status};
use control_model::placement::Total;
use http::{Method, Request, StatusCode};
use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::timeout,
};
use tonic::transport::Channel;
use weft_identity::{Access, Credentials, Role};
use weft_lead::{
    ConsoleOptions, LeadError, Listeners, Options, REQUESTS, Recovery, Survivor, Timers,
    authority::{self, MeshOptions},
    dial::{DialError, dial, exchange},
};
use weft_testkit::{
    log::Log,
    wait::{Stopwatch, wait_until},
};

use crate::{backup::status, relay::Relay};

pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// A lead's timeout for finding a leader.
const PATIENCE: Duration = Duration::from_secs(6);

/// A cluster's lease, short enough to wait for its end.
const LEASE: Duration = Duration::from_secs(2);

struct Running {
    stop: weft_lead::Stop,
    task: JoinHandle<Result<(), LeadError>>,
}

/// Leads that form one group.
pub(crate) struct TestMesh {
    dir: tempfile::TempDir,
    addresses: BTreeMap<String, SocketAddr>,
    /// Addresses of the relays through which the peers connect.
    advertised: BTreeMap<String, SocketAddr>,
    relays: BTreeMap<String, Relay>,
    tokens: BTreeMap<String, SocketAddr>,
    metrics: BTreeMap<String, SocketAddr>,
    health: BTreeMap<String, SocketAddr>,
    /// The leads that formed the group.
    first: BTreeMap<String, SocketAddr>,
    /// Those that joined later.
    joining: BTreeSet<String>,
    running: BTreeMap<String, Running>,
    lease: Duration,
    /// This and the next five apply to leads started afterwards.
    pub(crate) shares: Vec<&'static str>,
    /// The disk reserve in bytes.
    pub(crate) reserve: Option<u64>,
    pub(crate) requests_per_second: NonZeroU32,
    pub(crate) oidc: Option<PathBuf>,
    pub(crate) console: ConsoleOptions,
    pub(crate) relay: Option<weft_relay::Limits>,
    /// The `accepts.total` of the agents that connect afterwards.
    pub(crate) totals: BTreeMap<String, Total>,
    /// The version in the agents' hellos.
    pub(crate) agent_version: &'static str,
    pub(crate) next_session: Option<u64>,
}

impl TestMesh {
    /// Forms a group of leads with these names.
    pub(crate) async fn start(names: &[&str]) -> Self {
        Self::start_some(names, names).await
    }

    /// Forms a group that loses no cluster within a test's time, however long its agent is silent.
    pub(crate) async fn with_long_lease(names: &[&str]) -> Self {
        Self::form(names, names, LIMIT)
            .await
            .when_elected(names)
            .await
    }

    /// Starts the leads, and waits until they have a leader and each knows the mesh.
    pub(crate) async fn elected(names: &[&str]) -> Self {
        Self::start(names).await.when_elected(names).await
    }

    async fn when_elected(self, names: &[&str]) -> Self {
        self.leader().await;
        for lead in names {
            let knows_it = async || status(&self, lead).await.mesh.is_some();
            wait_until("the mesh", LIMIT, knows_it).await;
        }
        self
    }

    /// Forms a group of leads with these names, of which only `running` run at first.
    pub(crate) async fn start_some(names: &[&str], running: &[&str]) -> Self {
        Self::form(names, running, LEASE).await
    }

    async fn form(names: &[&str], running: &[&str], lease: Duration) -> Self {
        Log::start();
        let dir = tempfile::tempdir().unwrap();
        let mesh_options = MeshOptions {
            name: "demo".to_owned(),
            prefix4: Some(authority::DEFAULT_PREFIX4),
            prefix6: None,
        };
        let ca = dir.path().join("ca");
        authority::init(&ca, &mesh_options).unwrap();
        let issue = |role: Role, out: &str| {
            authority::issue(&ca, role, &dir.path().join(out)).unwrap();
        };
        let user = |name: &str, access: Access| {
            let role = Role::User {
                name: name.to_owned(),
                access,
            };
            issue(role, name);
        };
        user("user", Access::Admin);
        user("viewer", Access::Viewer);
        let namespaces = BTreeSet::from(["shop".to_owned()]);
        user("deployer", Access::Deployer { namespaces });
        for cluster in ["edge", "fog"] {
            let access = format!("operator/{cluster}").parse().unwrap();
            user(&format!("operator-{cluster}"), access);
        }
        let cluster = "edge".to_owned();
        issue(Role::Agent { cluster }, "agent");
        let cluster = "fog".to_owned();
        issue(Role::Agent { cluster }, "agent-fog");
        let mut listeners = Vec::new();
        for name in names {
            let role = Role::Lead {
                name: (*name).to_owned(),
            };
            issue(role, &format!("lead-{name}"));
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            listeners.push(((*name).to_owned(), listener));
        }
        let addresses: BTreeMap<_, _> = listeners
            .iter()
            .map(|(name, listener)| (name.clone(), listener.local_addr().unwrap()))
            .collect();
        let mut relays = BTreeMap::new();
        for (name, address) in &addresses {
            relays.insert(name.clone(), Relay::start(*address).await);
        }
        let advertised: BTreeMap<_, _> = relays
            .iter()
            .map(|(name, relay)| (name.clone(), relay.address))
            .collect();
        let mut mesh = Self {
            dir,
            first: advertised.clone(),
            advertised,
            addresses,
            relays,
            tokens: BTreeMap::new(),
            metrics: BTreeMap::new(),
            health: BTreeMap::new(),
            joining: BTreeSet::new(),
            running: BTreeMap::new(),
            lease,
            reserve: None,
            shares: vec!["shop", "bank@cloud"],
            requests_per_second: REQUESTS,
            oidc: None,
            console: ConsoleOptions::default(),
            relay: Some(weft_relay::Limits::default()),
            totals: BTreeMap::new(),
            agent_version: "0.5.0",
            next_session: None,
        };
        for (name, listener) in listeners {
            if running.contains(&name.as_str()) {
                mesh.run(&name, listener);
            }
        }
        mesh
    }

    /// Starts a lead that joins the group; where the others will find it.
    pub(crate) async fn join_lead(&mut self, name: &str) -> SocketAddr {
        let role = Role::Lead {
            name: name.to_owned(),
        };
        let out = self.dir.path().join(format!("lead-{name}"));
        if !out.exists() {
            authority::issue(&self.dir.path().join("ca"), role, &out).unwrap();
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let relay = Relay::start(address).await;
        self.joining.insert(name.to_owned());
        self.addresses.insert(name.to_owned(), address);
        self.advertised.insert(name.to_owned(), relay.address);
        self.relays.insert(name.to_owned(), relay);
        self.run(name, listener);
        self.advertised[name]
    }

    /// Gives a stopped lead another address, as its command line says from its next start on; where it was nobody answers.
    pub(crate) async fn move_lead(&mut self, name: &str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let relay = Relay::start(address).await;
        let advertised = relay.address;
        self.addresses.insert(name.to_owned(), address);
        self.advertised.insert(name.to_owned(), advertised);
        self.first.insert(name.to_owned(), advertised);
        self.relays.insert(name.to_owned(), relay);
        advertised
    }

    /// Takes a stopped lead's disk away.
    pub(crate) fn lose_disk(&self, name: &str) {
        std::fs::remove_dir_all(self.dir.path().join(format!("data-{name}"))).unwrap();
    }

    /// Makes a stopped lead a group of its own.
    pub(crate) fn recover(&self, name: &str) -> Survivor {
        let data = self.dir.path().join(format!("data-{name}"));
        Recovery::open(data).unwrap().run().unwrap()
    }

    /// The result of a lead that stopped by itself.
    pub(crate) async fn ended(&mut self, name: &str) -> Result<(), LeadError> {
        let running = self.running.remove(name).unwrap();
        timeout(LIMIT, running.task).await.unwrap().unwrap()
    }

    fn run(&mut self, name: &str, listener: TcpListener) {
        let stop = weft_lead::Stop::default();
        let options = Options {
            pod: None,
            name: name.to_owned(),
            data: self.dir.path().join(format!("data-{name}")),
            credentials: self.dir.path().join(format!("lead-{name}")),
            listen: self.addresses[name],
            advertise: Some(self.advertised[name]),
            tokens: None,
            metrics: None,
            health: None,
            oidc: self.oidc.clone(),
            console: self.console.clone(),
            tls_sans: vec!["leads.example.com".to_owned()],
            relay: self.relay,
            mesh: Some(self.dir.path().join("ca/mesh.json")),
            peers: match self.joining.contains(name) {
                true => BTreeMap::new(),
                false => self.first.clone(),
            },
            join: match self.joining.contains(name) {
                true => self.first.clone(),
                false => BTreeMap::new(),
            },
            hosts: self
                .first
                .iter()
                .map(|(name, address)| (name.clone(), address.to_string()))
                .collect(),
            lease: self.lease,
            timers: Timers::default(),
            reserve: self.reserve,
            requests_per_second: self.requests_per_second,
            shares: self
                .shares
                .iter()
                .map(|it| it.parse().expect("it is a share"))
                .collect(),
            renew_expired_for: Duration::from_secs(365 * 86_400),
        };
        let listen = |addresses: &mut BTreeMap<String, SocketAddr>| {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            addresses.insert(name.to_owned(), listener.local_addr().unwrap());
            TcpListener::from_std(listener).unwrap()
        };
        let listeners = Listeners {
            api: listener,
            tokens: Some(listen(&mut self.tokens)),
            metrics: Some(listen(&mut self.metrics)),
            health: Some(listen(&mut self.health)),
        };
        let serving = weft_lead::serve(options, listeners, stop.clone());
        let own = name.to_owned();
        let task = tokio::spawn(async move {
            let ended = serving.await;
            if let Err(error) = &ended {
                println!("lead {own} ended: {error:?}");
            }
            ended
        });
        self.running.insert(name.to_owned(), Running { stop, task });
    }

    /// Starts a lead again, where it was.
    pub(crate) async fn start_lead(&mut self, name: &str) {
        // Its port was free meanwhile: another's connection may have it for a moment.
        let mut listener = None;
        wait_until("its port", LIMIT, async || {
            listener = TcpListener::bind(self.addresses[name]).await.ok();
            listener.is_some()
        })
        .await;
        self.run(name, listener.unwrap());
    }

    pub(crate) fn address(&self, name: &str) -> SocketAddr {
        self.addresses[name]
    }

    pub(crate) fn token_address(&self, name: &str) -> SocketAddr {
        self.tokens[name]
    }

    /// The answer of `GET /readyz`.
    pub(crate) async fn is_ready(&self, name: &str) -> bool {
        let mut stream = TcpStream::connect(self.health[name]).await.unwrap();
        let request = b"GET /readyz HTTP/1.1\r\nHost: lead\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).await.is_ok() && text.starts_with("HTTP/1.1 200")
    }

    /// Stops a lead as SIGTERM does.
    pub(crate) async fn terminate(&mut self, name: &str) {
        self.running[name].stop.graceful.cancel();
        self.ended(name).await.unwrap();
    }

    /// The value of each metric series.
    pub(crate) async fn scrape(&self, name: &str) -> BTreeMap<String, f64> {
        let mut stream = TcpStream::connect(self.metrics[name]).await.unwrap();
        let ask = b"GET /metrics HTTP/1.1\r\nHost: lead\r\n\r\n";
        stream.write_all(ask).await.unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        weft_testkit::metrics::samples(&text).expect(&text)
    }

    /// Asks by a connection, with headers.
    pub(crate) async fn request_with(
        &self,
        channel: Channel,
        (method, path): (&str, &str),
        body: &str,
        headers: &[(&str, String)],
    ) -> (StatusCode, String) {
        send(channel, (method, path), body, headers).await.unwrap()
    }

    /// Whether the other leads reach `name`; it reaches them all the while.
    pub(crate) fn hears(&self, name: &str, hears: bool) {
        self.relays[name].cut.send_replace(!hears);
    }

    pub(crate) async fn stop(&mut self, name: &str) {
        let running = self.running.remove(name).unwrap();
        running.stop.immediate.cancel();
        running.task.await.unwrap().unwrap();
        // Raft's own tasks let go of it a moment later.
        let database = self.dir.path().join(format!("data-{name}/lead.redb"));
        wait_until("its disk to be free", LIMIT, async || {
            redb::Database::open(&database).is_ok()
        })
        .await;
    }

    pub(crate) async fn end(mut self) {
        let names: Vec<_> = self.running.keys().cloned().collect();
        for name in names {
            self.stop(&name).await;
        }
    }

    /// The two leads beside `leader`.
    pub(crate) fn others(&self, leader: &str) -> [String; 2] {
        let others: Vec<_> = self
            .addresses
            .keys()
            .filter(|it| *it != leader)
            .cloned()
            .collect();
        others.try_into().unwrap()
    }

    /// The leader, once the group has one and holds a mesh.
    pub(crate) async fn leader(&self) -> String {
        let mut leader = None;
        let any = self.running.keys().next().unwrap();
        wait_until("a leader", LIMIT, async || {
            let (_, status): (_, Status) = self.get(any, "/v1/status").await;
            leader = status
                .leader
                .filter(|_| status.mesh.is_some() && !status.stale);
            leader.is_some()
        })
        .await;
        leader.unwrap()
    }

    /// A connection to a lead with the certificate in `credentials`.
    pub(crate) fn channel(&self, credentials: &str, lead: &str) -> Channel {
        let credentials = Credentials::load(&self.path().join(credentials)).unwrap();
        let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
        dial(&credentials, self.addresses[lead], is_lead).unwrap()
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Asks a lead as a user; its status and body.
    pub(crate) async fn ask(
        &self,
        lead: &str,
        method: &str,
        path: &str,
        body: &str,
    ) -> (StatusCode, String) {
        self.ask_with("user", lead, (method, path), body).await
    }

    /// As [`TestMesh::ask`], once: 503 also where nobody answered.
    pub(crate) async fn ask_now(
        &self,
        lead: &str,
        (method, path): (&str, &str),
        body: &str,
        key: Option<&str>,
    ) -> (StatusCode, String) {
        self.once("user", lead, (method, path), body, key).await
    }

    /// Asks a lead for a change with an idempotency key.
    pub(crate) async fn ask_once(
        &self,
        lead: &str,
        ask: (&str, &str),
        body: &str,
        key: &str,
    ) -> (StatusCode, String) {
        self.again("user", lead, ask, body, Some(key)).await
    }

    /// Asks a lead with other credentials.
    pub(crate) async fn ask_as(
        &self,
        who: &str,
        lead: &str,
        method: &str,
        path: &str,
    ) -> (StatusCode, String) {
        self.again(who, lead, (method, path), "", None).await
    }

    /// Asks a lead with other credentials, and a body.
    pub(crate) async fn ask_with(
        &self,
        who: &str,
        lead: &str,
        ask: (&str, &str),
        body: &str,
    ) -> (StatusCode, String) {
        self.again(who, lead, ask, body, None).await
    }

    /// Asks again for as long as the answer is 503, as a user is told to.
    async fn again(
        &self,
        who: &str,
        lead: &str,
        ask: (&str, &str),
        body: &str,
        key: Option<&str>,
    ) -> (StatusCode, String) {
        let watch = Stopwatch::start();
        loop {
            let (status, text) = self.once(who, lead, ask, body, key).await;
            if status != StatusCode::SERVICE_UNAVAILABLE || watch.had() >= LIMIT {
                return (status, text);
            }
            println!("{lead} {ask:?}: {text}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn once(
        &self,
        who: &str,
        lead: &str,
        (method, path): (&str, &str),
        body: &str,
        key: Option<&str>,
    ) -> (StatusCode, String) {
        let key = key.map(|key| ("idempotency-key", key.to_owned()));
        let asked = Instant::now();
        let answer = send(
            self.channel(who, lead),
            (method, path),
            body,
            key.as_slice(),
        )
        .await;
        let answer = answer.unwrap_or_else(|error| {
            let problem = format!(r#"{{"error":{:?}}}"#, error.to_string());
            (StatusCode::SERVICE_UNAVAILABLE, problem)
        });
        assert!(
            !answer.1.contains("no leader was reached") || asked.elapsed() >= PATIENCE,
            "it did not wait for an election: {answer:?}"
        );
        answer
    }

    /// Sends a request that must succeed; returns the response body.
    pub(crate) async fn ask_ok(&self, lead: &str, method: &str, path: &str, body: &str) -> String {
        let (status, text) = self.ask(lead, method, path, body).await;
        assert_eq!(status, StatusCode::OK, "{method} {path}: {text}");
        text
    }

    /// Lets deployers and clusters apply the host programs of [`GOAL`](crate::GOAL).
    pub(crate) async fn grant_hosts(&self) {
        self.ask_ok("a", "POST", "/v1/grants/shop/hosts", "").await;
    }

    pub(crate) async fn list<T: DeserializeOwned>(&self, lead: &str, path: &str) -> Vec<T> {
        self.get::<List<T>>(lead, path).await.1.items
    }

    /// Gets and reads JSON.
    pub(crate) async fn get<T: DeserializeOwned>(&self, lead: &str, path: &str) -> (StatusCode, T) {
        let (status, text) = self.ask(lead, "GET", path, "").await;
        (status, read(&text))
    }

    /// Posts and reads JSON.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        lead: &str,
        path: &str,
        body: &str,
    ) -> (StatusCode, T) {
        let (status, text) = self.ask(lead, "POST", path, body).await;
        (status, read(&text))
    }
}

fn read<T: DeserializeOwned>(text: &str) -> T {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Asks by a connection that may be refused; the status.
pub(crate) async fn request_by(
    channel: Channel,
    method: &str,
    path: &str,
) -> Result<u16, DialError> {
    let (status, _) = send(channel, (method, path), "", &[]).await?;
    Ok(status.as_u16())
}

pub(crate) async fn send(
    channel: Channel,
    (method, path): (&str, &str),
    body: impl AsRef<[u8]>,
    headers: &[(&str, String)],
) -> Result<(StatusCode, String), DialError> {
    let mut request = Request::builder()
        .method(Method::from_bytes(method.as_bytes()).unwrap())
        .uri(path)
        .header("content-type", "application/json");
    for (name, value) in headers {
        request = request.header(*name, value);
    }
    let request = request.body(Bytes::copy_from_slice(body.as_ref())).unwrap();
    let (status, body) = exchange(channel, request).await?;
    // An upload's answer is binary frames.
    Ok((status, String::from_utf8_lossy(&body).into_owned()))
}
