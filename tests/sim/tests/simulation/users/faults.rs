//! The faults of a story.
//!
//! ```text
//!  [at STAGE] power-off|kill|cut HOST SECONDS|for-good    kill ends the agent or worker; cut isolates the host
//!  snapshot HOST|leads, revert HOST|leads                 the disk goes back, over a reboot
//!  wipe leads                                             they start with empty disks
//!  reconfigure CLUSTER [OPTIONS]                          its first agent restarts, and claims these facts of `weft cluster set`
//! ```
//!
//! HOST is a node or `leadN`, and after `at` also the `source` or `target` of the move, or of the take-over.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use control_model::name::Name;
use control_state::{base::KnowledgeBase, bindings::migration::State, volumes::Stage};

use super::{command, mesh::Mesh};
use crate::{
    faults::{DirectedLinks, WorkerEvent},
    host::{LEADS, agent_host, cluster_name},
    network::HostId,
    restic::Tree,
    state_dir::StateImage,
    worker::{first_host, host_of},
};

pub(super) const STAGES: [&str; 9] = [
    "starting",
    "repointing",
    "draining",
    "stopping",
    "copying",
    "pausing",
    "finishing",
    "committed",
    "takeover",
];

/// The time after a fault in which calls may still fail, milliseconds: a lease, a fence, and a start with its pull.
const RECOVERY: u64 = 30_000;

#[derive(Debug, Default)]
pub(super) struct Faults {
    /// The steps that wait for a stage.
    armed: Vec<Vec<String>>,
    /// The hosts that are struck, each with the end of that.
    struck: BTreeMap<HostId, Option<u64>>,
    calm_at: u64,
    is_new: bool,
    hosts: BTreeMap<HostId, (StateImage, Tree)>,
    leads: Vec<Vec<u8>>,
    pub(super) terms: BTreeSet<u64>,
}

impl Faults {
    pub(super) fn has_struck(&self, host: HostId) -> bool {
        self.struck.contains_key(&host)
    }

    pub(super) fn is_dead(&self, host: HostId) -> bool {
        self.struck.get(&host) == Some(&None)
    }

    pub(super) fn has_dead(&self) -> bool {
        self.struck.values().any(Option::is_none)
    }

    /// True while every fault is over or for good, and the mesh has had time to recover.
    pub(super) fn is_calm(&self, now: u64) -> bool {
        now >= self.calm_at
    }

    pub(super) fn disturb(&mut self, until: u64) {
        (self.calm_at, self.is_new) = (self.calm_at.max(until + RECOVERY), true);
    }

    /// Keeps a host's table from the oracles, as if it were dead.
    pub(super) fn ignore(&mut self, host: HostId) {
        self.struck.insert(host, None);
    }

    pub(super) fn disarm(&mut self) {
        self.armed.clear();
    }
}

/// The source and the target of a move in this stage.
fn ends_at(base: &KnowledgeBase, stage: &str) -> Option<[HostId; 2]> {
    let host = |cluster: &Name, node: &str| match node {
        "" => agent_host(
            LEADS,
            cluster.as_str()["cluster".len()..]
                .parse()
                .expect("clusters are numbered"),
        ),
        node => host_of(node),
    };
    let of_transfer = base.volumes().transfers().values().find_map(|it| {
        let own = match it.stage {
            Stage::Copying => "copying",
            Stage::Stopping => "pausing",
            Stage::Finishing => "finishing",
            Stage::Committed => "committed",
            Stage::Done | Stage::RolledBack => return None,
        };
        (own == stage).then(|| [&it.from, &it.to].map(|it| host(&it.cluster, &it.node)))
    });
    let of_migration = base.bindings().migrations().iter().find_map(|(slot, it)| {
        let own = match it.state {
            State::Repointing { .. } => "repointing",
            State::Draining { .. } => "draining",
            State::Stopping => "stopping",
            State::Done | State::RolledBack | State::Copying => return None,
            State::Checking | State::Starting => "starting",
        };
        let node = |epoch| Some(&*base.bindings().get(slot)?.get(&epoch)?.node);
        (own == stage).then(|| {
            [(&it.from, it.source), (&it.to, it.target)]
                .map(|(cluster, epoch)| host(cluster, node(epoch).unwrap_or_default()))
        })
    });
    of_transfer.or(of_migration)
}

impl Mesh {
    /// Runs a step if it is a fault.
    pub(super) fn inject(&mut self, words: &[&str]) -> bool {
        match *words {
            ["at", ref step @ ..] => self
                .faults
                .armed
                .push(step.iter().map(|it| (*it).to_owned()).collect()),
            [kind @ ("power-off" | "kill" | "cut"), host, time] => {
                self.strike(kind, host_by_name(host), time)
            }
            ["snapshot", "leads"] => {
                self.faults.leads = self.leads.iter().map(|it| it.disk.image()).collect()
            }
            ["revert", "leads"] if self.faults.leads.is_empty() => {}
            ["revert", "leads"] => {
                self.reboot_leads(&self.faults.leads.clone());
            }
            ["wipe", "leads"] => self.reboot_leads(&vec![Vec::new(); self.leads.len()]),
            ["reconfigure", cluster, ref options @ ..] => self.reconfigure(cluster, options),
            ["snapshot", host] => self.snapshot(host_by_name(host)),
            ["revert", host] => self.revert(host_by_name(host)),
            _ => return false,
        }
        true
    }

    /// Starts the leads from other disks. That excuses no failed call and no restart.
    fn reboot_leads(&mut self, images: &[Vec<u8>]) {
        for (at, (lead, image)) in self.leads.iter_mut().zip(images).enumerate() {
            lead.revert(image.clone());
            self.faults.struck.insert(at, Some(self.now + 2_000));
        }
        self.data.note_fault();
        self.secrets.forget();
    }

    fn reconfigure(&mut self, cluster: &str, options: &[&str]) {
        let mut agents = self.agents.iter_mut();
        let agent = agents.find(|it| cluster_name(it.cluster) == cluster);
        let machine = &mut agent.expect("the story has the cluster").machine;
        let claims = command::facts(options.chunks(2).map(|it| (it[0], it[1])));
        machine.setup.claims = serde_json::from_value(claims).expect("they are facts");
        let host = machine.id;
        self.strike("kill", host, "1");
        self.starts.expect("");
    }

    fn snapshot(&mut self, host: HostId) {
        let Some(machine) = self.machines().find(|it| it.id == host) else {
            return;
        };
        let data = Tree::read(&machine.plant.data_dir()).expect("it is the run's own");
        self.faults
            .hosts
            .insert(host, (machine.storage.image(), data));
        self.data.note_snapshot(host);
    }

    fn revert(&mut self, host: HostId) {
        let Some((state, data)) = self
            .faults
            .hosts
            .remove(&host)
            .filter(|_| !self.faults.has_struck(host))
        else {
            return;
        };
        let is_calm = self.faults.is_calm(self.now);
        self.strike("power-off", host, "5");
        self.data.note_revert(host, self.now, is_calm);
        let machine = self
            .machines()
            .find(|it| it.id == host)
            .expect("it has a snapshot");
        let dir = machine.plant.data_dir();
        fs::remove_dir_all(&dir)
            .and_then(|()| data.write(&dir))
            .expect("it is the run's own");
        machine.storage.revert(&state);
        self.starts.expect("");
    }

    fn strike(&mut self, kind: &str, host: HostId, time: &str) {
        let is_there = host < self.leads.len() || self.machines().any(|it| it.id == host);
        if !is_there || self.faults.has_struck(host) {
            return;
        }
        // One death for good leaves every cluster with take-over an agent.
        let may_die = kind == "power-off" && host >= LEADS && !self.faults.has_dead();
        let end = time
            .parse()
            .ok()
            .or((!may_die).then_some(20))
            .map(|it: u64| self.now + it * 1_000);
        self.note(format_args!("  {kind} {host} until {end:?}"));
        self.data.note_fault();
        self.faults.disturb(end.unwrap_or(self.now));
        let agent = self
            .agents
            .iter()
            .find(|it| it.machine.id == host && end.is_none() && !it.position.has_standbys);
        let hosts = agent.map_or(vec![host], |it| it.machines().map(|it| it.id).collect());
        for host in hosts {
            self.faults.struck.insert(host, end);
            match kind {
                "cut" => self.network.cut(self.links_of(host)),
                _ if host < LEADS => self.leads[host].crash(),
                "kill" => self.switch(host, WorkerEvent::Crash),
                _ => self.switch(host, WorkerEvent::CutPower),
            }
        }
    }

    fn links_of(&self, host: HostId) -> DirectedLinks {
        let others = (0..=LEADS)
            .chain(self.machines().map(|it| it.id))
            .filter(|it| *it != host);
        others.flat_map(|it| [(host, it), (it, host)]).collect()
    }

    fn switch(&mut self, host: HostId, event: WorkerEvent) {
        let agent = &mut self.agents[first_host(host) - agent_host(LEADS, 0)];
        match (
            agent.workers.iter().position(|it| it.machine.id == host),
            event,
        ) {
            (Some(worker), _) => agent.at_worker(worker, event, self.now),
            (None, WorkerEvent::Start) => agent.start(self.now),
            (None, WorkerEvent::Crash) => agent.crash(self.now),
            (None, _) => agent.cut_power(self.now),
        }
    }

    /// Ends the faults that are over, and fires the armed ones. Returns true if a host's state has changed.
    pub(super) fn step_faults(&mut self) -> bool {
        let now = self.now;
        let over = self
            .faults
            .struck
            .extract_if(.., |_, end| end.is_some_and(|it| it <= now));
        for host in Vec::from_iter(over.map(|it| it.0)) {
            self.note(format_args!("  {host} is back"));
            self.network.mend(Some(&self.links_of(host)));
            match host < LEADS {
                true => self.leads[host].start(now),
                false => self.switch(host, WorkerEvent::Start),
            }
            self.faults.is_new = true;
        }
        let takeover = self.find_takeover();
        for step in std::mem::take(&mut self.faults.armed) {
            let [stage, kind, host, time] = &step[..] else {
                panic!("{step:?} is not STAGE KIND HOST TIME");
            };
            let ends = match stage.as_str() {
                "takeover" => takeover,
                stage => self.read(|base| ends_at(base, stage)).flatten(),
            };
            match (ends, host.as_str()) {
                (None, _) => self.faults.armed.push(step),
                (Some([host, _]), "source") | (Some([_, host]), "target") => {
                    self.strike(kind, host, time)
                }
                (Some(_), host) => self.strike(kind, host_by_name(host), time),
            }
        }
        std::mem::take(&mut self.faults.is_new)
    }

    /// The first host and the successor of a cluster whose term has just begun.
    fn find_takeover(&mut self) -> Option<[HostId; 2]> {
        if self.faults.is_calm(self.now) {
            return None;
        }
        let find = |base: &KnowledgeBase| {
            let new = base
                .clusters()
                .values()
                .find(|it| it.term() != 0 && !self.faults.terms.contains(&it.term()))?;
            Some((new.term(), host_of(&new.successor.as_ref()?.node)))
        };
        let (term, successor) = self.read(find)??;
        self.note(format_args!("  {successor} takes over"));
        self.faults.terms.insert(term);
        Some([first_host(successor), successor])
    }
}

fn host_by_name(name: &str) -> HostId {
    name.strip_prefix("lead").map_or_else(
        || host_of(name),
        |it| it.parse().expect("leads are numbered"),
    )
}
