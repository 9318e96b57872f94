//! The agent's neighbours: a lead, a node and a driver that do what the test says.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use control_api::{
    call::{
        CHUNK, ExecQuery, Frame, LogsQuery, PortForwardQuery,
        call_door_server::{CallDoor, CallDoorServer},
    },
    join::{
        Certificate, NodeRequest, RenewRequest,
        renew_door_server::{RenewDoor, RenewDoorServer},
    },
    stream::{
        FromAgent, Hello, ToAgent, Welcome,
        lead_door_server::{LeadDoor, LeadDoorServer},
    },
};
use control_model::{
    assignment::Run,
    copy_order::Retirement,
    name::InstanceId,
    publish::{PortStatus, Publication},
    report::Report,
    volume::VolumeId,
};
use futures::{Stream, StreamExt};
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use netmanager_api::{
    conditions::Conditions,
    stream::{self, FromNode, NodeDoorClient, ToNode},
    table::Revision,
};
use rcgen::CertificateSigningRequestParams;
use tokio::{
    io::{DuplexStream, copy_bidirectional, duplex},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    task::JoinHandle,
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    transport::{Channel, Endpoint, Server, Uri},
};
use tower::ServiceExt;
use weft_agent_driver::{
    CallChannels, CallFuture, Driver, ExternalIps, Hosts, InstanceAccess, State, Statuses,
    Subscription, VolumeList,
};
use weft_identity::{Credentials, Role, SERVER_NAME};
use weft_testkit::authority::Authority;

/// No step of a test takes longer.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// How often a node speaks.
const SPEAKS: Duration = Duration::from_secs(1);

/// Waits for `future`, at most [`DEADLINE`].
pub(crate) async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    match timeout(DEADLINE, future).await {
        Ok(value) => value,
        Err(_) => panic!("waited too long for {what}"),
    }
}

pub(crate) fn welcome(session: u64, lease: Duration) -> Welcome {
    let lease_ms = u64::try_from(lease.as_millis()).expect("a short lease");
    Welcome {
        session,
        lease_ms,
        protocol: control_api::protocol::Protocol::OWN,
        wants_records: false,
        spread_ms: 0,
        goes_on: false,
        orders_stand: false,
        relays: false,
    }
}

/// One stream of an agent, as a lead sees it.
pub(crate) struct AgentStream {
    pub(crate) hello: Hello,
    inbound: mpsc::UnboundedReceiver<FromAgent>,
    says: mpsc::Sender<Result<ToAgent, Status>>,
    /// What it reported last.
    report: Option<Report>,
}

impl AgentStream {
    /// The next message; what changed comes as a whole report.
    async fn hear(&mut self) -> Option<FromAgent> {
        match self.inbound.recv().await? {
            FromAgent::Changes(changes) => {
                let report = self.report.as_mut().expect("a report comes first");
                report.take(changes);
            }
            FromAgent::Report(report) => self.report = Some(report),
            other => return Some(other),
        }
        self.report.clone().map(FromAgent::Report)
    }

    pub(crate) async fn say(&self, message: ToAgent) {
        self.says.send(Ok(message)).await.expect("the stream is up");
    }

    pub(crate) async fn welcome(&self, session: u64, lease: Duration) {
        self.say(ToAgent::Welcome(welcome(session, lease))).await;
    }

    /// The next message for which `pick` has something.
    pub(crate) async fn next<T>(
        &mut self,
        what: &str,
        mut pick: impl FnMut(FromAgent) -> Option<T>,
    ) -> T {
        soon(what, async {
            loop {
                let message = self.hear().await.expect("the stream is up");
                if let Some(found) = pick(message) {
                    return found;
                }
            }
        })
        .await
    }

    /// Whether the agent asks for a renewal before it leaves.
    pub(crate) async fn asks_for_renewal(&mut self) -> bool {
        soon("a renewal", async {
            loop {
                match self.hear().await {
                    Some(FromAgent::Alive { .. }) => return true,
                    Some(_) => {}
                    None => return false,
                }
            }
        })
        .await
    }

    /// The next report that satisfies `wanted`; renewals are counted meanwhile.
    pub(crate) async fn report(
        &mut self,
        what: &str,
        mut wanted: impl FnMut(&Report) -> bool,
    ) -> Report {
        let says = self.says.clone();
        self.next(what, |message| match message {
            FromAgent::Report(report) => wanted(&report).then_some(report),
            FromAgent::Alive { sequence, .. } => {
                says.try_send(Ok(ToAgent::Renewed {
                    sequence,
                    reached: None,
                    leads: Vec::new(),
                    is_routable: false,
                }))
                .ok();
                None
            }
            FromAgent::Hello(_)
            | FromAgent::Changes(_)
            | FromAgent::Conditions(_)
            | FromAgent::Exports(_)
            | FromAgent::Goals(_)
            | FromAgent::Volumes(_)
            | FromAgent::Usage(_)
            | FromAgent::Record(_)
            | FromAgent::Facts(_) => None,
        })
        .await
    }
}

/// A lead that hands every stream to the test; gone when dropped.
pub(crate) struct FakeLead {
    pub(crate) address: SocketAddr,
    pub(crate) streams: mpsc::UnboundedReceiver<AgentStream>,
    pub(crate) calls: mpsc::UnboundedReceiver<CallEnds>,
    server: JoinHandle<()>,
}

/// The frames from and to an agent that answers a call.
pub(crate) type CallEnds = (Streaming<Frame>, mpsc::Sender<Result<Frame, Status>>);

/// Takes every third answer, as three leads behind one address do.
struct FakeCallService(mpsc::UnboundedSender<CallEnds>, AtomicUsize);

#[tonic::async_trait]
impl CallDoor for FakeCallService {
    type AnswerStream = ReceiverStream<Result<Frame, Status>>;

    async fn answer(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::AnswerStream>, Status> {
        if self.1.fetch_add(1, Ordering::Relaxed) % 3 != 2 {
            return Err(Status::not_found("nobody waits for this call any more"));
        }
        let (says, out) = mpsc::channel(16);
        let _ = self.0.send((request.into_inner(), says));
        Ok(Response::new(ReceiverStream::new(out)))
    }
}

struct FakeLeadService(mpsc::UnboundedSender<AgentStream>);

#[tonic::async_trait]
impl LeadDoor for FakeLeadService {
    type FollowStream = ReceiverStream<Result<ToAgent, Status>>;

    async fn follow(
        &self,
        request: Request<Streaming<FromAgent>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let mut messages = request.into_inner();
        let Some(FromAgent::Hello(hello)) = messages.message().await? else {
            return Err(Status::invalid_argument("no hello"));
        };
        let (says, out) = mpsc::channel(16);
        let (sender, inbound) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok(Some(message)) = messages.message().await {
                if sender.send(message).is_err() {
                    return;
                }
            }
        });
        let stream = AgentStream {
            hello,
            inbound,
            says,
            report: None,
        };
        let _ = self.0.send(stream);
        Ok(Response::new(ReceiverStream::new(out)))
    }
}

/// Accepts TLS connections. Each is relayed through a pipe, because tonic is built without TLS.
pub(crate) fn incoming(
    listener: TcpListener,
    tls: TlsAcceptor,
) -> impl Stream<Item = io::Result<DuplexStream>> {
    futures::stream::unfold((listener, tls), |(listener, tls)| async move {
        let (tcp, _) = listener.accept().await.expect("a connection");
        let stream = tls.accept(tcp).await.map(|mut stream| {
            let (mut near, far) = duplex(1 << 16);
            tokio::spawn(async move { copy_bidirectional(&mut stream, &mut near).await });
            far
        });
        Some((stream, (listener, tls)))
    })
}

/// Signs for whoever asks, as a lead of the authority's.
pub(crate) struct Renewals(pub(crate) Authority);

#[tonic::async_trait]
impl RenewDoor for Renewals {
    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<Certificate>, Status> {
        let csr = CertificateSigningRequestParams::from_pem(&request.into_inner().request);
        let csr = csr.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let chain = self.0.sign("agent/edge", &csr.public_key, |_| {});
        Ok(Response::new(Certificate { chain }))
    }

    async fn sign_node(
        &self,
        _request: Request<NodeRequest>,
    ) -> Result<Response<Certificate>, Status> {
        Err(Status::unimplemented("no node asks here"))
    }
}

impl FakeLead {
    pub(crate) async fn start(credentials: &Credentials) -> Self {
        Self::start_with(credentials, None).await
    }

    /// One that also signs.
    pub(crate) async fn start_with(credentials: &Credentials, renewals: Option<Renewals>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let tls = TlsAcceptor::from(credentials.server(&[b"h2"]).expect("TLS"));
        let (sender, streams) = mpsc::unbounded_channel();
        let service = LeadDoorServer::new(FakeLeadService(sender));
        let (answers, calls) = mpsc::unbounded_channel();
        let server = tokio::spawn(async move {
            let served = Server::builder()
                .add_service(service)
                .add_service(CallDoorServer::new(FakeCallService(
                    answers,
                    AtomicUsize::new(0),
                )))
                .add_optional_service(renewals.map(RenewDoorServer::new))
                .serve_with_incoming(incoming(listener, tls))
                .await;
            served.expect("the server serves");
        });
        Self {
            address,
            streams,
            calls,
            server,
        }
    }

    pub(crate) async fn stream(&mut self) -> AgentStream {
        let stream = soon("an agent's stream", self.streams.recv()).await;
        stream.expect("the lead is up")
    }

    /// As kill -9: the listener and every stream are gone.
    pub(crate) async fn die(self, stream: AgentStream) {
        self.server.abort();
        let _ = self.server.await;
        drop(stream);
    }
}

/// A node's NetManager.
pub(crate) struct FakeNode {
    pub(crate) says: mpsc::Sender<FromNode>,
    hears: Streaming<ToNode>,
}

impl FakeNode {
    /// Dials `agent` and says `hello`.
    pub(crate) async fn dial(
        agent: SocketAddr,
        credentials: &Credentials,
        hello: stream::Hello,
    ) -> Result<Self, Status> {
        let channel = Self::connect(agent, credentials).await?;
        let (says, receiver) = mpsc::channel(16);
        says.try_send(FromNode::Hello(hello)).expect("room");
        let mut client = NodeDoorClient::new(channel);
        let response = soon("the door", client.follow(ReceiverStream::new(receiver))).await?;
        Ok(Self {
            says,
            hears: response.into_inner(),
        })
    }

    async fn connect(agent: SocketAddr, credentials: &Credentials) -> Result<Channel, Status> {
        let tls = credentials
            .client(&[b"h2"], |role| matches!(role, Role::Agent { .. }))
            .expect("TLS");
        let connector = tower::service_fn(move |_: Uri| {
            let tls = TlsConnector::from(tls.clone());
            async move {
                let tcp = TcpStream::connect(agent).await?;
                let name = SERVER_NAME.try_into().expect("a DNS name");
                tls.connect(name, tcp).await.map(TokioIo::new)
            }
        });
        let endpoint = Endpoint::from_static("http://weft.internal");
        let channel = soon("a connection", endpoint.connect_with_connector(connector)).await;
        channel.map_err(|error| Status::unavailable(format!("{error:?}")))
    }

    /// Sends only the length of a message, as encoding a large one could outlast the time for a hello.
    pub(crate) async fn announce(
        agent: SocketAddr,
        credentials: &Credentials,
        bytes: u32,
    ) -> Status {
        let prefix = Bytes::from([&[0][..], &bytes.to_be_bytes()].concat());
        let request = http::Request::post("/weft.node.v1.NodeDoor/Follow")
            .header("content-type", "application/grpc")
            .body(Body::new(Full::new(prefix)))
            .expect("a request");
        let channel = Self::connect(agent, credentials)
            .await
            .expect("a connection");
        let response = soon("a response", channel.oneshot(request)).await;
        Status::from_header_map(response.expect("a response").headers()).expect("a status")
    }

    pub(crate) async fn say(&self, message: FromNode) {
        self.says.send(message).await.expect("the stream is up");
    }

    /// Says that its kernel matches this table, now and as often as a NetManager speaks: one that is silent is not ready.
    pub(crate) async fn stands(&self, revision: Revision) {
        let applied = FromNode::Applied { revision };
        self.say(applied.clone()).await;
        let says = self.says.downgrade();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(SPEAKS).await;
                // With the node its stream is gone.
                let Some(says) = says.upgrade() else { return };
                if says.send(applied.clone()).await.is_err() {
                    return;
                }
            }
        });
    }

    /// The next conditions for which `pick` has something.
    pub(crate) async fn conditions<T>(
        &mut self,
        mut pick: impl FnMut(&Conditions) -> Option<T>,
    ) -> T {
        soon("conditions", async {
            loop {
                let word = self.hears.next().await.expect("the stream is up");
                if let Ok(ToNode::Conditions(conditions)) = word
                    && let Some(found) = pick(&conditions)
                {
                    return found;
                }
            }
        })
        .await
    }

    /// What it is told next; `None` when the stream ended.
    pub(crate) async fn word(&mut self) -> Option<ToNode> {
        soon("a word", self.hears.next()).await?.ok()
    }

    /// The revision of the next table; `None` when the stream ended.
    pub(crate) async fn table(&mut self) -> Option<Revision> {
        loop {
            if let ToNode::Table(table) = self.word().await? {
                return Some(table.revision);
            }
        }
    }
}

/// What the agent told the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DriverCall {
    Run(InstanceId, String),
    Stop(InstanceId, Duration),
    Forget(InstanceId),
}

/// A driver whose instances do what the test says; clones are the same driver.
#[derive(Clone, Debug)]
pub(crate) struct FakeDriver {
    calls: Arc<Mutex<Vec<DriverCall>>>,
    statuses: watch::Sender<Statuses>,
    pub(crate) volumes: watch::Sender<VolumeList>,
    pub(crate) external_ips: watch::Sender<ExternalIps>,
    /// The volumes that it was last told to delete.
    pub(crate) unwanted: watch::Sender<Vec<VolumeId>>,
    /// True once nobody has read its endless log for a second.
    pub(crate) is_log_stalled: watch::Sender<bool>,
    /// True if its instances use no CPU.
    pub(crate) is_idle: watch::Sender<bool>,
    pub(crate) probed_early: watch::Sender<Vec<InstanceId>>,
    hosts: watch::Sender<Hosts>,
    /// Since when every serving instance uses half a processor.
    began: Instant,
}

impl FakeDriver {
    pub(crate) fn new() -> Self {
        Self {
            calls: Arc::default(),
            statuses: watch::Sender::new(Statuses::new()),
            volumes: watch::Sender::default(),
            external_ips: watch::Sender::default(),
            unwanted: watch::Sender::default(),
            is_log_stalled: watch::Sender::default(),
            is_idle: watch::Sender::default(),
            probed_early: watch::Sender::default(),
            hosts: watch::Sender::default(),
            began: Instant::now(),
        }
    }

    pub(crate) fn calls(&self) -> Vec<DriverCall> {
        self.calls.lock().expect("no panic").clone()
    }

    /// The instance is in `state` now.
    pub(crate) fn set(&self, id: &InstanceId, state: State) {
        self.statuses.send_modify(|statuses| {
            let status = statuses.get_mut(id).expect("it was run or stopped");
            if state == State::Serving && status.state != State::Serving {
                status.life += 1;
            }
            status.state = state;
        });
    }

    /// Waits until the instance is in `state`.
    pub(crate) async fn reaches(&self, id: &InstanceId, state: State) {
        let mut statuses = self.statuses.subscribe();
        let reached = statuses
            .wait_for(|statuses| statuses.get(id).is_some_and(|status| status.state == state));
        soon("a state", reached).await.expect("the driver is up");
    }

    fn enter(&self, id: &InstanceId, node: Option<&str>, state: State) {
        self.statuses.send_modify(|statuses| {
            let status = statuses
                .entry(id.clone())
                .or_insert(weft_agent_driver::Status::new("", state, ""));
            status.state = state;
            if let Some(node) = node {
                node.clone_into(&mut status.node);
            }
        });
    }
}

impl Driver for FakeDriver {
    fn run(&self, id: &InstanceId, node: &str, _: &Run) {
        let over = |status: &weft_agent_driver::Status| {
            matches!(status.state, State::Gone | State::Refused)
        };
        if !self.statuses.borrow().get(id).is_none_or(over) {
            return; // It runs, and finds its callees' addresses.
        }
        let call = DriverCall::Run(id.clone(), node.to_owned());
        self.calls.lock().expect("no panic").push(call);
        self.enter(id, Some(node), State::Starting);
    }

    fn stop(&self, id: &InstanceId, grace: Duration) {
        let call = DriverCall::Stop(id.clone(), grace);
        self.calls.lock().expect("no panic").push(call);
        self.enter(id, None, State::Stopping);
    }

    fn probe_early(&self, id: &InstanceId) {
        self.probed_early.send_modify(|it| it.push(id.clone()));
    }

    fn forget(&self, id: &InstanceId) {
        let call = DriverCall::Forget(id.clone());
        self.calls.lock().expect("no panic").push(call);
        self.statuses.send_modify(|statuses| {
            statuses.remove(id);
        });
    }

    fn used(&self) -> BTreeMap<InstanceId, Duration> {
        let statuses = self.statuses.borrow();
        let serving = statuses
            .iter()
            .filter(|(_, status)| status.state == State::Serving);
        let used = match *self.is_idle.borrow() {
            true => Duration::ZERO,
            false => self.began.elapsed() / 2,
        };
        serving.map(|(id, _)| (id.clone(), used)).collect()
    }

    fn statuses(&self) -> watch::Receiver<Statuses> {
        self.statuses.subscribe()
    }

    fn subscribe(&self) -> Subscription {
        Subscription {
            volumes: self.volumes.subscribe(),
            hosts: self.hosts.subscribe(),
            external_ips: self.external_ips.subscribe(),
            ..Subscription::new(self.statuses())
        }
    }

    fn delete_volumes(&self, volumes: &[VolumeId], _: &[Retirement]) {
        self.unwanted.send_replace(volumes.to_vec());
    }

    /// Opens the ports on node w1.
    fn publish(&self, ports: &[Publication]) {
        let open = |it: &Publication| PortStatus {
            service: it.service.clone(),
            protocol: it.protocol,
            port: it.port,
            addresses: Vec::new(),
            error: String::new(),
        };
        self.hosts.send_modify(|hosts| {
            hosts.entry("w1".to_owned()).or_default().ports = ports.iter().map(open).collect();
        });
    }

    fn inside(&self) -> Option<Arc<dyn InstanceAccess>> {
        Some(Arc::new(self.clone()))
    }
}

impl InstanceAccess for FakeDriver {
    fn logs(&self, _: &InstanceId, _: LogsQuery, ends: CallChannels) -> CallFuture {
        let is_stalled = self.is_log_stalled.clone();
        Box::pin(async move {
            let mut frame = Frame::Taken;
            while timeout(SPEAKS, ends.to.send(frame))
                .await
                .is_ok_and(|it| it.is_ok())
            {
                frame = Frame::Output(vec![b'x'; CHUNK].into());
            }
            is_stalled.send_replace(true);
            std::future::pending().await
        })
    }

    /// Echoes its input, and exits with 3.
    fn exec(&self, _: &InstanceId, _: ExecQuery, mut ends: CallChannels) -> CallFuture {
        Box::pin(async move {
            let _ = ends.to.send(Frame::Taken).await;
            while let Some(Frame::Input(bytes)) = ends.from.recv().await {
                let _ = ends.to.send(Frame::Output(bytes)).await;
            }
            Ok(3)
        })
    }

    fn port_forward(&self, _: &InstanceId, _: PortForwardQuery, _: CallChannels) -> CallFuture {
        Box::pin(async { Err("it has no port".to_owned()) })
    }
}
