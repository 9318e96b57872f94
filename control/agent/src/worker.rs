//! The worker: runs the instances of one further host for its cluster's agent.
//!
//! ```text
//!  agent <== client.rs ==> Worker --> reconciler.rs --> driver
//!  leads <== failover.rs ==>  |
//!                            '--> store.rs: STATE/worker.json, and RUN_DIR/lease.json for the fences
//! ```
//!
//! Instances outlive the worker, and it keeps them while the agent is away. A simulation replaces the same three traits
//! as for the agent.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use control_api::worker::{Hello, StandbySettings, WorkerReport};
use control_model::{goal::Requests, host::HostFacts, name::InstanceId};
use netmanager_api::beat;
use netmanager_api::{backoff::random, dial::HostPort};
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use weft_agent_driver::{
    Driver, latest,
    lease::{Lease, now},
    update,
};
use weft_identity::RevokedList;

pub(crate) use self::command::{Host, lead_book};
pub use self::{
    client::TlsAgentConnector,
    command::{WorkerArgs, WorkerError, run},
    failover::{AgentRecord, Appointment, Failover, StandbyAgent, step_down},
    locator::Locator,
    reconciler::Reconciler,
};
use self::{
    client::{AgentClient, AgentContact, AgentEvent},
    failover::Watch,
};
use crate::{
    calls::CallHandler,
    connector::LeadConnector,
    nodes::host_facts,
    store::{StateStorage, Store, StoreError},
};

mod client;
mod command;
mod failover;
mod locator;
mod reconciler;
pub mod successor;

/// Interval for sampling the instances' CPU time.
const USAGE_INTERVAL: Duration = Duration::from_secs(2);

/// A worker's node, as its file describes it.
#[derive(Clone, Debug, Default)]
pub struct WorkerNode {
    pub name: String,
    pub capacity: Requests,
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug)]
pub struct Worker {
    pub node: WorkerNode,
    /// The identity that the storage belongs to.
    pub owner: String,
    /// The addresses of the agent that has joined. Empty on that agent's own host, where the worker ends when that is due again.
    pub agents: Vec<HostPort>,
    /// `None` stays with that agent.
    pub failover: Option<Failover>,
    pub connector: Arc<dyn LeadConnector>,
    pub storage: Arc<dyn StateStorage>,
    pub revoked: RevokedList,
    pub driver: Arc<dyn Driver>,
}

/// The worker's ends of the channels to its client.
struct Uplink {
    hello: watch::Sender<Option<Hello>>,
    usage: watch::Sender<Vec<(InstanceId, u32)>>,
    standby: watch::Sender<Option<StandbySettings>>,
    events: mpsc::Receiver<AgentEvent>,
}

impl Worker {
    /// Works until `shutdown`. Instances keep running.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub async fn serve(self, shutdown: CancellationToken) -> Result<(), StoreError> {
        let now = now();
        let (store, writer, kept) = Store::open(Some(self.storage.clone()), &self.owner, now)?;
        let state = Store::worker_state(&*self.storage, new_id)?;
        let reconciler = Reconciler::new(&self.node.name, state, kept.lease_ends, now);
        let (hello, usage) = (watch::Sender::default(), watch::Sender::default());
        let (event, events) = mpsc::channel(16);
        let record = watch::Sender::new(AgentRecord::load(&*self.storage)?);
        let (contact, standby) = (
            watch::Sender::new(AgentContact {
                answered: now,
                leased: now,
            }),
            watch::Sender::default(),
        );
        let failover = self.failover.as_ref();
        let watch = Watch {
            storage: &*self.storage,
            node: &self.node.name,
            contact: &contact,
            settings: standby.subscribe(),
            record: &record,
        };
        let client = AgentClient {
            agents: self.agents.clone(),
            record: record.subscribe(),
            contact: contact.clone(),
            redirect: failover.and_then(|it| it.redirect.clone()),
            roamed: failover.and_then(|it| it.roamed.clone()),
            connector: self.connector.clone(),
            hello: hello.subscribe(),
            usage: usage.subscribe(),
            events: event,
            calls: self.driver.inside().map(CallHandler::new),
        };
        let uplink = Uplink {
            hello,
            usage,
            standby,
            events,
        };
        let end = shutdown.child_token();
        let watching = async {
            if let Some(failover) = failover {
                failover.watch(watch).await;
            }
            std::future::pending().await
        };
        let mut first_agent = record.subscribe();
        let working = async {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = client.run() => {}
                () = self.work(reconciler, store, uplink) => {}
                () = watching => {}
                _ = first_agent.wait_for(|it| it.term == 0), if self.agents.is_empty() => {}
            }
            end.cancel();
        };
        let standing_by = async {
            if let Some(failover) = failover {
                failover.serve_appointments(record.subscribe(), &end).await;
            }
        };
        // The writer runs until the store is dropped, so no queued write is lost.
        tokio::join!(working, standing_by, writer.run());
        Ok(())
    }

    async fn work(&self, mut reconciler: Reconciler, store: Store, mut uplink: Uplink) {
        let driver = &*self.driver;
        let mut observed = driver.subscribe();
        let (boot, _) = self.storage.boot_clock().unwrap_or_default();
        let process = random();
        let (mut kept, mut kept_lease) = (reconciler.state().clone(), reconciler.lease_ends());
        driver.publish(&kept.orders.published);
        self.revoked.set(kept.orders.revoked.clone());
        let mut sample = (BTreeMap::new(), now());
        let mut stats = driver.stats().bounded();
        let mut samples = beat::interval(USAGE_INTERVAL);
        loop {
            let now = now();
            // Before any start, because the fences read it.
            if reconciler.lease_ends() != kept_lease {
                kept_lease = reconciler.lease_ends();
                store.keep_lease(&Lease {
                    ends: kept_lease,
                    ..Lease::default()
                });
            }
            observed.statuses.mark_unchanged();
            let (instances, has_stale) = reconciler.step(driver, now);
            if *reconciler.state() != kept {
                kept.clone_from(reconciler.state());
                store.keep_worker(&kept);
                self.revoked.set(kept.orders.revoked.clone());
            }
            let WorkerNode { name, labels, .. } = &self.node;
            let facts = latest(&mut observed.hosts).remove(name);
            let hello = Hello {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                id: kept.id.clone(),
                boot: boot.clone(),
                process,
                last_attempt: kept.last_attempt,
                report: WorkerReport {
                    capacity: self.node.capacity,
                    host: HostFacts {
                        is_standby: self.failover.is_some(),
                        ..host_facts(name, facts, Some(labels))
                    },
                    instances,
                    has_stale,
                    volumes: latest(&mut observed.volumes).map(|it| it.to_vec()),
                    stats: stats.clone(),
                },
            };
            update(&uplink.hello, Some(hello));
            update(&uplink.standby, kept.orders.standby.as_deref().cloned());
            let wait = reconciler.wakes(now).map_or(USAGE_INTERVAL, |at| at - now);
            tokio::select! {
                () = sleep(wait) => {}
                _ = samples.tick() => {
                    let next = (driver.used(), weft_agent_driver::lease::now());
                    update(&uplink.usage, rates(&sample, &next));
                    sample = next;
                    let current = driver.stats().bounded();
                    if !stats.is_near(&current) {
                        stats = current;
                    }
                }
                Some(_) = observed.recv() => {}
                event = uplink.events.recv() => match event {
                    Some(event) => self.take(event, &mut reconciler),
                    None => return,
                },
            }
        }
    }

    fn take(&self, event: AgentEvent, reconciler: &mut Reconciler) {
        match event {
            AgentEvent::Granted(ends) => return reconciler.granted(ends, now()),
            AgentEvent::Ordered(mut orders) => {
                // Taken out, because the orders are stored.
                for id in std::mem::take(&mut orders.suspects) {
                    self.driver.probe_early(&id);
                }
                self.driver
                    .delete_volumes(&orders.delete_volumes, &orders.retirements);
                if let Some(failover) = &self.failover {
                    failover.leads.replace(orders.leads.clone());
                }
                reconciler.ordered(*orders);
            }
            AgentEvent::Refused(refusal) => reconciler.refused(&refusal),
        }
        self.driver.publish(&reconciler.state().orders.published);
    }
}

fn new_id() -> String {
    format!("{:016x}{:016x}", random(), random())
}

/// The instances' CPU time at an instant.
type CpuSample = (BTreeMap<InstanceId, Duration>, Instant);

/// The CPU use between two samples, thousandths of a vCPU.
fn rates((before, then): &CpuSample, (after, now): &CpuSample) -> Vec<(InstanceId, u32)> {
    let elapsed = now.saturating_duration_since(*then).as_micros();
    let rates = after.iter().filter_map(|(id, time)| {
        let used = time.checked_sub(*before.get(id)?)?;
        let rate = (used.as_micros() * 1000).checked_div(elapsed)?;
        Some((id.clone(), u32::try_from(rate).ok()?))
    });
    rates.collect()
}
