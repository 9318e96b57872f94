//! The profile `fleets`: a user changes one fleet in every way, among outages, restores and changes of leader.
//!
//! ```text
//!  commands --> intent: goals, values, labels --+--> waves:   each start and stop has a cause
//!  the leads' announcements: revision, wave ----+
//!  processes --> calls --> nodes' reports       '--> verdict: each pass has its evidence
//! ```
//!
//! The oracles read from the leads only what `weft rollout status` announces, and never the revision that a site is said to have.
//! Beside commands and [faults](super::faults), the steps are `sleep SECONDS`, `await SECONDS` (until no rollout goes on by itself),
//! `customers RATES` (calls per second, by site), `outage SECONDS PERCENT` (of all tills' calls), `docker push app:latest` and
//! `replace leads`. A fault's host may be `leader`.

mod calls;
pub(crate) mod generate;
mod intent;
mod verdicts;
mod waves;

use std::{collections::BTreeMap, sync::atomic::Ordering};

use control_state::{
    base::KnowledgeBase,
    fleets::{Basis, FleetState},
};
use http::Method;
use serde_json::json;

use self::{calls::Calls, verdicts::VerdictOracle, waves::WaveOracle};
use super::{Checked, command::Command, mesh::Mesh, story::Story};

/// The interval of calls, milliseconds.
const TICK: u64 = 1_000;
/// The time in which the sites must reach the last revision, once the faults are over; milliseconds.
const CONVERGENCE: u64 = 120_000;

/// The part of `weft rollout status` that the oracles check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Announcement {
    newest: u64,
    stable: u64,
    /// The revision that rolls out, and its wave from 0.
    rollout: Option<(u64, u32)>,
    /// True if it waits for a user.
    is_waiting: bool,
    /// By revision and wave.
    verdicts: BTreeMap<(u64, u32), (Basis, String)>,
    pins: BTreeMap<String, u64>,
}

impl Announcement {
    fn of(fleet: &FleetState) -> Self {
        let verdicts = fleet.revisions.iter().flat_map(|(number, revision)| {
            let all = revision.verdicts.iter();
            all.map(|(wave, it)| ((*number, *wave), (it.basis, it.text.clone())))
        });
        let (rollout, pins) = (fleet.rollout.as_ref(), fleet.pins.iter());
        Self {
            newest: fleet.newest(),
            stable: fleet.stable,
            rollout: rollout.map(|it| (it.revision, it.wave)),
            is_waiting: rollout.is_some_and(|it| it.is_paused || it.hold.is_some()),
            verdicts: verdicts.collect(),
            pins: pins.map(|(site, it)| (site.to_string(), *it)).collect(),
        }
    }
}

/// The calls and the oracles that go with every turn.
#[derive(Debug)]
pub(super) struct Rollouts {
    calls: Calls,
    waves: WaveOracle,
    verdicts: VerdictOracle,
    next_tick: u64,
    /// The incarnation and index of the last state that was read; `None` while leads that have lost history start.
    revision: Option<(u64, u64)>,
}

impl Rollouts {
    /// The passes on calls that were checked.
    pub(super) fn passes(&self) -> u64 {
        self.verdicts.passes
    }

    pub(super) fn step(&mut self, mesh: &Mesh, has_changed: bool) -> Checked {
        let (now, is_calm) = (mesh.now, mesh.faults.is_calm(mesh.now));
        if let Some(new) = self.read(mesh).filter(|it| it != self.waves.announced()) {
            let old = self.waves.announced().clone();
            let Announcement {
                stable,
                rollout,
                pins,
                ..
            } = &new;
            mesh.note(format_args!(
                "  stable {stable}, rollout {rollout:?}, waits {}, pins {pins:?}",
                new.is_waiting
            ));
            for (wave, verdict) in new
                .verdicts
                .iter()
                .filter(|it| !old.verdicts.contains_key(it.0))
            {
                mesh.note(format_args!("  {wave:?} {}", verdict.1));
            }
            self.verdicts.check(&self.waves, &new)?;
            self.waves.announce(new, now)?;
        }
        self.verdicts.has_lost_figures |= mesh.leads.iter().all(|it| !it.is_on());
        if has_changed {
            self.waves.observe(mesh)?;
        }
        if now >= self.next_tick {
            self.next_tick = now + TICK;
            self.waves.refresh(now);
            if is_calm {
                self.waves.expire(now);
            }
            let flows = self.calls.step(mesh);
            self.verdicts
                .record(&self.waves, &mesh.view.processes, &flows);
        }
        Ok(())
    }

    /// The fleet on the lead that is furthest ahead, if that has gone on.
    fn read(&mut self, mesh: &Mesh) -> Option<Announcement> {
        let position = |it: &KnowledgeBase| (it.meta().incarnation(), it.meta().index());
        let leads = mesh
            .leads
            .iter()
            .filter_map(|it| Some((it.read(position)?, it)));
        let (revision, lead) = leads.max_by_key(|it| it.0)?;
        if revision <= self.revision? {
            return None;
        }
        self.revision = Some(revision);
        lead.read(|base| base.fleets().values().next().map(|it| Announcement::of(it)))?
    }
}

pub(super) fn is_of_fleets(story: &Story) -> bool {
    story.steps.iter().any(|it| it.starts_with("customers "))
}

struct User<'a> {
    mesh: &'a mut Mesh,
    /// The file, and the oracle's record at that time.
    backup: Option<(String, waves::Record)>,
    snapshot: Option<waves::Record>,
}

pub(super) fn play(mesh: &mut Mesh, story: &Story) -> Checked {
    mesh.rollouts = Some(Box::new(Rollouts {
        calls: Calls::default(),
        waves: WaveOracle::new(story.clusters.len()),
        verdicts: VerdictOracle::default(),
        next_tick: 0,
        revision: Some((0, 0)),
    }));
    // The oracle `waves` takes the place of `bystander` and `job`.
    mesh.starts.expect("");
    mesh.sleep(3_000)?;
    let mut user = User {
        mesh,
        backup: None,
        snapshot: None,
    };
    story.steps.iter().try_for_each(|it| user.step(it))?;
    user.converge()
}

impl User<'_> {
    fn rollouts(&mut self) -> &mut Rollouts {
        self.mesh.rollouts.as_mut().expect("the story has begun")
    }

    fn step(&mut self, line: &str) -> Checked {
        let now = self.mesh.now;
        self.mesh.note(format_args!("$ {line}"));
        let number = |word: &str| word.parse::<u64>().expect("a step has a number");
        let words = Vec::from_iter(line.split(' '));
        match words[..] {
            ["sleep", seconds] => self.mesh.sleep(number(seconds) * 1_000)?,
            ["await", seconds] => self.await_rollout(now + number(seconds) * 1_000)?,
            ["customers", ..] => {
                self.rollouts().calls.rates = words[1..].iter().map(|it| number(it)).collect()
            }
            ["outage", seconds, percent] => {
                self.rollouts().calls.outage = (now + number(seconds) * 1_000, number(percent))
            }
            ["docker", "push", _] => _ = self.push(),
            ["weft", "backup", ..] => {
                let file = self.mesh.ask(&Method::GET, "/v1/backup", "")?;
                let file = file.map_err(|it| format!("api: no backup: {it}"))?;
                let record = self.rollouts().waves.record.clone();
                self.backup = Some((String::from_utf8_lossy(&file).into_owned(), record));
            }
            ["weft", ..] => self.run(line)?,
            ["snapshot", "leads"] => {
                // The read waits for a majority, whose disks then have all that was announced.
                self.mesh.fleet()?;
                self.mesh.inject(&words);
                self.snapshot = Some(self.rollouts().waves.record.clone());
            }
            ["revert", "leads"] => {
                if let Some(record) = self.snapshot.clone() {
                    self.lose_history(&words, record);
                    self.mesh.fleet()?;
                    self.rollouts().revision = Some((0, 0));
                }
            }
            ["replace", "leads"] => {
                if let Some((_, record)) = self.backup.clone() {
                    let secrets = record.intent.secrets();
                    self.lose_history(&["wipe", "leads"], record);
                    self.run("weft restore mesh.backup")?;
                    self.rollouts().revision = Some((0, 0));
                    secrets.iter().try_for_each(|it| self.step(it))?;
                }
            }
            [kind, "leader", time] => {
                let leads = self.mesh.list::<serde_json::Value>("leads")?;
                let leader = leads.iter().find(|it| it["role"] == "leader");
                if let Some(name) = leader.and_then(|it| it["name"].as_str()) {
                    self.mesh.inject(&[kind, name, time]);
                }
            }
            _ => assert!(self.mesh.inject(&words), "{line:?} is no step"),
        }
        Ok(())
    }

    /// Returns the digest of a new image `app:latest`.
    fn push(&self) -> String {
        self.mesh.site.pushes.fetch_add(1, Ordering::Relaxed);
        self.mesh.site.digest("latest")
    }

    fn lose_history(&mut self, fault: &[&str], record: waves::Record) {
        self.mesh.inject(fault);
        self.mesh.faults.disturb(self.mesh.now);
        let rollouts = self.rollouts();
        rollouts.revision = None;
        rollouts.verdicts.wave = None;
        rollouts.waves.go_back(record);
    }

    fn run(&mut self, line: &str) -> Checked {
        let mut command = Command::parse(line).unwrap_or_else(|| panic!("{line:?} is no command"));
        let mut backup = None;
        match (command.verb.as_str(), self.backup.clone()) {
            ("restore", None) => return Ok(()),
            ("restore", Some((file, record))) => (command.body, backup) = (file, Some(record)),
            ("image push", _) => {
                command.body = json!({ "name": command.object, "digest": self.push() }).to_string()
            }
            _ => {}
        }
        let now = self.mesh.now;
        let before = self.rollouts().waves.note_request(&command, backup, now);
        let reply = self
            .mesh
            .ask(&command.method, &command.path, &command.body)?;
        if let Err(text) = &reply {
            self.mesh.note(format_args!("  refused: {text}"));
        }
        self.rollouts()
            .waves
            .note_answer(reply.is_err().then_some(before))
    }

    fn await_rollout(&mut self, end: u64) -> Checked {
        while self.mesh.now < end {
            self.mesh.sleep(TICK)?;
            let waves = &self.rollouts().waves;
            if waves.announced().rollout.is_none() || waves.awaits_user() {
                break;
            }
        }
        Ok(())
    }

    /// Aborts what still rolls out, and waits until the sites run what is left.
    fn converge(&mut self) -> Checked {
        if self.rollouts().waves.announced().rollout.is_some() {
            self.step(&format!("weft rollout abort {}", super::fleets::FLEET))?;
        }
        let mut end = self.mesh.now + CONVERGENCE;
        while let Some(what) = self.rollouts().waves.straggler() {
            if !self.mesh.faults.is_calm(self.mesh.now) {
                end = self.mesh.now + CONVERGENCE;
            } else if self.mesh.now > end {
                let sites = self.mesh.fleet()?.map(|it| it.sites);
                return Err(format!("waves: {what}; the leads say {sites:?}"));
            }
            self.mesh.sleep(TICK)?;
        }
        Ok(())
    }
}
