//! The agent that a worker runs beside itself after it has taken over.
//!
//! It has no nodes of its own: its host stays a worker, which connects by loopback. Each term begins with an empty
//! `STATE/agent/TERM/`.

use std::{
    collections::BTreeSet,
    fs, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use control_api::worker::StandbySettings;
use control_model::{
    assignment::Run,
    goal::{Bytes, Cpu},
    name::InstanceId,
    placement::Total,
};
use futures::future::BoxFuture;
use netmanager_api::{causes::chain, dial::AddressBook};
use serde::{Deserialize, Serialize};
use tokio::{net::TcpListener, sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;
use weft_agent_driver::{Driver, State, Status, Statuses, Subscription, VolumeList};
use weft_identity::{
    Credentials, KeyRequest,
    files::{self, Files},
};

use super::{Appointment, StandbyAgent};
use crate::{
    agent::{Agent, Succession},
    config::{Config, DriverConfig, WorkerConfig},
    node_allocator::NodeStrategy,
    policy::Policy,
    store::AS_AGENT,
};

/// Interval at which the node's trusted CAs are copied.
const TRUST_INTERVAL: Duration = Duration::from_secs(5);

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// [`StandbySettings::rules`]. A field that this version does not know may forbid something, so it is an error.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rules {
    #[serde(with = "PolicyFields")]
    accepts: Policy,
    placement: NodeStrategy,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Policy", deny_unknown_fields)]
struct PolicyFields {
    namespaces: Option<BTreeSet<String>>,
    cpu: Option<Cpu>,
    memory: Option<Bytes>,
    gpus: Option<u32>,
    host_paths: Option<bool>,
    host_programs: Option<bool>,
    privileges: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    external: Option<Vec<ipnet::IpNet>>,
    #[serde(default, skip_serializing_if = "Total::is_unlimited")]
    total: Total,
}

/// The settings that an agent with `config` passes on.
pub(crate) fn settings(config: &Config, port: u16) -> StandbySettings {
    let rules = Rules {
        accepts: config.accepts.clone(),
        placement: config.placement,
    };
    StandbySettings {
        port,
        facts: config.facts.clone(),
        rules: serde_json::to_value(rules).expect("rules are plain data"),
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Successor {
    pub(crate) cluster: String,
    pub(crate) worker: WorkerConfig,
    /// The worker's state directory.
    pub(crate) state: PathBuf,
    /// The folder of the node's credentials.
    pub(crate) node_credentials: PathBuf,
    pub(crate) leads: AddressBook,
}

impl Successor {
    fn config(&self, settings: &StandbySettings) -> Result<Config, AnyError> {
        let rules: Rules = serde_json::from_value(settings.rules.clone())?;
        let WorkerConfig {
            mut local,
            as_agent,
        } = self.worker.clone();
        local.nodes.clear();
        local.run_dir.push(AS_AGENT);
        Ok(Config {
            cluster: self.cluster.clone(),
            facts: as_agent.facts.unwrap_or_else(|| settings.facts.clone()),
            sources: as_agent.sources,
            accepts: as_agent.accepts.unwrap_or(rules.accepts),
            placement: as_agent.placement.unwrap_or(rules.placement),
            takeover: None,
            driver: DriverConfig::Local(local),
        })
    }

    async fn run(
        self,
        term: u64,
        appointment: Appointment,
        shutdown: CancellationToken,
    ) -> Result<(), AnyError> {
        let config = self.config(&appointment.settings)?;
        let state = self.state.join(AS_AGENT).join(format!("{term:x}"));
        let (dir, trusted) = (
            state.join("credentials"),
            self.node_credentials.join("ca.crt"),
        );
        if !state.exists() {
            self.forget();
        }
        fs::create_dir_all(&dir)?;
        fs::create_dir_all(config.driver.run_dir())?;
        // After the first start they hold a renewed certificate.
        if Credentials::load(&dir).is_err() {
            Files {
                chain: appointment.chain.into(),
                key: appointment.key.into(),
                authorities: fs::read(&trusted)?,
            }
            .replace(&dir)?;
        }
        let listener = listen(appointment.settings.port)?;
        listener.set_nonblocking(true)?;
        let agent = Agent {
            standby: Some(settings(&config, appointment.settings.port)),
            config,
            config_file: None,
            credentials: Credentials::load(&dir)?,
            leads: self.leads,
            listener: TcpListener::from_std(listener)?,
            metrics: None,
            state: Some(state),
            driver: Arc::new(NoInstances::default()),
        };
        let succession = Succession {
            term: Some(term),
            silent_node: appointment.replaces,
        };
        tokio::select! {
            served = agent.take_over(succession, shutdown) => Ok(served?),
            never = copy_trust(&trusted, dir.join("ca.crt")) => match never {},
        }
    }
}

impl StandbyAgent for Successor {
    fn prepare(&self, settings: &StandbySettings) -> Result<KeyRequest, String> {
        self.config(settings)
            .map_err(|error| format!("the agent's settings are of a later version: {error}"))?;
        listen(settings.port)
            .map_err(|error| format!("port {} is not free: {error}", settings.port))?;
        KeyRequest::new(&self.cluster).map_err(|error| error.to_string())
    }

    fn serve(
        &self,
        term: u64,
        appointment: Appointment,
        shutdown: CancellationToken,
    ) -> BoxFuture<'static, Result<(), String>> {
        let running = self.clone().run(term, appointment, shutdown);
        Box::pin(async { running.await.map_err(|error| chain(&*error)) })
    }

    fn forget(&self) {
        for dir in [&self.state, &self.worker.local.run_dir] {
            // Mostly there is none.
            let _ = fs::remove_dir_all(dir.join(AS_AGENT));
        }
    }
}

/// Listens on IPv4, and on IPv6 where one socket can do both.
fn listen(port: u16) -> io::Result<std::net::TcpListener> {
    let is_dual =
        fs::read_to_string("/proc/sys/net/ipv6/bindv6only").is_ok_and(|it| it.trim() == "0");
    let any = [Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()]
        .map(|ip| SocketAddr::new(ip, port));
    std::net::TcpListener::bind(&any[usize::from(!is_dual)..])
}

/// Follows a rotation of the CA, in which the operator replaces only the node's file.
async fn copy_trust(from: &Path, to: PathBuf) -> std::convert::Infallible {
    loop {
        if let Some(trusted) = fs::read(from)
            .ok()
            .filter(|it| fs::read(&to).ok().as_ref() != Some(it))
            && let Err(error) =
                files::write_beside(to.clone(), &trusted, 0o644).and_then(|staged| staged.put())
        {
            tracing::warn!(%error, "failed to copy the node's ca.crt for the agent");
        }
        sleep(TRUST_INTERVAL).await;
    }
}

/// The driver of an agent whose nodes are all workers.
#[derive(Debug)]
pub struct NoInstances {
    statuses: watch::Sender<Statuses>,
    volumes: watch::Sender<VolumeList>,
}

impl Default for NoInstances {
    fn default() -> Self {
        Self {
            statuses: watch::Sender::default(),
            volumes: watch::Sender::new(Some(Arc::default())),
        }
    }
}

impl Driver for NoInstances {
    fn run(&self, id: &InstanceId, node: &str, _: &Run) {
        let refused = Status::new(node, State::Refused, "the node is not in the cluster");
        self.statuses
            .send_modify(|it| _ = it.insert(id.clone(), refused));
    }

    fn stop(&self, id: &InstanceId, _: Duration) {
        let gone = Status::new("", State::Gone, "");
        self.statuses
            .send_if_modified(|it| it.insert(id.clone(), gone.clone()) != Some(gone));
    }

    fn forget(&self, id: &InstanceId) {
        self.statuses.send_if_modified(|it| it.remove(id).is_some());
    }

    fn statuses(&self) -> watch::Receiver<Statuses> {
        self.statuses.subscribe()
    }

    fn subscribe(&self) -> Subscription {
        Subscription {
            volumes: self.volumes.subscribe(),
            ..Subscription::new(self.statuses())
        }
    }
}
