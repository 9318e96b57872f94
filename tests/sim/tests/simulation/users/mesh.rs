//! The machines of a story, and the oracles that watch them at every turn.

use std::{
    collections::BTreeMap,
    fmt::Arguments,
    sync::{Arc, mpsc},
    time::Duration,
};

use bytes::Bytes;
use control_api::http::{KEY, Problem};
use control_state::base::KnowledgeBase;
use http::{HeaderValue, Method, Request, StatusCode};
use netmanager_api::table::Table;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::{
    Checked,
    data::DataOracle,
    faults::Faults,
    liar::LiarOracle,
    movers::Movers,
    rollouts::{Rollouts, is_of_fleets},
    secrets::SecretOracle,
    starts::StartOracle,
    story::Story,
    traffic::TrafficOracle,
};
use crate::{
    agent::{AgentHost, AgentPosition, Delivery},
    clients::request,
    entropy,
    faults::WorkerEvent,
    host::{ClientHost, LEADS, LeadHost, agent_host},
    machine::Machine,
    network::{HostId, Network},
    plant::{ProcessView, Serving, programs::Site},
    random::Random,
    run::settings,
    trace::Trace,
};

/// The latency between hosts, milliseconds. Several leads need a shorter one for their heartbeats.
const HOPS: [u64; 2] = [40, 20];
/// The same in the profile `fleets`, whose stories are long and have no oracle on short times.
const FLEET_HOPS: [u64; 2] = [200, 50];
/// The CLI's timeout per lead.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for which a user repeats a request that no lead answers, milliseconds.
const RETRY_TIMEOUT: u64 = 120_000;

pub(super) struct Mesh {
    pub(super) now: u64,
    pub(super) network: Network,
    pub(super) leads: Vec<LeadHost>,
    pub(super) agents: Vec<AgentHost>,
    pub(super) site: Site,
    pub(super) random: Random,
    pub(super) faults: Faults,
    pub(super) movers: Movers,
    pub(super) view: View,
    pub(super) data: DataOracle,
    pub(super) traffic: TrafficOracle,
    pub(super) starts: StartOracle,
    pub(super) secrets: SecretOracle,
    pub(super) liar: Option<LiarOracle>,
    pub(super) rollouts: Option<Box<Rollouts>>,
    deliveries: mpsc::Receiver<Delivery>,
    client: ClientHost,
    requests: u64,
    serving: Serving,
    trace: Trace,
}

/// All that runs, as of the last change.
#[derive(Debug, Default)]
pub(super) struct View {
    pub(super) processes: Vec<ProcessView>,
    /// The tables of the hosts that no fault has struck.
    pub(super) tables: BTreeMap<HostId, Arc<Table>>,
    /// The services with an open port on one of those hosts.
    pub(super) published: Vec<String>,
}

/// The body of a success, or the text of a refusal.
pub(super) type Reply = Result<Bytes, String>;

impl Mesh {
    pub(super) fn new(story: &Story, trace: Trace) -> Self {
        let mut random = Random::new(story.seed);
        let hops = if is_of_fleets(story) {
            FLEET_HOPS
        } else {
            HOPS
        };
        let network = Network::new(
            hops[usize::from(story.leads > 1)],
            random.fork(),
            trace.without_printing(),
        );
        let leads = (0..story.leads).map(|host| {
            let mut settings = settings(host, story.leads, &mut random);
            // Other profiles test snapshots, which would take most of the time here.
            (settings.compaction.every, settings.compaction.bytes) = (500, 1 << 30);
            LeadHost::new(host, settings, network.clone(), random.fork())
        });
        let (mut leads, site) = (Vec::from_iter(leads), Site::default());
        leads.iter_mut().for_each(|it| it.start(0));
        let (witness, deliveries) = mpsc::channel();
        let agents = story.clusters.iter().enumerate().map(|(cluster, shape)| {
            let position = AgentPosition {
                host: agent_host(LEADS, cluster),
                cluster,
                leads: story.leads,
                workers: shape.workers,
                has_standbys: shape.has_takeover,
                is_of_users: true,
            };
            let mut agent = AgentHost::new(
                position,
                network.clone(),
                random.fork(),
                trace.without_printing(),
            );
            let has_login = cluster != 1;
            agent.plants().for_each(|it| {
                it.equip(Site {
                    has_login,
                    ..site.clone()
                })
            });
            let workers = agent.workers.iter_mut().map(|it| &mut it.machine);
            for machine in workers.chain([&mut agent.machine]) {
                machine.setup.witness = Some(witness.clone());
            }
            agent.start(0);
            (0..shape.workers).for_each(|it| agent.at_worker(it, WorkerEvent::Start, 0));
            agent
        });
        Self {
            now: 0,
            agents: agents.collect(),
            client: ClientHost::new(LEADS, network.clone()),
            network,
            leads,
            site,
            random,
            faults: Faults::default(),
            movers: Movers::default(),
            view: View::default(),
            data: DataOracle::default(),
            traffic: TrafficOracle::default(),
            starts: StartOracle::default(),
            secrets: SecretOracle::default(),
            liar: None,
            rollouts: None,
            deliveries,
            requests: 0,
            serving: Serving::new(),
            trace,
        }
    }

    pub(super) fn note(&self, what: Arguments<'_>) {
        self.trace.note(self.now, what);
    }

    pub(super) fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.agents.iter().flat_map(AgentHost::machines)
    }

    /// Reads the state of the first lead that is up.
    pub(super) fn read<R>(&self, read: impl Fn(&KnowledgeBase) -> R) -> Option<R> {
        self.leads.iter().find_map(|it| it.read(&read))
    }

    pub(super) fn sleep(&mut self, ms: u64) -> Checked {
        let end = self.now + ms;
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Checked {
        self.network.set_turn(self.now);
        entropy::set_time(self.now);
        for lead in &mut self.leads {
            lead.step(self.now);
            if let Some(why) = lead.ended().filter(|_| lead.is_on()) {
                return Err(format!("lead: it has ended: {why}"));
            }
        }
        self.client.step(self.now);
        for agent in &mut self.agents {
            agent.step(self.now, &self.serving);
        }
        for delivery in self.deliveries.try_iter() {
            match self.liar {
                Some(_) => super::liar::check_orders(&delivery, &self.site)?,
                None if self.rollouts.is_some() => {}
                None => self.secrets.check(&delivery)?,
            }
        }
        let has_struck = self.step_faults();
        self.step_movers();
        let has_changed = self
            .machines()
            .fold(has_struck, |any, it| it.plant.has_changed() || any);
        if has_changed {
            self.refresh()?;
        }
        if let Some(mut rollouts) = self.rollouts.take() {
            let checked = rollouts.step(self, has_changed);
            self.rollouts = Some(rollouts);
            checked?;
        }
        let is_calm = self.faults.is_calm(self.now);
        self.traffic.check(self.now, is_calm)?;
        self.data.write(self.now, &self.view.processes)?;
        self.now += self.network.hop();
        Ok(())
    }

    fn refresh(&mut self) -> Checked {
        let mut view = View::default();
        for machine in self.machines() {
            view.processes.extend(machine.plant.processes(machine.id));
            if !self.faults.has_struck(machine.id) {
                view.tables.extend(
                    machine
                        .plant
                        .tables()
                        .into_values()
                        .map(|it| (machine.id, it)),
                );
                view.published.extend(machine.plant.published());
            }
        }
        let before = std::mem::replace(&mut self.view, view).processes;
        let now = &self.view.processes;
        let is_in = |all: &[ProcessView], it: &ProcessView| {
            all.iter()
                .any(|own| (&own.id, own.host, own.life) == (&it.id, it.host, it.life))
        };
        for it in before.iter().filter(|it| !is_in(now, it)) {
            self.note(format_args!("    {} has ended on {}", name(it), it.host));
        }
        for it in now.iter().filter(|it| !is_in(&before, it)) {
            self.note(format_args!(
                "    {} starts on {}: {}",
                name(it),
                it.host,
                version(it)
            ));
            self.starts
                .check(it, now, self.traffic.is_guarded(&it.id.service))?;
            self.traffic.note_start(it, now);
        }
        self.serving = now
            .iter()
            .filter(|it| {
                it.accepts || it.run.ports.is_empty() || !it.run.runtime.unprobed_ports.is_empty()
            })
            .map(|it| it.id.clone())
            .collect();
        self.traffic.observe(self.now, &self.view);
        (self.liar.iter()).try_for_each(|it| it.check_view(&self.view, &self.site))
    }

    /// Asks one lead once; `None` if it does not answer.
    pub(super) fn exchange(
        &mut self,
        lead: HostId,
        request: Request<Bytes>,
    ) -> Checked<Option<(StatusCode, Bytes)>> {
        let (wire, (sender, answer)) = (self.client.wire(), mpsc::channel());
        self.client.spawn(async move {
            // The run may have ended.
            let _ = sender.send(timeout(RESPONSE_TIMEOUT, wire.ask(lead, request)).await);
        });
        loop {
            self.step()?;
            if let Ok(answer) = answer.try_recv() {
                return Ok(answer.ok().and_then(Result::ok));
            }
        }
    }

    /// Asks the leads in turn, as the CLI does.
    pub(super) fn ask(&mut self, method: &Method, path: &str, body: &str) -> Checked<Reply> {
        self.requests += 1;
        let end = self.now + RETRY_TIMEOUT;
        for lead in (0..self.leads.len()).cycle() {
            let mut request = request(method.clone(), path, body.to_owned());
            let headers = request.headers_mut();
            headers.insert("content-type", HeaderValue::from_static("application/json"));
            if method != Method::GET {
                headers.insert(KEY, self.requests.into());
            }
            match self.exchange(lead, request)? {
                Some((status, body)) if status.is_success() => return Ok(Ok(body)),
                None
                | Some((StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS, _))
                    if self.now < end =>
                {
                    self.sleep(500)?
                }
                Some((status, body)) if status.is_client_error() => {
                    let Problem { error, hint, .. } =
                        serde_json::from_slice(&body).expect("the API says so");
                    return Ok(Err(format!("{error} {}", hint.unwrap_or_default())));
                }
                other => return Err(format!("api: {method} {path} gets {other:?}")),
            }
        }
        unreachable!("there is a lead")
    }

    /// `None` if there is no such object.
    pub(super) fn get<T: DeserializeOwned>(&mut self, path: &str) -> Checked<Option<T>> {
        let reply = self.ask(&Method::GET, path, "")?;
        Ok(reply
            .ok()
            .map(|it| serde_json::from_slice(&it).expect("the API says so")))
    }

    pub(super) fn list<T: DeserializeOwned>(&mut self, kind: &str) -> Checked<Vec<T>> {
        let list = self.get::<control_api::http::List<T>>(&format!("/v1/{kind}"))?;
        Ok(list.expect("every user may list").items)
    }
}

pub(super) fn name(process: &ProcessView) -> String {
    let id = &process.id;
    format!("{}#{}@{}", id.service, id.instance, id.epoch)
}

/// A process's answer about its version.
pub(super) fn version(process: &ProcessView) -> String {
    let (run, digest) = (&process.run, process.digest.get(51..55).unwrap_or_default());
    let program = run.image.as_ref().or(run.command.first());
    format!(
        "V={} {} {digest}",
        run.env.get("V").map_or("", |it| it),
        program.map_or("", |it| it)
    )
}
