//! A simulated agent: the stream is `weft agent`'s own ([`LeadClient`]), the cluster behind it is simulated.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use control_api::line::AGENT_ALPN;
use netmanager_api::{conditions::Conditions, table::Table};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;
use weft_agent::{
    connector::TlsLeadConnector,
    event::Event,
    lead::{LeadClient, Outbox},
};
use weft_identity::{Credentials, RevokedList, Role};
use weft_tests::leads::Leads;

use super::{
    change::Changes,
    cluster::{Cluster, Profile},
    shape::cluster_name,
    uplink::Uplink,
};

/// How many messages of a stream wait for its cluster.
const EVENTS: usize = 64;

/// An instance's new endpoint, which tables will show.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) service: String,
    pub(super) addr6: std::net::Ipv6Addr,
}

/// Unsolicited messages that an agent received.
#[derive(Debug)]
pub(super) struct News {
    pub(super) cluster: usize,
    pub(super) at: Instant,
    /// The nodes whose tables came, and of them those whose show the change.
    pub(super) nodes: BTreeSet<String>,
    pub(super) updated: BTreeSet<String>,
}

/// One agent; its tasks are in the set that it was started with.
#[derive(Debug)]
pub(crate) struct Agent {
    cluster: Arc<Mutex<Cluster>>,
    outbox: Arc<watch::Sender<Outbox>>,
    welcomes: watch::Receiver<Welcomes>,
    pub(super) uplink: Uplink,
    end: CancellationToken,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Welcomes {
    /// How often one ended.
    pub(super) parted: usize,
    /// Since when one is welcomed; none now.
    pub(super) up_since: Option<Instant>,
    /// A cluster that was lost gets another.
    pub(super) session: u64,
    renewed: Option<Instant>,
    /// The longest time between two renewals of its lease.
    pub(super) longest_gap: Duration,
}

impl Welcomes {
    fn renew(&mut self) {
        let gap = self.renewed.replace(Instant::now()).map(|it| it.elapsed());
        self.longest_gap = self.longest_gap.max(gap.unwrap_or_default());
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Common {
    pub(super) leads: Vec<SocketAddr>,
    pub(super) change: watch::Receiver<Option<Arc<Change>>>,
    pub(super) news: mpsc::UnboundedSender<News>,
    pub(super) profile: Profile,
    pub(super) shutdown: CancellationToken,
}

impl Common {
    /// For agents of these leads, until `shutdown`; with what watches them.
    pub(crate) fn new(leads: &Leads, shutdown: CancellationToken) -> (Self, Changes) {
        let (change, changes) = watch::channel(None);
        let (news, heard) = mpsc::unbounded_channel();
        let common = Self {
            leads: leads
                .endpoints()
                .iter()
                .map(|endpoint| endpoint.address)
                .collect(),
            change: changes,
            news,
            profile: Profile::Uniform,
            shutdown,
        };
        let news = heard;
        (common, Changes { change, news })
    }
}

impl Agent {
    /// Starts cluster `number` of so many nodes.
    pub(crate) fn start(
        (number, nodes): (usize, usize),
        credentials: &Path,
        common: Common,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self> {
        let credentials = Credentials::load(credentials)?;
        let is_lead = |role: &Role| matches!(role, Role::Lead { .. });
        let tls = credentials.client(&[b"h2", AGENT_ALPN], is_lead)?;
        let (outbox, outbox_receiver) = watch::channel(Outbox::default());
        let (events, heard) = mpsc::channel(EVENTS);
        let (welcomed, welcomes) = watch::channel(Welcomes::default());
        let (measured, conditions) = watch::channel(Conditions::default());
        let uplink = Uplink::new(TlsLeadConnector {
            tls,
            revoked: RevokedList::default(),
        });
        let client = LeadClient {
            last_lease: None,
            declared: None,
            namespaces: None,
            total: control_model::placement::Total::default(),
            leads: common.leads.iter().map(|it| (*it).into()).collect(),
            lines: Arc::new(uplink.clone()),
            cluster: cluster_name(number),
            facts: watch::channel(Cluster::facts(number, common.profile)).1,
            outbox: outbox_receiver,
            conditions,
            events,
            calls: None,
            term: None,
        };
        let agent = Self {
            cluster: Arc::new(Mutex::new(Cluster::new(number, nodes, common.profile))),
            outbox: Arc::new(outbox),
            welcomes,
            uplink,
            end: common.shutdown.child_token(),
        };
        let end = agent.end.clone();
        let mut heart = EventHandler {
            number,
            cluster: agent.cluster.clone(),
            outbox: agent.outbox.clone(),
            welcomed,
            conditions: measured,
            change: common.change,
            news: common.news,
        };
        heart.publish(None);
        tasks.spawn(client.run(end));
        tasks.spawn(async move { heart.beat(heard).await });
        Ok(agent)
    }

    pub(super) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        lock(&self.cluster)
    }

    /// Gives an instance another endpoint and reports it; `announcer` hears of it first, so that nothing is sent before.
    pub(super) fn change(
        &self,
        service: &str,
        instance: u32,
        announcer: &watch::Sender<Option<Arc<Change>>>,
    ) -> Result<()> {
        let addr6 = self.cluster().attach_anew(service, instance)?;
        announcer.send_replace(Some(Arc::new(Change {
            service: service.to_owned(),
            addr6,
        })));
        publish(&self.outbox, &self.cluster, None);
        Ok(())
    }

    /// Ends its stream, and says nothing any more.
    pub(crate) fn fall_silent(&self) {
        self.end.cancel();
    }

    pub(super) fn attached(&self) -> usize {
        self.cluster().attached()
    }

    pub(crate) fn nodes_of(&self, service: &str) -> BTreeSet<String> {
        self.cluster().nodes_of(service)
    }

    pub(super) fn welcomes(&self) -> Welcomes {
        *self.welcomes.borrow()
    }

    /// Waits until a stream is up.
    pub(crate) async fn is_up(&self) -> Result<Welcomes> {
        let mut welcomes = self.welcomes.clone();
        let up = welcomes.wait_for(|it| it.up_since.is_some()).await;
        up.map(|it| *it).context("the agent has ended")
    }
}

fn lock(cluster: &Mutex<Cluster>) -> MutexGuard<'_, Cluster> {
    cluster.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Says anew how things stand, in `session` where there is another.
fn publish(outbox: &watch::Sender<Outbox>, cluster: &Mutex<Cluster>, session: Option<u64>) {
    outbox.send_modify(|outbox| {
        let cluster = lock(cluster);
        outbox.report = Some(Arc::new(cluster.report()));
        outbox.usage = cluster.usage().map(Arc::new);
        outbox.revision = cluster.revision;
        outbox.session = session.or(outbox.session);
    });
}

/// Handles an agent's messages.
#[derive(Debug)]
struct EventHandler {
    number: usize,
    cluster: Arc<Mutex<Cluster>>,
    outbox: Arc<watch::Sender<Outbox>>,
    welcomed: watch::Sender<Welcomes>,
    conditions: watch::Sender<Conditions>,
    change: watch::Receiver<Option<Arc<Change>>>,
    news: mpsc::UnboundedSender<News>,
}

impl EventHandler {
    async fn beat(&mut self, mut events: mpsc::Receiver<Event>) {
        while let Some(event) = events.recv().await {
            let mut says_something = self.take(event);
            // One report for many messages, as the agent does it.
            while let Ok(event) = events.try_recv() {
                says_something |= self.take(event);
            }
            if says_something {
                self.publish(None);
            }
        }
    }

    /// Takes a message; whether there is something to say to it.
    fn take(&mut self, event: Event) -> bool {
        match event {
            Event::Welcomed { welcome, .. } => {
                self.publish(Some(welcome.session));
                self.welcomed.send_modify(|it| {
                    (it.up_since, it.session) = (Some(Instant::now()), welcome.session);
                    it.renew();
                });
                false
            }
            Event::Parted => {
                self.welcomed.send_modify(|it| {
                    it.parted += 1;
                    it.up_since = None;
                });
                false
            }
            Event::Ordered(orders) => {
                self.send_news(&BTreeMap::new());
                lock(&self.cluster).order(&orders);
                true
            }
            Event::Tabled(tables) => self.take_tables(tables),
            Event::Patched(patch) => {
                let mut cluster = lock(&self.cluster);
                let known = patch
                    .nodes
                    .iter()
                    .filter_map(|it| cluster.tables.remove_entry(it));
                let tables = known.map(|it| (it.0, patch.applied_to(it.1))).collect();
                drop(cluster);
                self.take_tables(tables)
            }
            Event::Renewed { .. } => {
                self.welcomed.send_modify(Welcomes::renew);
                false
            }
            Event::Record(app, record) => {
                self.outbox.send_modify(|outbox| {
                    let records = Arc::make_mut(&mut outbox.records);
                    match record {
                        Some(record) => records.insert(app, record),
                        None => records.remove(&app),
                    };
                });
                false
            }
            _ => false,
        }
    }

    fn take_tables(&self, tables: BTreeMap<String, Table>) -> bool {
        self.send_news(&tables);
        let mut cluster = lock(&self.cluster);
        cluster.tabled(tables);
        self.conditions.send_replace(cluster.conditions());
        true
    }

    fn send_news(&self, tables: &BTreeMap<String, Table>) {
        let at = Instant::now();
        let change = self.change.borrow().clone();
        let shows = |table: &Table| {
            change.as_ref().is_some_and(|change| {
                let mut services = table.services.iter();
                let service = services.find(|service| service.name == change.service);
                service.is_some_and(|service| {
                    let mut backends = service.backends.iter();
                    backends.any(|backend| backend.addr6 == change.addr6)
                })
            })
        };
        let updated = tables.iter().filter(|(_, table)| shows(table));
        let news = News {
            cluster: self.number,
            at,
            updated: updated.map(|(node, _)| node.clone()).collect(),
            nodes: tables.keys().cloned().collect(),
        };
        // Whoever measures may be gone already.
        let _ = self.news.send(news);
    }

    fn publish(&self, session: Option<u64>) {
        publish(&self.outbox, &self.cluster, session);
    }
}
